//! Drives [`Placement`] on the Raft leader, and answers the requests of hosts.
//!
//! It starts with the first request that a leader receives, so a cluster without actors pays nothing. Every write and
//! every renewal is conditional on the epoch that it wrote at its start; the crate's header has the argument.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use phalanx_store::{Compare, Consistency, Store, StoreError, Txn};
use phalanx_transport::{Peer, Remote, Transport};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::history::built_in_history;
use crate::host::{LEASE_MAX, LEASE_MIN};
use crate::placement::Placement;
use crate::records::{self, EPOCH_KEY, EPOCH_VALUE, HostRecord, RecordError};
use crate::registry::{KINDS_MAX, SHARDS_MAX, is_valid_kind};
use crate::state;
use crate::storage::{AddReceipts, Batch, LookupBatch, OutboxBatch, Server, SweepReceipts};
use crate::table::{SessionId, Table};
use crate::wire::{COORDINATOR_PATH, Close, Denial, Follow, Load, Open, Renew, Save, Version};

/// How long a [`Follow`] waits for a change.
pub(crate) const FOLLOW_WAIT: Duration = Duration::from_secs(5);
/// The delay before a new epoch after a failed write.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The delay before a write is repeated that a full disk has rejected.
const DISK_FULL_DELAY: Duration = Duration::from_secs(1);

/// Whether a node may take part in a program's actors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// It may neither host actors nor call them.
    Denied,
    /// It may host actors and call them.
    Allowed,
    /// It may call actors, but its shards move to other nodes.
    Cordoned,
}

type AccessOf = Box<dyn Fn(String) -> BoxFuture<'static, Access> + Send + Sync>;

/// A server's part in placing actors. Cheap to clone.
#[derive(Clone)]
pub struct Coordinator(Arc<Shared>);

struct Shared {
    store: Arc<dyn Store>,
    storage: Server,
    access: AccessOf,
    epoch: Mutex<Option<Arc<Epoch>>>,
    /// Notified by a request that finds no epoch.
    wanted: Notify,
}

/// One period in which this server coordinates.
struct Epoch {
    revision: u64,
    begun: Instant,
    placement: Mutex<Placement>,
    changed: Notify,
    is_superseded: AtomicBool,
    table: watch::Sender<(Version, Arc<Table>)>,
}

impl Epoch {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn publish(&self) {
        let table = self.placement.lock().table();
        self.table.send_if_modified(|((_, changes), published)| {
            let is_new = **published != table;
            if is_new {
                (*changes, *published) = (*changes + 1, Arc::new(table));
            }
            is_new
        });
    }
}

/// Removes the epoch when its loop ends, is canceled or panics.
struct Serving<'a>(&'a Shared);

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        *self.0.epoch.lock() = None;
    }
}

impl Coordinator {
    /// Registers the handlers for requests from hosts. `access` is called with the name of the requesting node, for
    /// every renewal. Nothing is placed until [`Coordinator::run`] is polled.
    pub fn serve(
        transport: &Transport,
        store: Arc<dyn Store>,
        access: impl Fn(String) -> BoxFuture<'static, Access> + Send + Sync + 'static,
    ) -> Self {
        let storage = Server::new(store.clone());
        let shared =
            Shared { store, storage, access: Box::new(access), epoch: Mutex::default(), wanted: Notify::new() };
        let coordinator = Self(Arc::new(shared));
        // It comes first, because a host takes a leader that does not know it for one without receipts.
        coordinator.handle(transport, |shared, peer, batch: LookupBatch| async move {
            shared.storage.answer(&peer.node, batch.0).await
        });
        coordinator.handle(transport, |shared, peer, add: AddReceipts| async move {
            shared.storage.receipts.add(&peer.node, add).await
        });
        coordinator.handle(transport, |shared, peer, sweep: SweepReceipts| async move {
            shared.storage.receipts.sweep(&peer.node, sweep).await
        });
        coordinator.handle(transport, Shared::open);
        coordinator.handle(transport, Shared::renew);
        coordinator.handle(transport, Shared::close);
        coordinator.handle(transport, Shared::follow);
        coordinator.handle(transport, |shared, peer, load: Load| async move {
            state::load(&*shared.store, &peer.node, load).await
        });
        coordinator.handle(transport, |shared, peer, save: Save| async move {
            state::check_owner(&*shared.store, &peer.node, &save.shard).await?;
            shared.storage.check_quota(&save).await?;
            state::save(&*shared.store, &peer.node, save).await
        });
        coordinator.handle(transport, |shared, peer, batch: Batch| async move {
            shared.storage.answer(&peer.node, batch).await
        });
        coordinator.handle(transport, |shared, peer, batch: OutboxBatch| async move {
            shared.storage.answer(&peer.node, batch.0).await
        });
        coordinator
    }

