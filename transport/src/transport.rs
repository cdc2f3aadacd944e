//! [`Transport`], the public handle to a node. No method blocks, and the returned futures can run on any tokio runtime.

mod own_runtime;
mod served;

use std::{future::Future, net::SocketAddr, sync::Arc, thread, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, select},
};
use phalanx_actors::{Erased, Handler, Message, Named, Ref, System, Trace};
use quinn::{Endpoint, EndpointConfig, IdleTimeout, VarInt};
use tokio::{
    runtime::Handle,
    sync::{broadcast, oneshot, watch},
    task::JoinHandle,
    time::timeout,
};

use self::{
    own_runtime::OwnRuntime,
    served::{Exposed, Served},
};
use crate::{
    ask::Request,
    config::TransportConfig,
    credentials::{self, Credentials},
    endpoint::{Node, Parts, Phase, accept_loop, close_links, encode_datagram, server_config},
    error::{AskError, AttachError, SendError, StartError},
    event::{LossReason, NodeName, Peer, PeerEvent, PeerInfo},
    fault::{FaultTable, Faults, canonical},
    fault_socket::FaultSocket,
    flow::Letter,
    frame::{More, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, Tell, put_tell},
    gate::{Gate, Open},
    hello::Me,
    inbox::{Batch, Lane},
    link::{CloseCode, Link},
    monitor::{Monitor, Watcher},
    named::RemoteNamed,
    network::{ClosedSocket, DriverRuntime, Network},
    peer::Counters,
    random::Random,
    refs::{self, LOOKUP_PATH, Lookup, RemoteAddress, RemoteRef},
    remote::{Envelope, Fields, Remote},
    shared::RemoteActor,
    stream::{RecvStream, SendStream},
    tells::TellRoute,
    tls::{Tls, check_names},
};

/// How many peer events a subscriber may lag behind before it misses some.
const EVENTS_MAX: usize = 4_096;

/// The initial round-trip estimate. With QUIC's default of 333 ms, a lost first packet is retransmitted after a full
/// second, which is too slow for failover.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// How long `close` and `abort` wait for the links to report their loss.
const WIND_DOWN: Duration = Duration::from_secs(1);

/// How long `close` lingers afterward, so that a lost close packet can be resent.
const LINGER: Duration = Duration::from_millis(100);

/// One node's endpoint in the cluster network. It is cheap to clone, and closes when the last clone is dropped. A
/// handler that holds a clone keeps it open until [`close`](Self::close) or [`abort`](Self::abort) drops the handlers.
#[derive(Clone, Debug)]
pub struct Transport {
    pub(crate) node: Erased<Arc<Node>>,
    running: Erased<Running>,
}

/// The state that is dropped with the last handle.
#[derive(Debug)]
struct Running {
    node: Arc<Node>,
    network: Arc<dyn Network>,
    local_addr: SocketAddr,
    stop: watch::Sender<bool>,
    /// Resolves when the transport thread has released all resources.
    stopped: Shared<oneshot::Receiver<()>>,
    /// Resolves when the accept loop or the certificate check has ended.
    loop_ended: Shared<BoxFuture<'static, ()>>,
}

impl Transport {
    /// Binds the address, starts the transport's thread, and accepts peers.
    ///
    /// # Errors
    /// If the address cannot be bound, the identity is unusable, or a name is not a valid DNS name.
    pub fn start(config: TransportConfig) -> Result<Self, StartError> {
        Self::start_gated(config, Arc::new(Open))
    }

