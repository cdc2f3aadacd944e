//! Proxies UDP. Each client gets its own socket to its endpoint, for as long as there is traffic in either direction.
//!
//! Datagrams are dropped when a queue is full. The proxy runs one `relay` per listener; the rootless egress uses this
//! too.
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::balancer::{Balancer, Via};
use crate::pods::PodReach;

/// The idle timeout of a client.
const IDLE: Duration = Duration::from_secs(60);
/// The limit of clients per port. Datagrams from further clients are dropped.
const CLIENTS_MAX: usize = 1_024;
/// The queue length per client. Further datagrams are dropped.
const WAITING_MAX: usize = 64;
const DATAGRAM_BYTES_MAX: usize = 65_535;

struct Client {
    endpoint: SocketAddr,
    datagrams: mpsc::Sender<Vec<u8>>,
}

pub(super) async fn relay(socket: Arc<UdpSocket>, via: Via, balancer: Arc<Balancer>, shared: Arc<Shared>) {
    let choose = |client: SocketAddr| balancer.choose(client.ip(), via, &[], Instant::now());
    let keeps = |endpoint| balancer.has(via, endpoint);
    pass_on(socket, choose, keeps, IDLE, &shared.pods, &shared.end).await;
}

/// Relays the datagrams that arrive at `socket`. `choose` selects the endpoint for a client's first datagram, and it is
/// used while `keeps` returns true. A client is forgotten after `idle` without traffic.
pub(crate) async fn pass_on(
    socket: Arc<UdpSocket>,
    choose: impl Fn(SocketAddr) -> Option<SocketAddr>,
    keeps: impl Fn(SocketAddr) -> bool,
    idle: Duration,
    pods: &PodReach,
    end: &CancellationToken,
) {
    let mut clients: HashMap<SocketAddr, Client> = HashMap::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error refers to an earlier datagram.
        let Ok((read, from)) = socket.recv_from(&mut buffer).await else { continue };
        // A client whose endpoint is gone gets another with its next datagram.
        let known = clients.get(&from);
        if known.is_none_or(|client| client.datagrams.is_closed() || !keeps(client.endpoint)) {
            clients.remove(&from);
            if clients.len() >= CLIENTS_MAX {
                clients.retain(|_, client| !client.datagrams.is_closed());
            }
            if clients.len() >= CLIENTS_MAX {
                continue;
            }
            let Some(endpoint) = choose(from) else { continue };
            let (datagrams, waiting) = mpsc::channel(WAITING_MAX);
            let (replies, end, pods) = (Arc::downgrade(&socket), end.clone(), pods.clone());
            phalanx_sys::spawn(async move {
                tokio::select! {
                    ended = converse(replies, from, endpoint, waiting, idle, pods) => if let Err(error) = ended {
                        tracing::debug!(%endpoint, %error, "a UDP client lost its endpoint");
                    },
                    () = end.cancelled() => {}
                }
            });
            clients.insert(from, Client { endpoint, datagrams });
        }
        if let Some(client) = clients.get(&from) {
            let _ = client.datagrams.try_send(buffer[..read].to_vec());
        }
    }
}

/// `replies` is weak, so that a client does not keep the port of a closed listener bound.
async fn converse(
    replies: Weak<UdpSocket>,
    client: SocketAddr,
    endpoint: SocketAddr,
    mut waiting: mpsc::Receiver<Vec<u8>>,
    idle: Duration,
    pods: PodReach,
) -> std::io::Result<()> {
    let socket = crate::sockets::admitted(pods.udp_to(endpoint).await?)?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let mut open = true;
    loop {
        tokio::select! {
            datagram = waiting.recv(), if open => match datagram {
                Some(datagram) => drop(socket.send(&datagram).await?),
                // The client has moved to another endpoint. Still deliver replies that are in flight.
                None => open = false,
            },
            read = socket.recv(&mut buffer) => {
                let Some(replies) = replies.upgrade() else { return Ok(()) };
                replies.send_to(&buffer[..read?], client).await?;
            }
            () = tokio::time::sleep(idle) => return Ok(()),
        }
    }
}
