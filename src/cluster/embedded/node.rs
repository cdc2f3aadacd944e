//! One node of a cluster in this process: its member and the threads that are its own.
//!
//! ```text
//!   Node ── Running ──┬─ control   tokio runtime: member, store, HTTPS    (the transport and the actors bring their threads)
//!                     └─ tasks     tokio runtime: the functions that pods run
//! ```
//! A runtime of its own is what makes it mortal: when it is shut down nothing of the node is left, as if a process had died,
//! and a function that blocks its thread stops neither other nodes nor its own node's lease. Must never be dropped while it
//! runs without its threads being told to end.
//!
//! A node that gives up is reported to the program and restarted ([`Node::keep`]).

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::ActorInfo;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Direction, Target};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{OwnedMutexGuard, broadcast, watch};
use tokio::time::Instant;

use super::builder::Settings;
use super::{ClusterError, NodeFailure};
use crate::launcher::restart::BACKOFF;
use crate::layout::{ClusterFile, ClusterNode, NodeDir};
use crate::member::containers::{Containers, DefaultRuntime};
use crate::member::{Member, MemberConfig, MemberError, Shared};
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_node::crash_loop::CrashLoop;
use phalanx_node::{Layout, eviction};
use phalanx_runtime::process::kill_node_processes;
use phalanx_runtime::task::TaskRuntime;
use phalanx_security::{JoinToken, TokenRole};
use phalanx_store::Store;

/// Threads of each of a node's two runtimes.
const WORKERS: usize = 2;
/// A node must be part of its cluster and serve within this time.
const START_DEADLINE: Duration = Duration::from_secs(60);
/// A dying node is given up after this time: its threads are told to end, and not waited for.
const KILL_DEADLINE: Duration = Duration::from_secs(5);
/// The same for a node that stops in order.
const STOP_DEADLINE: Duration = Duration::from_secs(40);
/// What tasks that are left when their node stops get to end in.
const TASK_GRACE: Duration = Duration::from_secs(2);
/// How long threads that were told to end are waited for.
const THREADS_DEADLINE: Duration = Duration::from_secs(1);

/// How a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// At once, as if its process had died.
    Kill,
    /// In order, with what it runs.
    Stop,
    /// In order after a fault in the program, without what its next start can adopt.
    Crash,
}

/// A node, running or not.
pub(super) struct Node {
    pub name: String,
    pub server: bool,
    dir: NodeDir,
    cluster: String,
    /// The ranges that the cluster was told to have.
    network: Option<ClusterNetwork>,
    settings: Settings,
    /// Held by whoever starts or ends it.
    turn: Arc<tokio::sync::Mutex<()>>,
    running: Mutex<Option<Running>>,
    /// The last boot that has given up, and why.
    crashed: watch::Sender<(u64, String)>,
    /// Whether it is down after such a fault only until it is started again.
    returns: AtomicBool,
}

struct Running {
    member: Option<Member>,
    task_runtime: Arc<TaskRuntime>,
    control: Threads,
    tasks: Threads,
}

/// A tokio runtime that may be dropped anywhere.
struct Threads(Option<Runtime>);

impl Threads {
    fn start(name: String) -> std::io::Result<(Self, Handle)> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(WORKERS).thread_name(name).enable_all().build()?;
        let handle = runtime.handle().clone();
        Ok((Self(Some(runtime)), handle))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A running node, for a while: it may end at any time.
#[derive(Clone)]
pub(super) struct Access {
    pub name: String,
    pub shared: Shared,
    on: Handle,
}

impl Access {
    /// Runs something on the node's own threads; `None` when the node ended before it was done.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        match Spawned(self.on.spawn(work)).wait().await {
            Ok(done) => Some(done),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => None,
        }
    }

    /// The node knows that it is cut off from the leader.
    pub fn fenced(&self) -> bool {
        self.shared.leases.status().borrow().fenced
    }

    /// The Raft term in which it leads, if it does.
    pub fn leads(&self) -> Option<u64> {
        let office = self.shared.server.as_ref()?.store.leadership().borrow().clone();
        office.is_self.then_some(office.term)
    }
}

/// A task that ends with whoever waits for it.
struct Spawned<T>(tokio::task::JoinHandle<T>);

impl<T> Spawned<T> {
    async fn wait(mut self) -> Result<T, tokio::task::JoinError> {
        (&mut self.0).await
    }
}

impl<T> Drop for Spawned<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Node {
    pub fn new(node: &ClusterNode, dir: NodeDir, cluster: &ClusterFile, settings: &Settings) -> Self {
        Self {
            name: node.name.clone(),
            server: node.server,
            dir,
            cluster: cluster.cluster.clone(),
            network: cluster.network,
            settings: settings.clone(),
            turn: Arc::default(),
            running: Mutex::new(None),
            crashed: watch::Sender::default(),
            returns: AtomicBool::new(false),
        }
    }

