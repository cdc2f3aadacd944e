//! Gives each replica a claim for every `VOLUME` of its image that the file does not mount. Pure: the caller reads the
//! images and the cluster.
//!
//! A workload gains claims only when its pods are replaced anyway, so they do not count for its revision. It then keeps
//! them whatever its image declares, so neither an unreadable image nor a bad release separates it from its data. Where
//! there is no claim, the node keeps the data for as long as the pod exists.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use crate::live::{is_current, is_same, items, project};
use crate::mounts::CLAIM_SIZE;
use crate::project::digest;
use crate::workload::{EXTRA_REPLICA, FILL_VOLUMES, containers};

/// A path that the image of a container declares.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Volume {
    /// The container's name.
    pub container: String,
    /// An absolute, normalized path.
    pub path: String,
}

impl Volume {
    /// The name of its claim template, by which a later `apply` recognizes it.
    fn id(&self, workload: &Value) -> String {
        let project = project(workload).unwrap_or_default();
        format!("volume-{}", digest(&format!("{project}/{}{}", self.container, self.path)))
    }

    fn is_within(&self, other: &Self) -> bool {
        self.container == other.container && Path::new(&self.path).starts_with(&other.path)
    }
}

/// The volumes of a workload that get claims, and what the user must know about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The volumes to [`mount`].
    pub claimed: BTreeSet<Volume>,
    /// The data that is at risk or left behind.
    pub warnings: Vec<String>,
}

/// The containers of a workload, each with its image and whether that may be pulled.
pub fn images(workload: &Value) -> impl Iterator<Item = (&str, &str, bool)> {
    let all = containers(&workload["spec"]["template"]["spec"]);
    all.filter_map(|of| Some((of["name"].as_str()?, of["image"].as_str()?, of["imagePullPolicy"] != "Never")))
}

/// Whether applying `wanted` leaves the pods of `live` running.
pub fn keeps_pods(live: &Value, wanted: &Value) -> bool {
    let is_same_kind = is_same(live, wanted) || wanted["kind"] == "Deployment" && !claimed_by(live).is_empty();
    is_same_kind && is_current(&live["spec"]["template"], wanted)
}

/// Decides which volumes get claims. `live` is the service's present workload, of any kind.
pub fn plan(wanted: &Value, live: Option<&Value>, declared: &BTreeSet<Volume>) -> Plan {
    let service = wanted["metadata"]["name"].as_str().unwrap_or_default();
    let has_replicas = wanted["kind"] == "Deployment" || wanted["kind"] == "StatefulSet";
    let mut covered: Vec<Volume> = mounts(wanted).into_iter().map(|(place, _)| place).collect();
    let mut plan = Plan::default();

    for volume in live.map(claimed_by).unwrap_or_default() {
        let has_container = images(wanted).any(|(container, ..)| container == volume.container);
        if has_replicas && has_container && !covered.contains(&volume) {
            covered.push(volume.clone());
            plan.claimed.insert(volume);
            continue;
        }
        plan.warnings.push(format!(
            "service {service} no longer mounts the data of its image's VOLUME {}; to use it again, mount a volume \
             with `name: {}-{service}-0`",
            volume.path,
            volume.id(wanted)
        ));
    }

    let has_claims = !plan.claimed.is_empty();
    if has_claims && is_start_first(wanted) {
        plan.warnings.push(format!("service {service} stops first, because it has a claim for its image's VOLUME"));
    }

    // A new kind would replace all pods at once, and without a way back.
    let needs_old_pods = is_start_first(wanted) || surges(wanted) && live.is_some_and(|live| is_same(live, wanted));
    for volume in declared.iter().filter(|_| wanted["kind"] != "Job") {
        // Below another mount, a new volume would hide what the service has written there.
        if covered.iter().any(|other| volume.is_within(other)) {
            continue;
        }
        covered.push(volume.clone());

        let subject = format!("service {service}: its image's VOLUME {}", volume.path);
        if !has_replicas || needs_old_pods && !has_claims {
            let storage = if has_replicas { "a named volume" } else { "an absolute path" };
            plan.warnings.push(format!(
                "{subject} loses its data with each update, as in Swarm; to keep it, mount {storage} there, and \
                 otherwise list the path under `tmpfs`"
            ));
        } else if live.is_some_and(|live| keeps_pods(live, wanted)) {
            plan.warnings.push(format!(
                "{subject} has no claim, so its data is lost when the pod is replaced; save it with `phalanx cp` \
                 before the service's next change, which adds an empty claim"
            ));
        } else {
            let loss = format!("{subject} gets a claim, which does not have the data of the present pods");
            plan.warnings.extend(live.map(|_| loss));
            plan.claimed.insert(volume.clone());
        }
    }
    plan
}

