//! Absolute paths, which are on the node that runs the pod.
//!
//! Their data cannot follow the pod, so each replica that writes to one gets an empty local claim, its *anchor*. That
//! binds to the replica's first node, keeps it there, and outlives the project like any other claim.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};

use crate::key::Key;
use crate::mounts::Mounts;
use crate::project::{Project, Service, name};
use crate::workload::Kind;

/// The annotation of an anchor, with the paths that it stands for.
pub(crate) const NODE_PATHS: &str = "phalanx.dev/node-paths";
/// What every machine has of its own. Files mount these without `:ro`, although they store nothing there.
const SYSTEM: [&str; 16] = [
    "/dev",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/usr/share/zoneinfo",
    "/var/run",
];
const CHOOSE: &str = "with several nodes, choose one with `deploy.placement.constraints: [node.hostname == NAME]`";

/// Whether a service may store data at this path.
pub(crate) fn holds_data(path: &str) -> bool {
    !path.ends_with(".sock") && SYSTEM.iter().all(|system| !Path::new(path).starts_with(system))
}

/// The volume for a path. It has no type, so the node takes what it finds, and creates a directory if there is nothing.
pub(crate) fn volume(key: &Key, path: &str, read_only: bool) -> Value {
    if path.ends_with("docker.sock") {
        key.warn("nodes do not run Docker, so a program that needs its socket will not work");
    } else if read_only || !holds_data(path) {
        key.warn(format!("{path} is a path on whichever node runs the service"));
    }
    json!({"hostPath": {"path": path}})
}

/// Returns the claim template of a service's anchors, if it needs them, and warns of the paths that it writes to.
pub(crate) fn anchor(project: &Project, service: &Service, mounts: &Mounts, kind: Kind) -> Option<Value> {
    let written: Vec<&str> = mounts.node_paths.iter().filter(|(_, writes)| **writes).map(|(path, _)| &**path).collect();
    if written.is_empty() {
        return None;
    }

    let key = service.key.get("volumes");
    let paths = written.join(", ");
    if kind == Kind::DaemonSet || named_node(service).is_some() {
        key.warn(format!("{paths}: the data is on the node that runs the service"));
        return None;
    }
    if kind == Kind::Job {
        key.warn(format!("{paths}: the data is on whichever node runs the job; {CHOOSE}"));
        return None;
    }

    key.warn(format!("{paths}: the data is on the node that first runs the service, which then stays there; {CHOOSE}"));
    // A backup of the empty claim would look like one of the paths.
    let annotations = json!({NODE_PATHS: written.join(","), "phalanx.dev/backup": "false"});
    Some(json!({
        "metadata": {"name": name(&format!("{}-node-paths", project.name)), "annotations": annotations},
        "spec": anchor_spec(),
    }))
}

pub(crate) fn anchor_spec() -> Value {
    let resources = json!({"requests": {"storage": "1Mi"}});
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "resources": resources})
}

/// Warns of services that would exchange files through a path, because they may run on different nodes.
pub(crate) fn warn_of_shared(project: &Project, mounts: &[Mounts]) {
    let all = || {
        let services = project.services.iter().zip(mounts);
        services.flat_map(|(service, of)| {
            of.node_paths.iter().map(move |(path, writes)| (Path::new(path), service, *writes))
        })
    };
    // One user of each path is enough to compare the others with, and a writer conflicts with all.
    let mut users: BTreeMap<&Path, (&Service, bool)> = BTreeMap::new();
    for (path, service, writes) in all() {
        if users.get(path).is_none_or(|(_, known_writes)| writes && !known_writes) {
            users.insert(path, (service, writes));
        }
    }

    for (path, service, writes) in all() {
        for (other, other_writes) in path.ancestors().filter_map(|outer| users.get(outer)) {
            let is_together = named_node(service).is_some() && named_node(service) == named_node(other);
            if (writes || *other_writes) && other.name != service.name && !is_together {
                service.key.get("volumes").warn(format!(
                    "{} is shared with {} only if both run on the same node; with several nodes, use a named volume, \
                     or give both the same `node.hostname` constraint",
                    path.display(),
                    other.written,
                ));
            }
        }
    }
}

/// The one node that a service's constraints allow.
pub(crate) fn named_node<'a>(service: &Service<'a>) -> Option<&'a str> {
    let constraints = service.key.value["deploy"]["placement"]["constraints"].as_array()?;
    let mut equalities = constraints.iter().filter_map(|constraint| constraint.as_str()?.split_once("=="));
    equalities.find(|(attribute, _)| attribute.trim() == "node.hostname").map(|(_, node)| node.trim())
}
