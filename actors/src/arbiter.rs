//! Arbiters: the threads that actors run on. Each has its own tokio runtime. In local mode, the only arbiter is the
//! caller's `LocalSet`.
//!
//! actix's `Arbiter` is not used because it needs a process-wide `System`. Arbiters are owned by [`crate::System`].

use crate::error::BuildError;
use crate::io_wait::ThreadStat;
use crate::pid::Pid;
use crate::schedule::Schedule;
use parking_lot::{Condvar, Mutex};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock, mpsc as blocking};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long a kill waits for a blocked thread before abandoning it, in milliseconds.
const KILL_JOIN_MS: u64 = 2_000;

static NEXT_ID: AtomicU32 = AtomicU32::new(1);
thread_local!(static CURRENT: RefCell<Option<(u32, Arc<Heartbeat>)>> = const { RefCell::new(None) });

type Job = Box<dyn FnOnce() + Send>;

/// A flag in the turn counter: the thread was abandoned during this turn and runs no further turn.
const ABANDONED: u64 = 1 << 63;

/// Records which actor is running on an arbiter, at the cost of two plain stores per turn. If two samples show the same
/// odd count, one actor has held the thread the whole time.
#[derive(Default)]
pub(crate) struct Heartbeat {
    turn: AtomicU64,
    pid: AtomicU64,
    /// A watchdog may abandon the thread, so the end of each turn must synchronize with it.
    watched: bool,
    /// Whether the watchdog has claimed every actor of the abandoned thread.
    sorted: Mutex<bool>,
    sorting: Condvar,
    stat: OnceLock<Option<ThreadStat>>,
}

impl Heartbeat {
    fn new(watched: bool) -> Arc<Self> {
        Arc::new(Heartbeat { watched, ..Heartbeat::default() })
    }

    /// Begins a turn of `pid`. A nested turn does not change the count. Pass the result to [`Heartbeat::leave`].
    pub(crate) fn enter(&self, pid: &Pid) -> Option<u64> {
        let turn = self.turn.load(Relaxed);
        let outer = (turn % 2 == 1).then(|| self.pid.load(Relaxed));
        self.pid.store(pid.id(), Relaxed);
        if outer.is_none() {
            self.turn.store(turn + 1, Release);
        }
        outer
    }

    pub(crate) fn leave(&self, outer: Option<u64>) {
        if let Some(outer) = outer {
            return self.pid.store(outer, Relaxed);
        }
        let turn = self.turn.load(Relaxed);
        if !self.watched {
            return self.turn.store(turn + 1, Release);
        }
        if self.turn.compare_exchange(turn & !ABANDONED, (turn & !ABANDONED) + 1, AcqRel, Acquire).is_err() {
            // No actor of this thread may run or exit until the watchdog has claimed it.
            let mut sorted = self.sorted.lock();
            while !*sorted {
                self.sorting.wait(&mut sorted);
            }
        }
    }

    /// Returns the turn count and the id of the running actor.
    pub(crate) fn snapshot(&self) -> (u64, Option<u64>) {
        let turn = self.turn.load(Acquire);
        (turn & !ABANDONED, (turn % 2 == 1).then(|| self.pid.load(Relaxed)))
    }

    /// Abandons the thread. Returns false if `turn` has already ended, so the thread is no longer stuck.
    pub(crate) fn abandon(&self, turn: u64) -> bool {
        self.turn.compare_exchange(turn, turn | ABANDONED, AcqRel, Acquire).is_ok()
    }

    pub(crate) fn is_in_io_wait(&self) -> bool {
        self.stat.get().and_then(Option::as_ref).is_some_and(ThreadStat::is_in_io_wait)
    }

    pub(crate) fn abandoned(&self) -> bool {
        self.turn.load(Acquire) & ABANDONED != 0
    }

    /// Signals that every actor of the abandoned thread has been claimed.
    pub(crate) fn sorted(&self) {
        *self.sorted.lock() = true;
        self.sorting.notify_all();
    }
}

/// Returns whether the current thread was abandoned. Such a thread runs no more actor code.
pub(crate) fn abandoned() -> bool {
    CURRENT.with(|current| current.borrow().as_ref().is_some_and(|(_, heartbeat)| heartbeat.abandoned()))
}

/// Tells the watchdog that a callback begins, so that a turn of many short ones does not count as stuck.
pub(crate) fn note_progress() {
    CURRENT.with(|current| {
        if let Some((_, heartbeat)) = &*current.borrow() {
            // The count stays odd.
            heartbeat.turn.fetch_add(2, AcqRel);
        }
    });
}

/// Returns the id of the current arbiter, or 0 if there is none, as in local mode.
pub(crate) fn current() -> u32 {
    CURRENT.with(|current| current.borrow().as_ref().map_or(0, |(id, _)| *id))
}

/// Returns the heartbeat of the current arbiter, even if it was abandoned.
pub(crate) fn heartbeat() -> Option<Arc<Heartbeat>> {
    CURRENT.with(|current| current.borrow().as_ref().map(|(_, heartbeat)| heartbeat.clone()))
}

/// A guard that marks actor code running outside the actor's shell as a turn.
pub(crate) struct Turn<'a> {
    heartbeat: &'a Heartbeat,
    outer: Option<u64>,
}

impl<'a> Turn<'a> {
    pub(crate) fn new(heartbeat: &'a Heartbeat, pid: &Pid) -> Self {
        Turn { heartbeat, outer: heartbeat.enter(pid) }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.heartbeat.leave(self.outer);
    }
}

