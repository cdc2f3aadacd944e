//! When a step may be repeated, and which failures users must know about. Pure.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use tokio::time::Instant;

use crate::record::Change;
use crate::rules::Step;

/// The least time between two steps of one kind. It also gives the later steps their turn.
const PAUSE: Duration = Duration::from_millis(300);
/// For those that keep a disk busy or hold up writes. A broken disk would otherwise be attached in a tight loop.
const LONG_PAUSE: Duration = Duration::from_secs(5);
/// Fewer failures in a row are no problem yet.
const FAILURES_MIN: u32 = 3;

type Kind = (Discriminant<Step>, Option<Discriminant<Change>>);

/// The last attempt of each kind of step.
#[derive(Default)]
pub(super) struct Attempts(HashMap<Kind, Attempt>);

struct Attempt {
    next: Instant,
    error: Option<String>,
    failures: u32,
}

impl Attempts {
    /// Returns the error if it is new.
    pub fn ended(&mut self, step: &Step, error: Option<String>, now: Instant) -> Option<String> {
        let before = self.0.remove(&kind(step));
        let is_new = before.as_ref().is_none_or(|before| before.error != error);
        let failures = if error.is_some() { before.map_or(0, |before| before.failures).saturating_add(1) } else { 0 };

        let is_costly = matches!(step, Step::Create | Step::Attach | Step::Reserve(_) | Step::Resize | Step::Keep);
        let next = now + if is_costly { LONG_PAUSE } else { PAUSE };
        self.0.insert(kind(step), Attempt { next, error: error.clone(), failures });
        error.filter(|_| is_new)
    }

    /// With a newer record, the next write need not wait.
    pub fn wrote(&mut self, step: &Step, has_news: bool, now: Instant) {
        self.0.insert(kind(step), Attempt { next: if has_news { now } else { now + PAUSE }, error: None, failures: 0 });
    }

    pub fn is_due(&self, step: &Step, now: Instant) -> bool {
        self.0.get(&kind(step)).is_none_or(|attempt| attempt.next <= now)
    }

    /// The lasting error of a step, unless the copy works without that step.
    pub fn problem(&self, step: &Step, is_new_volume: bool) -> Option<&str> {
        let is_optional = matches!(step, Step::Reserve(_) | Step::Resize | Step::Fit(_) | Step::Unmount | Step::Demote);
        let attempt = self.0.get(&kind(step)).filter(|attempt| attempt.failures >= FAILURES_MIN)?;
        attempt.error.as_deref().filter(|_| is_new_volume || !is_optional)
    }
}

fn kind(step: &Step) -> Kind {
    (discriminant(step), if let Step::Write(change) = step { Some(discriminant(change)) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_of_a_needed_step_is_a_problem_and_its_report_is_not_delayed() {
        let now = Instant::now();
        let pair = Step::Write(Change::Pair);
        let mut attempts = Attempts::default();

        for round in 1..=FAILURES_MIN {
            assert_eq!(attempts.problem(&pair, false), None);
            assert_eq!(attempts.ended(&pair, Some("full".to_owned()), now).is_some(), round == 1);
            attempts.ended(&Step::Reserve(1), Some("full".to_owned()), now);
        }

        assert_eq!((attempts.problem(&pair, false), attempts.problem(&Step::Reserve(1), false)), (Some("full"), None));
        assert!(!attempts.is_due(&pair, now) && attempts.is_due(&Step::Write(Change::Report(None)), now));
    }
}
