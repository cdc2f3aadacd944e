//! `phalanx bench takeover`: measures how soon a new leader does useful work when many objects are stored.
//!
//! ```text
//! cold    the scheduler and controllers start with empty caches
//! warm    they start with the caches that a follower keeps
//! ```
//! Each run starts with one unscheduled pod and one application that lacks a pod. Timing starts when the server becomes
//! leader; `bench failover` measures the election. The real store, registry, scheduler and controllers run in this
//! process, and nodes exist only as objects. The store is in a temporary directory that is always removed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use phalanx_actors::{Strategy, SupervisorSpec};
use phalanx_api::typed_of;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_controllers::lean_control_children;
use phalanx_controllers::watches::{Watches, lean_read_ahead};
use phalanx_objects::{DeleteOptions, ListOptions, ReadAhead, TypedEvent, TypedWatch, WatchOptions, WriteOptions};
use serde_json::{Map, Value, json};

use super::results::{Used, known, mib, rounded};
use super::schedule::{Bed, ScheduleArgs, control_deps, node};
use crate::profile;

const NAMESPACE: &str = "default";
/// Pods per application.
const APPLICATION_PODS: u32 = 10;
/// Pods per node.
const NODE_PODS: u32 = 100;
/// The new leader counts as stuck after this long without an event.
const STALL: Duration = Duration::from_secs(120);
/// Polling interval while waiting for a leader to become idle.
const IDLE_POLL: Duration = Duration::from_millis(50);

/// Arguments of `phalanx bench takeover`.
#[derive(Args, Clone, Copy, Debug)]
pub struct TakeoverArgs {
    /// Number of stored objects (pods and their ReplicaSets)
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(22..=1_000_000))]
    pub objects: u32,
}

/// Runs the command.
pub async fn run(args: TakeoverArgs, global: &Global) -> Result<(), CliError> {
    let measured = async |bed: &Bed, progress: &Progress| measure(bed, args, progress).await;
    let show = |rows: Vec<Row>| {
        if global.json() {
            text::json(&profile::with_marked_rows(rows_json(&rows)))
        } else {
            Ok(rows_text(&rows, args) + profile::NOTE)
        }
    };
    Bed::lend(measured, show).await
}

/// The results of one takeover.
#[derive(Clone, Copy, Debug)]
struct Row {
    what: &'static str,
    /// Time until the pending pod's binding was stored.
    bound: Duration,
    /// Time until the missing pod was replaced and bound.
    replaced: Duration,
    /// The memory of the whole process afterwards.
    memory_bytes: f64,
}

async fn measure(bed: &Bed, args: TakeoverArgs, progress: &Progress) -> Result<Vec<Row>, CliError> {
    progress.set(format!("Creating {}", text::counted(args.objects, "object")));
    let applications = create(bed, args).await?;
    progress.set("Starting with empty caches");
    let cold = take_over(bed, "cold", ReadAhead::default(), &applications).await?;
    progress.set("Warming the caches");
    let ahead = lean_read_ahead();
    ahead.read(&bed.registry).await;
    progress.set("Starting with warm caches");
    let warm = take_over(bed, "warm", ahead, &applications).await?;
    Ok(vec![cold, warm])
}

