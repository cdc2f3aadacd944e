//! The server's side of the built-in storage. Only the node that has a shard may read or write its keys.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;
use phalanx_store::{Compare, Consistency, Op, RangeRequest, Store, StoreError, Txn};
use serde::{Deserialize, Serialize};

use super::built_in::RECORD_BYTES_MAX;
use super::outbox_records::{CHANGE_OVERHEAD_BYTES, OutboxRecords, are_valid, change_bytes};
use super::receipt_records::ReceiptRecords;
use super::{
    BUILT_IN, Claim, OUTBOX_CHANGE_BYTES_MAX, OUTBOX_CHANGES_MAX, OutboxChanges, Quota, RECEIPTS_FOUND_MAX, Record,
    StorageError, Wake, Write,
};
use crate::client::KEY_BYTES_MAX;
use crate::entity::{Meta, PARTS_DELETED_MAX};
use crate::inspect::PAGE_KEYS_MAX;
use crate::instance::STATE_BYTES_MAX;
use crate::records::{self, CLUSTER_KEY, EPOCH_KEY, RecordError, StateRecord};
use crate::state::check_owner;
use crate::wire::{Denial, Save, ShardToken, requests};

/// The most that one write may have: a state, its meta data and a part.
const WRITE_BYTES_MAX: usize = RECORD_BYTES_MAX + 4 * STATE_BYTES_MAX;
/// The most that it may have together with changes of the outbox. That fits a transaction.
const OPERATION_BYTES_MAX: usize =
    WRITE_BYTES_MAX + OUTBOX_CHANGE_BYTES_MAX + OUTBOX_CHANGES_MAX * CHANGE_OVERHEAD_BYTES;
/// Once the answers to a batch have this many bytes, its remaining reads must be repeated.
const ANSWER_BYTES_MAX: usize = 2 << 20;
const WAKES_MAX: usize = 1_024;

/// Requests of one host. Each is answered by itself.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(super) operations: Vec<(Claim, Operation)>,
    /// See [`Save::quota`].
    pub(super) quota: u64,
}

/// How 0.1.12 sends a batch with operations on outboxes. Its coordinator probes each server with an empty one.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct OutboxBatch(pub Batch);

/// A batch of [`Operation::FindReceipts`]. A leader of 0.1.12 refuses it as unknown, and could not decode it as a [`Batch`].
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct LookupBatch(pub Batch);

requests! {
    LookupBatch => Result<Vec<Result<Answer, StorageError>>, Denial>,
    Batch => Result<Vec<Result<Answer, StorageError>>, Denial>,
    OutboxBatch => Result<Vec<Result<Answer, StorageError>>, Denial>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Operation {
    /// Records the name of the entities' storage, unless they have another. Returns the cluster's number.
    Choose(String),
    Load(String),
    LoadPart(String, u64),
    Wakes(Option<Wake>, usize),
    Save(Write),
    Keys(Option<String>, usize),
    LoadOutbox(String, u64),
    SaveWithOutbox(Write, OutboxChanges),
    StageOutbox(String, u64, OutboxChanges),
    FindReceipts(String, Vec<u64>),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Answer {
    Done,
    Cluster(u64),
    Record(Option<Record>),
    Part(Option<Bytes>),
    Wakes(Vec<Wake>),
    Keys(Vec<(String, u64)>),
    Outbox(Vec<(u64, Bytes)>),
    Receipts(Option<Vec<Bytes>>),
}

impl Operation {
    pub fn bytes(&self) -> usize {
        self.write().map_or(0, write_bytes) + self.changes().map_or(0, change_bytes)
    }

    /// The store would reject all writes of a batch for one that exceeds its limits.
    fn is_within_limits(&self) -> bool {
        let can_be_loaded = |(_, record): &(u64, Bytes)| record.len() <= WRITE_BYTES_MAX;

        self.bytes() <= OPERATION_BYTES_MAX
            && self.write().is_none_or(|write| write_bytes(write) <= WRITE_BYTES_MAX)
            && self.changes().is_none_or(|changes| are_valid(changes) && changes.put.iter().all(can_be_loaded))
    }

    fn write(&self) -> Option<&Write> {
        match self {
            Self::Save(write) | Self::SaveWithOutbox(write, _) => Some(write),
            _ => None,
        }
    }

    fn changes(&self) -> Option<&OutboxChanges> {
        match self {
            Self::SaveWithOutbox(_, changes) | Self::StageOutbox(_, _, changes) => Some(changes),
            _ => None,
        }
    }
}

impl Answer {
    fn bytes(&self) -> usize {
        match self {
            Self::Record(Some(record)) => record.state.len() + record.meta.len(),
            Self::Part(Some(part)) => part.len(),
            Self::Wakes(wakes) => wakes.iter().map(|wake| wake.key.len() + 16).sum(),
            Self::Keys(keys) => keys.iter().map(|(key, _)| key.len() + 16).sum(),
            Self::Outbox(page) => page.iter().map(|(_, record)| record.len() + 16).sum(),
            Self::Receipts(values) => values.iter().flatten().map(Bytes::len).sum(),
            Self::Done | Self::Cluster(_) | Self::Record(None) | Self::Part(None) => 0,
        }
    }
}

impl From<Denial> for StorageError {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Retry(reason) => Self::Unavailable(reason),
            Denial::Failed(reason) => Self::Failed(reason),
            Denial::Forbidden | Denial::Ended | Denial::Conflict => Self::Fenced,
        }
    }
}

