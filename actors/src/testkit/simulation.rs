//! A simulation: a runtime with a simulated clock, the systems that run in it, and a journal of events.
//!
//! ```text
//!  block_on ─▶ LocalSet (all actors, the test's body) ─▶ nothing is ready ─▶ a task awaits `settle`: wake it
//!     ▲                                                                 └──▶ otherwise: the clock jumps to the next timer
//!     └───────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! The runtime has no I/O driver and no real clock.

use crate::inspect::TreeEvent;
use crate::schedule::Schedule;
use crate::system::System;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::sync::{broadcast, oneshot};
use tokio::task::LocalSet;
use tokio::time::Instant;

/// The environment variable that makes [`explore`] run only the given seed.
pub const SEED_VARIABLE: &str = "PHALANX_SEED";
/// The default time limit of a test body, in simulated seconds. See [`Simulation::limit`].
pub const SIMULATED_LIMIT_S: u64 = 86_400;
/// How many lines a journal keeps. The oldest are dropped first.
pub const JOURNAL_LINES: usize = 10_000;
/// How many journal lines a failure prints.
const FAILURE_LINES: usize = 40;
/// How many times the remaining tasks are polled at the end of a simulation before they are dropped.
const LAST_POLLS: usize = 10_000;
/// The explanation for a failure that its seed does not reproduce.
const OUTSIDE: &str = "the test depends on something outside of the simulation, such as a thread, \
                       the order of a hash map, or `tokio::select!` without `biased`";
/// The schedule id of the test body, which takes turns like an actor. No actor has this id.
const BODY: u64 = u64::MAX;

/// Runs `body` to completion in simulated time, with scheduling determined by `seed`. See [`Simulation::run`].
pub fn simulate<T, F>(seed: u64, body: impl FnOnce(Sim) -> F) -> T
where
    T: 'static,
    F: Future<Output = T> + 'static,
{
    Simulation::new(seed).run(body)
}

/// Runs `body` once per seed. At the first failure, it checks that the seed reproduces the failure, then panics and
/// reports the seed. If [`SEED_VARIABLE`] is set in the environment, only that seed is run.
pub fn explore<F>(seeds: Range<u64>, body: impl Fn(Sim) -> F)
where
    F: Future<Output = ()> + 'static,
{
    if let Ok(seed) = std::env::var(SEED_VARIABLE) {
        let seed = seed.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE} is `{seed}`: set it to a numeric seed"));
        return simulate(seed, body);
    }
    if let Some(failure) = first_failure(seeds, &body) {
        if first_failure(failure.seed..failure.seed.saturating_add(1), &body).as_ref() != Some(&failure) {
            panic!("{failure}\nbut a second run with the same seed had a different result: {OUTSIDE}");
        }
        panic!("{failure}");
    }
}

/// Runs `body` once per seed and returns the first failure, if any.
pub fn first_failure<F>(seeds: Range<u64>, body: impl Fn(Sim) -> F) -> Option<Failure>
where
    F: Future<Output = ()> + 'static,
{
    seeds.into_iter().find_map(|seed| Simulation::new(seed).attempt(&body).err().map(|(failure, _)| failure))
}

/// A simulation that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The panic message.
    pub message: String,
    /// The journal up to the failure. See [`Sim::note`].
    pub journal: Vec<String>,
    /// See [`Sim::fingerprint`].
    pub fingerprint: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} failed: {}", self.seed, self.message)?;
        let skipped = self.journal.len().saturating_sub(FAILURE_LINES);
        if skipped > 0 {
            writeln!(f, "  ({skipped} earlier lines omitted)")?;
        }
        for line in &self.journal[skipped..] {
            writeln!(f, "  {line}")?;
        }
        write!(f, "run it again with {SEED_VARIABLE}={}", self.seed)
    }
}

/// The settings of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    seed: u64,
    limit: Duration,
}

impl Simulation {
    /// Creates a simulation with the default time limit.
    pub fn new(seed: u64) -> Self {
        Simulation { seed, limit: Duration::from_secs(SIMULATED_LIMIT_S) }
    }

    /// Sets how long the body may take in simulated time. A body that waits forever fails at this limit.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Runs `body` to completion, then kills the simulation's systems.
    ///
    /// The body runs on a new runtime without I/O, whose clock advances only when all tasks are idle. If it panics, the
    /// journal is printed and the panic propagates to the caller.
    pub fn run<T, F>(self, body: impl FnOnce(Sim) -> F) -> T
    where
        T: 'static,
        F: Future<Output = T> + 'static,
    {
        self.attempt(body).unwrap_or_else(|(failure, panic)| {
            eprintln!("{failure}");
            resume_unwind(panic)
        })
    }

