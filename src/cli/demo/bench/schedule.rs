//! `phalanx bench schedule`: measures the scheduler's throughput and resource usage.
//!
//! ```text
//! place   the scheduling algorithm alone, in one thread
//! create  storing the nodes and pods on disk, as clients would
//! read    the scheduler's startup, which reads them all
//! bind    from the first binding to the last, stored on disk and seen by a watcher
//! ```
//! The real store, registry, watches and scheduler run in this process, without a network. Nodes exist only as objects,
//! and no controller runs. The store is in a temporary directory that is always removed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_actors::{Strategy, SupervisorSpec, System};
use phalanx_api::{Kinds, typed_of};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::print;
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_controllers::{ControlDeps, lean_control_children};
use phalanx_objects::{ApiObject, Recorder, Registry, WriteOptions};
use phalanx_scheduler::core::Snapshot;
use phalanx_store::{Consistency, KeyValue, RangeRequest, ReplicatedStore, Store, Watch, prefix_end, store_of_one};
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::results::{Used, known, mib, per_second, rounded};
use super::{directory, remove};
use crate::profile;

/// Number of concurrent creates.
const WRITERS: u32 = 64;
/// Pods per application, each with its own labels. This many must be able to run on separate nodes.
const APPLICATION_PODS: u32 = 200;
const ZONES: u32 = 3;
/// The resource requests of each pod.
const POD_CPU_MILLI: u32 = 100;
const POD_MEMORY_MIB: u32 = 128;
/// The scheduler counts as stuck after this long without a binding.
const STALL: Duration = Duration::from_secs(60);
/// Extra time for the first binding, per object to read.
const READ_MAX: Duration = Duration::from_millis(1);
/// The prefix of pod names.
const POD_PREFIX: &str = "pod-";
/// A substring of the JSON of every bound pod.
const HAS_NODE: &str = "\"nodeName\":";

/// Arguments of `phalanx bench schedule`.
#[derive(Args, Clone, Copy, Debug)]
pub struct ScheduleArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub nodes: u32,

    /// Number of pods to schedule
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub pods: u32,

    /// Use anti-affinity, so that no two pods of an application share a node
    #[arg(long)]
    pub affinity: bool,

    /// Spread the pods of each application evenly over zones
    #[arg(long)]
    pub spread: bool,

    /// Do not mount service account tokens, which saves memory with a million pods
    #[arg(long)]
    pub no_tokens: bool,
}

/// Runs the command.
pub async fn run(args: ScheduleArgs, global: &Global) -> Result<(), CliError> {
    let measured = async |bed: &Bed, progress: &Progress| bed.measure(args, progress).await;
    let show = |rows: Vec<Row>| {
        if global.json() {
            text::json(&profile::with_marked_rows(rows_json(&rows)))
        } else {
            Ok(rows_text(&rows, args) + profile::NOTE)
        }
    };
    Bed::lend(measured, show).await
}

/// The results of one phase.
#[derive(Clone, Copy, Debug)]
struct Row {
    what: &'static str,
    count: usize,
    took: Duration,
    cpu_s: f64,
    /// The memory of the whole process afterwards.
    memory_bytes: f64,
}

/// The start of a phase.
#[derive(Clone, Copy)]
struct Start {
    at: Instant,
    used: Used,
}

impl Start {
    fn now() -> Start {
        Start { at: Instant::now(), used: Used::here() }
    }

    fn row(self, what: &'static str, count: usize) -> Row {
        let (took, now) = (self.at.elapsed(), Used::here());
        Row { what, count, took, cpu_s: now.cpu_s - self.used.cpu_s, memory_bytes: now.memory_bytes }
    }
}

impl Row {
    fn cpu_ms(&self) -> f64 {
        self.cpu_s * 1e3 / self.count.max(1) as f64
    }
}

/// A test bed: the store, object registry and actor system of a server, without its network.
pub struct Bed {
    store: ReplicatedStore,
    pub registry: Registry,
    pub system: System,
}

impl Bed {
    /// Runs a measurement on a temporary test bed, prints the result with `show`, and cleans up.
    pub async fn lend<R>(
        measure: impl AsyncFnOnce(&Bed, &Progress) -> Result<R, CliError>,
        show: impl FnOnce(R) -> Result<String, CliError>,
    ) -> Result<(), CliError> {
        let progress = Progress::start("Starting a store");
        let mut interrupts = Interrupts::listen()?.or_hang_up()?;
        let dir = directory()?;
        let bed = Bed::start(dir.path()).await?;
        let measured = tokio::select! {
            measured = measure(&bed, &progress) => measured,
            code = interrupts.next_exit_code() => Err(CliError::interrupted(code)),
        };
        progress.set("Removing the store");
        bed.end().await;
        let removed = remove(dir);
        drop(progress);
        print(&show(measured?)?)?;
        removed
    }