impl From<StoreError> for StorageError {
    fn from(error: StoreError) -> Self {
        Denial::from(error).into()
    }
}

impl From<RecordError> for StorageError {
    fn from(error: RecordError) -> Self {
        Denial::from(error).into()
    }
}

pub(crate) struct Server {
    store: Arc<dyn Store>,
    quota: Arc<Quota>,
    pub receipts: ReceiptRecords,
}

/// What an operation needs after its reads.
enum Step {
    Answer(Answer),
    Write(Txn),
}

impl Server {
    pub fn new(store: Arc<dyn Store>) -> Self {
        let quota = Arc::new(Quota::default());
        Self { receipts: ReceiptRecords::new(store.clone(), quota.clone()), store, quota }
    }

    pub async fn answer(&self, node: &str, batch: Batch) -> Result<Vec<Result<Answer, StorageError>>, Denial> {
        // After this, local reads see every acknowledged write. A save compares revisions instead.
        if batch.operations.iter().any(|(_, operation)| operation.write().is_none()) {
            self.store.get(EPOCH_KEY, Consistency::Linearizable).await?;
        }

        let mut answers = Vec::new();
        let mut answer_bytes = 0;
        let mut txns = Vec::new();
        let mut writers = Vec::new();
        for (claim, operation) in batch.operations {
            if answer_bytes > ANSWER_BYTES_MAX {
                answers.push(Err(StorageError::Unavailable("too much state is loaded at once".into())));
                continue;
            }
            answers.push(match self.prepare(node, claim, operation, batch.quota).await {
                Ok(Step::Answer(answer)) => {
                    answer_bytes += answer.bytes();
                    Ok(answer)
                }
                Ok(Step::Write(txn)) => {
                    txns.push(txn);
                    writers.push(answers.len());
                    // The next attempt finds out what has changed.
                    Err(StorageError::Unavailable("the state or its owner changed during the write".into()))
                }
                Err(error) => Err(error),
            });
        }

        if !txns.is_empty() {
            let results = self.store.txn_many(txns).await?;
            for (at, _) in writers.into_iter().zip(results).filter(|(_, result)| result.succeeded) {
                answers[at] = Ok(Answer::Done);
            }
        }
        Ok(answers)
    }

