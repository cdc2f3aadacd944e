//! Sends every request that discovery advertises for every kind, like the generic test of the Kubernetes conformance
//! suite. The objects are the examples in each kind's source file.

use futures::StreamExt;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use phalanx_api::{FieldValidation, Kind, Kinds, decode, yaml};
use serde_json::{Value, json};

use crate::gateway::fixture::{Client, Server};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// The number of kinds tested concurrently.
const AT_ONCE: usize = 8;

struct Round {
    client: Client,
    faults: Vec<String>,
}

impl Round {
    /// Sends `METHOD PATH` and records a failure if the status is not `expected`.
    async fn ask(&mut self, expected: u16, request: &str, media_type: &str, body: &Value) -> Value {
        let (method, path) = request.split_once(' ').unwrap();
        let header = format!("content-type: application/{media_type}");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let answer = self.client.send(method, path, &[header.as_str()], body).await;
        if answer.code != expected {
            self.faults.push(format!("{request}, {media_type}: {} {}", answer.code, answer.text));
        }
        answer.json()
    }

    async fn get(&mut self, path: &str) -> Value {
        self.ask(200, &format!("GET {path}"), "json", &Value::Null).await
    }

    /// Reads the object and writes it back with these labels added. Retries on a conflict, such as with a status
    /// update.
    async fn put(&mut self, path: &str, labels: &[&str]) {
        loop {
            let mut object = self.get(path).await;
            for label in labels {
                object["metadata"]["labels"][*label] = "1".into();
            }
            let (path, header) = (format!("{path}?fieldValidation=Strict"), ["content-type: application/json"]);
            let answer = self.client.send("PUT", &path, &header, object.to_string()).await;
            if answer.code != 409 {
                return self.check(answer.code == 200, format!("PUT {path}: {} {}", answer.code, answer.text));
            }
        }
    }

    /// Reads an object as a client that accepts only protobuf.
    async fn get_protobuf(&mut self, kinds: &Kinds, path: &str) -> Value {
        let request = Request::get(path).header("host", "localhost").header("accept", PROTOBUF);
        let answer = self.client.open(request.body(Full::default()).unwrap()).await.unwrap();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        let read = decode(kinds, Some(PROTOBUF), &body, None, FieldValidation::Strict);
        read.map_or_else(|why| why.to_string().into(), |read| read.object)
    }

    fn check(&mut self, holds: bool, otherwise: String) {
        if !holds {
            self.faults.push(otherwise);
        }
    }
}

/// Removes what protobuf omits: zero, false and empty values.
fn bare(value: &Value) -> Value {
    let is_something = |value: &Value| match value {
        Value::Null => false,
        Value::Bool(is) => *is,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    };
    match value {
        Value::Array(items) => items.iter().map(bare).collect(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.clone(), bare(value)));
            fields.filter(|(_, value)| is_something(value)).collect()
        }
        other => other.clone(),
    }
}

/// Takes one object from creation to deletion with a watch open, and returns the failures.
async fn round(server: &Server, kind: &Kind, mut object: Value) -> Vec<String> {
    let version = kind.api_version();
    // Two versions of a kind serve the same objects.
    let label = version.replace('/', ".");
    let name = object["metadata"]["name"].as_str().unwrap_or("a").to_owned();
    object["metadata"] = json!({"name": name, "labels": {"round": label}});
    let root = format!("/{}/{version}", if kind.group.is_empty() { "api" } else { "apis" });
    let everywhere = format!("{root}/{}", kind.plural);
    let all = if kind.namespaced { format!("{root}/namespaces/default/{}", kind.plural) } else { everywhere.clone() };
    let (one, selector) = (format!("{all}/{name}"), format!("labelSelector=round%3D{label}"));
    let mut watch = server.client().await.lines(&format!("{all}?watch=1&{selector}"), &[]).await;
    let mut round = Round { client: server.client().await, faults: Vec::new() };

    round.ask(201, &format!("POST {all}?fieldValidation=Strict"), "json", &object).await;
    if !round.faults.is_empty() {
        return round.faults;
    }
    round.put(&one, &["put"]).await;
    let labelled = |by: &str| json!({"apiVersion": version, "kind": kind.kind, "metadata": {"labels": {by: "1"}}});
    for (media_type, patch) in [
        ("strategic-merge-patch+json", labelled("strategic")),
        ("merge-patch+json", labelled("merge")),
        ("json-patch+json", json!([{"op": "add", "path": "/metadata/labels/json", "value": "1"}])),
        ("apply-patch+yaml", labelled("apply")),
    ] {
        let request = format!("PATCH {one}?fieldValidation=Strict&fieldManager=round");
        round.ask(200, &request, media_type, &patch).await;
    }
    if kind.subresource("status").is_some() {
        round.put(&format!("{one}/status"), &[]).await;
    }
    let (seen, read) = loop {
        let (seen, read) = (round.get(&one).await, round.get_protobuf(server.registry.kinds(), &one).await);
        // Skip the comparison if a status update happened between the two reads.
        if round.get(&one).await["metadata"]["resourceVersion"] == seen["metadata"]["resourceVersion"] {
            break (seen, read);
        }
    };
    // Namespaces have one extra label, their name.
    let is_labelled = |by: &str| seen["metadata"]["labels"][by] == "1";
    let by_all = ["put", "strategic", "merge", "json", "apply"].into_iter().all(is_labelled);
    round.check(by_all, format!("{one}: {seen}"));
    round.check(bare(&read) == bare(&seen), format!("{one}: as protobuf {read}, else {seen}"));
    for path in [&all, &everywhere] {
        let list = round.get(&format!("{path}?{selector}")).await;
        round.check(list["items"].as_array().is_some_and(|items| items.len() == 1), format!("{path}: {list}"));
    }
    let end = if kind.allows("deletecollection") { format!("{all}?{selector}") } else { one.clone() };
    round.ask(200, &format!("DELETE {end}"), "json", &Value::Null).await;
    if !round.faults.is_empty() {
        return round.faults;
    }
    let mut told = String::new();
    loop {
        let event = watch.next().await.unwrap_or_else(|| panic!("{one}: the watch has ended"));
        told += event["type"].as_str().unwrap_or_default();
        // Some deletions wait for a controller, and none runs here.
        if event["type"] == "DELETED" || !event["object"]["metadata"]["deletionTimestamp"].is_null() {
            break;
        }
    }
    let changes = "MODIFIED".repeat(5);
    round.check(told.starts_with(&format!("ADDED{changes}")), format!("{one}: the watch told of {told}"));
    round.faults
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_supports_all_advertised_verbs() {
    let server = Server::start().await;
    let mut rounds = Vec::new();
    // Skip reviews, which are not stored.
    for kind in server.registry.kinds().iter().filter(|kind| kind.allows("create") && kind.allows("get")) {
        let mut object = yaml::value(kind.example).unwrap_or_else(|why| panic!("{}: {why}", kind.kind));
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = kind.kind.as_str().into();
        rounds.push(round(&server, kind, object));
    }
    let faults: Vec<String> = futures::stream::iter(rounds).buffer_unordered(AT_ONCE).concat().await;
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    server.end().await;
}