    /// Like [`Transport::start`], but connects only to the peers that `gate` admits.
    ///
    /// # Errors
    /// As for [`Transport::start`].
    pub fn start_gated(config: TransportConfig, gate: Arc<dyn Gate>) -> Result<Self, StartError> {
        check_names(&config.cluster, &config.node)?;
        let tls = Tls::new(config.identity, config.trust, config.clock.clone())?;
        let handlers = match config.handlers {
            Some(handle) => handle,
            None => Handle::try_current().map_err(|_| StartError::NoRuntime)?,
        };
        let (driver, own_runtime) = match config.driver {
            Some(handle) => (handle, None),
            None => {
                let (handle, runtime) = OwnRuntime::new().map_err(StartError::Thread)?;
                (handle, Some(runtime))
            }
        };
        let faults = Arc::new(FaultTable::default());
        let random = Arc::new(Random::new(config.seed));
        let mut quic_endpoint = EndpointConfig::default();
        if config.seed.is_some() {
            quic_endpoint.rng_seed(Some(random.bytes()));
        }
        let quic = Arc::new(quic_config(&config.limits, &config.timings));
        let bind_error = |source| StartError::Bind { addr: config.bind, source };
        let (endpoint, local_addr, on_peers, backlog) = {
            let _entered = driver.enter();
            let (socket, on_peers) = config.network.bind_for_peers(config.bind).map_err(bind_error)?;
            let local_addr = socket.local_addr().map_err(bind_error)?;
            let socket = Arc::new(FaultSocket::new(socket, faults.clone(), random.clone(), &driver));
            let backlog = socket.backlog.clone();
            let endpoint = Endpoint::new_with_abstract_socket(
                quic_endpoint,
                Some(server_config(&tls, &quic, &config.limits)),
                socket,
                Arc::new(DriverRuntime { handle: driver.clone(), shared: own_runtime.is_some() }),
            )
            .map_err(bind_error)?;
            (endpoint, local_addr, on_peers, backlog)
        };
        let node = Arc::new(Node::new(Parts {
            me: Me {
                cluster: config.cluster,
                node: config.node,
                incarnation: config.incarnation,
                protocol_max: config.protocol_max.clamp(PROTOCOL_VERSION_MIN, PROTOCOL_VERSION),
            },
            limits: config.limits,
            timings: config.timings,
            driver: driver.clone(),
            handlers,
            endpoint,
            credentials: Credentials::new(tls, config.revoked, config.clock, random.fraction()),
            quic,
            backlog,
            faults,
            random,
            events: broadcast::Sender::new(EVENTS_MAX),
            on_peers,
            gate,
        }));
        let (stop, stopping) = watch::channel(false);
        let (stopped_sender, stopped) = oneshot::channel();
        let loops = select(driver.spawn(accept_loop(node.clone())), driver.spawn(credentials::watch(node.clone())));
        let loop_ended = loops.map(drop).boxed().shared();
        let main = wind_down(node.clone(), stopping);
        let end = {
            let node = node.clone();
            move || {
                release_socket(&node.endpoint, local_addr);
                // There may be no receiver.
                let _ = stopped_sender.send(());
            }
        };
        match own_runtime {
            Some(runtime) => {
                thread::Builder::new()
                    .name("transport".into())
                    .spawn(move || {
                        runtime.run(main);
                        end();
                    })
                    .map_err(StartError::Thread)?;
            }
            None => {
                driver.spawn(async move {
                    main.await;
                    end();
                });
            }
        }
        let transport = Self {
            node: Erased::new(node.clone()),
            running: Erased::new(Running {
                node,
                network: config.network,
                local_addr,
                stop,
                stopped: stopped.shared(),
                loop_ended,
            }),
        };
        transport.serve_lookups();
        Ok(transport)
    }

    /// Returns the bound UDP address.
    pub fn local_addr(&self) -> SocketAddr {
        self.running.local_addr
    }

    /// Returns this node's name.
    pub fn node(&self) -> &NodeName {
        &self.node.me.node
    }

    /// Returns this node's boot number.
    pub fn incarnation(&self) -> u64 {
        self.node.me.incarnation
    }

    /// Dials `node` at `addr` and keeps it connected from now on. Changing the address closes a connection to the old
    /// one. This node's own name is ignored.
    pub fn set_peer(&self, node: impl AsRef<str>, addr: SocketAddr) {
        let name = node.as_ref();
        if name == &*self.node.me.node || !self.node.is_running() {
            return;
        }
        let Some(slot) = self.node.peer_or_new(name) else {
            tracing::warn!("cannot add peer {name}: more than {} peers", self.node.limits.peers);
            return;
        };
        self.node.faults.place(&slot.name, Some(addr));
        let mut state = slot.lock();
        let before = state.addr.replace(addr);
        if before.is_some_and(|before| before != addr)
            && let Some(link) = slot.link()
            && canonical(link.conn.remote_address()) != canonical(addr)
        {
            link.close(CloseCode::Removed, LossReason::Removed, "the peer has moved");
        }
        if before != Some(addr) {
            state.trouble = None;
        }
        state.nudged = true;
        self.node.ensure_dialing(&slot, &mut state);
    }

