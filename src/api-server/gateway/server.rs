//! TLS and connections.
//!
//! A connection without a certificate is closed after 20 s unless it presented a valid token, and join requests have
//! their own limit. Unauthenticated clients therefore cannot lock out authenticated ones.
//!
//! The servers on one machine may share an additional address, and each accepts on the sockets of all. kubectl, which
//! knows only one address, then keeps working when a server is killed or frozen (SIGSTOP).
//!
//! A server that stops while others keep running drains first: it accepts no new connections, serves requests on the
//! open ones, and signals those clients to reconnect. No request is lost.

mod floating;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::future::{BoxFuture, Either, ready};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Request, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use phalanx_network::unread::{self, RequestBody};
use phalanx_store::Stale;
use phalanx_sys::errors::{Cause, in_one_line};
use phalanx_sys::open_files::{self, Purpose};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::floating::FloatingAddress;
use super::certificates::{Certificates, Client};
use super::kubelets::Kubelets;
use super::long_running::{self, LongRunning};
use super::routes::{self, Gate, Peer};
use super::{Extras, GatewayConfig, Listen, Patience, SharedAddress, aggregation, flow, respond};
use phalanx_security::renewal::{Clock, now_s};
use tokio::io::{AsyncRead, AsyncWrite};

/// Concurrent connections per address, enough for 10,000 HTTP/1 watches. Further ones wait in the socket's backlog. As
/// many kubelet connections may arrive through the nodes, and further ones are closed. A low limit of open files allows
/// fewer: see [`open_files::admit`].
const CONNECTIONS_MAX: usize = 16_384;
/// Timeout for a request's headers. Longer than clients keep idle connections (Go: 90 s).
const HEAD_DEADLINE: Duration = Duration::from_secs(120);
/// The interval and the timeout of HTTP/2 keepalive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
const KEEP_ALIVE_DEADLINE: Duration = Duration::from_secs(15);
/// The idle time before the first TCP keepalive probe, in seconds.
const TCP_KEEPALIVE_IDLE_S: u32 = 60;
const TCP_KEEPALIVE_INTERVAL_S: u32 = 10;
/// This many unanswered probes close the connection.
const TCP_KEEPALIVE_PROBES: u32 = 6;
/// The listen backlog of a shared address.
const SHARED_BACKLOG: u32 = 1_024;
/// How often a gateway checks for further sockets of a shared address, and retries after a failure to listen.
const SHARED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a server without a leader tries again to catch up.
const CATCH_UP_RETRY: Duration = Duration::from_secs(1);
/// The grace period for requests in flight at shutdown.
const DRAIN: Duration = Duration::from_secs(2);
/// How long a draining server waits for its clients to disconnect. Idle connections are then closed, as they eventually
/// would be anyway.
const LEAVE: Duration = Duration::from_millis(250);

/// Why the gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("port {} of {} is in use by another program; stop it or choose another port", .address.port(), .address.ip())]
    PortInUse { address: SocketAddr },
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: io::Error },
    #[error("the server's certificates cannot be used: {what}: {why}")]
    Certificates {
        what: &'static str,
        #[source]
        why: Cause,
    },
}

/// A running gateway. Dropping it stops it at once.
pub struct GatewayHandle {
    local_addr: SocketAddr,
    leaving: CancellationToken,
    stopping: CancellationToken,
    /// The listener loops that are running.
    listeners: TaskTracker,
    /// The loops, unless the caller of [`prepare`] runs them.
    tasks: JoinSet<()>,
    certificates: Certificates,
    kubelets: Kubelets,
    floating: FloatingAddress,
}

impl GatewayHandle {
    /// A handle for replacing the server certificate and the client CAs.
    pub fn certificates(&self) -> Certificates {
        self.certificates.clone()
    }

    /// The handler for connections to the kubelet port.
    pub fn kubelets(&self) -> Kubelets {
        self.kubelets.clone()
    }

