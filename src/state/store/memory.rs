//! An in-process network for a store's servers, for embedding and tests. Requests are encoded as on a real network, and
//! links can be cut in one or both directions.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use phalanx_sys::errors::Cause;

use super::network::{RaftService, RaftTransport, SnapshotBody, TransportError};
use super::types::Peer;
use super::{ReplicatedStore, ServerId, StoreConfig};

/// Timeout for a single server to become the leader.
const LEADS_WITHIN: Duration = Duration::from_secs(30);

/// Starts a single-server store in `dir` and waits until it is the leader. For tests and benchmarks of higher layers.
///
/// # Errors
/// The store cannot start.
pub fn store_of_one(dir: &Path) -> BoxFuture<'static, Result<ReplicatedStore, Cause>> {
    let config = StoreConfig::new("test", 1, "s1", "s1:1", dir, MemoryNetwork::new().transport(1));
    Box::pin(lead_alone(config))
}

async fn lead_alone(config: StoreConfig) -> Result<ReplicatedStore, Cause> {
    let store = config.start().await?;
    store.bootstrap().await?;
    store.wait_for_leader(LEADS_WITHIN).await?;
    Ok(store)
}

/// Clones are the same network.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    state: Arc<Mutex<Links>>,
}

#[derive(Default)]
struct Links {
    services: HashMap<ServerId, Arc<dyn RaftService>>,
    /// Requests from the first server to the second are dropped silently.
    cut: HashSet<(ServerId, ServerId)>,
    /// The one-way latency.
    one_way: Duration,
    /// The additional one-way latency of distant servers.
    away: HashMap<ServerId, Duration>,
}

impl MemoryNetwork {
    pub fn new() -> MemoryNetwork {
        MemoryNetwork::default()
    }

    /// The transport for the server `id`.
    pub fn transport(&self, id: ServerId) -> Arc<dyn RaftTransport> {
        Arc::new(MemoryTransport { id, network: Arc::downgrade(&self.state) })
    }

    /// Drops all traffic between `id` and `others` until [`MemoryNetwork::heal`].
    pub fn cut(&self, id: ServerId, others: impl IntoIterator<Item = ServerId>) {
        let mut links = self.state.lock();
        for other in others {
            links.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Drops only what `from` sends to `to`, including responses.
    pub fn cut_one_way(&self, from: ServerId, to: ServerId) {
        self.state.lock().cut.insert((from, to));
    }

    pub fn heal(&self) {
        self.state.lock().cut.clear();
    }

    /// Delays each request and each response by this much.
    pub fn delay(&self, one_way: Duration) {
        self.state.lock().one_way = one_way;
    }

    /// Delays what `id` sends and receives by this much more.
    #[cfg(test)]
    pub(crate) fn move_away(&self, id: ServerId, one_way: Duration) {
        self.state.lock().away.insert(id, one_way);
    }
}

struct MemoryTransport {
    id: ServerId,
    network: Weak<Mutex<Links>>,
}

impl MemoryTransport {
    fn passes(&self, from: ServerId, to: ServerId) -> bool {
        self.network.upgrade().is_some_and(|network| !network.lock().cut.contains(&(from, to)))
    }

    fn one_way(&self, peer: &Peer) -> Duration {
        let Some(network) = self.network.upgrade() else { return Duration::ZERO };
        let links = network.lock();
        links.one_way + [self.id, peer.id].iter().filter_map(|id| links.away.get(id)).sum::<Duration>()
    }

    async fn travel(&self, peer: &Peer) {
        let one_way = self.one_way(peer);
        if !one_way.is_zero() {
            tokio::time::sleep(one_way).await;
        }
    }

    fn service(&self, peer: &Peer) -> Result<Arc<dyn RaftService>, TransportError> {
        let network = self.network.upgrade();
        let service = network.and_then(|network| network.lock().services.get(&peer.id).cloned());
        let unreachable =
            || TransportError::Unreachable { peer: peer.name.clone(), reason: "it is not running".to_owned() };
        service.ok_or_else(unreachable)
    }

    async fn exchange(
        &self,
        peer: &Peer,
        deadline: Duration,
        exchange: impl Future<Output = Result<Bytes, String>>,
    ) -> Result<Bytes, TransportError> {
        let lost = |reason| TransportError::Lost { peer: peer.name.clone(), reason };
        let limited = async {
            if !self.passes(self.id, peer.id) {
                return std::future::pending().await;
            }
            self.travel(peer).await;
            let answer = exchange.await;
            self.travel(peer).await;
            if !self.passes(peer.id, self.id) {
                return std::future::pending().await;
            }
            answer
        };
        match tokio::time::timeout(deadline, limited).await {
            Ok(answer) => answer.map_err(lost),
            Err(_) => Err(lost(format!("no answer within {} ms", deadline.as_millis()))),
        }
    }
}

#[async_trait]
impl RaftTransport for MemoryTransport {
    fn serve(&self, service: Arc<dyn RaftService>) {
        if let Some(network) = self.network.upgrade() {
            network.lock().services.insert(self.id, service);
        }
    }

    fn stop(&self) {
        if let Some(network) = self.network.upgrade() {
            network.lock().services.remove(&self.id);
        }
    }

    async fn call(&self, peer: &Peer, request: Bytes, deadline: Duration) -> Result<Bytes, TransportError> {
        let service = self.service(peer)?;
        self.exchange(peer, deadline, service.call(request)).await
    }

    async fn send_snapshot(
        &self,
        peer: &Peer,
        header: Bytes,
        body: SnapshotBody,
        deadline: Duration,
    ) -> Result<Bytes, TransportError> {
        let service = self.service(peer)?;
        self.exchange(peer, deadline, service.snapshot(header, body)).await
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        Some(2 * self.one_way(peer))
    }

    async fn is_gone(&self, peer: &Peer) -> bool {
        self.travel(peer).await;
        let is_gone = self.passes(self.id, peer.id) && self.service(peer).is_err();
        self.travel(peer).await;
        is_gone && self.passes(peer.id, self.id)
    }
}
