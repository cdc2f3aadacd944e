//! The server's side of saved state. Only the node that has a shard may read or write the state of its keys.

use std::cmp::Ordering;

use bytes::Bytes;
use phalanx_store::{Compare, Consistency, Op, Store, StoreError, Txn};

use crate::client::KEY_BYTES_MAX;
use crate::entity::Meta;
use crate::instance::STATE_BYTES_MAX;
use crate::records::{self, RecordError, ShardRecord, StateRecord, host_key, shard_key, state_key};
use crate::wire::{Denial, Load, Save, ShardToken};

impl From<StoreError> for Denial {
    fn from(error: StoreError) -> Self {
        match error {
            // A leader that lacks the encryption key soon hands over to a server that has it.
            StoreError::Unavailable { .. }
            | StoreError::Unknown { .. }
            | StoreError::Closed
            | StoreError::Encrypted { .. } => Denial::Retry(error.to_string()),
            _ => Denial::Failed(error.to_string()),
        }
    }
}

impl From<RecordError> for Denial {
    fn from(error: RecordError) -> Self {
        Denial::Failed(error.to_string())
    }
}

pub(crate) async fn load(store: &dyn Store, node: &str, load: Load) -> Result<Option<(u64, Bytes)>, Denial> {
    // The linearizable read comes first, so that the local read of the owner is at least as recent.
    let (state, _) = store.get(&state_key(&load.shard, &load.key), Consistency::Linearizable).await?;
    check_owner(store, node, &load.shard).await?;
    let Some(state) = state else { return Ok(None) };
    let StateRecord { value, meta, .. } = records::decode(&state)?;

    // The next save of an `Instance` would drop the version, the alarms and the outbox.
    let meta = Meta::decode(&meta).unwrap_or_default();
    if meta.has_messages() || ((meta.version > 1 || !meta.alarms.is_empty()) && !value.is_empty()) {
        return Err(Denial::Failed("an `Entity` has saved this state with alarms, sends or a later version".into()));
    }
    Ok((!value.is_empty()).then_some((state.mod_revision, value)))
}

pub(crate) async fn save(store: &dyn Store, node: &str, save: Save) -> Result<u64, Denial> {
    let Save { shard, key, mut expected, write, value, .. } = save;
    if key.len() > KEY_BYTES_MAX || value.as_ref().is_some_and(|value| value.len() > STATE_BYTES_MAX) {
        return Err(Denial::Failed("the key or the state exceeds the limits of the leader's version".into()));
    }
    check_owner(store, node, &shard).await?;
    let (key, is_delete) = (state_key(&shard, &key), value.as_ref().is_none_or(Bytes::is_empty));
    let replaces_tombstone = is_delete || expected == 0;
    let record = value.map(|value| StateRecord { token: shard.token, write, value, meta: Bytes::new(), wake_ms: None });
    let record = record.as_ref().map(records::encode);
    loop {
        let txn = Txn {
            compares: vec![
                Compare::ModRevision { key: shard_key(&shard.kind, shard.number), equals: shard.token },
                Compare::ModRevision { key: key.clone(), equals: expected },
            ],
            failure: vec![Op::Get { key: key.clone() }],
            success: vec![match record.clone() {
                Some(value) => Op::Put { key: key.clone(), value },
                None => Op::Delete { key: key.clone() },
            }],
        };
        let result = store.txn(txn).await?;
        if result.succeeded {
            return Ok(if is_delete { 0 } else { result.revision });
        }
        check_owner(store, node, &shard).await?;
        // An earlier attempt of this request may have succeeded.
        let Some(current) = result.first() else { return if is_delete { Ok(0) } else { Err(Denial::Conflict) } };
        let found: StateRecord = records::decode(current)?;
        match ((found.token, found.write).cmp(&(shard.token, write)), found.value.is_empty()) {
            (Ordering::Less, true) if replaces_tombstone => expected = current.mod_revision,
            (_, true) if is_delete => return Ok(0),
            (Ordering::Equal, false) => return Ok(current.mod_revision),
            _ => return Err(Denial::Conflict),
        }
    }
}

pub(crate) async fn check_owner(store: &dyn Store, node: &str, shard: &ShardToken) -> Result<(), Denial> {
    let consistency = if store.revision() < shard.token { Consistency::Linearizable } else { Consistency::Local };
    let (current, _) = store.get(&shard_key(&shard.kind, shard.number), consistency).await?;
    let current = current.filter(|current| current.mod_revision == shard.token).ok_or(Denial::Ended)?;
    let owner: ShardRecord = records::decode(&current)?;
    if owner.node != node {
        return Err(Denial::Forbidden);
    }
    // A shard that no other host can take keeps its record after its session has ended.
    let (host, _) = store.get(&host_key(node), Consistency::Local).await?;
    host.filter(|host| host.mod_revision == owner.session).map(drop).ok_or(Denial::Ended)
}