    /// Closes the connection to `node` and stops dialing it. The peer can still connect to this node.
    pub fn remove_peer(&self, node: &str) {
        let Some(slot) = self.node.peer(node) else {
            return;
        };
        self.node.faults.place(&slot.name, None);
        slot.lock().addr = None;
        if let Some(link) = slot.link() {
            link.close(CloseCode::Removed, LossReason::Removed, "removed as a peer");
        }
        slot.wake.notify_one();
    }

    /// Dials a disconnected peer that was added with `set_peer` now, instead of after its backoff.
    pub fn nudge(&self, node: &str) {
        if let Some(slot) = self.node.peer(node) {
            slot.lock().nudged = true;
            slot.wake.notify_one();
        }
    }

    /// Returns all known peers, sorted by name.
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.node.peers().iter().map(|slot| slot.info()).collect()
    }

    /// Returns whether `node` is connected. Always true for this node.
    ///
    /// A closed connection counts until its last messages are handled and its loss is reported. A request that fails
    /// because of the loss returns only after that, unless its deadline comes first.
    pub fn is_connected(&self, node: &str) -> bool {
        self.is_own(node) || self.node.peer(node).is_some_and(|slot| slot.link().is_some())
    }

    /// Returns whether `node` is disconnected because it does not respond, rather than because either side refused the
    /// connection.
    pub fn is_silent(&self, node: &str) -> bool {
        let is_refused =
            self.node.peer(node).is_some_and(|slot| slot.lock().trouble.as_ref().is_some_and(|t| t.refused));
        !self.is_connected(node) && !is_refused
    }

    /// Returns the smoothed round-trip time to `node`, or `None` if it is not connected or is this node.
    pub fn round_trip(&self, node: &str) -> Option<Duration> {
        self.node.with_link(node, |link| link.conn.rtt())
    }

    /// Returns the remote address of the connection to `node`, whichever side dialed. Returns `None` if it is not
    /// connected or is this node.
    pub fn connected_at(&self, node: &str) -> Option<SocketAddr> {
        let link = self.node.peer(node)?.link()?;
        Some(canonical(link.conn.remote_address()))
    }

    /// Probes `addr` and returns whether the machine reports that the port is closed. This detects a killed process
    /// long before the idle timeout.
    ///
    /// It returns false after a short wait if there is no response, as with a machine that is off, partitioned or
    /// firewalled, or a stalled process. The response is not authenticated, so use it only as a hint to react sooner,
    /// never for correctness.
    pub fn is_refused(&self, addr: SocketAddr) -> impl Future<Output = bool> + Send + 'static + use<> {
        let (driver, refused) = (self.node.driver.clone(), self.running.network.is_refused(addr));
        // Run on the transport's runtime, because the caller's may have no I/O driver.
        async move { driver.spawn(refused).await.unwrap_or(false) }
    }

    /// Subscribes to future peer events.
    pub fn events(&self) -> broadcast::Receiver<PeerEvent> {
        self.node.events.subscribe()
    }

    /// Returns the handle for injecting faults into this transport.
    pub fn faults(&self) -> Faults {
        Faults { table: self.node.faults.clone() }
    }

    /// Handles messages of type `M` sent to `path`, by peers or by this node.
    ///
    /// `f` runs on the handlers' runtime. Tells from one sender run sequentially, in the order sent, while asks run
    /// concurrently. An `Err` reaches the caller as [`AskError::Remote`].
    ///
    /// **The future of an ask is dropped if its caller cancels or disconnects.** Spawn any work that must run to
    /// completion.
    pub fn serve<M, F, Fut>(&self, path: &str, f: F)
    where
        M: Remote,
        F: Fn(Peer, M) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<M::Reply, String>> + Send + 'static,
    {
        self.node.registry.serve(path, Envelope::of::<M>(), Arc::new(Served::<M, F>::new(f, &self.node)));
    }

    /// Forwards messages of type `M` sent to `path` to the current incarnation of a local actor.
    ///
    /// Tells wait for capacity in the actor's mailbox, which eventually slows the sender. While no incarnation runs,
    /// tells are dropped and asks fail with [`AskError::NoProc`]. A monitor on `path` reports the exit of the
    /// incarnation that was running when it was set.
    ///
    /// Expose only one actor per path, with one call for each message type.
    pub fn expose<A, M>(&self, path: &str, actor: Named<A>)
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let living = actor.clone();
        self.node.registry.set_life(
            path,
            Arc::new(move || {
                let pid = living.resolve()?.pid();
                Some(Box::pin(async move { pid.exited().await }))
            }),
        );
        self.node.registry.serve(path, Envelope::of::<M>(), Arc::new(Exposed::<A, M>::new(actor, &self.node)));
    }

    /// Attaches an actor system, so that other nodes can refer to its actors of [shared](Self::share) types through
    /// [`lookup`](Self::lookup), [`named`](Self::named) and references in messages.
    ///
    /// A path that is served or exposed takes precedence over an actor at the same path. The transport does not keep
    /// the system alive.
    ///
    /// # Errors
    /// If another system is already attached.
    pub fn attach(&self, system: &System) -> Result<(), AttachError> {
        self.node.shared.attach(system)
    }

    /// Shares an actor type. Other nodes can look up its actors, send them the messages of their
    /// [`protocol`](RemoteActor::protocol), and monitor, link, stop and kill them. Actors of other types are invisible
    /// to peers.
    pub fn share<A: RemoteActor>(&self) {
        self.node.shared.share::<A>();
    }

    /// Limits the shared actors to the peers for which `allows` returns true. To all others they do not exist: lookups,
    /// messages, monitors, links and signals find no actor. Served paths and groups are not affected.
    ///
    /// `allows` is called on the transport's threads for each request or batch, so it must not block.
    pub fn restrict_actors(&self, allows: impl Fn(&Peer) -> bool + Send + Sync + 'static) {
        self.node.shared.restrict(Arc::new(allows));
    }

    /// Returns a reference to the actor of type `A` that currently runs at `path` on `node`. Waits up to
    /// [`Timings::lookup_ms`](crate::Timings::lookup_ms) for a connection and the reply.
    ///
    /// # Errors
    /// [`AskError::NoProc`] if no shared actor runs at the path, and [`AskError::OtherType`] if its type is not `A`.
    pub fn lookup<A: RemoteActor>(
        &self,
        node: &str,
        path: &str,
    ) -> impl Future<Output = Result<RemoteRef<A>, AskError>> + Send + 'static + use<A> {
        let (own, node, path) = (self.node.clone(), node.to_owned(), path.to_owned());
        async move { refs::lookup(&own, &node, &path).await }
    }

    /// Returns a reference that resolves `path` on `node` on each use, and so follows restarts.
    pub fn named<A: RemoteActor>(&self, node: &str, path: &str) -> RemoteNamed<A> {
        RemoteNamed::new(&self.node, node, path)
    }

    /// Returns a reference to a local actor that can be sent to other nodes, and shares its type. The actor must belong
    /// to the attached system.
    pub fn reference<A: RemoteActor>(&self, actor: &Ref<A>) -> RemoteRef<A> {
        self.share::<A>();
        RemoteRef::here(&self.node, actor.clone())
    }

    /// Converts an address into a reference.
    pub fn resolve<A: RemoteActor>(&self, address: RemoteAddress) -> RemoteRef<A> {
        RemoteRef::resolve(&self.node, address)
    }

    fn serve_lookups(&self) {
        let node = Arc::downgrade(&self.node);
        self.serve::<Lookup, _, _>(LOOKUP_PATH, move |peer, lookup| {
            let found = node.upgrade().map(|node| lookup.answer(&node, &peer));
            async move { found.ok_or_else(|| "the node is closed".into()) }
        });
    }

    /// Handles streams opened to `path`. `f` receives the opener's header and runs on the handlers' runtime.
    pub fn serve_stream<F, Fut>(&self, path: &str, f: F)
    where
        F: Fn(Peer, Bytes, SendStream, RecvStream) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.node
            .registry
            .serve_stream(path, Arc::new(move |peer, header, send, recv| Box::pin(f(peer, header, send, recv))));
    }

    /// Handles datagrams sent to `path`. `f` runs on the transport thread and must not block.
    pub fn serve_datagram<F>(&self, path: &str, f: F)
    where
        F: Fn(Peer, Bytes) + Send + Sync + 'static,
    {
        self.node.registry.serve_datagram(path, Arc::new(f));
    }

    /// Removes all handlers at `path`. Its monitors fire with `Exit::Shutdown`.
    pub fn unserve(&self, path: &str) {
        self.node.registry.unserve(path);
    }

    /// Sends `msg` to `path` on `node` and waits up to `deadline` for a connection and the reply. The message is
    /// encoded before this method returns. Dropping the future cancels the request.
    pub fn ask<M: Remote>(
        &self,
        node: &str,
        path: &str,
        msg: &M,
        deadline: Duration,
    ) -> impl Future<Output = Result<M::Reply, AskError>> + Send + 'static + use<M> {
        let body = Fields::of::<M>().encode(msg).map_err(|e| AskError::Unencodable(e.to_string()));
        let request = Request::new(&self.node, node, path, Envelope::of::<M>(), deadline);
        let (own, path) = (self.node.clone(), path.to_owned());
        async move {
            let reply = request.run(body?.into()).await?;
            refs::read_reply(&own, &path, &reply)
        }
    }

    /// Sends `msg` to `path` on `node` without waiting. It is ordered after earlier tells to that path.
    ///
    /// # Errors
    /// If the node is not connected or the outbox is full. `Ok` does not guarantee delivery.
    pub fn tell<M: Remote>(&self, node: &str, path: &str, msg: &M) -> Result<(), SendError> {
        self.tell_on(Lane::Tells, node, path, msg)
    }

    /// Like [`tell`](Self::tell), for small urgent messages. It uses the control lane, which overtakes bulk traffic.
    /// Control tells are ordered among themselves, and are dropped if the receiver's inbox is full.
    ///
    /// # Errors
    /// The same as for `tell`.
    pub fn tell_control<M: Remote>(&self, node: &str, path: &str, msg: &M) -> Result<(), SendError> {
        self.tell_on(Lane::Control, node, path, msg)
    }

    fn tell_on<M: Remote>(&self, lane: Lane, node: &str, path: &str, msg: &M) -> Result<(), SendError> {
        if !self.node.is_running() {
            return Err(SendError::Closed);
        }
        refs::encoded(msg, |body| {
            let trace = Trace::current().map(|trace| trace.to_string());
            let letter = Letter { path, message: Envelope::of::<M>(), pid: None, trace: trace.as_deref(), body };
            if self.is_own(node) {
                return self.tell_own(lane, &letter);
            }
            let sent = self.node.with_link(node, |link| {
                match lane {
                    Lane::Control => {
                        let mut frame = vec![];
                        put_tell(&mut frame, &letter, link.frame_bytes)?;
                        link.control.push(&frame).map_err(|error| refs::push_error(error, link))?;
                    }
                    Lane::Tells => {
                        link.tells.tell(&letter, link.frame_bytes).map_err(|error| refs::tell_error(error, link))?;
                    }
                }
                Counters::add(&link.counters.sent);
                Ok(())
            });
            sent.unwrap_or_else(|| Err(SendError::NoConnection { node: node.into() }))
        })
    }

    fn tell_own(&self, lane: Lane, letter: &Letter<'_>) -> Result<(), SendError> {
        let Letter { path, message, body, trace, .. } = *letter;
        // Apply the same size limit as for a peer.
        put_tell(&mut vec![], letter, self.node.limits.frame_bytes)?;
        if self
            .node
            .teller(&self.node.own_peer(), path, message.name, message.version, message.version_min, None)
            .is_err()
        {
            // As on a peer, a message to an unserved path is dropped.
            return Ok(());
        }
        let more = Some(More { version_min: message.version_min, pid: None, trace });
        let tell = Tell { path, name: message.name, version: message.version, body, more };
        let mut batch = Batch::new(Arc::new(TellRoute::of_tell(&self.node, &self.node.own_peer(), None, &tell)));
        batch.push(trace, body);
        match self.node.own_inboxes.try_deliver(lane, batch) {
            true => Ok(()),
            false => Err(SendError::Full { node: self.node.me.node.to_string() }),
        }
    }

    /// Opens a stream to `path` on `node` and sends a header. Resolves once the other side has accepted the stream.
    pub fn open_stream(
        &self,
        node: &str,
        path: &str,
        header: Bytes,
    ) -> impl Future<Output = Result<(SendStream, RecvStream), AskError>> + Send + 'static + use<> {
        let within = Duration::from_millis(self.node.timings.open_stream_ms);
        let request = Request::new(&self.node, node, path, Envelope { name: "", version: 0, version_min: 0 }, within);
        request.open(header)
    }

    /// Sends a datagram to `path` on `node`. It is delivered at most once, in no particular order, and must fit in one
    /// packet.
    ///
    /// # Errors
    /// If the node is not connected or the datagram is too large.
    pub fn datagram(&self, node: &str, path: &str, body: Bytes) -> Result<(), SendError> {
        if !self.node.is_running() {
            return Err(SendError::Closed);
        }
        let too_large = |bytes, limit| SendError::TooLarge { bytes, limit };
        let datagram = encode_datagram(path, &body).ok_or_else(|| too_large(path.len(), usize::from(u16::MAX)))?;
        if self.is_own(node) {
            let node = self.node.clone();
            self.node.driver.spawn(async move {
                node.take_datagram(&node.own_peer(), datagram);
            });
            return Ok(());
        }
        let no_connection = || SendError::NoConnection { node: node.into() };
        let slot = self.node.peer(node).ok_or_else(no_connection)?;
        let link = slot.link().ok_or_else(no_connection)?;
        let bytes = datagram.len();
        link.conn.send_datagram(datagram).map_err(|e| match e {
            quinn::SendDatagramError::TooLarge => too_large(bytes, link.conn.max_datagram_size().unwrap_or(0)),
            _ => no_connection(),
        })?;
        Counters::add(&slot.counters.sent);
        Ok(())
    }

    /// Monitors `path` on `node`. The future resolves exactly once:
    ///
    /// - with `Exit::NoProc` if nothing is served there, or the exposed actor is not running;
    /// - with the exit reason when the actor exits or the path is unserved;
    /// - with `Exit::NoConnection` if there is no connection or it is lost for any reason.
    pub fn monitor(&self, node: &str, path: &str) -> Monitor {
        let monitor = |fired, cancel| Monitor { node: node.into(), path: path.into(), fired, cancel };
        if self.is_own(node)
            && !self.node.registry.serves(path)
            && let Some(actor) = self.node.shared.find(path, None)
        {
            let (sender, fired) = oneshot::channel();
            let watch = actor.pid().on_exit(move |reason| drop(sender.send(reason.clone())));
            return monitor(fired, watch.map(|watch| -> Box<dyn FnOnce() + Send> { Box::new(move || drop(watch)) }));
        }
        if self.is_own(node) {
            let (sender, fired) = oneshot::channel();
            let watcher = Arc::new(Watcher::local(sender));
            let watch = self.node.registry.watch(path, watcher, &self.node.driver);
            let (own, path) = (self.node.clone(), path.to_owned());
            let cancel =
                watch.map(|id| -> Box<dyn FnOnce() + Send> { Box::new(move || own.registry.unwatch(&path, id)) });
            return monitor(fired, cancel);
        }
        let Some(link) = self.node.peer(node).and_then(|slot| slot.link()) else {
            // A dropped sender is reported as `NoConnection`.
            return monitor(oneshot::channel().1, None);
        };
        let (id, fired) = link.monitor(path);
        let link = Arc::downgrade(&link);
        monitor(
            fired,
            Some(Box::new(move || {
                if let Some(link) = link.upgrade() {
                    link.demonitor(id);
                }
            })),
        )
    }

    /// Runs a future on the transport thread, for timers that must not be late. The future must not block.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.node.driver.spawn(future)
    }

    /// Closes the transport gracefully: rejects new messages, flushes queued tells, notifies the peers, and releases
    /// the address. Dropping the future does not cancel the close, and every caller waits until it is complete.
    pub async fn close(&self) {
        if self.node.enter(Phase::Closing) {
            let links: Vec<Arc<Link>> = self.node.peers().iter().filter_map(|s| s.link()).collect();
            for link in &links {
                link.control.close();
                link.tells.close();
            }
            // Use a separate task, so that the close continues if this future is dropped.
            self.node.driver.spawn(end_in_order(Arc::clone(&self.node), links, self.running.stop.clone()));
        }
        // An error means that the runtime is gone, and the socket with it.
        let _ = self.running.stopped.clone().await;
    }

    /// Stops as if the process had died: no more packets are sent, and peers must detect the loss themselves. Returns
    /// immediately. Call `close` afterward to wait until the address is released.
    pub fn abort(&self) {
        self.node.faults.die();
        self.node.enter(Phase::Dead);
        close_links(&self.node, CloseCode::Closing, "");
        self.running.stop.send_replace(true);
    }

    /// Resolves if the transport's thread or one of its main loops has panicked. The transport cannot recover from that: close it and start a new
    /// one. Never resolves for a transport that was closed or aborted.
    pub async fn crashed(&self) {
        self.running.loop_ended.clone().await;
        if !self.node.is_running() {
            std::future::pending().await
        }
    }

    fn is_own(&self, node: &str) -> bool {
        *node == *self.node.me.node
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Otherwise a close is already in progress and will stop the transport.
        if self.node.enter(Phase::Closing) {
            close_links(&self.node, CloseCode::Closing, "the node is closing");
            self.stop.send_replace(true);
        }
    }
}

