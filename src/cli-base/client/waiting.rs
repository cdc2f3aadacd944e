//! What people are told while a command waits for a cluster in which nobody leads, and when. Pure: `servers` looks, and prints.
//!
//! A server tries for five seconds to find a leader before it refuses, or for a moment where it has had none for long. A command asks on for ten
//! seconds after those five. Must never call a cluster leaderless that is merely slow: a second question, which every server that reaches a leader
//! answers at once, has to have no answer.

use std::time::Duration;

/// Of a shorter wait nothing is said.
pub const QUIET: Duration = Duration::from_millis(800);

/// How the servers of a cluster stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stand {
    pub known: usize,
    /// Those that say anything.
    pub living: usize,
    /// One of them answers for the cluster, which takes more than half of all.
    pub one_serves: bool,
}

/// What to say after so long a wait. `None` where there is nothing to say, or `said` was that already.
pub fn remark(waited: Duration, stand: Stand, said: &str) -> Option<String> {
    let Stand { known, living, one_serves } = stand;
    if waited < QUIET || one_serves {
        return None;
    }
    let why = match living {
        0 => "no server answers yet".to_owned(),
        1 if known > 1 => format!("no server leads: 1 of {known} servers answers"),
        _ if living * 2 <= known => format!("no server leads: {living} of {known} servers answer"),
        // Enough are there, as far as one knows here.
        _ => "no server answers for the cluster yet: it may be choosing a leader".to_owned(),
    };
    Some(format!("{why}; see `phalanx status`; waiting ...")).filter(|remark| remark != said)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_are_told_once_why_they_wait_and_only_where_nobody_serves() {
        let stand = |living, known| Stand { known, living, one_serves: false };
        let late = QUIET * 2;
        let alone = "no server leads: 1 of 3 servers answers; see `phalanx status`; waiting ...";
        for (waited, stand, said, expected) in [
            (late, stand(1, 3), "", Some(alone)),
            (late, stand(1, 3), alone, None),
            (QUIET / 2, stand(1, 3), "", None),
            (late, Stand { one_serves: true, ..stand(1, 3) }, "", None),
        ] {
            assert_eq!(remark(waited, stand, said).as_deref(), expected, "{stand:?} after {waited:?}");
        }
        for (living, known, begins) in [
            (2, 5, "no server leads: 2 of 5 servers answer;"),
            (1, 2, "no server leads: 1 of 2 servers answers;"),
            (1, 1, "no server answers for the cluster yet"),
            (2, 3, "no server answers for the cluster yet"),
            (0, 3, "no server answers yet;"),
        ] {
            let told = remark(late, stand(living, known), alone).unwrap_or_default();
            assert!(told.starts_with(begins), "{living} of {known}: {told:?}");
        }
    }
}
