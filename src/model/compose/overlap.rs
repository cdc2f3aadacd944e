//! `order: start-first` for a service with storage: a Deployment, whose old and new pods share the storage's node.
//!
//! Its `ReadWriteOnce` claims keep both pods on that node, and rule out extra replicas in a failover. A service that
//! already runs as a StatefulSet stays one until it changes. Its pods then become the Deployment's first revision, so
//! that this release too starts first and can be rolled back. One that may be a database stays a StatefulSet. Pure.

use serde_json::{Value, json};

use crate::image_volumes::{self, Volume};
use crate::live::{self, items};
use crate::mounts::Mounts;
use crate::project::{Service, name};
use crate::upgrade::{is_anchor, templates};
use crate::workload::{containers, replicas};
use crate::{Error, anonymous, node_paths, sources};

/// The label that assigns a pod to a ReplicaSet, and its value for the former pods of a StatefulSet.
pub const ADOPTED: (&str, &str) = ("pod-template-hash", "adopted");

/// Whether the file asks for `start-first`, and gets it. Otherwise a warning names the obstacle.
pub(crate) fn starts_first(service: &Service, mounts: &Mounts, pod: &Value) -> Result<bool, Error> {
    let order = service.key.get("deploy").get("update_config").get("order");
    if order.value != "start-first" {
        return Ok(false);
    }

    let replicas = replicas(&service.key)?;
    let path = mounts.node_paths.iter().find_map(|(path, writes)| writes.then_some(path));
    let is_spread = replicas > Some(1) && node_paths::named_node(service).is_none();
    let is_alone = mounts.has_state && pod["affinity"]["podAntiAffinity"].is_object();

    let obstacle = if let Some(port) = held_port(pod) {
        format!("two pods cannot both hold {port}")
    } else if replicas.is_none() {
        "a global service has one pod on each node".to_owned()
    } else if let Some(volume) = mounts.templates.keys().next() {
        format!("each replica has its own volume {volume}")
    } else if let Some(path) = path.filter(|_| is_spread) {
        format!("each replica has {path} on its own node, unless a `node.hostname` constraint chooses one")
    } else if let Some(storage) = path.or(mounts.claims.keys().next()).filter(|_| is_alone) {
        format!("`max_replicas_per_node` allows no second pod on the node of {storage}")
    } else {
        return Ok(true);
    };
    order.warn(format!("the old pod stops first, because {obstacle}"));
    Ok(false)
}

/// Describes what a pod occupies of its node's ports.
pub(crate) fn held_port(pod: &Value) -> Option<String> {
    if pod["hostNetwork"] == true {
        return Some("the ports of `network_mode: host`".to_owned());
    }

    let port = containers(pod).flat_map(|of| items(&of["ports"])).find_map(|port| port["hostPort"].as_u64())?;
    Some(format!("port {port} of their node"))
}

/// Gives a Deployment the anchor that a StatefulSet's first replica gets from `template`, and returns that claim.
pub(crate) fn add_anchor(deployment: &mut Value, template: &Value) -> Value {
    let id = anchor_volume(deployment);
    let name = format!("{id}-{}-0", live::service(deployment).unwrap_or_default());
    let volume = json!({"name": id, "persistentVolumeClaim": {"claimName": name}});
    let volumes = &mut deployment["spec"]["template"]["spec"]["volumes"];
    *volumes = items(volumes).cloned().chain([volume]).collect();

    let labels = &deployment["metadata"]["labels"];
    let metadata = json!({"name": name, "labels": labels, "annotations": template["metadata"]["annotations"]});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": template["spec"]})
}

/// The name under which a workload's pods list their anchor.
pub(crate) fn anchor_volume(workload: &Value) -> String {
    name(&format!("{}-node-paths", live::project(workload).unwrap_or_default()))
}

/// The claims and the paths on the node that a workload writes to.
pub(crate) fn written(workload: &Value) -> Vec<&str> {
    let pod = &workload["spec"]["template"]["spec"];
    let mounts = containers(pod).flat_map(|of| items(&of["volumeMounts"]));
    let names = Vec::from_iter(mounts.filter(|mount| mount["readOnly"] != true).map(|mount| &mount["name"]));

    let mut all = Vec::new();
    for volume in
        items(&pod["volumes"]).filter(|volume| names.contains(&&volume["name"]) && !sources::is_source(volume))
    {
        all.extend(volume["persistentVolumeClaim"]["claimName"].as_str());
        all.extend(volume["hostPath"]["path"].as_str().filter(|path| node_paths::holds_data(path)));
    }
    all
}

