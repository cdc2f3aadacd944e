//! Whether to ask the leader once more, and what to say when not: the same for writes, reads and changes of the group of servers.
//! Pure: it asks nobody and reads no clock.

use std::time::Duration;

use super::StoreError;
use super::network::{Refusal, TransportError};

/// How long a server that leads may take for the first try. One without an answer is sent again, and applied once all the same.
const FIRST_TRY: Duration = Duration::from_secs(1);

/// Why a try did not bring what was asked for.
#[derive(Debug, thiserror::Error)]
pub enum Miss {
    #[error("no leader is known")]
    NoLeader,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// This server leads, as far as it knows, and the time was over before the others agreed.
    #[error("the other servers did not answer in time")]
    Alone,
    #[error("the leader answered something else than was asked")]
    WrongAnswer,
}

/// The tries of one request, until one of them ends it.
#[derive(Debug)]
pub struct Tries {
    /// What to say in the end when a try may have done it without telling; `None` for what may be asked again at will.
    unknown: Option<StoreError>,
    undecided: bool,
    last: Miss,
    /// What the next try may take, if there is as much left. A large write on a busy machine takes longer than the first, and would else never end.
    patience: Duration,
}

impl Tries {
    /// Of a read, or of a change that is no other when it is made twice.
    pub fn of_repeatable() -> Tries {
        Tries { unknown: None, undecided: false, last: Miss::NoLeader, patience: FIRST_TRY }
    }

    /// Of a write, whose client is told `unknown` when it may have been applied.
    pub fn of_write(unknown: StoreError) -> Tries {
        Tries { unknown: Some(unknown), ..Tries::of_repeatable() }
    }

    /// Before each try: `left` of the time, and why this server takes no part any more, if so. An error ends the request.
    pub fn again(&self, left: Duration, stopped: Option<StoreError>) -> Result<(), StoreError> {
        match stopped {
            Some(error) => Err(self.end(error)),
            None if left.is_zero() => Err(self.end(StoreError::Unavailable { reason: self.last.to_string() })),
            None => Ok(()),
        }
    }

    /// How long the next try may wait for another server's answer, when so much time is `left`.
    pub fn patience(&self, left: Duration) -> Duration {
        self.patience.min(left)
    }

    /// After a try that missed. An error ends the request.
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
            self.patience = self.patience.saturating_mul(2);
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
    fn what_certainly_did_not_happen_is_tried_until_the_time_is_over_and_the_last_reason_is_told() {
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
    fn a_write_that_may_have_been_applied_is_never_said_to_have_failed() {
        let refused = || StoreError::Invalid { reason: "too large".to_owned() };
        for miss in [lost(), Refusal::Undecided.into(), Miss::Alone, Miss::WrongAnswer] {
            let mut tries = write();
            tries.missed(miss).unwrap();
            // A later try that certainly did nothing takes nothing back.
            tries.missed(unreachable()).unwrap();
            tries.again(LEFT, None).unwrap();
            assert_eq!(tries.again(Duration::ZERO, None), Err(UNKNOWN));
            assert_eq!(tries.again(LEFT, Some(StoreError::Closed)), Err(UNKNOWN));
            assert_eq!(tries.missed(Refusal::Final(refused()).into()), Err(UNKNOWN));
        }
        assert_eq!(write().missed(Refusal::Final(refused()).into()), Err(refused()));
    }

    #[test]
    fn each_try_without_an_answer_gives_the_next_one_more_time() {
        let mut tries = write();
        let minute = 60 * LEFT;
        let mut given = Vec::new();
        for miss in [lost(), unreachable(), lost(), lost()] {
            given.push(tries.patience(minute).as_secs());
            tries.missed(miss).unwrap();
        }
        assert_eq!(given, [1, 2, 2, 4]);
        assert_eq!(tries.patience(LEFT), LEFT, "and never more than there is");
    }

    #[test]
    fn what_may_be_repeated_has_no_unknown_outcome() {
        let mut tries = Tries::of_repeatable();
        tries.missed(Miss::Alone).unwrap();
        let reason = "the other servers did not answer in time".to_owned();
        assert_eq!(tries.again(Duration::ZERO, None), Err(StoreError::Unavailable { reason }));
        assert_eq!(tries.missed(Refusal::Final(StoreError::Closed).into()), Err(StoreError::Closed));
    }
}
