//! What a server can find out about the actors for an administrator, and the host's side of it.
//!
//! The built-in store is read directly, so that state can be listed and deleted even if no node runs its code. Another
//! storage is reached through the node that has the shard.

mod listing;
mod paging;
mod pending;
mod repair;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use phalanx_store::{Compare, Consistency, Op, RangeRequest, Store, StoreError, Txn};
use phalanx_transport::{Peer, Remote, Transport};
use serde::{Deserialize, Serialize};

pub(crate) use self::paging::{KeyWindow, Rank};
pub use self::pending::{PendingFilter, PendingPage, PendingWork, SendStage, WorkId, WorkKind};
pub use self::repair::Repair;
pub(crate) use self::repair::{Intervention, RepairError, Repaired};
use crate::admission::{handle, key_in};
use crate::client::ShardInfo;
use crate::clock::{Clock, SystemClock};
use crate::entity::{Meta, revision};
use crate::host::Shared;
use crate::placement::Placement;
use crate::records::{self, RecordError, StateRecord};
use crate::report::HostReport;
use crate::storage::{BUILT_IN, Record, stored_keys};
use crate::table::{Mode, Table, name_of, shard_of};
use crate::ticket::{Ticket, Work};
use crate::wire::{HOST_PATH, Refusal, ShardToken, requests};

/// The most keys that one page has.
pub const PAGE_KEYS_MAX: usize = 1_000;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const STATE_TIMEOUT: Duration = Duration::from_secs(15);

/// A server's view of the actors. The caller decides who may use it. Cheap to clone.
#[derive(Clone)]
pub struct Inspector {
    transport: Transport,
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
}

/// The actors of a cluster, as [`Inspector::overview`] returns them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    /// How many shards each name of an entity or singleton has, including those that no node runs.
    pub names: BTreeMap<String, u16>,
    /// The shards that have a node.
    pub shards: Vec<ShardInfo>,
    /// The report of each node that has a session, or why there is none.
    pub nodes: BTreeMap<String, Result<HostReport, String>>,
}

/// Keys that have saved state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedKeys {
    /// Each key with the size of its state, by shard and then by key.
    pub keys: Vec<(String, u64)>,
    /// Pass this as `after` for the next page. `None` on the last.
    pub next: Option<String>,
}

/// What is saved for one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Saved {
    /// The state as MessagePack.
    pub state: Bytes,
    /// See [`SavedState::version`](crate::SavedState::version).
    pub version: u32,
    /// The time of each pending alarm, in milliseconds since 1970.
    pub alarms: BTreeMap<String, u64>,
    /// Identifies the state and its version, for [`Inspector::replace`].
    #[serde(default)]
    pub revision: String,
}

/// Why an [`Inspector`] has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// No entity or singleton with this name has ever run.
    #[error("the cluster has no entity or singleton named {0:?}")]
    UnknownName(String),
    /// The key has no saved state.
    #[error("{name} has no saved state for the key {key:?}")]
    NotSaved {
        /// The actor's name.
        name: String,
        /// The key.
        key: String,
    },
    /// The store, a node or a storage did not answer.
    #[error("{0}")]
    Unavailable(String),
    /// The send or the alarm has ended, or never existed.
    #[error("the entity {name} {key:?} has no pending send or alarm {id}; it may have ended, so list them again")]
    NotPending {
        /// The entity's name.
        name: String,
        /// Its key.
        key: String,
        /// The ID of the send or the alarm.
        id: WorkId,
    },
    /// The state no longer has the revision that was read.
    #[error("the state of the entity {name} {key:?} has changed since it was read; read it again")]
    Changed {
        /// The entity's name.
        name: String,
        /// Its key.
        key: String,
    },
    /// The request cannot succeed as it is, and has changed nothing.
    #[error("{0}")]
    Invalid(String),
}

