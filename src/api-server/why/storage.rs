//! Explains why a claim has no volume, or a volume with the wrong attributes, or one that its pods cannot reach.
//!
//! Pure. Reads the events of the binding controller, the claim status written by the CSI sidecars, and the container
//! states reported by nodes.

use phalanx_api::cause::Cause;
use phalanx_api::quantity::Quantity;
use phalanx_api::{LabelSelector, meta};
use phalanx_pods::unschedulable::ADVICE;
use phalanx_pods::volumes::SELECTED_NODE;
use serde_json::Value;

use crate::facts::{Facts, Finding, Role, condition, flag, named, stated, written};
use crate::text::{self, because, list_at, scalar, str_at};
use crate::{advice, container, events, node, pod, replication};

/// The node label that local volumes use in their node affinity.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
const REUSE: &str = "to bind a claim to that volume and its old data, remove spec.claimRef from the volume";

pub fn claim(object: &Value, facts: &Facts) -> Option<Finding> {
    if let Some(finding) = replication::claim(object, facts) {
        return Some(finding);
    }

    let phase = str_at(object, "/status/phase");
    if phase == "Bound" {
        let unreachable =
            missing(object, facts).or_else(|| unwritable(object, facts)).or_else(|| out_of_reach(object, facts));
        return unreachable.or_else(|| attributes(object)).or_else(|| expansion(object, facts));
    }
    if phase == "Lost" {
        return Some(Finding::new(format!("Its volume {} no longer exists.", str_at(object, "/spec/volumeName"))));
    }
    if is_late(object, facts) {
        let finding = facts.pods.iter().find_map(|pod| bypassed(object, pod, facts));
        let finding = finding.unwrap_or_else(|| match facts.pods.first().map(named) {
            Some(pod) => Finding::new(format!("Its volume will be provisioned when {pod} is scheduled."))
                .helped_by(format!("run `phalanx why {pod}{}`", flag(object))),
            None => Finding::new("Its volume will be provisioned when the first pod uses it.")
                .helped_by("start a pod that uses it")
                .with_role(Role::Normal),
        });
        return Some(finding.by(facts.events_of(object).last().map(|event| events::describe(event, facts.now))));
    }
    let Some(event) = facts.events_of(object).last() else {
        return Some(
            Finding::new("It has no volume yet.")
                .helped_by("use an existing StorageClass, or create a matching PersistentVolume"),
        );
    };
    let reason = str_at(event, "/reason");
    let (message, cause) = Cause::split(str_at(event, "/message"));
    let (class, volume) = (str_at(object, "/spec/storageClassName"), str_at(object, "/spec/volumeName"));
    // Without a provisioner, only an existing volume can satisfy the claim.
    let is_static = reason == "FailedBinding" || cause == Some(Cause::MissingStorageClass);
    if let Some(finding) = unsuited(object, facts).filter(|_| is_static) {
        return Some(finding.by([events::describe(event, facts.now)]));
    }
    let finding = match reason {
        _ if cause == Some(Cause::MissingVolume) => {
            Finding::new(format!("It has no volume yet: there is no PersistentVolume {volume}."))
                .helped_by(advice::of(Cause::MissingVolume))
        }
        _ if cause == Some(Cause::MissingStorageClass) => {
            Finding::new(format!("It has no volume yet: there is no StorageClass {class}."))
                .helped_by(advice::of(Cause::MissingStorageClass))
        }
        _ if cause == Some(Cause::NoMatchingVolume) => {
            Finding::new("It has no volume yet: no PersistentVolume matches, and it specifies no StorageClass.")
                .helped_by(advice::of(Cause::NoMatchingVolume))
        }
        "VolumeMismatch" => Finding::new(because("It has no volume yet", message)).helped_by(
            "recreate the claim with the volume's storageClassName, size and modes, or claim another volume",
        ),
        "ExternalProvisioning" => {
            Finding::new(because("It has no volume yet", message)).helped_by("check that this provisioner is running")
        }
        _ => Finding::new(because("It has no volume yet", message)),
    };
    Some(finding.by([events::describe(event, facts.now)]))
}