    /// Whether it was part of the cluster before.
    pub fn is_known(&self) -> bool {
        matches!(self.dir.load(&self.name), Ok(Some(_)))
    }

    /// Starts it; returns when it is part of the cluster and serves.
    pub async fn start(&self, join: Option<JoinToken>) -> Result<(), ClusterError> {
        let _turn = self.turn.lock().await;
        if self.running.lock().is_some() {
            return Err(ClusterError::Running(self.name.clone()));
        }
        self.start_in_turn(join).await
    }

    async fn start_in_turn(&self, join: Option<JoinToken>) -> Result<(), ClusterError> {
        let failed = |why: String| ClusterError::Start { node: self.name.clone(), why };
        let threads = |name| Threads::start(name).map_err(|e| failed(format!("cannot start its threads: {e}")));
        let (control, on) = threads(self.name.clone())?;
        let (tasks, tasks_on) = threads(format!("{}-tasks", self.name))?;
        let task_runtime = self.settings.tasks(tasks_on);
        let config = MemberConfig {
            name: self.name.clone(),
            dir: self.dir.clone(),
            role: if self.server { TokenRole::Server } else { TokenRole::Agent },
            join,
            cluster: self.cluster.clone(),
            network: self.network,
            transport: None,
            api: None,
            shared_api: None,
            cni: None,
            containerd: None,
            containers: self
                .settings
                .runtimes(task_runtime.clone())
                .map_or(Containers::Own(DefaultRuntime::Process), Containers::Given),
            eviction: eviction::Settings::local(),
            // Ports that others know are no business of a library.
            ingress: IngressPorts::Off,
            kubelet_port: None,
            manifests: None,
            load_balancer: None,
            round_trip: Duration::ZERO,
            profiles: self.settings.profiles(),
            of_up: false,
        };
        let start = |config| {
            let starting = Spawned(on.spawn(Member::start(config)));
            async {
                let started = tokio::time::timeout(START_DEADLINE, starting.wait()).await;
                let started = started.map_err(|_| failed(format!("it hung for {} s", START_DEADLINE.as_secs())))?;
                started.map_err(|e| failed(in_one_line(&e)))
            }
        };
        let mut started = start(config.clone()).await?;
        if let Err(MemberError::Listen { .. }) = &started
            && self.forget_ports()
        {
            // Somebody took the port while the node was down. The others are told where it is now.
            started = start(config).await?;
        }
        let member = started.map_err(|e| failed(in_one_line(&e)))?;
        let (boot, failure, crashed) = (member.shared().me.incarnation, member.failure(), self.crashed.clone());
        on.spawn(async move { crashed.send_replace((boot, failure.await.to_string())) });
        *self.running.lock() = Some(Running { member: Some(member), task_runtime, control, tasks });
        self.returns.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Lets the system choose ports anew; false if that cannot help.
    fn forget_ports(&self) -> bool {
        let Ok(Some(mut file)) = self.dir.load(&self.name) else { return false };
        file.member.transport = "127.0.0.1:0".into();
        file.member.api = file.member.api.map(|_| "127.0.0.1:0".into());
        self.dir.save(&file).is_ok()
    }

    /// Restarts the node whenever it gives up, as a service manager would restart a process, and reports each failure.
    pub async fn keep(&self, failures: &broadcast::Sender<NodeFailure>) {
        let (mut crashed, mut crashes, mut begun) = (self.crashed.subscribe(), CrashLoop::default(), Instant::now());
        while crashed.changed().await.is_ok() {
            let (boot, reason) = crashed.borrow_and_update().clone();
            let mut is_settled = !self.end_crashed(boot, reason, failures).await;
            while !is_settled {
                tokio::time::sleep(crashes.ended(BACKOFF, begun.elapsed())).await;
                is_settled = self.start_again().await;
                begun = Instant::now();
            }
        }
    }

    /// False if somebody has ended it since the fault.
    async fn end_crashed(&self, boot: u64, reason: String, failures: &broadcast::Sender<NodeFailure>) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        let now = self.access().map(|access| access.shared.me.incarnation);
        if now != Some(boot) {
            return false;
        }
        tracing::error!(node = self.name, reason, "restarting a node that has given up");
        // The program need not subscribe.
        let _ = failures.send(NodeFailure { node: self.name.clone(), reason });
        self.end_in_turn(turn, End::Crash).await
    }

