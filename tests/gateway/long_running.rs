//! Long-running requests, which must end when their credentials become invalid.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http_body_util::Full;
use hyper::Request;
use hyper_util::rt::TokioIo;
use phalanx_gateway::{Gateway, Listen};
use phalanx_objects::TokenOrder;
use rustls::time_provider::TimeProvider;
use rustls_pki_types::UnixTime;
use serde_json::json;
use tokio::io::AsyncReadExt;

use crate::gateway::browser::{CLOSE, WebSocket};
use crate::gateway::fixture::{Client, Server, WAIT};
use crate::gateway::roles::{RBAC, binding, make, token, until};

const DEFAULT: &str = "/api/v1/namespaces/default";

/// The system clock plus an offset in seconds.
#[derive(Debug, Default)]
struct Later(AtomicU64);

impl TimeProvider for Later {
    fn current_time(&self) -> Option<UnixTime> {
        let now = UnixTime::now().as_secs() + self.0.load(Ordering::SeqCst);
        Some(UnixTime::since_unix_epoch(Duration::from_secs(now)))
    }
}

/// Reads until the peer closes the connection, cleanly or not.
async fn ends(io: &mut TokioIo<hyper::upgrade::Upgraded>) {
    let _ = tokio::time::timeout(WAIT, io.read_to_end(&mut Vec::new())).await.expect("it ends in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_removal_closes_its_upgraded_connections() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let watch = format!("{DEFAULT}/pods?watch=1&fieldSelector=spec.nodeName%3Dn1");
    let node = server.connect(Some(&server.member("n1")), "http/1.1").await.unwrap();
    let mut events = WebSocket::of(node, &watch, "", "").await.unwrap();
    assert!(events.next().await.1.contains("\"p1\""));
    let mut others = WebSocket::of(server.client().await, &watch, "", "").await.unwrap();
    assert!(others.next().await.1.contains("\"p1\""));

    server.cast_out("n1");
    assert_eq!(events.next().await.0, CLOSE);
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(server.client().await.patch(&format!("{DEFAULT}/pods/p1"), &label).await.code, 200);
    assert!(others.next().await.1.contains("MODIFIED"), "nobody else notices");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_replacement_closes_exec_and_pod_connections() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let pod =
        json!({"metadata": {"name": "web"}, "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(server.client().await.post(&format!("{DEFAULT}/pods"), &pod).await.code, 201);
    let exec = format!("{DEFAULT}/pods/p1/exec?command=wait&stdin=true&stdout=true");
    let mut command = WebSocket::of(server.client().await, &exec, "v5.channel.k8s.io", "").await.unwrap();
    assert_eq!(command.next().await.1, "\u{1}wait\n");
    let request = Request::builder()
        .uri(format!("{DEFAULT}/pods/web/proxy/echo"))
        .header("host", "localhost")
        .header("connection", "Upgrade")
        .header("upgrade", "echo");
    let mut client = server.client().await;
    let answer = client.open(request.body(Full::default()).unwrap()).await.unwrap();
    assert_eq!(answer.status().as_u16(), 101);
    let mut proxied = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());

    server.replace_authority();
    ends(&mut command.io).await;
    ends(&mut proxied).await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_requests_end_when_signing_key_is_revoked() {
    let server = Server::start().await;
    let (mut admin, maps) = (server.client().await, format!("{DEFAULT}/configmaps"));
    let watch = format!("{maps}?watch=1");
    let early = token(&server, &mut admin, "robot").await;
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list", "watch"]}]);
    let role = json!({"metadata": {"name": "reader"}, "rules": rules});
    make(&mut admin, &format!("{RBAC}/namespaces/default/roles"), role).await;
    let account = json!({"kind": "ServiceAccount", "name": "robot", "namespace": "default"});
    let reads = binding("reader", ("Role", "reader"), account);
    make(&mut admin, &format!("{RBAC}/namespaces/default/rolebindings"), reads).await;
    let connect = async || server.connect(None, "http/1.1").await.unwrap();
    until(&mut connect().await, &[&early], &maps, 200).await;
    let mut events = connect().await.lines(&watch, &[&early]).await;
    let mut others = server.client().await.lines(&watch, &[]).await;

    server.registry.replace_token_key(3_600).await.unwrap();
    make(&mut admin, &maps, json!({"metadata": {"name": "first"}})).await;
    for events in [&mut events, &mut others] {
        assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "first", "both keys count");
    }
    server.registry.replace_token_key(0).await.unwrap();
    assert_eq!(events.next().await, None);
    assert_eq!(connect().await.send("GET", &watch, &[&early], "").await.code, 401);

    make(&mut admin, &maps, json!({"metadata": {"name": "second"}})).await;
    assert_eq!(others.next().await.unwrap()["object"]["metadata"]["name"], "second", "nobody else notices");
    let late = server.registry.issue_token("default", "robot", &TokenOrder::default()).await.unwrap().token;
    let mut events = connect().await.lines(&watch, &[&format!("authorization: Bearer {late}")]).await;
    assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "first", "its next token opens it again");
    server.end().await;
}

/// As in Kubernetes, open requests continue, so a client that has renewed its certificate need not restart them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_is_rejected_on_next_request() {
    let server = Server::start().await;
    let clock = Arc::new(Later::default());
    let config = server.config(Listen::Address("127.0.0.1:0".parse().unwrap()), &server.member("s2"));
    let gateway = Gateway::start_with(config, clock.clone(), phalanx_gateway::Extras::default()).await.unwrap();
    let (root, admin) = (server.authority.cert_pem(), server.admin());
    let connect = async || Client::connect(gateway.local_addr(), root, Some(&admin), "http/1.1").await.unwrap();
    let maps = format!("{DEFAULT}/configmaps");
    let (mut client, watcher) = (connect().await, connect().await);
    assert_eq!(client.get("/version").await.code, 200);
    let mut watch = watcher.lines(&format!("{maps}?watch=1"), &[]).await;

    clock.0.store(366 * 86_400, Ordering::SeqCst);
    let refused = client.get("/version").await;
    let said = refused.json()["message"].as_str().unwrap_or_default().to_owned();
    assert!(refused.code == 401 && said.starts_with("your certificate expired on "), "{}", refused.text);
    // Use the first gateway, whose clock is not offset.
    assert_eq!(server.client().await.post(&maps, &json!({"metadata": {"name": "m"}})).await.code, 201);
    assert_eq!(watch.next().await.unwrap()["object"]["metadata"]["name"], "m");
    gateway.shutdown().await;
    server.end().await;
}