    /// A handle for serving an address that moves between machines.
    pub fn floating(&self) -> FloatingAddress {
        self.floating.clone()
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Starts draining, so that clients move to other servers. Returns when all have disconnected, or after a short
    /// time. Requests are served until [`GatewayHandle::shutdown`].
    pub async fn leave(&mut self) {
        self.leaving.cancel();
        let _ = tokio::time::timeout(LEAVE, self.listeners.wait()).await;
    }

    /// Ends watches, lets other requests finish for a moment, and closes everything.
    pub async fn shutdown(self) {
        self.stopping.cancel();
        // The listeners end within `DRAIN`.
        self.listeners.wait().await;
    }
}

impl Drop for GatewayHandle {
    fn drop(&mut self) {
        self.stopping.cancel();
    }
}

/// One of the gateway's long-running loops.
pub struct Loop {
    /// Its name, for a supervision tree.
    pub name: &'static str,
    /// Whether it accepts connections.
    pub is_listener: bool,
    make: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    leaving: CancellationToken,
}

impl Loop {
    /// Runs the loop. The future completes only if the loop has failed; after a shutdown it stays pending. Call this again to restart the loop:
    /// listeners and open connections survive that.
    pub fn run(&self) -> BoxFuture<'static, ()> {
        let (run, leaving) = ((self.make)(), self.leaving.clone());
        Box::pin(async move {
            run.await;
            if leaving.is_cancelled() {
                std::future::pending().await
            }
        })
    }
}

pub async fn start(config: GatewayConfig, clock: Clock, extras: Extras) -> Result<GatewayHandle, StartError> {
    let (mut handle, loops) = prepare(config, clock, extras)?;
    for one in loops {
        handle.tasks.spawn(one.run());
    }
    Ok(handle)
}

pub fn prepare(config: GatewayConfig, clock: Clock, extras: Extras) -> Result<(GatewayHandle, Vec<Loop>), StartError> {
    let tls = Certificates::new(config.server_cert_chain, config.server_key, &config.client_ca, clock)?;
    let listener = listen(config.listen)?;
    let local_addr =
        listener.local_addr().map_err(|source| StartError::Listen { address: "its socket".to_owned(), source })?;
    let stopping = CancellationToken::new();
    // Shutdown also starts draining.
    let leaving = stopping.child_token();
    let long_running = LongRunning::new(tls.clone());
    let mut gate = Gate::new(
        config.registry,
        config.node_access,
        config.cluster_view,
        config.join,
        if config.advertise.is_empty() { local_addr.to_string() } else { config.advertise },
        long_running.clone(),
        stopping.clone(),
    );
    gate.audit = extras.audit.map(Arc::new);
    gate.issuers = extras.issuers.map(Arc::new);
    gate.join_timeout = extras.patience.join;
    let gate = Arc::new(gate);
    let (patience, floating) = (extras.patience, watch::Sender::default());
    let staleness = gate.registry.store().staleness();
    let end = End { leaving: leaving.clone(), stopping: stopping.clone(), staleness, patience, floating };
    let kubelets = Kubelets { gate: Arc::clone(&gate), tls: tls.clone(), end: end.clone(), room: room() };
    let listeners = TaskTracker::new();
    // From now on `wait` returns whenever no listener loop is running.
    listeners.close();

    let mut loops = Vec::new();
    let mut add = |name, is_listener, make: Box<dyn Fn(Arc<Gate>) -> BoxFuture<'static, ()> + Send + Sync>| {
        let gate = Arc::clone(&gate);
        loops.push(Loop {
            name,
            is_listener,
            make: Box::new(move || make(Arc::clone(&gate))),
            leaving: leaving.clone(),
        });
    };
    add("rbac", false, Box::new(|gate| Box::pin(follow_permissions(gate))));
    add("aggregation", false, Box::new(|gate| Box::pin(aggregation::follow(gate))));
    add(
        "flow-control",
        false,
        Box::new(|gate| Box::pin(flow::follow(gate.flow.clone(), gate.registry.clone(), gate.stopping.clone()))),
    );
    add(
        "long-running",
        false,
        Box::new(move |gate| {
            Box::pin(long_running::follow(long_running.clone(), gate.registry.clone(), gate.stopping.clone()))
        }),
    );
    if let Some(issuers) = gate.issuers.clone() {
        add(
            "oidc-keys",
            false,
            Box::new(move |gate| {
                let issuers = Arc::clone(&issuers);
                Box::pin(async move { issuers.follow(gate.stopping.clone()).await })
            }),
        );
    }
    let acceptor = Acceptor { room: room(), tls: tls.clone(), router: routes::router(Arc::clone(&gate)), end };
    let floating = FloatingAddress { own: local_addr, acceptor: acceptor.clone(), listeners: listeners.clone() };
    if let Some(shared) = config.shared {
        let sharing = Arc::new(Mutex::new(Sharing { shared, sockets: Vec::new() }));
        let (acceptor, running) = (Acceptor { room: room(), ..acceptor.clone() }, listeners.clone());
        add(
            "shared-listener",
            true,
            Box::new(move |_| Box::pin(running.track_future(share(Arc::clone(&sharing), acceptor.clone())))),
        );
    }
    let (socket, running) = (Socket::new(listener), listeners.clone());
    add(
        "listener",
        true,
        Box::new(move |_| {
            let until = acceptor.end.leaving.clone();
            Box::pin(running.track_future(accept(Arc::clone(&socket), acceptor.clone(), until)))
        }),
    );
    let tasks = JoinSet::new();
    Ok((
        GatewayHandle { local_addr, leaving, stopping, listeners, tasks, certificates: tls, kubelets, floating },
        loops,
    ))
}

