//! Runs admission for requests that write no object themselves: connections into pods, proxy requests, bindings and
//! token requests.

use serde_json::{Map, Value, json};

use super::request::{Query, ResourceRequest};
use phalanx_api::webhook::{Asked, Operation};
use phalanx_api::{Object, Status};
use phalanx_objects::Registry;

/// The boolean parameters of a connection, and the string parameter.
const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];
const TEXT: &str = "container";

/// Admits a connection. Webhooks see its parameters as an object, such as `PodExecOptions`.
///
/// # Errors
/// A policy or webhook denies the request.
pub async fn connection(registry: &Registry, wanted: &ResourceRequest, query: &Query) -> Result<(), Status> {
    let kind = wanted.kind.subresource(&wanted.subresource).map_or("", |sub| sub.kind.as_str());
    ask(registry, wanted, Operation::Connect, &options(kind, query), false).await
}

/// Admits a proxy request for `path` on the backend.
///
/// # Errors
/// See [`connection`].
pub async fn proxied(registry: &Registry, wanted: &ResourceRequest, path: &str) -> Result<(), Status> {
    let kind = wanted.kind.subresource(&wanted.subresource).map_or("", |sub| sub.kind.as_str());
    let mut options = json!({"apiVersion": "v1", "kind": kind});
    if !path.is_empty() {
        options["path"] = path.into();
    }
    ask(registry, wanted, Operation::Connect, &options, false).await
}

/// Admits an object that is posted to a subresource.
///
/// # Errors
/// See [`connection`].
pub async fn created(registry: &Registry, to: &ResourceRequest, sent: &Object, dry_run: bool) -> Result<(), Status> {
    ask(registry, to, Operation::Create, sent, dry_run).await
}

async fn ask(
    registry: &Registry,
    wanted: &ResourceRequest,
    operation: Operation,
    carried: &Object,
    dry_run: bool,
) -> Result<(), Status> {
    let asked = Asked {
        kind: &wanted.kind,
        subresource: &wanted.subresource,
        operation,
        namespace: wanted.namespace.as_deref().unwrap_or_default(),
        name: &wanted.name,
        old: None,
        manager: "",
        dry_run,
        user: &Value::Null,
    };
    registry.ask_about(&asked, carried).await
}

fn options(kind: &str, query: &Query) -> Object {
    let mut options = Map::new();
    for name in FLAGS.into_iter().filter(|name| query.flag(name)) {
        options.insert(name.to_owned(), true.into());
    }
    if !query.text(TEXT).is_empty() {
        options.insert(TEXT.to_owned(), query.text(TEXT).into());
    }
    let command: Vec<&str> = query.all("command").collect();
    if !command.is_empty() {
        options.insert("command".to_owned(), json!(command));
    }
    let ports: Vec<u16> =
        query.all("ports").flat_map(|list| list.split(',')).filter_map(|port| port.parse().ok()).collect();
    if !ports.is_empty() {
        options.insert("ports".to_owned(), json!(ports));
    }
    options.insert("apiVersion".to_owned(), "v1".into());
    options.insert("kind".to_owned(), kind.into());
    options.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_options_match_kubernetes_format() {
        let query = Query::parse(Some("command=ls&command=-l&container=c&stdout=true&tty=false"));
        let wanted = json!({
            "apiVersion": "v1", "kind": "PodExecOptions", "command": ["ls", "-l"], "container": "c", "stdout": true,
        });
        assert_eq!(options("PodExecOptions", &query), wanted);
    }
}
