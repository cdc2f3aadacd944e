//! Decides whether a storage is unusable: its probe fails, or its writes do, and no write succeeds. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::storage::StorageError;

/// For how long errors are tolerated that may pass by themselves. A restart or an election takes less.
pub(super) const TOLERATED: Duration = Duration::from_secs(3);
/// Failed writes count for this long. A member that is not ready gets no calls that could show its recovery.
const WRITES_COUNT_FOR: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Health {
    probes: Option<Failures>,
    writes: Option<Failures>,
    /// The key of the first failed write. One key proves nothing, since its record may be damaged or locked.
    failed_key: Option<(String, Instant)>,
    last_saved: Option<Instant>,
}

/// Failures without a success between them.
struct Failures {
    first: Instant,
    last: Instant,
    error: StorageError,
}

impl Failures {
    fn extend(failures: &mut Option<Self>, error: StorageError, at: Instant) {
        let first = failures.as_ref().map_or(at, |failures| failures.first);
        *failures = Some(Self { first, last: at, error });
    }

    fn is_lasting(&self, now: Instant) -> bool {
        matches!(self.error, StorageError::Failed(_) | StorageError::Full(_)) || now >= self.first + TOLERATED
    }
}

impl Health {
    /// Notes the result of a probe that has started at `begun`.
    pub fn note_probe(&mut self, result: Result<(), StorageError>, begun: Instant) {
        match result {
            Ok(()) => self.probes = None,
            // The storage is only busy.
            Err(_) if self.last_saved > Some(begun) => {}
            Err(error) => Failures::extend(&mut self.probes, error, begun),
        }
    }

    pub fn note_saved(&mut self, now: Instant) {
        *self = Self { last_saved: Some(now), ..Self::default() };
    }

    pub fn note_failed_write(&mut self, key: &str, error: StorageError, now: Instant) {
        self.writes.take_if(|writes| now >= writes.last + WRITES_COUNT_FOR);
        self.failed_key.take_if(|(_, at)| now >= *at + WRITES_COUNT_FOR);

        let (first_key, _) = self.failed_key.get_or_insert_with(|| (key.to_owned(), now));
        if first_key.as_str() != key || matches!(error, StorageError::Full(_)) {
            Failures::extend(&mut self.writes, error, now);
        }
    }

    /// Returns the error of the last probe, even if it is still tolerated.
    pub fn probe_error(&self) -> Option<&StorageError> {
        self.probes.as_ref().map(|probes| &probes.error)
    }

    pub fn problem(&self, now: Instant) -> Option<&StorageError> {
        let writes = self.writes.iter().filter(|writes| now < writes.last + WRITES_COUNT_FOR);
        self.probes.iter().chain(writes).find(|failures| failures.is_lasting(now)).map(|failures| &failures.error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_counts_once_it_has_lasted_and_unless_writes_succeed() {
        let start = Instant::now();
        let down = StorageError::Unavailable("down".into());
        let mut health = Health::default();

        health.note_probe(Err(down.clone()), start);
        assert_eq!([health.problem(start), health.problem(start + TOLERATED)], [None, Some(&down)]);

        health.note_saved(start + TOLERATED);
        health.note_probe(Err(down), start);
        assert_eq!(health.problem(start + 2 * TOLERATED), None);
    }

    #[test]
    fn failed_writes_count_from_the_second_key_and_for_a_while() {
        let start = Instant::now();
        let denied = StorageError::Failed("denied".into());
        let mut health = Health::default();

        health.note_failed_write("a", denied.clone(), start);
        health.note_failed_write("a", denied.clone(), start);
        assert_eq!(health.problem(start + TOLERATED), None);

        health.note_failed_write("b", denied.clone(), start);
        health.note_probe(Ok(()), start);
        assert_eq!([health.problem(start), health.problem(start + WRITES_COUNT_FOR)], [Some(&denied), None]);
    }
}