impl From<StoreError> for InspectError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<RecordError> for InspectError {
    fn from(error: RecordError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

#[derive(Serialize, Deserialize)]
struct Report;

#[derive(Serialize, Deserialize)]
struct ListKeys {
    kind: String,
    shard: u16,
    after: Option<String>,
    limit: usize,
}

#[derive(Serialize, Deserialize)]
struct Read {
    kind: String,
    key: String,
}

#[derive(Serialize, Deserialize)]
struct Erase {
    kind: String,
    key: String,
}

requests! {
    Report => Result<HostReport, Refusal>,
    ListKeys => Result<Vec<(String, u64)>, Refusal>,
    Read => Result<Option<Record>, Refusal>,
    Erase => Result<(), Refusal>,
}

/// The shards of one name.
struct Placed {
    kind: String,
    /// The token of each shard, and its node if that still has its session.
    owners: Vec<(u64, Option<String>)>,
    is_built_in: bool,
}

impl Placed {
    fn shard(&self, number: u16) -> ShardToken {
        ShardToken { kind: self.kind.clone(), number, token: self.owners[usize::from(number)].0 }
    }

    fn shard_of(&self, key: &str) -> ShardToken {
        self.shard(shard_of(key, self.owners.len()))
    }

    fn node(&self, shard: &ShardToken) -> Option<&str> {
        self.owners[usize::from(shard.number)].1.as_deref()
    }
}

impl Inspector {
    /// Creates the inspector of a server.
    pub fn new(transport: Transport, store: Arc<dyn Store>) -> Self {
        Self { transport, store, clock: Arc::new(SystemClock) }
    }

    /// Sets the clock from which ages are calculated. It should be that of the hosts.
    pub fn clock(self, clock: Arc<dyn Clock>) -> Self {
        Self { clock, ..self }
    }

    /// Returns where the shards are, as this server has stored it, and asks each node for its report.
    pub async fn overview(&self) -> Result<Overview, InspectError> {
        let table = self.table().await?;
        let reports = table.hosts.keys().map(|node| async move {
            let report = self.report(node).await;
            (node.clone(), report.map_err(|error| error.to_string()))
        });

        let live = table.assignments().filter(|(.., owner)| table.has_session(&owner.node, owner.session));
        let shards = live.map(|(kind, shard, owner)| ShardInfo {
            name: name_of(kind).to_owned(),
            shard,
            node: owner.node.clone(),
            token: owner.token,
        });
        Ok(Overview {
            names: table.shards.iter().map(|(kind, shards)| (name_of(kind).to_owned(), shards.len() as u16)).collect(),
            shards: shards.collect(),
            nodes: join_all(reports).await.into_iter().collect(),
        })
    }

    /// Asks one node for its report. Unlike [`Inspector::overview`], it also reaches a node that has no session.
    pub async fn report(&self, node: &str) -> Result<HostReport, InspectError> {
        self.ask(node, &Report, REPORT_TIMEOUT).await
    }

    /// Returns up to `limit` keys that have saved state, beginning after the key `after`.
    pub async fn keys(&self, name: &str, after: Option<&str>, limit: usize) -> Result<SavedKeys, InspectError> {
        let placed = self.find(name, None).await?;
        let limit = limit.clamp(1, PAGE_KEYS_MAX);

        let first = after.map_or(0, |after| placed.shard_of(after).number);
        let mut after = after.map(str::to_owned);
        let mut keys = Vec::new();
        for number in first..placed.owners.len() as u16 {
            let shard = placed.shard(number);
            let room = limit - keys.len();
            keys.extend(if placed.is_built_in {
                stored_keys(&*self.store, &shard, after.take(), room).await?
            } else {
                let request = ListKeys { kind: placed.kind.clone(), shard: number, after: after.take(), limit: room };
                self.ask_owner(&placed, &shard, &request).await?
            });

            if keys.len() >= limit {
                return Ok(SavedKeys { next: keys.last().map(|(key, _)| key.clone()), keys });
            }
        }
        Ok(SavedKeys { keys, next: None })
    }

    /// Returns what is saved for a key. That of a singleton is empty.
    pub async fn read(&self, name: &str, key: &str) -> Result<Saved, InspectError> {
        let placed = self.find(name, Some(key)).await?;
        let Record { state, meta, .. } = self.record(&placed, key).await?;
        if state.is_empty() {
            return Err(InspectError::NotSaved { name: name.to_owned(), key: key.to_owned() });
        }

        let meta = Meta::decode(&meta).unwrap_or_default();
        let alarms = meta.alarms.into_iter().map(|(name, alarm)| (name, alarm.at_ms)).collect();
        Ok(Saved { revision: revision(&state, meta.version), state, version: meta.version, alarms })
    }

    /// Deletes the state, the alarms and the undelivered messages of a key. A running actor forgets them too.
    pub async fn delete(&self, name: &str, key: &str) -> Result<(), InspectError> {
        let placed = self.find(name, Some(key)).await?;
        let record = self.record(&placed, key).await?;

        let shard = placed.shard_of(key);
        if placed.is_built_in && placed.node(&shard).is_none() {
            return self.delete_stored(&shard, key, &record).await;
        }
        self.ask_owner(&placed, &shard, &Erase { kind: placed.kind.clone(), key: key.to_owned() }).await
    }

    /// Deletes a record that no node can have in memory, as long as the shard keeps the token of its ended session.
    async fn delete_stored(&self, shard: &ShardToken, key: &str, record: &Record) -> Result<(), InspectError> {
        let (first_part, parts_end) = Meta::decode(&record.meta).unwrap_or_default().parts;

        // The messages go first, or an interruption would leave them to a later entity with this key.
        let outbox = RangeRequest { keys_only: true, ..RangeRequest::prefix(&records::outbox_of(shard, key)) };
        let outbox = self.store.range(outbox, Consistency::Local).await?.kvs;
        let mut keys: Vec<String> = outbox.iter().rev().map(|kv| kv.key.to_string()).collect();

        keys.push(records::state_key(shard, key));
        keys.extend(record.wake_ms.map(|at_ms| records::wake_key(shard, key, at_ms)));
        keys.extend((first_part..parts_end).map(|part| records::part_key(shard, key, part)));
        for keys in keys.chunks(PAGE_KEYS_MAX) {
            let compares =
                vec![Compare::ModRevision { key: records::shard_key(&shard.kind, shard.number), equals: shard.token }];
            let success = keys.iter().map(|key| Op::Delete { key: key.clone() }).collect();
            if !self.store.txn(Txn { compares, success, failure: Vec::new() }).await?.succeeded {
                return Err(InspectError::Unavailable("the shard has just been assigned to a node; try again".into()));
            }
        }
        Ok(())
    }

    /// Returns a record that has state, or may have undelivered messages.
    async fn record(&self, placed: &Placed, key: &str) -> Result<Record, InspectError> {
        let shard = placed.shard_of(key);
        let record = if placed.is_built_in {
            let (found, _) = self.store.get(&records::state_key(&shard, key), Consistency::Linearizable).await?;
            found.map(|kv| records::decode::<StateRecord>(&kv)).transpose()?.map(Record::from)
        } else {
            self.ask_owner(placed, &shard, &Read { kind: placed.kind.clone(), key: key.to_owned() }).await?
        };

        let not_saved = || InspectError::NotSaved { name: name_of(&placed.kind).to_owned(), key: key.to_owned() };
        let has_messages = |record: &Record| Meta::decode(&record.meta).ok().is_none_or(|meta| meta.has_messages());
        record.filter(|record| !record.state.is_empty() || has_messages(record)).ok_or_else(not_saved)
    }

    async fn table(&self) -> Result<Table, InspectError> {
        let mut placement = Placement::default();
        for (change, revision) in records::read(&*self.store).await? {
            placement.apply(change, revision, 0);
        }
        Ok(placement.table())
    }

    /// Finds the shards of a name. If an entity and a singleton share it, the empty key means the singleton.
    async fn find(&self, name: &str, key: Option<&str>) -> Result<Placed, InspectError> {
        // After this, local reads see every acknowledged write.
        self.store.get(records::EPOCH_KEY, Consistency::Linearizable).await?;
        let table = self.table().await?;

        let mut kinds = [Mode::Sharded, Mode::Singleton].map(|mode| mode.kind(name));
        if key == Some("") {
            kinds.reverse();
        }
        let found = kinds.iter().find_map(|kind| table.shards.get_key_value(kind));
        let (kind, shards) = found.ok_or_else(|| InspectError::UnknownName(name.to_owned()))?;

        let owners = shards.iter().map(|owner| match owner {
            Some(owner) => (owner.token, table.has_session(&owner.node, owner.session).then(|| owner.node.clone())),
            None => (0, None),
        });
        let (storage, _) = self.store.get(&records::storage_key(kind), Consistency::Local).await?;
        let is_built_in = storage.is_none_or(|storage| storage.value == BUILT_IN);
        Ok(Placed { kind: kind.clone(), owners: owners.collect(), is_built_in })
    }

    async fn ask_owner<M, T>(&self, placed: &Placed, shard: &ShardToken, request: &M) -> Result<T, InspectError>
    where
        M: Remote<Reply = Result<T, Refusal>>,
    {
        let name = name_of(&placed.kind);
        let no_node = || InspectError::Unavailable(format!("no node runs {name}, and only those reach its storage"));
        self.ask(placed.node(shard).ok_or_else(no_node)?, request, STATE_TIMEOUT).await
    }

    async fn ask<M, T>(&self, node: &str, request: &M, timeout: Duration) -> Result<T, InspectError>
    where
        M: Remote<Reply = Result<T, Refusal>>,
    {
        let reason = match self.transport.ask(node, HOST_PATH, request, timeout).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(refusal)) => refusal.to_string(),
            Err(error) => error.to_string(),
        };
        Err(InspectError::Unavailable(format!("node {node} gives no answer: {reason}")))
    }
}

