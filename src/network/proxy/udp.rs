//! UDP: each client has a socket of its own to its endpoint, for as long as either says something.
//!
//! Datagrams may be lost, and are dropped where a queue is full. Run by the proxy, one `relay` for each listener, and by the way out of
//! pods that have no other.
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::balancer::{Balancer, Via};
use crate::pods::PodReach;

/// A client that neither says nor hears anything for this long is forgotten.
const IDLE: Duration = Duration::from_secs(60);
/// Clients of one port at a time. Datagrams of others are dropped.
const CLIENTS_MAX: usize = 1_024;
/// Datagrams of one client that wait to be sent on. Further ones are dropped.
const WAITING_MAX: usize = 64;
const DATAGRAM_BYTES_MAX: usize = 65_535;

struct Client {
    endpoint: SocketAddr,
    datagrams: mpsc::Sender<Vec<u8>>,
}

pub(super) async fn relay(socket: UdpSocket, via: Via, balancer: Arc<Balancer>, shared: Arc<Shared>) {
    let choose = |client: SocketAddr| balancer.choose(client.ip(), via, &[], Instant::now());
    let keeps = |endpoint| balancer.has(via, endpoint);
    pass_on(socket, choose, keeps, IDLE, &shared.pods, &shared.end).await;
}

/// Passes on what comes to `socket`: to whom `choose` says for a client's first datagram, while `keeps` says so. Who neither says nor hears
/// anything for as long as `idle` is forgotten.
pub(crate) async fn pass_on(
    socket: UdpSocket,
    choose: impl Fn(SocketAddr) -> Option<SocketAddr>,
    keeps: impl Fn(SocketAddr) -> bool,
    idle: Duration,
    pods: &PodReach,
    end: &CancellationToken,
) {
    let socket = Arc::new(socket);
    crate::restart::on_panic("UDP relay", || receive_all(socket.clone(), &choose, &keeps, idle, pods, end)).await;
}

async fn receive_all(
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
        // An error is about a datagram that was sent before.
        let Ok((read, from)) = socket.recv_from(&mut buffer).await else { continue };
        // Whose endpoint has gone gets another with its next word.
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
            let (replies, end, pods) = (socket.clone(), end.clone(), pods.clone());
            tokio::spawn(async move {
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

async fn converse(
    replies: Arc<UdpSocket>,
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
                // The client has another endpoint; answers that are on their way still count.
                None => open = false,
            },
            read = socket.recv(&mut buffer) => drop(replies.send_to(&buffer[..read?], client).await?),
            () = tokio::time::sleep(idle) => return Ok(()),
        }
    }
}