    fn attempt<T, F>(self, body: impl FnOnce(Sim) -> F) -> Result<T, (Failure, Box<dyn std::any::Any + Send>)>
    where
        T: 'static,
        F: Future<Output = T> + 'static,
    {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("invariant: a runtime without I/O needs no system resources");
        // Enter the runtime to read its clock.
        let _entered = runtime.enter();
        let schedule = Arc::new(Schedule::new(self.seed));
        let world = Rc::new(World {
            seed: self.seed,
            began: Instant::now(),
            schedule: schedule.clone(),
            quiet: RefCell::default(),
            nodes: RefCell::default(),
            journal: Journal::default(),
        });
        let mut local = LocalSet::new();
        let limit = self.limit;
        // Catch panics here, so that the systems are always dropped inside the runtime.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            runtime.block_on(drive(&mut local, &world, async {
                let sim = Sim { system: world.node("sim"), world: world.clone() };
                let body = body(sim);
                let body = async move {
                    let mut body = pin!(body);
                    // The body waits for its turn like an actor.
                    std::future::poll_fn(move |cx| {
                        if schedule.passes(BODY) {
                            cx.waker().wake_by_ref();
                            return Poll::Pending;
                        }
                        body.as_mut().poll(cx)
                    })
                    .await
                };
                tokio::task::spawn_local(tokio::time::timeout(limit, body)).await
            }))
        }));
        let journal = world.journal.lines();
        let fingerprint = world.schedule.fingerprint();
        for node in world.nodes.borrow().iter() {
            node.kill();
        }
        runtime.block_on(drive_out(&mut local));
        drop(local);
        let panic: Box<dyn std::any::Any + Send> = match outcome {
            Ok(Ok(Ok(result))) => return Ok(result),
            Ok(Ok(Err(_))) => Box::new(format!(
                "the test did not finish within {limit:?} of simulated time: it is probably deadlocked"
            )),
            Ok(Err(join)) if join.is_panic() => join.into_panic(),
            Ok(Err(join)) => Box::new(join.to_string()),
            Err(panic) => panic,
        };
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "a panic".into());
        Err((Failure { seed: self.seed, message, journal, fingerprint }, panic))
    }
}

/// A test body's handle to its simulation.
#[derive(Clone)]
pub struct Sim {
    system: System,
    world: Rc<World>,
}

struct World {
    seed: u64,
    began: Instant,
    schedule: Arc<Schedule>,
    /// The tasks waiting for the simulation to become idle. At most one entry per task of the test.
    quiet: RefCell<Vec<oneshot::Sender<()>>>,
    nodes: RefCell<Vec<System>>,
    journal: Journal,
}

impl World {
    fn node(&self, name: &str) -> System {
        let system = System::builder(name)
            .schedule(self.schedule.clone())
            .build()
            .expect("invariant: a simulation runs in a LocalSet");
        self.journal.follow(&system, self.began);
        self.nodes.borrow_mut().push(system.clone());
        system
    }
}

impl Sim {
    /// Returns the simulation's default system.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// Creates another system with the same clock and schedule, to represent another node.
    pub fn node(&self, name: &str) -> System {
        self.world.node(name)
    }

    /// Returns the simulation's seed.
    pub fn seed(&self) -> u64 {
        self.world.seed
    }

    /// Returns a seeded pseudo-random number in `0..bound`, or 0 if `bound` is 0.
    pub fn random(&self, bound: u64) -> u64 {
        self.world.schedule.draw().checked_rem(bound).unwrap_or(0)
    }

    /// Advances the clock by `time`. Every timer that comes due runs in order at its own time, along with the work that
    /// it triggers.
    pub async fn advance(&self, time: Duration) {
        let target = Instant::now() + time;
        tokio::time::sleep_until(target).await;
        self.settle().await;
    }

    /// Runs all ready tasks until everything is waiting for the clock.
    pub async fn settle(&self) {
        let (tx, rx) = oneshot::channel();
        self.world.quiet.borrow_mut().push(tx);
        // The channel closes if the simulation ends first.
        let _ = rx.await;
    }

    /// Returns the simulated time since the start.
    pub fn elapsed(&self) -> Duration {
        self.world.began.elapsed()
    }

    /// Returns the journal: the test's notes, and all starts, exits and restarts in the simulation's systems.
    pub fn journal(&self) -> Journal {
        self.world.journal.clone()
    }

    /// Adds a line to the journal.
    pub fn note(&self, line: impl fmt::Display) {
        self.world.journal.note(line);
    }

    /// Returns a hash of all turns so far and their order. Two runs with the same seed give the same value.
    pub fn fingerprint(&self) -> u64 {
        self.world.schedule.fingerprint()
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sim(seed {}, {:?})", self.world.seed, self.elapsed())
    }
}

