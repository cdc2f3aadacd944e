//! When a single replica on a silent node is replaced.
//!
//! ```text
//!   nothing answers for `replaceAfter` ──▶ displaced: a replacement starts, and gets no traffic
//!       anything answers, or many nodes fail ──▶ the replacement is deleted
//!       the replacement is available ─────────▶ the pod is deleted, and only that moves the traffic
//! ```
//! Pure. A deletion cannot be undone, so no leader gives the pod its traffic back.

use std::time::Duration;

/// The result of probing one port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    #[default]
    None,
    Refused,
    /// The kernel has accepted a connection or a ping, as that of a hung machine does too.
    Accepted,
    /// A program has sent data, or closed the connection.
    Reacted,
}

/// The replies of one round of probes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Round {
    pub pod: Reply,
    /// The best reply of any port on the pod's machine.
    pub machine: Reply,
    /// Whether a readiness probe has shown that the pod listens on the probed port.
    pub should_listen: bool,
    /// Whether the node's transport or pod range has answered another machine.
    pub is_reached: bool,
    /// Whether the silence may be the leader's own; see [`crate::majority`].
    pub lacks_majority: bool,
}

/// What the probes have found since a pod's node fell silent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Silence {
    /// The rounds in a row without an answer, or `None` before the first. Unlike time, they do not pass while the
    /// leader itself is stalled.
    unanswered: Option<u32>,
    /// Until a connection is accepted, a firewall may explain why the pod does not answer.
    can_be_probed: bool,
}

impl Silence {
    /// The length of a round.
    pub const ROUND: Duration = Duration::from_secs(1);

    pub fn record(&mut self, round: Round) {
        self.can_be_probed |= round.pod >= Reply::Accepted;

        let may_run = match round.pod {
            _ if round.lacks_majority => true,
            Reply::Refused if round.should_listen || self.can_be_probed => false,
            _ if round.is_reached => true,
            // A busy pod may not react, so any program of the machine will do.
            _ if self.can_be_probed => round.machine == Reply::Reacted,
            _ => round.machine != Reply::None,
        };
        self.unanswered = Some(if may_run { 0 } else { self.unanswered.unwrap_or(0).saturating_add(1) });
    }

    /// Whether the pod needs a replacement. `lost_for` is how long its node has been lost outside a mass failure.
    pub fn displaces(self, is_displaced: bool, lost_for: Duration, replace_after: Duration) -> bool {
        match self.unanswered {
            Some(0) => false,
            // The first round's probes were sent after no time at all.
            Some(rounds) => is_displaced || lost_for.min(Self::ROUND * (rounds - 1)) >= replace_after,
            None => is_displaced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reply::{Accepted, None, Reacted, Refused};
    use super::*;

    const WAIT: Duration = Duration::from_secs(15);

    #[test]
    fn a_pod_stays_while_it_answers_or_cannot_be_probed_on_a_machine_that_does() {
        for (what, first, pod, machine, should_listen, is_replaced) in [
            ("no power", None, None, None, true, true),
            ("only the agent is down", Reacted, Reacted, Reacted, true, false),
            ("the machine hangs", Accepted, Accepted, Accepted, true, true),
            ("the pod is busy", Accepted, None, Reacted, true, false),
            ("the pod died with its agent", Refused, Refused, Reacted, true, true),
            ("the pod died later", Reacted, Refused, Reacted, false, true),
            ("the pod has never listened", Refused, Refused, Refused, false, false),
            ("a policy blocks the leader", None, None, Refused, true, false),
        ] {
            let mut silence = Silence::default();
            silence.record(Round { pod: first, machine, should_listen, ..Round::default() });
            (0..60).for_each(|_| silence.record(Round { pod, machine, should_listen, ..Round::default() }));

            assert_eq!(silence.displaces(false, WAIT, WAIT), is_replaced, "{what}");
        }
    }

    #[test]
    fn a_lost_majority_or_an_answer_to_a_peer_restarts_the_wait() {
        let silent = Round::default();
        for doubt in [Round { lacks_majority: true, ..silent }, Round { is_reached: true, ..silent }] {
            let mut silence = Silence::default();
            (0..60).for_each(|_| silence.record(silent));

            silence.record(doubt);
            assert!(!silence.displaces(true, WAIT, WAIT), "{doubt:?}");

            (0..15).for_each(|_| silence.record(silent));
            assert!(!silence.displaces(false, Duration::MAX, WAIT), "{doubt:?}");
        }
    }

    #[test]
    fn only_an_unbroken_silence_of_the_full_length_displaces() {
        let mut silence = Silence::default();
        assert!(silence.displaces(true, Duration::ZERO, WAIT), "a new leader keeps the replacement");

        for _ in 0..2 {
            for _ in 0..16 {
                assert!(!silence.displaces(false, Duration::MAX, WAIT));
                silence.record(Round::default());
            }
            assert!(silence.displaces(false, WAIT, WAIT));
            assert!(!silence.displaces(false, WAIT / 2, WAIT));

            silence.record(Round { machine: Refused, ..Round::default() });
            assert!(!silence.displaces(true, WAIT, WAIT));
        }
    }
}
