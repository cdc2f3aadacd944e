//! What is remembered for longer than an hour: why pods were started again, why they left their nodes, and
//! that workloads went back to an earlier template.
//!
//! It is kept as Events about whoever answers for a pod (not its ReplicaSet, but the Deployment above that), with the label [`HISTORY`], and `related`
//! says which pod it was. Of each reason an object keeps the newest 20, however old they are, for as long as it exists itself. So they outlive
//! pods, nodes and leaders. Written by [`Recorder::remember`](super::Recorder::remember), read by `phalanx why`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;

use super::{ObjectRef, Record, about, count, event, home, prefix, reference};
use crate::{DeleteOptions, Registry, WriteOptions};
use phalanx_api::kinds::parse_group_version;
use phalanx_api::{Kind, Object, Status, meta};

/// The label of events that are remembered.
pub const HISTORY: &str = "phalanx.dev/history";
/// So many are kept for each object and reason.
pub const KEPT_MAX: usize = 20;
/// Owners above a pod that are looked at: there are two in a Deployment and in a CronJob.
const OWNERS_MAX: usize = 4;

/// Who answers for what a record is about, as far as that one knows.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    pub owner: Option<OwnerReference>,
}

pub(super) async fn write(
    registry: &Registry,
    kind: &Kind,
    record: &Record,
    memory: &Memory,
    options: &WriteOptions,
) -> Result<(), Status> {
    let of = answers_for(registry, &record.about, memory.owner.as_ref()).await;
    let mut known = about(registry, kind, &of).await?;
    known.retain(|event| {
        is_labelled(event) && event["involvedObject"]["uid"] == of.uid && event["reason"] == record.reason
    });
    let same = |event: &&Object| event["related"]["uid"] == record.about.uid && event["message"] == record.message;
    if let Some(same) = known.iter().find(same) {
        // Told twice, by this leader or by the one before.
        return count(registry, kind, record, meta::name(same), options).await;
    }
    let name = format!("{}{:016x}", prefix(&of), record.at.as_nanosecond());
    let mut object = event(&Record { about: of.clone(), ..record.clone() }, &name);
    object["metadata"]["labels"] = json!({HISTORY: "true"});
    object["related"] = reference(&record.about);
    registry.create(kind, Some(home(&of)), object, options).await?;
    // In the order of their names the oldest come first.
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

/// The topmost controller that is there. A static pod's is its node, which has enough to remember of its own.
async fn answers_for(registry: &Registry, about: &ObjectRef, owner: Option<&OwnerReference>) -> ObjectRef {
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
    /// Whether an event is to stay though it is old: it is remembered, and the object that it is about still exists.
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
            // Events about nodes have their name in the place of the uid.
            Ok(object) => [meta::uid(&object), meta::name(&object)].contains(&text("uid")),
            Err(status) => status.http_code() != 404,
        }
    }
}
