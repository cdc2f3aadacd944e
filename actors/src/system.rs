//! The actor system: the arbiters, the registry and the top-level supervisors of one node.
//!
//! A system is not a global, so one process can run many.

use crate::actor::Actor;
use crate::any::AnyRef;
use crate::arbiter::{self, Arbiter, Heartbeat};
use crate::core::intensity::Intensity;
use crate::decisions::Decisions;
use crate::error::{BuildError, StartError};
use crate::exit::Exit;
use crate::groups::Groups;
use crate::inspect::{ActorInfo, ArbiterInfo, Current, TREE_EVENTS, TreeEvent, ms};
use crate::observe::{self, Observer};
use crate::panic::{drop_guarded, install_hook, take_drop_panic};
use crate::pid::Pid;
use crate::refs::{Inbox, Named, Ref};
use crate::registry::Registry;
use crate::schedule::Schedule;
use crate::shell::{ExitGuard, Report, Reporter};
use crate::spec::{Mailbox, Placement, SupervisorSpec};
use crate::supervisor::{SupervisorRef, launch};
use crate::watchdog::Watchdog;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{broadcast, oneshot};
use tokio::time::Instant;

/// The actors of one node. Clones refer to the same system. Its threads stop when the handle from [`System::builder`]
/// and all its clones are dropped.
///
/// ```
/// use phalanx_actors::*;
/// # struct Lamp;
/// # impl Actor for Lamp {}
/// # struct Toggle;
/// # impl Message for Toggle { type Reply = (); }
/// # impl Handler<Toggle> for Lamp {
/// #     fn handle(&mut self, _: Toggle, _: &mut Ctx<Self>) -> Reply<()> {
/// #         panic!("burned out")
/// #     }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let system = System::builder("node").arbiters(2).build()?; // two threads for its actors
/// let mut events = system.subscribe();
/// let room = SupervisorSpec::new("room", Strategy::OneForOne).child(ChildSpec::actor("lamp", || Lamp));
/// system.start(room).await?;
///
/// // A `Named` follows restarts. A `Ref` and a `Pid` refer to one incarnation.
/// let lamp: Named<Lamp> = system.named("room/lamp");
/// let first: Ref<Lamp> = system.lookup("room/lamp").ok_or("no lamp")?;
/// let pid: Pid = first.pid();
/// lamp.tell(Toggle)?; // it panics, and is restarted
/// assert!(matches!(pid.exited().await, Exit::Panic { message, .. } if message == "burned out"));
///
/// let mut seen = Vec::new();
/// while seen.len() < 4 {
///     seen.push(match events.recv().await? {
///         TreeEvent::Started { path, .. } => format!("{path} started"),
///         TreeEvent::Exited { path, .. } => format!("{path} exited"),
///         TreeEvent::Restarting { path, in_ms, .. } => format!("{path} restarts in {in_ms} ms"), // with a backoff
///         TreeEvent::Stopped { path } => format!("{path} stopped"),
///         TreeEvent::Stuck { path, doing, .. } => format!("{path} is stuck in {doing}"),
///     });
/// }
/// assert_eq!(seen, ["room/lamp started", "room started", "room/lamp exited", "room/lamp started"]);
/// assert_ne!(system.whereis("room/lamp"), Some(pid));
/// assert!(first.tell(Toggle).is_err()); // that incarnation is gone
/// let info = system.tree().into_iter().find(|info| info.path == "room/lamp").ok_or("no lamp")?;
/// assert_eq!((info.state, info.restarts), (State::Running, 1));
/// system.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct System {
    pub(crate) inner: Arc<Inner>,
    /// `None` in handles that actors hold, to avoid a reference cycle.
    _owner: Option<Arc<Owner>>,
}

pub(crate) struct Inner {
    name: String,
    pub(crate) registry: Registry,
    pub(crate) decisions: Decisions,
    /// An abandoned thread is replaced in its slot.
    arbiters: RwLock<Vec<Arc<Arbiter>>>,
    /// There are no threads: everything runs on the `LocalSet` that the system was built in.
    local: bool,
    pub(crate) watchdog: Option<Watchdog>,
    pub(crate) tolerates_io_wait: bool,
    next_arbiter: AtomicUsize,
    next_pid: AtomicU64,
    /// Created for the first subscriber, so that events cost nothing until then.
    events: OnceLock<broadcast::Sender<TreeEvent>>,
    /// In start order.
    tops: Mutex<Vec<Top>>,
    /// No more top-level supervisors may be started.
    down: AtomicBool,
    killed: AtomicBool,
    groups: Arc<Groups>,
    /// Only in simulations.
    pub(crate) schedule: Option<Arc<Schedule>>,
}

