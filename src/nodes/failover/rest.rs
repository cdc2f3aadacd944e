//! Resting: how an agent of a large cluster spares the leader its heartbeats. Pure.
//!
//! ```text
//!   agent ── Renew, "the next comes in 3 s" ──▶ leader       every 0.3 to 3 s, as the leader's `Pace` says
//!     ▲ │                                         ▲
//!     │ ▼  a beat every 150 ms                    │ Missing: the leader probes at once, as for any late heartbeat
//!   two neighbors ────────────────────────────────┘
//! ```
//! The leader has a budget of heartbeats per second, and divides it among the nodes. While that leaves each about its
//! usual rate, it sets no pace, nobody rests, and no neighbors watch. Nodes that no neighbor watches share a second
//! budget of the same size, so that a few of them are still heard every 150 ms.
//!
//! **Resting has no part in fencing.** A resting node holds no lease: it does not record its renewals, so no grant can
//! extend one. A node with a fenced pod never rests, and that pod starts only after the grant of an ordinary renewal.
//! Whatever a node or a neighbor claims, the leader counts a silence from the last renewal's arrival or later. So the
//! argument in [`crate::lease`] holds unchanged, and a new leader needs to know nothing about who rests.

use serde::{Deserialize, Serialize};

use crate::lease::{LeaseTimes, Millis};

/// The longest interval between two renewals. It bounds the detection of a node that dies together with its neighbors.
pub(crate) const REST_MS_MAX: Millis = 3_000;

/// Over how many intervals a node moves its renewals away from those of the others, by up to one interval in all. The
/// leader notices congestion by the renewals that are missing, so some must be due at any time.
const SPREAD_STEPS: Millis = 2;

/// Where a renewal's sequence number holds the interval of a [`Rest`]. No counter reaches these bits.
const INTERVAL_SHIFT: u32 = 48;
const WATCHED_BIT: u64 = 1 << (INTERVAL_SHIFT - 1);

/// The intervals that the leader asks of nodes without fenced pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pace {
    pub watched_ms: Millis,
    pub unwatched_ms: Millis,
}

impl Pace {
    /// The pace for a cluster of `nodes`, of which `unwatched` rest without a watching neighbor. `None` if resting
    /// would not even halve their renewals.
    pub fn of(nodes: usize, unwatched: usize, per_second: u32, times: &LeaseTimes) -> Option<Self> {
        let interval_ms = |count: usize| (count as Millis * 1_000 / Millis::from(per_second.max(1))).min(REST_MS_MAX);
        let pace = Self { watched_ms: interval_ms(nodes), unwatched_ms: interval_ms(unwatched).max(times.renew_ms) };
        (pace.watched_ms > 2 * times.renew_ms).then_some(pace)
    }

    /// The pace of a node that knows its cluster to be large, but has not heard from the leader yet.
    pub fn assumed(times: &LeaseTimes) -> Self {
        Self { watched_ms: REST_MS_MAX, unwatched_ms: times.renew_ms }
    }
}

/// What a resting node announces with each renewal.
///
/// It travels in the renewal's sequence number. Servers of all versions relay and echo that unchanged, and it cannot be
/// lost separately from its renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rest {
    /// The time until the next renewal, at most.
    pub next_ms: Millis,
    /// Whether a neighbor would report the node's silence.
    pub is_watched: bool,
}

impl Rest {
    /// The announcement in a sequence number; `None` for an ordinary renewal.
    pub fn of(seq: u64) -> Option<Self> {
        let next_ms = (seq >> INTERVAL_SHIFT).min(REST_MS_MAX);
        (next_ms > 0).then_some(Self { next_ms, is_watched: seq & WATCHED_BIT != 0 })
    }

    /// Adds the announcement to a sequence number.
    pub fn mark(self, seq: u64) -> u64 {
        let watched = if self.is_watched { WATCHED_BIT } else { 0 };
        self.next_ms << INTERVAL_SHIFT | watched | seq
    }
}

/// A node's side of resting: when its next renewal is due. Part of [`crate::renewal::Renewal`].
#[derive(Debug, Default)]
pub(crate) struct Resting {
    /// The pace, and the term of the leader that set it.
    pace: Option<(Pace, u64)>,
    is_watched: bool,
    /// The interval that the last renewal announced; `None` if it was an ordinary one.
    announced_ms: Option<Millis>,
    /// How many renewals that were due have gone out since the last answer.
    unanswered: u32,
    /// Differs between nodes. All renew with a new leader at once, and must not stay in step afterwards.
    spread: u64,
    /// How many of the next intervals are shortened for that.
    spread_steps: Millis,
}

