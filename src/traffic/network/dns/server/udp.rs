//! DNS over UDP. Answers from the zone and the cache are sent by the receiving task. Only a query that waits for an
//! upstream server gets a task of its own.
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::handler::{Handler, Transport};
use crate::dns::wire::UDP_BYTES_MAX;

/// The limit of clients that wait for upstream servers. Further such queries are dropped, and their clients repeat them.
const WAITING_MAX: usize = 4_096;
/// The delay after receiving fails, for example for lack of memory.
const RECEIVE_PAUSE: Duration = Duration::from_millis(10);

/// Receives until `finishing` is canceled, and returns when all queries are answered. Dropping the future drops them.
pub(super) async fn receive(socket: Arc<UdpSocket>, handler: Arc<Handler>, finishing: CancellationToken) {
    let mut finished = std::pin::pin!(finishing.cancelled());
    let mut waiting = JoinSet::new();
    let mut buffer = vec![0; usize::from(UDP_BYTES_MAX)];

    loop {
        let received = tokio::select! {
            biased;
            () = &mut finished => break,
            received = socket.recv_from(&mut buffer) => received,
        };
        let Ok((length, client)) = received else {
            tokio::time::sleep(RECEIVE_PAUSE).await;
            continue;
        };

        let mut responding = Box::pin(handler.clone().respond(buffer[..length].to_vec(), client.ip(), Transport::Udp));
        match responding.as_mut().now_or_never() {
            // A client whose response is lost asks again.
            Some(Some(response)) => _ = socket.send_to(&response, client).await,
            Some(None) => {}
            None => {
                while waiting.try_join_next().is_some() {}
                if waiting.len() >= WAITING_MAX {
                    continue;
                }

                let socket = socket.clone();
                waiting.spawn(async move {
                    if let Some(response) = responding.await {
                        let _ = socket.send_to(&response, client).await;
                    }
                });
            }
        }
    }

    while waiting.join_next().await.is_some() {}
}