/// Catches up with the store's permissions, and follows them. A health check does not wait long enough for the first
/// step if the leader is distant.
async fn follow_permissions(gate: Arc<Gate>) {
    let catch_up = async {
        while !gate.has_caught_up().await {
            tokio::time::sleep(CATCH_UP_RETRY).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        () = gate.authorizer.follow_roles() => {}
        () = catch_up => {}
    }
}

/// What an accept loop needs to serve a connection.
#[derive(Clone)]
struct Acceptor {
    room: Arc<Semaphore>,
    tls: Certificates,
    router: Router,
    end: End,
}

/// A listening socket and its connections. Kept outside the accept loop, so that both survive its restart.
struct Socket {
    /// `None` once closed.
    listener: Option<TcpListener>,
    connections: JoinSet<()>,
}

impl Socket {
    fn new(listener: TcpListener) -> Arc<Mutex<Self>> {
        floating::probe_often(&listener);
        Arc::new(Mutex::new(Self { listener: Some(listener), connections: JoinSet::new() }))
    }
}

/// The shared address and the sockets on which this gateway listens there.
struct Sharing {
    shared: SharedAddress,
    sockets: Vec<Arc<Mutex<Socket>>>,
}

/// What ends a connection: draining, shutdown, a stale store, or the timeout for unauthenticated clients.
#[derive(Clone)]
pub(super) struct End {
    leaving: CancellationToken,
    stopping: CancellationToken,
    staleness: watch::Receiver<Option<Stale>>,
    patience: Patience,
    /// The floating address that this machine holds.
    floating: watch::Sender<Option<IpAddr>>,
}

/// Serves the shared address while `serving` is true.
async fn share(sharing: Arc<Mutex<Sharing>>, acceptor: Acceptor) {
    let mut sharing = sharing.lock().await;
    let Sharing { shared, sockets } = &mut *sharing;
    loop {
        // After a restart there may be sockets already.
        if sockets.is_empty() {
            tokio::select! {
                biased;
                () = acceptor.end.leaving.cancelled() => return,
                serving = shared.serving.wait_for(|serving| *serving) => if serving.is_err() { return },
            }
        }
        // One token for all sockets: if each watched `serving` itself, one could miss a short absence.
        let (mut serving, left) = (shared.serving.clone(), acceptor.end.leaving.child_token());
        let serve = |socket: &Arc<Mutex<Socket>>| accept(Arc::clone(socket), acceptor.clone(), left.clone());
        let mut accepting: FuturesUnordered<_> = sockets.iter().map(serve).collect();
        let shared = &*shared;
        let found = stream::unfold((Duration::ZERO, sockets.is_empty()), |(delay, is_first)| async move {
            tokio::time::sleep(delay).await;
            let new = new_sockets(shared, is_first).await;
            let next = (SHARED_CHECK_INTERVAL, is_first && new.is_empty());
            Some((new, next))
        });
        let mut found = Box::pin(found);
        loop {
            tokio::select! {
                biased;
                () = left.cancelled() => break,
                _ = serving.wait_for(|serving| !*serving) => break,
                Some(new) = found.next() => for socket in new.into_iter().map(Socket::new) {
                    accepting.push(serve(&socket));
                    sockets.push(socket);
                },
                Some(()) = accepting.next() => {}
            }
        }
        drop(found);
        shared.sockets.let_go();
        sockets.clear();
        left.cancel();
        while accepting.next().await.is_some() {}
    }
}

/// The sockets of a shared address that this gateway does not listen on yet. Creates one if there is none.
async fn new_sockets(shared: &SharedAddress, is_first: bool) -> Vec<TcpListener> {
    let mut sockets = shared.sockets.take().await;
    if is_first && sockets.is_empty() {
        match listen_shared(shared.address) {
            Ok(own) => {
                shared.sockets.hold(&own);
                sockets.push(own);
            }
            Err(error) => tracing::warn!(address = %shared.address, %error, "cannot listen on the shared address"),
        }
    }
    sockets.into_iter().filter_map(|socket| TcpListener::from_std(socket).ok()).collect()
}

/// Gateways that start together each get a socket, and the kernel distributes connections among them.
fn listen_shared(address: SocketAddr) -> io::Result<StdListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(SHARED_BACKLOG)?.into_std()
}