/// Creates the nodes, the applications and their bound pods. Returns the UIDs of the applications.
async fn create(bed: &Bed, args: TakeoverArgs) -> Result<Arc<[String]>, CliError> {
    let applications = args.objects / (APPLICATION_PODS + 1);
    let pods = applications * APPLICATION_PODS;
    let nodes = pods.div_ceil(NODE_PODS);
    let capacity = ScheduleArgs { nodes, pods, affinity: false, spread: false, no_tokens: false };
    bed.create(None, nodes, move |number| node(number, capacity)).await?;
    bed.create(Some(NAMESPACE), applications, application).await?;
    // Sorted by name, which is also the order of their numbers.
    let stored = bed.registry.api::<ReplicaSet>().list(Some(NAMESPACE), &ListOptions::default()).await;
    let uids = stored.map_err(CliError::new)?.into_iter().filter_map(|set| set.metadata.uid);
    let uids: Arc<[String]> = uids.collect();
    let owners = Arc::clone(&uids);
    let make = move |number: u32| -> Result<Pod, CliError> {
        let application = number / APPLICATION_PODS;
        let name = application_name(application);
        let uid = &owners[application as usize];
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": uid, "controller": true});
        let mut pod = pod(&pod_name(number), &name);
        pod["metadata"]["ownerReferences"] = json!([owner]);
        pod["spec"]["nodeName"] = format!("node-{:06}", number % nodes).into();
        Ok(typed_of(&pod)?)
    };
    bed.create(Some(NAMESPACE), pods, make).await?;
    Ok(uids)
}

/// Starts the scheduler and controllers, and waits until they have done the pending work.
async fn take_over(bed: &Bed, what: &'static str, ahead: ReadAhead, applications: &[String]) -> Result<Row, CliError> {
    let (pods, store) = (bed.registry.api::<Pod>(), bed.registry.store());
    let waiting = typed_of(&pod(what, what))?;
    pods.create(Some(NAMESPACE), &waiting, &WriteOptions::default()).await.map_err(CliError::new)?;
    // Delete a pod of the last application, which is reconciled last.
    let lost = applications.len() as u32 * APPLICATION_PODS - if ahead.is_empty() { 1 } else { 2 };
    let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    pods.delete(Some(NAMESPACE), &pod_name(lost), &at_once).await.map_err(CliError::new)?;
    let since = WatchOptions { resource_version: store.revision().to_string(), ..WatchOptions::default() };
    let mut events = pods.watch(Some(NAMESPACE), &since).await.map_err(CliError::new)?;

    let deps = control_deps(bed.registry.clone().with_read_ahead(ahead));
    let start = Instant::now();
    let (children, watches) = lean_control_children(&deps);
    let control = children.into_iter().fold(SupervisorSpec::new(what, Strategy::RestForOne), SupervisorSpec::child);
    let control = bed.system.start(control).await.map_err(CliError::new)?;
    let (mut bound, mut replaced) = (None, None);
    while bound.is_none() || replaced.is_none() {
        let pod = next_bound(&mut events).await?;
        let took = Some(start.elapsed());
        let (name, mut owners) =
            (pod.metadata.name.unwrap_or_default(), pod.metadata.owner_references.iter().flatten());
        if name == what {
            bound = bound.or(took);
        } else if !name.starts_with("pod-") && owners.any(|owner| Some(&owner.uid) == applications.last()) {
            replaced = replaced.or(took);
        }
    }
    until_idle(&watches).await?;
    let memory_bytes = Used::here().memory_bytes;
    control.stop().await;
    Ok(Row { what, bound: bound.unwrap_or_default(), replaced: replaced.unwrap_or_default(), memory_bytes })
}

/// Returns the next pod that is bound.
async fn next_bound(events: &mut TypedWatch<Pod>) -> Result<Pod, CliError> {
    loop {
        let event = tokio::time::timeout(STALL, events.next()).await;
        match event.map_err(|_| CliError::new("the new leader did not bind any pod"))? {
            Some(TypedEvent::Added(pod) | TypedEvent::Modified(pod)) => {
                if pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some()) {
                    return Ok(pod);
                }
            }
            Some(TypedEvent::Error(status)) => return Err(CliError::new(status)),
            Some(_) => {}
            None => return Err(CliError::new("the pod watch ended unexpectedly")),
        }
    }
}