/// Releases the socket, including the copy that an endpoint keeps for packets in flight.
fn release_socket(endpoint: &Endpoint, addr: SocketAddr) {
    for _ in 0..2 {
        // Fails only without a local address.
        let _ = endpoint.rebind_abstract(Arc::new(ClosedSocket(addr)));
    }
}

/// Flushes queued tells, closes the links, and then stops the transport.
async fn end_in_order(node: Arc<Node>, links: Vec<Arc<Link>>, stop: watch::Sender<bool>) {
    let flushed = async {
        for link in &links {
            tokio::select! {
                biased;
                _ = link.written.acquire_many(2) => {}
                _ = link.conn.closed() => {}
            }
        }
    };
    // Tells that cannot be written in time are lost, which at-most-once delivery allows.
    let _ = timeout(Duration::from_millis(node.timings.close_flush_ms), flushed).await;
    close_links(&node, CloseCode::Closing, "the node is closing");
    stop.send_replace(true);
}

/// The transport's main task. It waits for the stop signal and then lets the connections finish.
async fn wind_down(node: Arc<Node>, mut stopping: watch::Receiver<bool>) {
    // An error means that the handle is gone.
    let _ = stopping.wait_for(|stop| *stop).await;
    let links_gone = async {
        for slot in node.peers() {
            let _ = slot.links().wait_for(Option::is_none).await;
        }
    };
    let _ = timeout(WIND_DOWN, links_gone).await;
    // Report the loss of any link whose tasks are stuck, because nothing else will.
    for slot in node.peers() {
        if let Some(link) = slot.link() {
            slot.lose(&mut slot.lock(), &link, &LossReason::Closing, &node.registry, &node.events);
        }
    }
    node.endpoint.close(VarInt::from_u32(CloseCode::Closing as u32), b"the node is closing");
    if !node.is_dead() {
        let _ = timeout(LINGER, node.endpoint.wait_idle()).await;
    }
    node.registry.clear();
    node.credentials.clear();
    node.groups.clear();
    node.shared.clear();
}

pub(crate) fn quic_config(limits: &crate::config::Limits, timings: &crate::config::Timings) -> quinn::TransportConfig {
    let mut quic = quinn::TransportConfig::default();
    let idle = VarInt::from_u64(timings.idle_timeout_ms).unwrap_or(VarInt::MAX);
    let window = VarInt::from_u64(limits.unread_bytes() as u64).unwrap_or(VarInt::MAX);
    quic.max_concurrent_bidi_streams(limits.bidi_streams().into())
        .max_concurrent_uni_streams(1u32.into())
        .stream_receive_window(limits.stream_window_bytes.into())
        .receive_window(window)
        .send_window(limits.unacknowledged_bytes() as u64)
        .max_idle_timeout(Some(IdleTimeout::from(idle)))
        .keep_alive_interval(Some(Duration::from_millis(timings.keep_alive_ms)))
        .initial_rtt(INITIAL_RTT)
        .datagram_receive_buffer_size(Some(limits.datagram_bytes))
        .datagram_send_buffer_size(limits.datagram_bytes);
    quic
}
