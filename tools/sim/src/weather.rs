//! The network between simulated servers, and what is wrong with it: ways that take their time and lose messages, cuts of any shape, and servers that
//! stand still for the others.
//!
//! Messages of one server overtake each other. What has arrived is handled, whether or not anybody waits for the answer until then. Nothing arrives
//! twice: nor does it on the transport's streams, and the store itself repeats what it got no answer to.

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
use tokio::time::Instant;

use crate::chance::Chance;
use crate::plan::Plan;
use crate::servers::name;

/// What a message takes on a good day, in milliseconds: the clock goes on by no less than one.
const WAY_MS: RangeInclusive<u64> = 1..=3;
/// Between servers that are far from each other.
const FAR_WAY_MS: RangeInclusive<u64> = 15..=25;
/// There and back at most, where they are.
pub const FAR_ROUND_TRIP: Duration = Duration::from_millis(50);
/// What takes longer was held back.
const WAY_MAX: Duration = Duration::from_millis(100);

/// Clones are the same network.
#[derive(Clone)]
pub struct Weather {
    state: Arc<Mutex<State>>,
    released: Arc<Notify>,
}

struct State {
    seed: u64,
    way_ms: RangeInclusive<u64>,
    is_calm: bool,
    /// What answers on each server that runs.
    services: BTreeMap<ServerId, Arc<dyn RaftService>>,
    /// How many there were.
    messages: u64,
    /// One for each direction of each link, so that what happens on one does not depend on the others.
    links: BTreeMap<(ServerId, ServerId), Chance>,
    cut: BTreeSet<(ServerId, ServerId)>,
    still: BTreeSet<ServerId>,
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
            slow: BTreeMap::new(),
            lost_percent: 0,
        };
        Weather { state: Arc::new(Mutex::new(state)), released: Arc::default() }
    }

    /// What the server `id` is started with.
    pub fn transport(&self, id: ServerId) -> Arc<dyn RaftTransport> {
        Arc::new(Link { id, weather: self.clone() })
    }

    /// From now on all messages take the same time, the shortest, or each its own again.
    pub fn set_calm(&self, is_calm: bool) {
        self.state.lock().is_calm = is_calm;
    }

    fn service(&self, id: ServerId) -> Option<Arc<dyn RaftService>> {
        self.state.lock().services.get(&id).cloned()
    }

    /// How many were sent until now, whether or not they arrived.
    pub fn messages(&self) -> u64 {
        self.state.lock().messages
    }

    /// Loses everything from the one to the other, also what is under way.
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
    }

    pub fn is_lossy(&self) -> bool {
        self.state.lock().lost_percent > 0
    }

    /// Keeps everything from and to a server back until [`Weather::clear`]: to the others it stands still.
    pub fn hold(&self, server: ServerId) {
        self.state.lock().still.insert(server);
    }

    pub fn slow(&self, server: ServerId, ms: u64) {
        self.state.lock().slow.insert(server, ms);
    }

    pub fn lose(&self, percent: u64) {
        self.state.lock().lost_percent = percent;
    }

    /// Ends all of it. What was kept back arrives at once.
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

    /// Takes as long as a message does. False if it is lost.
    pub async fn travel(&self, from: ServerId, to: ServerId) -> bool {
        let Some(way) = self.state.lock().depart(from, to) else { return false };
        tokio::time::sleep(way).await;
        loop {
            // Registered before looking, so that a release in between is not missed.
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
    /// How long a message will take, if it arrives.
    fn depart(&mut self, from: ServerId, to: ServerId) -> Option<Duration> {
        let slower = self.slow.get(&from).max(self.slow.get(&to)).copied().unwrap_or(0);
        self.messages += 1;
        let (seed, least_ms) = (self.seed, *self.way_ms.start());
        let most_ms = if self.is_calm { least_ms } else { *self.way_ms.end() + slower };
        // Another part for each, with a witness, too, whose number is a little above 1 << 32.
        let link = self.links.entry((from, to)).or_insert_with(|| Chance::of(seed, (from << 20) ^ to));
        let is_lost = link.below(100) < self.lost_percent;
        let way = link.ms(least_ms..=most_ms);
        (!is_lost && !self.cut.contains(&(from, to))).then_some(way)
    }
}

type Answer = Result<Bytes, TransportError>;

/// A request and its answer on their way. They go on by themselves when nobody waits for them any more.
struct Exchange {
    way: Option<BoxFuture<'static, Option<Answer>>>,
    /// Gone with whoever waits.
    _asker: Arc<()>,
}

impl Future for Exchange {
    type Output = Answer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let Some(way) = &mut self.way else { return Poll::Pending };
        let arrived = ready!(way.as_mut().poll(cx));
        self.way = None;
        // Nobody says that a message is lost.
        arrived.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        // Without a runtime the whole simulation ends.
        if let Some(way) = self.way.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(way);
        }
    }
}

/// One server's side of the network. Whoever asks has a deadline of its own.
struct Link {
    id: ServerId,
    weather: Weather,
}

impl Link {
    /// Has `handle` done with the other's service once the request is there.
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
            // What was held back comes together with the end of its stream.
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

    /// Its machine says so, unless that stands still.
    async fn is_gone(&self, peer: &Peer) -> bool {
        self.weather.travel(self.id, peer.id).await
            && self.weather.service(peer.id).is_none()
            && self.weather.travel(peer.id, self.id).await
    }
}