/// Waits until every application has been reconciled, so that the next leader starts from a settled state.
async fn until_idle(watches: &Watches) -> Result<(), CliError> {
    let (sets, whole) = (watches.replica_sets.informer(), APPLICATION_PODS.cast_signed());
    let (mut left, mut since) = (usize::MAX, Instant::now());
    loop {
        let is_complete = |set: &ReplicaSet| set.status.as_ref().is_some_and(|status| status.replicas == whole);
        let now = sets.objects().iter().filter(|set| !is_complete(set)).count();
        if now == 0 {
            return Ok(());
        }
        if now < left {
            (left, since) = (now, Instant::now());
        } else if since.elapsed() > STALL {
            return Err(CliError::new(format!("the controllers stalled; ReplicaSets not yet reconciled: {now}")));
        }
        tokio::time::sleep(IDLE_POLL).await;
    }
}

fn application_name(number: u32) -> String {
    format!("app-{number:06}")
}

fn pod_name(number: u32) -> String {
    format!("pod-{number:07}")
}

fn application(number: u32) -> Result<ReplicaSet, CliError> {
    let name = application_name(number);
    let mut template = pod("", &name);
    template["metadata"] = json!({"labels": {"app": name}});
    let spec = json!({"replicas": APPLICATION_PODS, "selector": {"matchLabels": {"app": name}}, "template": template});
    Ok(typed_of(&json!({"metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec}))?)
}

fn pod(name: &str, application: &str) -> Value {
    let resources = json!({"requests": {"cpu": "100m", "memory": "128Mi"}});
    json!({
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"app": application}},
        "spec": {"containers": [{"name": "c", "image": "registry.k8s.io/pause:3.10", "resources": resources}]},
    })
}

fn ms(took: Duration) -> f64 {
    took.as_secs_f64() * 1e3
}

fn rows_json(rows: &[Row]) -> Value {
    let row = |row: &Row| {
        let values = json!({
            "bound_ms": rounded(ms(row.bound)),
            "replaced_ms": rounded(ms(row.replaced)),
            "memory_bytes": row.memory_bytes as u64,
        });
        (row.what.to_owned(), values)
    };
    Value::Object(rows.iter().map(row).collect::<Map<_, _>>())
}

fn rows_text(rows: &[Row], args: TakeoverArgs) -> String {
    let header = ["LEADER", "POD BOUND MS", "POD REPLACED MS", "MEMORY MIB"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    for row in rows {
        let values = [ms(row.bound), ms(row.replaced), mib(row.memory_bytes)];
        table.push([row.what.to_owned()].into_iter().chain(values.map(|of| known(Some(of), 0))).collect());
    }
    let cores = text::counted(std::thread::available_parallelism().map_or(0, usize::from), "core");
    format!(
        "{}{}; {cores}.\n\
         Times run from becoming leader until a pending pod is bound, and until a missing pod is replaced.\n\
         `cold` starts with empty caches; `warm` starts with a follower's caches, as in a real cluster.\n\
         Memory covers this whole process, including the store.\n",
        align(&table),
        text::counted(args.objects, "object")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cold_and_warm_starts_each_have_a_result_row() {
        let row = |what, ms| Row {
            what,
            bound: Duration::from_millis(ms),
            replaced: Duration::from_millis(2 * ms),
            memory_bytes: 3_145_728.0,
        };
        let rows = [row("cold", 900), row("warm", 40)];
        let of = |ms: f64| json!({"bound_ms": ms, "replaced_ms": 2.0 * ms, "memory_bytes": 3_145_728});
        assert_eq!(rows_json(&rows), json!({"cold": of(900.0), "warm": of(40.0)}));
        let text = rows_text(&rows, TakeoverArgs { objects: 22 });
        let cells: Vec<&str> = text.lines().nth(2).expect("a row").split_whitespace().collect();
        assert_eq!(cells, ["warm", "40", "80", "3"]);
    }

    #[test]
    fn the_pods_of_an_application_are_those_that_it_selects() {
        let set = application(3).expect("a ReplicaSet").spec.expect("a spec");
        let pod: Pod = serde_json::from_value(pod("a", &application_name(3))).expect("a pod");
        assert_eq!(set.selector.match_labels, pod.metadata.labels);
        assert_eq!(set.template.and_then(|template| template.metadata).and_then(|of| of.labels), pod.metadata.labels);
    }
}