    fn handle<M: Remote, F>(&self, transport: &Transport, f: fn(Arc<Shared>, Peer, M) -> F)
    where
        F: Future<Output = M::Reply> + Send + 'static,
    {
        let shared = self.0.clone();
        transport.serve(COORDINATOR_PATH, move |peer, request| {
            let reply = f(shared.clone(), peer, request);
            async move { Ok(reply.await) }
        });
    }

    /// Coordinates whenever this server leads and a host asks for it. Returns when the store has closed.
    pub async fn run(self) {
        let mut leadership = self.0.store.leadership();
        loop {
            self.0.wanted.notified().await;
            let Ok(term) = leadership.wait_for(|office| office.in_office).await.map(|office| office.term) else {
                return;
            };
            let deposed = async { drop(leadership.wait_for(|office| !office.in_office || office.term != term).await) };
            let ended = tokio::select! {
                biased;
                () = deposed => continue,
                ended = self.0.coordinate(term) => ended,
            };
            if let Err(error) = ended {
                tracing::warn!(%error, "cannot place actors; retrying");
            }
            sleep(RESTART_DELAY).await;
        }
    }
}

impl Shared {
    /// Runs one epoch. Returns `Ok` if another coordinator has begun a later one.
    async fn coordinate(&self, term: u64) -> Result<(), RecordError> {
        let revision = self.store.txn(Txn::put(EPOCH_KEY, EPOCH_VALUE)).await?.revision;
        // The write is applied here, so local reads see everything that earlier epochs wrote.
        let mut placement = Placement::new(built_in_history(&*self.store).await?);
        for (change, revision) in records::read(&*self.store).await? {
            placement.apply(change, revision, 0);
        }
        let table = watch::Sender::new(((revision, 0), Arc::new(placement.table())));
        let epoch = Epoch {
            revision,
            begun: Instant::now(),
            placement: placement.into(),
            changed: Notify::new(),
            is_superseded: false.into(),
            table,
        };
        let epoch = Arc::new(epoch);
        let _serving = Serving(self);
        *self.epoch.lock() = Some(epoch.clone());
        tracing::debug!(term, epoch = revision, "placing actors");
        while !epoch.is_superseded.load(Ordering::Relaxed) {
            // Renewals round their time down, so a lease may end only in the millisecond after its deadline.
            let changes = epoch.placement.lock().plan(epoch.now_ms().saturating_sub(1));
            if changes.is_empty() {
                // Only now, because a leader without a quorum sees every lease expire, and cannot record that.
                epoch.publish();
                let next_ms = epoch.placement.lock().next_expiry_ms();
                tokio::select! {
                    biased;
                    () = epoch.changed.notified() => {}
                    () = sleep_until(epoch.begun + Duration::from_millis(next_ms.unwrap_or(0) + 1)),
                        if next_ms.is_some() => {}
                }
                continue;
            }
            let compares = vec![Compare::ModRevision { key: EPOCH_KEY.into(), equals: revision }];
            let txn = Txn { compares, success: changes.iter().map(records::op).collect(), failure: Vec::new() };
            let written = match self.store.txn(txn).await {
                // Nothing was written, and renewals need no disk. A new epoch would end them.
                Err(error @ StoreError::DiskFull { .. }) => {
                    tracing::warn!(%error, "cannot place actors; retrying");
                    sleep(DISK_FULL_DELAY).await;
                    continue;
                }
                written => written?,
            };
            if !written.succeeded {
                return Ok(());
            }
            let (mut placement, now_ms) = (epoch.placement.lock(), epoch.now_ms());
            changes.into_iter().for_each(|change| placement.apply(change, written.revision, now_ms));
        }
        Ok(())
    }

