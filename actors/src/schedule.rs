//! Seeded scheduling for simulated systems, which makes races discoverable and reproducible.
//!
//! Before each turn, an actor, supervisor or start job consults the schedule, which may make it yield. Each actor has
//! its own pace, so some seeds produce a very slow actor. A message is in the receiver's mailbox when `tell` returns,
//! so messages from one sender are never reordered, and every interleaving could also occur with real threads.
//!
//! Only simulated systems have a schedule. It is created by [`crate::SystemBuilder::seed`] and `testkit`.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

/// How many of 16 turns an actor yields, for each pace.
const PACES: [u64; 4] = [2, 8, 12, 15];
/// The Weyl constant of SplitMix64 (Steele, Lea, Flood 2014).
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The turn order of one simulation. Only one thread uses it; it is atomic because systems must be `Sync`.
#[derive(Debug)]
pub(crate) struct Schedule {
    seed: u64,
    drawn: AtomicU64,
    trace: AtomicU64,
}

impl Schedule {
    pub(crate) fn new(seed: u64) -> Self {
        Schedule { seed, drawn: AtomicU64::new(mix(seed)), trace: AtomicU64::new(0) }
    }

    /// Returns the next pseudo-random number.
    pub(crate) fn draw(&self) -> u64 {
        mix(self.drawn.fetch_add(GOLDEN, Relaxed))
    }

    /// Returns whether the actor with this id yields its turn.
    pub(crate) fn passes(&self, actor: u64) -> bool {
        let pace = PACES[(mix(self.seed ^ mix(actor)) % PACES.len() as u64) as usize];
        let passes = self.draw() % 16 < pace;
        if !passes {
            self.trace.store(mix(self.trace.load(Relaxed) ^ actor), Relaxed);
        }
        passes
    }

    /// Waits for this actor's turn.
    pub(crate) async fn turn(&self, actor: u64) {
        std::future::poll_fn(|cx| {
            if self.passes(actor) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Returns how many messages an actor handles in this turn. Usually one, so that other actors interleave.
    pub(crate) fn messages(&self, max: u32) -> u32 {
        match self.draw() % 8 {
            0 => max,
            1 => 3,
            _ => 1,
        }
    }

    /// Returns a hash of all turns so far and their order.
    #[cfg(feature = "testkit")]
    pub(crate) fn fingerprint(&self) -> u64 {
        self.trace.load(Relaxed)
    }
}

/// SplitMix64's finalizer.
pub(crate) fn mix(z: u64) -> u64 {
    let z = z.wrapping_add(GOLDEN);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(seed: u64) -> (Vec<bool>, u64) {
        let schedule = Schedule::new(seed);
        let passes = (0..200).map(|n| schedule.passes(n % 7)).collect();
        (passes, schedule.fingerprint())
    }

    #[test]
    fn the_seed_determines_the_order() {
        assert_eq!(turns(1), turns(1));
        assert_ne!(turns(1), turns(2));
    }

    #[test]
    fn no_actor_is_skipped_forever() {
        for seed in 0..100 {
            let schedule = Schedule::new(seed);
            for actor in 0..20 {
                assert!((0..1_000).any(|_| !schedule.passes(actor)), "seed {seed}, actor {actor}");
            }
        }
    }
}
