//! Finds the memory for a body that is read ahead.
//!
//! Bodies of unknown length that all grow at once would fill the memory before any is complete. So one grows freely only
//! while that leaves room for two of the largest, of which one may be slow. Otherwise it waits until it can reserve all
//! that it may need. Other traffic may never leave that much, so one body at a time has the *turn* to try without.
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::ingress::budget::{Budget, Charge, Exhausted, Spare, Turn};

/// Up to this size, a body never waits for another.
const TINY_BYTES_MAX: u64 = 64 << 10;
/// Up to this size, it may use this share of the spare memory instead of waiting.
const SMALL_BYTES_MAX: u64 = 1 << 20;
const SPARE_PERCENT: u64 = 75;
/// The fraction of the memory limit that bodies leave for new requests.
const MARGIN_FRACTION: u64 = 32;
/// How long a body waits. Soon after, its connection would count as stalled.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const MEMORY_POLL: Duration = Duration::from_millis(100);

/// The memory of one body.
pub struct Room {
    budget: Arc<Budget>,
    charge: Charge,
    /// The part of the charge that is reserved, and not yet used.
    unused: u64,
    taken: u64,
    spare: Vec<Spare>,
    turn: Option<Turn>,
}

impl Room {
    pub fn new(budget: Arc<Budget>, charge: Charge) -> Self {
        Self { budget, charge, unused: 0, taken: 0, spare: Vec::new(), turn: None }
    }

    /// For a body of a known length, which can be streamed instead.
    pub fn take_modestly(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.charge.grow_modestly(bytes)
    }

    /// Waits for more memory for a body that takes at most `bytes_max` in all.
    pub async fn take(&mut self, bytes: u64, bytes_max: u64) -> Result<(), Exhausted> {
        let budget = self.budget.clone();
        let mut turn = pin!(budget.turn());
        let deadline = Instant::now() + WAIT_TIMEOUT;

        while !self.try_take(bytes, bytes_max) {
            if Instant::now() >= deadline {
                return Err(self.charge.refuse());
            } else if self.turn.is_some() {
                sleep(MEMORY_POLL).await;
            } else {
                self.turn = timeout(MEMORY_POLL, &mut turn).await.ok();
            }
        }
        self.taken += bytes;
        Ok(())
    }

    /// Gives back what only a growing body needs.
    pub fn stop_growing(&mut self) {
        let used = self.charge.bytes() - std::mem::take(&mut self.unused);
        self.charge.shrink_to(used);
        self.turn = None;
    }

    pub fn clear(&mut self) {
        self.charge.shrink_to(0);
        self.spare.clear();
    }

    fn try_take(&mut self, bytes: u64, bytes_max: u64) -> bool {
        if self.unused >= bytes {
            self.unused -= bytes;
            return true;
        }

        let size = self.taken + bytes;
        let margin = self.budget.limit() / MARGIN_FRACTION;
        if self.charge.grow_leaving(bytes, if size <= TINY_BYTES_MAX { 0 } else { margin + 2 * bytes_max }) {
            return true;
        }
        if size <= SMALL_BYTES_MAX
            && let Some(spare) = self.budget.spare(bytes, SPARE_PERCENT)
        {
            self.spare.push(spare);
            return true;
        }

        let rest = bytes_max.saturating_sub(size);
        if self.charge.grow_leaving(bytes + rest, margin) {
            self.unused += rest;
            self.turn = None;
            return true;
        }
        self.turn.is_some() && self.charge.grow_leaving(bytes, margin)
    }
}
