//! The watchdog. It detects actors that block their thread, abandons that thread, and has all its actors restarted on
//! another.
//!
//! ```text
//!   check ──same turn for the limit──▶ abandon, synchronized with the thread ──▶ a new arbiter takes its slot
//!        ──▶ claim all its processes ──▶ kill their descendants on other threads, and wait for them
//!        ──▶ report the exits, deepest first ──▶ supervisors on other threads, or the system, restart them
//! ```
//! Rust cannot kill a thread, so the stuck code keeps running. Nothing else runs on that thread again, and its actors
//! are dropped there if the code returns. The watchdog itself never runs actor code.
//!
//! [`crate::SystemBuilder::build`] starts it on its own thread, but only on request: an abandoned actor can overlap
//! with its replacement, which actors with exclusive resources must tolerate.

use crate::arbiter::{Arbiter, Heartbeat};
use crate::error::BuildError;
use crate::exit::Exit;
use crate::inspect::{Current, TreeEvent, ms};
use crate::panic::drop_guarded;
use crate::pid::Pid;
use crate::registry::above;
use crate::shell::finish;
use crate::supervisor::SupervisorRef;
use crate::system::{Inner, TopRestart};
use parking_lot::Mutex;
use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The maximum number of abandoned threads that may exist at once, since each uses memory. At this limit, a stuck actor
/// is only logged and continues to block the other actors on its thread.
pub const STUCK_THREADS: usize = 16;
/// The number of checks per time limit.
const CHECKS: u32 = 8;
/// The minimum interval between checks, in milliseconds.
const CHECK_MIN_MS: u64 = 1;

/// Detects stuck arbiters from samples of their turn counts.
///
/// It is pure and reads no clock, so it also works for a system without a watchdog thread: feed it
/// [`crate::System::arbiters`] from another thread.
///
/// An arbiter is stuck if every check within the limit finds it in the same turn. A gap between two checks counts as at
/// most twice [`Watch::interval`], so that a pause of the whole process is not blamed on an actor.
#[derive(Debug)]
pub struct Watch {
    limit: Duration,
    last: Option<Duration>,
    seen: Vec<Seen>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    turn: u64,
    busy: Duration,
    reported: bool,
}

/// An arbiter that has been in one turn for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// The arbiter's index in the sample.
    pub arbiter: usize,
    /// The arbiter's turn count.
    pub turn: u64,
    /// How long the arbiter has been observed in this turn.
    pub busy: Duration,
}

impl Watch {
    /// Creates a detector that allows turns of up to `limit`.
    pub fn new(limit: Duration) -> Self {
        Watch { limit, last: None, seen: Vec::new() }
    }

    /// Returns how often [`Watch::check`] should be called.
    pub fn interval(&self) -> Duration {
        (self.limit / CHECKS).max(Duration::from_millis(CHECK_MIN_MS))
    }

    /// Takes a sample of all arbiters' turn counts (odd during a turn), always in the same order, and returns the stuck
    /// arbiters. Each stuck turn is reported once.
    pub fn check(&mut self, now: Duration, turns: impl IntoIterator<Item = u64>) -> Vec<Overdue> {
        let gap = self.last.map_or(Duration::ZERO, |last| now.saturating_sub(last)).min(self.interval() * 2);
        self.last = Some(now);
        let mut overdue = Vec::new();
        for (arbiter, turn) in turns.into_iter().enumerate() {
            if arbiter == self.seen.len() {
                self.seen.push(Seen::default());
            }
            let seen = &mut self.seen[arbiter];
            if turn % 2 == 0 || turn != seen.turn {
                *seen = Seen { turn, ..Seen::default() };
                continue;
            }
            seen.busy += gap;
            if seen.busy >= self.limit && !std::mem::replace(&mut seen.reported, true) {
                overdue.push(Overdue { arbiter, turn, busy: seen.busy });
            }
        }
        overdue
    }

    /// Resets the state for an arbiter that was replaced.
    pub fn replaced(&mut self, arbiter: usize) {
        if let Some(seen) = self.seen.get_mut(arbiter) {
            *seen = Seen::default();
        }
    }

    /// Returns how long an arbiter has been observed in this turn.
    fn busy(&self, arbiter: usize, turn: u64) -> Duration {
        self.seen.get(arbiter).filter(|seen| seen.turn == turn).map_or(Duration::ZERO, |seen| seen.busy)
    }
}

