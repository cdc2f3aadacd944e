//! `phalanx bench schedule`: how fast pods get their nodes, and what that costs.
//!
//! ```text
//! place   the scheduler's rules alone, in one thread: a node for each pod
//! create  the nodes and the pods become objects of a store on disk, as clients make them
//! read    the scheduler begins, and reads all of them
//! bind    from its first binding to the last one: on disk, and seen by who watches the store
//! ```
//! Store, registry, watches and scheduler are those of every cluster, in this process and without a network. Nodes are objects alone: nobody runs
//! the pods, and no other controller works. Must leave nothing behind: the store is in a temporary directory.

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
use phalanx_controllers::{ControlDeps, control_children};
use phalanx_objects::{ApiObject, Recorder, Registry, WriteOptions};
use phalanx_scheduler::core::Snapshot;
use phalanx_store::{Consistency, KeyValue, RangeRequest, ReplicatedStore, Store, Watch, prefix_end, store_of_one};
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::results::{Used, known, mib, per_second, rounded};
use super::{directory, remove};

/// Objects that are created at a time.
const WRITERS: u32 = 64;
/// Pods of one application, with labels of their own. As many must be able to stay away from each other.
const APPLICATION_PODS: u32 = 200;
const ZONES: u32 = 3;
/// What each pod asks for.
const POD_CPU_MILLI: u32 = 100;
const POD_MEMORY_MIB: u32 = 128;
/// Without another binding for so long the scheduler is stuck.
const STALL: Duration = Duration::from_secs(60);
/// It may take as much longer until the first one, for each object that is read before.
const READ_MAX: Duration = Duration::from_millis(1);
/// What the names of pods begin with, before their numbers.
const POD_PREFIX: &str = "pod-";
/// What the text of a pod says that has a node.
const HAS_NODE: &str = "\"nodeName\":";

/// How to measure.
#[derive(Args, Clone, Copy, Debug)]
pub struct ScheduleArgs {
    /// How many nodes there are
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub nodes: u32,

    /// How many pods wait for one
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub pods: u32,

    /// No two pods of an application go to one node
    #[arg(long)]
    pub affinity: bool,

    /// The pods of an application are spread evenly over zones
    #[arg(long)]
    pub spread: bool,

    /// Pods get no token of their account, nor a volume for it: a million take less memory
    #[arg(long)]
    pub no_tokens: bool,
}

/// Runs the command.
pub async fn run(args: ScheduleArgs, global: &Global) -> Result<(), CliError> {
    let measured = async |bed: &Bed, progress: &Progress| bed.measure(args, progress).await;
    let show = |rows: Vec<Row>| if global.json() { text::json(&rows_json(&rows)) } else { Ok(rows_text(&rows, args)) };
    Bed::lend(measured, show).await
}

/// One part of the work.
#[derive(Clone, Copy, Debug)]
struct Row {
    what: &'static str,
    count: usize,
    took: Duration,
    cpu_s: f64,
    /// Of the whole process, afterwards.
    memory_bytes: f64,
}

/// From when a part of the work is measured.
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

/// What a server has, without the rest of it.
pub struct Bed {
    store: ReplicatedStore,
    pub registry: Registry,
    pub system: System,
}

