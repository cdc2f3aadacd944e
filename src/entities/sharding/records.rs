//! The keys of this crate in the store. Values are MessagePack maps.
//!
//! ```text
//! /phalanx/actors/cluster                     a random number that identifies the cluster to a storage
//! /phalanx/actors/epoch                       its revision identifies the current coordinator
//! /phalanx/actors/upgrade                     ignored; 0.1.12 lists the nodes of earlier versions in it
//! /phalanx/actors/history                     a random number that each restore replaces; absent before the first
//! /phalanx/actors/hosts/<node>                HostRecord; its revision is the id of the session
//! /phalanx/actors/kinds/<kind>                KindSpec; never changes
//! /phalanx/actors/shards/<kind>/<n>           ShardRecord; its revision is the fencing token
//! /phalanx/actors/state/<kind>/<n>/<key>      StateRecord
//! /phalanx/actors/parts/<kind>/<n>/<p>/<key>  the replies of an entity's earlier idempotent calls; see `entity`
//! /phalanx/actors/parts/<kind>/<n>/outbox/<length of key>/<key>/<number>
//!                                             an outbox record; its number has 20 digits
//! /phalanx/actors/parts/receipts/<entity>/<id>/<ms>
//!                                             an archived receipt; two hashes and its expiry, each in 16 hex digits
//! /phalanx/actors/expiries/<ms>/<entity>/<id> empty; an index of those
//! /phalanx/actors/wakes/<kind>/<n>/<ms>/<key> empty; an index of `StateRecord::wake_ms`, with 20 digits
//! /phalanx/actors/storage/<kind>              the name of the entities' storage, as text; never changes
//! ```
//! The Kubernetes API does not expose them.

