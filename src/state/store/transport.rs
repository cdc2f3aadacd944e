//! Carries the store's requests over phalanx-transport: requests to the path `store`, and snapshots as streams to
//! `store/snapshot`.
//!
//! This module knows node names, and nothing about Raft. A peer is accepted if `allow` or Raft's membership includes
//! it, whichever learns of a new server first. A certificate is not enough, because an agent must not be able to write
//! a server's log. [`RaftService::objection`] restricts what a member may request.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{AskError, RecvStream, Remote, SendStream, Transport};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::network::{RaftService, RaftTransport, SnapshotBody, TransportError};
use super::types::Peer;

const PATH: &str = "store";
const SNAPSHOT_PATH: &str = "store/snapshot";
/// Size limit for the response to a snapshot, which is a vote or a line of text.
const SNAPSHOT_ANSWER_BYTES_MAX: usize = 64 * 1024;

#[derive(Serialize, Deserialize)]
struct StoreRequest(Bytes);

impl Remote for StoreRequest {
    const NAME: &'static str = "StoreRequest";
    type Reply = Bytes;
}

/// [`RaftTransport`] over the node's [`Transport`], on which it serves the paths `store` and `store/snapshot`.
pub struct QuicTransport {
    transport: Transport,
    allow: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// The last known address of each peer, so that only changes are passed to the transport.
    addresses: Mutex<HashMap<String, SocketAddr>>,
}

impl QuicTransport {
    /// Serves only the nodes that `allow` accepts as servers, or that are Raft members.
    pub fn new(transport: Transport, allow: impl Fn(&str) -> bool + Send + Sync + 'static) -> Arc<QuicTransport> {
        Arc::new(QuicTransport { transport, allow: Arc::new(allow), addresses: Mutex::default() })
    }

    /// Makes `transport` handle Raft's heartbeats and votes on `runtime`, for a store that was started on it.
    pub fn answer_on(transport: &Transport, runtime: Handle) {
        transport.answer_on(PATH, runtime);
    }

    /// Passes the peer's address to the transport, and fails at once if there is no connection. Raft retries soon, and
    /// waiting for a dead server would delay an election.
    fn connected(&self, peer: &Peer) -> Result<(), TransportError> {
        if let Ok(addr) = peer.addr.parse::<SocketAddr>() {
            let mut addresses = self.addresses.lock();
            let is_news = match addresses.get(&peer.name) {
                Some(known) => *known != addr,
                // After a restart, the log may have an older address than the connection that the node has found.
                None => !self.transport.is_connected(&peer.name),
            };
            if is_news {
                addresses.insert(peer.name.clone(), addr);
                self.transport.set_peer(&peer.name, addr);
            }
        }
        match self.transport.is_connected(&peer.name) {
            true => Ok(()),
            false => Err(TransportError::Unreachable {
                peer: peer.name.clone(),
                reason: "there is no connection".to_owned(),
            }),
        }
    }
}

fn failed(peer: &Peer, error: &AskError) -> TransportError {
    let (peer, reason) = (peer.name.clone(), in_one_line(error));
    match error {
        AskError::NoProc { .. } | AskError::Refused { .. } | AskError::Closed | AskError::TooLarge { .. } => {
            TransportError::Unreachable { peer, reason }
        }
        _ => TransportError::Lost { peer, reason },
    }
}

#[async_trait]
impl RaftTransport for QuicTransport {
    fn serve(&self, service: Arc<dyn RaftService>) {
        let (answering, allow) = (service.clone(), self.allow.clone());
        self.transport.serve(PATH, move |peer, request: StoreRequest| {
            let (service, allowed) = (answering.clone(), allow(&peer.node) || answering.is_member(&peer.node));
            async move {
                if !allowed {
                    return Err(format!("{} is not a server of this cluster", peer.node));
                }
                if let Some(objection) = service.objection(&peer.node, Some(&request.0)) {
                    return Err(objection);
                }
                // The transport cancels a request whose sender is gone, but Raft must finish what it has started.
                let answer = tokio::spawn(async move { service.call(request.0).await }).await;
                answer.map_err(|error| format!("the store failed: {error}"))?
            }
        });
        let allow = self.allow.clone();
        self.transport.serve_stream(SNAPSHOT_PATH, move |peer, header, send, recv| {
            let (service, allowed) = (service.clone(), allow(&peer.node) || service.is_member(&peer.node));
            async move {
                // Dropping the stream without finishing it reports an error to the sender.
                if allowed && service.objection(&peer.node, None).is_none() {
                    receive(&*service, header, send, recv).await;
                }
            }
        });
    }

    fn stop(&self) {
        self.transport.unserve(PATH);
        self.transport.unserve(SNAPSHOT_PATH);
    }

    async fn call(&self, peer: &Peer, request: Bytes, deadline: Duration) -> Result<Bytes, TransportError> {
        self.connected(peer)?;
        let answer = self.transport.ask(&peer.name, PATH, &StoreRequest(request), deadline).await;
        answer.map_err(|error| failed(peer, &error))
    }

    async fn send_snapshot(
        &self,
        peer: &Peer,
        header: Bytes,
        mut body: SnapshotBody,
        deadline: Duration,
    ) -> Result<Bytes, TransportError> {
        self.connected(peer)?;
        let lost = |reason: String| TransportError::Lost { peer: peer.name.clone(), reason };
        let exchange = async {
            let opened = self.transport.open_stream(&peer.name, SNAPSHOT_PATH, header).await;
            let (mut send, mut recv) = opened.map_err(|error| failed(peer, &error))?;
            let sent = async {
                tokio::io::copy(&mut body, &mut send).await?;
                send.finish().await?;
                recv.read_to_end(SNAPSHOT_ANSWER_BYTES_MAX).await
            };
            sent.await.map_err(|error| lost(format!("sending a snapshot failed: {error}")))
        };
        let answer = tokio::time::timeout(deadline, exchange).await;
        let answer = answer.map_err(|_| lost(format!("no answer within {} ms", deadline.as_millis())))??;
        Ok(Bytes::from(answer))
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.transport.round_trip(&peer.name)
    }

    async fn is_gone(&self, peer: &Peer) -> bool {
        match peer.addr.parse::<SocketAddr>() {
            Ok(addr) => self.transport.is_refused(addr).await,
            Err(_) => false,
        }
    }
}

async fn receive(service: &dyn RaftService, header: Bytes, mut send: SendStream, recv: RecvStream) {
    match service.snapshot(header, Box::new(recv)).await {
        Ok(answer) => {
            let answered = async {
                tokio::io::AsyncWriteExt::write_all(&mut send, &answer).await?;
                send.finish().await
            };
            if let Err(error) = answered.await {
                tracing::debug!(%error, "the sender of a snapshot is gone");
            }
        }
        Err(reason) => tracing::warn!(reason, "a snapshot was not installed"),
    }
}

#[cfg(test)]
mod tests;