/// A top-level supervisor. It is restarted only if its thread was abandoned.
struct Top {
    pid: Pid,
    /// The spec for a restart, or `None` without a watchdog. It may hold user resources, which must be released when
    /// the system stops.
    again: Option<SupervisorSpec>,
    restarts: Intensity,
    since: Instant,
    /// Whether the caller of `start` has seen the start succeed.
    up: bool,
}

/// A top-level supervisor that will be restarted.
pub(crate) struct TopRestart {
    pid: Pid,
    spec: SupervisorSpec,
    exit: ExitGuard,
    started: oneshot::Receiver<()>,
}

struct Owner(Arc<Inner>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// Configures a new [`System`].
pub struct SystemBuilder {
    name: String,
    arbiters: usize,
    local: bool,
    schedule: Option<Arc<Schedule>>,
    watchdog: Option<Duration>,
    tolerates_io_wait: bool,
    /// Tests drive the watchdog manually.
    watched_by_hand: bool,
}

impl SystemBuilder {
    /// Sets the number of threads that run actors. The default and the minimum are 1.
    pub fn arbiters(mut self, threads: usize) -> Self {
        self.arbiters = threads.max(1);
        self
    }

    /// Runs everything on the tokio `LocalSet` that `build` is called in. This uses no threads and allows simulated
    /// time.
    pub fn local(mut self) -> Self {
        self.local = true;
        self
    }

    /// Like [`SystemBuilder::local`], but schedules ready actors in a pseudo-random order determined by `seed`. This
    /// finds races in tests, at some cost in speed. `testkit::simulate` also sets up the clock and the
    /// `LocalSet`.
    pub fn seed(self, seed: u64) -> Self {
        self.schedule(Arc::new(Schedule::new(seed)))
    }

    pub(crate) fn schedule(mut self, schedule: Arc<Schedule>) -> Self {
        self.schedule = Some(schedule);
        self.local()
    }

    /// Enables a watchdog that detects actors that block their thread for longer than `limit`.
    ///
    /// A stuck actor and its current message are reported in the log, in [`TreeEvent::Stuck`] and in
    /// [`ActorInfo::stuck`]. The thread is abandoned: all its actors exit with [`Exit::ArbiterStuck`], and their
    /// supervisors restart them on a new thread according to their specifications. The system itself restarts a
    /// top-level supervisor, within that supervisor's restart intensity. The old thread runs nothing but the stuck
    /// code.
    ///
    /// The watchdog is off by default, because only the application knows how long a handler may take, and whether a
    /// replacement may run while the old incarnation is still inside its handler (Rust cannot kill a thread). Choose a
    /// limit far above the slowest handler; 10 s is a good start.
    ///
    /// It costs one thread, which checks eight times per `limit`, and a few nanoseconds per turn. Local mode has no
    /// watchdog thread; use [`crate::Watch`] from another thread instead.
    /// ```
    /// use phalanx_actors::*;
    /// use std::sync::mpsc::{Receiver, channel};
    /// use std::time::Duration;
    /// struct Worker;
    /// impl Actor for Worker {}
    /// struct Job(Receiver<()>);
    /// messages!(Job => ());
    /// impl Handler<Job> for Worker {
    ///     fn handle(&mut self, job: Job, _: &mut Ctx<Self>) -> Reply<()> {
    ///         let _ = job.0.recv(); // blocks the thread
    ///         ().into()
    ///     }
    /// }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let system = System::builder("node").watchdog(Duration::from_millis(500)).build()?;
    /// let top = SupervisorSpec::new("top", Strategy::OneForOne).child(ChildSpec::actor("worker", || Worker));
    /// system.start(top).await?;
    /// let worker = system.lookup::<Worker>("top/worker").ok_or("no worker")?;
    /// let (free, job) = channel();
    /// assert!(worker.ask(Job(job)).await.is_err());
    /// assert!(matches!(worker.pid().exited().await, Exit::ArbiterStuck { doing, .. } if doing.ends_with("::Job")));
    /// while system.whereis("top/worker").is_none() {
    ///     tokio::time::sleep(Duration::from_millis(1)).await; // it restarts on a new thread
    /// }
    /// drop(free); // lets the old thread exit
    /// system.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn watchdog(mut self, limit: Duration) -> Self {
        self.watchdog = Some(limit);
        self
    }

    /// Makes the [watchdog](SystemBuilder::watchdog) ignore a thread that waits for a disk (uninterruptible sleep; Linux only). The actor is
    /// healthy in that case, and its replacement would wait for the same disk.
    pub fn tolerate_io_wait(mut self) -> Self {
        self.tolerates_io_wait = true;
        self
    }

    #[cfg(test)]
    pub(crate) fn watched_by_hand(mut self) -> Self {
        self.watched_by_hand = true;
        self
    }

    /// Builds the system and starts its threads.
    ///
    /// The first call in a process installs a panic hook, which is the crate's only process-wide state. The hook does
    /// not print panics in supervised code, because the supervisor logs them as exits with their source location. It
    /// passes all other panics to the previous hook. If you later install a hook that does not call this one,
    /// supervised panics are printed and their exit reasons have no location.
    pub fn build(self) -> Result<System, BuildError> {
        install_hook();
        let watchdog = self.watchdog.filter(|_| !self.local).map(Watchdog::new);
        let arbiters = if self.local {
            // tokio panics outside a `LocalSet`. Turn that into a descriptive error.
            let local = || Arbiter::local(self.schedule.clone());
            vec![crate::panic::guarded(local).map_err(|_| BuildError::NoLocalSet)?]
        } else {
            (0..self.arbiters)
                .map(|i| Arbiter::thread(format!("{}-actors-{i}", self.name), watchdog.is_some()))
                .collect::<Result<_, _>>()?
        };
        let inner = Arc::new(Inner {
            name: self.name,
            registry: Registry::default(),
            arbiters: RwLock::new(arbiters),
            local: self.local,
            watchdog,
            tolerates_io_wait: self.tolerates_io_wait,
            next_arbiter: AtomicUsize::new(0),
            next_pid: AtomicU64::new(1),
            decisions: Decisions::default(),
            events: OnceLock::new(),
            tops: Mutex::default(),
            down: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            groups: Arc::default(),
            schedule: self.schedule,
        });
        let owner = Arc::new(Owner(inner.clone()));
        if !self.watched_by_hand {
            Watchdog::spawn(&inner)?;
        }
        Ok(System { inner, _owner: Some(owner) })
    }
}

