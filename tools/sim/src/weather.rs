//! The simulated network and its faults: latency, loss, arbitrary partitions and stalled servers.
//!
//! Messages can be reordered. A delivered request is handled even if its caller has stopped waiting. Messages are never
//! duplicated, as on the transport's streams; the store does its own retries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use phalanx_store::{Peer, RaftService, RaftTransport, ServerId, SnapshotBody, TransportError};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::chance::Chance;
use crate::plan::Plan;
use crate::servers::name;

/// The normal one-way latency in milliseconds, which is the clock's resolution.
const WAY_MS: RangeInclusive<u64> = 1..=3;
/// Between servers that are far from each other.
const FAR_WAY_MS: RangeInclusive<u64> = 15..=25;
/// The maximum round-trip time between distant servers.
pub const FAR_ROUND_TRIP: Duration = Duration::from_millis(50);
/// A message that takes longer counts as stalled.
const WAY_MAX: Duration = Duration::from_millis(100);

/// The simulated network. Clones share it.
#[derive(Clone)]
pub struct Weather {
    state: Arc<Mutex<State>>,
    released: Arc<Notify>,
}

struct State {
    seed: u64,
    way_ms: RangeInclusive<u64>,
    is_calm: bool,
    /// The request handler of each running server.
    services: BTreeMap<ServerId, Arc<dyn RaftService>>,
    /// The number of messages sent.
    messages: u64,
    /// A random generator for each direction of each link, so that links are independent.
    links: BTreeMap<(ServerId, ServerId), Chance>,
    cut: BTreeSet<(ServerId, ServerId)>,
    still: BTreeSet<ServerId>,
    /// Until when the messages of these machines are held, whatever is healed.
    frozen: BTreeMap<ServerId, Instant>,
    /// How much longer messages of these servers take at most, in milliseconds.
    slow: BTreeMap<ServerId, u64>,
    lost_percent: u64,
}

impl Weather {
    pub fn new(plan: &Plan) -> Weather {
        let state = State {
            seed: plan.seed,
            way_ms: if plan.far { FAR_WAY_MS } else { WAY_MS },
            is_calm: false,
            services: BTreeMap::new(),
            messages: 0,
            links: BTreeMap::new(),
            cut: BTreeSet::new(),
            still: BTreeSet::new(),
            frozen: BTreeMap::new(),
            slow: BTreeMap::new(),
            lost_percent: 0,
        };
        Weather { state: Arc::new(Mutex::new(state)), released: Arc::default() }
    }

    /// Returns the Raft transport for the server `id`.
    pub fn transport(&self, id: ServerId) -> Arc<dyn RaftTransport> {
        Arc::new(Link { id, weather: self.clone() })
    }

    /// In a calm period, every message has the minimum latency. Otherwise latencies are random.
    pub fn set_calm(&self, is_calm: bool) {
        self.state.lock().is_calm = is_calm;
    }

    fn service(&self, id: ServerId) -> Option<Arc<dyn RaftService>> {
        self.state.lock().services.get(&id).cloned()
    }

    /// Returns the number of messages sent, including lost ones.
    pub fn messages(&self) -> u64 {
        self.state.lock().messages
    }

    /// Drops all messages in one direction, including those in flight.
    pub fn cut(&self, from: ServerId, to: ServerId) {
        self.state.lock().cut.insert((from, to));
    }

    /// Cuts all links between the machines on one side and the others.
    pub fn split(&self, all: &[ServerId], is_on_one_side: impl Fn(ServerId) -> bool) {
        for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to))) {
            if is_on_one_side(from) != is_on_one_side(to) {
                self.cut(from, to);
            }
        }
    }

    /// Whether messages travel in both directions between two machines.
    pub fn is_open(&self, a: ServerId, b: ServerId) -> bool {
        let state = self.state.lock();
        [(a, b), (b, a)].iter().all(|way| !state.cut.contains(way) && !state.still.contains(&way.0))
            && state.frozen_until(a, b).is_none()
    }

    pub fn is_lossy(&self) -> bool {
        self.state.lock().lost_percent > 0
    }

    /// Holds all messages from and to a server until [`Weather::clear`], so that it appears frozen.
    pub fn hold(&self, server: ServerId) {
        self.state.lock().still.insert(server);
    }

    /// Holds all messages from and to a machine for `length`. [`Weather::clear`] does not end that.
    pub fn freeze(&self, id: ServerId, length: Duration) {
        let until = Instant::now() + length;
        self.state.lock().frozen.entry(id).and_modify(|end| *end = until.max(*end)).or_insert(until);
    }

    /// Waits until no machine is frozen.
    pub async fn thawed(&self) {
        let end = self.state.lock().frozen.values().copied().max();
        if let Some(end) = end {
            sleep_until(end).await;
        }
    }

    pub fn slow(&self, server: ServerId, ms: u64) {
        self.state.lock().slow.insert(server, ms);
    }

    pub fn lose(&self, percent: u64) {
        self.state.lock().lost_percent = percent;
    }

    /// Heals all faults. Held messages arrive at once.
    pub fn clear(&self) {
        {
            let mut state = self.state.lock();
            state.cut.clear();
            state.still.clear();
            state.slow.clear();
            state.lost_percent = 0;
        }
        self.released.notify_waiters();
    }

    /// Waits for a message's latency. Returns false if it is lost.
    pub async fn travel(&self, from: ServerId, to: ServerId) -> bool {
        let Some(way) = self.state.lock().depart(from, to) else { return false };
        tokio::time::sleep(way).await;
        loop {
            let frozen_until = self.state.lock().frozen_until(from, to);
            if let Some(end) = frozen_until {
                sleep_until(end).await;
                continue;
            }

            // Register before checking, so that a release in between is not missed.
            let released = self.released.notified();
            {
                let state = self.state.lock();
                if !state.still.contains(&from) && !state.still.contains(&to) {
                    return !state.cut.contains(&(from, to));
                }
            }
            released.await;
        }
    }
}

