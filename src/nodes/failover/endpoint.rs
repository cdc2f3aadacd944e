//! The driver of the lease protocol. Runs both pure cores (`lease`, `renewal`) on the transport's own thread, where no
//! busy actor can delay them.
//!
//! ```text
//!   every node                                        the leader
//!   Renewal ── Renew ─────────────────────────────▶ LeaseTable ──▶ NodeEvent::Lost / Back
//!      ▲  └─▶ LeaseStatus (leader, fenced)               │ Probe
//!      └────── Grant, Leader ─────────────────────────┘  ▼
//!   prober ── Ping ──▶ suspect                        three peers, and itself
//! ```
//! A lease is only as good as the server that grants it. Nodes therefore accept news of the leader only from servers,
//! and a leader grants leases only while the store confirms, at that moment and on this thread, that its quorum
//! responds. No actor sits in between, so a slow disk cannot delay the check. The lease that a leader grants to its own
//! node counts from the quorum's last response. If the servers are so far apart that this response is older than the
//! leader's own lease, it still tracks the nodes, but its grants extend no lease.
//!
//! A node that cannot reach the leader renews through a server that can. Without a leader, a majority of servers
//! extends the lease (`promises`).
//!
//! In a large cluster, agents without fenced pods renew rarely, and watch each other instead (`resting`).
//!
//! A new leader announces itself to every peer at once and restarts every lease. A node that does not renew with it
//! becomes suspect in the usual way.
//!
//! Must never block: handlers run inline on the transport's thread. `phalanx-member` starts one endpoint per member.

mod grants;
mod leading;
mod promises;
mod receiving;
mod resting;
mod returns;

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_api::failover::HEARTBEATS_PER_SECOND_DEFAULT;
use phalanx_transport::{PeerEvent, Transport};
use tokio::sync::{Notify, broadcast, mpsc, watch};
use tokio::time::Instant;

use super::lease::{LeaseEvent, LeaseState, LeaseTable, LeaseTimes, Millis, next_tick_ms};
use super::neighbors::Neighbors;
use super::promise::{Promises, Rounds};
use super::renewal::{Renewal, RenewalAction, RenewalEvent};
use super::rest::Pace;
use super::sleep::Sleep;
use super::timeout::TimeoutRange;
use super::wire::{LEASE_PATH, LeaseDatagram, RestDatagram};
use phalanx_store::ElectionTimings;

/// The capacity of the event queue to the control plane. An event that does not fit is logged, and is reported again
/// after the next leader change.
const NODE_EVENTS_MAX: usize = 16_384;
/// The maximum number of unanswered pings. Beyond it, a prober reports the suspect as unreachable.
const PINGS_MAX: usize = 4_096;
/// How long a prober waits for an answer. The leader has its own timeout for each node.
const PING_MS: Millis = 1_000;
/// How often the leader updates round trips and the number of voters in its table, unless nodes renew less often.
const TUNE_EVERY_MS: Millis = 500;

/// The leader's quorum lease, in milliseconds. A server counts as leader only while its quorum has acknowledged a
/// message sent within this time, and no other server is elected within this time of such an acknowledgment.
fn leader_silence_ms() -> Millis {
    ElectionTimings::default().max_ms
}

/// A node's view of its own lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The leader's node and Raft term.
    pub leader: Option<(String, u64)>,
    /// The lease is not held, so exclusive pods must not run here. In a large cluster, that is the normal state of an
    /// agent without such pods.
    pub fenced: bool,
    /// How often the lease has lapsed. Lets a slow observer notice a lapse that is already over.
    pub lapses: u64,
}

impl Default for LeaseStatus {
    fn default() -> Self {
        Self { leader: None, fenced: true, lapses: 0 }
    }
}

/// A change in a node's state, reported to the leader's control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// The node's lease is over: the pods that were fenced by it have stopped.
    Lost {
        /// The node's name.
        node: String,
        /// The node's incarnation.
        incarnation: u64,
        /// How long it had been silent, in milliseconds.
        silent_ms: Millis,
    },
    /// A new or returning node renews its lease.
    Back {
        /// The node's name.
        node: String,
        /// The node's incarnation.
        incarnation: u64,
    },
    /// The node is shutting down gracefully and leaves its containers running. `Lost` or `Back` follows.
    Leaving {
        /// The node's name.
        node: String,
    },
    /// The node is silent, but may be alive. `Lost` or `Back` follows.
    Away {
        /// The node's name.
        node: String,
    },
}