/// Registers the host's handlers for the requests of an [`Inspector`].
pub(crate) fn serve(host: &Arc<Shared>) {
    listing::serve(host);
    repair::serve(host);

    handle(host, |host, peer, Report| async move { check_server(&host, &peer).map(|()| host.report()) });

    handle(host, |host, peer, ListKeys { kind, shard, after, limit }| async move {
        check_server(&host, &peer)?;
        let shard = host.session.read().as_ref().and_then(|session| session.shard(&(kind, shard)));
        let storage = shard.as_ref().and_then(|shard| shard.site.storage.as_ref()).ok_or_else(has_moved)?;

        let keys = storage.read(|storage, claim| storage.keys(claim, after.as_deref(), limit.min(PAGE_KEYS_MAX))).await;
        keys.map_err(|error| Refusal::Unavailable(error.to_string()))
    });

    handle(host, |host, peer, Read { kind, key }| async move {
        check_server(&host, &peer)?;
        let shard = host.shard(kind, &key)?;
        let storage = shard.site.storage.as_ref().ok_or_else(has_moved)?;
        storage.load(&key).await.map_err(|error| Refusal::Unavailable(error.to_string()))
    });

    handle(host, |host, peer, Erase { kind, key }| async move {
        check_server(&host, &peer)?;
        let shard = host.shard(kind, &key)?;

        let (ticket, answer) = Ticket::awaited(None);
        shard.submit(key_in(&shard, &key), false, (ticket, Work::Erase))?;
        answer.await.map(drop)
    });
}

fn check_server(host: &Shared, peer: &Peer) -> Result<(), Refusal> {
    if (host.is_server)(&peer.node) {
        Ok(())
    } else {
        Err(Refusal::Unavailable("only servers may inspect actors".into()))
    }
}

fn has_moved() -> Refusal {
    Refusal::Retry("the shard has moved; try again".into())
}
