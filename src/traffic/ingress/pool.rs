//! A pool of connections to pods. An idle connection is kept for one second, which is shorter than servers keep it, so
//! none is reused just as its server closes it.
//!
//! A connection carries one request at a time, also in HTTP/2, so that a slow client holds up nobody else.
//!
//! Must hand out a connection only for an endpoint that was just selected. A withdrawn endpoint is no longer selected,
//! so its connections expire. Used by `exchange`.
use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use phalanx_network::any_certificate;
use phalanx_network::headers::Speech;
use phalanx_sys::errors::in_one_line;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::Shared;
use super::budget::Spare;
use super::buffers::{self, POOLED_BYTES, TLS_SEND_BYTES};
use super::flow::{Throttled, Valve};
use super::upload::Upload;

/// The idle timeout. It is below that of all known servers (gunicorn: 2 s), because a request fails if the pod closes
/// the connection while it is being sent.
const IDLE_MS: u64 = 1_000;
/// The limit of idle connections per endpoint.
const IDLE_MAX: usize = 512;

/// An endpoint and its protocol.
pub type Destination = (SocketAddr, Speech);

/// A connection to a pod that one request uses.
pub struct Lease {
    link: Link,
    destination: Destination,
    is_reused: bool,
    pool: Arc<Pool>,
}

/// A connection to a pod.
struct Link {
    sender: Sender,
    valve: Arc<Valve>,
    /// For its time in the pool. `None` until it first gets there.
    spare: Option<Spare>,
}

enum Sender {
    Http1(http1::SendRequest<Upload>),
    Http2(http2::SendRequest<Upload>),
}

impl Lease {
    pub fn endpoint(&self) -> SocketAddr {
        self.destination.0
    }

    /// Whether the connection has carried an earlier request.
    pub fn is_reused(&self) -> bool {
        self.is_reused
    }

    pub fn valve(&self) -> &Valve {
        &self.link.valve
    }

    /// Sends a request. If nothing was sent, the error contains the request.
    #[expect(clippy::result_large_err, reason = "the error is that of hyper")]
    pub fn try_send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Upload>>>> + use<> {
        match &mut self.link.sender {
            Sender::Http1(sender) => sender.try_send_request(request).left_future(),
            Sender::Http2(sender) => sender.try_send_request(request).right_future(),
        }
    }

    /// Reads from the body of its response.
    pub fn poll_frame(&self, body: &mut Incoming, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = Pin::new(body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            self.valve().taken(frame.data_ref().map_or(0, Bytes::len));
        } else if frame.is_pending() {
            if self.valve().is_shut() {
                self.valve().widen();
            }
            self.valve().demand(cx);
        }
        frame
    }

    /// Returns the connection to its pool, if there is memory for that. The response must have been read completely.
    pub fn give_back(mut self) {
        let link = &mut self.link;
        link.valve.open();
        if link.spare.is_none() {
            link.spare = link.valve.budget().spare(POOLED_BYTES + buffers::of_layers(self.destination.1), 100);
        }
        if link.spare.is_none() {
            return;
        }

        let mut state = self.pool.0.lock();
        let waiting = state.idle.entry(self.destination).or_default();
        if waiting.len() < IDLE_MAX {
            waiting.push((self.link, Instant::now()));
        }
        if !std::mem::replace(&mut state.swept, true) {
            tokio::spawn(sweep(Arc::downgrade(&self.pool)));
        }
    }
}

impl Sender {
    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

#[derive(Default)]
pub struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    idle: HashMap<Destination, Vec<(Link, Instant)>>,
    /// Whether the task that closes idle connections is running.
    swept: bool,
}

/// Why connecting to a pod failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("does not answer")]
    Silent,
    #[error("refuses: {0}")]
    Refused(#[source] std::io::Error),
    #[error("failed the TLS handshake: {0}")]
    Tls(#[source] std::io::Error),
    #[error("is not an HTTP server: {}", in_one_line(.0))]
    Http(#[source] hyper::Error),
    #[error("closed the connection before receiving the request")]
    Ended,
    #[error("closed the connection before its response")]
    Broken,
}

impl Pool {
    pub fn take(self: &Arc<Self>, destination: Destination) -> Option<Lease> {
        let mut state = self.0.lock();
        let waiting = state.idle.get_mut(&destination)?;
        while let Some((link, since)) = waiting.pop() {
            // The newest connection is last. If it has expired, all have.
            if since.elapsed() >= Duration::from_millis(IDLE_MS) {
                waiting.clear();
            } else if link.sender.is_ready() {
                return Some(Lease { link, destination, is_reused: true, pool: self.clone() });
            }
        }
        None
    }

    /// The caller applies the timeout.
    pub async fn connect(self: &Arc<Self>, shared: &Shared, destination: Destination) -> Result<Lease, ConnectError> {
        let (endpoint, speech) = destination;
        let stream = shared.pods.forward_from_ingress(endpoint).await.map_err(ConnectError::Refused)?;
        let _ = stream.set_nodelay(true);
        // Boxed, or every connection's future would include the memory for a handshake that few need.
        let stream =
            if speech.tls { Either::Left(Box::pin(encrypted(stream, speech)).await?) } else { Either::Right(stream) };

        let valve = Arc::new(Valve::new(shared.budget.clone(), speech.http2));
        let stream = TokioIo::new(Throttled { stream, valve: valve.clone() });
        let ended = move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%endpoint, error = in_one_line(&error), "a connection to a pod failed");
            }
        };

        let sender = if speech.http2 {
            let client = buffers::http2_client(buffers::window(shared.budget.limit()));
            let (sender, connection) = client.handshake(stream).await.map_err(ConnectError::Http)?;
            tokio::spawn(async move { ended(connection.await) });
            Sender::Http2(sender)
        } else {
            let (sender, connection) = buffers::http1_client().handshake(stream).await.map_err(ConnectError::Http)?;
            tokio::spawn(async move { ended(connection.with_upgrades().await) });
            Sender::Http1(sender)
        };
        Ok(Lease { link: Link { sender, valve, spare: None }, destination, is_reused: false, pool: self.clone() })
    }
}

/// Starts TLS without verifying the certificate, which cannot name the pod.
async fn encrypted(stream: TcpStream, speech: Speech) -> Result<Box<TlsStream<TcpStream>>, ConnectError> {
    let connector = if speech.http2 { any_certificate::connector() } else { any_certificate::http1_connector() };
    let connector = connector.map_err(|error| ConnectError::Tls(std::io::Error::other(error)))?;

    let mut stream = connector.connect(any_certificate::name(""), stream).await.map_err(ConnectError::Tls)?;
    stream.get_mut().1.set_buffer_limit(Some(TLS_SEND_BYTES));
    Ok(Box::new(stream))
}

/// Closes expired connections until the pool is empty.
async fn sweep(pool: Weak<Pool>) {
    loop {
        sleep(Duration::from_millis(IDLE_MS)).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.0.lock();
        state.idle.retain(|_, waiting| {
            waiting
                .retain(|(link, since)| !link.sender.is_closed() && since.elapsed() < Duration::from_millis(IDLE_MS));
            !waiting.is_empty()
        });
        if state.idle.is_empty() {
            state.swept = false;
            return;
        }
    }
}
