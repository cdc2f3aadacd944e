//! Decides when and how to explain that a command is waiting for a leader. Does no I/O: `servers` probes and prints.
//!
//! A server waits five seconds for a leader before it rejects a request (less if it has long had none), and a command
//! retries for ten more. A slow cluster must not be reported as leaderless, so the message also requires a failed
//! probe, which any server with a leader answers immediately.

use std::time::Duration;

/// Shorter waits are not explained.
pub const QUIET: Duration = Duration::from_millis(800);

/// The state of a cluster's servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Availability {
    pub known: usize,
    /// The number of servers that respond.
    pub living: usize,
    /// Whether any server is available, which requires a quorum.
    pub one_serves: bool,
}

/// Returns the message for a wait of this length, or `None` if there is none or it equals `last_notice`.
pub fn remark(waited: Duration, availability: Availability, last_notice: &str) -> Option<String> {
    let Availability { known, living, one_serves } = availability;
    if waited < QUIET || one_serves {
        return None;
    }
    let why = match living {
        0 => "no server is responding yet".to_owned(),
        1 if known > 1 => format!("no leader: 1 of {known} servers is responding"),
        _ if living * 2 <= known => format!("no leader: {living} of {known} servers are responding"),
        // A majority of the known servers responds.
        _ => "no server is available yet: a leader election may be in progress".to_owned(),
    };
    Some(format!("{why}; see `phalanx status`; waiting ...")).filter(|remark| remark != last_notice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_reason_is_shown_once_and_only_when_no_server_is_available() {
        let availability = |living, known| Availability { known, living, one_serves: false };
        let late = QUIET * 2;
        let alone = "no leader: 1 of 3 servers is responding; see `phalanx status`; waiting ...";
        for (waited, availability, last_notice, expected) in [
            (late, availability(1, 3), "", Some(alone)),
            (late, availability(1, 3), alone, None),
            (QUIET / 2, availability(1, 3), "", None),
            (late, Availability { one_serves: true, ..availability(1, 3) }, "", None),
        ] {
            assert_eq!(
                remark(waited, availability, last_notice).as_deref(),
                expected,
                "{availability:?} after {waited:?}"
            );
        }
        for (living, known, begins) in [
            (2, 5, "no leader: 2 of 5 servers are responding;"),
            (1, 2, "no leader: 1 of 2 servers is responding;"),
            (1, 1, "no server is available yet"),
            (2, 3, "no server is available yet"),
            (0, 3, "no server is responding yet;"),
        ] {
            let told = remark(late, availability(living, known), alone).unwrap_or_default();
            assert!(told.starts_with(begins), "{living} of {known}: {told:?}");
        }
    }
}
