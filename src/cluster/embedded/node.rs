//! One node of an embedded cluster: its member and its threads.
//!
//! ```text
//!   Node ── Running ──┬─ control   tokio runtime: member, store, HTTPS (the transport and actors have their own threads)
//!                     └─ tasks     tokio runtime: the functions that pods run
//! ```
//! Separate runtimes make a node killable: shutting them down leaves nothing running, as if its process had died. They
//! also keep a blocking task from stalling other nodes or its own node's lease. Dropping a running node shuts its
//! runtimes down.
//!
//! A node that gives up is reported to the program and restarted ([`Node::keep`]).

mod frozen;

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

use self::frozen::Frozen;
use super::app;
use super::builder::Settings;
use super::{ClusterError, NodeFailure};
use phalanx_launcher::processes::freeze_node;
use phalanx_launcher::restart::BACKOFF;
use phalanx_local::DefaultRuntime;
use phalanx_local::layout::{ClusterFile, ClusterNode, NodeDir};
use phalanx_member::api_server::usable::Usable;
use phalanx_member::containers::Containers;
use phalanx_member::{Member, MemberConfig, MemberError, MemberHandle};
use phalanx_network::ClusterNetwork;
use phalanx_node::Layout;
use phalanx_node::crash_loop::CrashLoop;
use phalanx_runtime::process::kill_node_processes;
use phalanx_runtime::task::TaskRuntime;
use phalanx_security::{JoinToken, TokenRole};
use phalanx_sharding::{Actors, Host};
use phalanx_store::Store;

/// The number of worker threads in each of a node's two runtimes.
const WORKERS: usize = 2;
/// The timeout for a node to join its cluster and start serving.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for killing a node. Its runtimes are then shut down regardless.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// The grace period for tasks that are still running when their node stops.
const TASK_GRACE: Duration = Duration::from_secs(2);
/// The timeout for a runtime's threads to exit.
const THREADS_TIMEOUT: Duration = Duration::from_secs(1);

/// How a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Immediately, as if its process had died.
    Kill,
    /// Gracefully, with its containers.
    Stop,
    /// Gracefully after a failure, leaving containers that the next start can adopt.
    Crash,
}

/// A node, running or not.
pub(super) struct Node {
    pub name: String,
    pub server: bool,
    /// Served by the host of each start.
    pub actors: Actors,
    dir: NodeDir,
    cluster: String,
    /// The pod and Service ranges, if they were specified.
    network: Option<ClusterNetwork>,
    pub settings: Settings,
    /// Serializes starts and stops.
    turn: Arc<tokio::sync::Mutex<()>>,
    running: Mutex<Option<Running>>,
    /// What is left after [`Node::unplug`].
    unplugged: Arc<Mutex<Option<Frozen>>>,
    /// The last incarnation that gave up, and the reason.
    crashed: watch::Sender<(u64, String)>,
    /// Whether the node is down after a failure and waiting for its restart.
    returns: AtomicBool,
}

struct Running {
    member: Option<Member>,
    /// `None` if the app has no actors.
    host: Option<Arc<Host>>,
    task_runtime: Arc<TaskRuntime>,
    control: Threads,
    tasks: Threads,
}

/// A tokio runtime that can be dropped in an async context.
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

/// A handle to a running node, which may stop at any time.
#[derive(Clone)]
pub(super) struct Access {
    pub name: String,
    pub handle: MemberHandle,
    on: Handle,
}

impl Access {
    /// Runs `work` on the node's runtime. Returns `None` if the node stops first.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        match Spawned(self.on.spawn(work)).wait().await {
            Ok(done) => Some(done),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => None,
        }
    }

    /// Returns whether the node is a server that has a leader and applies its log.
    pub fn is_usable(&self) -> bool {
        self.usable().is_some_and(|usable| usable.get())
    }

    /// Resolves when [`Access::is_usable`] is false.
    pub async fn unusable(&self) {
        if let Some(mut usable) = self.usable() {
            usable.becomes(false).await;
        }
    }

    fn usable(&self) -> Option<Usable> {
        Some(Usable::new(self.handle.leases(), &self.handle.server()?.store))
    }

    /// Returns the Raft term if the node is the leader.
    pub fn leads(&self) -> Option<u64> {
        let office = self.handle.server()?.store.leadership().borrow().clone();
        office.is_self.then_some(office.term)
    }
}