/// The lease as the leader sees it, for status displays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// The node's name.
    pub node: String,
    /// Held, suspect or lost.
    pub state: LeaseState,
    /// Milliseconds since its last renewal.
    pub age_ms: Millis,
    /// The silence after which it is suspect, in milliseconds.
    pub timeout_ms: Millis,
}

/// One member's end of the lease protocol. Cheap to clone.
#[derive(Clone)]
pub struct LeaseEndpoint(Arc<Shared>);

struct Shared {
    transport: Transport,
    times: LeaseTimes,
    servers: watch::Receiver<Vec<String>>,
    /// Queries the store for the quorum's last response. `None` on agents.
    heard: Option<Heard>,
    epoch: Instant,
    sleep: Sleep,
    status: watch::Sender<LeaseStatus>,
    in_touch: watch::Sender<bool>,
    keeper: Mutex<Option<Keeper>>,
    range_probe: OnceLock<RangeProbe>,
    /// See [`LeaseEndpoint::node_fell_silent`].
    fell_silent: Notify,
    /// See [`LeaseEndpoint::node_became_overdue`].
    became_overdue: Notify,
    /// Wakes the renewal task, because its next tick may be due sooner.
    rescheduled: Arc<Notify>,
    /// Closed when the renewal task has ended.
    renewing: watch::Receiver<()>,
    state: Mutex<State>,
}

/// The callback that publishes the lease's deadline to shims, which enforce it even if this process is frozen.
struct Keeper {
    on_deadline: Box<dyn Fn(Millis, bool) + Send>,
    /// The last deadline that was published, on the core's clock.
    last_notified: Option<(Millis, bool)>,
}

struct State {
    renewal: Renewal,
    neighbors: Neighbors,
    heartbeats_per_second: u32,
    /// The leader according to this server's own Raft. `None` on agents.
    known: Option<(String, u64)>,
    leading: Option<Leading>,
    /// Whether the quorum follows this server, so that no other can be leading. Without it, no lease is granted and no
    /// node is declared lost.
    quorum: bool,
    pings: HashMap<u64, Ping>,
    next_ping: u64,
    /// Nodes that are expected back: the incarnation that ended (0 if unknown), and the deadline for the next one.
    /// Followers keep this too, in case they become leader.
    leaving: HashMap<String, (u64, Millis)>,
    /// When this node last announced its graceful shutdown.
    leaving_announced_at: Option<Millis>,
    /// The newest term in which this server led.
    led: Option<u64>,
    /// What this server has promised.
    promises: Promises,
    /// This node's requests for promises.
    requests: Rounds,
    /// Until this time, the node requests promises that outlast a restart, because the only server has announced one.
    server_restarts_until: Millis,
    /// The configured timeouts: the cluster's, and those of nodes that have their own.
    ranges: (Option<TimeoutRange>, HashMap<String, TimeoutRange>),
    next_tune: Millis,
    /// Whether the current lapse of the lease was logged, so that its end is logged too.
    has_warned: bool,
}

struct Leading {
    term: u64,
    table: LeaseTable,
    events: mpsc::Sender<NodeEvent>,
    /// How many of the events were losses.
    losses: u64,
    /// The servers that have confirmed this leader since it asked.
    followers: Vec<String>,
}

struct Ping {
    node: String,
    /// The node that requested the ping; this node itself if it leads.
    asked_by: String,
    sent: Millis,
}

/// Finds out, within about a second, whether a kernel answers at an address. Runs on the transport's thread.
pub type RangeProbe = fn(SocketAddr) -> Pin<Box<dyn Future<Output = bool> + Send>>;

/// Returns the age of the last message that this server's quorum acknowledged, or `None` if the server does not lead or
/// the message is too old. Called on the transport's thread for each renewal that a server receives.
pub type Heard = Arc<dyn Fn() -> Option<Duration> + Send + Sync>;