/// The watchdog of one system.
pub(crate) struct Watchdog {
    watch: Mutex<Watch>,
    stop: watch::Sender<bool>,
    left: Mutex<Vec<Left>>,
}

/// An abandoned thread.
struct Left {
    path: String,
    doing: &'static str,
    since: Instant,
    arbiter: Arc<Arbiter>,
}

impl Watchdog {
    pub(crate) fn new(limit: Duration) -> Self {
        Watchdog { watch: Mutex::new(Watch::new(limit)), stop: watch::Sender::new(false), left: Mutex::default() }
    }

    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Returns how long an arbiter has been observed in this turn.
    pub(crate) fn busy(&self, arbiter: usize, turn: u64) -> Duration {
        self.watch.lock().busy(arbiter, turn)
    }

    /// Returns the path and activity of each actor that is still stuck on an abandoned thread.
    pub(crate) fn stuck(&self) -> Vec<(String, Current)> {
        let mut left = self.left.lock();
        left.retain(|left| !left.arbiter.has_ended());
        let current = |left: &Left| Current { doing: left.doing.to_owned(), for_ms: ms(left.since.elapsed()) };
        left.iter().map(|left| (left.path.clone(), current(left))).collect()
    }

    /// Starts the watchdog thread, which runs until the system stops.
    pub(crate) fn spawn(inner: &Arc<Inner>) -> Result<(), BuildError> {
        let Some(watchdog) = &inner.watchdog else { return Ok(()) };
        let name = format!("{}-watchdog", inner.name());
        let (every, stopped) = (watchdog.watch.lock().interval(), watchdog.stop.subscribe());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .map_err(|source| BuildError::Thread { name: name.clone(), source })?;
        let inner = Arc::downgrade(inner);
        std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || runtime.block_on(run(inner, every, stopped)))
            .map_err(|source| BuildError::Thread { name, source })?;
        Ok(())
    }
}

async fn run(inner: Weak<Inner>, every: Duration, mut stopped: watch::Receiver<bool>) {
    let began = Instant::now();
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // When the set is dropped, its tasks report their remaining exits.
    let mut condemned = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            Some(_) = condemned.join_next() => {}
            _ = ticks.tick() => {
                let Some(inner) = inner.upgrade() else { return };
                for one in look(&inner, began.elapsed()) {
                    condemned.spawn(one.carry_out());
                }
            }
        }
    }
}

/// Performs one check and abandons the stuck threads. The returned values report the exits of their actors.
pub(crate) fn look(inner: &Arc<Inner>, now: Duration) -> Vec<Condemned> {
    let Some(watchdog) = &inner.watchdog else { return Vec::new() };
    let arbiters = inner.arbiters();
    // An even count means idle, which restarts the measurement.
    let is_excused = |arbiter: &Arbiter| inner.tolerates_io_wait && arbiter.heartbeat.is_in_io_wait();
    let turns = arbiters.iter().map(|arbiter| if is_excused(arbiter) { 0 } else { arbiter.heartbeat.snapshot().0 });
    let overdue = watchdog.watch.lock().check(now, turns);
    overdue.into_iter().filter_map(|overdue| condemn(inner, watchdog, overdue, &arbiters[overdue.arbiter])).collect()
}

/// Unblocks the abandoned thread on drop, on every path.
struct Sorting<'a>(&'a Heartbeat);

impl Drop for Sorting<'_> {
    fn drop(&mut self) {
        self.0.sorted();
    }
}