/// The warning for the `apply` from which on two pods write to the same storage.
pub fn warning(wanted: &Value, live: Option<&Value>) -> Option<String> {
    let known = live.filter(|live| live["kind"] == "Deployment").map(written).unwrap_or_default();
    let mut storage = written(wanted);
    storage.retain(|name| !known.contains(name));

    let service = live::service(wanted).filter(|_| wanted["kind"] == "Deployment" && !storage.is_empty())?;
    Some(format!(
        "with `order: start-first`, an old and a new pod of {service} both write to {} during each update; that \
         corrupts a database, which needs `order: stop-first`",
        storage.join(", ")
    ))
}

/// The path because of which the StatefulSet `live` ignores `start-first`: `wanted` writes to storage at, above or
/// below one of the `declared` volumes of its images. Up to 0.1.11, that order was harmless for a database.
pub fn single_writer(wanted: &Value, live: &Value, declared: &[Volume]) -> Option<String> {
    if live["kind"] != "StatefulSet" || !image_volumes::is_start_first(wanted) {
        return None;
    }

    let is_written = |mount: &Value| {
        let source = anonymous::source(wanted, mount);
        let is_on_node = source["hostPath"]["path"].as_str().is_some_and(node_paths::holds_data);
        mount["readOnly"] != true
            && (is_on_node || source["persistentVolumeClaim"].is_object() || source["nfs"].is_object())
    };
    let is_declared = |place: &Volume| declared.iter().any(|volume| volume.is_within(place) || place.is_within(volume));
    let mut mounts = image_volumes::mounts(wanted).into_iter();
    mounts.find(|(place, mount)| is_written(mount) && is_declared(place)).map(|(place, _)| place.path)
}

/// Turns a Deployment into the StatefulSet that it would be without `start-first`. `live` has the claim templates.
pub fn keep_stateful_set(wanted: &mut Value, live: &Value) {
    let anchor = anchor_volume(wanted);
    let mut spec = wanted["spec"].take();
    // Without a template to take its place, the Deployment's anchor stays.
    let is_anchored = items(&spec["template"]["spec"]["volumes"]).any(|volume| volume["name"] == anchor);
    let template = templates(live).find(|template| is_anchored && is_anchor(template));
    if let Some(Value::Array(volumes)) = spec.pointer_mut("/template/spec/volumes").filter(|_| template.is_some()) {
        volumes.retain(|volume| volume["name"] != anchor);
    }
    if let Some(Value::Object(annotations)) = wanted.pointer_mut("/metadata/annotations") {
        annotations.remove(crate::workload::EXTRA_REPLICA);
    }

    wanted["kind"] = "StatefulSet".into();
    wanted["spec"] = json!({
        "replicas": spec["replicas"], "selector": spec["selector"], "template": spec["template"],
        "serviceName": wanted["metadata"]["name"], "podManagementPolicy": "Parallel",
    });
    if let Some(anchor) = template {
        let metadata = json!({"name": anchor["metadata"]["name"], "annotations": anchor["metadata"]["annotations"]});
        wanted["spec"]["volumeClaimTemplates"] = json!([{"metadata": metadata, "spec": node_paths::anchor_spec()}]);
    }
}

/// The ReplicaSet and the Deployment that run the pods of the StatefulSet `live` as they are, if `wanted` may start
/// beside them.
pub fn successors(live: &Value, wanted: &Value) -> Option<[Value; 2]> {
    let replicas = &live["spec"]["replicas"];
    let are_alike = templates(live).all(|template| is_anchor(template) && replicas.as_u64() <= Some(1));
    let is_excluded = live["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"].is_object();
    let overlaps = wanted["kind"] == "Deployment" && !written(wanted).is_empty();
    if live["kind"] != "StatefulSet" || !overlaps || !are_alike || is_excluded {
        return None;
    }

    let mut deployment = wanted.clone();
    deployment["metadata"]["annotations"][crate::REVISION] = crate::digests::revision(live)?.into();
    deployment["spec"]["replicas"] = replicas.clone();
    deployment["spec"]["template"] = live["spec"]["template"].clone();
    for template in templates(live) {
        add_anchor(&mut deployment, template);
    }

    let (label, hash) = ADOPTED;
    let mut template = deployment["spec"]["template"].clone();
    let mut selector = deployment["spec"]["selector"].clone();
    template["metadata"]["labels"][label] = hash.into();
    selector["matchLabels"][label] = hash.into();

    let metadata = json!({
        "name": format!("{}-{hash}", live::service(live)?),
        "labels": selector["matchLabels"],
        "annotations": {"deployment.kubernetes.io/revision": "1"},
    });
    let spec = json!({"replicas": replicas, "selector": selector, "template": template});
    Some([json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": spec}), deployment])
}