impl LeaseEndpoint {
    /// Starts renewing on the transport's thread. `servers` are the nodes that know the leader: servers and witnesses.
    /// A server's grants depend on `heard`, which is polled here because a slow disk could delay a notification from an
    /// actor.
    pub fn start(
        transport: Transport,
        times: LeaseTimes,
        servers: watch::Receiver<Vec<String>>,
        heard: Option<Heard>,
    ) -> Self {
        // Covers the moment until a server that has run before calls `restarted`.
        let mut promises = Promises::default();
        promises.assume(times.ttl_ms);
        let (is_renewing, renewing) = watch::channel(());

        let mut renewal = Renewal::new(times.clone(), 0);
        let mut spread = DefaultHasher::new();
        transport.node().hash(&mut spread);
        renewal.set_spread(spread.finish());

        let shared = Arc::new(Shared {
            times: times.clone(),
            servers,
            heard,
            epoch: Instant::now(),
            sleep: Sleep::begin(),
            status: watch::Sender::default(),
            in_touch: watch::Sender::default(),
            keeper: Mutex::default(),
            range_probe: OnceLock::new(),
            fell_silent: Notify::new(),
            became_overdue: Notify::new(),
            rescheduled: Arc::default(),
            renewing,
            state: Mutex::new(State {
                renewal,
                neighbors: Neighbors::new(transport.node(), times),
                heartbeats_per_second: HEARTBEATS_PER_SECOND_DEFAULT,
                known: None,
                leading: None,
                quorum: true,
                pings: HashMap::new(),
                next_ping: 0,
                leaving: HashMap::new(),
                leaving_announced_at: None,
                led: None,
                promises,
                requests: Rounds::default(),
                server_restarts_until: 0,
                ranges: Default::default(),
                next_tune: 0,
                has_warned: false,
            }),
            transport,
        });
        // Thousands of nodes may start before there is a leader.
        if shared.transport.has_quiet_peers() && shared.may_rest() {
            shared.state.lock().renewal.set_pace(Some(Pace::assumed(&shared.times)), 0);
        }

        // Weak, so that the transport's handler does not keep the transport alive.
        let weak = Arc::downgrade(&shared);
        shared.transport.serve_datagram(LEASE_PATH, move |peer, body| {
            let Some(shared) = weak.upgrade() else { return };
            if let Some(datagram) = LeaseDatagram::decode(&body) {
                shared.take(&peer, datagram);
            } else if let Some(datagram) = RestDatagram::decode(&body) {
                shared.take_rest(&peer, datagram);
            }
        });
        let (weak, events) = (Arc::downgrade(&shared), shared.transport.events());
        let rescheduled = shared.rescheduled.clone();
        shared.transport.spawn(async move {
            let _is_renewing = is_renewing;
            let mut next_tick = Instant::now();
            let mut events = Some(events);
            loop {
                tokio::select! {
                    () = tokio::time::sleep_until(next_tick) => {
                        let Some(shared) = weak.upgrade() else { return };
                        shared.tick(millis(next_tick.elapsed()));
                        next_tick = shared.next_tick();
                    }
                    () = rescheduled.notified() => next_tick = next_tick.min(Instant::now()),
                    event = next(&mut events) => {
                        let Some(shared) = weak.upgrade() else { return };
                        match event {
                            PeerEvent::Down { node, .. } => {
                                shared.lease(LeaseEvent::LinkClosed { node: node.to_string() });
                            }
                            PeerEvent::Up { node, .. } => shared.connected(&node),
                            _ => {}
                        }
                    }
                }
            }
        });
        LeaseEndpoint(shared)
    }

    /// The state of this node's lease, and the leader that grants it.
    pub fn status(&self) -> watch::Receiver<LeaseStatus> {
        self.0.status.subscribe()
    }

    /// Resolves when the renewal task has ended, because it panicked or because the transport's thread has ended. The
    /// lease then expires.
    pub async fn ended(&self) {
        let _ = self.0.renewing.clone().changed().await;
    }

