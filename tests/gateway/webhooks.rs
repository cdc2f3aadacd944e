//! Admission webhooks as clients see them. The calls to webhooks are tested with their implementation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx::k8s_openapi::api::core::v1::Pod;
use phalanx_api::webhook::Client as Hook;
use phalanx_controllers::nodes::{Loss, node_back, node_lost};
use phalanx_gateway::{Gateway, Listen};
use phalanx_objects::{Caller, Webhooks};
use serde_json::{Value, json};

use crate::gateway::fixture::{Client, Server};

/// A webhook that denies exec, naming the user and the command, and warns about everything else.
struct Porter;

impl Caller for Porter {
    fn call<'a>(&'a self, _: &'a Hook, review: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        let request = serde_json::from_slice::<Value>(&review).unwrap()["request"].take();
        let (user, carried) = (&request["userInfo"]["username"], &request["object"]);
        let why = format!("{user} {} {}", carried["kind"], carried["command"]);
        let connects = request["operation"] == "CONNECT";
        let response = json!({
            "uid": request["uid"], "allowed": !connects, "status": {"message": why, "code": 403}, "warnings": ["seen"],
        });
        let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        Box::pin(async move { Ok(review.to_string().into()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_receive_webhook_warnings_and_denials() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut config = server.config(Listen::Address("127.0.0.1:0".parse().unwrap()), &server.member("s2"));
    config.registry = server.registry.clone().with_webhooks(Webhooks::new(Arc::new(Porter)));
    let gateway = Gateway::start(config).await.unwrap();
    let (root, admin) = (server.authority.cert_pem(), server.admin());
    let mut client = Client::connect(gateway.local_addr(), root, Some(&admin), "http/1.1").await.unwrap();

    let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["*/*"]});
    let hook = json!({
        "name": "porter.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": [rule],
        "clientConfig": {"url": "https://porter.example"},
    });
    let configuration = json!({"metadata": {"name": "porter"}, "webhooks": [hook]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let created = client.post(path, &configuration).await;
    assert_eq!((created.code, created.header("warning")), (201, ""), "{}", created.text);

    let created = client.post("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": "a"}})).await;
    assert_eq!((created.code, created.header("warning")), (201, "299 - \"seen\""), "{}", created.text);
    let refused = client.get("/api/v1/namespaces/default/pods/p1/exec?command=ls&stdout=true").await;
    let why = "admission webhook \"porter.example.org\" denied the request: \"admin\" \"PodExecOptions\" [\"ls\"]";
    assert_eq!((refused.code, &refused.json()["message"]), (403, &json!(why)));
    let refused = client.get("/api/v1/namespaces/default/pods/p1/proxy/page").await;
    assert_eq!(refused.code, 403, "{}", refused.text);
    assert!(refused.text.contains("PodProxyOptions"), "{}", refused.text);
    gateway.shutdown().await;
    server.end().await;
}

/// A webhook that never responds.
struct Away;

impl Caller for Away {
    fn call<'a>(&'a self, _: &'a Hook, _: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async { Err("no route to host".to_owned()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_lost_node_are_deleted_despite_unreachable_webhooks() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let registry = server.registry.clone().with_webhooks(Webhooks::new(Arc::new(Away)));
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]});
    let hook = json!({
        "name": "away.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": [rule],
        "clientConfig": {"url": "https://away.example"},
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "away"}, "webhooks": [hook],
    });
    let kind = registry.kind_of(&configuration).unwrap();
    registry.create(&kind, None, configuration, &Default::default()).await.unwrap();
    let pod = registry.api::<Pod>().get(Some("default"), "p1").await.unwrap();
    assert_eq!(registry.api::<Pod>().update(&labelled(&pod), &Default::default()).await.unwrap_err().code, 500);
    let mut pod = pod;
    pod.metadata.annotations = Some([("phalanx.dev/exclusive".to_owned(), "true".to_owned())].into());
    assert_eq!(node_lost(&registry, "n1", vec![Arc::new(pod)]).await, Ok(Loss { marked: true, evicted: 1 }));
    assert_eq!(node_back(&registry, "n1").await, Ok(true));
    server.end().await;
}

fn labelled(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    pod.metadata.labels = Some([("new".to_owned(), "yes".to_owned())].into());
    pod
}