/// A timestamped log of a simulation. Clones refer to the same journal, and actors may hold one.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    began: Option<Instant>,
    lines: VecDeque<String>,
    followed: Vec<(String, broadcast::Receiver<TreeEvent>)>,
}

impl Journal {
    /// Adds a line.
    pub fn note(&self, line: impl fmt::Display) {
        let line = line.to_string();
        let mut entries = self.0.lock();
        entries.catch_up();
        entries.push(&line);
    }

    /// Returns all lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        let mut entries = self.0.lock();
        entries.catch_up();
        entries.lines.iter().cloned().collect()
    }

    /// Starts recording the tree events of `system`.
    fn follow(&self, system: &System, began: Instant) {
        let mut news = system.subscribe();
        {
            let mut entries = self.0.lock();
            entries.began = Some(began);
            entries.followed.push((system.name().to_owned(), system.subscribe()));
        }
        let journal = self.clone();
        // Drain in a task, so that each line gets the time of its event even if the journal is read much later.
        tokio::task::spawn_local(async move {
            while !matches!(news.recv().await, Err(broadcast::error::RecvError::Closed)) {
                journal.0.lock().catch_up();
            }
        });
    }
}

impl Entries {
    fn catch_up(&mut self) {
        for at in 0..self.followed.len() {
            loop {
                let (name, events) = &mut self.followed[at];
                let line = match events.try_recv() {
                    Ok(event) => format!("{name}: {}", describe(&event)),
                    Err(broadcast::error::TryRecvError::Lagged(lost)) => format!("{name}: {lost} events lost"),
                    Err(_) => break,
                };
                self.push(&line);
            }
        }
    }

    fn push(&mut self, line: &str) {
        if self.lines.len() == JOURNAL_LINES {
            self.lines.pop_front();
        }
        let at = self.began.map_or(Duration::ZERO, |began| began.elapsed());
        self.lines.push_back(format!("[{:>10.3} s] {line}", at.as_secs_f64()));
    }
}

fn describe(event: &TreeEvent) -> String {
    match event {
        TreeEvent::Started { pid, .. } => format!("{pid} started"),
        TreeEvent::Exited { pid, exit, .. } => format!("{pid} exited: {exit}"),
        TreeEvent::Restarting { path, in_ms, .. } => format!("{path} restarts in {in_ms} ms"),
        TreeEvent::Stopped { path } => format!("{path} stopped"),
        TreeEvent::Stuck { path, doing, .. } => format!("{path} is stuck in {doing}"),
    }
}

// ---- the loop ------------------------------------------------------------------------------------------------------------------

/// A waker that records whether any task of the `LocalSet` was woken.
#[derive(Default)]
struct Stir {
    stirred: AtomicBool,
    outer: AtomicWaker,
}

impl Wake for Stir {
    fn wake(self: Arc<Self>) {
        self.stirred.store(true, SeqCst);
        self.outer.wake();
    }
}

/// Polls `local`, and `main` inside it, until `main` completes. Wakes the callers of `settle` whenever no task is
/// ready.
async fn drive<T>(local: &mut LocalSet, world: &World, main: impl Future<Output = T>) -> T {
    let stir = Arc::<Stir>::default();
    let waker = Waker::from(stir.clone());
    let mut main = pin!(main);
    let mut asked_runtime = false;
    std::future::poll_fn(move |cx| {
        stir.outer.register(cx.waker());
        if stir.stirred.swap(false, SeqCst) {
            asked_runtime = false;
        }
        let mut inner = Context::from_waker(&waker);
        // Run inside the set, so that `main` can spawn on it.
        let mut entered = pin!(local.run_until(main.as_mut()));
        if let Poll::Ready(result) = entered.as_mut().poll(&mut inner) {
            return Poll::Ready(result);
        }
        if stir.stirred.load(SeqCst) {
            return Poll::Pending;
        }
        if !world.quiet.borrow().is_empty() {
            if asked_runtime {
                asked_runtime = false;
                world.quiet.borrow_mut().drain(..).for_each(|waiter| _ = waiter.send(()));
            } else {
                // The runtime wakes tasks that yielded and timers that are due. Waking this task as well keeps it from
                // advancing the clock.
                asked_runtime = true;
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    })
    .await
}

/// Polls the killed tasks until they finish or would have to wait.
async fn drive_out(local: &mut LocalSet) {
    let stir = Arc::<Stir>::default();
    let waker = Waker::from(stir.clone());
    for _ in 0..LAST_POLLS {
        stir.stirred.store(false, SeqCst);
        let done = Pin::new(&mut *local).poll(&mut Context::from_waker(&waker)).is_ready();
        if done || !stir.stirred.load(SeqCst) {
            return;
        }
    }
}