    /// Registers `on_deadline`, which receives every new deadline of this node's lease, always before the status shows
    /// the lease as held again. The deadline is in milliseconds of `CLOCK_BOOTTIME`, or of `CLOCK_MONOTONIC` if the
    /// flag is `true`. `on_deadline` runs on the transport's thread and must not block.
    pub fn keep(&self, on_deadline: impl Fn(Millis, bool) + Send + 'static) {
        *self.0.keeper.lock() = Some(Keeper { on_deadline: Box::new(on_deadline), last_notified: None });
        self.0.notify_keeper();
    }

    /// The remaining time of this node's lease in milliseconds; 0 after it has lapsed and before the first grant. Uses
    /// the runtime's clock, which may be virtual, whereas [`LeaseEndpoint::keep`] uses the machine's.
    pub fn left_ms(&self) -> Millis {
        let until = self.0.state.lock().renewal.held_until();
        until.map_or(0, |until| until.saturating_sub(self.0.lease_time()))
    }

    /// How long this node has had neither its lease nor an answer from a leader, in milliseconds; 0 while it has one.
    /// Before the first grant, counts from the start.
    pub fn lapsed_ms(&self) -> Millis {
        // Called for every client request, so avoid contending with the transport's thread.
        if !self.0.status.borrow().fenced || *self.0.in_touch.borrow() {
            return 0;
        }
        let now = self.0.lease_time();
        let state = self.0.state.lock();
        now.saturating_sub(state.renewal.held_until().max(state.renewal.answered_until()).unwrap_or(0))
    }

    /// Sets whether all servers are suspended together with this machine. If so, the lease does not lapse during a
    /// suspend, because no server can reassign this node's pods.
    pub fn share_sleep(&self, is_shared: bool) {
        self.0.sleep.share(is_shared);
    }

    /// Sets whether exclusive pods are assigned to this node. If so, the lease is renewed more often, so that they
    /// survive a leader change.
    pub fn need(&self, is_needed: bool) {
        let mut state = self.0.state.lock();
        if is_needed && state.renewal.rests() {
            self.0.rescheduled.notify_one();
        }
        state.renewal.need(is_needed);
    }

    /// Subscribes to whether a leader with a quorum answers this node. Over long distances that can be so without a
    /// lease.
    pub fn in_touch(&self) -> watch::Receiver<bool> {
        self.0.in_touch.subscribe()
    }

    /// Whether this node has pods that cannot run, because its leader is too far from its quorum to grant leases.
    pub fn is_denied(&self) -> bool {
        self.0.state.lock().renewal.is_denied(self.0.lease_time())
    }

    /// Whether this node has lost contact with the leader, or has pods that cannot run because its lease has lapsed.
    pub fn is_cut_off(&self) -> bool {
        self.0.state.lock().renewal.is_cut_off(self.0.lease_time())
    }

    /// Starts leading in this Raft term, and grants a lease to each of `nodes` (name, incarnation). `lost` names the
    /// nodes that an earlier leader has declared lost; pass those that it found away to [`LeaseEndpoint::await_away`]
    /// first. The returned channel closes on the next call of this method or of [`LeaseEndpoint::step_down`].
    pub fn lead(
        &self,
        term: u64,
        nodes: impl IntoIterator<Item = (String, u64)>,
        lost: &[String],
    ) -> mpsc::Receiver<NodeEvent> {
        let (events, receiver) = mpsc::channel(NODE_EVENTS_MAX);
        let me = self.0.transport.node().to_string();
        let mut table = LeaseTable::new(&me, self.0.times.clone(), nodes, self.0.now());
        table.set_voters(self.0.servers.borrow().len());
        {
            let mut state = self.0.state.lock();
            state.next_tune = 0;
            table.set_heartbeat_rate(state.heartbeats_per_second);
            // Only if there was no leader in between, which might have just granted that node a lease.
            if let Some((leader, _)) = state.known.as_ref().filter(|(leader, led)| *leader != me && led + 1 == term) {
                table.deposed(leader, leader_silence_ms());
            }
            for node in lost {
                table.mark_lost(node);
            }
            let now = self.0.now();
            state.leaving.retain(|_, (_, until)| *until > now);
            for (node, (incarnation, until)) in &state.leaving {
                table.await_return(node, *incarnation, *until);
                // The queue is new, so report again the nodes that are already back.
                if *incarnation > 0 {
                    let _ = events.try_send(NodeEvent::Leaving { node: node.clone() });
                }
            }
            // This node has had no lease since it started, not even from itself, so no server has led.
            if state.renewal.first_answered().is_none() {
                table.await_restart(&mut state.leaving, now);
            }
            state.known = Some((me.clone(), term));
            state.led = Some(term);
            state.leading = Some(Leading { term, table, events, losses: 0, followers: Vec::new() });
        }
        self.0.fell_silent.notify_one();
        // Announce the new leader now, instead of waiting for each node's next renewal.
        for peer in self.0.transport.peers() {
            self.0.send(&peer.node, &LeaseDatagram::Leader { leader: me.clone(), term });
        }
        self.0.renewal(RenewalEvent::Leader { leader: me, term, begins: true });
        receiver
    }