impl System {
    /// Returns a builder for a system with this node name. See [`SystemBuilder::build`] for the panic hook that it
    /// installs.
    pub fn builder(name: impl Into<String>) -> SystemBuilder {
        SystemBuilder {
            name: name.into(),
            arbiters: 1,
            local: false,
            schedule: None,
            watchdog: None,
            tolerates_io_wait: false,
            watched_by_hand: false,
        }
    }

    pub(crate) fn guest(inner: Arc<Inner>) -> Self {
        System { inner, _owner: None }
    }

    /// Returns the node's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Starts a top-level supervisor at the path `<id>` and waits until all its initial children have started.
    ///
    /// If the supervisor later gives up, the exit is logged and can be observed through [`SupervisorRef::pid`]. A
    /// top-level supervisor is not restarted, unless its thread was abandoned (see [`SystemBuilder::watchdog`]).
    pub async fn start(&self, spec: SupervisorSpec) -> Result<SupervisorRef, StartError> {
        if self.inner.down.load(SeqCst) {
            return Err(StartError::SystemDown);
        }
        let path: Arc<str> = spec.id().into();
        if self.inner.registry.find(&path).is_some() {
            return Err(StartError::AlreadyRunning(path.to_string()));
        }
        let pid = self.inner.pid(path, Mailbox::NONE);
        let (reporter, started) = up();
        {
            let mut tops = self.inner.tops.lock();
            // Check again under the lock that a shutdown takes to find the supervisors to stop.
            if self.inner.down.load(SeqCst) {
                return Err(StartError::SystemDown);
            }
            tops.retain(|top| top.pid.is_alive());
            let restarts = Intensity::new(spec.intensity);
            let again = self.inner.watchdog.is_some().then(|| spec.clone());
            tops.push(Top { pid: pid.clone(), again, restarts, since: Instant::now(), up: false });
        }
        let exit = ExitGuard::new(pid.clone(), self.inner.clone(), reporter).rootless();
        let (inner, own) = (self.inner.clone(), pid.clone());
        let (give, take) = oneshot::channel();
        self.inner.arbiter(Placement::Spread).run(move || {
            let _ = give.send(launch(spec, own, inner, exit, false));
        });
        let Ok(supervisor) = take.await else {
            // The thread was abandoned before it ran the start.
            let down = self.inner.down.load(SeqCst);
            return Err(if down { StartError::SystemDown } else { StartError::Failed(pid.exited().await) });
        };
        if started.await.is_ok() && self.inner.top_is_up(&pid) {
            return Ok(supervisor);
        }
        Err(StartError::Failed(pid.exited().await))
    }

