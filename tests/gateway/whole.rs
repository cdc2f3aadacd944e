//! kubectl with many objects at once: real operator manifests, and pruning.

use std::path::Path;

use crate::fixture::Server;
use crate::kubectl::Kubectl;

/// The manifests are outside this repository, in `../shared`. The test is skipped without them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_manifest_applies_server_side() {
    let manifests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../shared/manifests");
    if !manifests.exists() {
        return eprintln!("SKIPPED: {} is not there", manifests.display());
    }
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    kubectl.run("create namespace argocd").await;
    let metallb = manifests.join("metallb/config/manifests/metallb-native.yaml");
    for (path, namespace) in [(&manifests.join("argocd/manifests/install.yaml"), "-n=argocd"), (&metallb, "")] {
        let text = std::fs::read_to_string(path).unwrap();
        let objects = text.lines().filter(|line| line.starts_with("kind: ")).count();
        let said = kubectl.run(&format!("apply --server-side {namespace} -f {}", path.display())).await;
        assert!(objects > 20 && said.matches(" serverside-applied").count() == objects, "{objects}: {said}");
    }
    // Applying again would change nothing.
    kubectl.run(&format!("diff --server-side -f {}", metallb.display())).await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_removed_from_a_set_are_pruned() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    let map =
        |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, labels: {{set: one}}}}\n");
    let both = kubectl.file("both.yaml", &format!("{}---\n{}", map("a"), map("b")));
    let one = kubectl.file("one.yaml", &map("a"));
    // Prune by label, and by an ApplySet that is tracked in a Secret.
    for by in ["--selector=set=one", "--applyset=mine"] {
        let apply = format!("apply --namespace=default --prune {by} -f");
        kubectl.says(&format!("{apply} {both}"), "configmap/b created").await;
        kubectl.says(&format!("{apply} {one}"), "configmap/b pruned").await;
        kubectl.says("delete configmap --all", "\"a\" deleted").await;
    }
    server.end().await;
}