    /// Returns the current epoch, and whether the node is cordoned.
    async fn admit(&self, peer: &Peer) -> Result<(Arc<Epoch>, bool), Denial> {
        let access = (self.access)(peer.node.to_string()).await;
        if access == Access::Denied {
            return Err(Denial::Forbidden);
        }
        let Some(epoch) = self.epoch.lock().clone() else {
            self.wanted.notify_one();
            return Err(Denial::Retry("the leader is not ready".into()));
        };
        Ok((epoch, access == Access::Cordoned))
    }

    /// Succeeds only if no later epoch had begun when this was called.
    async fn confirm(&self, epoch: &Epoch) -> Result<(), Denial> {
        let read = self.store.get(EPOCH_KEY, Consistency::Linearizable).await;
        let (current, _) = read.map_err(|error| Denial::Retry(error.to_string()))?;
        if current.is_some_and(|current| current.mod_revision == epoch.revision) {
            return Ok(());
        }
        // This may still be the leader: the epoch of a deposed one can be forwarded, and so written after ours.
        epoch.is_superseded.store(true, Ordering::Relaxed);
        epoch.changed.notify_one();
        Err(Denial::Retry("another server has begun to place actors".into()))
    }

    async fn open(self: Arc<Self>, peer: Peer, open: Open) -> Result<SessionId, Denial> {
        let Open { serial, lease_ms, kinds, is_upgraded } = open;
        let (epoch, is_cordoned) = self.admit(&peer).await?;
        if !is_upgraded {
            // It could not load an entity that has outbox records.
            return Err(Denial::Failed("this node runs a version of Phalanx before 0.1.12; upgrade it".into()));
        }

        let is_valid = (LEASE_MIN..=LEASE_MAX).contains(&Duration::from_millis(lease_ms))
            && kinds.len() <= KINDS_MAX
            && kinds.iter().all(|spec| is_valid_kind(&spec.kind) && spec.shards <= SHARDS_MAX);
        if !is_valid {
            return Err(Denial::Failed("the lease or the actors exceed the limits of the leader's version".into()));
        }
        let record = HostRecord { incarnation: peer.incarnation, serial, lease_ms, kinds };
        let session = epoch.placement.lock().open(&peer.node, record, is_cordoned, epoch.now_ms());
        epoch.changed.notify_one();
        let session = session.ok_or_else(|| Denial::Retry("the session is not open yet".into()))?;
        self.confirm(&epoch).await.map(|()| session)
    }

    async fn renew(self: Arc<Self>, peer: Peer, renew: Renew) -> Result<(), Denial> {
        let (epoch, is_cordoned) = self.admit(&peer).await?;
        let renewed = epoch.placement.lock().renew(&peer.node, &renew, is_cordoned, epoch.now_ms());
        if renewed == Some(true) {
            epoch.changed.notify_one();
        }
        // Also before a denial: an outdated coordinator does not know the sessions of a later one.
        self.confirm(&epoch).await?;
        renewed.map(drop).ok_or(Denial::Ended)
    }

    async fn close(self: Arc<Self>, peer: Peer, close: Close) {
        if let Some(epoch) = self.epoch.lock().clone() {
            epoch.placement.lock().close(&peer.node, close.session);
            epoch.changed.notify_one();
        }
    }

    async fn follow(self: Arc<Self>, peer: Peer, follow: Follow) -> Result<Option<(Version, Table)>, Denial> {
        // Hold only the receiver, so that the end of the epoch ends the wait.
        let mut tables = self.admit(&peer).await?.0.table.subscribe();
        let newer = timeout(FOLLOW_WAIT, tables.wait_for(|(version, _)| *version != follow.known)).await;
        Ok(newer.ok().and_then(Result::ok).map(|newer| (newer.0, Table::clone(&newer.1))))
    }
}
