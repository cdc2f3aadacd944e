//! Kustomizations: the `-k` flag and the `kustomize` command.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kustomization_is_printed_applied_and_deleted() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    std::fs::create_dir(phalanx.dir.join("app")).unwrap();
    phalanx.file("app/web.yaml", DEPLOYMENT);
    let generator = "configMapGenerator: [{name: settings, literals: [foo=bar]}]";
    phalanx.file("app/kustomization.yaml", &format!("resources: [web.yaml]\nnamePrefix: my-\n{generator}\n"));
    let settings = "my-settings-798k5k7g9f";
    let printed = phalanx.ok("kustomize app").await;
    assert!(printed.contains(&format!("  name: {settings}\n---\napiVersion: apps/v1\n")), "{printed}");
    let created = format!("configmap/{settings} created\ndeployment.apps/my-web created\n");
    phalanx.says("apply -k app", &created).await;
    phalanx.says("diff -k app", "").await;
    let shown = phalanx.ok("get -k app").await;
    assert!(shown.contains(settings) && shown.contains("my-web"), "{shown}");
    phalanx.ok("delete -k app").await;
    phalanx.fails("get deploy/my-web", "not found").await;
    server.end().await;
}