    /// Returns the pid of the process that is running at a path.
    pub fn whereis(&self, path: &str) -> Option<Pid> {
        self.inner.registry.find(path)
    }

    /// Returns a reference to the actor that is running at a path, if it has type `A`.
    pub fn lookup<A: Actor>(&self, path: &str) -> Option<Ref<A>> {
        self.inner.lookup(path)
    }

    /// Returns a type-erased reference to the actor or supervisor that is running at a path.
    pub fn find(&self, path: &str) -> Option<AnyRef> {
        self.inner.registry.found(path).map(|(pid, inbox)| AnyRef::new(pid, inbox))
    }

    /// Returns a handle that does not keep the system alive, for use by its own actors and by related components.
    pub fn guest_handle(&self) -> System {
        System::guest(self.inner.clone())
    }

    /// Returns the supervisor that is running at a path. An actor can use this to reach a sibling dynamic supervisor.
    pub fn supervisor(&self, path: &str) -> Option<SupervisorRef> {
        let handle = self.inner.registry.inbox(path)?.downcast::<SupervisorRef>().ok()?;
        Some(SupervisorRef::clone(&handle))
    }

    /// Returns a reference that resolves the path on each use, and so follows restarts.
    pub fn named<A: Actor>(&self, path: &str) -> Named<A> {
        Named::new(path, self.inner.clone())
    }

    /// Returns a snapshot of all actors and supervisors, sorted by path.
    pub fn tree(&self) -> Vec<ActorInfo> {
        let watchdog = self.inner.watchdog.as_ref();
        let running = self.inner.arbiters().into_iter().enumerate().filter_map(|(slot, arbiter)| {
            let (turn, running) = arbiter.heartbeat.snapshot();
            Some((running?, watchdog.map_or(0, |watchdog| ms(watchdog.busy(slot, turn)))))
        });
        let mut tree = self.inner.registry.tree(&running.collect::<Vec<_>>());
        for (path, stuck) in self.stuck() {
            if let Some(row) = tree.iter_mut().find(|row| row.path == path) {
                row.stuck = Some(stuck);
            }
        }
        tree
    }

    /// Returns the path and activity of each actor that is still stuck on a thread that the
    /// [watchdog](SystemBuilder::watchdog) has abandoned.
    pub fn stuck(&self) -> Vec<(String, Current)> {
        self.inner.watchdog.as_ref().map(Watchdog::stuck).unwrap_or_default()
    }

    /// Returns a snapshot of the arbiters. If two snapshots show the same odd turn count, one actor held that thread
    /// the whole time.
    pub fn arbiters(&self) -> Vec<ArbiterInfo> {
        let describe = |arbiter: &Arc<Arbiter>| {
            let (turns, running) = arbiter.heartbeat.snapshot();
            ArbiterInfo { alive: arbiter.is_alive(), turns, running }
        };
        self.inner.arbiters().iter().map(describe).collect()
    }

    pub(crate) fn all_groups(&self) -> &Arc<Groups> {
        &self.inner.groups
    }

    /// Subscribes to future changes of the tree.
    pub fn subscribe(&self) -> broadcast::Receiver<TreeEvent> {
        self.inner.events.get_or_init(|| broadcast::Sender::new(TREE_EVENTS)).subscribe()
    }