/// Explains why the claim is not bound to the volume that it names, or to an unused volume of its class.
pub fn unsuited(claim: &Value, facts: &Facts) -> Option<Finding> {
    let (wanted, class) = (str_at(claim, "/spec/volumeName"), str_at(claim, "/spec/storageClassName"));
    let is_candidate = |volume: &&Value| match wanted {
        "" => str_at(volume, "/spec/storageClassName") == class && str_at(volume, "/status/phase") != "Bound",
        name => text::name(volume) == name,
    };
    let candidates = facts.others("PersistentVolume")?.iter().filter(is_candidate);
    // If one of them matches, the cause is elsewhere.
    let all: Vec<_> = candidates.map(|volume| Some((volume, mismatch(volume, claim)?))).collect::<Option<_>>()?;
    let (volume, (why, help)) = all.into_iter().next()?;
    let volume = text::name(volume);
    Some(Finding::new(format!("It has no volume yet: the PersistentVolume {volume} {why}.")).helped_by(help))
}

/// What keeps a volume from a claim, and the advice.
fn mismatch(volume: &Value, claim: &Value) -> Option<(String, &'static str)> {
    let (has, wants) = (&volume["spec"], &claim["spec"]);
    let other = "create a matching PersistentVolume, or recreate the claim to match this one";
    let holder = (str_at(has, "/claimRef/namespace"), str_at(has, "/claimRef/name"));
    let (size, request) = (&has["capacity"]["storage"], &wants["resources"]["requests"]["storage"]);
    let lacking = list_at(wants, "/accessModes").iter().find(|mode| !list_at(has, "/accessModes").contains(*mode));
    let is_excluded = wants["selector"].is_object()
        && LabelSelector::from_object(&wants["selector"]).is_ok_and(|of| !of.matches(meta::labels(volume)));
    let is_released = str_at(volume, "/status/phase") == "Released";
    let is_named = !str_at(wants, "/volumeName").is_empty();
    Some(match lacking {
        Some(mode) if !is_named => (format!("lacks the access mode {}", scalar(mode)), other),
        _ if !is_named && is_less(size, request) => (format!("has only {}", scalar(size)), other),
        _ if !is_named && is_excluded => ("does not match the claim's selector".to_owned(), other),
        _ if has["volumeMode"] != wants["volumeMode"] => ("has another volumeMode".to_owned(), other),
        _ if is_released && has["persistentVolumeReclaimPolicy"] == "Retain" => {
            (format!("is still reserved for the deleted claim {}/{}", holder.0, holder.1), REUSE)
        }
        _ if !holder.1.is_empty() && (is_released || holder != (text::namespace(claim), text::name(claim))) => {
            (format!("belongs to the claim {}/{}", holder.0, holder.1), "create another PersistentVolume, and claim it")
        }
        _ => return None,
    })
}

fn is_less(one: &Value, other: &Value) -> bool {
    Quantity::from_value(one).is_ok_and(|one| Quantity::from_value(other).is_ok_and(|other| one < other))
}

/// The finding for a volume whose claim was deleted.
pub fn released(volume: &Value, facts: &Facts) -> Finding {
    let claim = format!("{}/{}", str_at(volume, "/spec/claimRef/namespace"), str_at(volume, "/spec/claimRef/name"));
    if volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain" {
        let finding =
            Finding::new(format!("No claim can bind it: it is still reserved for the deleted claim {claim}."));
        return finding.helped_by(REUSE);
    }
    let warning = facts.events_of(volume).filter(|event| event["type"] == "Warning").last();
    let what = format!("Its claim {claim} was deleted, but its storage has not been reclaimed yet");
    Finding::new(because(&what, warning.map_or("", |event| str_at(event, "/message"))))
        .helped_by("check that its provisioner is running")
}

