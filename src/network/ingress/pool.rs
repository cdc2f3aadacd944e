//! Connections to pods, kept for a second after an answer for the next request. Servers keep them for longer, so none is used that its server is
//! just about to close.
//!
//! Must never give one out for an endpoint that was not just chosen: an endpoint that is going is chosen no more, so its connections
//! end by themselves. Used by `forward`.
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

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
use super::headers::Speech;
use super::progress::Upload;
use crate::any_certificate;
use crate::pods::PodReach;

/// How long a connection waits for its next request, in milliseconds: less than any server that is known to end them (gunicorn: 2 s).
/// One that a pod ends just when a request is on its way costs that request.
const IDLE_MS: u64 = 1_000;
/// Connections that wait for one endpoint. More are ended.
const IDLE_MAX: usize = 64;
/// Requests on one connection of HTTP/2, which may all be under way: fewer than any server allows. The next has a new one.
const STREAMS_MAX: usize = 64;
/// How long an endpoint may take to accept, in milliseconds, before another is tried.
const CONNECT_MS: u64 = 1_000;
/// The same for its part of a TLS handshake, in milliseconds.
const HANDSHAKE_MS: u64 = 5_000;

/// An endpoint, and what is spoken with it.
pub type Way = (SocketAddr, Speech);

/// A connection that is free for a request.
pub enum Sender {
    Http1(http1::SendRequest<Upload>),
    /// With the number of requests that it has taken. It is free again as soon as an answer begins.
    Http2(http2::SendRequest<Upload>, usize),
}

impl Sender {
    /// Sends a request; one of which nothing has left comes back with the error.
    pub async fn try_send(
        &mut self,
        request: Request<Upload>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Upload>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender, sent) => {
                *sent += 1;
                sender.try_send_request(request).await
            }
        }
    }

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

    /// Whether it can take another request, once it may.
    async fn is_free(&mut self) -> bool {
        match self {
            Self::Http1(sender) => sender.ready().await.is_ok(),
            Self::Http2(sender, sent) => *sent < STREAMS_MAX && sender.ready().await.is_ok(),
        }
    }
}

#[derive(Default)]
pub struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    idle: HashMap<Way, Vec<(Sender, Instant)>>,
    /// Somebody looks after those that wait.
    swept: bool,
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("does not answer")]
    Silent,
    #[error("refuses: {0}")]
    Refused(#[source] std::io::Error),
    #[error("speaks no TLS: {0}")]
    Tls(#[source] std::io::Error),
    #[error("is no HTTP server: {}", in_one_line(.0))]
    Http(#[source] hyper::Error),
    #[error("ends the connection before it has heard the request")]
    Ended,
}

impl Pool {
    pub fn take(&self, way: Way) -> Option<Sender> {
        let mut state = self.0.lock();
        let waiting = state.idle.get_mut(&way)?;
        while let Some((sender, since)) = waiting.pop() {
            // The newest is the last: where that is too old, all are.
            if since.elapsed() >= Duration::from_millis(IDLE_MS) {
                waiting.clear();
            } else if sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    pub async fn connect(pods: &PodReach, (endpoint, speech): Way) -> Result<Sender, ConnectError> {
        let connected = timeout(Duration::from_millis(CONNECT_MS), pods.forward_to(endpoint)).await;
        let stream = connected.map_err(|_| ConnectError::Silent)?.map_err(ConnectError::Refused)?;
        let _ = stream.set_nodelay(true);
        // Boxed: every request would else take the memory of a handshake, and few need one.
        let stream =
            if speech.tls { Either::Left(Box::pin(encrypted(stream, speech)).await?) } else { Either::Right(stream) };
        let (stream, ended) = (TokioIo::new(stream), move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%endpoint, error = in_one_line(&error), "a connection to a pod ended badly");
            }
        });
        if speech.http2 {
            // No pings: servers of gRPC end connections of those who ask more than every five minutes whether they live.
            let mut builder = http2::Builder::new(TokioExecutor::new());
            let made = builder.max_header_list_size(HEADER_BYTES_MAX as u32).handshake(stream).await;
            let (sender, connection) = made.map_err(ConnectError::Http)?;
            tokio::spawn(async move { ended(connection.await) });
            return Ok(Sender::Http2(sender, 0));
        }
        let made = http1::Builder::new().max_buf_size(HEADER_BYTES_MAX).handshake(stream).await;
        let (sender, connection) = made.map_err(ConnectError::Http)?;
        tokio::spawn(async move { ended(connection.with_upgrades().await) });
        Ok(Sender::Http1(sender))
    }

    /// Keeps a connection, once its answer has been read to the end.
    pub fn give_back(self: &Arc<Self>, way: Way, mut sender: Sender) {
        let pool = Arc::downgrade(self);
        tokio::spawn(async move {
            if !sender.is_free().await {
                return;
            }
            let first = pool.upgrade().is_some_and(|pool| pool.keep(way, sender));
            if first {
                sweep(pool).await;
            }
        });
    }

    /// Whether the caller is to look after those that wait.
    fn keep(&self, way: Way, sender: Sender) -> bool {
        let mut state = self.0.lock();
        let waiting = state.idle.entry(way).or_default();
        if waiting.len() < IDLE_MAX {
            waiting.push((sender, Instant::now()));
        }
        !std::mem::replace(&mut state.swept, true)
    }
}

/// Whatever the pod's certificate says: no name of a pod is in any.
async fn encrypted(stream: TcpStream, speech: Speech) -> Result<Box<TlsStream<TcpStream>>, ConnectError> {
    let connector = if speech.http2 { any_certificate::connector() } else { any_certificate::http1_connector() };
    let connector = connector.map_err(|error| ConnectError::Tls(std::io::Error::other(error)))?;
    let connecting = connector.connect(any_certificate::name(""), stream);
    let connected = timeout(Duration::from_millis(HANDSHAKE_MS), connecting).await;
    Ok(Box::new(connected.map_err(|_| ConnectError::Silent)?.map_err(ConnectError::Tls)?))
}

/// Ends connections that have waited too long, until none waits.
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