impl Resting {
    pub fn has_pace(&self) -> bool {
        self.pace.is_some()
    }

    pub fn has_announced(&self) -> bool {
        self.announced_ms.is_some()
    }

    pub fn awaits_answer(&self) -> bool {
        self.unanswered > 0
    }

    pub fn set_pace(&mut self, pace: Option<Pace>, term: u64) {
        // An assumed pace has spread the renewals over the wrong interval.
        if self.pace.is_none_or(|(_, set_in)| set_in == 0) {
            self.spread_steps = SPREAD_STEPS;
        }
        self.pace = pace.map(|pace| (pace, term));
    }

    pub fn set_watched(&mut self, is_watched: bool) {
        // Until now, it has renewed at another interval.
        if is_watched && !self.is_watched {
            self.spread_steps = SPREAD_STEPS;
        }
        self.is_watched = is_watched;
    }

    pub fn set_spread(&mut self, spread: u64) {
        self.spread = spread;
    }

    /// The time from the last renewal to the next. Shorter than announced if the node has lost its watchers since.
    pub fn period_ms(&self, times: &LeaseTimes) -> Millis {
        self.announced_ms.unwrap_or(times.renew_ms).min(self.interval_ms(times))
    }

    /// How much longer than usual an answer shows that there is a leader: one renewal may be lost.
    pub fn answer_lasts_ms(&self, times: &LeaseTimes) -> Millis {
        self.announced_ms.map_or(0, |announced_ms| 2 * announced_ms.max(self.interval_ms(times)))
    }

    /// Records a renewal that was due, and returns its announcement. `is_first`: it is the first with a new leader.
    pub fn renew(&mut self, is_first: bool, times: &LeaseTimes) -> Rest {
        self.unanswered = if is_first { 1 } else { self.unanswered.saturating_add(1) };

        if is_first {
            self.spread_steps = SPREAD_STEPS;
        }

        let mut next_ms = self.interval_ms(times);
        if self.spread_steps > 0 {
            self.spread_steps -= 1;
            next_ms -= self.spread % next_ms.max(1) / SPREAD_STEPS;
        }
        self.announce(next_ms.max(times.renew_ms))
    }

    /// Records a renewal that a server asked for, and returns its announcement.
    pub fn answer_ping(&mut self, times: &LeaseTimes) -> Rest {
        self.announce(self.interval_ms(times))
    }

    /// Makes the next renewal due after the usual interval, whatever the last one announced.
    pub fn cut_short(&mut self, times: &LeaseTimes) {
        self.announced_ms = self.announced_ms.map(|_| times.renew_ms);
    }

    /// Records an ordinary renewal.
    pub fn wake(&mut self) {
        self.announced_ms = None;
        self.unanswered = 0;
    }

    pub fn answered(&mut self) {
        self.unanswered = 0;
    }

    /// Forgets the pace of an earlier leader. A leader that sets one sends it ahead of each grant.
    pub fn granted_in(&mut self, term: u64) {
        self.pace.take_if(|(_, set_in)| *set_in < term);
    }

    fn announce(&mut self, next_ms: Millis) -> Rest {
        self.announced_ms = Some(next_ms);
        Rest { next_ms, is_watched: self.is_watched }
    }

    /// Backs off while the leader does not answer, because more renewals would only add to its load.
    fn interval_ms(&self, times: &LeaseTimes) -> Millis {
        let Some((pace, _)) = self.pace else { return times.renew_ms };
        let usual_ms = if self.is_watched { pace.watched_ms } else { pace.unwatched_ms };
        let doublings = self.unanswered.saturating_sub(1).min(8);
        usual_ms.saturating_mul(1 << doublings).min(pace.watched_ms).min(REST_MS_MAX).max(times.renew_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_hears_a_bounded_number_of_heartbeats() {
        let pace = |nodes, unwatched| {
            Pace::of(nodes, unwatched, 500, &LeaseTimes::default()).map(|pace| (pace.watched_ms, pace.unwatched_ms))
        };

        assert_eq!([pace(3, 0), pace(150, 0)], [None, None]);
        assert_eq!(pace(500, 10), Some((1_000, 150)));
        assert_eq!(pace(5_000, 500), Some((3_000, 1_000)));
    }

    #[test]
    fn an_announcement_survives_in_a_sequence_number_and_cannot_exceed_the_limit() {
        for is_watched in [false, true] {
            let rest = Rest { next_ms: 1_234, is_watched };
            assert_eq!(Rest::of(rest.mark(7)), Some(rest));
        }

        assert_eq!(Rest::of(7), None);
        assert_eq!(Rest::of(u64::MAX).map(|rest| rest.next_ms), Some(REST_MS_MAX));
    }
}
