//! The leader's side of [`crate::rest`]: the pace, the reports of neighbors, and pings to nodes that are overdue.

use super::{Cadence, Lease, LeaseAction, LeaseState, LeaseTable, LeaseTimes, Millis, PROBES_PER_TICK_MAX};
use crate::rest::{Pace, Rest};

/// The shortest time between two pings to one node.
const PING_AGAIN_MS: Millis = 15;
/// How many reports per second count from one node. It has two neighbors, so more would be a fault or an attack.
const REPORTS_PER_SECOND_MAX: u8 = 4;

impl LeaseTable {
    /// Sets how many heartbeats per second the leader asks for.
    pub(crate) fn set_heartbeat_rate(&mut self, per_second: u32) {
        self.heartbeats_per_second = per_second;
    }

    /// The pace for nodes without fenced pods; `None` if they should not rest.
    pub(crate) fn pace(&self) -> Option<Pace> {
        Pace::of(self.nodes.len(), self.unwatched, self.heartbeats_per_second, &self.times)
    }

    /// Like [`super::LeaseEvent::Renewed`], for a renewal that may announce a rest.
    pub(crate) fn on_renewal(
        &mut self,
        node: String,
        incarnation: u64,
        rest: Option<Rest>,
        now: Millis,
    ) -> Vec<LeaseAction> {
        let mut out = Vec::new();
        self.renewed(node, incarnation, rest, now, &mut out);
        out
    }

    /// Handles a neighbor's report that a node is silent. From then on, the node is treated like one whose heartbeat
    /// to the leader is overdue.
    pub(crate) fn on_report(&mut self, node: &str, by: &str, now: Millis) -> Vec<LeaseAction> {
        let mut out = Vec::new();
        if !self.nodes.get_mut(by).is_some_and(|reporter| reporter.may_report(now)) {
            return out;
        }
        let Some(lease) = self.nodes.get_mut(node) else { return out };
        let Cadence::Resting(rest) = &mut lease.cadence else { return out };

        // The silence counts from the last beat, but never from before the last renewal, which keeps fencing safe.
        let beat = now.saturating_sub(self.times.overdue_ms());
        let excused_ms = lease.excused_ms.min(beat.saturating_sub(lease.renewed));
        rest.is_watched = false;
        lease.spoke = lease.spoke.saturating_sub(lease.excused_ms - excused_ms);
        lease.excused_ms = excused_ms;

        self.suspect(node, now, &mut out);
        out
    }

    /// Returns the overdue nodes to ping again. A resting node sends nothing until it is asked, so a single lost probe
    /// must not decide. The pause grows with the silence and the load.
    pub(crate) fn due_pings(&mut self, now: Millis) -> Vec<String> {
        if !self.has_suspects {
            return Vec::new();
        }

        let least_ms = PING_AGAIN_MS.max(self.overload.delay_ms(Millis::MAX) / 8).min(self.times.ttl_ms);
        let is_due = |lease: &Lease| {
            let pause_ms = least_ms.max(lease.pinged.saturating_sub(lease.round) / 2);
            lease.state == LeaseState::Suspect
                && !lease.is_away
                && lease.cadence != Cadence::Fast
                && now >= lease.pinged + pause_ms
        };

        let mut names = Vec::new();
        for (name, lease) in self.nodes.iter_mut().filter(|(_, lease)| is_due(lease)).take(PROBES_PER_TICK_MAX) {
            lease.pinged = now;
            names.push(name.clone());
        }
        names
    }
}

impl Lease {
    /// Whether a resting node's renewal is late, whatever its timeout. That timeout is long until it is measured, which
    /// takes far longer than for other nodes. Congestion must show before those are suspected.
    pub(super) fn rests_too_long(&self, times: &LeaseTimes, now: Millis) -> bool {
        matches!(self.cadence, Cadence::Resting(_)) && now >= self.spoke + times.overdue_ms() && self.is_expected(now)
    }

    fn may_report(&mut self, now: Millis) -> bool {
        let (second, count) = &mut self.reports;
        if std::mem::replace(second, now / 1_000) != now / 1_000 {
            *count = 0;
        }

        *count = count.saturating_add(1);
        *count <= REPORTS_PER_SECOND_MAX
    }
}