    async fn prepare(&self, node: &str, claim: Claim, operation: Operation, quota: u64) -> Result<Step, StorageError> {
        let shard = ShardToken::from(&claim);
        check_owner(&*self.store, node, &shard).await?;
        if !operation.is_within_limits() {
            return Err(beyond_limits());
        }

        let answer = match operation {
            Operation::Choose(storage) => {
                self.choose(&shard, &claim.name, &storage).await?;
                Answer::Cluster(self.cluster().await?)
            }
            Operation::Load(key) => Answer::Record(self.state(&shard, &key).await?.map(|(_, found)| found.into())),
            Operation::LoadPart(key, part) => {
                let (found, _) = self.store.get(&records::part_key(&shard, &key, part), Consistency::Local).await?;
                Answer::Part(found.map(|kv| kv.value))
            }
            Operation::Wakes(after, limit) => Answer::Wakes(self.wakes(&shard, after, limit).await?),
            Operation::Keys(_, limit) if limit > PAGE_KEYS_MAX => return Err(beyond_limits()),
            Operation::Keys(after, limit) => Answer::Keys(stored_keys(&*self.store, &shard, after, limit).await?),
            Operation::LoadOutbox(key, first) => {
                Answer::Outbox(OutboxRecords::new(&*self.store, &shard, &key).page(first).await?)
            }
            Operation::FindReceipts(_, ids) if ids.len() > RECEIPTS_FOUND_MAX => return Err(beyond_limits()),
            Operation::FindReceipts(key, ids) => Answer::Receipts(self.receipts.find(&shard, &key, &ids).await?),
            Operation::Save(write) => return self.save(&shard, write, None, quota).await,
            Operation::SaveWithOutbox(write, changes) => return self.save(&shard, write, Some(changes), quota).await,
            Operation::StageOutbox(key, sequence, changes) => {
                return self.stage(&shard, &key, sequence, changes, quota).await;
            }
        };
        Ok(Step::Answer(answer))
    }

