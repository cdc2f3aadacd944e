//! Lists pending work from the storage, where each entity with a send or an alarm has a wake.
//!
//! A wake can move behind a scan. So the built-in store is scanned at one revision, and another storage by the shard's
//! node, which adds the entities that have written meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use phalanx_store::{Consistency, RangeRequest, Store};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::paging::{Cursor, KeyWindow, Position, Rank, truncate};
use super::{
    InspectError, Inspector, PAGE_KEYS_MAX, PendingFilter, PendingPage, PendingWork, Placed, check_server, has_moved,
};
use crate::admission::handle;
use crate::clock::now_ms;
use crate::entity::{Meta, Observation, ShardStorage};
use crate::host::Shared;
use crate::records::{self, StateRecord};
use crate::shard::Shard;
use crate::storage::{StorageError, Wake};
use crate::table::{Mode, describe, name_of};
use crate::wire::{Refusal, ShardToken, requests};

const RECORDS_LOADED_AT_ONCE: usize = 32;
/// After this long, a shard returns what it has, so that a slow storage does not exceed the request's timeout.
const LISTING_TIME_MAX: Duration = Duration::from_secs(3);

impl Inspector {
    /// Returns up to `limit` pending sends and alarms, and at most [`PAGE_KEYS_MAX`]. `after` is the
    /// [`next`](PendingPage::next) of the previous page.
    ///
    /// The pages have all work that is pending from the first until the last, including the sends of deleted entities. A
    /// send stays listed after its delivery until its sender saves again.
    ///
    /// # Errors
    /// [`InspectError::Unavailable`] if a shard cannot be read. Only the built-in store is readable without a node that
    /// runs the entity.
    pub async fn pending(
        &self,
        filter: &PendingFilter,
        after: Option<&str>,
        limit: usize,
    ) -> Result<PendingPage, InspectError> {
        let start = after.map(Cursor::decode).transpose()?.unwrap_or_default();
        let limit = limit.clamp(1, PAGE_KEYS_MAX);
        let mut items = Vec::new();

        for name in self.names(filter).await?.split_off(&start.name) {
            let placed = self.find(&name, None).await?;
            let is_resumed = name == start.name;
            let first = if is_resumed { start.shard } else { 0 };

            for shard in first..placed.owners.len() as u16 {
                if filter.key.as_ref().is_some_and(|key| placed.shard_of(key).number != shard) {
                    continue;
                }

                let mut next =
                    Some(if is_resumed && shard == first { start.position.clone() } else { Position::default() });
                while let Some(position) = next {
                    // Also without room, so that a full page has a `next` only if more may follow.
                    let room = limit.saturating_sub(items.len());
                    let request = ListPending { shard: placed.shard(shard), filter: filter.clone(), position, room };
                    let page = self.list_shard(&placed, &request).await?;
                    items.extend(page.items);
                    next = page.next;

                    if let Some(position) = next.take_if(|_| items.len() >= limit) {
                        return Ok(PendingPage { items, next: Some(Cursor { name, shard, position }.encode()) });
                    }
                }
            }
        }
        Ok(PendingPage { items, next: None })
    }

    async fn names(&self, filter: &PendingFilter) -> Result<BTreeSet<String>, InspectError> {
        if let Some(name) = &filter.name {
            return Ok(BTreeSet::from([name.clone()]));
        }

        self.store.get(records::EPOCH_KEY, Consistency::Linearizable).await?;
        let table = self.table().await?;
        let sharded = table.shards.keys().filter(|kind| **kind == Mode::Sharded.kind(name_of(kind)));
        Ok(sharded.map(|kind| name_of(kind).to_owned()).collect())
    }

    async fn list_shard(&self, placed: &Placed, request: &ListPending) -> Result<ShardPage, InspectError> {
        if !placed.is_built_in {
            // An entity type that was removed from the program never has a node again.
            let blocks_others = request.filter.name.is_none() && placed.node(&request.shard).is_none();
            return self.ask_owner(placed, &request.shard, request).await.map_err(|error| match blocks_others {
                true => InspectError::Unavailable(format!("{error}; list the other entities by their names")),
                false => error,
            });
        }

        let page = Source::Store(&*self.store, &request.shard).list(request, now_ms(&*self.clock)).await;
        page.map_err(|error| InspectError::Unavailable(request.failure(&error)))
    }
}

pub(super) fn serve(host: &Arc<Shared>) {
    handle(host, |host, peer, request: ListPending| async move {
        check_server(&host, &peer)?;
        let id = (request.shard.kind.clone(), request.shard.number);
        let shard = host.session.read().as_ref().and_then(|session| session.shard(&id));
        let shard = shard.ok_or_else(has_moved)?;
        let storage = shard.site.storage.as_ref().ok_or_else(has_moved)?;

        let page = Source::Host(&shard, storage).list(&request, now_ms(&*host.clock)).await;
        // A later owner may have moved wakes.
        if !shard.is_alive() || !shard.site.may_run() {
            return Err(has_moved());
        }
        page.map_err(|error| Refusal::Unavailable(request.failure(&error)))
    });
}

#[derive(Serialize, Deserialize)]
struct ListPending {
    shard: ShardToken,
    filter: PendingFilter,
    position: Position,
    room: usize,
}

impl ListPending {
    fn failure(&self, error: &StorageError) -> String {
        format!("cannot list shard {} of {}: {error}", self.shard.number, name_of(&self.shard.kind))
    }
}

