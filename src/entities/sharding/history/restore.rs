//! The histories of the built-in store. Each restore or recovery begins one.

use std::hash::{BuildHasher, RandomState};

use phalanx_store::{Consistency, KeyValue, Store, StoreCopy};

use crate::records::{self, HISTORY_KEY, RecordError, SHARDS, ShardRecord};

/// Prepares a copy of the store from which a cluster starts again: it gets a new history, and no entity keeps its
/// fencing token. An agent may still run under that token with newer memory, and another storage may know a later one.
pub fn begin_history(copy: &mut StoreCopy) {
    let shards: Vec<KeyValue> = copy.prefix(SHARDS).collect();
    for stored in shards {
        // The coordinator reports a damaged record.
        let Ok(shard) = records::decode::<ShardRecord>(&stored) else { continue };
        if copy.get(&records::storage_key(&shard.kind)).is_some() {
            // No session has this id. The record stays for the sake of its version.
            copy.put(&stored.key, records::encode(&ShardRecord { session: 0, ..shard }));
        }
    }

    // Random, since one backup can be restored twice. Always of the same length, so that simulations stay reproducible.
    copy.put(HISTORY_KEY, records::encode(&(RandomState::new().hash_one(()) | (1 << 63))));
}

/// Returns the id of the store's history, or `None` if it is the first.
pub(crate) async fn built_in_history(store: &dyn Store) -> Result<Option<u64>, RecordError> {
    let (found, _) = store.get(HISTORY_KEY, Consistency::Local).await?;
    found.as_ref().map(records::decode).transpose()
}
