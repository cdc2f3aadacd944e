//! PodResizeValidator: rejects a resize that the pod's node could not grant even without other pods. A resize that has
//! to wait for them is admitted, and the node defers it.

use super::Request;
use crate::Registry;
use phalanx_api::quantity::Quantity;
use phalanx_api::quota::Usage;
use phalanx_api::{Cause, Object, Status, limits, meta};

/// # Errors
/// 403 if the node does not exist, or with the cause `UnsupportedPlatform` or `NodeCapacity`.
pub(super) async fn check(
    registry: &Registry,
    request: &Request<'_>,
    old: &Object,
    pod: &Object,
) -> Result<(), Status> {
    let Some(name) = pod["spec"]["nodeName"].as_str().filter(|name| !name.is_empty()) else { return Ok(()) };
    let forbidden = |why: &str| Status::forbidden(request.kind, meta::name(pod), why);
    let caused = |reason: &str, why: &str| {
        let mut status = forbidden(why);
        status.details.get_or_insert_default().causes.push(Cause { reason: reason.to_owned(), ..Cause::default() });
        status
    };

    // A linearizable read, because a rejection must not be based on stale data.
    let nodes = registry.kinds.by_kind("", "v1", "Node").ok_or_else(Status::unknown_resource)?;
    let node = Status::found(registry.get(nodes, None, name).await)?;
    let node = node.ok_or_else(|| forbidden(&format!("node {name:?} not found")))?;

    if let Some(os) = meta::label(&node, "kubernetes.io/os").filter(|os| *os != "linux") {
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return Err(caused("UnsupportedPlatform", &why));
    }

    let shortages = shortages(pod, &node);
    // The node may have shrunk, and that must not prevent a change of limits.
    if shortages.is_empty() || desired(pod) == desired(old) {
        return Ok(());
    }
    Err(caused("NodeCapacity", &format!("node didn't have enough allocatable resources: {}", shortages.join("; "))))
}

/// The pod's total requests without its status, whose amounts may be greater.
fn desired(pod: &Object) -> Usage {
    let spec = serde_json::json!({"spec": pod["spec"]});
    limits::totals(&spec, "requests").into_iter().map(|(name, amount)| (name.to_owned(), amount)).collect()
}

/// Describes each resource of which the pod requests more than the node can allocate.
fn shortages(pod: &Object, node: &Object) -> Vec<String> {
    let requests = desired(pod);

    let shortage = |name: &str, unit: fn(&Quantity) -> i64| {
        let requested = requests.get(name).map_or(0, unit);
        let allocatable = Quantity::from_value(&node["status"]["allocatable"][name]).as_ref().map_or(0, unit);
        (requested > allocatable).then(|| format!("{name}, requested: {requested}, allocatable: {allocatable}"))
    };
    shortage("cpu", Quantity::milli).into_iter().chain(shortage("memory", Quantity::value)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::WriteOptions;
    use crate::tests::{Cluster, pod};
    use phalanx_api::Patch;

    fn node() -> Object {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"allocatable": {"cpu": "4", "memory": "1Ki"}}})
    }

    #[test]
    fn sidecars_init_containers_pod_level_requests_and_overhead_count() {
        let asking = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = json!({"restartPolicy": "Always", "resources": {"requests": {"cpu": "2"}}});
        let of = |spec: Value| shortages(&json!({"spec": spec}), &node());

        assert!(of(json!({"containers": [asking("3")], "initContainers": [asking("4")]})).is_empty());
        for spec in [
            json!({"containers": [asking("3")], "initContainers": [sidecar]}),
            json!({"containers": [asking("1")], "initContainers": [sidecar, asking("3")]}),
            json!({"containers": [asking("4")], "overhead": {"cpu": "1"}}),
            json!({"containers": [asking("1")], "resources": {"requests": {"cpu": "5"}}}),
        ] {
            assert_eq!(of(spec), ["cpu, requested: 5000, allocatable: 4000"]);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_resize_must_fit_the_empty_node() {
        let cluster = Cluster::start().await;
        let mut web = pod("web");
        web["spec"]["nodeName"] = "n1".into();
        web["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
        cluster.create(web).await.unwrap();
        let pods = cluster.kind("pods");
        let options = WriteOptions::default();
        let resize = async |requests: Value| {
            let container = json!({"name": "c", "resources": {"requests": requests}});
            let patch = Patch::Strategic(json!({"spec": {"containers": [container]}}));
            cluster.registry.patch(&pods, Some("default"), "web", Some("resize"), &patch, &options).await
        };

        let refused = resize(json!({"cpu": "2"})).await.unwrap_err();
        assert_eq!(refused.message, "pods \"web\" is forbidden: node \"n1\" not found");

        cluster.create(node()).await.unwrap();
        resize(json!({"cpu": "4"})).await.unwrap();
        let refused = resize(json!({"cpu": "5", "memory": "2Ki"})).await.unwrap_err();
        assert_eq!(
            refused.message,
            "pods \"web\" is forbidden: node didn't have enough allocatable resources: \
             cpu, requested: 5000, allocatable: 4000; memory, requested: 2048, allocatable: 1024"
        );
        assert_eq!(refused.http_code(), 403);
        assert_eq!(json!(refused.details.unwrap().causes), json!([{"reason": "NodeCapacity"}]));
        cluster.end().await;
    }
}