    /// Two versions of a program with different storages would each see the other's entities as new.
    async fn choose(&self, shard: &ShardToken, name: &str, wanted: &str) -> Result<(), StorageError> {
        let key = records::storage_key(&shard.kind);
        let (mut chosen, _) = self.store.get(&key, Consistency::Local).await?;

        if chosen.is_none() {
            // Actors that use an `Instance` have saved state without a choice.
            let saved = RangeRequest::prefix(&records::states_of(&shard.kind)).limit(1);
            let has_state = !self.store.range(saved, Consistency::Local).await?.kvs.is_empty();
            let first = if has_state { BUILT_IN } else { wanted };
            chosen = self.store.txn(Txn::create(key, first.to_owned())).await?.first().cloned();
        }

        let chosen = chosen.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).unwrap_or_default();
        if chosen == wanted {
            return Ok(());
        }
        Err(StorageError::Failed(format!(
            "{name} keeps its state in the storage {chosen}, not in {wanted}; to change that, give the entity a new name"
        )))
    }

    async fn cluster(&self) -> Result<u64, StorageError> {
        let (mut found, _) = self.store.get(CLUSTER_KEY, Consistency::Local).await?;
        if found.is_none() {
            // Always of the same length, so that simulations stay reproducible.
            let number = (RandomState::new().hash_one(()) >> 2) | (1 << 62);
            found = self.store.txn(Txn::create(CLUSTER_KEY, records::encode(&number))).await?.first().cloned();
        }

        let found = found.ok_or_else(|| StorageError::Unavailable("the cluster has no number yet".into()))?;
        Ok(records::decode(&found)?)
    }

    async fn state(&self, shard: &ShardToken, key: &str) -> Result<Option<(u64, StateRecord)>, StorageError> {
        let (found, _) = self.store.get(&records::state_key(shard, key), Consistency::Local).await?;
        let Some(found) = found else { return Ok(None) };
        Ok(Some((found.mod_revision, records::decode(&found)?)))
    }

    async fn wakes(&self, shard: &ShardToken, after: Option<Wake>, limit: usize) -> Result<Vec<Wake>, StorageError> {
        if !(1..=WAKES_MAX).contains(&limit) {
            return Err(beyond_limits());
        }

        let prefix = records::wakes_of(shard);
        let mut range = RangeRequest::prefix(&prefix).limit(limit);
        if let Some(after) = after {
            range = range.after(&records::wake_key(shard, &after.key, after.at_ms));
        }

        let page = self.store.range(range, Consistency::Local).await?;
        let wakes = page.kvs.iter().filter_map(|kv| {
            let (at_ms, key) = kv.key[prefix.len()..].split_once('/')?;
            Some(Wake { at_ms: at_ms.parse().ok()?, key: key.to_owned() })
        });
        Ok(wakes.collect())
    }

    async fn save(
        &self,
        shard: &ShardToken,
        write: Write,
        changes: Option<OutboxChanges>,
        quota: u64,
    ) -> Result<Step, StorageError> {
        let Write { key, sequence, record, put_part, delete_parts } = write;
        if key.len() > KEY_BYTES_MAX || delete_parts.end.saturating_sub(delete_parts.start) > PARTS_DELETED_MAX {
            return Err(beyond_limits());
        }

        let (revision, before) = self.state(shard, &key).await?.unzip();
        match before.as_ref().map(|before| (before.token, before.write).cmp(&(shard.token, sequence))) {
            Some(Ordering::Equal) => return Ok(Step::Answer(Answer::Done)),
            Some(Ordering::Greater) => return Err(StorageError::Fenced),
            Some(Ordering::Less) | None => {}
        }

        // A record without state is no growth, or a full store could not save the receipt of a discard.
        let bytes = record.as_ref().map_or(0, |record| record.state.len());
        let bytes_before = before.as_ref().map_or(0, |before| before.value.len());
        // Messages in `meta` count in coarse steps, so that a full store can still save what delivers them.
        let steps = record.as_ref().map_or(0, |record| record.meta.len() / STATE_BYTES_MAX);
        let has_more_steps = steps > before.as_ref().map_or(0, |before| before.meta.len() / STATE_BYTES_MAX);
        let is_draining = changes.as_ref().is_some_and(|changes| !changes.delete.is_empty());
        let has_records = |record: &Record| Meta::decode(&record.meta).is_ok_and(|meta| meta.outbox_end > 0);
        let has_more_messages = has_more_steps && !is_draining && !record.as_ref().is_some_and(has_records);
        if bytes > bytes_before || has_more_messages || (bytes == bytes_before && put_part.is_some()) {
            self.quota.check(&*self.store, quota).await?;
        }

        let mut success = match changes {
            Some(changes) => self.change_outbox(shard, &key, before.as_ref(), changes, quota).await?,
            None => Vec::new(),
        };
        let wake_before = before.and_then(|before| before.wake_ms);
        let wake = record.as_ref().and_then(|record| record.wake_ms);
        if wake != wake_before {
            success.extend(wake_before.map(|at_ms| Op::Delete { key: records::wake_key(shard, &key, at_ms) }));
            success
                .extend(wake.map(|at_ms| Op::Put { key: records::wake_key(shard, &key, at_ms), value: Bytes::new() }));
        }
        success.extend(delete_parts.map(|part| Op::Delete { key: records::part_key(shard, &key, part) }));
        success.extend(put_part.map(|(part, value)| Op::Put { key: records::part_key(shard, &key, part), value }));

        let state_key = records::state_key(shard, &key);
        success.push(match record {
            Some(Record { state, meta, wake_ms }) => {
                let record = StateRecord { token: shard.token, write: sequence, value: state, meta, wake_ms };
                Op::Put { key: state_key.clone(), value: records::encode(&record) }
            }
            None => Op::Delete { key: state_key.clone() },
        });
        Ok(fenced_write(shard, state_key, revision.unwrap_or(0), success))
    }

    async fn stage(
        &self,
        shard: &ShardToken,
        key: &str,
        sequence: u64,
        changes: OutboxChanges,
        quota: u64,
    ) -> Result<Step, StorageError> {
        let (revision, record) = self.state(shard, key).await?.ok_or(StorageError::Fenced)?;
        if (record.token, record.write) != (shard.token, sequence) {
            return Err(StorageError::Fenced);
        }

        let success = self.change_outbox(shard, key, Some(&record), changes, quota).await?;
        Ok(fenced_write(shard, records::state_key(shard, key), revision, success))
    }

    /// Returns the writes for an outbox. Only new messages are refused, and while their receivers still have room.
    async fn change_outbox(
        &self,
        shard: &ShardToken,
        key: &str,
        before: Option<&StateRecord>,
        changes: OutboxChanges,
        quota: u64,
    ) -> Result<Vec<Op>, StorageError> {
        let outbox = OutboxRecords::new(&*self.store, shard, key);

        if let Err(refusal) = self.quota.check(&*self.store, quota - quota / 4).await {
            let meta = before.and_then(|before| Meta::decode(&before.meta).ok());
            let is_migrating = meta.is_some_and(|meta| !meta.inline_outbox.is_empty());
            if !is_migrating && outbox.outgrows_reserve(&changes).await? {
                return Err(match refusal {
                    StorageError::Full(_) => StorageError::Full(format!(
                        "the actors have used three quarters of their quota of {quota} bytes, so its outbox cannot grow; \
                         look for stuck receivers with `phalanx why`, delete state or raise `actor_state_quota`"
                    )),
                    other => other,
                });
            }
        }
        Ok(outbox.ops(changes))
    }

    /// Fails if the save of an [`Instance`](crate::Instance) would grow its state beyond the quota.
    pub async fn check_quota(&self, save: &Save) -> Result<(), Denial> {
        let Some((quota, value)) = save.quota.zip(save.value.as_ref()) else { return Ok(()) };
        let Err(StorageError::Full(reason)) = self.quota.check(&*self.store, quota).await else { return Ok(()) };

        let before = self.state(&save.shard, &save.key).await.ok().flatten();
        let has_grown = value.len() > before.map_or(0, |(_, before)| before.value.len());
        if has_grown { Err(Denial::Failed(reason)) } else { Ok(()) }
    }
}

