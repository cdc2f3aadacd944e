//! Randomness for dial jitter, QUIC connection ids and fault injection. It is unpredictable, unless a seed is given
//! so that a simulation can be replayed. It is never used for keys, which TLS generates itself.

use parking_lot::Mutex;
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

#[derive(Debug)]
pub(crate) struct Random(Mutex<StdRng>);

impl Random {
    pub(crate) fn new(seed: Option<u64>) -> Self {
        Self(Mutex::new(seed.map_or_else(rand::make_rng, StdRng::seed_from_u64)))
    }

    /// Returns a uniform number in 0.0..1.0.
    pub(crate) fn fraction(&self) -> f64 {
        self.0.lock().random()
    }

    /// Returns true with this probability.
    pub(crate) fn happens(&self, probability: f64) -> bool {
        // Skip the draw for 0 and 1, so that an unset fault costs nothing.
        probability > 0.0 && (probability >= 1.0 || self.fraction() < probability)
    }

    pub(crate) fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.lock().fill_bytes(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_deterministic_per_seed() {
        let draw = |seed| -> [u8; 32] { Random::new(seed).bytes() };
        assert_eq!(draw(Some(7)), draw(Some(7)));
        assert_ne!(draw(Some(7)), draw(Some(8)));
        assert_ne!(draw(None), draw(None));
    }

    #[test]
    fn probability_one_always_hits_and_zero_never() {
        let random = Random::new(None);
        assert!((0..100).all(|_| random.happens(1.0) && !random.happens(0.0)));
        assert!((0..100).all(|_| (0.0..1.0).contains(&random.fraction())));
    }
}