impl Bed {
    /// Measures with a bed that is there for that alone, prints what `show` makes of it, and leaves nothing behind.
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
        progress.set(format!("Finding nodes for {all}"));
        let place = tokio::task::spawn_blocking(move || {
            let placed = place(args);
            // A million pods leave much behind, which is not to count for what comes.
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

    /// Creates objects as clients do, one by one and many at a time.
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

    /// Lets the scheduler begin, and waits until all pods have a node.
    async fn bind(&self, args: ScheduleArgs, progress: &Progress) -> Result<Vec<Row>, CliError> {
        let pods = args.pods as usize;
        progress.set(format!("Binding {}", text::counted(pods, "pod")));
        let deps = control_deps(self.registry.clone());
        let (mut bound, mut watch) = (Bound::of(pods), None);
        self.follow(&mut watch, &mut bound).await?;
        let start = Start::now();
        let (children, _watches) = control_children(&deps);
        // The first one is the scheduler, which needs none of the others.
        let control = children.into_iter().take(1);
        let control = control.fold(SupervisorSpec::new("control", Strategy::RestForOne), SupervisorSpec::child);
        let _control = self.system.start(control).await.map_err(CliError::new)?;
        let mut first: Option<(Start, usize, Row)> = None;
        while bound.count < pods {
            let patience = if first.is_none() { STALL + READ_MAX * (args.nodes + args.pods) } else { STALL };
            match tokio::time::timeout(patience, self.follow(&mut watch, &mut bound)).await {
                Ok(more) => more?,
                Err(_) => {
                    let (count, all) = (bound.count, text::counted(pods, "pod"));
                    let why = format!("{count} of {all} got a node, and no other gets one");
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
            // So few that they were bound at once.
            _ => vec![start.row("bind", pods)],
        })
    }

    /// Takes in what happens to pods next, or first all there is. Nothing is decoded, so that this costs next to nothing beside what is measured.
    async fn follow(&self, watch: &mut Option<Watch>, bound: &mut Bound) -> Result<(), CliError> {
        if let Some(known) = watch
            && let Some(Ok(batch)) = known.next().await
        {
            batch.events.iter().for_each(|event| bound.look(&event.kv));
            return Ok(());
        }
        // Or other work kept this from following for so long that the store has forgotten what came next.
        let prefix =
            self.registry.kinds().by_kind("", "v1", "Pod").map(|kind| kind.storage_prefix()).unwrap_or_default();
        let all = self.store.range(RangeRequest::prefix(&prefix), Consistency::Local).await.map_err(CliError::new)?;
        all.kvs.iter().for_each(|kv| bound.look(kv));
        *watch = Some(self.store.watch(prefix.clone(), prefix_end(&prefix), all.revision + 1).map_err(CliError::new)?);
        Ok(())
    }
}

/// The pods that have a node, by their numbers.
struct Bound {
    has_node: Vec<bool>,
    count: usize,
}

impl Bound {
    fn of(pods: usize) -> Bound {
        Bound { has_node: vec![false; pods], count: 0 }
    }

    /// A pod as it is stored.
    fn look(&mut self, pod: &KeyValue) {
        if std::str::from_utf8(&pod.value).is_ok_and(|text| text.contains(HAS_NODE)) {
            self.note(pod.key.rsplit('/').next().unwrap_or_default());
        }
    }

    /// It may be told more than once.
    fn note(&mut self, pod: &str) {
        let number = pod.strip_prefix(POD_PREFIX).and_then(|number| number.parse::<usize>().ok());
        if let Some(known) = number.and_then(|number| self.has_node.get_mut(number))
            && !std::mem::replace(known, true)
        {
            self.count += 1;
        }
    }
}

/// What scheduler and controllers need where there are no members.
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

/// One of some equal nodes in a few zones, which together have room for twice the pods.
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

/// One of an application. Those of one come one after another, as controllers make them. Made without JSON as far as it goes: there are many of
/// them, and it is not to be measured how they are made.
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
        let figures = json!({
            "count": row.count,
            "seconds": rounded(row.took.as_secs_f64()),
            "per_second": rounded(per_second(row.count, row.took)),
            "cpu_ms": rounded(row.cpu_ms()),
            "memory_bytes": row.memory_bytes as u64,
        });
        (row.what.to_owned(), figures)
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
    let tokens = if no_tokens { " without tokens" } else { "" };
    let rules = match (affinity, spread) {
        (false, false) => "",
        (true, false) => ", apart from their like",
        (false, true) => ", spread over zones",
        (true, true) => ", apart from their like and spread over zones",
    };
    let cores = text::counted(std::thread::available_parallelism().map_or(0, usize::from), "core");
    format!(
        "{}{pods}{tokens}{rules} on {nodes}, objects alone; {cores}.\n\
         `place` is the search for nodes alone, in one thread. `bind` is from the first binding to the last: on disk, and seen by who watches.\n\
         Processor time and memory are this process's, which is all of it: scheduler, store and watches.\n",
        align(&table)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pod_finds_a_node_whatever_is_asked_for() {
        for (nodes, pods) in [(1, 7), (4, 500), (30, 60)] {
            for (affinity, spread) in [(false, false), (true, false), (false, true), (true, true)] {
                let args = ScheduleArgs { nodes, pods, affinity, spread, no_tokens: false };
                assert_eq!(place(args).expect("all placed").count, pods as usize, "{args:?}");
            }
        }
    }

    #[test]
    fn each_pod_with_a_node_is_counted_once() {
        let args = ScheduleArgs { nodes: 1, pods: 3, affinity: false, spread: false, no_tokens: true };
        let mut bound = Bound::of(3);
        for number in [2, 0, 2, 3] {
            bound.note(&pod(number, args).expect("a pod").metadata.name.expect("a name"));
        }
        bound.note("another");
        assert_eq!(bound.count, 2);
        for (text, count) in [(r#"{"spec":{}}"#, 2), (r#"{"spec":{"nodeName":"n"}}"#, 3)] {
            let (key, value) = ("/registry/pods/default/pod-0000001".into(), text.into());
            bound.look(&KeyValue { key, value, create_revision: 1, mod_revision: 1, version: 1 });
            assert_eq!(bound.count, count, "{text}");
        }
    }

    #[test]
    fn a_row_has_its_rate_and_what_each_cost() {
        let row = Row { what: "bind", count: 100, took: Duration::from_secs(2), cpu_s: 0.2, memory_bytes: 3_145_728.0 };
        let figures =
            json!({"count": 100, "seconds": 2.0, "per_second": 50.0, "cpu_ms": 2.0, "memory_bytes": 3_145_728});
        assert_eq!(rows_json(&[row]), json!({ "bind": figures }));
        let args = ScheduleArgs { nodes: 1, pods: 100, affinity: false, spread: false, no_tokens: true };
        let text = rows_text(&[row], args);
        let cells: Vec<&str> = text.lines().nth(1).expect("a row").split_whitespace().collect();
        assert_eq!(cells, ["bind", "100", "2.00", "50", "2.000", "3"]);
    }
}
