//! `phalanx simulate`: adds nodes that report pods as running without running them. One machine can simulate thousands
//! of nodes, to test an operator, a scheduler, quotas or an autoscaler at scale.
//!
//! ```text
//!   Node objects ──▶ the cluster's scheduler gives them pods ──watch──▶ a status for each, as kubelets would write it
//! ```
//! The nodes and their pods are removed when the command ends, or by the next run if it is killed. `core` builds the
//! objects.

mod core;

use std::cell::Cell;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use phalanx_api::meta;
use phalanx_cli_base::client::{ApiClient, JSON, STRATEGIC_PATCH};
use phalanx_cli_base::error::println;
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, list_at, query, span_s, str_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::core::{SIMULATED, Step};

const NODES: &str = "/api/v1/nodes";
const PODS: &str = "/api/v1/pods";
/// Page size of list requests.
const PAGE_OBJECTS: &str = "1000";
/// Maximum number of concurrent requests.
const REQUESTS_MAX: usize = 64;
/// Maximum number of pending pod transitions, including delayed ones. Further events wait.
const STEPS_MAX: usize = 50_000;
/// The default capacity of a node.
const CPU: &str = "32";
const MEMORY: &str = "128Gi";
const PODS_OF_A_NODE: u32 = 110;
const ZONES: u32 = 3;
const WORK_S: u64 = 5;
/// Delay before retrying a failed request.
const RETRY: Duration = Duration::from_millis(500);

/// Arguments of `phalanx simulate`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Pods need a toleration for the taint phalanx.dev/simulated to run on these nodes. To run only there, add
nodeSelector: {phalanx.dev/simulated: \"true\"}. Run only one simulation per cluster at a time.

Examples:
  phalanx simulate --nodes 1000
  phalanx simulate --nodes 50 --with nvidia.com/gpu=8 --work 30s
  phalanx simulate --nodes 0       Clean up after a simulation that was killed"
)]
pub struct SimulateArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub nodes: u32,

    /// CPUs per node
    #[arg(long, value_name = "AMOUNT", default_value = CPU)]
    pub cpu: String,

    /// Memory per node
    #[arg(long, value_name = "AMOUNT", default_value = MEMORY)]
    pub memory: String,

    /// Maximum number of pods per node
    #[arg(long, value_name = "N", default_value_t = PODS_OF_A_NODE, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub pods: u32,

    /// Extended resource per node, such as nvidia.com/gpu=8
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resource)]
    pub with: Vec<(String, String)>,

    /// Number of zones to spread the nodes over
    #[arg(long, value_name = "N", default_value_t = ZONES, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub zones: u32,

    /// Run time of pods that complete, such as those of Jobs
    #[arg(long, value_name = "DURATION", default_value_t = WORK_S, value_parser = span_s)]
    pub work: u64,

    /// Do not taint the nodes, so that any pod can be scheduled on them
    #[arg(long)]
    pub open: bool,
}

impl SimulateArgs {
    /// Returns the default arguments for this number of nodes.
    pub fn of(nodes: u32) -> SimulateArgs {
        SimulateArgs {
            nodes,
            cpu: CPU.to_owned(),
            memory: MEMORY.to_owned(),
            pods: PODS_OF_A_NODE,
            with: Vec::new(),
            zones: ZONES,
            work: WORK_S,
            open: false,
        }
    }
}

fn resource(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(name, amount)| !name.is_empty() && !amount.is_empty());
    let (name, amount) = parts.ok_or("expected a resource and an amount, such as nvidia.com/gpu=8")?;
    Ok((name.to_owned(), amount.to_owned()))
}

/// Runs the command.
pub async fn run(args: SimulateArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let interrupts = Interrupts::listen()?.or_hang_up()?;
    play(&client, &args, interrupts, &Cell::new(false), global.json()).await
}

/// Runs a simulation for `up`, where Ctrl-C is a normal exit even before all nodes exist.
pub(crate) async fn beside(nodes: u32, interrupts: Interrupts, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    play(&client, &SimulateArgs::of(nodes), interrupts, &Cell::new(true), global.json()).await
}