/// Adds claims to a workload, which makes it a StatefulSet. Idempotent.
pub fn mount(workload: &mut Value, claimed: &BTreeSet<Volume>) {
    let present = claimed_by(workload);
    for volume in claimed.difference(&present) {
        make_stateful(workload);

        let id = volume.id(workload);
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": CLAIM_SIZE}}});
        let templates = &mut workload["spec"]["volumeClaimTemplates"];
        *templates = items(templates).cloned().chain([json!({"metadata": {"name": id}, "spec": claim})]).collect();

        let template = &mut workload["spec"]["template"];
        let filled = &mut template["metadata"]["annotations"][FILL_VOLUMES];
        *filled = filled.as_str().map_or_else(|| id.clone(), |others| format!("{others},{id}")).into();

        for list in ["initContainers", "containers"] {
            let all = template["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
            for container in all.filter(|container| container["name"] == volume.container.as_str()) {
                let mut own: Vec<Value> = items(&container["volumeMounts"]).cloned().collect();
                own.push(json!({"name": id, "mountPath": volume.path}));
                own.sort_by(|one, other| one["mountPath"].as_str().cmp(&other["mountPath"].as_str()));
                container["volumeMounts"] = own.into();
            }
        }
    }
}

/// The volumes that [`mount`] has added to a workload.
pub fn claimed_by(workload: &Value) -> BTreeSet<Volume> {
    let own = mounts(workload).into_iter().filter(|(place, name)| place.id(workload) == *name);
    own.map(|(place, _)| place).collect()
}

fn make_stateful(workload: &mut Value) {
    if workload["kind"] != "Deployment" {
        return;
    }

    let mut old = workload["spec"].take();
    let mut template = old["template"].take();
    // A StatefulSet would replace `hostname`, by which programs such as RabbitMQ find their data.
    let pod = &mut template["spec"];
    if pod["hostname"].is_string() && pod["hostnameOverride"].is_null() && pod["hostNetwork"] != true {
        pod["hostnameOverride"] = pod["hostname"].clone();
    }

    workload["kind"] = "StatefulSet".into();
    workload["spec"] = json!({
        "replicas": old["replicas"], "selector": old["selector"], "template": template,
        "serviceName": workload["metadata"]["name"], "podManagementPolicy": "Parallel",
    });
    if let Some(Value::Object(annotations)) = workload["metadata"].get_mut("annotations") {
        annotations.remove(EXTRA_REPLICA);
    }
}

/// All mounts of a workload, each with the name of its volume.
fn mounts(workload: &Value) -> Vec<(Volume, String)> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut all = Vec::new();
    for container in containers(&workload["spec"]["template"]["spec"]) {
        for mount in items(&container["volumeMounts"]) {
            let place = Volume { container: text(&container["name"]), path: text(&mount["mountPath"]) };
            all.push((place, text(&mount["name"])));
        }
    }
    all
}

/// Whether an update starts a new pod beside the old one, with which it must not share an anonymous volume.
fn surges(workload: &Value) -> bool {
    workload["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
}

/// Whether the file asks for that with `order`. Only then does the conversion state the strategy's type.
fn is_start_first(wanted: &Value) -> bool {
    surges(wanted) && wanted["spec"]["strategy"]["type"].is_string()
}
