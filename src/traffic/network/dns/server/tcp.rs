//! DNS over TCP. The queries of one connection are answered in their order.
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::handler::{Handler, Transport};
use crate::dns::wire::{read_frame, write_frame};

/// The limit of concurrent connections. Further ones wait in the listen queue.
pub(super) const CONNECTIONS_MAX: usize = 1_024;
/// How long a client has to send its next query, or to take a response.
const IDLE: Duration = Duration::from_secs(10);
/// The time for the next query once the server is finishing. A client may have just connected.
const IDLE_WHEN_FINISHING: Duration = Duration::from_millis(500);
/// The delay after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves at most `limit` connections at a time. Accepts until `finishing` is canceled, and returns when all
/// connections have ended. Dropping the future closes them.
pub(super) async fn accept(
    listener: Arc<TcpListener>,
    handler: Arc<Handler>,
    limit: usize,
    finishing: CancellationToken,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = finishing.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = crate::sockets::accept(&listener), if connections.len() < limit => match accepted {
                Ok((stream, _)) => _ = connections.spawn(serve(stream, handler.clone(), finishing.clone())),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
        }
    }

    while connections.join_next().await.is_some() {}
}

/// Answers queries until the connection closes, fails or times out.
async fn serve(mut stream: TcpStream, handler: Arc<Handler>, finishing: CancellationToken) {
    let Ok(client) = stream.peer_addr() else { return };
    let _ = stream.set_nodelay(true);
    loop {
        let finished = async {
            finishing.cancelled().await;
            sleep(IDLE_WHEN_FINISHING).await;
        };
        let received = tokio::select! {
            biased;
            received = timeout(IDLE, read_frame(&mut stream)) => received,
            () = finished => return,
        };
        let Ok(Ok(query)) = received else { return };

        let Some(response) = handler.clone().respond(query, client.ip(), Transport::Tcp).await else { continue };
        if !matches!(timeout(IDLE, write_frame(&mut stream, &response)).await, Ok(Ok(()))) {
            return;
        }
    }
}
