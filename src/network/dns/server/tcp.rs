//! DNS over TCP. hickory's own accept loop has no connection limit, so this one replaces it.
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hickory_proto::op::{Header, Message, ResponseCode, SerialMessage};
use hickory_proto::serialize::binary::BinDecodable;
use hickory_server::net::DnsStreamHandle;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::net::tcp::TcpStream as DnsStream;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandle, TimeoutStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::Handler;

/// The limit of concurrent connections. Further ones wait in the listen queue.
pub(super) const CONNECTIONS_MAX: usize = 1_024;
/// The idle timeout of a connection.
const IDLE: Duration = Duration::from_secs(10);
/// The number of responses buffered for a slow client.
const ANSWERS_MAX: usize = 32;
/// The delay after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves at most `limit` connections at a time. Dropping the future closes them.
pub(super) async fn accept(listener: Arc<TcpListener>, handler: Handler, limit: usize) {
    let permits = Arc::new(Semaphore::new(limit));
    let mut connections = JoinSet::new();
    loop {
        // The semaphore is never closed.
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        while connections.try_join_next().is_some() {}
        let Ok((stream, client)) = crate::sockets::accept(&listener).await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let handler = handler.clone();
        connections.spawn(async move {
            let _permit = permit;
            serve(stream, client, handler).await;
        });
    }
}

/// Answers queries until the connection closes, fails or times out.
async fn serve(stream: TcpStream, client: SocketAddr, handler: Handler) {
    let (queries, mut responses) =
        DnsStream::from_stream_with_buffer_size(AsyncIoTokioAsStd(stream), client, ANSWERS_MAX);
    // Polling this stream also writes the queued responses.
    let mut queries = TimeoutStream::new(queries, IDLE);
    while let Some(Ok(query)) = queries.next().await {
        let Ok(request) = Request::from_bytes(query.bytes().to_vec(), client, Protocol::Tcp) else {
            if let Some(response) = format_error(query.bytes()) {
                let _ = responses.send(SerialMessage::new(response, client));
            }
            continue;
        };
        let to = ResponseHandle::new(client, responses.clone(), Protocol::Tcp);
        handler.handle_request::<ResponseHandle, TokioTime>(&request, to).await;
    }
}

/// The response to a malformed query, or `None` if even its header cannot be parsed.
fn format_error(query: &[u8]) -> Option<Vec<u8>> {
    let metadata = Header::from_bytes(query).ok()?.metadata;
    Message::error_msg(metadata.id, metadata.op_code, ResponseCode::FormErr).to_vec().ok()
}
