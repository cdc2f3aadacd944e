//! Estimates how many bytes all actors together keep in the store.
//!
//! The store knows its total. That is usually below the quota, and nothing more is needed. Otherwise the keys of
//! everything else are measured now and then, since they are fewer and change more slowly, and are subtracted.

use std::time::Duration;

use phalanx_store::{Consistency, RangeRequest, Store, StoreError, prefix_end};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::StorageError;
use crate::records::PREFIX;

const TOTAL_VALID_FOR: Duration = Duration::from_millis(50);
const OTHERS_VALID_FOR: Duration = Duration::from_secs(30);
const PAGE_KEYS: usize = 1_000;

#[derive(Default)]
pub(crate) struct Quota(Mutex<Measured>);

/// Sizes in bytes, each with the time of its measurement.
#[derive(Default)]
struct Measured {
    total: Option<(u64, Instant)>,
    others: Option<(u64, Instant)>,
}

impl Quota {
    /// Fails if the actors have `quota` bytes or more.
    pub async fn check(&self, store: &dyn Store, quota: u64) -> Result<(), StorageError> {
        let mut measured = self.0.lock().await;
        measured.total.take_if(|(_, at)| at.elapsed() >= TOTAL_VALID_FOR);
        let (total, _) = *measured.total.get_or_insert_with(|| (store.status().bytes, Instant::now()));
        if total < quota {
            return Ok(());
        }

        let used = total.saturating_sub(measured.others(store).await?);
        if used < quota {
            return Ok(());
        }
        Err(StorageError::Full(format!(
            "the actors have saved {used} bytes, and their quota is {quota}; delete state or raise `actor_state_quota`"
        )))
    }

    /// Returns by how many bytes the actors exceed `limit` now.
    pub async fn excess(&self, store: &dyn Store, limit: u64) -> Result<u64, StoreError> {
        let excess = store.status().bytes.saturating_sub(limit);
        if excess == 0 {
            return Ok(0);
        }
        Ok(excess.saturating_sub(self.0.lock().await.others(store).await?))
    }
}

impl Measured {
    async fn others(&mut self, store: &dyn Store) -> Result<u64, StoreError> {
        match self.others.filter(|(_, at)| at.elapsed() < OTHERS_VALID_FOR) {
            Some((others, _)) => Ok(others),
            None => Ok(self.others.insert((measure_others(store).await?, Instant::now())).0),
        }
    }
}

async fn measure_others(store: &dyn Store) -> Result<u64, StoreError> {
    let before = RangeRequest { end: PREFIX.to_owned(), ..RangeRequest::default() };
    let after = RangeRequest { start: prefix_end(PREFIX), ..RangeRequest::default() };

    let mut bytes = 0;
    for mut range in [before.limit(PAGE_KEYS), after.limit(PAGE_KEYS)] {
        loop {
            let page = store.range(range.clone(), Consistency::Local).await?;
            bytes += page.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum::<u64>();

            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            range = range.after(&last.key);
            tokio::task::yield_now().await;
        }
    }
    Ok(bytes)
}
