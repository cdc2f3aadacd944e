//! Per-actor statistics, collected while an observer exists, and system-wide metrics.
//!
//! Without an observer, senders and handlers check one flag of the pid and allocate nothing. Written by the shell and
//! [`crate::Ref`]; read by [`crate::System::tree`] and [`crate::System::record_metrics`].

use crate::exit::Exit;
use crate::inspect::{ActorInfo, Kind, MessageInfo, TreeEvent};
use crate::pid::Pid;
use crate::registry::Registry;
use crate::system::{Inner, System};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::Instant;

/// How many message types are tracked separately per actor. Further types are counted together as [`OTHER_MESSAGES`].
pub const MESSAGE_TYPES: usize = 64;
/// The name under which message types beyond [`MESSAGE_TYPES`] are counted.
pub const OTHER_MESSAGES: &str = "others";

/// Enables measurement of all queues and handlers in a system while it exists. Created by [`System::observe`].
///
/// Measurement adds three acquisitions of a per-actor lock to each message: when it is sent, dequeued and handled.
pub struct Observer(Arc<Inner>);

impl Observer {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        inner.registry.observe();
        Observer(inner)
    }

    /// See [`System::tree`].
    pub fn tree(&self) -> Vec<ActorInfo> {
        System::guest(self.0.clone()).tree()
    }

    /// See [`System::subscribe`].
    pub fn subscribe(&self) -> broadcast::Receiver<TreeEvent> {
        System::guest(self.0.clone()).subscribe()
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.0.registry.unobserve();
    }
}

// ---- of one actor --------------------------------------------------------------------------------------------------------------

/// The measurements of one incarnation.
#[derive(Default)]
pub(crate) struct Stats {
    /// The send times of the queued messages that were sent under observation.
    queued: BTreeMap<u64, Instant>,
    next: u64,
    handled: Vec<(&'static str, Handled)>,
}

/// The statistics of one message type.
#[derive(Clone, Copy, Default)]
pub(crate) struct Handled {
    count: u64,
    busy: Duration,
    longest: Duration,
    waited: Duration,
}

impl Handled {
    fn add(&mut self, more: &Handled) {
        self.count += more.count;
        self.busy += more.busy;
        self.longest = self.longest.max(more.longest);
        self.waited += more.waited;
    }
}

impl Stats {
    fn handled(&mut self, name: &'static str, once: &Handled) {
        let full = self.handled.len() >= MESSAGE_TYPES;
        match self.handled.iter_mut().find(|(known, _)| *known == name) {
            Some((_, handled)) => handled.add(once),
            None if full && name != OTHER_MESSAGES => self.handled(OTHER_MESSAGES, once),
            None => self.handled.push((name, *once)),
        }
    }

    pub(crate) fn oldest(&self, now: Instant) -> Option<Duration> {
        self.queued.first_key_value().map(|(_, sent)| now.saturating_duration_since(*sent))
    }

    /// Returns the statistics per message type, busiest first.
    pub(crate) fn messages(&self) -> Vec<MessageInfo> {
        let mut messages: Vec<MessageInfo> = self
            .handled
            .iter()
            .map(|(name, handled)| MessageInfo {
                name: (*name).to_owned(),
                count: handled.count,
                busy_us: us(handled.busy),
                longest_us: us(handled.longest),
                waited_us: us(handled.waited),
            })
            .collect();
        messages.sort_by_key(|message| std::cmp::Reverse(message.busy_us));
        messages
    }
}

/// The send time of a queued message, used to compute the age of the queue.
pub(crate) struct Stamp {
    pid: Pid,
    number: u64,
    sent: Instant,
}

impl Stamp {
    /// Stamps a message being sent to `pid`. Returns `None` if the actor is no longer observed.
    pub(crate) fn new(pid: &Pid) -> Option<Self> {
        let sent = Instant::now();
        let number = pid.stats(|stats| {
            stats.next += 1;
            stats.queued.insert(stats.next, sent);
            stats.next
        })?;
        Some(Stamp { pid: pid.clone(), number, sent })
    }

    /// Returns how long the message has been queued.
    pub(crate) fn waited(&self) -> Duration {
        self.sent.elapsed()
    }
}

impl Drop for Stamp {
    fn drop(&mut self) {
        self.pid.stats(|stats| stats.queued.remove(&self.number));
    }
}

/// A guard that times actor code until it is dropped.
pub(crate) struct Measure {
    pid: Pid,
    name: &'static str,
    waited: Duration,
    // The real clock, not tokio's, so that work is also measured in simulated time.
    began: std::time::Instant,
}

impl Measure {
    #[cold]
    pub(crate) fn new(pid: &Pid, name: &'static str, waited: Duration) -> Self {
        Measure { pid: pid.clone(), name, waited, began: std::time::Instant::now() }
    }
}

impl Drop for Measure {
    fn drop(&mut self) {
        let busy = self.began.elapsed();
        let once = Handled { count: 1, busy, longest: busy, waited: self.waited };
        self.pid.stats(|stats| stats.handled(self.name, &once));
    }
}

// ---- of all --------------------------------------------------------------------------------------------------------------------

/// Monotonic totals of the exited incarnations of one actor type.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    pub(crate) restarts: u64,
    messages: u64,
    exits: BTreeMap<&'static str, u64>,
    handled: HashMap<&'static str, Handled>,
}

