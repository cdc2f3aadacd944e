//! What the commands do with the volumes and services that a Compose project no longer runs.

use super::*;

const PROJECT: &str = "
name: shop
services:
  my_web: {image: a, ports: ['8080:80']}
  db: {image: a, volumes: ['data:/data', '/anonymous', 'outside:/outside']}
volumes: {data: , outside: {external: true}}
";
const OUTSIDE: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: outside}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_pruning_nor_force_deletes_a_volume() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("outside.yaml", OUTSIDE);
    phalanx.file("compose.yaml", PROJECT);
    phalanx.ok("apply -f outside.yaml -f compose.yaml").await;
    let before = phalanx.json("get pvc -o json").await;

    phalanx.file("claim.yaml", &phalanx.ok("get pvc/shop-data -o yaml").await.replace("10Gi", "1Gi"));
    for verb in ["replace", "apply"] {
        phalanx.fails(&format!("{verb} --force --timeout=5 -f claim.yaml"), "is kept").await;
    }

    phalanx.file("compose.yaml", &PROJECT.replace("db: {", "db: {profiles: [rare], "));
    for what in ["compose.yaml -l phalanx.dev/compose-project", "compose.yaml --all", "outside.yaml --all"] {
        let said = phalanx.run(&format!("apply --prune -f {what}")).await;
        assert!(said.code == 0 && said.err.contains("shop-data is kept"), "{}", said.err);
    }
    assert_eq!(phalanx.json("get pvc -o json").await["items"], before["items"]);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_stays_with_its_service_until_a_successor_is_up() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.file("compose.yaml", PROJECT);
    phalanx.ok("apply -f compose.yaml").await;
    phalanx
        .says("rollout restart my_web db", "deployment.apps/my-web restarted\nstatefulset.apps/db restarted\n")
        .await;
    phalanx.says("scale my_web --replicas 2", "deployment.apps/my-web scaled\n").await;

    phalanx.file("compose.yaml", &PROJECT.replace("my_web:", "my_web: {image: a, profiles: [old]}\n  site:"));
    phalanx.fails("apply -f compose.yaml", "port 8080 is already published").await;

    phalanx.file("compose.yaml", &PROJECT.replace("my_web", "site"));
    phalanx.fails("apply -f compose.yaml --progress=false", "port 8080 is already published").await;
    // This server has no nodes.
    let waited = phalanx.run("apply -f compose.yaml --timeout=1").await;
    assert!(waited.code == 1 && waited.err.contains("\nerror: timed out"), "{}", waited.err);
    phalanx.ok("get service/my-web-published").await;

    let said = phalanx.run("delete -f compose.yaml --wait=false").await;
    assert!(said.err.contains("my-web keeps running"), "{}", said.err);
    assert!(said.err.contains("delete deployments,svc,cm,secret --cascade=foreground"), "{}", said.err);
    server.end().await;
}