fn listen(listen: Listen) -> Result<TcpListener, StartError> {
    let (address, bound) = match listen {
        Listen::Bound(listener) => {
            let address = listener.local_addr().map_or_else(|_| "its socket".to_owned(), |a| a.to_string());
            (address, Ok(listener))
        }
        Listen::Address(address) => match StdListener::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(StartError::PortInUse { address });
            }
            bound => (address.to_string(), bound),
        },
    };
    let listener = bound.and_then(|listener| {
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    });
    listener.map_err(|source| StartError::Listen { address, source })
}

/// The connection limit for one address, or for the kubelet port.
fn room() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(CONNECTIONS_MAX))
}

/// Accepts connections until `until` is cancelled, then closes the listener and drains them.
async fn accept(socket: Arc<Mutex<Socket>>, Acceptor { room, tls, router, end }: Acceptor, until: CancellationToken) {
    let mut socket = socket.lock().await;
    let Socket { listener: open, connections } = &mut *socket;
    while let Some(listener) = open.as_ref() {
        let accepted = async {
            let permit = room.clone().acquire_owned().await;
            (permit, listener.accept().await)
        };
        let (permit, accepted) = tokio::select! {
            () = until.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = accepted => accepted,
        };
        let Ok(permit) = permit else { break };
        match accepted.and_then(|accepted| open_files::admit(&accepted.0, Purpose::Api).map(|()| accepted)) {
            Ok((tcp, address)) => {
                let served = serve(tcp, address, tls.clone(), router.clone(), end.clone());
                connections.spawn(async move {
                    let _permit = permit;
                    served.await;
                });
            }
            Err(error) => {
                // Usually too many open files, which resolves as connections close.
                tracing::warn!(%error, "the gateway cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    // The kernel has already accepted these connections, and would reset them.
    for (tcp, address) in open.take().map(waiting).unwrap_or_default() {
        connections.spawn(serve(tcp, address, tls.clone(), router.clone(), end.clone()));
    }
    let timeout = async {
        if end.leaving.is_cancelled() {
            end.stopping.cancelled().await;
        }
        tokio::time::sleep(DRAIN).await;
    };
    tokio::select! {
        () = async { while connections.join_next().await.is_some() {} } => {}
        () = timeout => {}
    }
    connections.abort_all();
}

/// Closes a listener and returns the connections in its backlog.
fn waiting(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let accepted = std::iter::from_fn(|| listener.accept().ok());
    let usable = |(tcp, address): (StdStream, SocketAddr)| {
        tcp.set_nonblocking(true).and_then(|()| TcpStream::from_std(tcp)).ok().map(|tcp| (tcp, address))
    };
    let accepted = accepted.take_while(|(tcp, _)| open_files::admit(tcp, Purpose::Api).is_ok());
    accepted.take(CONNECTIONS_MAX).filter_map(usable).collect()
}

/// Enables TCP keepalive, so that a command does not run forever for a client whose machine is gone. A client that
/// merely stops reading still answers the probes.
fn enable_keepalive(tcp: &TcpStream) {
    use nix::sys::socket::{setsockopt, sockopt};

    // The connection also works without it.
    let _ = setsockopt(tcp, sockopt::KeepAlive, &true);
    let _ = setsockopt(tcp, floating::TcpKeepIdle, &TCP_KEEPALIVE_IDLE_S);
    let _ = setsockopt(tcp, sockopt::TcpKeepInterval, &TCP_KEEPALIVE_INTERVAL_S);
    let _ = setsockopt(tcp, sockopt::TcpKeepCount, &TCP_KEEPALIVE_PROBES);
}

async fn serve(tcp: TcpStream, address: SocketAddr, tls: Certificates, router: Router, end: End) {
    // This only affects latency.
    let _ = tcp.set_nodelay(true);
    enable_keepalive(&tcp);
    let released = floating::released(&tcp, &end.floating);
    tokio::select! {
        served = connection(tcp, address, tls, router, end) => if let Err(error) = served {
            tracing::debug!(%address, error = in_one_line(&*error), "an HTTPS connection failed");
        },
        () = released => {}
    }
}

/// Serves one connection from the peer at `address`.
pub(super) async fn connection(
    client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    address: SocketAddr,
    tls: Certificates,
    router: Router,
    End { leaving, stopping, staleness, patience, .. }: End,
) -> Result<(), Cause> {
    let (acceptor, by, clients) = tls.acceptor();
    let client = tokio::time::timeout(patience.handshake, acceptor.accept(client)).await??;
    let leaf = client.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
    let ended = leaf.as_ref().and_then(|leaf| tls.ended(leaf));
    let known = leaf.filter(|_| ended.is_none()).and_then(|leaf| Client::of(leaf, by)).map(Arc::new);
    let (is_anonymous, vouched) = (known.is_none(), Arc::new(AtomicBool::new(false)));
    let peer = Peer { address, client: known.clone(), vouched: Arc::clone(&vouched) };
    let clock = tls.clock();
    let router = TowerToHyperService::new(router);
    // This connection alone drains once a stale server has responded on it.
    let leaving = leaving.child_token();
    let (leaves, multiplexes) = (leaving.clone(), Arc::new(AtomicBool::new(false)));
    let multiplexed = Arc::clone(&multiplexes);
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        let (leaves, is_one_by_one) = (leaves.clone(), request.version() < Version::HTTP_2);
        multiplexed.store(!is_one_by_one, Ordering::Relaxed);
        // A certificate can expire while its connection stays open.
        let over = || peer.client.as_ref().and_then(|client| client.ended(now_s(&clock)));
        let refused = ended.as_ref().map(respond::status).or_else(|| over().map(|why| respond::status(&why)));
        let request = read_to_the_end(request);
        let answer = match refused {
            Some(refused) => Either::Left(ready(Ok::<_, Infallible>(refused))),
            None => Either::Right(hyper::service::Service::call(&router, request)),
        };
        let staleness = staleness.clone();
        answer.map_ok(move |mut answer| {
            if staleness.borrow().is_some() {
                leaves.cancel();
            }
            // An upgrade response needs its own `Connection` header.
            if is_one_by_one && leaves.is_cancelled() && !answer.status().is_informational() {
                answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            answer
        })
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_DEADLINE);
    server.http2().timer(TokioTimer::new()).keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE_DEADLINE);
    let serving = server.serve_connection_with_upgrades(TokioIo::new(client), service);
    tokio::pin!(serving);
    let unknown = async {
        tokio::time::sleep(patience.stranger).await;
        if vouched.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    // HTTP/2 has GOAWAY, which loses no request. With HTTP/1, the next response closes the connection.
    let draining = async {
        leaving.cancelled().await;
        if !multiplexes.load(Ordering::Relaxed) {
            stopping.cancelled().await;
        }
    };

    // Unlike `select!`, this does not poll each of them whenever the connection has work.
    let mut closings = FuturesUnordered::from_iter([
        draining.map(|()| Closing::Graceful).boxed(),
        match is_anonymous {
            true => unknown.map(|()| Closing::Immediate).boxed(),
            false => tls.removed(known.as_deref(), clients).map(|()| Closing::Immediate).boxed(),
        },
    ]);
    loop {
        tokio::select! {
            biased;
            Some(closing) = closings.next() => match closing {
                Closing::Graceful => serving.as_mut().graceful_shutdown(),
                Closing::Immediate => return Ok(()),
            },
            ended = serving.as_mut() => return ended,
        }
    }
}

/// Whether the requests in flight may finish when a connection is closed.
enum Closing {
    Graceful,
    Immediate,
}

/// Has the request's body drained if its handler drops it, because the client would otherwise see a reset.
fn read_to_the_end(request: Request<Incoming>) -> Request<Body> {
    if hyper::body::Body::is_end_stream(request.body()) {
        return request.map(Body::new);
    }

    let (head, body) = request.into_parts();
    let body = RequestBody::drained(&head, body, unread::discard);
    Request::from_parts(head, Body::new(body))
}