/// A task that is aborted on drop.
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
            actors: Actors::default(),
            dir,
            cluster: cluster.cluster.clone(),
            network: cluster.network,
            settings: settings.clone(),
            turn: Arc::default(),
            running: Mutex::new(None),
            unplugged: Arc::default(),
            crashed: watch::Sender::default(),
            returns: AtomicBool::new(false),
        }
    }

    /// Returns whether the node has joined the cluster before.
    pub fn is_known(&self) -> bool {
        matches!(self.dir.load(&self.name), Ok(Some(_)))
    }

    /// Starts the node, and returns once it has joined the cluster and is serving.
    pub async fn start(&self, join: Option<JoinToken>) -> Result<(), ClusterError> {
        let _turn = self.turn.lock().await;
        if self.running.lock().is_some() {
            return Err(ClusterError::Running(self.name.clone()));
        }

        let is_unplugged = self.unplugged.lock().is_some();
        if is_unplugged && let Some(end) = self.ending(End::Kill) {
            let _ = phalanx_sys::spawn_blocking(end).await;
        }
        self.start_in_turn(join).await
    }

    async fn start_in_turn(&self, join: Option<JoinToken>) -> Result<(), ClusterError> {
        let failed = |why: String| ClusterError::Start { node: self.name.clone(), why };
        let threads = |name| Threads::start(name).map_err(|e| failed(format!("cannot start its threads: {e}")));
        let (control, on) = threads(self.name.clone())?;
        let (tasks, tasks_on) = threads(format!("{}-tasks", self.name))?;
        let task_runtime = self.settings.tasks(tasks_on.clone(), &self.actors);

        let role = if self.server { TokenRole::Server } else { TokenRole::Agent };
        let runtimes = self.settings.runtimes(task_runtime.clone());
        let containers = runtimes.map_or(Containers::Own(DefaultRuntime::Process), Containers::Given);
        let mut config = MemberConfig::new(self.name.clone(), self.dir.clone(), role, containers);
        config.join = join;
        config.cluster = self.cluster.clone();
        config.network = self.network;
        config.profiles = self.settings.profiles();

        let start = |config| {
            let starting = Spawned(on.spawn(Member::start(config)));
            async {
                let started = tokio::time::timeout(START_TIMEOUT, starting.wait()).await;
                let started = started.map_err(|_| failed(format!("timed out after {} s", START_TIMEOUT.as_secs())))?;
                started.map_err(|e| failed(in_one_line(&e)))
            }
        };
        let mut started = start(config.clone()).await?;
        if let Err(MemberError::Listen { .. }) = &started
            && self.forget_ports()
        {
            // Another process took the port while the node was down. The node announces its new address.
            started = start(config).await?;
        }
        let member = started.map_err(|e| failed(in_one_line(&e)))?;
        let (settings, actors, runtime) = (self.settings.clone(), self.actors.clone(), task_runtime.clone());
        let installing = Spawned(on.spawn(async move {
            let host = async {
                let leader = app::connect(&member, &runtime).await?;
                if !settings.app.needs_host() {
                    return Ok(None);
                }
                settings
                    .app
                    .start_host(&member, leader, actors, settings.actor_limits.clone(), tasks_on)
                    .await
                    .map(Some)
            };
            let host: Result<_, MemberError> = host.await;
            match host {
                Ok(host) => Ok((member, host)),
                Err(error) => {
                    member.abort().await;
                    Err(in_one_line(&error))
                }
            }
        }));
        let (member, host) = installing.wait().await.map_err(|e| failed(in_one_line(&e)))?.map_err(failed)?;
        let (boot, failure, crashed) = (member.handle().me().incarnation, member.failure(), self.crashed.clone());
        on.spawn(async move { crashed.send_replace((boot, failure.await.to_string())) });
        *self.running.lock() = Some(Running { member: Some(member), host, task_runtime, control, tasks });
        self.returns.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Resets the recorded ports, so that the next start picks new ones. Returns false if that fails.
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

    /// Stops a failed node. Returns false if it has been stopped or restarted since the failure.
    async fn end_crashed(&self, boot: u64, reason: String, failures: &broadcast::Sender<NodeFailure>) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        let now = self.access().map(|access| access.handle.me().incarnation);
        if now != Some(boot) {
            return false;
        }
        tracing::error!(node = self.name, reason, "restarting a node that has given up");
        // The program need not subscribe.
        let _ = failures.send(NodeFailure { node: self.name.clone(), reason });
        self.end_in_turn(turn, End::Crash).await
    }

    /// Restarts a failed node, unless the program has started or stopped it in the meantime. Returns false to be
    /// retried.
    async fn start_again(&self) -> bool {
        let _turn = self.turn.lock().await;
        if !self.returns.load(Ordering::SeqCst) {
            return true;
        }
        let started = self.start_in_turn(None).await;
        if let Err(error) = &started {
            tracing::error!("{error}; retrying");
        }
        started.is_ok()
    }

    /// Stops the node and waits until it is gone. Returns false if it was neither running nor waiting for a restart.
    pub async fn end(&self, how: End) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        self.end_in_turn(turn, how).await
    }

    /// Like [`Node::end`], and leaves proof for the cluster that the node's pods are dead.
    pub async fn end_with_proof(&self, how: End) -> bool {
        let (turn, dir) = (self.turn.clone().lock_owned().await, self.dir.clone());
        self.end_then(turn, how, move || dir.mark_killed()).await
    }

    /// Freezes the node's tasks and processes until its next start or end, and kills the rest. Returns false if it was
    /// not running.
    pub async fn unplug(&self) -> bool {
        let turn = self.turn.clone().lock_owned().await;
        let Some(mut running) = self.running.lock().take() else { return false };
        let unplugged = self.unplugged.clone();
        let dir = self.settings.has_processes().then(|| self.dir.0.clone());

        let ended = phalanx_sys::spawn_blocking(move || {
            *unplugged.lock() = running.tasks.0.take().map(Frozen::new);
            running.end(End::Kill);
            if let Some(dir) = dir {
                freeze_node(None, &dir);
                // This machine still answers the leader's probes. The node's next start removes the file.
                if let Err(error) = std::fs::write(NodeDir(dir).unplugged_file(), "") {
                    tracing::warn!(%error, "cannot mark a node as unplugged; replacing its processes may be delayed");
                }
            }
            drop(turn);
        });
        let _ = ended.await;
        true
    }

    async fn end_in_turn(&self, turn: OwnedMutexGuard<()>, how: End) -> bool {
        self.end_then(turn, how, || ()).await
    }

    async fn end_then(&self, turn: OwnedMutexGuard<()>, how: End, then: impl FnOnce() + Send + 'static) -> bool {
        let Some(end) = self.ending(how) else { return false };
        // Joining threads blocks. The blocking task keeps the lock even if the caller is canceled.
        let ended = phalanx_sys::spawn_blocking(move || {
            end();
            then();
            drop(turn);
        });
        let _ = ended.await;
        true
    }

    /// Kills the node. Blocks.
    pub fn kill_blocking(&self) {
        if let Some(end) = self.ending(End::Kill) {
            end();
        }
    }

    /// Returns a blocking closure that stops the node, or `None` if there is nothing to stop.
    fn ending(&self, how: End) -> Option<Box<dyn FnOnce() + Send>> {
        let returned = self.returns.swap(how == End::Crash, Ordering::SeqCst);
        let running = self.running.lock().take();
        let unplugged = self.unplugged.lock().take();
        if running.is_none() && unplugged.is_none() && !returned {
            return None;
        }
        let containers = self.containers().filter(|_| how != End::Crash);
        Some(Box::new(move || {
            if let Some(running) = running {
                running.end(how);
            }
            if let Some(tasks) = unplugged {
                tasks.end();
            }
            // Includes the containers that a failed node left for its next start.
            if let Some(containers) = containers {
                kill_node_processes(&containers);
            }
        }))
    }

    /// Returns whether the node is neither running, unplugged nor waiting for a restart.
    pub fn is_down(&self) -> bool {
        self.running.lock().is_none() && self.unplugged.lock().is_none() && !self.returns.load(Ordering::SeqCst)
    }

    /// Returns the directory of the node's process containers, if they are enabled.
    fn containers(&self) -> Option<PathBuf> {
        self.settings.has_processes().then(|| Layout::new(self.dir.agent()).containers())
    }

    pub fn access(&self) -> Option<Access> {
        let running = self.running.lock();
        let running = running.as_ref()?;
        let on = running.control.0.as_ref()?.handle().clone();
        Some(Access { name: self.name.clone(), handle: running.member.as_ref()?.handle(), on })
    }

    /// Returns the host of the app's actors, if the node is running and there are any.
    pub fn host(&self) -> Option<Arc<Host>> {
        self.running.lock().as_ref()?.host.clone()
    }

    /// Returns the node's actors, if it is running.
    pub fn tree(&self) -> Option<Vec<ActorInfo>> {
        Some(self.running.lock().as_ref()?.member.as_ref()?.system().tree())
    }

    /// Partitions the node from all others, or heals the partition.
    pub fn cut(&self, cut: bool) -> Result<(), ClusterError> {
        let access = self.access().ok_or_else(|| ClusterError::NotRunning(self.name.clone()))?;
        let faults = access.handle.transport().faults();
        match cut {
            true => faults.cut(Target::All, Direction::Both),
            false => faults.heal(Target::All),
        }
        Ok(())
    }
}

