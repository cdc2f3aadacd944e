//! Decides when new connections may take the path to a new neighbour, which can be either a route or the tunnel. Pure.
//!
//! A hold begins again only if the peer moves to another address. `pods::holds` applies it.
use std::time::{Duration, Instant};

/// How long a hold lasts without a result. The peer may be stopped or use CNI plugins, and still have pods.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// With fewer neighbours behind the tunnel, the fault may be theirs instead of the network's.
const TUNNELS_MIN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// The time limit starts at the next review.
    New,
    Until(Instant),
    Released,
}

impl Hold {
    pub fn review(self, now: Instant, evidence: Evidence) -> Self {
        match (self, evidence) {
            (Self::Released, _) | (_, Evidence::Decided | Evidence::Unprobed(Verdict::Direct)) => Self::Released,
            (Self::New, _) => Self::Until(now + HOLD_MAX),
            (Self::Until(end), _) if end <= now => Self::Released,
            (Self::Until(_), _) => self,
        }
    }

    pub fn is_on(self) -> bool {
        self != Self::Released
    }

    pub fn next_review(self, now: Instant) -> Option<Instant> {
        match self {
            Self::New => Some(now),
            Self::Until(end) => Some(end),
            Self::Released => None,
        }
    }
}

/// What is known about a held path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Evidence {
    /// Probes have passed in both directions, or have failed on both paths. A firewall may drop only the probes, so the
    /// route is then still the best guess.
    Decided,
    Pending,
    /// The peer is not in this node's sample of a large cluster.
    Unprobed(Verdict),
}

/// What the proven paths to neighbours say about their network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Direct,
    Tunnel,
    Unknown,
}

impl Verdict {
    pub fn of(direct: usize, tunnels: usize) -> Self {
        if direct > tunnels {
            Self::Direct
        } else if direct == 0 && tunnels >= TUNNELS_MIN {
            Self::Tunnel
        } else {
            Self::Unknown
        }
    }
}