    /// Returns the callback that a leader must run right before it transfers leadership. The callback shortens this
    /// node's own lease, so that the successor, which skips the election timeout, need not wait for the whole lease.
    pub fn giving_up(&self) -> Box<dyn Fn() + Send + Sync> {
        // Weak, because the caller may be the store that this endpoint queries for its quorum.
        let weak = Arc::downgrade(&self.0);
        Box::new(move || {
            if let Some(shared) = weak.upgrade() {
                shared.ask_quorum();
                // Even if this leader has granted nothing yet: its predecessor's grant may be too recent.
                shared.renewal(RenewalEvent::Deposed { silent_ms: leader_silence_ms() });
            }
        })
    }

    /// Stops leading.
    pub fn step_down(&self) {
        let led = self.0.state.lock().leading.take();
        if led.is_some() {
            self.0.renewal(RenewalEvent::Deposed { silent_ms: leader_silence_ms() });
        }
    }

    /// Reports whether the leader's quorum responds. Without a quorum the leader grants no lease, not even its own.
    pub fn quorum(&self, heard: bool) {
        if self.0.heard.is_some() {
            // The caller may have been paused since it checked.
            self.0.ask_quorum();
        } else {
            self.0.quorum(heard);
        }
    }

    /// Reports the leader according to this server's Raft. That may be this server, which still grants nothing until
    /// [`LeaseEndpoint::lead`] is called.
    pub fn follow(&self, leader: &str, term: u64) {
        if leader == &**self.0.transport.node() {
            return;
        }
        {
            let mut state = self.0.state.lock();
            state.known = Some((leader.to_owned(), term));
            // A node that was silent here may have reached the new leader.
            state.leaving.retain(|_, (boot, _)| *boot > 0);
        }
        self.0.renewal(RenewalEvent::Leader { leader: leader.to_owned(), term, begins: false });
    }

    /// All leases, on the leader; empty elsewhere.
    pub fn leases(&self) -> Vec<LeaseView> {
        let now = self.0.now();
        let state = self.0.state.lock();
        let Some(leading) = &state.leading else { return Vec::new() };
        let view = |(node, state, age_ms): (&str, _, _)| {
            let (timeout_ms, is_away) = leading.table.timeout(node, now).unwrap_or_default();
            // A probe alone is routine and has no consequences.
            let state = match state {
                LeaseState::Lost => LeaseState::Lost,
                _ if is_away => LeaseState::Suspect,
                _ => LeaseState::Held,
            };
            LeaseView { node: node.to_owned(), state, age_ms, timeout_ms }
        };
        leading.table.iter(now).map(view).collect()
    }

    /// The number of [`NodeEvent::Lost`] events sent since the last [`LeaseEndpoint::lead`]. The control plane may not
    /// have processed all of them yet.
    pub fn losses(&self) -> u64 {
        self.0.state.lock().leading.as_ref().map_or(0, |leading| leading.losses)
    }

    /// Sets the range of every node's timeout, and of those nodes that have their own.
    pub fn set_timeouts(&self, cluster: TimeoutRange, nodes: HashMap<String, TimeoutRange>) {
        let mut state = self.0.state.lock();
        (state.ranges, state.next_tune) = ((Some(cluster), nodes), 0);
    }