impl Running {
    /// Stops everything except the node's container processes. Blocks.
    fn end(mut self, how: End) {
        let (control, tasks) = (self.control.0.take(), self.tasks.0.take());
        if let (Some(runtime), Some(member)) = (&control, self.member.take()) {
            let (task_runtime, host) = (&self.task_runtime, self.host.take());
            runtime.block_on(async {
                if let Some(host) = host {
                    match how {
                        // First, so that a killed node cannot release its shards.
                        End::Kill => member.handle().transport().abort(),
                        End::Stop | End::Crash => _ = tokio::time::timeout(KILL_TIMEOUT, host.shutdown()).await,
                    }
                    host.kill();
                }
                let done = match how {
                    End::Kill => tokio::time::timeout(KILL_TIMEOUT, member.abort()).await,
                    End::Stop => tokio::time::timeout(STOP_TIMEOUT, member.stop(true)).await,
                    End::Crash => {
                        member.leave();
                        tokio::time::timeout(STOP_TIMEOUT, member.stop(false)).await
                    }
                };
                if done.is_err() {
                    tracing::warn!("a node did not stop in time; shutting down its runtimes");
                }
                match how {
                    End::Kill => task_runtime.kill(),
                    End::Stop | End::Crash => task_runtime.shutdown(TASK_GRACE).await,
                }
            });
        }
        for runtime in [tasks, control].into_iter().flatten() {
            runtime.shutdown_timeout(THREADS_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests;
