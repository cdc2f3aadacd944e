//! The operations on a workload: `rollout`, `revisions`, `undo`, `restart` and `run`.

use jiff::Timestamp;
use phalanx_api::patch::{JSON_PATCH, STRATEGIC_MERGE_PATCH};
use phalanx_api::{Status, meta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::path::{self, Located};
use super::{TRIES_MAX, seen};
use crate::apply::version;
use crate::discovery::{Resource, Resources};
use crate::rollout::pods::Pods;
use crate::rollout::revisions::{self, CHANGE_CAUSE, Undo, paused, template_of};
use crate::rollout::status::status_of;
use crate::rollout::{KINDS, MANAGER, restart_patch, rolled_back};
use crate::text::{list_at, str_at};
use crate::{Api, Error, job};

/// How much of a CronJob's name fits into the 63 characters of a generated one.
const JOB_PREFIX_MAX: usize = 50;

#[derive(Deserialize)]
pub struct Ask {
    path: String,
}

#[derive(Deserialize)]
pub struct Change {
    path: String,
    /// The one that the user has seen.
    generation: i64,
    /// For `undo`. `None` is the previous one.
    revision: Option<u64>,
}

#[derive(Serialize)]
pub struct Changed {
    message: String,
}

#[derive(Serialize)]
pub struct Rollout {
    state: State,
    message: String,
    trouble: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Complete,
    Progressing,
    /// A pod of the newest revision crashes or cannot start.
    Failing,
    Failed,
    Paused,
    /// Pods are updated only when somebody deletes them.
    Manual,
}

#[derive(Serialize)]
pub struct Revisions {
    /// Newest first.
    revisions: Vec<Revision>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Revision {
    number: u64,
    created: String,
    images: Vec<String>,
    cause: Option<String>,
    is_current: bool,
}

pub async fn rollout(api: &dyn Api, ask: Ask) -> Result<Rollout, Status> {
    let workload = api.get(&locate(&ask.path, "apps", &KINDS)?.path).await?;
    let pods = match Pods::of(api, &workload).await {
        // Watching a rollout needs no right to read pods.
        Err(Error::Server { code: 403, .. }) => Pods::default(),
        pods => pods?,
    };
    let trouble = pods.trouble().map(|trouble| trouble.message);
    let rollback = rolled_back::newest(api, &workload, &pods.new).await;

    let (state, message) = match (status_of(&workload), rollback) {
        (Err(why), _) if workload["spec"]["updateStrategy"]["type"] == "OnDelete" => (State::Manual, why),
        (Err(why), _) => (State::Failed, why),
        (Ok(_), Some(why)) => (State::Failed, rolled_back::message(&workload, &why)),
        (Ok((line, _)), None) if paused(&workload) => (State::Paused, line),
        (Ok((line, true)), None) => (State::Complete, line),
        (Ok((line, false)), None) if trouble.is_some() => (State::Failing, line),
        (Ok((line, false)), None) => (State::Progressing, line),
    };
    Ok(Rollout { state, message, trouble })
}

pub async fn revisions(api: &dyn Api, ask: Ask) -> Result<Revisions, Status> {
    let workload = api.get(&locate(&ask.path, "apps", &KINDS)?.path).await?;
    let kept = revisions::revisions(api, &workload).await?;

    let template = template_of(&workload);
    let current = kept.iter().rfind(|(_, keeper)| template_of(keeper) == template).map(|(number, _)| *number);
    let revisions = kept.iter().rev().map(|(number, keeper)| Revision {
        number: *number,
        created: str_at(keeper, "/metadata/creationTimestamp").to_owned(),
        images: list_at(&template_of(keeper), "/spec/containers")
            .iter()
            .map(|it| str_at(it, "/image").to_owned())
            .collect(),
        cause: meta::annotation(keeper, CHANGE_CAUSE).map(str::to_owned),
        is_current: current == Some(*number),
    });
    Ok(Revisions { revisions: revisions.collect() })
}

pub async fn undo(api: &dyn Api, ask: Change) -> Result<Changed, Status> {
    let located = locate(&ask.path, "apps", &KINDS)?;
    for _ in 0..TRIES_MAX {
        let workload = as_seen(api, &located, ask.generation).await?;
        let mut patch = match Undo::plan(api, &workload, ask.revision).await? {
            Undo::Skipped(outcome) => return Ok(Changed::new(&located, &outcome)),
            Undo::Patch(patch) => patch,
        };
        patch.push(json!({"op": "replace", "path": "/metadata/resourceVersion", "value": version(&workload)}));
        if is_written(api, &located, JSON_PATCH, &patch.into()).await? {
            return Ok(Changed::new(&located, "rolled back"));
        }
    }
    Err(seen::changed(&located.resource, &located.name).into())
}

pub async fn restart(api: &dyn Api, ask: Change) -> Result<Changed, Status> {
    let located = locate(&ask.path, "apps", &KINDS)?;
    for _ in 0..TRIES_MAX {
        let workload = as_seen(api, &located, ask.generation).await?;
        let mut patch = restart_patch(&located.resource, &workload, Timestamp::now())?;
        patch["metadata"]["resourceVersion"] = version(&workload).into();
        if is_written(api, &located, STRATEGIC_MERGE_PATCH, &patch).await? {
            return Ok(Changed::new(&located, "restarted"));
        }
    }
    Err(seen::changed(&located.resource, &located.name).into())
}

pub async fn run(api: &dyn Api, ask: Ask) -> Result<Changed, Status> {
    let located = locate(&ask.path, "batch", &["CronJob"])?;
    let cron_job = api.get(&located.path).await?;

    let prefix: String = located.name.chars().take(JOB_PREFIX_MAX).collect();
    let mut job = job::of_cron_job(&cron_job, "");
    let metadata = meta::metadata_mut(&mut job);
    metadata.remove("name");
    metadata.insert("generateName".to_owned(), format!("{}-manual-", prefix.trim_end_matches('.')).into());

    let jobs = resource("batch", "Job");
    let path = format!("{}?fieldManager=phalanx-create", jobs.list_path(Some(meta::namespace(&cron_job))));
    let created = api.write("POST", &path, &job).await?;
    Ok(Changed { message: format!("{} created", jobs.display(meta::name(&created))) })
}

impl Changed {
    fn new(located: &Located, outcome: &str) -> Self {
        Self { message: format!("{} {outcome}", located.resource.display(&located.name)) }
    }
}

/// Reads a workload that must still have this generation.
async fn as_seen(api: &dyn Api, located: &Located, generation: i64) -> Result<Value, Error> {
    let workload = api.get(&located.path).await?;
    match meta::generation(&workload) == generation {
        true => Ok(workload),
        false => Err(seen::changed(&located.resource, &located.name)),
    }
}

/// Sends a patch. Returns false if its `resourceVersion` was outdated.
async fn is_written(api: &dyn Api, located: &Located, media_type: &'static str, patch: &Value) -> Result<bool, Error> {
    match api.patch(&format!("{}?fieldManager=phalanx-{MANAGER}", located.path), media_type, patch).await {
        Err(Error::Server { code: 409, .. }) => Ok(false),
        written => written.map(|_| true),
    }
}

/// These kinds are the same in every cluster, so a page that polls needs no discovery.
fn locate(path: &str, group: &str, kinds: &[&str]) -> Result<Located, Status> {
    path::locate(path, &Resources(kinds.iter().map(|kind| resource(group, kind)).collect()))
}

fn resource(group: &str, kind: &str) -> Resource {
    let named = Resource::of(&json!({"apiVersion": format!("{group}/v1"), "kind": kind}));
    Resource { plural: format!("{}s", named.singular), namespaced: true, ..named }
}
