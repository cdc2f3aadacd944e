//! `phalanx simulate`: nodes that only say that they run their pods. With them one machine stands for thousands, for who tries an operator, a
//! scheduler, quotas or an autoscaler on a large cluster.
//!
//! ```text
//!   Node objects ──▶ the cluster's scheduler gives them pods ──watch──▶ a status for each, as kubelets would write it
//! ```
//! The nodes and their pods go when the command ends. What one that was killed has left is removed by the next. [`core`] decides what is written.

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
/// Objects that are listed at once.
const PAGE_OBJECTS: &str = "1000";
/// Requests under way at a time.
const REQUESTS_MAX: usize = 64;
/// Pods about which something is to be written, those that work for a while included; events of others wait when there are more.
const STEPS_MAX: usize = 50_000;
/// What a node has unless somebody says otherwise.
const CPU: &str = "32";
const MEMORY: &str = "128Gi";
const PODS_OF_A_NODE: u32 = 110;
const ZONES: u32 = 3;
const WORK_S: u64 = 5;
/// The pause before what failed is tried again.
const RETRY: Duration = Duration::from_millis(500);

/// Adds nodes that only say that they run their pods, until Ctrl-C.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Pods come there that tolerate the taint phalanx.dev/simulated, and go nowhere else with
nodeSelector: {phalanx.dev/simulated: \"true\"}. One such command at a time serves a cluster.

Examples:
  phalanx simulate --nodes 1000
  phalanx simulate --nodes 50 --with nvidia.com/gpu=8 --work 30s
  phalanx simulate --nodes 0       removes what is left of one that was killed")]
pub struct SimulateArgs {
    /// How many nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub nodes: u32,

    /// Processors of each
    #[arg(long, value_name = "AMOUNT", default_value = CPU)]
    pub cpu: String,

    /// Memory of each
    #[arg(long, value_name = "AMOUNT", default_value = MEMORY)]
    pub memory: String,

    /// Most pods on each
    #[arg(long, value_name = "N", default_value_t = PODS_OF_A_NODE, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub pods: u32,

    /// What else each has, such as nvidia.com/gpu=8
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resource)]
    pub with: Vec<(String, String)>,

    /// Over how many zones they are spread
    #[arg(long, value_name = "N", default_value_t = ZONES, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub zones: u32,

    /// How long pods work that end by themselves, as those of Jobs do
    #[arg(long, value_name = "SPAN", default_value_t = WORK_S, value_parser = span_s)]
    pub work: u64,

    /// Take pods that do not ask for such nodes, too
    #[arg(long)]
    pub open: bool,
}

impl SimulateArgs {
    /// So many nodes, as they usually are.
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
    let (name, amount) = parts.ok_or("expected a resource and how much of it, such as nvidia.com/gpu=8")?;
    Ok((name.to_owned(), amount.to_owned()))
}

/// Runs the command.
pub async fn run(args: SimulateArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let interrupts = Interrupts::listen()?.or_hang_up()?;
    play(&client, &args, interrupts, &Cell::new(false), global.json()).await
}

/// The same for `up`, of which Ctrl-C is an orderly end whether all nodes are there or not.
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
        // Their removal, which is next, is all that was asked for if there are to be none.
        code = interrupts.next_exit_code() => match are_there.get() || args.nodes == 0 {
            true => Ok(()),
            false => Err(CliError::interrupted(code)),
        },
    };
    let _progress = Progress::start("Removing the simulated nodes and their pods");
    let removed = tokio::select! {
        removed = remove(client) => removed,
        code = interrupts.next_exit_code() => {
            let left = "broken off; `phalanx simulate --nodes 0` removes what is left";
            Err(CliError::Interrupted(left.to_owned(), code))
        }
    };
    // What is left of them matters more.
    removed.and(served)
}

/// Makes the nodes, and plays their kubelets for as long as it is kept. Says in `are_there` that all have been made.
async fn serve(client: &ApiClient, args: &SimulateArgs, as_json: bool, are_there: &Cell<bool>) -> Result<(), CliError> {
    let progress = Progress::start("Removing what is left of another simulation");
    remove(client).await?;
    if args.nodes == 0 {
        return Ok(());
    }
    progress.set(format!("Adding {}", text::counted(args.nodes, "node")));
    let now = meta::time(Timestamp::now());
    let nodes = stream::iter(1..=args.nodes).map(|number| core::node(number, args, &now));
    // Another machine may have such a name, too: the pods of those that were made here are served, and no others.
    let made = nodes.map(|node| async move { client.post(NODES, &node).await.map(|_| text::name(&node).to_owned()) });
    let own: HashSet<String> = made.buffer_unordered(REQUESTS_MAX).try_collect().await?;
    drop(progress);
    are_there.set(true);
    println(&match as_json {
        true => json!({"simulatedNodes": args.nodes}).to_string(),
        false if args.nodes == 1 => "1 simulated node is there. Ctrl-C removes it.".to_owned(),
        false => format!("{} simulated nodes are there. Ctrl-C removes them.", args.nodes),
    })?;
    let mut kubelets = Kubelets::new(client.clone(), own, Duration::from_secs(args.work));
    loop {
        if let Err(error) = kubelets.follow().await {
            tracing::debug!(%error, "following pods anew");
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// A part of a list, and where the next one begins: empty behind the last.
async fn page(client: &ApiClient, path: &str, selector: &str, rest: &str) -> Result<(Value, String), CliError> {
    let parameters = query(&[("labelSelector", selector), ("limit", PAGE_OBJECTS), ("continue", rest)]);
    let list = client.get(&format!("{path}{parameters}")).await?;
    let rest = str_at(&list, "/metadata/continue").to_owned();
    Ok((list, rest))
}

/// Removes all simulated nodes, and then their pods: nobody else could say that these have ended.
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

/// Each by its path and with its options. What is gone already is no error.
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

/// Whether the server means that the object is gone, or another one by now.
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
    /// Their names.
    nodes: HashSet<String>,
    work: Duration,
    /// By the pod's uid, so that none is taken twice.
    under_way: HashSet<(String, Step)>,
    steps: JoinSet<(String, Step)>,
    requests: Arc<Semaphore>,
    /// Pods that have begun.
    begun: u32,
}

impl Kubelets {
    fn new(client: ApiClient, nodes: HashSet<String>, work: Duration) -> Kubelets {
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        Kubelets { client, nodes, work, under_way: HashSet::new(), steps: JoinSet::new(), requests, begun: 0 }
    }

    /// Sees to all pods, until the server ends the watch.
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
                // Nobody closes it.
                let permit = requests.acquire().await;
                let done = take(&client, &pod, step, &address).await;
                drop(permit);
                match done {
                    Err(error) if !is_refused(&error) => tracing::debug!(%error, "trying again"),
                    _ => return key,
                }
                tokio::time::sleep(RETRY).await;
            }
        });
    }
}

/// Whether the same would be refused again.
fn is_refused(error: &CliError) -> bool {
    matches!(error, CliError::Server { code: 400..=428 | 430..=499, .. })
}

/// Writes down a step of a pod. One that has changed since it was seen is looked at again: the step may have been taken already.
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