    /// Measures the queues and handlers of all actors until the returned [`Observer`] is dropped. This fills in
    /// [`ActorInfo::queue_oldest_ms`] and [`ActorInfo::by_message`].
    /// ```
    /// use phalanx_actors::testkit::simulate;
    /// use phalanx_actors::*;
    /// struct Lamp;
    /// impl Actor for Lamp {}
    /// struct Toggle;
    /// messages!(Toggle => ());
    /// impl Handler<Toggle> for Lamp {
    ///     fn handle(&mut self, _: Toggle, _: &mut Ctx<Self>) -> Reply<()> {
    ///         ().into()
    ///     }
    /// }
    /// simulate(0, |sim| async move {
    ///     let room = SupervisorSpec::new("room", Strategy::OneForOne).child(ChildSpec::actor("lamp", || Lamp));
    ///     sim.system().start(room).await.unwrap();
    ///     let lamp = sim.system().lookup::<Lamp>("room/lamp").unwrap();
    ///     let observer = sim.system().observe();
    ///     lamp.tell(Toggle).unwrap();
    ///     let row = |tree: Vec<ActorInfo>| tree.into_iter().find(|row| row.path == "room/lamp").unwrap();
    ///     let waiting = row(observer.tree());
    ///     assert_eq!((waiting.queue_len, waiting.queue_oldest_ms), (1, Some(0)));
    ///     sim.settle().await;
    ///     let handled = row(observer.tree());
    ///     assert!(handled.by_message[0].name.ends_with("::Toggle") && handled.by_message[0].count == 1);
    ///     // The same statistics per actor type, for the installed `metrics` recorder.
    ///     metrics::with_local_recorder(&metrics::NoopRecorder, || sim.system().record_metrics());
    ///     drop(observer);
    ///     assert!(row(sim.system().tree()).by_message.is_empty());
    /// });
    /// ```
    pub fn observe(&self) -> Observer {
        Observer::new(self.inner.clone())
    }

    /// Records the system's metrics with the recorder of the `metrics` crate.
    ///
    /// Nothing is recorded unless you call this, so call it before each scrape. It costs about as much as
    /// [`System::tree`]. Every metric has the prefix `phalanx_actors_` and the labels `system` and `type` (the actor
    /// type).
    ///
    /// | Name | Kind | Meaning |
    /// |---|---|---|
    /// | `running` | gauge | live incarnations |
    /// | `messages_total` | counter | messages handled |
    /// | `restarts_total` | counter | restarts by supervisors |
    /// | `exits_total` | counter | exits, by `reason` |
    /// | `queued_messages` | gauge | total queued messages |
    /// | `queue_length` | histogram | queued messages per actor |
    /// | `queue_oldest_seconds` | gauge | age of the oldest queued message, while observed |
    /// | `handled_total` | counter | messages handled by `message`, while observed |
    /// | `busy_microseconds_total` | counter | time in handlers by `message`, while observed |
    /// | `waited_microseconds_total` | counter | time in mailboxes by `message`, while observed |
    pub fn record_metrics(&self) {
        observe::record(&self.inner.name, &self.inner.registry);
    }

    /// Stops the top-level supervisors in reverse start order, then the threads. It is safe to call more than once and
    /// to cancel; every call waits for whatever is still running.
    ///
    /// A handler that blocks its thread delays the shutdown until it returns, regardless of
    /// [`Shutdown`](crate::Shutdown), because a thread cannot be killed. A [watchdog](SystemBuilder::watchdog) avoids
    /// this by abandoning the thread. [`System::kill`] waits only briefly for a blocked thread.
    pub async fn shutdown(&self) {
        self.inner.down.store(true, SeqCst);
        // A supervisor stays in the list until it has exited, so that concurrent calls wait for it too.
        while let Some(pid) = self.inner.last_top() {
            pid.stop(Exit::Shutdown);
            pid.exited().await;
            self.inner.forget_top(&pid);
        }
        if let Some(watchdog) = &self.inner.watchdog {
            watchdog.stop();
        }
        let mut arbiters = self.inner.arbiters();
        for arbiter in &arbiters {
            arbiter.stop();
        }
        // In simulated time, no other thread may influence the order of events.
        arbiters.retain(|arbiter| arbiter.has_thread());
        if arbiters.is_empty() {
            return;
        }
        // Joining blocks, and the caller may share its thread with other tasks.
        let _ = tokio::task::spawn_blocking(move || arbiters.iter().for_each(|arbiter| arbiter.join())).await;
    }

    /// Kills everything immediately, as if the OS process had died. No `stopping` callback runs.
    pub fn kill(&self) {
        self.inner.kill();
        for arbiter in self.inner.arbiters() {
            arbiter.join();
        }
    }
}

