//! Long-term history: events that are kept for more than an hour, such as why pods restarted, why they left their
//! nodes, and workload rollbacks.
//!
//! They are stored as Events with the label [`HISTORY`]. `involvedObject` is the pod's top-level controller (the
//! Deployment, not the ReplicaSet), and `related` is the pod. An object keeps the newest 20 events of each reason,
//! regardless of age, for as long as it exists. So they outlive pods, nodes and leaders. Written by
//! [`Recorder::remember`](super::Recorder::remember), and read by `phalanx why`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;

use super::{ObjectRef, Record, about, count, event, home, options, prefix, reference};
use crate::{DeleteOptions, Registry};
use phalanx_api::kinds::parse_group_version;
use phalanx_api::{Kind, Object, Status, meta};

/// The label of history events.
pub const HISTORY: &str = "phalanx.dev/history";
/// The number of history events kept for each object and reason.
pub const KEPT_MAX: usize = 20;
/// The maximum depth of the owner chain that is followed. Deployments and CronJobs need two.
const OWNERS_MAX: usize = 4;

/// The ownership information that a history record has about its subject.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    pub owner: Option<OwnerReference>,
}

/// The UID of a record's direct owner, or else of its object. Records that share it must be written one at a time.
pub(super) fn owner_uid(record: &Record) -> &str {
    owner(record).map_or(&record.about.uid, |owner| &owner.uid)
}

fn owner(record: &Record) -> Option<&OwnerReference> {
    record.memory.as_ref()?.owner.as_ref()
}

pub(super) async fn write(registry: &Registry, kind: &Kind, record: &Record) -> Result<(), Status> {
    let of = top_controller(registry, &record.about, owner(record)).await;
    let mut known = about(registry, kind, &of, HISTORY).await?;
    known.retain(|event| {
        is_labelled(event) && event["involvedObject"]["uid"] == of.uid && event["reason"] == record.reason
    });
    let same = |event: &&Object| event["related"]["uid"] == record.about.uid && event["message"] == record.message;
    if let Some(same) = known.iter().find(same) {
        // A repeat of an event from this leader or an earlier one.
        return count(registry, kind, record, meta::name(same)).await;
    }
    let name = format!("{}{:016x}", prefix(&of), record.at.as_nanosecond());
    let mut object = event(&Record { about: of.clone(), ..record.clone() }, &name);
    object["metadata"]["labels"] = json!({HISTORY: "true"});
    object["related"] = reference(&record.about);
    registry.create(kind, Some(home(&of)), object, &options(record)).await?;
    // Sorted by name, the oldest come first.
    for old in known.iter().take((known.len() + 1).saturating_sub(KEPT_MAX)) {
        match registry.delete(kind, Some(home(&of)), meta::name(old), &DeleteOptions::default()).await {
            Err(status) if status.http_code() != 404 => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

fn is_labelled(event: &Object) -> bool {
    meta::label(event, HISTORY).is_some()
}

/// The topmost existing controller. A static pod's node is not used, because it has enough history of its own.
async fn top_controller(registry: &Registry, about: &ObjectRef, owner: Option<&OwnerReference>) -> ObjectRef {
    let mut found = about.clone();
    let mut next = owner.map(|owner| json!({"apiVersion": owner.api_version, "kind": owner.kind, "name": owner.name}));
    for _ in 0..OWNERS_MAX {
        let Some(owner) = next.take() else { break };
        let text = |field: &str| owner[field].as_str().unwrap_or_default();
        let (group, version) = parse_group_version(text("apiVersion"));
        let Some(kind) = registry.served().by_kind(group, version, text("kind")).cloned() else { break };
        if !kind.namespaced {
            break;
        }
        let Ok(object) = registry.get_local(&kind, Some(&about.namespace), text("name")).await else { break };
        found = ObjectRef { api_version: kind.api_version(), kind: kind.kind.clone(), ..ObjectRef::of(&object) };
        next = meta::controller(&object).cloned();
    }
    found
}

impl Registry {
    /// Whether an old event must be kept: it is a history event and its object still exists.
    pub async fn remembers(&self, event: &Object) -> bool {
        if !is_labelled(event) {
            return false;
        }
        let of = &event["involvedObject"];
        let text = |field: &str| of[field].as_str().unwrap_or_default();
        let (group, version) = parse_group_version(text("apiVersion"));
        let Some(kind) = self.served().by_kind(group, version, text("kind")).cloned() else { return false };
        let namespace = kind.namespaced.then(|| text("namespace"));
        match self.get_local(&kind, namespace, text("name")).await {
            // Events about nodes use the node's name as the UID.
            Ok(object) => [meta::uid(&object), meta::name(&object)].contains(&text("uid")),
            Err(status) => status.http_code() != 404,
        }
    }
}