/// The jobs queued on an arbiter, at most one per starting child. The queue is `None` once it is closed.
struct Jobs {
    waiting: Mutex<Option<VecDeque<Job>>>,
    /// Whether the queue is closed. Can be read without the lock.
    closed: AtomicBool,
    came: Notify,
}

impl Jobs {
    fn new() -> Arc<Self> {
        Arc::new(Jobs {
            waiting: Mutex::new(Some(VecDeque::new())),
            closed: AtomicBool::new(false),
            came: Notify::new(),
        })
    }

    fn close(&self) -> Option<VecDeque<Job>> {
        let mut waiting = self.waiting.lock();
        self.closed.store(true, Release);
        waiting.take()
    }
}

pub(crate) struct Arbiter {
    id: u32,
    pub(crate) heartbeat: Arc<Heartbeat>,
    jobs: Arc<Jobs>,
    stop: watch::Sender<bool>,
    /// Disconnects when the thread exits. `None` in local mode.
    ended: Mutex<Option<blocking::Receiver<()>>>,
}

impl Arbiter {
    /// Starts an arbiter on a new thread. If `watched` is set, a watchdog may abandon the thread.
    pub(crate) fn thread(name: String, watched: bool) -> Result<Arc<Self>, BuildError> {
        let jobs = Jobs::new();
        let (stop, stopped) = watch::channel(false);
        let (ending, ended) = blocking::channel::<()>();
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let heartbeat = Heartbeat::new(watched);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|source| BuildError::Thread { name: name.clone(), source })?;
        let (inbox, own) = (jobs.clone(), heartbeat.clone());
        std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || {
                let _ending = ending;
                own.stat.get_or_init(ThreadStat::current);
                CURRENT.with(|current| *current.borrow_mut() = Some((id, own)));
                let local = tokio::task::LocalSet::new();
                local.block_on(&runtime, run(inbox, stopped, None));
                // Actors that are still alive are dropped here, on their own thread.
                let _entered = runtime.enter();
                drop(local);
            })
            .map_err(|source| BuildError::Thread { name, source })?;
        Ok(Arc::new(Arbiter { id, heartbeat, jobs, stop, ended: Mutex::new(Some(ended)) }))
    }

    /// Creates an arbiter on the current `LocalSet`. With a schedule, jobs wait for their turn.
    pub(crate) fn local(schedule: Option<Arc<Schedule>>) -> Arc<Self> {
        let jobs = Jobs::new();
        let (stop, stopped) = watch::channel(false);
        let id = NEXT_ID.fetch_add(1, Relaxed);
        tokio::task::spawn_local(run(jobs.clone(), stopped, schedule));
        Arc::new(Arbiter { id, heartbeat: Heartbeat::new(false), jobs, stop, ended: Mutex::new(None) })
    }

    /// Returns an id that is unique within the process.
    pub(crate) fn id(&self) -> u32 {
        self.id
    }

    /// Returns whether the thread still accepts jobs.
    pub(crate) fn is_alive(&self) -> bool {
        !self.jobs.closed.load(Acquire)
    }

    /// Returns whether the caller is running on this arbiter.
    pub(crate) fn is_current(&self) -> bool {
        current() == self.id
    }

    /// Runs `job` on this arbiter, immediately if the caller is already on it. Drops the job if the thread is gone.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        if self.is_current() {
            return job();
        }
        let job: Job = Box::new(job);
        let refused = match &mut *self.jobs.waiting.lock() {
            Some(waiting) => {
                waiting.push_back(job);
                None
            }
            None => Some(job),
        };
        self.jobs.came.notify_one();
        // Dropped outside the lock, because dropping the job reports the child's exit.
        drop(refused);
    }

    /// Stops accepting jobs and returns those that have not started.
    pub(crate) fn close(&self) -> VecDeque<Job> {
        self.jobs.close().unwrap_or_default()
    }

    /// Returns whether the thread has exited. Always false in local mode.
    pub(crate) fn has_ended(&self) -> bool {
        match &*self.ended.lock() {
            Some(ended) => ended.try_recv() == Err(blocking::TryRecvError::Disconnected),
            None => false,
        }
    }

    /// Returns whether there is a thread to join. False in local mode.
    pub(crate) fn has_thread(&self) -> bool {
        self.ended.lock().is_some()
    }

    /// Stops the thread, which drops all its actors.
    pub(crate) fn stop(&self) {
        let _ = self.stop.send(true);
    }

    /// Waits a bounded time for the thread to exit. Does not wait if called on that thread.
    pub(crate) fn join(&self) {
        if self.is_current() {
            return;
        }
        if let Some(ended) = self.ended.lock().take() {
            let _ = ended.recv_timeout(Duration::from_millis(KILL_JOIN_MS));
        }
    }
}

/// The schedule id under which start jobs wait for their turn. No actor has this id.
const STARTS: u64 = 0;

async fn run(jobs: Arc<Jobs>, mut stopped: watch::Receiver<bool>, schedule: Option<Arc<Schedule>>) {
    /// Closes the queue on drop, even if a job unwinds, so that pending starts fail instead of hanging.
    struct Closing(Arc<Jobs>);
    impl Drop for Closing {
        fn drop(&mut self) {
            drop(self.0.close());
        }
    }
    let closing = Closing(jobs);
    let work = async {
        loop {
            let next = closing.0.waiting.lock().as_mut().and_then(VecDeque::pop_front);
            match next {
                Some(job) => {
                    if let Some(schedule) = &schedule {
                        schedule.turn(STARTS).await;
                    }
                    job();
                    // Yield now and then, so that a long series of starts does not starve the actors.
                    tokio::task::coop::consume_budget().await;
                }
                None => closing.0.came.notified().await,
            }
        }
    };
    tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => {}
        () = work => {}
    }
}
