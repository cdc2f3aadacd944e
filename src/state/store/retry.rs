//! Decides whether to retry a request to the leader, and which error to return otherwise. Shared by writes, reads and
//! membership changes. Pure.

use std::time::Duration;

use super::StoreError;
use super::network::{Refusal, TransportError};

/// Timeout for the first attempt. An unanswered request is resent, and still applied only once.
const FIRST_TRY: Duration = Duration::from_secs(1);

/// Why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum Miss {
    #[error("no leader is known")]
    NoLeader,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// This server believes that it is the leader, but a quorum did not respond in time.
    #[error("the other servers did not answer in time")]
    Alone,
    #[error("the leader sent an unexpected response")]
    WrongAnswer,
}

/// The retry state of one request.
#[derive(Debug)]
pub struct Tries {
    /// The final error if an attempt may have succeeded without a response; `None` for idempotent requests.
    unknown: Option<StoreError>,
    undecided: bool,
    last: Miss,
    /// The timeout of the next attempt. It grows, because a large write on a busy machine might otherwise never finish.
    attempt_timeout: Duration,
}

impl Tries {
    /// For a read or an idempotent change.
    pub fn of_repeatable() -> Tries {
        Tries { unknown: None, undecided: false, last: Miss::NoLeader, attempt_timeout: FIRST_TRY }
    }

    /// For a write, whose client gets `unknown` if it may have been applied.
    pub fn of_write(unknown: StoreError) -> Tries {
        Tries { unknown: Some(unknown), ..Tries::of_repeatable() }
    }

    /// Call before each attempt, with the time `left` and the reason why this server has stopped, if any. An error ends
    /// the request.
    pub fn again(&self, left: Duration, stopped: Option<StoreError>) -> Result<(), StoreError> {
        match stopped {
            Some(error) => Err(self.end(error)),
            None if left.is_zero() => Err(self.end(StoreError::Unavailable { reason: self.last.to_string() })),
            None => Ok(()),
        }
    }

    /// The timeout of the next attempt, limited to the time `left`.
    pub fn attempt_timeout(&self, left: Duration) -> Duration {
        self.attempt_timeout.min(left)
    }

    /// Call after a failed attempt. An error ends the request.
    pub fn missed(&mut self, miss: Miss) -> Result<(), StoreError> {
        match miss {
            Miss::Refused(Refusal::Final(error)) => return Err(self.end(error)),
            Miss::NoLeader
            | Miss::Refused(Refusal::NotLeader { .. })
            | Miss::Transport(TransportError::Unreachable { .. }) => {}
            Miss::Refused(Refusal::Undecided)
            | Miss::Transport(TransportError::Lost { .. })
            | Miss::Alone
            | Miss::WrongAnswer => self.undecided = true,
        }
        if matches!(miss, Miss::Transport(TransportError::Lost { .. })) {
            self.attempt_timeout = self.attempt_timeout.saturating_mul(2);
        }
        self.last = miss;
        Ok(())
    }

    fn end(&self, error: StoreError) -> StoreError {
        self.unknown.clone().filter(|_| self.undecided).unwrap_or(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEFT: Duration = Duration::from_secs(1);
    const UNKNOWN: StoreError = StoreError::Unknown { deadline_ms: 5_000 };

    fn write() -> Tries {
        Tries::of_write(UNKNOWN)
    }

    fn lost() -> Miss {
        TransportError::Lost { peer: "s2".to_owned(), reason: "it was killed".to_owned() }.into()
    }

    fn unreachable() -> Miss {
        TransportError::Unreachable { peer: "s2".to_owned(), reason: "there is no connection".to_owned() }.into()
    }

    #[test]
    fn unapplied_request_is_retried_until_deadline_and_returns_last_error() {
        for mut tries in [write(), Tries::of_repeatable()] {
            for miss in [Miss::NoLeader, Refusal::NotLeader { leader: Some(2) }.into(), unreachable()] {
                tries.missed(miss).unwrap();
                tries.again(LEFT, None).unwrap();
            }
            let reason = "s2 cannot be reached: there is no connection".to_owned();
            assert_eq!(tries.again(Duration::ZERO, None), Err(StoreError::Unavailable { reason }));
            assert_eq!(tries.again(LEFT, Some(StoreError::Closed)), Err(StoreError::Closed));
        }
        let reason = "no leader is known".to_owned();
        assert_eq!(write().again(Duration::ZERO, None), Err(StoreError::Unavailable { reason }));
    }

    #[test]
    fn possibly_applied_write_is_never_reported_as_failed() {
        let refused = || StoreError::Invalid { reason: "too large".to_owned() };
        for miss in [lost(), Refusal::Undecided.into(), Miss::Alone, Miss::WrongAnswer] {
            let mut tries = write();
            tries.missed(miss).unwrap();
            // A later attempt that certainly had no effect does not resolve the uncertainty.
            tries.missed(unreachable()).unwrap();
            tries.again(LEFT, None).unwrap();
            assert_eq!(tries.again(Duration::ZERO, None), Err(UNKNOWN));
            assert_eq!(tries.again(LEFT, Some(StoreError::Closed)), Err(UNKNOWN));
            assert_eq!(tries.missed(Refusal::Final(refused()).into()), Err(UNKNOWN));
        }
        assert_eq!(write().missed(Refusal::Final(refused()).into()), Err(refused()));
    }

    #[test]
    fn each_timed_out_attempt_extends_the_next_timeout() {
        let mut tries = write();
        let minute = 60 * LEFT;
        let mut given = Vec::new();
        for miss in [lost(), unreachable(), lost(), lost()] {
            given.push(tries.attempt_timeout(minute).as_secs());
            tries.missed(miss).unwrap();
        }
        assert_eq!(given, [1, 2, 2, 4]);
        assert_eq!(tries.attempt_timeout(LEFT), LEFT, "and never more than there is");
    }

    #[test]
    fn idempotent_request_has_no_unknown_outcome() {
        let mut tries = Tries::of_repeatable();
        tries.missed(Miss::Alone).unwrap();
        let reason = "the other servers did not answer in time".to_owned();
        assert_eq!(tries.again(Duration::ZERO, None), Err(StoreError::Unavailable { reason }));
        assert_eq!(tries.missed(Refusal::Final(StoreError::Closed).into()), Err(StoreError::Closed));
    }
}
