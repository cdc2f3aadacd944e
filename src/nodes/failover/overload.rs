//! How much longer than its timeout a node may be silent, because the silence may not be its own: a pure estimator,
//! one for the whole cluster.
//!
//! Suspecting a live node adds load: its endpoints change, and each change goes to all nodes. So an overloaded leader
//! must get slower instead of wrong. It has four kinds of evidence, and applies the strongest:
//!
//! | evidence | covers | adds |
//! |---|---|---|
//! | its socket is not empty, or its timer is late | heartbeats that wait or are dropped on this machine | twice that time |
//! | many nodes are overdue at once | a congested network, starved machines | 10 ms for each, within the node's range |
//! | renewals are slightly late | machines that are short of CPU time, where a few are far later | 20 ms for each, up to ten times their delay |
//! | overdue nodes answer after all | a lossy network; a slow recovery, such as thousands of reconnections | 20 ms for each, up to 2 s or twice their delay |
//!
//! None applies to the death of a few nodes beside an idle leader, and each fades as fast as time passes.
//!
//! A long overload has an aftermath: connections that lost packets retry less and less often, so the last live nodes are
//! heard seconds after the leader is idle again. A node whose silence began in the overload therefore keeps its longest
//! delay, or twice that of the last such node that answered. Used by `lease`.

use crate::lease::{LeaseTimes, Millis, RESTART_MS};

/// What each overdue node adds.
const PER_NODE_MS: Millis = 10;
/// What each late answer adds. A hundred of them per second keep the others from being suspected.
const PER_ANSWER_MS: Millis = 20;
/// What late answers may add even if none was very late. On a lossy network, the unluckiest node takes far longer than most.
const LOSSY_MS: Millis = 2_000;
/// How many times later than the usual late renewal the latest may be.
const TAIL_FACTOR: Millis = 10;
/// So many nodes may be overdue at once without an effect.
const FEW: usize = 3;
/// A timer may be this late on an idle machine.
const TIMER_SLACK_MS: Millis = 5;
/// How long a backlog may count after it has been read.
const AFTER_BACKLOG_MS: Millis = 1_000;
/// The memory of a backlog fades this much more slowly than time passes, as a smoothed round trip forgets it.
const QUEUED_FADE: Millis = 16;
/// Even a leader that never catches up suspects a dead node in the end, and still before Kubernetes would.
const DELAY_MS_MAX: Millis = RESTART_MS;

#[derive(Debug, Default)]
pub(crate) struct Overload {
    /// The age of the socket's backlog at the last tick.
    backlog_ms: Millis,
    /// From backlogs that are over, late timers and late answers.
    lag_ms: Millis,
    /// From overdue nodes.
    crowd_ms: Millis,
    /// From the longest recent backlog or lag.
    queued_ms: Millis,
    /// The time since the delay was last longer than [`LOSSY_MS`], if it ever was.
    calm_ms: Option<Millis>,
    /// The delay for the nodes that have been silent since then.
    aftermath_ms: Millis,
}

impl Overload {
    /// The delay for a node whose timeout is `room_ms` below its limit. Overdue nodes may be dead, so they cannot move
    /// a timeout beyond that limit. The other evidence is certain.
    pub fn delay_ms(&self, room_ms: Millis) -> Millis {
        self.crowd_ms.min(room_ms).max(self.lag_ms).max(2 * self.backlog_ms).min(DELAY_MS_MAX)
    }

    /// Like [`Overload::delay_ms`], for a node that has been silent for `silent_ms`.
    pub fn delay_after_ms(&self, silent_ms: Millis, room_ms: Millis) -> Millis {
        let aftermath_ms = if self.is_aftermath(silent_ms) { self.aftermath_ms } else { 0 };
        self.delay_ms(room_ms).max(aftermath_ms)
    }

    /// How much of a recent measurement may be due to the overload, from which no node's timeout should learn.
    pub fn queued_ms(&self) -> Millis {
        self.queued_ms
    }

    pub fn fade(&mut self, elapsed_ms: Millis) {
        self.calm_ms = self.calm_ms.map(|calm_ms| calm_ms + elapsed_ms);
        self.queued_ms = self.queued_ms.saturating_sub(elapsed_ms.div_ceil(QUEUED_FADE));
        self.lag_ms = self.lag_ms.saturating_sub(elapsed_ms);
        self.crowd_ms = self.crowd_ms.saturating_sub(elapsed_ms);
    }

    /// Records the age of the socket's backlog, and how late the current tick is.
    pub fn note_backlog(&mut self, backlog_ms: Millis, late_ms: Millis, times: &LeaseTimes) {
        // A longer pause restarts all leases anyway.
        let late_ms = late_ms.saturating_sub(TIMER_SLACK_MS).min(times.pause_ms);

        self.backlog_ms = backlog_ms;
        self.queued_ms = self.queued_ms.max((2 * backlog_ms).min(DELAY_MS_MAX));
        self.lag_ms = self.lag_ms.max(2 * late_ms).max((2 * backlog_ms).min(AFTER_BACKLOG_MS));

        // After a pause, the age of a backlog includes that pause.
        let delay_ms = self.delay_ms(0);
        if delay_ms > LOSSY_MS && late_ms < times.pause_ms {
            let is_new = self.calm_ms.is_none_or(|calm_ms| calm_ms > self.aftermath_ms);
            self.aftermath_ms = if is_new { delay_ms } else { delay_ms.max(self.aftermath_ms) };
            self.calm_ms = Some(0);
        }
    }

    /// Records how many nodes are overdue and not yet away.
    pub fn note_overdue(&mut self, count: usize, times: &LeaseTimes) {
        let crowd_ms = count.saturating_sub(FEW) as Millis * PER_NODE_MS;
        self.crowd_ms = self.crowd_ms.max(crowd_ms.min(times.suspect_max_ms));
    }

    /// Records a renewal that came `late_ms` after it was due, but before the node was overdue. Only many of them add up.
    pub fn note_renewal(&mut self, late_ms: Millis) {
        let most_ms = (TAIL_FACTOR * late_ms.saturating_sub(TIMER_SLACK_MS)).min(LOSSY_MS);
        self.raise_lag(most_ms);
    }

    /// Records that an overdue node has renewed, `late_ms` after its timeout or else before it.
    pub fn note_late_answer(&mut self, late_ms: Millis) {
        let most_ms = (2 * late_ms).clamp(LOSSY_MS, DELAY_MS_MAX);
        self.raise_lag(most_ms);

        if self.is_aftermath(late_ms) {
            self.aftermath_ms = self.aftermath_ms.max((2 * late_ms).min(DELAY_MS_MAX));
        }
    }

    fn is_aftermath(&self, silent_ms: Millis) -> bool {
        self.calm_ms.is_some_and(|calm_ms| silent_ms >= calm_ms)
    }

    fn raise_lag(&mut self, most_ms: Millis) {
        self.lag_ms = self.lag_ms.max((self.lag_ms + PER_ANSWER_MS).min(most_ms));
        // One step may be a single node's own lateness.
        self.queued_ms = self.queued_ms.max(self.lag_ms.saturating_sub(PER_ANSWER_MS).min(most_ms));
    }
}
