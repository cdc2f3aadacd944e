//! Hosts with real transports on loopback. The node `server` has the store and the coordinator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use phalanx_store::{Consistency, RangeRequest, ReplicatedStore, Store, store_of_one};
use phalanx_test_support::Poller;
use phalanx_transport::{Transport, TransportConfig};
use phalanx_transport_sim::Authority;
use tokio::sync::watch;

use super::hosts::Census;
use crate::clock::SystemClock;
use crate::*;

pub const TIMEOUT: Duration = Duration::from_secs(60);
/// A lease that a busy machine does not lose.
const LONG_LEASE: Duration = Duration::from_secs(30);
/// Some tests leave with a handler that never ends.
const SHORT_GRACE: Duration = Duration::from_secs(5);

pub struct World {
    authority: Authority,
    pub store: ReplicatedStore,
    pub transports: Vec<Transport>,
    pub census: Census,
    pub clock: Arc<ShiftedClock>,
    _dir: tempfile::TempDir,
}

pub struct Node {
    pub host: Host,
    pub actors: Actors,
    pub transport: Transport,
}

/// The machine's clocks, ahead by some seconds.
#[derive(Debug, Default)]
pub struct ShiftedClock {
    pub time_of_day: AtomicU64,
    pub uptime: AtomicU64,
}

impl Clock for ShiftedClock {
    fn now(&self) -> SystemTime {
        SystemClock.now() + Duration::from_secs(self.time_of_day.load(Ordering::SeqCst))
    }

    fn uptime(&self) -> Duration {
        SystemClock.uptime() + Duration::from_secs(self.uptime.load(Ordering::SeqCst))
    }
}

impl World {
    pub async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let store = store_of_one(dir.path()).await.expect("a store");
        let mut world = Self {
            authority: Authority::new("test"),
            store,
            transports: Vec::new(),
            census: Census::default(),
            clock: Arc::default(),
            _dir: dir,
        };

        let access =
            |node: String| async move { if node == "outsider" { Access::Denied } else { Access::Allowed } }.boxed();
        let server = world.transport("server");
        tokio::spawn(Coordinator::serve(&server, Arc::new(world.store.clone()), access).run());
        world
    }

    fn transport(&mut self, name: &str) -> Transport {
        let (identity, roots) = (self.authority.identity(name), vec![self.authority.root()]);
        let config = TransportConfig::new("test", name, 1, ([127, 0, 0, 1], 0).into(), identity, roots);
        let transport = Transport::start(config).expect("a transport");
        self.transports.iter().for_each(|other| transport.set_peer(other.node(), other.local_addr()));
        self.transports.push(transport.clone());
        transport
    }

    pub async fn start(&mut self, name: &str, registrations: Registrations, lease: Duration) -> Node {
        self.start_with(name, registrations, |config| config.lease = lease).await
    }

    async fn start_with(
        &mut self,
        name: &str,
        registrations: Registrations,
        change: impl FnOnce(&mut HostConfig),
    ) -> Node {
        let transport = self.transport(name);
        let actors = Actors::default();
        let leader = watch::channel(Some("server".to_owned())).1;

        let mut config = HostConfig::new(transport.clone(), leader, registrations, actors.clone());
        config.lease = LONG_LEASE;
        config.grace = SHORT_GRACE;
        config.clock = self.clock.clone();
        config.is_server = Arc::new(|node| node == "server");
        change(&mut config);
        Node { host: Host::start(config).await.expect("a host"), actors, transport }
    }

    /// Starts a node, and waits for its session.
    pub async fn node(&mut self, name: &str, register: impl FnOnce(&mut Registrations)) -> Node {
        self.node_with(name, register, |_| ()).await
    }

    pub async fn node_with(
        &mut self,
        name: &str,
        register: impl FnOnce(&mut Registrations),
        change: impl FnOnce(&mut HostConfig),
    ) -> Node {
        let mut registrations = Registrations::default();
        register(&mut registrations);

        let node = self.start_with(name, registrations, change).await;
        assert!(node.host.ready().await);
        node
    }

    pub async fn caller(&mut self, name: &str) -> Node {
        self.start(name, Registrations::default(), LONG_LEASE).await
    }

    pub fn inspector(&self) -> Inspector {
        Inspector::new(self.transports[0].clone(), Arc::new(self.store.clone()))
    }

    /// Returns how many keys the store has below `/phalanx/actors/<folder>/`.
    pub fn stored(&self, folder: &str) -> usize {
        let range = RangeRequest::prefix(&format!("{}{folder}/", records::PREFIX));
        self.store.range(range, Consistency::Local).now_or_never().expect("a local read").expect("read").count
    }

    pub async fn end(self) {
        assert_eq!(*self.census.doubled.lock(), Vec::<String>::new(), "keys that had two live instances");
        self.transports.iter().for_each(Transport::abort);
        self.store.shutdown().await;
    }
}

impl Node {
    /// Hands the node's actors over, and stops it.
    pub async fn leave(self) {
        self.host.drain().await;
        self.host.stop().await;
    }

    /// Ends the node like a crash.
    pub fn kill(self) {
        self.transport.abort();
    }

    /// Returns how many calls the node has not answered.
    pub fn unanswered(&self) -> u64 {
        self.host.report().actors.iter().map(|actor| actor.unanswered).sum()
    }
}

#[track_caller]
pub fn until(check: impl FnMut() -> bool) -> impl Future<Output = ()> {
    Poller::new(TIMEOUT, 2).until("the condition", check)
}