    async fn start(dir: &Path) -> Result<Bed, CliError> {
        let system = System::builder("bench").build().map_err(CliError::new)?;
        let store = store_of_one(&dir.join("store")).await.map_err(CliError::new)?;
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let bed = Bed { store, registry, system };
        if let Err(error) = bed.registry.ensure_bootstrap().await {
            bed.end().await;
            return Err(CliError::new(error));
        }
        Ok(bed)
    }

    async fn end(self) {
        self.system.shutdown().await;
        self.store.shutdown().await;
    }

    async fn measure(&self, args: ScheduleArgs, progress: &Progress) -> Result<Vec<Row>, CliError> {
        let ScheduleArgs { nodes, pods, .. } = args;
        let all = text::counted(pods, "pod");
        progress.set(format!("Selecting nodes for {all}"));
        let place = phalanx_sys::spawn_blocking(move || {
            let placed = place(args);
            // Release the memory left by this phase, so that it does not count toward the next.
            phalanx_sys::give_back();
            placed
        });
        let mut rows = vec![place.await.map_err(CliError::new)??];
        progress.set(format!("Creating {} and {all}", text::counted(nodes, "node")));
        let start = Start::now();
        self.create(None, nodes, move |number| node(number, args)).await?;
        self.create(Some("default"), pods, move |number| pod(number, args)).await?;
        rows.push(start.row("create", (nodes + pods) as usize));
        rows.extend(self.bind(args, progress).await?);
        Ok(rows)
    }

    /// Creates objects with concurrent single requests, as clients do.
    pub async fn create<K: ApiObject>(
        &self,
        namespace: Option<&'static str>,
        count: u32,
        make: impl Fn(u32) -> Result<K, CliError> + Clone + Send + 'static,
    ) -> Result<(), CliError> {
        let mut writers = JoinSet::new();
        for first in 0..WRITERS.min(count) {
            let (registry, make) = (self.registry.clone(), make.clone());
            writers.spawn(async move {
                let (api, options) = (registry.api::<K>(), WriteOptions::default());
                for number in (first..count).step_by(WRITERS as usize) {
                    let object = make(number)?;
                    api.create(namespace, &object, &options).await.map_err(CliError::new)?;
                }
                Ok::<(), CliError>(())
            });
        }
        while let Some(done) = writers.join_next().await {
            done.map_err(CliError::new)??;
        }
        Ok(())
    }

    /// Starts the scheduler and waits until all pods are bound.
    async fn bind(&self, args: ScheduleArgs, progress: &Progress) -> Result<Vec<Row>, CliError> {
        let pods = args.pods as usize;
        progress.set(format!("Binding {}", text::counted(pods, "pod")));
        let deps = control_deps(self.registry.clone());
        let (mut bound, mut watch) = (Bound::new(pods), None);
        self.follow(&mut watch, &mut bound).await?;
        let start = Start::now();
        let (children, _watches) = lean_control_children(&deps);
        // The first child is the scheduler, which needs none of the others.
        let control = children.into_iter().take(1);
        let control = control.fold(SupervisorSpec::new("control", Strategy::RestForOne), SupervisorSpec::child);
        let _control = self.system.start(control).await.map_err(CliError::new)?;
        let mut first: Option<(Start, usize, Row)> = None;
        while bound.count < pods {
            let stall_timeout = if first.is_none() { STALL + READ_MAX * (args.nodes + args.pods) } else { STALL };
            match tokio::time::timeout(stall_timeout, self.follow(&mut watch, &mut bound)).await {
                Ok(more) => more?,
                Err(_) => {
                    let (count, all) = (bound.count, text::counted(pods, "pod"));
                    let why = format!("the scheduler stalled after binding {count} of {all}");
                    return Err(CliError::new(why));
                }
            }
            if first.is_none() && bound.count > 0 {
                let read = start.row("read", (args.nodes + args.pods) as usize);
                first = Some((Start::now(), bound.count, read));
            }
        }
        Ok(match first {
            Some((since, before, read)) if before < pods => vec![read, since.row("bind", pods - before)],
            // There were so few pods that they were all bound at once.
            _ => vec![start.row("bind", pods)],
        })
    }

    /// Processes the next pod events, or first lists all pods. Nothing is decoded, to keep this out of the measurement.
    async fn follow(&self, watch: &mut Option<Watch>, bound: &mut Bound) -> Result<(), CliError> {
        if let Some(known) = watch
            && let Some(Ok(batch)) = known.next().await
        {
            batch.events.iter().for_each(|event| bound.record(&event.kv));
            return Ok(());
        }
        // This also happens if the watch fell so far behind that the store compacted its next event.
        let prefix =
            self.registry.kinds().by_kind("", "v1", "Pod").map(|kind| kind.storage_prefix()).unwrap_or_default();
        let all = self.store.range(RangeRequest::prefix(&prefix), Consistency::Local).await.map_err(CliError::new)?;
        all.kvs.iter().for_each(|kv| bound.record(kv));
        *watch = Some(self.store.watch(prefix.clone(), prefix_end(&prefix), all.revision + 1).map_err(CliError::new)?);
        Ok(())
    }
}