impl State {
    fn frozen_until(&self, a: ServerId, b: ServerId) -> Option<Instant> {
        self.frozen.get(&a).max(self.frozen.get(&b)).copied().filter(|end| *end > Instant::now())
    }

    /// Returns a message's latency, or `None` if it is lost.
    fn depart(&mut self, from: ServerId, to: ServerId) -> Option<Duration> {
        let slower = self.slow.get(&from).max(self.slow.get(&to)).copied().unwrap_or(0);
        self.messages += 1;
        let (seed, least_ms) = (self.seed, *self.way_ms.start());
        let most_ms = if self.is_calm { least_ms } else { *self.way_ms.end() + slower };
        // This key is unique per link, even for the witness, whose ID is slightly above 1 << 32.
        let link = self.links.entry((from, to)).or_insert_with(|| Chance::of(seed, (from << 20) ^ to));
        let is_lost = link.below(100) < self.lost_percent;
        let way = link.ms(least_ms..=most_ms);
        (!is_lost && !self.cut.contains(&(from, to))).then_some(way)
    }
}

type Answer = Result<Bytes, TransportError>;

/// A request and its response in flight. The exchange continues in the background if it is dropped.
struct Exchange {
    way: Option<BoxFuture<'static, Option<Answer>>>,
    /// Dropped when the caller stops waiting.
    _asker: Arc<()>,
}

impl Future for Exchange {
    type Output = Answer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let Some(way) = &mut self.way else { return Poll::Pending };
        let arrived = ready!(way.as_mut().poll(cx));
        self.way = None;
        // A lost message is never reported, so the caller times out.
        arrived.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        // Without a runtime, the simulation is ending.
        if let Some(way) = self.way.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(way);
        }
    }
}

/// One server's connection to the network. Callers apply their own timeouts.
struct Link {
    id: ServerId,
    weather: Weather,
}

impl Link {
    /// Calls `handle` with the peer's service when the request arrives.
    fn exchange<Handling: Future<Output = Result<Bytes, String>> + Send + 'static>(
        &self,
        to: ServerId,
        handle: impl FnOnce(Arc<dyn RaftService>) -> Handling + Send + 'static,
    ) -> Exchange {
        let (weather, from, asker) = (self.weather.clone(), self.id, Arc::new(()));
        let asked = Arc::downgrade(&asker);
        let way = async move {
            let sent = Instant::now();
            if !weather.travel(from, to).await {
                return None;
            }
            // A stalled request that the caller has abandoned arrives together with its stream's reset.
            if sent.elapsed() > WAY_MAX && asked.strong_count() == 0 {
                return None;
            }
            let answer = match weather.service(to) {
                Some(service) => {
                    let handled = handle(service).await;
                    handled.map_err(|reason| TransportError::Lost { peer: name(to), reason })
                }
                None => Err(TransportError::Unreachable { peer: name(to), reason: "it is not running".to_owned() }),
            };
            weather.travel(to, from).await.then_some(answer)
        };
        Exchange { way: Some(Box::pin(way)), _asker: asker }
    }
}

#[async_trait]
impl RaftTransport for Link {
    fn serve(&self, service: Arc<dyn RaftService>) {
        self.weather.state.lock().services.insert(self.id, service);
    }

    fn stop(&self) {
        self.weather.state.lock().services.remove(&self.id);
    }

    async fn call(&self, peer: &Peer, request: Bytes, _: Duration) -> Answer {
        self.exchange(peer.id, |service| async move { service.call(request).await }).await
    }

    async fn send_snapshot(&self, peer: &Peer, header: Bytes, body: SnapshotBody, _: Duration) -> Answer {
        self.exchange(peer.id, |service| async move { service.snapshot(header, body).await }).await
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        let state = self.weather.state.lock();
        let slower = state.slow.get(&self.id).max(state.slow.get(&peer.id)).copied().unwrap_or(0);
        let mean_ms = state.way_ms.start() + state.way_ms.end() + slower;
        state.services.contains_key(&peer.id).then(|| Duration::from_millis(mean_ms))
    }

    /// The peer's machine reports that the process is gone, unless that machine is unreachable.
    async fn is_gone(&self, peer: &Peer) -> bool {
        self.weather.travel(self.id, peer.id).await
            && self.weather.service(peer.id).is_none()
            && self.weather.travel(peer.id, self.id).await
    }
}