impl Totals {
    /// Adds an incarnation that has exited.
    pub(crate) fn ended(&mut self, pid: &Pid, exit: &Exit) {
        self.messages += pid.messages();
        *self.exits.entry(reason(exit)).or_default() += 1;
        if let Some(stats) = pid.unobserve() {
            self.measured(&stats);
        }
    }

    /// Adds the statistics of an incarnation that is no longer observed.
    pub(crate) fn measured(&mut self, stats: &Stats) {
        for (name, handled) in &stats.handled {
            self.handled.entry(name).or_default().add(handled);
        }
    }
}

/// Returns the `reason` label for metrics.
fn reason(exit: &Exit) -> &'static str {
    match exit {
        Exit::Normal => "normal",
        Exit::Shutdown => "shutdown",
        Exit::Killed => "killed",
        Exit::Panic { .. } => "panic",
        Exit::Error(_) => "error",
        Exit::NoProc => "no_proc",
        Exit::NoConnection => "no_connection",
        Exit::ArbiterGone => "arbiter_gone",
        Exit::ArbiterStuck { .. } => "arbiter_stuck",
        Exit::RestartIntensity { .. } => "restart_intensity",
        Exit::StartFailed { .. } => "start_failed",
        Exit::ShutdownWith(_) => "shutdown_with",
        Exit::Ignore => "ignore",
    }
}

/// The totals of the live incarnations of one actor type.
#[derive(Default)]
struct Living {
    running: usize,
    queues: Vec<usize>,
    oldest: Duration,
}

/// Records a system's metrics with the recorder of the `metrics` crate.
#[expect(clippy::cast_precision_loss, reason = "no system holds 2^52 actors or messages")]
pub(crate) fn record(system: &str, registry: &Registry) {
    let now = Instant::now();
    let mut living = HashMap::<&'static str, Living>::new();
    // Read the exited incarnations first, so that one that exits in between is not counted twice. The next call
    // includes it.
    let mut totals = registry.totals();
    for (pid, kind, type_name) in registry.living() {
        let of_type = living.entry(type_name).or_default();
        of_type.running += 1;
        let total = totals.entry(type_name).or_default();
        if kind == Kind::Worker {
            total.messages += pid.messages();
            of_type.queues.push(pid.queue_len());
        }
        pid.measured(|stats| {
            total.measured(stats);
            of_type.oldest = of_type.oldest.max(stats.oldest(now).unwrap_or_default());
        });
    }
    // No lock is held here, because the recorder is user code.
    for (type_name, total) in totals {
        let living = living.remove(type_name).unwrap_or_default();
        let labels = [("system", system.to_owned()), ("type", type_name.to_owned())];
        metrics::counter!("phalanx_actors_restarts_total", &labels).absolute(total.restarts);
        metrics::counter!("phalanx_actors_messages_total", &labels).absolute(total.messages);
        metrics::gauge!("phalanx_actors_running", &labels).set(living.running as f64);
        metrics::gauge!("phalanx_actors_queued_messages", &labels).set(living.queues.iter().sum::<usize>() as f64);
        metrics::gauge!("phalanx_actors_queue_oldest_seconds", &labels).set(living.oldest.as_secs_f64());
        let queues = metrics::histogram!("phalanx_actors_queue_length", &labels);
        living.queues.iter().for_each(|length| queues.record(*length as f64));
        let with = |name: &'static str, value: &'static str| {
            let [system, of_type] = labels.clone();
            [system, of_type, (name, value.to_owned())]
        };
        for (reason, count) in total.exits {
            metrics::counter!("phalanx_actors_exits_total", &with("reason", reason)).absolute(count);
        }
        for (message, handled) in total.handled {
            let labels = with("message", message);
            metrics::counter!("phalanx_actors_handled_total", &labels).absolute(handled.count);
            metrics::counter!("phalanx_actors_busy_microseconds_total", &labels).absolute(us(handled.busy));
            metrics::counter!("phalanx_actors_waited_microseconds_total", &labels).absolute(us(handled.waited));
        }
    }
}

/// Converts to whole microseconds.
fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
