//! The runtime that Raft's tasks have: tokio, with more time for an answer.
//!
//! Raft gives up an answer to a vote after the shortest time between two elections, and one to a sign of life after the pause between two of them. On
//! a machine with much else to do every answer is later than that, and nobody would ever lead. What comes late still counts: a vote until its
//! candidate begins anew, a sign of life as of when it was due. How long each request waits is said in `network`, up to [`PATIENCE`].
//! Must never change when something is done, only for how long an answer is waited for.
//!
//! In simulations what Raft leaves to chance follows from a seed.

use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::{AsyncRuntime, OptionalSend};

/// The longest wait for an answer to one of Raft's short requests.
pub const PATIENCE: Duration = Duration::from_secs(1);

// Raft would have it from a crate of its own, which has nothing else for us.
#[allow(deprecated)]
type Tokio = openraft::impls::TokioRuntime;

/// What has randomness of a kind that can be made from a seed.
type Seeded = DeterministicRng<Tokio>;

thread_local! {
    /// Of the next chance, in simulations.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// For simulations: from now on all that Raft leaves to chance on this thread follows from `seed`.
pub fn chance_from(seed: u64) {
    SEED.set(Some(seed));
}

/// See the module.
#[derive(Debug)]
pub struct Patient(Tokio);

impl AsyncRuntime for Patient {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Seeded as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        <Tokio as AsyncRuntime>::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        <Tokio as AsyncRuntime>::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        <Tokio as AsyncRuntime>::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        <Tokio as AsyncRuntime>::timeout(duration.max(PATIENCE), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        <Tokio as AsyncRuntime>::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        <Tokio as AsyncRuntime>::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = SEED.get();
        SEED.set(seed.map(|seed| seed.wrapping_add(1)));
        let chance = async { <Seeded as AsyncRuntime>::thread_rng() };
        let chance = Seeded::scope(seed.unwrap_or_else(rand::random), chance).now_or_never();
        chance.expect("invariant: it waits for nothing")
    }

    fn new(threads: usize) -> Self {
        Patient(<Tokio as AsyncRuntime>::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        <Tokio as AsyncRuntime>::block_on(&mut self.0, future)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Config;

    use super::*;

    #[test]
    fn chance_follows_from_a_seed_where_there_is_one() {
        let config = Config { election_timeout_min: 1_000, election_timeout_max: 1_000_000_000, ..Config::default() };
        let draw = || [(); 4].map(|()| config.new_rand_election_timeout::<Patient>());
        assert_ne!(draw(), draw());
        chance_from(7);
        let first = draw();
        assert!(first[0] != first[1] && first != draw());
        chance_from(7);
        assert_eq!(draw(), first);
    }
}
