//! Performs the demo: starts a cluster and a Deployment, unplugs and restarts two nodes under requests, and cleans up.
//!
//! No process or file is left behind, even after a failure, Ctrl-C, `q` or a panic.

use std::io::IsTerminal;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::FutureExt;
use parking_lot::Mutex;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{EXIT_FAILURE, draws, print, println, warn};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cli_ui::failover::observe::{CHANGES_QUEUE, observe};
use phalanx_cli_ui::failover::write::{first_accepted, is_there};
use phalanx_cli_ui::failover::{NAMESPACE, any, clients, leader, use_production_timing, workload};
use phalanx_cluster::launcher::{LocalCluster, UpOptions, UpProgress};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::DemoArgs;
use super::core::{Event, Node, Show};
use super::tally::Tally;
use super::verdict::{CpuWait, judge};
use super::visitor::Visitor;
use super::{lines, site, view};

/// Timeout for all pods to become Ready at the start.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for each recovery.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// A pause that lets the user see the state before a node is killed.
const PAUSE: Duration = Duration::from_millis(1500);
/// How long the final state must remain stable.
const STEADY: Duration = Duration::from_secs(1);

/// The demo's state, clock and output.
struct Stage {
    show: Mutex<Show>,
    visitor: Arc<Visitor>,
    begun: Instant,
    /// The measurements before the user began to inject faults, which do not count against the demo.
    before_stay: OnceLock<(Tally, CpuWait)>,
    changed: watch::Sender<()>,
    quit: CancellationToken,
    /// The exit code if the demo is quit early.
    quit_code: AtomicU8,
    /// Where messages go: standard output, standard error, or only the live view.
    out: Out,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Out {
    Lines,
    Errors,
    View,
}

impl Stage {
    fn emit(&self, event: Event) {
        let now = self.begun.elapsed();
        let messages = self.show.lock().apply(event, now);
        for line in messages {
            let line = lines::line(now, &line);
            match self.out {
                // If the output is closed, the demo quits but still cleans up.
                Out::Lines => {
                    if println(&line).is_err() {
                        self.quit.cancel();
                    }
                }
                Out::Errors => warn(&line),
                Out::View => {}
            }
        }
        self.changed.send_replace(());
    }

    fn note(&self, text: impl Into<String>) {
        self.emit(Event::Note(text.into()));
    }

