//! A pool of connections to pods. An idle connection is kept for one second, which is shorter than servers keep it, so
//! none is reused just as its server closes it.
//!
//! Must hand out a connection only for an endpoint that was just selected. A withdrawn endpoint is no longer selected,
//! so its connections expire. Used by `exchange`.
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use phalanx_sys::errors::in_one_line;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::HEADER_BYTES_MAX;
use super::bodies::Upload;
use super::headers::Speech;
use crate::any_certificate;
use crate::pods::PodReach;

/// The idle timeout. It is below that of all known servers (gunicorn: 2 s), because a request fails if the pod closes
/// the connection while it is being sent.
const IDLE_MS: u64 = 1_000;
/// The limit of idle connections per endpoint.
const IDLE_MAX: usize = 512;
/// The limit of header fields per response.
const HEADERS_MAX: usize = 512;
/// The number of requests per HTTP/2 connection, after which a new one is opened. They may all be concurrent, so it is
/// below any server's stream limit.
const STREAMS_MAX: usize = 64;
/// The connect timeout, after which another endpoint is tried.
const CONNECT_MS: u64 = 1_000;
/// The timeout of the TLS handshake with an endpoint.
const HANDSHAKE_MS: u64 = 5_000;

/// An endpoint and its protocol.
pub type Destination = (SocketAddr, Speech);

/// A connection to a pod that one request uses.
pub struct Lease {
    sender: Sender,
    destination: Destination,
    is_reused: bool,
    pool: Arc<Pool>,
}

enum Sender {
    Http1(http1::SendRequest<Upload>),
    /// Includes the number of requests so far.
    Http2(http2::SendRequest<Upload>, usize),
}

impl Lease {
    pub fn endpoint(&self) -> SocketAddr {
        self.destination.0
    }

    /// Whether the connection has carried an earlier request.
    pub fn is_reused(&self) -> bool {
        self.is_reused
    }

    /// Sends a request. If nothing was sent, the error contains the request.
    pub fn try_send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Upload>>>> {
        match &mut self.sender {
            Sender::Http1(sender) => sender.try_send_request(request).left_future(),
            Sender::Http2(sender, sent) => {
                *sent += 1;
                sender.try_send_request(request).right_future()
            }
        }
    }

    /// Returns the connection to its pool. With HTTP/1, the response must have been read completely.
    pub fn give_back(self) {
        if matches!(self.sender, Sender::Http2(_, sent) if sent >= STREAMS_MAX) {
            return;
        }

        let mut state = self.pool.0.lock();
        let waiting = state.idle.entry(self.destination).or_default();
        if waiting.len() < IDLE_MAX {
            waiting.push((self.sender, Instant::now()));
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
            Self::Http2(sender, _) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender, _) => sender.is_closed(),
        }
    }
}

#[derive(Default)]
pub struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    idle: HashMap<Destination, Vec<(Sender, Instant)>>,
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
        while let Some((sender, since)) = waiting.pop() {
            // The newest connection is last. If it has expired, all have.
            if since.elapsed() >= Duration::from_millis(IDLE_MS) {
                waiting.clear();
            } else if sender.is_ready() {
                return Some(Lease { sender, destination, is_reused: true, pool: self.clone() });
            }
        }
        None
    }

    pub async fn connect(self: &Arc<Self>, pods: &PodReach, destination: Destination) -> Result<Lease, ConnectError> {
        let sender = Self::open(pods, destination).await?;
        Ok(Lease { sender, destination, is_reused: false, pool: self.clone() })
    }

    async fn open(pods: &PodReach, (endpoint, speech): Destination) -> Result<Sender, ConnectError> {
        let connected = timeout(Duration::from_millis(CONNECT_MS), pods.forward_from_ingress(endpoint)).await;
        let stream = connected.map_err(|_| ConnectError::Silent)?.map_err(ConnectError::Refused)?;
        let _ = stream.set_nodelay(true);
        // Boxed, or every request's future would include the memory for a handshake that few need.
        let stream =
            if speech.tls { Either::Left(Box::pin(encrypted(stream, speech)).await?) } else { Either::Right(stream) };
        let (stream, ended) = (TokioIo::new(stream), move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%endpoint, error = in_one_line(&error), "a connection to a pod failed");
            }
        });
        if speech.http2 {
            // No pings: gRPC servers close connections that ping more than once in five minutes.
            let mut builder = http2::Builder::new(TokioExecutor::new());
            let made = builder.max_header_list_size(HEADER_BYTES_MAX as u32).handshake(stream).await;
            let (sender, connection) = made.map_err(ConnectError::Http)?;
            tokio::spawn(async move { ended(connection.await) });
            return Ok(Sender::Http2(sender, 0));
        }
        let mut builder = http1::Builder::new();
        builder.writev(false).max_buf_size(HEADER_BYTES_MAX).max_headers(HEADERS_MAX);
        let made = builder.handshake(stream).await;
        let (sender, connection) = made.map_err(ConnectError::Http)?;
        tokio::spawn(async move { ended(connection.with_upgrades().await) });
        Ok(Sender::Http1(sender))
    }
}

/// Starts TLS without verifying the certificate, which cannot name the pod.
async fn encrypted(stream: TcpStream, speech: Speech) -> Result<Box<TlsStream<TcpStream>>, ConnectError> {
    let connector = if speech.http2 { any_certificate::connector() } else { any_certificate::http1_connector() };
    let connector = connector.map_err(|error| ConnectError::Tls(std::io::Error::other(error)))?;
    let connecting = connector.connect(any_certificate::name(""), stream);
    let connected = timeout(Duration::from_millis(HANDSHAKE_MS), connecting).await;
    Ok(Box::new(connected.map_err(|_| ConnectError::Silent)?.map_err(ConnectError::Tls)?))
}

/// Closes expired connections until the pool is empty.
async fn sweep(pool: Weak<Pool>) {
    loop {
        sleep(Duration::from_millis(IDLE_MS)).await;
        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.0.lock();
        state.idle.retain(|_, waiting| {
            waiting.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < Duration::from_millis(IDLE_MS));
            !waiting.is_empty()
        });
        if state.idle.is_empty() {
            state.swept = false;
            return;
        }
    }
}