impl Inner {
    pub(crate) fn pid(&self, path: Arc<str>, mailbox: Mailbox) -> Pid {
        self.child_pid(path, mailbox, Reporter::None)
    }

    pub(crate) fn child_pid(&self, path: Arc<str>, mailbox: Mailbox, reporter: Reporter) -> Pid {
        let pid = Pid::with_reporter(self.next_pid.fetch_add(1, Relaxed), path, mailbox, reporter);
        if self.watchdog.is_some() {
            pid.watch();
        }
        pid
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn arbiters(&self) -> Vec<Arc<Arbiter>> {
        self.arbiters.read().clone()
    }

    /// Replaces an abandoned thread with a new one.
    pub(crate) fn replace_arbiter(&self, slot: usize) -> Result<(), BuildError> {
        let fresh = Arbiter::thread(format!("{}-actors-{slot}", self.name), true)?;
        self.arbiters.write()[slot] = fresh.clone();
        // A concurrent kill may have stopped only the threads that existed before.
        if self.killed() {
            fresh.stop();
        }
        Ok(())
    }

    fn last_top(&self) -> Option<Pid> {
        self.tops.lock().last().map(|top| top.pid.clone())
    }

    fn forget_top(&self, pid: &Pid) {
        let mut tops = self.tops.lock();
        let top = tops.iter().position(|top| top.pid == *pid).map(|at| tops.remove(at));
        // Release the lock first, because dropping a spec runs user code.
        drop(tops);
        drop_guarded(top);
        // No actor is responsible for a `Drop` panic here, so discard it.
        take_drop_panic();
    }

    /// Records that `start` has seen a top-level supervisor start. Returns false if its thread was abandoned first.
    fn top_is_up(&self, pid: &Pid) -> bool {
        let mut tops = self.tops.lock();
        let top = tops.iter_mut().find(|top| top.pid == *pid).filter(|_| !pid.claimed());
        top.map(|top| top.up = true).is_some()
    }

    /// Returns the top-level supervisors among `victims` that will be restarted, in their original start order. The
    /// others are gone for good.
    pub(crate) fn restarts_of(self: &Arc<Self>, victims: &[Pid]) -> Vec<TopRestart> {
        let mut again = Vec::new();
        // During a shutdown nothing is restarted, and `shutdown` waits for the listed supervisors to exit.
        if self.down.load(SeqCst) {
            return again;
        }
        for top in self.tops.lock().iter_mut().filter(|top| top.up && victims.contains(&top.pid)) {
            let Some(spec) = top.again.clone() else { continue };
            if !top.restarts.allow(top.since.elapsed()) {
                tracing::error!(path = top.pid.path(), "supervisor not restarted: too many restarts");
                continue;
            }
            // Keep its node in the tree, which counts the restart.
            top.pid.set_rootless(false);
            let (reporter, started) = up();
            top.pid = self.pid(top.pid.arc_path().clone(), Mailbox::NONE);
            let exit = ExitGuard::new(top.pid.clone(), self.clone(), reporter).rootless();
            again.push(TopRestart { pid: top.pid.clone(), spec, exit, started });
        }
        again
    }

    /// Restarts a top-level supervisor and waits until it has started or failed.
    pub(crate) async fn start_again(self: &Arc<Self>, restart: TopRestart, slot: usize) {
        let TopRestart { pid, spec, exit, started } = restart;
        let (inner, own) = (self.clone(), pid.clone());
        self.arbiter(Placement::Arbiter(slot)).run(move || {
            launch(spec, own, inner, exit, true);
        });
        if started.await.is_err() {
            let exit = pid.exited().await;
            tracing::error!(path = pid.path(), %exit, "supervisor failed to restart");
        }
    }

    pub(crate) fn event(&self, event: impl FnOnce() -> TreeEvent) {
        if let Some(events) = self.events.get().filter(|events| events.receiver_count() > 0) {
            // The last subscriber may have gone in the meantime.
            let _ = events.send(event());
        }
    }

    /// Returns whether the system was killed.
    pub(crate) fn killed(&self) -> bool {
        self.killed.load(SeqCst)
    }

    fn kill(&self) {
        self.down.store(true, SeqCst);
        // Set this first, so that nothing is restarted while the rest is killed.
        self.killed.store(true, SeqCst);
        let mut live = self.registry.live();
        // A simulation must not depend on the iteration order of a hash map.
        live.sort_unstable_by_key(Pid::id);
        for pid in live {
            pid.kill();
        }
        if let Some(watchdog) = &self.watchdog {
            watchdog.stop();
        }
        for arbiter in self.arbiters() {
            arbiter.stop();
        }
        // Actors' handles outlive the system and must not keep the specs alive. Drop them outside the lock, because
        // that runs user code.
        let tops = std::mem::take(&mut *self.tops.lock());
        drop_guarded(tops);
    }

    pub(crate) fn lookup<A: Actor>(&self, path: &str) -> Option<Ref<A>> {
        self.registry.inbox(path)?.downcast::<Inbox<A>>().ok().map(Ref::from_inbox)
    }

    /// Returns the heartbeat of the current arbiter.
    pub(crate) fn heartbeat(&self) -> Arc<Heartbeat> {
        // An abandoned thread's heartbeat is no longer in any slot.
        let own = if self.local { None } else { arbiter::heartbeat() };
        own.unwrap_or_else(|| self.arbiters.read()[0].heartbeat.clone())
    }

    pub(crate) fn arbiter(&self, placement: Placement) -> Arc<Arbiter> {
        let arbiters = self.arbiters.read();
        let n = arbiters.len();
        let index = match placement {
            // Use the first arbiter in local mode, or if the caller is not on an arbiter.
            Placement::Inherit => arbiters.iter().position(|arbiter| arbiter.is_current()).unwrap_or(0),
            Placement::Spread => self.next_arbiter.fetch_add(1, Relaxed) % n,
            Placement::Arbiter(i) => i % n,
        };
        // Skip dead arbiters, where every start would fail.
        let alive = (0..n).map(|step| (index + step) % n).find(|i| arbiters[*i].is_alive());
        arbiters[alive.unwrap_or(index)].clone()
    }
}

/// Returns a reporter for a top-level supervisor, and a receiver that resolves when it has started or closes if it
/// fails to.
fn up() -> (Reporter, oneshot::Receiver<()>) {
    let (up, started) = oneshot::channel();
    let mut up = Some(up);
    let reporter = Reporter::new(move |report| {
        if let (Report::Started, Some(up)) = (report, up.take()) {
            let _ = up.send(());
        }
    });
    (reporter, started)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{ChildSpec, Placement, Strategy};
    use std::time::Duration;

    struct Idle;
    impl Actor for Idle {}

    fn spec() -> SupervisorSpec {
        let child = |id: &str, arbiter| ChildSpec::actor(id, || Idle).placement(Placement::Arbiter(arbiter));
        SupervisorSpec::new("s", Strategy::OneForOne).child(child("a", 0)).child(child("b", 1))
    }

    #[tokio::test]
    async fn an_actor_whose_thread_dies_exits_with_arbiter_gone_and_is_restarted_on_another() {
        let system = System::builder("t").arbiters(2).build().expect("system");
        system.start(spec()).await.expect("started");
        let b = system.whereis("s/b").expect("b");
        // Panic outside any actor, where nothing catches it, to kill the runtime itself.
        system.inner.arbiters()[1].run(|| {
            std::panic::resume_unwind(Box::new("dies"));
        });
        assert_eq!(b.exited().await, Exit::ArbiterGone);
        let again = async {
            while system.whereis("s/b").is_none_or(|pid| pid == b) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), again).await.expect("restarted");
        assert!(system.arbiters()[0].alive && !system.arbiters()[1].alive);
        system.shutdown().await;
    }

    #[test]
    fn a_heartbeat_names_the_actor_running_on_the_thread() {
        let heartbeat = Heartbeat::default();
        let (pid, child) = (Pid::new(7, "a".into(), Mailbox::NONE), Pid::new(8, "a/b".into(), Mailbox::NONE));
        assert_eq!(heartbeat.snapshot(), (0, None));
        let outer = heartbeat.enter(&pid);
        assert_eq!(heartbeat.snapshot(), (1, Some(7)));
        let inner = heartbeat.enter(&child);
        assert_eq!(heartbeat.snapshot(), (1, Some(8)));
        heartbeat.leave(inner);
        assert_eq!(heartbeat.snapshot(), (1, Some(7)));
        heartbeat.leave(outer);
        assert_eq!(heartbeat.snapshot(), (2, None));
    }
}