fn condemn(inner: &Arc<Inner>, watchdog: &Watchdog, overdue: Overdue, arbiter: &Arc<Arbiter>) -> Option<Condemned> {
    let Overdue { arbiter: slot, turn, busy } = overdue;
    let running = arbiter.heartbeat.snapshot().1;
    let culprit = inner.registry.live().into_iter().find(|pid| Some(pid.id()) == running);
    let path = culprit.as_ref().map_or("unknown", Pid::path).to_owned();
    let doing = culprit.as_ref().map_or("unknown", Pid::last_doing);
    let type_name = inner.registry.type_name(&path).unwrap_or("unknown");
    let for_ms = ms(busy);
    let full = {
        let mut left = watchdog.left.lock();
        left.retain(|left| !left.arbiter.has_ended());
        left.len() >= STUCK_THREADS
    };
    if full {
        tracing::error!(
            path,
            type_name,
            doing,
            for_ms,
            "actor is blocking its thread, and {STUCK_THREADS} threads are already abandoned: restart the process"
        );
        return None;
    }
    if !arbiter.heartbeat.abandon(turn) {
        return None;
    }
    let sorting = Sorting(&arbiter.heartbeat);
    if let Err(error) = inner.replace_arbiter(slot) {
        tracing::error!(%error, "cannot replace the stuck thread: its actors move to the remaining threads, if any");
    }
    watchdog.watch.lock().replaced(slot);
    arbiter.stop();
    let jobs = arbiter.close();
    // No process can be added to this thread from now on. See the `abandoned` checks that follow registration.
    let here = |pid: &Pid| pid.arbiter() == arbiter.id();
    let mut victims: Vec<Pid> = inner.registry.live().into_iter().filter(|pid| here(pid) && pid.claim()).collect();
    let paths: HashSet<&str> = victims.iter().map(Pid::path).collect();
    let below = |path: &str| above(path).any(|above| paths.contains(above));
    let outside: Vec<Pid> = inner.registry.live().into_iter().filter(|pid| !here(pid) && below(pid.path())).collect();
    outside.iter().for_each(Pid::kill);
    inner.registry.forget_below(&paths);
    for pid in &victims {
        pid.set_ending();
        if let Some(handle) = inner.registry.inbox(pid.path()).and_then(|inbox| inbox.downcast::<SupervisorRef>().ok())
        {
            handle.close();
        }
    }
    let topmost: HashSet<u64> = victims.iter().filter(|pid| !below(pid.path())).map(Pid::id).collect();
    let restarts = inner.restarts_of(&victims);
    drop(sorting);
    // None of these jobs has started, and all are claimed, except for top-level supervisors that are just starting.
    jobs.into_iter().for_each(drop_guarded);
    let neighbours = victims.len().saturating_sub(1);
    tracing::error!(
        path,
        type_name,
        doing,
        for_ms,
        neighbours,
        "actor is blocking its thread; restarting all actors of that thread on another"
    );
    if let Some(pid) = culprit {
        let (path, doing) = (path.clone(), doing.to_owned());
        inner.event(|| TreeEvent::Stuck { path, pid, doing, for_ms });
    }
    let since = Instant::now().checked_sub(busy).unwrap_or_else(Instant::now);
    watchdog.left.lock().push(Left { path: path.clone(), doing, since, arbiter: arbiter.clone() });
    // A process waits only for its descendants. Going deepest first, on all threads, therefore cannot deadlock.
    victims.sort_by_key(|pid| (std::cmp::Reverse(above(pid.path()).count()), std::cmp::Reverse(pid.id())));
    Some(Condemned {
        inner: inner.clone(),
        slot,
        victims: victims.into(),
        topmost,
        outside,
        restarts,
        exit: Exit::ArbiterStuck { path: path.into(), doing: doing.into() },
    })
}

/// The processes of an abandoned thread. Dropping this reports the remaining exits without further waiting.
pub(crate) struct Condemned {
    inner: Arc<Inner>,
    slot: usize,
    /// Deepest first.
    victims: VecDeque<Pid>,
    /// The victims whose supervisor survives, or that have no supervisor.
    topmost: HashSet<u64>,
    /// The victims' descendants on other threads. They are killed, and must exit before their supervisor is restarted.
    outside: Vec<Pid>,
    restarts: Vec<TopRestart>,
    exit: Exit,
}

impl Condemned {
    pub(crate) async fn carry_out(mut self) {
        while let Some(next) = self.victims.front().cloned() {
            for pid in &self.outside {
                if above(pid.path()).any(|path| path == next.path()) {
                    pid.exited().await;
                    self.forget(pid);
                }
            }
            self.report();
        }
        for restart in std::mem::take(&mut self.restarts) {
            self.inner.start_again(restart, self.slot).await;
        }
    }

    fn report(&mut self) {
        let Some(pid) = self.victims.pop_front() else { return };
        finish(&self.inner, &pid, if self.inner.killed() { Exit::Killed } else { self.exit.clone() });
        if !self.topmost.contains(&pid.id()) {
            self.forget(&pid);
        }
    }

    /// Cleans up after a process whose supervisor was lost too, and so cannot remove it from the tree or pass on its
    /// messages.
    fn forget(&self, pid: &Pid) {
        if let Some(backlog) = pid.take_backlog() {
            backlog.abandon(Some(&self.exit));
        }
        self.inner.registry.forget(pid.path());
    }
}

impl Drop for Condemned {
    fn drop(&mut self) {
        while !self.victims.is_empty() {
            self.report();
        }
    }
}

#[cfg(test)]
mod tests;
