//! kubectl with many objects at once: all kinds in one manifest, and pruning.

use serde_json::{Value, json};

use crate::gateway::fixture::Server;
use crate::gateway::kubectl::Kubectl;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifest_of_all_kinds_applies_server_side() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    let recorded: Vec<Value> = serde_json::from_str(include_str!("../recordings/objects.json")).unwrap();
    let mut objects: Vec<Value> = recorded.iter().map(|case| case["input"].clone()).collect();
    // kubectl needs a definition before it reads a custom object, and an APIService needs its backend.
    objects.retain(|object| object["kind"] != "Seed" && object["kind"] != "APIService");
    // Operators need server-side apply because their definitions exceed the size limit of annotations.
    let definition = objects.iter_mut().find(|object| object["kind"] == "CustomResourceDefinition").unwrap();
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "long ".repeat(60_000).into();
    let file = kubectl.file("all.json", &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());

    kubectl.run("create namespace comparison").await;
    let output = kubectl.run(&format!("apply --server-side -n comparison -f {file}")).await;
    assert_eq!(output.matches(" serverside-applied").count(), objects.len(), "{output}");

    // Applying again would change nothing.
    kubectl.run(&format!("diff --server-side -n comparison -f {file}")).await;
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
