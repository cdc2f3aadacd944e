//! Sends the requests of `tests/recordings` to a cluster, and compares its answers with those of Kubernetes.

use http_body_util::BodyExt;
use phalanx::kube::config::Kubeconfig;
use phalanx::{Cluster, kube};
use serde_json::{Value, json};

/// Fields whose values differ between any two clusters, or depend on when a controller runs.
const GENERATED: [&str; 9] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "lastPhaseTransitionTime",
    "managedFields",
    "clusterIP",
    "clusterIPs",
    "nodePort",
];

/// The cases in which only the status code must match.
const OWN_ANSWERS: &[&str] = &[
    // These messages contain a UID or a revision.
    "delete other UID",
    "future version",
    // Kubernetes quotes one of its source files or Go types.
    "invalid version",
    "change immutable pod field",
    // Kubernetes has other words for these.
    "bad continue token",
    "cluster IP out of range",
    // It contains the fingerprint of the client's certificate.
    "CertificateSigningRequest",
    // Phalanx has default classes, and does not taint new nodes. Unit tests compare the rest of these objects.
    "Ingress",
    "PersistentVolumeClaim",
    "Node",
    // The Deployment controller may have written the status.
    "patch applied field",
];

#[tokio::test]
async fn responses_match_those_of_kubernetes() {
    let cluster = Cluster::builder().start().await.expect("started");
    let client = client_without_retries(&cluster).await;
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: comparison}}";
    cluster.apply_yaml(namespace).await.expect("applied");

    let mut cases: Vec<Value> = serde_json::from_str(include_str!("../recordings/requests.json")).expect("JSON");
    let objects: Vec<Value> = serde_json::from_str(include_str!("../recordings/objects.json")).expect("JSON");
    cases.extend(objects.iter().map(creation));

    let mut differences = Vec::new();
    for case in cases {
        let name = case["case"].as_str().expect("a name");
        let (status, response) = send(&client, &case["request"]).await;
        if response["kind"] == "CustomResourceDefinition" {
            wait_until_served(&client, &response).await;
        }

        let ours = comparable(&response);
        let theirs = comparable(&case["response"]);
        if case["status"] != status || (ours != theirs && !OWN_ANSWERS.contains(&name)) {
            differences.push(format!("{name}\n  ours   {status} {ours}\n  theirs {} {theirs}", case["status"]));
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
    cluster.shutdown().await.expect("shut down");
}

/// The default client repeats a request that gets 504 for minutes.
async fn client_without_retries(cluster: &Cluster) -> kube::Client {
    // Fails if the provider is already installed.
    let _ = phalanx_sys::tls::provider().install_default();
    let file = Kubeconfig::from_yaml(&cluster.kubeconfig().await.expect("credentials")).expect("a kubeconfig");
    let mut config = kube::Config::from_custom_kubeconfig(file, &Default::default()).await.expect("usable");
    config.default_retry = false;
    config.proxy_url = None;
    config.try_into().expect("a client")
}

/// The case that creates a recorded object. It is named after the kind.
fn creation(object: &Value) -> Value {
    let headers = json!({"Content-Type": "application/json"});
    let body = object["input"].to_string();
    let request = json!({"method": "POST", "path": object["path"], "headers": headers, "body": body});
    json!({"case": object["input"]["kind"], "request": request, "status": 201, "response": object["created"]})
}

async fn wait_until_served(client: &kube::Client, definition: &Value) {
    let version = format!("{}/v1", definition["spec"]["group"].as_str().expect("a group"));
    super::POLLER.until_async("the kind is served", async || client.list_api_group_resources(&version).await).await;
}

async fn send(client: &kube::Client, recorded: &Value) -> (u16, Value) {
    let text = |key: &str| recorded[key].as_str().expect("text");
    let mut request = hyper::Request::builder().method(text("method")).uri(text("path"));
    for (name, value) in recorded["headers"].as_object().expect("headers") {
        request = request.header(name, value.as_str().expect("text"));
    }
    let request = request.body(text("body").as_bytes().to_vec().into()).expect("a request");

    let response = client.send(request).await.expect("a response");
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.expect("a body").to_bytes();
    (status, serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).into()))
}

fn comparable(response: &Value) -> Value {
    if response["kind"] == "Status" {
        return json!([response["reason"], response["message"], response["details"]["causes"]]);
    }
    let mut response = response.clone();
    let uid = response["metadata"]["uid"].clone();
    remove_generated(&mut response, &uid);
    response
}

fn remove_generated(value: &mut Value, uid: &Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, value| !GENERATED.contains(&name.as_str()) && value != uid && !value.is_null());
            fields.values_mut().for_each(|value| remove_generated(value, uid));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| remove_generated(item, uid)),
        Value::String(name) if name.starts_with("kube-api-access-") => name.clear(),
        _ => {}
    }
}
