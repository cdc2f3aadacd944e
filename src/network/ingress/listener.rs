//! Accepts client connections: TLS, and the limits that keep one client from locking out the others.
//!
//! Must never close a connection because a rule, an endpoint or a certificate changed. The proxy opens and closes
//! listeners.
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use phalanx_sys::errors::in_one_line;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::headers::Origin;
use super::progress::{Progress, Watched};
use super::{HEADER_BYTES_MAX, Shared, forward};

/// The limit of client connections, including upgraded ones. Further ones wait in the listen queue.
const CONNECTIONS_MAX: usize = 8_192;
/// The limit per client address. Further connections are closed at once.
const CLIENT_CONNECTIONS_MAX: usize = CONNECTIONS_MAX / 4;
/// The timeout of a TLS handshake.
const HANDSHAKE_MS: u64 = 10_000;
/// The timeout for the first request on a connection.
const FIRST_REQUEST_MS: u64 = 10_000;
/// The timeout for each further request. It exceeds the usual idle timeout of load balancers (60 s).
const NEXT_REQUEST_MS: u64 = 75_000;
/// The timeout of a connection without traffic, on which one side has stopped reading or writing.
const SILENCE_MS: u64 = 300_000;
/// The limit of concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 128;
/// The limit of header fields per request.
const HEADERS_MAX: usize = 128;
/// The delay after `accept` fails, for example with too many open files.
const ACCEPT_PAUSE_MS: u64 = 50;

/// A client connection. Its slot is freed when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    pub origin: Origin,
    pub progress: Progress,
    _place: Arc<Place>,
}

/// The connection slots.
pub struct Places {
    all: Arc<Semaphore>,
    by_client: Mutex<HashMap<IpAddr, usize>>,
}

struct Place {
    places: Arc<Places>,
    client: IpAddr,
    _permit: OwnedSemaphorePermit,
}

impl Default for Places {
    fn default() -> Self {
        Self { all: Arc::new(Semaphore::new(CONNECTIONS_MAX)), by_client: Mutex::default() }
    }
}

impl Places {
    /// Returns `None` if the client has too many connections.
    fn take(self: &Arc<Self>, client: IpAddr, permit: OwnedSemaphorePermit) -> Option<Place> {
        let mut by_client = self.by_client.lock();
        let count = by_client.entry(client).or_default();
        if *count >= CLIENT_CONNECTIONS_MAX {
            return None;
        }
        *count += 1;
        Some(Place { places: self.clone(), client, _permit: permit })
    }
}

#[cfg(test)]
impl Places {
    /// Takes all slots that one client may use.
    pub fn fill(self: &Arc<Self>, client: IpAddr) -> Vec<impl Sized + use<>> {
        std::iter::from_fn(|| self.take(client, self.all.clone().try_acquire_owned().ok()?)).collect()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut by_client = self.places.by_client.lock();
        if let Some(count) = by_client.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                by_client.remove(&self.client);
            }
        }
    }
}

/// Accepts connections until it is dropped; accepted ones continue. With `tls`, clients must start with a handshake.
pub async fn accept(listener: Arc<TcpListener>, port: u16, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    loop {
        let Ok(permit) = shared.places.all.clone().acquire_owned().await else { return };
        let (tcp, client) = match crate::sockets::accept(&listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a client connection");
                sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                continue;
            }
        };
        let Some(place) = shared.places.take(client.ip(), permit) else {
            tracing::debug!(%client, "a client has too many connections");
            continue;
        };
        let origin = Origin { client, port, tls: tls.is_some() };
        let client = Client { origin, progress: Progress::new(), _place: Arc::new(place) };
        let (shared, tls) = (shared.clone(), tls.clone());
        shared.clone().connections.spawn(async move {
            let end = shared.end.clone();
            tokio::select! {
                () = serve(tcp, client, tls, shared) => {}
                () = end.cancelled() => {}
            }
        });
    }
}

async fn serve(tcp: TcpStream, client: Client, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    let _ = tcp.set_nodelay(true);
    let stream = Watched::new(tcp, client.progress.clone());
    let Some(tls) = tls else { return serve_http(stream, client, shared).await };
    match timeout(Duration::from_millis(HANDSHAKE_MS), tls.accept(stream)).await {
        Ok(Ok(stream)) => serve_http(stream, client, shared).await,
        Ok(Err(error)) => tracing::debug!(client = %client.origin.client, %error, "a TLS handshake failed"),
        Err(_) => tracing::debug!(client = %client.origin.client, "a TLS handshake timed out"),
    }
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, client: Client, shared: Arc<Shared>) {
    let has_request = Arc::new(AtomicBool::new(false));
    let (progress, from, stopping) = (client.progress.clone(), client.origin.client, shared.stopping.clone());
    let seen = has_request.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        seen.store(true, Ordering::Relaxed);
        let (shared, client) = (shared.clone(), client.clone());
        async move { Ok::<_, Infallible>(forward::answer(&shared, &client, request).await) }
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    let head = Duration::from_millis(NEXT_REQUEST_MS);
    server.http1().timer(TokioTimer::new()).header_read_timeout(head);
    server.http1().max_buf_size(HEADER_BYTES_MAX).max_headers(HEADERS_MAX);
    server.http2().timer(TokioTimer::new()).max_concurrent_streams(STREAMS_MAX);
    server.http2().max_header_list_size(HEADER_BYTES_MAX as u32);
    let serving = server.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(serving);
    let no_request = async {
        sleep(Duration::from_millis(FIRST_REQUEST_MS)).await;
        if has_request.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        () = no_request => return tracing::debug!(%from, "a client sent no request"),
        () = progress.stalled(Duration::from_millis(SILENCE_MS)) => {
            return tracing::debug!(%from, "a client connection is stalled");
        }
        () = stopping.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%from, error = in_one_line(&*error), "a client connection failed");
    }
}
