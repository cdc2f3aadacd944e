//! A seeded random number generator (SplitMix64) that gives the same sequence on every machine and in every version.

use std::ops::RangeInclusive;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct Chance(u64);

impl Chance {
    /// Returns an independent generator for one part of a simulation, so that other parts do not affect its sequence.
    pub fn of(seed: u64, part: u64) -> Chance {
        let mut mixed = Chance(seed);
        mixed.0 = mixed.draw() ^ part.wrapping_mul(0xd134_2543_de82_ef95);
        mixed.draw();
        mixed
    }

    fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`. `end` must not be 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.draw() % end
    }

    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.below(range.end() - range.start() + 1)
    }

    /// Returns a duration from a range of milliseconds.
    pub fn ms(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<T: Clone>(&mut self, among: &[T]) -> Option<T> {
        if among.is_empty() {
            return None;
        }
        let at = usize::try_from(self.below(among.len() as u64)).unwrap_or(0);
        among.get(at).cloned()
    }
}
