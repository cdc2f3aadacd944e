//! The record of everything that the nodes did and observed. The workload writes it, the checks read it, and `planted`
//! falsifies copies of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use phalanx_transport::{AskError, Exit, LossReason, SendError};

pub type Shared = Arc<Mutex<Records>>;

/// One boot of a node.
pub type Boot = (String, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Control,
    Tells,
}

/// A sequence of tells that must stay in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub from: Boot,
    pub to: String,
    pub lane: Lane,
    pub path: String,
}

/// One tell. Its number is its index in its flow.
#[derive(Clone, Debug)]
pub struct Tell {
    /// The number of the sender's connection to the receiver, from 1. 0 before the first connection.
    pub connection: usize,
    /// Whether that connection was up.
    pub up: bool,
    /// The error, if `tell` rejected the message.
    pub refused: Option<SendError>,
}

impl Tell {
    /// Returns whether `tell` returned `Ok`.
    pub fn is_taken(&self) -> bool {
        self.refused.is_none()
    }
}

/// One handling of a tell.
#[derive(Clone, Debug)]
pub struct Handled {
    pub number: usize,
    /// No other tell of its flow was being handled at the time.
    pub alone: bool,
}

#[derive(Clone, Debug)]
pub struct Ask {
    pub from: Boot,
    pub to: String,
    pub path: String,
    pub begun: Duration,
    /// When the ask must have ended.
    pub deadline: Duration,
    pub ended: Option<(Duration, Result<u64, AskError>)>,
    /// The caller canceled the ask.
    pub given_up: bool,
}

#[derive(Clone, Debug)]
pub struct Watch {
    pub from: Boot,
    pub to: String,
    pub path: String,
    pub set: Duration,
    /// When the monitor was known to be registered on the other side.
    pub armed: Option<Duration>,
    /// The watcher's connection at that time; `None` without one.
    pub connection: Option<usize>,
    pub fired: Vec<(Duration, Exit)>,
    /// The monitor had not fired when the `Down` of its connection was seen.
    pub late: bool,
}

#[derive(Clone, Debug)]
pub enum Change {
    Up,
    Down(LossReason),
}

#[derive(Clone, Debug)]
pub struct Event {
    pub at: Duration,
    pub peer: Boot,
    pub change: Change,
}

#[derive(Clone, Debug, Default)]
pub struct Body {
    pub from: Boot,
    pub bytes: usize,
    /// The opener wrote all of it and finished.
    pub finished: bool,
    /// The size that the reader counted, as reported to the opener.
    pub answered: Option<usize>,
    /// Each reader's result: the size of the complete body, or an error.
    pub read: Vec<Result<usize, String>>,
    pub opener_ended: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Records {
    /// Receivers are slow and queues are short, so tells may be rejected and control tells dropped.
    pub slow: bool,
    /// No new operations are started.
    pub quiet: bool,
    /// When the simulation ended.
    pub ended_at: Duration,
    /// Boots that crashed or closed.
    pub gone: BTreeSet<Boot>,
    pub tells: BTreeMap<Flow, Vec<Tell>>,
    /// The handled tells, in order.
    pub told: BTreeMap<Flow, Vec<Handled>>,
    /// How many tells of a flow each boot is currently handling.
    pub busy: BTreeMap<(Flow, Boot), usize>,
    pub asks: BTreeMap<u64, Ask>,
    /// How often a handler was started for each ask.
    pub handled: BTreeMap<u64, usize>,
    /// The asks whose handler future is alive.
    pub handling: BTreeMap<u64, usize>,
    pub watches: BTreeMap<u64, Watch>,
    /// When a path was served (true) and unserved, by node.
    pub served: BTreeMap<(String, String), Vec<(Duration, bool)>>,
    pub events: BTreeMap<Boot, Vec<Event>>,
    pub bodies: BTreeMap<u64, Body>,
    pub datagrams_sent: BTreeSet<u64>,
    /// The datagrams that were rejected.
    pub datagrams_refused: BTreeSet<u64>,
    /// How often each datagram arrived.
    pub datagrams: BTreeMap<u64, usize>,
    /// Probes that were handled.
    pub probes: BTreeMap<u64, usize>,
    /// Violations that the workload detected directly.
    pub wrong: Vec<String>,
    next: u64,
}

impl Records {
    /// Returns a unique number.
    pub fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Summarizes how much happened, so that an empty run is not mistaken for a good one.
    pub fn summary(&self) -> String {
        let taken: usize = self.tells.values().map(|flow| flow.iter().filter(|tell| tell.is_taken()).count()).sum();
        let told: usize = self.told.values().map(Vec::len).sum();
        let answered = self.asks.values().filter(|ask| matches!(ask.ended, Some((_, Ok(_))))).count();
        let fired = self.watches.values().filter(|watch| !watch.fired.is_empty()).count();
        let whole = self.bodies.values().filter(|body| body.answered.is_some()).count();
        let downs = self.events.values().flatten().filter(|event| matches!(event.change, Change::Down(_))).count();
        format!(
            "tells taken {taken}, handled {told}; asks {}, answered {answered}; monitors {}, fired {fired}; bodies {}, whole {whole}; datagrams {}, arrived {}; downs {downs}; boots gone {}",
            self.asks.len(),
            self.watches.len(),
            self.bodies.len(),
            self.datagrams_sent.len(),
            self.datagrams.len(),
            self.gone.len(),
        )
    }
}
