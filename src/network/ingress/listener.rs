//! Where clients come in: connections, TLS, and the limits that keep one client from locking out the others.
//!
//! Must never end a connection because a rule, an endpoint or a certificate changed. Opened and closed by the proxy.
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

/// Connections of clients at a time, upgraded ones included. More wait in the kernel until one has ended.
const CONNECTIONS_MAX: usize = 8_192;
/// Those of one address. More are ended at once.
const CLIENT_CONNECTIONS_MAX: usize = CONNECTIONS_MAX / 4;
/// How long a TLS handshake may take, in milliseconds.
const HANDSHAKE_MS: u64 = 10_000;
/// How long a new connection has until its first request is there, in milliseconds.
const FIRST_REQUEST_MS: u64 = 10_000;
/// The same for each further request, in milliseconds: longer than load balancers keep connections without any (60 s).
const NEXT_REQUEST_MS: u64 = 75_000;
/// A connection on which no byte comes or goes ends after so long, in milliseconds: one side has stopped to read or to write.
const SILENCE_MS: u64 = 300_000;
/// Requests at a time on one connection of HTTP/2.
const STREAMS_MAX: u32 = 128;
/// Header fields of one request.
const HEADERS_MAX: usize = 128;
/// The pause after the system refused to hand out a connection (too many open files), in milliseconds.
const ACCEPT_PAUSE_MS: u64 = 50;

/// A connection of a client. Its place is free when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    pub origin: Origin,
    pub progress: Progress,
    _place: Arc<Place>,
}

/// Room for connections.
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
    /// `None`: the client has too many.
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
    /// Takes every place that a client may have.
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

/// Accepts until it is dropped; what was accepted goes on. With `tls` clients are expected to begin with a handshake.
pub async fn accept(listener: TcpListener, port: u16, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    crate::restart::on_panic("ingress", || accept_all(&listener, port, tls.clone(), shared.clone())).await;
}

async fn accept_all(listener: &TcpListener, port: u16, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    loop {
        let Ok(permit) = shared.places.all.clone().acquire_owned().await else { return };
        let (tcp, client) = match crate::sockets::accept(listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "a connection of a client could not be accepted");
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
    let Some(tls) = tls else { return talk(stream, client, shared).await };
    match timeout(Duration::from_millis(HANDSHAKE_MS), tls.accept(stream)).await {
        Ok(Ok(stream)) => talk(stream, client, shared).await,
        Ok(Err(error)) => tracing::debug!(client = %client.origin.client, %error, "a TLS handshake failed"),
        Err(_) => tracing::debug!(client = %client.origin.client, "a TLS handshake took too long"),
    }
}

async fn talk(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, client: Client, shared: Arc<Shared>) {
    let asked = Arc::new(AtomicBool::new(false));
    let (progress, from, stopping) = (client.progress.clone(), client.origin.client, shared.stopping.clone());
    let seen = asked.clone();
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
    let says_nothing = async {
        sleep(Duration::from_millis(FIRST_REQUEST_MS)).await;
        if asked.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        () = says_nothing => return tracing::debug!(%from, "a client has asked nothing"),
        () = progress.stalled(Duration::from_millis(SILENCE_MS)) => {
            return tracing::debug!(%from, "a connection of a client stands still");
        }
        () = stopping.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%from, error = in_one_line(&*error), "a connection of a client ended badly");
    }
}