/// The bound pods, by number.
struct Bound {
    has_node: Vec<bool>,
    count: usize,
}

impl Bound {
    fn new(pods: usize) -> Bound {
        Bound { has_node: vec![false; pods], count: 0 }
    }

    /// Records a stored pod, if it is bound.
    fn record(&mut self, pod: &KeyValue) {
        if std::str::from_utf8(&pod.value).is_ok_and(|text| text.contains(HAS_NODE)) {
            self.note(pod.key.rsplit('/').next().unwrap_or_default());
        }
    }

    /// Records a bound pod. Duplicates are ignored.
    fn note(&mut self, pod: &str) {
        let number = pod.strip_prefix(POD_PREFIX).and_then(|number| number.parse::<usize>().ok());
        if let Some(known) = number.and_then(|number| self.has_node.get_mut(number))
            && !std::mem::replace(known, true)
        {
            self.count += 1;
        }
    }
}

/// Returns the dependencies of the scheduler and controllers for a cluster without real nodes.
pub fn control_deps(registry: Registry) -> ControlDeps {
    ControlDeps {
        recorder: Recorder::start(registry.clone()),
        registry,
        runtime: Handle::current(),
        servers: watch::Sender::default().subscribe(),
        root: watch::Sender::new(Arc::from("")).subscribe(),
        // There are no autoscalers.
        meter: Arc::new(|_| Box::pin(async { None })),
        adapters: Arc::new(|_| Box::pin(async { Ok(None) })),
        ports: None,
        ingress_checks: phalanx_ingress::CHECKS,
        profiles: Vec::new(),
        fault: None,
    }
}

/// Places all pods in an empty cluster, without store and watches.
fn place(args: ScheduleArgs) -> Result<Row, CliError> {
    let mut snapshot = Snapshot::new();
    for number in 0..args.nodes {
        snapshot.upsert_node(&node(number, args)?);
    }
    let mut waiting = Vec::with_capacity(args.pods as usize);
    for number in 0..args.pods {
        let mut pod = pod(number, args)?;
        pod.metadata.uid = pod.metadata.name.clone();
        let mut pod = snapshot.read(&pod);
        if let Some(last) = waiting.last() {
            // As in the scheduler's queue.
            pod.share(last);
        }
        waiting.push(pod);
    }
    let start = Start::now();
    for pod in &waiting {
        let node = snapshot.place(pod).map_err(|why| CliError::new(format!("pod {}: {why}", pod.name)))?;
        snapshot.assume(pod, node);
    }
    Ok(start.row("place", waiting.len()))
}

/// Returns one of many identical nodes in a few zones. Together they have capacity for twice the pods.
pub fn node(number: u32, args: ScheduleArgs) -> Result<Node, CliError> {
    let pods = (2 * args.pods.div_ceil(args.nodes)).max(110);
    let name = format!("node-{number:06}");
    let amounts = json!({
        "cpu": format!("{}m", pods * POD_CPU_MILLI),
        "memory": format!("{}Mi", u64::from(pods) * u64::from(POD_MEMORY_MIB)),
        "pods": pods.to_string(),
    });
    let zone = format!("zone-{}", number % ZONES);
    Ok(typed_of(&json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}},
        "status": {
            "capacity": amounts, "allocatable": amounts,
            "conditions": [{"type": "Ready", "status": "True", "reason": "Simulated"}],
        },
    }))?)
}

/// Returns a pod. Those of one application are consecutive, as controllers create them. It avoids JSON where possible,
/// so that building pods does not affect the measurement.
fn pod(number: u32, args: ScheduleArgs) -> Result<Pod, CliError> {
    let application = format!("app-{}", number / APPLICATION_PODS.min(args.nodes));
    let labels: BTreeMap<String, String> = [("app".to_owned(), application)].into_iter().collect();
    let requests = [
        ("cpu".to_owned(), Quantity(format!("{POD_CPU_MILLI}m"))),
        ("memory".to_owned(), Quantity(format!("{POD_MEMORY_MIB}Mi"))),
    ];
    let container = Container {
        name: "c".to_owned(),
        image: Some("registry.k8s.io/pause:3.10".to_owned()),
        resources: Some(ResourceRequirements {
            requests: Some(requests.into_iter().collect()),
            ..ResourceRequirements::default()
        }),
        ..Container::default()
    };
    let mut spec = PodSpec {
        automount_service_account_token: args.no_tokens.then_some(false),
        containers: vec![container],
        ..PodSpec::default()
    };
    if args.affinity {
        let alike = json!({"matchLabels": labels});
        let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": alike});
        let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        spec.affinity = Some(typed_of(&apart)?);
    }
    if args.spread {
        let alike = json!({"matchLabels": labels});
        let spread = json!([{
            "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": alike,
        }]);
        spec.topology_spread_constraints = Some(typed_of(&spread)?);
    }
    let metadata = ObjectMeta {
        name: Some(format!("{POD_PREFIX}{number:07}")),
        namespace: Some("default".to_owned()),
        labels: Some(labels),
        ..ObjectMeta::default()
    };
    Ok(Pod { metadata, spec: Some(spec), status: None })
}