    /// Waits until the state satisfies a condition.
    async fn until(&self, what: &str, limit: Duration, is_so: impl Fn(&Show) -> bool) -> Result<(), CliError> {
        let mut changed = self.changed.subscribe();
        let wait = async {
            loop {
                changed.mark_unchanged();
                if is_so(&self.show.lock()) {
                    return;
                }
                if changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            result = tokio::time::timeout(limit, wait) => result.map_err(|_| {
                let show = self.show.lock();
                CliError::new(format!(
                    "{what}: timed out after {} s; {} of {} pods Ready, {} exist",
                    limit.as_secs(), show.board.ready(), show.replicas, show.board.replicas()
                ))
            }),
            () = self.quit.cancelled() => Err(self.interrupted()),
        }
    }

    /// Returns the measurements that decide the result. The first call fixes them.
    fn measurements(&self) -> (Tally, CpuWait) {
        *self.before_stay.get_or_init(|| (self.visitor.tally(), CpuWait::measure(self.begun.elapsed())))
    }

    fn interrupted(&self) -> CliError {
        CliError::interrupted(self.quit_code.load(Ordering::SeqCst))
    }

    async fn breathe(&self) -> Result<(), CliError> {
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            () = self.quit.cancelled() => return Err(self.interrupted()),
        }
        self.note(self.visitor.tally().to_string());
        Ok(())
    }
}

/// Runs the demo.
pub async fn run(args: DemoArgs, global: &Global) -> Result<(), CliError> {
    let out = match (global.json(), args.plain, draws(&std::io::stdout())) {
        (true, ..) => Out::Errors,
        (false, false, true) => Out::View,
        _ => Out::Lines,
    };
    let (changed, _) = watch::channel(());
    let stage = Arc::new(Stage {
        show: Mutex::new(Show::new(args.replicas as usize)),
        visitor: Arc::default(),
        begun: Instant::now(),
        before_stay: OnceLock::new(),
        changed,
        quit: CancellationToken::new(),
        // In the live view, quitting is a key press such as Ctrl-C. Otherwise it means that the output was closed.
        quit_code: AtomicU8::new(if out == Out::View { 128 + 2 } else { EXIT_FAILURE }),
        out,
    });
    let done = CancellationToken::new();
    let viewer = (out == Out::View).then(|| {
        let (stage, done) = (stage.clone(), done.clone());
        phalanx_sys::spawn_blocking(move || {
            view::run_with_requests(&stage.show, || stage.visitor.tally(), stage.begun, &stage.quit, &done)
        })
    });
    let signals = {
        let stage = stage.clone();
        let mut interrupts = Interrupts::listen()?.or_hang_up()?;
        phalanx_sys::spawn(async move {
            stage.quit_code.store(interrupts.next_exit_code().await, Ordering::SeqCst);
            stage.quit.cancel();
        })
    };

    let result = in_directory(&stage, &args).await;

    signals.abort();
    done.cancel();
    // On a closed terminal, the view may wait for input forever. It ends with the process.
    if let Some(viewer) = viewer
        && std::io::stdout().is_terminal()
        && let Ok(Err(error)) = viewer.await
    {
        warn(&format!("cannot draw on the terminal: {error}"));
    }
    let show = stage.show.lock().clone();
    let tally = stage.visitor.tally();
    let (judged, wait) = stage.measurements();
    let result = judge(result, judged, wait);

    if global.json() {
        let mut document = show.json();
        document["requests"] = tally.json();
        document["ok"] = result.is_ok().into();
        document["overloaded"] = wait.is_overload().into();
        print(&text::json(&document)?)?;
    } else if !show.stopwatches.is_empty() {
        if let Err(failure @ CliError::Message(_)) = &result {
            print(&format!("\nTHE DEMO FAILED: {failure}.\n"))?;
        }

        let terminal = std::io::stdout().is_terminal().then(crossterm::terminal::size);
        // Some terminals report a width of 0.
        let columns = terminal.and_then(Result::ok).map(|(columns, _)| columns).filter(|columns| *columns > 0);
        print(&format!("\n{}\n{}\n\n{}\n", lines::table(&show, columns), lines::requests(tally), lines::HONESTY))?;
    }
    result
}

/// Runs the demo in a temporary directory and removes it afterwards.
async fn in_directory(stage: &Arc<Stage>, args: &DemoArgs) -> Result<(), CliError> {
    let dir = tempfile::Builder::new()
        .prefix("phalanx-demo-")
        .tempdir()
        .map_err(|e| CliError::new(format!("cannot create a temporary directory: {e}")))?;
    let (nodes, servers) = (text::counted(args.nodes, "node"), text::counted(args.servers, "server"));
    stage.emit(Event::Act(format!("Starting {nodes}, including {servers}")));
    let mut options = UpOptions::of_processes(dir.path().join("cluster"), "demo", args.nodes, args.servers);
    options.ingress = site::FREE_PORTS;
    let progress = |progress| match progress {
        UpProgress::Ready { node } => stage.note(format!("{node} is up")),
        UpProgress::Starting { .. } | UpProgress::Resuming { .. } => {}
    };
    let place = options.dir.clone();
    let cluster = tokio::select! {
        cluster = LocalCluster::up(options, progress) => cluster.map_err(CliError::new)?,
        () = stage.quit.cancelled() => {
            LocalCluster::abandon(&place).await;
            return Err(stage.interrupted());
        }
    };
    // Not a flag, because a new field would break the programs that construct `DemoArgs`.
    let stays = std::env::var_os("PHALANX_DEMO_STAY").is_some_and(|value| value == "1");
    let played = AssertUnwindSafe(play(stage, &cluster, stays)).catch_unwind().await;
    stage.emit(Event::Act("Stopping everything".into()));
    let stopped = stop(&cluster).await;
    let removed = dir.close().map_err(|e| CliError::new(format!("cannot remove the temporary directory: {e}")));
    match played {
        Ok(result) => result.and(stopped).and(removed),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Stops the cluster gracefully, and kills whatever remains.
async fn stop(cluster: &LocalCluster) -> Result<(), CliError> {
    let stopped = cluster.down().await;
    let cluster = cluster.clone();
    // After a graceful stop, there is nothing left to kill.
    phalanx_sys::spawn_blocking(move || {
        for node in cluster.nodes() {
            let _ = cluster.kill(&node.name);
        }
    })
    .await
    .map_err(CliError::new)?;
    stopped.map_err(CliError::new)
}

async fn play(stage: &Arc<Stage>, cluster: &LocalCluster, stays: bool) -> Result<(), CliError> {
    let nodes: Vec<Node> = cluster.nodes().into_iter().map(|n| Node { name: n.name, server: n.server }).collect();
    stage.emit(Event::Nodes(nodes.clone()));
    stage.emit(Event::Leader(Some(leader(&cluster.view(), None).await?)));
    let clients = clients(&cluster.view()).await?;
    let (sender, receiver) = mpsc::channel(CHANGES_QUEUE);
    let _observers = observe(&clients, sender);
    let _listener = listen(stage.clone(), receiver);

    use_production_timing(&cluster.view(), &clients).await?;
    deploy(stage, &clients, &nodes).await?;

    stage.emit(Event::Act("Sending requests through the Ingress".into()));
    let dir = cluster.place();
    stage.note(format!("web console: phalanx console --dir {}", dir.display()));
    let finished = CancellationToken::new();
    let steps = async {
        let _finish = finished.drop_guard_ref();
        fail_and_recover(stage, cluster, &clients, &nodes).await?;
        if stays {
            stage.measurements();
            stay(stage, cluster).await;
        }
        Ok(())
    };
    let requests = stage.visitor.run(&finished, |failure| stage.note(format!("a request failed: {failure}")));
    let updates = finished.run_until_cancelled(async {
        tokio::join!(site::keep_resolving(&clients, &stage.visitor), site::keep_publishing(&dir, &stage.visitor))
    });
    tokio::join!(steps, requests, updates).0
}

/// Starts the application, and waits until every node serves it.
async fn deploy(stage: &Stage, clients: &[(String, ApiClient)], nodes: &[Node]) -> Result<(), CliError> {
    let replicas = stage.show.lock().replicas;
    stage.emit(Event::Act(format!("Applying a Deployment of {}", text::counted(replicas, "replica"))));
    site::create(clients).await?;
    let deployment = workload(replicas);
    let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments");
    any(clients, async |c: &ApiClient| c.post(&path, &deployment).await).await?;
    stage.until("all pods Ready", START_LIMIT, |s| s.board.settled(s.replicas)).await?;
    stage.note(format!("{replicas}/{replicas} pods Ready"));

    let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
    let served = site::until_served(clients, &stage.visitor, &names, START_LIMIT);
    stage.quit.run_until_cancelled(served).await.unwrap_or_else(|| Err(stage.interrupted()))
}

/// Unplugs an agent and then the leader, and starts both again.
async fn fail_and_recover(
    stage: &Stage,
    cluster: &LocalCluster,
    clients: &[(String, ApiClient)],
    nodes: &[Node],
) -> Result<(), CliError> {
    stage.breathe().await?;

    // Pick an agent, so that the control plane keeps its quorum after the second kill.
    let agents: Vec<&str> = nodes.iter().filter(|n| !n.server).map(|n| n.name.as_str()).collect();
    let victim = stage.show.lock().board.busiest(agents).map(str::to_owned);
    let victim = victim.ok_or_else(|| CliError::new("no node to kill: no agent runs a pod"))?;
    stage.emit(Event::Act(format!("Unplugging node {victim}")));
    unplug(stage, cluster, &victim, false).await?;
    stage.until("recovery from the node's death", RECOVERY_LIMIT, Show::all_stopped).await?;
    stage.breathe().await?;

    let old = leader(&cluster.view(), None).await?;
    stage.emit(Event::Leader(Some(old.clone())));
    stage.emit(Event::Act(format!("Unplugging the leader {old}")));
    unplug(stage, cluster, &old, true).await?;
    let survivors: Vec<ApiClient> = clients.iter().filter(|(n, _)| *n != old).map(|(_, c)| c.clone()).collect();
    let accepted = first_accepted(&survivors, RECOVERY_LIMIT);
    let accepted = tokio::select! {
        accepted = accepted => accepted?,
        () = stage.quit.cancelled() => return Err(stage.interrupted()),
    };
    stage.emit(Event::Written);
    stage.emit(Event::Leader(Some(leader(&cluster.view(), Some(&old)).await?)));
    stage.until("recovery from the leader's death", RECOVERY_LIMIT, Show::all_stopped).await?;
    stage.breathe().await?;

    let both = vec![victim, old];
    stage.emit(Event::Act(format!("Starting {} again", both.join(" and "))));
    stage.emit(Event::Restart(both.clone()));
    let starts = both.iter().map(|node| cluster.restart(node));
    futures::future::try_join_all(starts).await.map_err(CliError::new)?;
    stage.until("recovery after both nodes restarted", RECOVERY_LIMIT, Show::all_stopped).await?;
    steady(stage).await?;
    let there = any(clients, async |c: &ApiClient| is_there(c, &accepted.name).await).await?;
    if !there {
        return Err(CliError::new("a write that was acknowledged during the failover is missing"));
    }
    stage.note("the write acknowledged during the failover is still there");
    Ok(())
}

/// Lets the user inject faults, until the demo is quit.
async fn stay(stage: &Stage, cluster: &LocalCluster) {
    stage.emit(Event::Act("Running until you quit".into()));
    stage.note(format!("now kill a node: phalanx console --dir {}", cluster.place().display()));

    let follow_leader = async {
        loop {
            stage.emit(Event::Leader(leader(&cluster.view(), None).await.ok()));
            tokio::time::sleep(PAUSE).await;
        }
    };
    stage.quit.run_until_cancelled(follow_leader).await;
}

/// Checks that the state remains stable for a while.
async fn steady(stage: &Stage) -> Result<(), CliError> {
    let broken = stage.until("", STEADY, |s| !s.board.settled(s.replicas)).await;
    match broken {
        Ok(()) => Err(CliError::new("the pods did not remain stable after the nodes restarted")),
        Err(_) if stage.quit.is_cancelled() => Err(stage.interrupted()),
        Err(_) => Ok(()),
    }
}

async fn unplug(stage: &Stage, cluster: &LocalCluster, node: &str, leader: bool) -> Result<(), CliError> {
    // The clock runs from before the first signal.
    stage.emit(Event::Kill { node: node.to_owned(), leader });

    let cluster = cluster.clone();
    let name = node.to_owned();
    let unplugged = phalanx_sys::spawn_blocking(move || cluster.unplug(&name)).await.map_err(CliError::new)?;
    unplugged.map_err(CliError::new)?;

    stage.note(format!("{node} is silent: it closed no connection, and the cluster was not told"));
    Ok(())
}

/// Forwards the observers' updates to the demo until dropped.
fn listen(
    stage: Arc<Stage>,
    mut receiver: mpsc::Receiver<phalanx_cli_ui::failover::board::Change>,
) -> tokio::task::JoinSet<()> {
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move {
        while let Some(change) = receiver.recv().await {
            stage.emit(Event::Change(change));
            stage.visitor.set_silent(stage.show.lock().board.silent_nodes());
        }
    });
    tasks
}