/// Returns a finding if a bound claim requests more than its volume has.
fn expansion(object: &Value, facts: &Facts) -> Option<Finding> {
    let (size, request) =
        (&object["status"]["capacity"]["storage"], &object["spec"]["resources"]["requests"]["storage"]);
    if !is_less(size, request) {
        return None;
    }
    let what = format!("Its volume has only {} of the requested {}", scalar(size), scalar(request));
    let failed = ["ControllerResizeError", "NodeResizeError"].iter().find_map(|kind| condition(object, kind));
    let warning = facts.events_of(object).filter(|event| event["reason"] == "VolumeResizeFailed").last();
    let (why, help) = match (failed, condition(object, "FileSystemResizePending")) {
        (None, Some(pending)) => {
            (Some(pending), "start a pod that uses the claim, so that its node expands the volume")
        }
        _ => (failed.or(warning), "check that its driver can expand volumes and is running, or use a larger volume"),
    };
    Some(Finding::new(because(&what, why.map_or("", |why| str_at(why, "/message")))).helped_by(help))
}

/// Whether an unbound claim waits for its first consumer. Events expire, so without any its class decides.
pub fn is_late(claim: &Value, facts: &Facts) -> bool {
    if let Some(last) = facts.events_of(claim).last() {
        return last["reason"] == "WaitForFirstConsumer";
    }
    let mut classes = facts.others("StorageClass").unwrap_or_default().iter();
    let class = classes.find(|class| text::name(class) == str_at(claim, "/spec/storageClassName"));
    class.is_some_and(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
}

/// Returns a finding if an unbound claim waits for the scheduler, which never sees its pod.
pub fn bypassed(claim: &Value, pod: &Value, facts: &Facts) -> Option<Finding> {
    let node = str_at(pod, "/spec/nodeName");
    if node.is_empty() || meta::annotation(claim, SELECTED_NODE).is_some() || !is_late(claim, facts) {
        return None;
    }
    let (claim, pod) = (text::name(claim), named(pod));
    let obstacle = format!(
        "The claim {claim} gets its volume when the scheduler places a pod, but {pod} bypasses the \
         scheduler with nodeName."
    );
    Some(
        Finding::new(obstacle)
            .helped_by(format!("recreate the pod with the nodeSelector {HOSTNAME}: {node} instead of nodeName")),
    )
}

/// Returns a finding, with the node's advice, if a pod's node does not have the claim's data.
fn missing(object: &Value, facts: &Facts) -> Option<Finding> {
    let (pod, why, _) = mount_failure(object, facts, &[Cause::VolumeDataMissing])?;
    let (_, advice) = why.split_once(ADVICE)?;
    let node = str_at(pod, "/spec/nodeName");
    let finding = Finding::new(format!("Its data is not on {node}, where {} is scheduled.", named(pod)));

    let mut volumes = facts.others("PersistentVolume").unwrap_or_default().iter();
    let volume = volumes.find(|volume| text::name(volume) == str_at(object, "/spec/volumeName"));
    match volume.map(machines).as_deref() {
        Some([other]) if *other != node => {
            Some(finding.helped_by(format!("its volume is on {other}; recreate the pod without nodeName")))
        }
        _ => Some(finding.helped_by(in_namespace(advice, pod))),
    }
}

/// Adds the pod's namespace to the command in a node's advice.
pub fn in_namespace(advice: &str, pod: &Value) -> String {
    advice.replace("`phalanx volume restore", &format!("`phalanx volume restore{}", flag(pod)))
}

/// Returns a finding if a pod's node cannot create the claim's directory.
fn unwritable(object: &Value, facts: &Facts) -> Option<Finding> {
    let (pod, why, cause) =
        mount_failure(object, facts, &[Cause::DirectoryNotWritable, Cause::DiskFull, Cause::DiskReadOnly])?;
    let what = format!("Its directory cannot be created on {}", str_at(pod, "/spec/nodeName"));
    Some(Finding::new(because(&what, why)).helped_by(advice::of(cause)))
}

/// The first pod that cannot mount the claim because of one of `causes`, with its node's explanation.
fn mount_failure<'a>(claim: &Value, facts: &'a Facts, causes: &[Cause]) -> Option<(&'a Value, &'a str, Cause)> {
    facts.pods.iter().find_map(|pod| {
        let mut volumes = list_at(pod, "/spec/volumes").iter();
        let volume = volumes.find(|volume| pod::claim_of(pod, volume).is_some_and(|name| name == text::name(claim)))?;
        let about = format!("MountVolume.SetUp failed for volume {:?} : ", str_at(volume, "/name"));

        container::statuses(pod).find_map(|status| {
            let (message, cause) = Cause::split(str_at(status, "/state/waiting/message"));
            Some((pod, message.strip_prefix(&about)?, cause.filter(|cause| causes.contains(cause))?))
        })
    })
}

