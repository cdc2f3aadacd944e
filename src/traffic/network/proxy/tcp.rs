//! Proxies TCP: accepts a connection, connects to an endpoint, and copies each direction until its own end.
//!
//! Must never make a broken connection look like a clean close. The proxy runs one `accept` per listener.
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::Shared;
use super::balancer::{Balancer, Via};
use crate::pods::PodReach;

/// The connect timeout, after which another endpoint is tried.
const CONNECT_MS: u64 = 3_000;
/// The number of endpoints to try for one connection.
const ENDPOINT_TRIES: usize = 4;
/// The delay after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE_MS: u64 = 50;

pub async fn accept(listener: Arc<TcpListener>, via: Via, balancer: Arc<Balancer>, shared: Arc<Shared>) {
    loop {
        let (client, from) = match crate::sockets::accept(&listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection to a Service");
                tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                continue;
            }
        };
        let Ok(permit) = shared.connections.clone().acquire_owned().await else { return };
        let (balancer, end, pods) = (balancer.clone(), shared.end.clone(), shared.pods.clone());
        phalanx_sys::spawn(async move {
            let _permit = permit;
            tokio::select! {
                () = serve(client, from, via, &balancer, &pods) => {}
                () = end.cancelled() => {}
            }
        });
    }
}

async fn serve(mut client: TcpStream, from: SocketAddr, via: Via, balancer: &Balancer, pods: &PodReach) {
    let Some(mut endpoint) = connect(from, via, balancer, pods).await else { return reset(&client) };
    let _ = (client.set_nodelay(true), endpoint.set_nodelay(true));
    if tokio::io::copy_bidirectional(&mut client, &mut endpoint).await.is_err() {
        reset(&client);
        reset(&endpoint);
    }
}

/// Connects to an endpoint. One that does not accept has probably just gone, so the next one is tried.
async fn connect(from: SocketAddr, via: Via, balancer: &Balancer, pods: &PodReach) -> Option<TcpStream> {
    let mut tried = Vec::new();
    while tried.len() < ENDPOINT_TRIES {
        let _connecting = balancer.connecting();
        let endpoint = balancer.choose(from.ip(), via, &tried, Instant::now())?;
        match timeout(Duration::from_millis(CONNECT_MS), pods.forward_to(endpoint)).await {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err(error)) => tracing::debug!(%endpoint, %error, "cannot connect to an endpoint"),
            Err(_) => tracing::debug!(%endpoint, "connecting to an endpoint timed out"),
        }
        tried.push(endpoint);
    }
    None
}

/// Closes with a reset, so that the other side sees an error.
fn reset(stream: &TcpStream) {
    let _ = stream.set_zero_linger();
}
