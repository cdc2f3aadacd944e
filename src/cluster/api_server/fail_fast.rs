//! The store as clients of the API have it: where nobody has led for seconds, they are told so soon.
//!
//! The store itself looks for a leader for five seconds, which outlasts elections and restarts. But a command may make several requests, and some
//! clients ask again after each refusal, up to ten times, and say nothing meanwhile: their users would see nothing for a minute.
//!
//! Must never refuse what the store would do: the lease says only when to doubt, and the store whether somebody leads. Made by `server`, for the
//! gateway alone.

use std::time::Duration;

use async_trait::async_trait;
use phalanx_store::{
    Consistency, KeyValue, Leadership, RangeRequest, RangeResult, ReplicatedStore, Revision, Store, StoreError,
    StoreStatus, Txn, TxnResult, Watch,
};
use tokio::sync::watch::Receiver;

/// Who asks a server that has been without its lease for so long waits only for a moment, in milliseconds. By then the store has refused whoever came
/// when the leader was lost.
const LEADERLESS_MS: u64 = 5_000;
/// That moment. A leader whom a majority follows is heard within it.
const MOMENT: Duration = Duration::from_millis(500);

/// See the module.
pub(crate) struct PromptStore {
    store: ReplicatedStore,
    /// For how many milliseconds this server has been without its lease.
    lapsed_ms: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl PromptStore {
    pub fn new(store: ReplicatedStore, lapsed_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self { store, lapsed_ms: Box::new(lapsed_ms) }
    }

    /// Refuses where nobody has led for long, and nobody does now. Nothing has been done then.
    async fn look(&self) -> Result<(), StoreError> {
        let lapsed_ms = (self.lapsed_ms)();
        if lapsed_ms < LEADERLESS_MS {
            return Ok(());
        }
        // Whatever it finds: only a leader whom a majority follows lets it look.
        let led = tokio::time::timeout(MOMENT, self.store.get("", Consistency::Linearizable)).await;
        let reason = || format!("there has been none for {} s", lapsed_ms / 1_000);
        led.map_err(|_| StoreError::Unavailable { reason: reason() })?.map(drop)
    }

    async fn look_for(&self, consistency: Consistency) -> Result<(), StoreError> {
        match consistency {
            Consistency::Linearizable => self.look().await,
            // What this server has itself.
            Consistency::Local => Ok(()),
        }
    }
}

#[async_trait]
impl Store for PromptStore {
    async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<KeyValue>, Revision), StoreError> {
        self.look_for(consistency).await?;
        self.store.get(key, consistency).await
    }

    async fn range(&self, request: RangeRequest, consistency: Consistency) -> Result<RangeResult, StoreError> {
        self.look_for(consistency).await?;
        self.store.range(request, consistency).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, StoreError> {
        self.look().await?;
        self.store.txn(txn).await
    }

    async fn txn_many(&self, txns: Vec<Txn>) -> Result<Vec<TxnResult>, StoreError> {
        self.look().await?;
        self.store.txn_many(txns).await
    }

    fn watch(&self, start: String, end: String, from: Revision) -> Result<Watch, StoreError> {
        self.store.watch(start, end, from)
    }

    async fn compact(&self, upto: Revision) -> Result<(), StoreError> {
        self.look().await?;
        self.store.compact(upto).await
    }

    fn revision(&self) -> Revision {
        self.store.revision()
    }

    fn status(&self) -> StoreStatus {
        self.store.status()
    }

    fn leadership(&self) -> Receiver<Leadership> {
        self.store.leadership()
    }
}

#[cfg(test)]
mod tests {
    use phalanx_store::{MemoryNetwork, StoreConfig};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_asks_long_after_the_leader_was_lost_is_refused_soon_and_a_leader_without_a_lease_serves() {
        let (dir, network) = (tempfile::tempdir().expect("tempdir"), MemoryNetwork::new());
        let config = StoreConfig::new("test", 1, "s1", "memory", dir.path(), network.transport(1));
        config.faults.virtual_time();
        let (store, second) = (config.start().await.expect("a store"), Duration::from_secs(1));
        let lapsed = |lapsed_ms: u64| PromptStore::new(store.clone(), move || lapsed_ms);

        // Nobody leads: it belongs to no cluster yet.
        for (lapsed_ms, waits) in [(LEADERLESS_MS - 1, 5 * second), (LEADERLESS_MS, MOMENT)] {
            let (clients, begun) = (lapsed(lapsed_ms), Instant::now());
            let read = clients.get("a", Consistency::Linearizable).await;
            assert!(matches!(read, Err(StoreError::Unavailable { .. })), "{read:?}");
            let read_after = begun.elapsed();
            let written = clients.txn(Txn::put("a", "1")).await;
            assert!(matches!(written, Err(StoreError::Unavailable { .. })), "{written:?}");
            for took in [read_after, begun.elapsed() - read_after] {
                assert!((waits..waits + second / 2).contains(&took), "{took:?} after {lapsed_ms} ms");
            }
            assert!(clients.get("a", Consistency::Local).await.is_ok(), "it asks nobody");
        }

        store.bootstrap().await.expect("begun");
        store.wait_for_leader(60 * second).await.expect("it leads");
        lapsed(LEADERLESS_MS).txn(Txn::put("a", "1")).await.expect("written");
        store.abort().await;
    }
}