/// Returns up to `limit` keys of a shard that follow `after` and have state, each with its size.
pub(crate) async fn stored_keys(
    store: &dyn Store,
    shard: &ShardToken,
    after: Option<String>,
    limit: usize,
) -> Result<Vec<(String, u64)>, RecordError> {
    let prefix = records::state_key(shard, "");
    let mut range = RangeRequest::prefix(&prefix).limit(limit);
    if let Some(after) = after {
        range = range.after(&records::state_key(shard, &after));
    }

    let mut keys = Vec::new();
    while keys.len() < limit {
        let page = store.range(range.clone(), Consistency::Local).await?;
        for kv in &page.kvs {
            let bytes = records::decode::<StateRecord>(kv)?.value.len() as u64;
            keys.extend((bytes > 0).then(|| (kv.key[prefix.len()..].to_owned(), bytes)));
        }

        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        range = range.after(&last.key);
    }
    keys.truncate(limit);
    Ok(keys)
}

/// Returns a write that succeeds only while the shard has its token, and the entity's record has this revision.
fn fenced_write(shard: &ShardToken, state_key: String, revision: u64, success: Vec<Op>) -> Step {
    let compares = vec![
        Compare::ModRevision { key: records::shard_key(&shard.kind, shard.number), equals: shard.token },
        Compare::ModRevision { key: state_key, equals: revision },
    ];
    Step::Write(Txn { compares, success, failure: Vec::new() })
}

fn write_bytes(write: &Write) -> usize {
    let record = write.record.as_ref().map_or(0, |record| record.state.len() + record.meta.len());
    record + write.put_part.as_ref().map_or(0, |(_, part)| part.len())
}

fn beyond_limits() -> StorageError {
    StorageError::Failed("the request exceeds the limits of the leader's version".into())
}
