//! The async runtime for openraft: tokio with a clock that can be slowed (`time`).
//!
//! In simulations, Raft's randomness is derived from a seed.

mod time;

use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::{AsyncRuntime, OptionalSend};

pub use self::time::RaftClock;
use self::time::RaftInstant;

// The replacement is in a separate crate, which has nothing else that we need.
#[allow(deprecated)]
type Tokio = openraft::impls::TokioRuntime;

/// A runtime whose random numbers can be seeded.
type Seeded = DeterministicRng<Tokio>;

thread_local! {
    /// The seed for the next random number generator, in simulations.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// For simulations: derives all of Raft's randomness on this thread from `seed`.
pub fn chance_from(seed: u64) {
    SEED.set(Some(seed));
}

/// Tokio with a [`RaftClock`].
#[derive(Debug)]
pub struct RaftRuntime(Tokio);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = RaftInstant;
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
        match RaftClock::current() {
            Some(clock) => <Tokio as AsyncRuntime>::spawn(clock.scope(future)),
            None => <Tokio as AsyncRuntime>::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        <Tokio as AsyncRuntime>::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline.deadline())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        <Tokio as AsyncRuntime>::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline.deadline(), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        <Tokio as AsyncRuntime>::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = SEED.get();
        SEED.set(seed.map(|seed| seed.wrapping_add(1)));
        let chance = async { <Seeded as AsyncRuntime>::thread_rng() };
        let chance = Seeded::scope(seed.unwrap_or_else(rand::random), chance).now_or_never();
        chance.expect("invariant: the future has no await point, so it is ready at once")
    }

    fn new(threads: usize) -> Self {
        RaftRuntime(<Tokio as AsyncRuntime>::new(threads))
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
    fn randomness_is_deterministic_when_seeded() {
        let config = Config { election_timeout_min: 1_000, election_timeout_max: 1_000_000_000, ..Config::default() };
        let draw = || [(); 4].map(|()| config.new_rand_election_timeout::<RaftRuntime>());
        assert_ne!(draw(), draw());
        chance_from(7);
        let first = draw();
        assert!(first[0] != first[1] && first != draw());
        chance_from(7);
        assert_eq!(draw(), first);
    }
}
