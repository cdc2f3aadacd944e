//! `pods/NAME/log`: streams a container's log from its node, over HTTP or a WebSocket.

use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::response::Response;
use futures::StreamExt;

use super::flow::Place;
use super::messages::Messages;
use super::request::{Query, ResourceRequest};
use super::respond;
use super::routes::Gate;
use super::{ByteStream, LogRequest};
use phalanx_api::{Cause, Object, Status, meta};

pub async fn serve(
    gate: Arc<Gate>,
    wanted: ResourceRequest,
    head: &mut Parts,
    query: &Query,
    permit: Place,
) -> Result<Response, Status> {
    let pod = gate.registry.get(&wanted.kind, wanted.namespace.as_deref(), &wanted.name).await?;
    let container = container(&pod, query.text("container"))?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        // Not an error in Kubernetes, so that one pending pod does not fail `kubectl logs --selector`.
        return Ok(respond::of(204, "text/plain", Body::empty()));
    }
    let count = |name: &str| -> Result<Option<u64>, Status> {
        let Some(number) = query.number(name)? else { return Ok(None) };
        u64::try_from(number).map(Some).map_err(|_| {
            let least = if name == "tailLines" { "or equal to " } else { "" };
            let cause = Cause {
                reason: "FieldValueInvalid".to_owned(),
                message: format!("Invalid value: {number}: must be greater than {least}0"),
                field: name.to_owned(),
            };
            Status::invalid_kind("", "PodLogOptions", &wanted.name, vec![cause])
        })
    };
    let request = LogRequest {
        namespace: wanted.namespace.clone().unwrap_or_default(),
        pod: wanted.name.clone(),
        uid: meta::uid(&pod).to_owned(),
        container,
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        tail_lines: count("tailLines")?,
        since_seconds: count("sinceSeconds")?,
        since_time: Some(query.text("sinceTime").to_owned()).filter(|text| !text.is_empty()),
        timestamps: query.flag("timestamps"),
        limit_bytes: count("limitBytes")?,
    };
    let messages = Messages::of_bytes(head).await?;
    let output = gate.node_access.logs(node, request).await?;
    let stopping = permit.end(&gate.stopping);
    let state = (output, permit, stopping, false);
    let bytes =
        futures::stream::unfold(state, |(mut output, permit, stopping, ended): (ByteStream, _, _, _)| async move {
            if ended {
                return None;
            }
            let piece = tokio::select! {
                piece = output.next() => piece?,
                () = tokio_util::sync::CancellationToken::cancelled(&stopping) => return None,
            };
            let (piece, ended) = match piece {
                Ok(piece) => (piece, false),
                // The response has started, so the error can only be appended to its body, as in Kubernetes.
                Err(error) => (format!("{error}\n").into(), true),
            };
            Some((piece, (output, permit, stopping, ended)))
        });
    Ok(match messages {
        Some(messages) => messages.answer(bytes),
        None => respond::of(200, "text/plain", Body::from_stream(bytes.map(Ok::<_, std::convert::Infallible>))),
    })
}

/// Selects the named container, or else the only one that is not an init container.
pub fn container(pod: &Object, named: &str) -> Result<String, Status> {
    let names = |field: &str| {
        let containers = pod["spec"][field].as_array().into_iter().flatten();
        containers.filter_map(|c| c["name"].as_str()).collect::<Vec<_>>()
    };
    let own = names("containers");
    if let ("", [only]) = (named, own.as_slice()) {
        return Ok((*only).to_owned());
    }
    let all = [names("initContainers"), own, names("ephemeralContainers")].concat();
    if all.contains(&named) {
        return Ok(named.to_owned());
    }
    let name = meta::name(pod);
    Err(Status::bad_request(match named {
        "" => format!("a container name must be specified for pod {name}, choose one of: [{}]", all.join(" ")),
        _ => format!("container {named} is not valid for pod {name}"),
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn single_container_is_the_default_regardless_of_init_containers() {
        let pod = |containers: &[&str]| {
            let containers: Vec<Value> = containers.iter().map(|name| json!({"name": name})).collect();
            let spec = json!({
                "containers": containers, "initContainers": [{"name": "setup"}],
                "ephemeralContainers": [{"name": "debug"}],
            });
            json!({"metadata": {"name": "web"}, "spec": spec})
        };
        assert_eq!(container(&pod(&["web"]), "").unwrap(), "web");
        for named in ["web", "setup", "debug"] {
            assert_eq!(container(&pod(&["web"]), named).unwrap(), named);
        }
        let refused = |named: &str| container(&pod(&["web", "log"]), named).unwrap_err().message;
        let which = "a container name must be specified for pod web, choose one of: [setup web log debug]";
        assert_eq!(refused(""), which);
        assert_eq!(refused("other"), "container other is not valid for pod web");
    }
}
