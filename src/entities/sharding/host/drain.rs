//! How a host that stops lets handlers finish: its own, and those of other hosts that need its vote for their saves.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::{Host, Shared};
use crate::admission::handle;
use crate::link::RETRY;
use crate::shard::Shard;
use crate::wire::{HOST_PATH, Refusal, requests};

/// How long [`Host::drain`] waits for the coordinator. The last nodes of a cluster have no quorum.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until a host has finished its current calls and alarms, and hands over no shard. Only for servers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AwaitHandlers;

requests! {
    AwaitHandlers => Result<(), Refusal>,
}

/// Announces the leave when it is dropped. A drain that is canceled must not leave shards running without alarms.
struct Leave<'a>(&'a Shared);

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.0.is_leaving.send_replace(true);
    }
}

impl Host {
    /// Hands this node's entities and singletons over to other nodes, and stops its replicas. Calls and alarms in
    /// flight get [`HostConfig::grace`](super::HostConfig::grace) to complete. The node can still call actors afterwards.
    pub async fn drain(&self) {
        let limit = self.shared.grace + COORDINATOR_TIMEOUT;
        if timeout(limit, self.shared.drain()).await.is_err() || self.shared.has_shards() {
            tracing::warn!("the actors were not handed over in time");
        }
    }

    /// Like [`Host::drain`]. If the quorum of `voters` may depend on this node, it also waits for the handlers of the
    /// other hosts, within the same grace period.
    #[doc(hidden)]
    pub async fn drain_among(&self, voters: &[String]) {
        let begun = Instant::now();
        self.drain().await;

        // Only now, so that of two servers that stop together, at least one knows about the other.
        if self.shared.is_needed_by(voters) {
            self.shared.await_other_hosts(self.shared.grace.saturating_sub(begun.elapsed())).await;
        }
    }
}

pub(super) fn serve(host: &Arc<Shared>) {
    handle(host, |host, peer, AwaitHandlers| async move {
        if !(host.is_server)(&peer.node) {
            return Err(Refusal::Failed(format!("node {} is not a server", peer.node)));
        }
        timeout(host.grace, host.await_handlers()).await.map_err(|_| Refusal::Timeout)
    });
}

impl Shared {
    async fn drain(&self) {
        let replicas: Vec<Arc<Shard>> = self.replicas.read().values().cloned().collect();

        let leave = Leave(self);
        if self.staying_hosts().is_empty() {
            // No other node would take the idle shards, which the running handlers may still call.
            let shards = self.leased_shards();
            join_all(shards.iter().chain(&replicas).map(|shard| shard.settle())).await;
        }
        drop(leave);

        let announced = Instant::now();
        let handed_over = async {
            while self.has_shards() && (announced.elapsed() < COORDINATOR_TIMEOUT || self.is_known_leaving()) {
                sleep(RETRY / 4).await;
            }
        };
        join(join_all(replicas.iter().map(|replica| replica.hand_over())), handed_over).await;
    }

    async fn await_other_hosts(&self, limit: Duration) {
        let transport = &self.link.transport;
        let table = self.actors.table();
        let others = table.hosts.iter().filter(|(node, _)| !self.is_me(node) && transport.is_connected(node));

        let waits = others.map(|(node, host)| async move {
            tokio::select! {
                biased;
                // After an error, there is nothing to wait for.
                _ = transport.ask(node, HOST_PATH, &AwaitHandlers, limit) => {}
                () = self.actors.session_ended(node, host.session) => {}
            }
        });
        join_all(waits).await;
    }

    async fn await_handlers(&self) {
        let shards = self.leased_shards();
        join_all(shards.iter().map(|shard| shard.until_finished(shard.gate.lock().last_number()))).await;

        while self.leased_shards().iter().any(|shard| shard.is_alive() && shard.closed.is_cancelled()) {
            sleep(RETRY).await;
        }
    }

    /// Returns whether this node votes, and no majority is known to stay. A voter without a session may be stopping.
    fn is_needed_by(&self, voters: &[String]) -> bool {
        let staying = self.staying_hosts().iter().filter(|node| voters.contains(node)).count();
        voters.iter().any(|voter| self.is_me(voter)) && staying <= voters.len() / 2
    }

    /// Returns the other hosts that are not leaving.
    fn staying_hosts(&self) -> Vec<String> {
        let table = self.actors.table();
        let staying = table.hosts.iter().filter(|(node, host)| !host.is_leaving && !self.is_me(node));
        staying.map(|(node, _)| node.clone()).collect()
    }

    fn is_known_leaving(&self) -> bool {
        self.actors.table().hosts.iter().any(|(node, host)| host.is_leaving && self.is_me(node))
    }

    /// Returns whether the coordinator may still assign a shard to this node, or waits for it to release one.
    fn has_shards(&self) -> bool {
        let Some(session) = self.session.read().clone().filter(|session| session.is_valid()) else { return false };
        let table = self.actors.table();
        table.hosts.values().any(|host| host.session == session.id && !host.is_leaving)
            || table.assignments().any(|(.., owner)| owner.session == session.id)
    }

    fn leased_shards(&self) -> Vec<Arc<Shard>> {
        self.session.read().as_ref().map(|session| session.shards()).unwrap_or_default()
    }

    fn is_me(&self, node: &str) -> bool {
        *node == **self.link.transport.node()
    }
}