#[derive(Serialize, Deserialize)]
struct ShardPage {
    items: Vec<PendingWork>,
    next: Option<Position>,
}

requests!(ListPending => Result<ShardPage, Refusal>);

/// Where one shard is read.
#[derive(Clone, Copy)]
enum Source<'a> {
    Store(&'a dyn Store, &'a ShardToken),
    Host(&'a Shard, &'a ShardStorage),
}

impl Source<'_> {
    async fn list(self, request: &ListPending, now_ms: u64) -> Result<ShardPage, StorageError> {
        let ListPending { shard, filter, position, room } = request;
        let (keys, next) = self.keys(request).await?.finish();
        let keys = Vec::from_iter(keys);
        let begun = Instant::now();
        let mut items = Vec::new();

        for chunk in keys.chunks(RECORDS_LOADED_AT_ONCE) {
            let loads: Vec<_> = chunk.iter().map(|key| self.meta(key)).collect();
            let metas = try_join_all(loads).await?;

            for (key, meta) in chunk.iter().zip(metas) {
                if *key != keys[0] && begun.elapsed() > LISTING_TIME_MAX {
                    return Ok(ShardPage { items, next: Some(Position { key: key.clone(), rank: Rank::default() }) });
                }

                let mut work = self.work(Observation { kind: &shard.kind, key, now_ms }, &meta).await?;
                work.retain(|(rank, work)| filter.selects(work) && (*key != position.key || *rank >= position.rank));
                let end = truncate(&mut work, PAGE_KEYS_MAX.min(*room) - items.len());
                items.extend(work.into_iter().map(|(_, work)| work));
                if let Some(rank) = end {
                    return Ok(ShardPage { items, next: Some(Position { key: key.clone(), rank }) });
                }
            }

            // Reads of the built-in store never wait.
            tokio::task::yield_now().await;
        }
        Ok(ShardPage { items, next })
    }

    /// Returns the next keys that may have work.
    async fn keys(self, request: &ListPending) -> Result<KeyWindow, StorageError> {
        let mut window = KeyWindow::new(&request.position.key);
        if let Some(key) = &request.filter.key {
            window.add(key);
            return Ok(window);
        }

        match self {
            Self::Store(store, shard) => scan_store(store, shard, window).await,
            Self::Host(shard, storage) => scan_host(shard, storage, window).await,
        }
    }

    async fn meta(self, key: &str) -> Result<Bytes, StorageError> {
        match self {
            Self::Host(_, storage) => Ok(storage.load(key).await?.unwrap_or_default().meta),
            Self::Store(store, shard) => {
                let (found, _) = store.get(&records::state_key(shard, key), Consistency::Local).await?;
                let record = found.map(|kv| records::decode::<StateRecord>(&kv)).transpose()?;
                Ok(record.map(|record| record.meta).unwrap_or_default())
            }
        }
    }

    async fn work(self, entity: Observation<'_>, meta: &[u8]) -> Result<Vec<(Rank, PendingWork)>, StorageError> {
        let undecodable = |error: rmp_serde::decode::Error| {
            let entity = describe(entity.kind, entity.key);
            StorageError::Failed(format!(
                "cannot decode the record of {entity}: {error}; upgrade this node, or delete it"
            ))
        };

        let meta = Meta::decode(meta).map_err(undecodable)?;
        let records = match self {
            _ if meta.outbox_end == 0 => Vec::new(),
            Self::Host(_, storage) => storage.load_outbox(entity.key).await?,
            Self::Store(store, shard) => {
                let prefix = records::outbox_of(shard, entity.key);
                let found = store.range(RangeRequest::prefix(&prefix), Consistency::Local).await?.kvs;
                found
                    .into_iter()
                    .filter_map(|kv| Some((kv.key[prefix.len()..].parse::<u64>().ok()?, kv.value)))
                    .collect()
            }
        };
        entity.stored(meta, records).map_err(undecodable)
    }
}

async fn scan_store(store: &dyn Store, shard: &ShardToken, mut window: KeyWindow) -> Result<KeyWindow, StorageError> {
    let prefix = records::wakes_of(shard);
    let mut range = RangeRequest::prefix(&prefix).limit(PAGE_KEYS_MAX);

    loop {
        let page = store.range(range.clone(), Consistency::Local).await?;
        for (_, key) in page.kvs.iter().filter_map(|kv| kv.key[prefix.len()..].split_once('/')) {
            window.add(key);
        }

        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(window) };
        range = range.after(&last.key).at(page.revision);
    }
}

async fn scan_host(shard: &Shard, storage: &ShardStorage, window: KeyWindow) -> Result<KeyWindow, StorageError> {
    let shared = storage.backlog.watch_writes(window);
    let mut after: Option<Wake> = None;

    loop {
        let mut page = storage.read(|storage, claim| storage.wakes(claim, after.as_ref(), PAGE_KEYS_MAX)).await?;
        page.iter().for_each(|wake| shared.lock().add(&wake.key));
        if page.len() < PAGE_KEYS_MAX {
            break;
        }
        after = page.pop();
    }

    // The storage may have applied a write that its entity still waits for.
    let busy = shard.gate.lock().busy_keys();
    let mut window = std::mem::take(&mut *shared.lock());
    busy.iter().for_each(|key| window.add(key));
    Ok(window)
}
