//! The timing of a pod's own lease (`phalanx.dev/exclusive: "10s"`).
//!
//! Pure. A renewal is a linearizable read that finds the pod assigned and its node not marked as lost. The pod is
//! removed no earlier than one lease length after that mark was written, so the lease may count from the moment the
//! renewal was requested.

use std::time::Duration;

/// A pod's own lease, identified by its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodLease(pub Duration);

/// What a node must do with a pod that has a [`PodLease`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStep {
    Run,
    /// Send SIGTERM, and SIGKILL after this time.
    Stop {
        grace: Duration,
    },
}

impl PodLease {
    /// The interval between renewals.
    pub fn renew_every(self) -> Duration {
        self.0 / 10
    }

    /// How long to wait for a renewal before retrying.
    pub fn answer_within(self) -> Duration {
        (self.0 / 5).max(Duration::from_secs(1))
    }

    /// How long the lease holds after its renewal was requested. The margin allows for drifting clocks and late shims.
    pub fn holds_for(self) -> Duration {
        self.0.saturating_sub(self.0 / 1_000 + Duration::from_millis(150))
    }

    /// The last third of the lease is the pod's time to shut down.
    pub fn step(self, left: Duration) -> LeaseStep {
        if left > self.0 / 3 { LeaseStep::Run } else { LeaseStep::Stop { grace: left } }
    }
}