use bytes::Bytes;
use phalanx_store::{Consistency, KeyValue, Op, RangeRequest, Store, StoreError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::placement::Change;
use crate::storage::Record;
use crate::table::{KindSpec, SessionId};
use crate::wire::ShardToken;

pub(crate) const PREFIX: &str = "/phalanx/actors/";
pub(crate) const CLUSTER_KEY: &str = "/phalanx/actors/cluster";
pub(crate) const EPOCH_KEY: &str = "/phalanx/actors/epoch";
pub(crate) const HISTORY_KEY: &str = "/phalanx/actors/history";
const HOSTS: &str = "/phalanx/actors/hosts/";
const KINDS: &str = "/phalanx/actors/kinds/";
pub(crate) const SHARDS: &str = "/phalanx/actors/shards/";
const STATE: &str = "/phalanx/actors/state/";
const PARTS: &str = "/phalanx/actors/parts/";
const RECEIPTS: &str = "/phalanx/actors/parts/receipts/";
pub(crate) const EXPIRIES: &str = "/phalanx/actors/expiries/";
const WAKES: &str = "/phalanx/actors/wakes/";
const STORAGE: &str = "/phalanx/actors/storage/";

/// The value of [`EPOCH_KEY`]. After an empty one, a coordinator of 0.1.12 assumes that no node supports outbox records.
pub(crate) const EPOCH_VALUE: &str = "outboxes";

/// The prefixes of the store's keys whose values are a program's data, which encryption at rest should cover.
pub const DATA_PREFIXES: [&str; 2] = [STATE, PARTS];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostRecord {
    pub incarnation: u64,
    pub serial: u64,
    pub lease_ms: u64,
    pub kinds: Vec<KindSpec>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardRecord {
    pub kind: String,
    pub number: u16,
    pub node: String,
    pub session: SessionId,
    /// The highest version of the entity that the shard has been assigned to.
    #[serde(default)]
    pub version: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateRecord {
    pub token: u64,
    pub write: u64,
    /// Empty in a tombstone.
    pub value: Bytes,
    /// Only an [`Entity`](crate::Entity) has the remaining fields.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub meta: Bytes,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wake_ms: Option<u64>,
}

impl From<StateRecord> for Record {
    fn from(record: StateRecord) -> Self {
        Self { state: record.value, meta: record.meta, wake_ms: record.wake_ms }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the record {key} in the store is damaged: {reason}")]
    Damaged { key: String, reason: String },
}

pub(crate) fn host_key(node: &str) -> String {
    format!("{HOSTS}{node}")
}

pub(crate) fn shard_key(kind: &str, number: u16) -> String {
    format!("{SHARDS}{kind}/{number}")
}

pub(crate) fn state_key(shard: &ShardToken, key: &str) -> String {
    format!("{STATE}{}/{}/{key}", shard.kind, shard.number)
}

/// Returns the prefix of the state keys of a kind.
pub(crate) fn states_of(kind: &str) -> String {
    format!("{STATE}{kind}/")
}

pub(crate) fn part_key(shard: &ShardToken, key: &str, part: u64) -> String {
    format!("{PARTS}{}/{}/{part}/{key}", shard.kind, shard.number)
}

/// Returns the prefix of an entity's outbox records. The length keeps it from matching those of a longer key.
pub(crate) fn outbox_of(shard: &ShardToken, key: &str) -> String {
    format!("{PARTS}{}/{}/outbox/{}/{key}/", shard.kind, shard.number, key.len())
}

/// Returns the prefix of an entity's archived receipts. A hash keeps their keys short.
pub(crate) fn receipts_of(shard: &ShardToken, key: &str) -> String {
    format!("{RECEIPTS}{:016x}/", SipHasher13::new().hash(state_key(shard, key).as_bytes()))
}

/// Returns the prefix of those with one id, the latest last. All others have expired.
pub(crate) fn receipts_with_id(shard: &ShardToken, key: &str, id: u64) -> String {
    format!("{}{id:016x}/", receipts_of(shard, key))
}

/// Returns the key of an archived receipt, and that of its entry among the [`EXPIRIES`].
pub(crate) fn receipt_keys(shard: &ShardToken, key: &str, id: u64, expiry_ms: u64) -> (String, String) {
    let prefix = receipts_with_id(shard, key, id);
    let hashes = &prefix[RECEIPTS.len()..prefix.len() - 1];
    (format!("{prefix}{expiry_ms:016x}"), format!("{EXPIRIES}{expiry_ms:016x}/{hashes}"))
}

/// Returns the expiry and the key of the receipt that has this entry among the [`EXPIRIES`].
pub(crate) fn receipt_at(entry: &str) -> Option<(u64, String)> {
    let (expiry, hashes) = entry.strip_prefix(EXPIRIES)?.split_once('/')?;
    Some((u64::from_str_radix(expiry, 16).ok()?, format!("{RECEIPTS}{hashes}/{expiry}")))
}

/// Returns the prefix of the wake keys of a shard.
pub(crate) fn wakes_of(shard: &ShardToken) -> String {
    format!("{WAKES}{}/{}/", shard.kind, shard.number)
}

pub(crate) fn wake_key(shard: &ShardToken, key: &str, at_ms: u64) -> String {
    format!("{}{at_ms:020}/{key}", wakes_of(shard))
}

pub(crate) fn storage_key(kind: &str) -> String {
    format!("{STORAGE}{kind}")
}

pub(crate) fn encode(record: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(record).expect("records consist of strings, numbers and bytes").into()
}

pub(crate) fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Result<T, RecordError> {
    rmp_serde::from_slice(&kv.value)
        .map_err(|error| RecordError::Damaged { key: kv.key.to_string(), reason: error.to_string() })
}

/// Returns the write that records a change.
pub(crate) fn op(change: &Change) -> Op {
    match change {
        Change::Open(node, host) => Op::Put { key: host_key(node), value: encode(host) },
        Change::Close(node) => Op::Delete { key: host_key(node) },
        Change::AddKind(spec) => Op::Put { key: format!("{KINDS}{}", spec.kind), value: encode(spec) },
        Change::Assign(shard) => Op::Put { key: shard_key(&shard.kind, shard.number), value: encode(shard) },
    }
}

/// Reads the changes that lead to the stored placement, each with its revision. Kinds come before their shards.
pub(crate) async fn read(store: &dyn Store) -> Result<Vec<(Change, u64)>, RecordError> {
    let mut changes = Vec::new();
    for prefix in [HOSTS, KINDS, SHARDS] {
        for kv in store.range(RangeRequest::prefix(prefix), Consistency::Local).await?.kvs {
            let change = match prefix {
                HOSTS => Change::Open(kv.key[HOSTS.len()..].to_owned(), decode(&kv)?),
                KINDS => Change::AddKind(decode(&kv)?),
                _ => Change::Assign(decode(&kv)?),
            };
            changes.push((change, kv.mod_revision));
        }
    }
    Ok(changes)
}
