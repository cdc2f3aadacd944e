//! Spaces out passes over all Ingresses in proportion to their number. The passes then take a fixed share of the time,
//! and a burst of changes costs no more for each Ingress in a large cluster than in a small one.
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Many times what a pass spends on one Ingress.
const INTERVAL_PER_INGRESS: Duration = Duration::from_micros(500);
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// When the last pass began.
#[derive(Default)]
pub struct Batches(Mutex<Option<Instant>>);

impl Batches {
    /// Waits until the next pass may begin. After a quiet time, that is at once.
    pub async fn wait(&self, ingresses: usize) {
        let interval = INTERVAL_PER_INGRESS.saturating_mul(u32::try_from(ingresses).unwrap_or(u32::MAX));
        let last = *self.0.lock();
        if let Some(last) = last {
            tokio::time::sleep_until(last + interval.min(INTERVAL_MAX)).await;
        }
        *self.0.lock() = Some(Instant::now());
    }
}