async fn play(
    client: &ApiClient,
    args: &SimulateArgs,
    mut interrupts: Interrupts,
    are_there: &Cell<bool>,
    as_json: bool,
) -> Result<(), CliError> {
    let served = tokio::select! {
        served = serve(client, args, as_json, are_there) => served,
        // With zero nodes, the cleanup that follows is the whole job.
        code = interrupts.next_exit_code() => match are_there.get() || args.nodes == 0 {
            true => Ok(()),
            false => Err(CliError::interrupted(code)),
        },
    };
    let _progress = Progress::start("Removing the simulated nodes and their pods");
    let removed = tokio::select! {
        removed = remove(client) => removed,
        code = interrupts.next_exit_code() => {
            let left = "interrupted; run `phalanx simulate --nodes 0` to finish the cleanup";
            Err(CliError::Interrupted(left.to_owned(), code))
        }
    };
    // A failed cleanup takes precedence.
    removed.and(served)
}

/// Creates the nodes and acts as their kubelets until dropped. Sets `are_there` once all nodes exist.
async fn serve(client: &ApiClient, args: &SimulateArgs, as_json: bool, are_there: &Cell<bool>) -> Result<(), CliError> {
    let progress = Progress::start("Cleaning up after a previous simulation");
    remove(client).await?;
    if args.nodes == 0 {
        return Ok(());
    }
    progress.set(format!("Adding {}", text::counted(args.nodes, "node")));
    let now = meta::time(Timestamp::now());
    let nodes = stream::iter(1..=args.nodes).map(|number| core::node(number, args, &now));
    // A real node may have the same name. Serve only the pods of the nodes created here.
    let made = nodes.map(|node| async move { client.post(NODES, &node).await.map(|_| text::name(&node).to_owned()) });
    let own: HashSet<String> = made.buffer_unordered(REQUESTS_MAX).try_collect().await?;
    drop(progress);
    are_there.set(true);
    println(&match as_json {
        true => json!({"simulatedNodes": args.nodes}).to_string(),
        false if args.nodes == 1 => "1 simulated node is ready. Ctrl-C removes it.".to_owned(),
        false => format!("{} simulated nodes are ready. Ctrl-C removes them.", args.nodes),
    })?;
    let mut kubelets = Kubelets::new(client.clone(), own, Duration::from_secs(args.work));
    loop {
        if let Err(error) = kubelets.follow().await {
            tracing::debug!(%error, "restarting the pod watch");
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns one page of a list and its continue token, which is empty after the last page.
async fn page(client: &ApiClient, path: &str, selector: &str, rest: &str) -> Result<(Value, String), CliError> {
    let parameters = query(&[("labelSelector", selector), ("limit", PAGE_OBJECTS), ("continue", rest)]);
    let list = client.get(&format!("{path}{parameters}")).await?;
    let rest = str_at(&list, "/metadata/continue").to_owned();
    Ok((list, rest))
}

/// Deletes all simulated nodes and then their pods, whose termination no kubelet would confirm.
async fn remove(client: &ApiClient) -> Result<(), CliError> {
    let (mut gone, mut rest) = (HashSet::new(), String::new());
    loop {
        let (list, next) = page(client, NODES, &format!("{SIMULATED}=true"), &rest).await?;
        let own = list_at(&list, "/items").iter().filter(|node| core::is_one(node));
        gone.extend(own.map(|node| text::name(node).to_owned()));
        rest = next;
        if rest.is_empty() {
            break;
        }
    }
    if gone.is_empty() {
        return Ok(());
    }
    delete_all(client, gone.iter().map(|name| (format!("{NODES}/{name}"), json!({})))).await?;
    loop {
        let (list, next) = page(client, PODS, "", &rest).await?;
        let there = list_at(&list, "/items").iter().filter(|pod| gone.contains(str_at(pod, "/spec/nodeName")));
        delete_all(client, there.map(|pod| (path_of(pod), at_once(pod)))).await?;
        rest = next;
        if rest.is_empty() {
            return Ok(());
        }
    }
}

/// Deletes objects by path and options, ignoring those that are already gone.
async fn delete_all(client: &ApiClient, all: impl Iterator<Item = (String, Value)>) -> Result<(), CliError> {
    let all: Vec<(String, Value)> = all.collect();
    let deleted = stream::iter(all).map(|(path, options)| async move {
        match client.delete(&path, &options).await {
            Err(error) if !is_over(&error) => Err(error),
            _ => Ok(()),
        }
    });
    deleted.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await
}

/// Returns whether an error means that the object was deleted or replaced.
fn is_over(error: &CliError) -> bool {
    matches!(error, CliError::Server { code: 404 | 409, .. })
}

fn path_of(pod: &Value) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", text::namespace(pod), text::name(pod))
}

fn at_once(pod: &Value) -> Value {
    json!({"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})
}

/// The kubelets of all simulated nodes.
struct Kubelets {
    client: ApiClient,
    /// The names of the nodes.
    nodes: HashSet<String>,
    work: Duration,
    /// Pending transitions by pod UID, so that none is applied twice.
    under_way: HashSet<(String, Step)>,
    steps: JoinSet<(String, Step)>,
    requests: Arc<Semaphore>,
    /// Number of pods started so far.
    begun: u32,
}

impl Kubelets {
    fn new(client: ApiClient, nodes: HashSet<String>, work: Duration) -> Kubelets {
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        Kubelets { client, nodes, work, under_way: HashSet::new(), steps: JoinSet::new(), requests, begun: 0 }
    }

    /// Handles all pods until the server ends the watch.
    async fn follow(&mut self) -> Result<(), CliError> {
        let mut rest = String::new();
        let version = loop {
            let (list, next) = page(&self.client, PODS, "", &rest).await?;
            for pod in list_at(&list, "/items") {
                self.see(pod).await;
            }
            rest = next;
            if rest.is_empty() {
                break str_at(&list, "/metadata/resourceVersion").to_owned();
            }
        };
        let parameters = query(&[("watch", "1"), ("resourceVersion", &version)]);
        let mut events = self.client.watch(&format!("{PODS}{parameters}"), JSON).await?;
        while let Some(event) = events.next().await {
            let (kind, pod) = event?;
            if matches!(kind.as_str(), "ADDED" | "MODIFIED") {
                self.see(&pod).await;
            }
        }
        Ok(())
    }

    async fn see(&mut self, pod: &Value) {
        let is_own = self.nodes.contains(str_at(pod, "/spec/nodeName"));
        let Some(step) = core::next(pod).filter(|_| is_own) else { return };
        while let Some(done) = self.steps.try_join_next() {
            if let Ok(done) = done {
                self.under_way.remove(&done);
            }
        }
        if self.steps.len() >= STEPS_MAX
            && let Some(Ok(done)) = self.steps.join_next().await
        {
            self.under_way.remove(&done);
        }
        let key = (str_at(pod, "/metadata/uid").to_owned(), step);
        if !self.under_way.insert(key.clone()) {
            return;
        }
        self.begun = self.begun.wrapping_add(u32::from(step == Step::Run));
        let address = core::address(self.begun);
        let work = if step == Step::Finish { self.work } else { Duration::ZERO };
        let (client, requests, pod) = (self.client.clone(), Arc::clone(&self.requests), pod.clone());
        self.steps.spawn(async move {
            tokio::time::sleep(work).await;
            loop {
                // The semaphore is never closed.
                let permit = requests.acquire().await;
                let done = take(&client, &pod, step, &address).await;
                drop(permit);
                match done {
                    Err(error) if !is_refused(&error) => tracing::debug!(%error, "retrying"),
                    _ => return key,
                }
                tokio::time::sleep(RETRY).await;
            }
        });
    }
}

/// Returns whether a retry would be rejected too.
fn is_refused(error: &CliError) -> bool {
    matches!(error, CliError::Server { code: 400..=428 | 430..=499, .. })
}

/// Writes a pod's transition. After a conflict it rereads the pod, since the transition may already have happened.
async fn take(client: &ApiClient, pod: &Value, step: Step, address: &str) -> Result<(), CliError> {
    let path = path_of(pod);
    if step == Step::Remove {
        return client.delete(&path, &at_once(pod)).await.map(drop);
    }
    let mut pod = pod.clone();
    loop {
        let status = core::status(&pod, step == Step::Finish, address, &meta::time(Timestamp::now()));
        let seen = json!({"uid": pod["metadata"]["uid"], "resourceVersion": pod["metadata"]["resourceVersion"]});
        let change = json!({"metadata": seen, "status": status});
        match client.patch(&format!("{path}/status"), STRATEGIC_PATCH, &change).await {
            Err(CliError::Server { code: 409, .. }) => {}
            written => return written.map(drop),
        }
        match client.find(&path).await? {
            Some(now) if core::is_due(step, &pod, &now) => pod = now,
            _ => return Ok(()),
        }
    }
}