/// Returns a finding if the volume is on a machine that is silent or not in the cluster.
fn out_of_reach(object: &Value, facts: &Facts) -> Option<Finding> {
    let name = str_at(object, "/spec/volumeName");
    let volume = facts.others("PersistentVolume")?.iter().find(|volume| text::name(volume) == name)?;
    let (machines, nodes) = (machines(volume).join(" or "), facts.others("Node")?);
    if machines.is_empty() {
        return None;
    }
    if let Some(first) = nodes.first() {
        let lost = |node| stated(node, "Ready").filter(|ready| ready["status"] == "Unknown");
        let silent: Vec<&Value> =
            nodes.iter().filter_map(|node| lost(node).or(condition(node, meta::SUSPECT))).collect();
        if silent.len() < nodes.len() {
            return None;
        }

        let state = if lost(first).is_some() { "lost" } else { "not responding" };
        let finding = Finding::new(format!("Its data is unreachable: its volume is on {machines}, which is {state}."));
        return Some(
            finding.helped_by(node::return_of(text::name(first), Some(first))).by(silent.into_iter().map(written)),
        );
    }
    let help = format!(
        "join a machine with that disk as {machines}, or delete this claim and its pods to start with an empty volume"
    );
    Some(Finding::new(format!("Its volume is on {machines}, which is not in the cluster.")).helped_by(help))
}

/// The hostnames in the volume's node affinity.
pub fn machines(volume: &Value) -> Vec<&str> {
    let [term] = list_at(volume, "/spec/nodeAffinity/required/nodeSelectorTerms") else { return Vec::new() };
    let is_name = |want: &&Value| want["key"] == HOSTNAME && want["operator"] == "In";
    let named = list_at(term, "/matchExpressions").iter().find(is_name);
    named.into_iter().flat_map(|want| list_at(want, "/values")).filter_map(Value::as_str).collect()
}

/// Explains why the volume does not have the claim's current VolumeAttributesClass.
fn attributes(object: &Value) -> Option<Finding> {
    let class = str_at(object, "/spec/volumeAttributesClassName");
    // The error from a reverted change may still be in the status.
    if class.is_empty() || class == str_at(object, "/status/currentVolumeAttributesClassName") {
        return None;
    }
    let change = &object["status"]["modifyVolumeStatus"];
    if change["status"] == "Pending" {
        let why = format!("Its volume cannot be modified: there is no VolumeAttributesClass {class}.");
        return Some(Finding::new(why).helped_by("create that class, or use an existing one"));
    }
    let error = condition(object, "ModifyVolumeError")?;
    let target = str_at(change, "/targetVolumeAttributesClassName");
    let unchanged = format!("Its volume cannot be changed to the VolumeAttributesClass {target}");
    let finding = Finding::new(because(&unchanged, str_at(error, "/message"))).by([written(error)]);
    // All other failures are retried.
    Some(if change["status"] == "Infeasible" { finding.helped_by("use another class") } else { finding })
}
