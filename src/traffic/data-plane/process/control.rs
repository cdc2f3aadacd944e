//! The process's side of its connections to nodes: its own, and those that ask for its ports.
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixListener;

use super::plane::Plane;
use crate::channel::Channel;
use crate::handover;
use crate::protocol::{UPDATE_BYTES_MAX, Update};

/// The delay after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Applies a node's updates until it disconnects.
pub async fn follow(plane: Arc<Plane>, channel: Channel) {
    if let Err(error) = exchange(&plane, channel).await {
        tracing::debug!(%error, "the node has disconnected");
    }
    plane.lose_node();
}

async fn exchange(plane: &Arc<Plane>, mut channel: Channel) -> io::Result<()> {
    let (greeting, sockets) = plane.greet();
    let files: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    channel.send(&greeting, &files).await?;
    drop(sockets);

    loop {
        let (update, files): (Update, _) = channel.receive(UPDATE_BYTES_MAX).await?;
        let is_inspection = update.is_inspection;
        plane.apply(update, files).settled().await;

        if is_inspection {
            plane.threads.respond().await;
        }
        channel.send(&plane.report(is_inspection), &[]).await?;
    }
}

/// Yields the entrances at `ip` to the first other node that asks while this process has none.
pub async fn offer(plane: Arc<Plane>, listener: UnixListener, ip: IpAddr) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        if plane.has_node() {
            continue;
        }

        if handover::give(Channel(stream), plane.owner, &plane.entrances_at(ip)).await.is_ok() {
            tracing::info!(%ip, "another node of this machine has taken over the Ingress ports");
            return plane.yield_entrances_at(ip);
        }
    }
}
