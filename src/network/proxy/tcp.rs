//! TCP connections: accepted, connected to an endpoint, and copied both ways, each way until its own end.
//!
//! Must never make a broken connection look like one that ended well. Run by the proxy, one `accept` for each listener.
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::Shared;
use super::balancer::{Balancer, Via};
use crate::pods::PodReach;

/// How long an endpoint may take to accept, in milliseconds, before another is tried.
const CONNECT_MS: u64 = 3_000;
/// Endpoints that are tried for one connection.
const ENDPOINT_TRIES: usize = 4;
/// The pause after the system refused to hand out a connection (too many open files), in milliseconds.
const ACCEPT_PAUSE_MS: u64 = 50;

pub async fn accept(listener: TcpListener, via: Via, balancer: Arc<Balancer>, shared: Arc<Shared>) {
    crate::restart::on_panic("service proxy", || accept_all(&listener, via, &balancer, &shared)).await;
}

async fn accept_all(listener: &TcpListener, via: Via, balancer: &Arc<Balancer>, shared: &Shared) {
    loop {
        let (client, from) = match crate::sockets::accept(listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "a connection to a service could not be accepted");
                tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                continue;
            }
        };
        let Ok(place) = shared.connections.clone().acquire_owned().await else { return };
        let (balancer, end, pods) = (balancer.clone(), shared.end.clone(), shared.pods.clone());
        tokio::spawn(async move {
            let _place = place;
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

/// An endpoint that does not accept has just gone, and nobody has said so yet: the next one gets the connection.
async fn connect(from: SocketAddr, via: Via, balancer: &Balancer, pods: &PodReach) -> Option<TcpStream> {
    let mut tried = Vec::new();
    while tried.len() < ENDPOINT_TRIES {
        let _connecting = balancer.connecting();
        let endpoint = balancer.choose(from.ip(), via, &tried, Instant::now())?;
        match timeout(Duration::from_millis(CONNECT_MS), pods.forward_to(endpoint)).await {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err(error)) => tracing::debug!(%endpoint, %error, "an endpoint does not accept"),
            Err(_) => tracing::debug!(%endpoint, "an endpoint does not answer"),
        }
        tried.push(endpoint);
    }
    None
}

/// Has the other side see an error instead of an end.
fn reset(stream: &TcpStream) {
    let _ = stream.set_zero_linger();
}