fn rows_json(rows: &[Row]) -> Value {
    let row = |row: &Row| {
        let values = json!({
            "count": row.count,
            "seconds": rounded(row.took.as_secs_f64()),
            "per_second": rounded(per_second(row.count, row.took)),
            "cpu_ms": rounded(row.cpu_ms()),
            "memory_bytes": row.memory_bytes as u64,
        });
        (row.what.to_owned(), values)
    };
    Value::Object(rows.iter().map(row).collect::<Map<_, _>>())
}

fn rows_text(rows: &[Row], args: ScheduleArgs) -> String {
    let header = ["WORK", "COUNT", "SECONDS", "PER SECOND", "CPU MS EACH", "MEMORY MIB"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    for row in rows {
        table.push(vec![
            row.what.to_owned(),
            row.count.to_string(),
            known(Some(row.took.as_secs_f64()), 2),
            known(Some(per_second(row.count, row.took)), 0),
            known(Some(row.cpu_ms()), 3),
            known(Some(mib(row.memory_bytes)), 0),
        ]);
    }
    let ScheduleArgs { nodes, pods, affinity, spread, no_tokens } = args;
    let (nodes, pods) = (text::counted(nodes, "node"), text::counted(pods, "pod"));
    let tokens = if no_tokens { " without service account tokens" } else { "" };
    let rules = match (affinity, spread) {
        (false, false) => "",
        (true, false) => ", with anti-affinity",
        (false, true) => ", spread over zones",
        (true, true) => ", with anti-affinity and spread over zones",
    };
    let cores = text::counted(std::thread::available_parallelism().map_or(0, usize::from), "core");
    format!(
        "{}{pods}{tokens}{rules} on {nodes} (simulated); {cores}.\n\
         `place` measures only node selection, in one thread.\n\
         `bind` measures from the first binding to the last, each stored on disk and seen by a watcher.\n\
         CPU time and memory cover this whole process: scheduler, store and watches.\n",
        align(&table)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pod_is_schedulable_in_every_configuration() {
        for (nodes, pods) in [(1, 7), (4, 500), (30, 60)] {
            for (affinity, spread) in [(false, false), (true, false), (false, true), (true, true)] {
                let args = ScheduleArgs { nodes, pods, affinity, spread, no_tokens: false };
                assert_eq!(place(args).expect("all placed").count, pods as usize, "{args:?}");
            }
        }
    }

    #[test]
    fn each_scheduled_pod_is_counted_once() {
        let args = ScheduleArgs { nodes: 1, pods: 3, affinity: false, spread: false, no_tokens: true };
        let mut bound = Bound::new(3);
        for number in [2, 0, 2, 3] {
            bound.note(&pod(number, args).expect("a pod").metadata.name.expect("a name"));
        }
        bound.note("another");
        assert_eq!(bound.count, 2);
        for (text, count) in [(r#"{"spec":{}}"#, 2), (r#"{"spec":{"nodeName":"n"}}"#, 3)] {
            let (key, value) = ("/registry/pods/default/pod-0000001".into(), text.into());
            bound.record(&KeyValue { key, value, create_revision: 1, mod_revision: 1, version: 1 });
            assert_eq!(bound.count, count, "{text}");
        }
    }

    #[test]
    fn a_row_shows_rate_and_cost_per_pod() {
        let row = Row { what: "bind", count: 100, took: Duration::from_secs(2), cpu_s: 0.2, memory_bytes: 3_145_728.0 };
        let values =
            json!({"count": 100, "seconds": 2.0, "per_second": 50.0, "cpu_ms": 2.0, "memory_bytes": 3_145_728});
        assert_eq!(rows_json(&[row]), json!({ "bind": values }));
        let args = ScheduleArgs { nodes: 1, pods: 100, affinity: false, spread: false, no_tokens: true };
        let text = rows_text(&[row], args);
        let cells: Vec<&str> = text.lines().nth(1).expect("a row").split_whitespace().collect();
        assert_eq!(cells, ["bind", "100", "2.00", "50", "2.000", "3"]);
    }
}