    /// False if it has to be tried again. Whoever has started or ended it meanwhile has settled it, too.
    async fn start_again(&self) -> bool {
        let _turn = self.turn.lock().await;
        if !self.returns.load(Ordering::SeqCst) {
            return true;
        }
        let started = self.start_in_turn(None).await;
        if let Err(error) = &started {
            tracing::error!("{error}; it is tried again");
        }
        started.is_ok()
    }

    /// Ends it, and returns when nothing of it is left; false if it did not run, nor was about to be started again.
    pub async fn end(&self, how: End) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        self.end_in_turn(turn, how).await
    }

    /// The same, and leaves the cluster proof that nothing runs here any more.
    pub async fn end_with_proof(&self, how: End) -> bool {
        let (turn, dir) = (self.turn.clone().lock_owned().await, self.dir.clone());
        self.end_then(turn, how, move || dir.mark_killed()).await
    }

    async fn end_in_turn(&self, turn: OwnedMutexGuard<()>, how: End) -> bool {
        self.end_then(turn, how, || ()).await
    }

    async fn end_then(&self, turn: OwnedMutexGuard<()>, how: End, then: impl FnOnce() + Send + 'static) -> bool {
        let Some(end) = self.ending(how) else { return false };
        // Waiting for threads blocks. Who gives that up leaves the turn with them until they have ended.
        let ended = tokio::task::spawn_blocking(move || {
            end();
            then();
            drop(turn);
        });
        let _ = ended.await;
        true
    }

    /// Kills it from a thread that may block.
    pub fn kill_blocking(&self) {
        if let Some(end) = self.ending(End::Kill) {
            end();
        }
    }

    /// What blocks until nothing of it is left; `None` if there is nothing.
    fn ending(&self, how: End) -> Option<Box<dyn FnOnce() + Send>> {
        let returned = self.returns.swap(how == End::Crash, Ordering::SeqCst);
        let running = self.running.lock().take();
        if running.is_none() && !returned {
            return None;
        }
        let containers = self.containers().filter(|_| how != End::Crash);
        Some(Box::new(move || {
            if let Some(running) = running {
                running.end(how);
            }
            // Also those that a fault has left for its next start.
            if let Some(containers) = containers {
                kill_node_processes(&containers);
            }
        }))
    }

    /// Whether nothing of it is left, and nobody is about to start it again.
    pub fn is_down(&self) -> bool {
        self.running.lock().is_none() && !self.returns.load(Ordering::SeqCst)
    }

    /// Where its processes are kept, if it has any.
    fn containers(&self) -> Option<PathBuf> {
        self.settings.has_processes().then(|| Layout::new(self.dir.agent()).containers())
    }

    pub fn access(&self) -> Option<Access> {
        let running = self.running.lock();
        let running = running.as_ref()?;
        let on = running.control.0.as_ref()?.handle().clone();
        Some(Access { name: self.name.clone(), shared: running.member.as_ref()?.shared().clone(), on })
    }

    /// Its actors, while it runs.
    pub fn tree(&self) -> Option<Vec<ActorInfo>> {
        Some(self.running.lock().as_ref()?.member.as_ref()?.system().tree())
    }

    /// Cuts it off from all others, or ends that.
    pub fn cut(&self, cut: bool) -> Result<(), ClusterError> {
        let access = self.access().ok_or_else(|| ClusterError::NotRunning(self.name.clone()))?;
        let faults = access.shared.transport.faults();
        match cut {
            true => faults.cut(Target::All, Direction::Both),
            false => faults.heal(Target::All),
        }
        Ok(())
    }
}

impl Running {
    /// Blocks until nothing of the node runs but its processes.
    fn end(mut self, how: End) {
        let (control, tasks) = (self.control.0.take(), self.tasks.0.take());
        if let (Some(runtime), Some(member)) = (&control, self.member.take()) {
            let task_runtime = &self.task_runtime;
            runtime.block_on(async {
                let done = match how {
                    End::Kill => tokio::time::timeout(KILL_DEADLINE, member.abort()).await,
                    End::Stop => tokio::time::timeout(STOP_DEADLINE, member.stop(true)).await,
                    End::Crash => {
                        member.leave();
                        tokio::time::timeout(STOP_DEADLINE, member.stop(false)).await
                    }
                };
                if done.is_err() {
                    tracing::warn!("a node did not end in time; its threads are told to end");
                }
                match how {
                    End::Kill => task_runtime.kill(),
                    End::Stop | End::Crash => task_runtime.shutdown(TASK_GRACE).await,
                }
            });
        }
        for runtime in [tasks, control].into_iter().flatten() {
            runtime.shutdown_timeout(THREADS_DEADLINE);
        }
    }
}

#[cfg(test)]
mod tests;
