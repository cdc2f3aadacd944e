//! Sends one HTTP/1.1 request over a connection that the caller has opened and verified.
//!
//! The caller also sets the timeout, limits the size of the response, and decides about proxies and redirects.

use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// The task that drives a connection. Dropping it closes the connection, so keep it until the body has been read.
#[derive(Debug)]
#[must_use]
pub struct Connection(AbortOnDropHandle<()>);

impl Connection {
    /// Lets the task run until the response is complete, dropped or upgraded.
    pub fn detach(self) {
        self.0.detach();
    }
}

/// Sends a request, and returns when the response headers arrive. Canceling the call closes the connection.
///
/// # Errors
/// The connection fails, or the response is not HTTP.
pub async fn send<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<B>,
) -> hyper::Result<(Response<Incoming>, Connection)>
where
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The request or the response body reports the connection's errors.
    let task = phalanx_sys::spawn(async move { drop(connection.with_upgrades().await) });
    let connection = Connection(AbortOnDropHandle::new(task));

    let response = sender.send_request(request).await?;
    Ok((response, connection))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http_body_util::{BodyExt, Empty};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn a_detached_connection_delivers_the_body() {
        let (client, mut server) = duplex(1024);
        let respond = async {
            server.read_u8().await.expect("a request");
            server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n").await.expect("the headers");
        };
        let (sent, ()) = tokio::join!(send(client, Request::new(Empty::<Bytes>::new())), respond);
        let (response, connection) = sent.expect("a response");

        connection.detach();
        server.write_all(b"ok").await.expect("the body");

        assert_eq!(response.into_body().collect().await.expect("a body").to_bytes(), "ok");
    }

    #[tokio::test(start_paused = true)]
    async fn a_canceled_request_closes_its_connection() {
        let (client, mut server) = duplex(1024);

        let sent = send(client, Request::new(Empty::<Bytes>::new()));
        assert!(tokio::time::timeout(Duration::from_secs(1), sent).await.is_err());

        let mut received = String::new();
        server.read_to_string(&mut received).await.expect("the end of the stream");
        assert!(received.starts_with("GET / HTTP/1.1"), "{received}");
    }
}