    /// Reports proof that nothing runs on a node that is away. This shortens neither its timeout nor its lease.
    pub fn proven_dead(&self, node: &str) {
        self.0.lease(LeaseEvent::Dead { node: node.to_owned() });
    }

    /// Forgets a node that has been removed from the cluster.
    pub fn forget(&self, node: &str) {
        self.0.lease(LeaseEvent::Removed { node: node.to_owned() });
    }
}

async fn next(events: &mut Option<broadcast::Receiver<PeerEvent>>) -> PeerEvent {
    loop {
        let Some(receiver) = events else { return std::future::pending().await };
        match receiver.recv().await {
            Ok(event) => return event,
            // A missed hint is harmless: the missing renewals reveal the failure.
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            Err(broadcast::error::RecvError::Closed) => *events = None,
        }
    }
}

fn millis(duration: Duration) -> Millis {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Shared {
    fn now(&self) -> Millis {
        millis(self.epoch.elapsed())
    }

    fn send(&self, node: &str, datagram: &LeaseDatagram) {
        if let Err(error) = self.transport.datagram(node, LEASE_PATH, datagram.encode()) {
            // Any datagram may be lost, and the cores allow for that.
            tracing::trace!(node, %error, "lease datagram not sent");
        }
    }

    fn send_to_servers(&self, datagram: &LeaseDatagram) {
        let servers = self.servers.borrow().clone();
        servers.iter().for_each(|server| self.send(server, datagram));
    }

    fn follows(&self, node: &str) -> bool {
        self.state.lock().renewal.leader() == Some(node)
    }

    fn is_server(&self, node: &str) -> bool {
        self.servers.borrow().iter().any(|server| server == node)
    }

    fn quorum(&self, heard: bool) {
        let before = {
            let mut state = self.state.lock();
            // The flag is meaningless on a server that does not lead.
            if state.leading.is_none() {
                state.quorum = true;
                return;
            }
            std::mem::replace(&mut state.quorum, heard)
        };
        match (before, heard) {
            (true, false) => self.renewal(RenewalEvent::Deposed { silent_ms: leader_silence_ms() }),
            (false, true) => self.lease(LeaseEvent::Resumed),
            _ => {}
        }
    }

    /// The age of the quorum's last response, if this server can rely on it.
    fn heard_ago(&self) -> Option<Duration> {
        let heard = self.heard.as_ref()?;
        let ago = heard()?;
        // After a suspend the response looks recent on this clock, although another server may lead by now.
        (!self.sleep.has_woken_within(leader_silence_ms())).then_some(ago)
    }

    /// Whether this server may grant the requests that it has received so far. Without a store to query, returns the
    /// last reported value.
    fn ask_quorum(&self) -> bool {
        if self.heard.is_none() {
            return true;
        }
        let is_heard = self.heard_ago().is_some();
        self.quorum(is_heard);
        is_heard
    }

    /// Handles a grant of this node's lease. A leader's grant to itself counts only from its quorum's last response,
    /// because the leader may be partitioned and then freeze before it notices.
    fn granted(&self, leader: String, term: u64, seq: u64) {
        // Read the clock first: a pause in between then makes the response look older, not newer.
        let now = self.lease_time();
        let is_own = self.state.lock().led.is_some_and(|led| term <= led);
        let mut heard = None;
        if is_own && self.heard.is_some() {
            let Some(ago) = self.heard_ago() else { return };
            heard = Some(now.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)));
        }
        self.renewal(RenewalEvent::Granted { leader, term, seq, heard });
    }

    /// `late_ms` is how long ago this tick was due.
    fn tick(&self, late_ms: Millis) {
        self.ask_quorum();
        self.watch(late_ms);
        self.renewal(RenewalEvent::Tick);
        self.observe_servers();
        self.ask_for_promises();
        self.tune();
        self.tick_table(late_ms);
        let now = self.now();
        let leaving_announced_at = self.state.lock().leaving_announced_at;
        if leaving_announced_at.is_some_and(|at| now.saturating_sub(at) >= self.times.renew_ms) {
            self.announce_leaving();
        }
        let late: Vec<Ping> = {
            let mut state = self.state.lock();
            state.pings.extract_if(|_, ping| now.saturating_sub(ping.sent) >= PING_MS).map(|(_, ping)| ping).collect()
        };
        for ping in late {
            self.report(ping, false);
        }
    }

    /// The earliest deadline of both cores, so that an idle node rarely wakes up.
    ///
    /// Events that arrive meanwhile are handled at once and do not move the deadline: the end of a shortened lease, a
    /// probe's timeout and a new leader's first suspect all come after the longest sleep. Only a leader whose quorum
    /// responds late may renew its own lease slightly later than it could.
    fn next_tick(&self) -> Instant {
        let (now, lease_time) = (self.now(), self.lease_time());
        let state = self.state.lock();
        let mut rest_ms = state.renewal.rest_ms(lease_time);
        rest_ms = rest_ms.min(state.neighbors.rest_ms(now).unwrap_or(Millis::MAX));
        if let Some(leading) = &state.leading {
            rest_ms = rest_ms.min(leading.table.rest_ms(now));
        }
        if !state.quorum || state.leaving_announced_at.is_some() || !state.pings.is_empty() {
            rest_ms = rest_ms.min(next_tick_ms(now));
        }
        // Computed from the epoch, so that the tick is not early by a fraction of a millisecond. Always later than now.
        self.epoch + Duration::from_millis(now + rest_ms.max(1))
    }

    /// The clock of this node's lease. It keeps running while the machine is suspended and the servers are not. The
    /// clock of the leader's table stops instead, because a suspended leader receives no renewals.
    fn lease_time(&self) -> Millis {
        self.now().saturating_add(self.sleep.slept_ms())
    }

    fn notify_keeper(&self) {
        let mut keeper = self.keeper.lock();
        let Some(Keeper { on_deadline, last_notified }) = &mut *keeper else { return };
        // In this order, a suspend in between makes the deadline earlier, not later.
        let ((clock_ms, stands_still), now) = (self.sleep.clock(), self.lease_time());
        let Some(until) = self.state.lock().renewal.held_until() else { return };
        if *last_notified != Some((until, stands_still)) {
            *last_notified = Some((until, stands_still));
            on_deadline(clock_ms.saturating_add(until.saturating_sub(now)), stands_still);
        }
    }

    /// Feeds an event to the node's core and performs the resulting actions.
    fn renewal(&self, event: RenewalEvent) {
        let now = self.lease_time();
        let actions = {
            let mut state = self.state.lock();
            let actions = state.renewal.on_event(event, now);
            let in_touch = state.renewal.is_in_touch(now);
            self.in_touch.send_if_modified(|known| std::mem::replace(known, in_touch) != in_touch);
            actions
        };
        self.notify_keeper();
        for action in actions {
            match action {
                RenewalAction::Renew { to, seq } => self.send(&to, &LeaseDatagram::Renew { seq }),
                RenewalAction::RenewAll { seq } => self.renew_with_all(seq),
                RenewalAction::Fence => {
                    if self.state.lock().renewal.is_cut_off(now) {
                        tracing::warn!("the lease has lapsed: this node may be declared lost");
                        self.state.lock().has_warned = true;
                    }
                    self.status.send_modify(|status| {
                        status.fenced = true;
                        status.lapses += 1;
                    });
                }
                RenewalAction::Unfence => {
                    self.status.send_modify(|status| status.fenced = false);
                    if std::mem::take(&mut self.state.lock().has_warned) {
                        tracing::info!("this node holds its lease again");
                    }
                }
                RenewalAction::Follow { leader, term } => {
                    let before = self.status.borrow().leader.clone();
                    if let Some((before, _)) = before.filter(|(before, _)| *before != leader) {
                        self.check_connection(&before);
                    }
                    // Two threads may get here in either order.
                    self.status.send_if_modified(|status| {
                        let newer = status.leader.as_ref().is_none_or(|(_, known)| *known < term);
                        if newer {
                            status.leader = Some((leader, term));
                        }
                        newer
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
