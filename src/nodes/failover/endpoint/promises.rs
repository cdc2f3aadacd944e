//! Sends and answers the datagrams of [`crate::promise`].

use std::time::Duration;

use phalanx_transport::Peer;

use super::{LeaseEndpoint, Shared};
use crate::lease::{LeaseEvent, Millis, RETURN_MS};
use crate::promise::counts_until;
use crate::renewal::RenewalEvent;
use crate::wire::LeaseDatagram;

/// How long a node that is about to restart waits for promises.
const SECURE_WITHIN: Duration = Duration::from_secs(1);
/// How often the node checks for those promises.
const SECURE_POLL: Duration = Duration::from_millis(5);
/// How long the only server keeps answering after it has announced its restart, so that nodes can ask.
const ANSWER_FOR: Duration = Duration::from_millis(200);
/// How long after that announcement a node keeps asking.
const ASK_FOR_MS: Millis = 1_000;

impl LeaseEndpoint {
    /// Reports that this server has run before, and may have made promises that it has forgotten. Call it right after
    /// the start.
    pub fn restarted(&self) {
        let until = self.0.now() + RETURN_MS;
        self.0.state.lock().promises.assume(until);
    }

    /// Takes over the lease of this node's previous process, which is held for another `left_ms`.
    pub fn inherit(&self, left_ms: impl FnOnce() -> Millis) {
        // In this order: a pause in between shortens the lease.
        let now = self.0.lease_time();
        self.0.renewal(RenewalEvent::Inherited { until: now + left_ms() });
    }

    /// After [`LeaseEndpoint::leave`], waits briefly until the leases that depend on this process are extended over its
    /// restart.
    pub async fn secure_restart(&self) {
        if self.0.state.lock().leaving_announced_at.is_none() {
            return;
        }
        if self.0.is_only_server() && !self.0.transport.peers().is_empty() {
            tokio::time::sleep(ANSWER_FOR).await;
        }
        let is_pending = || {
            let now = self.0.lease_time();
            let renewal = &self.0.state.lock().renewal;
            renewal.may_ask_servers(now) && renewal.held_until().is_some_and(|until| until < now + RETURN_MS / 2)
        };
        let secured = async {
            while is_pending() {
                tokio::time::sleep(SECURE_POLL).await;
            }
        };
        let _ = tokio::time::timeout(SECURE_WITHIN, secured).await;
    }
}

impl Shared {
    pub(super) fn is_only_server(&self) -> bool {
        matches!(&self.servers.borrow()[..], [only] if **only == **self.transport.node())
    }

    /// Asks all servers for promises, if this node needs them now.
    pub(super) fn ask_for_promises(&self) {
        let now = self.lease_time();
        let for_ms = {
            let mut state = self.state.lock();
            let restarts = state.leaving_announced_at.is_some() || now < state.server_restarts_until;
            let is_due = state.renewal.may_ask_servers(now) && (restarts || state.renewal.is_overdue(now));
            if !is_due || !state.requests.begin(now) {
                return;
            }
            if restarts { RETURN_MS } else { self.times.ttl_ms }
        };
        self.send_to_servers(&LeaseDatagram::Ask { boot: self.transport.incarnation(), round: now, for_ms });
    }

    pub(super) fn server_restarts(&self) {
        self.state.lock().server_restarts_until = self.lease_time() + ASK_FOR_MS;
        self.ask_for_promises();
    }

    pub(super) fn promise(&self, peer: &Peer, boot: u64, round: Millis, for_ms: Millis) {
        if !self.is_server(self.transport.node()) {
            return;
        }
        let now = self.now();
        let voters = self.servers.borrow().len();
        let for_ms = self.state.lock().promises.promise(&peer.node, for_ms, now);
        self.send(&peer.node, &LeaseDatagram::Promise { boot, round, for_ms, voters });
    }

    /// On a server, keeps track of the servers that are added and removed.
    pub(super) fn observe_servers(&self) {
        let servers = self.servers.borrow().clone();
        if servers.iter().any(|server| **server == **self.transport.node()) {
            let now = self.now();
            self.state.lock().promises.observe(&servers, now);
        }
    }

    pub(super) fn promised(&self, server: &str, boot: u64, round: Millis, for_ms: Millis, voters: usize) {
        if boot == self.transport.incarnation() && self.state.lock().requests.agree(round, server, voters) {
            self.renewal(RenewalEvent::Promised { until: counts_until(round, for_ms) });
        }
    }

    pub(super) fn inquired(&self, leader: &str, node: String, round: Millis) {
        let now = self.now();
        let servers = self.servers.borrow().clone();
        self.state.lock().promises.observe(&servers, now);

        let expired_ms = self.state.lock().promises.expired_ms(&node, now);
        if let Some(expired_ms) = expired_ms {
            self.send(leader, &LeaseDatagram::Expired { node, round, expired_ms });
        }
    }

    pub(super) fn expired(&self, server: &str, node: String, round: Millis, expired_ms: Millis) {
        if self.state.lock().promises.holds(&node, round) {
            return;
        }

        self.lease(LeaseEvent::PromiseExpired { node, by: server.to_owned(), round, expired_ms });
        // A tick visits every lease. In a large cluster the next one, at most 15 ms away, covers all answers at once.
        if self.state.lock().leading.as_ref().is_some_and(|leading| !leading.table.is_large()) {
            self.tick_table(0);
        }
    }
}
