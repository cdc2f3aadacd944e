//! Leases on the wire: drives both pure cores (`lease`, `renewal`) on the transport's own thread, where no busy actor can
//! delay them.
//!
//! ```text
//!   every node                                        the leader
//!   Renewal ── Renew ─────────────────────────────▶ LeaseTable ──▶ NodeEvent::Lost / Back
//!      ▲  └─▶ LeaseStatus (leader, fenced)               │ Probe
//!      └────── Grant, Leader ─────────────────────────┘  ▼
//!   prober ── Ping ──▶ suspect                        three peers, and itself
//! ```
//! A lease is worth as much as the server that grants it. So nodes believe only servers about who leads, and a leader grants leases only while the
//! store says, at that moment and on this thread, that its quorum answers. There is no actor in between that a slow disk could hold up. What it
//! grants to its own node counts from that answer.
//!
//! A node that does not reach the leader, but servers that do, has its lease through them. Where there is no leader, a majority of servers extends it
//! (`promises`).
//!
//! A new leader tells every peer at once and grants every lease anew. A node that does not renew with it becomes a suspect like any other.
//!
//! Must never block: handlers run inline on the transport's thread. Started once a member by `cluster`.

mod leading;
mod promises;
mod returns;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_transport::{Peer, PeerEvent, Transport};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;

use super::lease::{LeaseEvent, LeaseState, LeaseTable, LeaseTimes, Millis, next_tick_ms};
use super::promise::{Promises, Rounds};
use super::renewal::{Renewal, RenewalAction, RenewalEvent};
use super::sleep::Sleep;
use super::timeout::TimeoutRange;
use super::wire::{LEASE_PATH, LeaseDatagram};
use phalanx_store::ElectionTimings;

/// Events of nodes that wait for the control plane. A cluster that loses more nodes at once than this has other troubles;
/// what does not fit is told again with the next change of leadership, and logged.
const NODE_EVENTS_MAX: usize = 16_384;
/// Pings that wait for their answer. A prober that has more refuses (the suspect counts as not reached by it).
const PINGS_MAX: usize = 4_096;
/// How long a prober waits for an answer. The leader has its own timeout for each node.
const PING_MS: Millis = 1_000;
/// How often the leader updates round trips and the number of voters in its table.
const TUNE_EVERY_MS: Millis = 500;

/// The store says that a server leads only while its quorum has answered what it sent within this time, and no other is
/// elected within this time of such an answer. In milliseconds.
fn leader_silence_ms() -> Millis {
    ElectionTimings::default().max_ms
}

/// What a node knows of its own lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The leader's node and Raft term.
    pub leader: Option<(String, u64)>,
    /// The lease is not held (not yet, or no more): exclusive pods must not run here.
    pub fenced: bool,
    /// How often it has lapsed: whoever looks late sees here that it did, though it is held again.
    pub lapses: u64,
}

impl Default for LeaseStatus {
    fn default() -> Self {
        Self { leader: None, fenced: true, lapses: 0 }
    }
}

/// What the leader's control plane is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// The node's lease is over: the pods that were fenced by it have stopped.
    Lost {
        /// Which node.
        node: String,
        /// Its boot.
        incarnation: u64,
        /// How long it had been silent, in milliseconds.
        silent_ms: Millis,
    },
    /// The node renews its lease: new, or back.
    Back {
        /// Which node.
        node: String,
        /// Its boot.
        incarnation: u64,
    },
    /// The node ends in order. It is lost later, or back by then, with what runs on there.
    Leaving {
        /// Which node.
        node: String,
    },
    /// The node is silent, and may be alive. It is lost later, or back by then.
    Away {
        /// Which node.
        node: String,
    },
}

/// The lease as the leader sees it, for status displays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// Which node.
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
    /// Whether this server's quorum has answered lately, asked of the store itself; none on agents.
    heard: Option<Heard>,
    epoch: Instant,
    sleep: Sleep,
    status: watch::Sender<LeaseStatus>,
    keeper: Mutex<Option<Keeper>>,
    /// Closed when the renewal task has ended.
    renewing: watch::Receiver<()>,
    state: Mutex<State>,
}

/// Who ends by itself what must not outlive the lease, should this process stand still.
struct Keeper {
    tell: Box<dyn Fn(Millis, bool) + Send>,
    /// What was told last, but by the clock of the core.
    told: Option<(Millis, bool)>,
}

struct State {
    renewal: Renewal,
    /// Who leads, as this server's own Raft says; agents have none.
    known: Option<(String, u64)>,
    leading: Option<Leading>,
    /// Whether the quorum follows this server, so that nobody else can be leading. Without it nothing is granted and nobody
    /// is declared lost.
    quorum: bool,
    pings: HashMap<u64, Ping>,
    next_ping: u64,
    /// Nodes that are to be back: which boot has ended, 0 where nobody knows, and until when the next has time. For whoever leads next, too.
    leaving: HashMap<String, (u64, Millis)>,
    /// When this node, which ends in order, last said so.
    said_leaving: Option<Millis>,
    /// The newest term in which this server led.
    led: Option<u64>,
    /// What this server has promised.
    promises: Promises,
    /// The servers that are known to wait out promises.
    keep_promises: HashSet<String>,
    /// This node's requests for promises.
    requests: Rounds,
    /// Until then those requests are for as long as a restart takes: the only server has announced one.
    server_restarts_until: Millis,
    /// The configured timeouts: the cluster's, and those of nodes that have their own.
    ranges: (Option<TimeoutRange>, HashMap<String, TimeoutRange>),
    next_tune: Millis,
}

struct Leading {
    term: u64,
    table: LeaseTable,
    events: mpsc::Sender<NodeEvent>,
    /// How many of them were losses.
    losses: u64,
    /// Servers that said that they follow, since the question.
    followers: Vec<String>,
}

struct Ping {
    node: String,
    /// Who asked for it; this node itself when it leads.
    asked_by: String,
    sent: Millis,
}

/// Tells how long ago that was sent which the quorum of this server answered last; `None` where it does not lead, or that is too long ago. Called on
/// the transport's thread for each renewal that a server is asked for.
pub type Heard = Arc<dyn Fn() -> Option<Duration> + Send + Sync>;

impl LeaseEndpoint {
    /// Starts renewing on the transport's thread. `servers` are the nodes that know who leads: those that may, and witnesses. `heard` is what a
    /// server's leases depend on: asked here and not told by an actor, which a slow disk may hold up while leases run on.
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
        let shared = Arc::new(Shared {
            times: times.clone(),
            servers,
            heard,
            epoch: Instant::now(),
            sleep: Sleep::begin(),
            status: watch::Sender::default(),
            keeper: Mutex::default(),
            renewing,
            state: Mutex::new(State {
                renewal: Renewal::new(times, 0),
                known: None,
                leading: None,
                quorum: true,
                pings: HashMap::new(),
                next_ping: 0,
                leaving: HashMap::new(),
                said_leaving: None,
                led: None,
                promises,
                keep_promises: HashSet::new(),
                requests: Rounds::default(),
                server_restarts_until: 0,
                ranges: Default::default(),
                next_tune: 0,
            }),
            transport,
        });
        // Weak, so that the transport's handler does not keep the transport alive.
        let weak = Arc::downgrade(&shared);
        shared.transport.serve_datagram(LEASE_PATH, move |peer, body| {
            if let (Some(shared), Some(datagram)) = (weak.upgrade(), LeaseDatagram::decode(&body)) {
                shared.take(&peer, datagram);
            }
        });
        let (weak, events) = (Arc::downgrade(&shared), shared.transport.events());
        shared.transport.spawn(async move {
            let _is_renewing = is_renewing;
            let mut next_tick = Instant::now();
            let mut events = Some(events);
            loop {
                tokio::select! {
                    () = tokio::time::sleep_until(next_tick) => {
                        let Some(shared) = weak.upgrade() else { return };
                        shared.tick();
                        next_tick = shared.next_tick();
                    }
                    event = next(&mut events) => {
                        let Some(shared) = weak.upgrade() else { return };
                        if let PeerEvent::Down { node, .. } = event {
                            shared.lease(LeaseEvent::LinkClosed { node: node.to_string() });
                        }
                    }
                }
            }
        });
        LeaseEndpoint(shared)
    }

    /// The node's own lease, and who grants it.
    pub fn status(&self) -> watch::Receiver<LeaseStatus> {
        self.0.status.subscribe()
    }

    /// Resolves when the renewal task has ended, because it panicked or because the transport's thread has ended. The lease then expires.
    pub async fn ended(&self) {
        let _ = self.0.renewing.clone().changed().await;
    }

    /// Has `tell` know from now on until when this node holds its lease, and always before anybody hears that it is held again. In milliseconds of
    /// `CLOCK_BOOTTIME`, or with `true` of `CLOCK_MONOTONIC`. It must not block: it is called on the transport's thread.
    pub fn keep(&self, tell: impl Fn(Millis, bool) + Send + 'static) {
        *self.0.keeper.lock() = Some(Keeper { tell: Box::new(tell), told: None });
        self.0.tell_keeper();
    }

    /// For how many milliseconds this node holds its lease if nothing more is granted: 0 where that is over, and before the first grant. By the clock of
    /// the runtime, which may be virtual; [`LeaseEndpoint::keep`] goes by the machine's.
    pub fn left_ms(&self) -> Millis {
        let until = self.0.state.lock().renewal.held_until();
        until.map_or(0, |until| until.saturating_sub(self.0.lease_time()))
    }

    /// For how many milliseconds this node has been without its lease: 0 where it holds it. Before the first grant they count from the start.
    pub fn lapsed_ms(&self) -> Millis {
        // Asked for each request of a client, which must not hold up the transport's thread.
        if !self.0.status.borrow().fenced {
            return 0;
        }
        let until = self.0.state.lock().renewal.held_until();
        self.0.lease_time().saturating_sub(until.unwrap_or(0))
    }

    /// Says whether all servers sleep with this machine: then the lease does not lapse meanwhile, for nobody can give away what runs here.
    pub fn share_sleep(&self, is_shared: bool) {
        self.0.sleep.share(is_shared);
    }

    /// Says whether exclusive pods run here, or are to. Their lease is renewed more often, so that they outlast a change of the leader.
    pub fn need(&self, is_needed: bool) {
        self.0.state.lock().renewal.need(is_needed);
    }

    /// Whether this node has lost contact with the leader, or has pods that cannot run for want of its lease.
    pub fn is_cut_off(&self) -> bool {
        self.0.state.lock().renewal.is_cut_off(self.0.lease_time())
    }

    /// Leads from now on, in this Raft term: every node of `nodes` (name, boot) is granted a lease. `lost` names those that
    /// an earlier leader declared lost already; of those that it found away [`LeaseEndpoint::await_away`] is told before. Events end when another call
    /// of this, or [`LeaseEndpoint::step_down`], comes.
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
            // Only when nobody led in between, who might have granted that node a lease a moment ago.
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
                // The queue is new. Who is back already is told of again.
                if *incarnation > 0 {
                    let _ = events.try_send(NodeEvent::Leaving { node: node.clone() });
                }
            }
            // Nobody has granted this node a lease since it was started, not even itself: no server has led.
            if state.renewal.since().is_none() {
                table.await_restart(&mut state.leaving, now);
            }
            state.known = Some((me.clone(), term));
            state.led = Some(term);
            state.leading = Some(Leading { term, table, events, losses: 0, followers: Vec::new() });
        }
        // Nobody waits for its next renewal to learn it: the new leader's first question is who is still there.
        for peer in self.0.transport.peers() {
            self.0.send(&peer.node, &LeaseDatagram::Leader { leader: me.clone(), term });
        }
        self.0.renewal(RenewalEvent::Leader { leader: me, term, begins: true });
        receiver
    }

    /// What a leader must call right before it gives the lead away: this node takes back so much of its own lease that its successor, who waits for
    /// no silence, need not wait for all of it.
    pub fn giving_up(&self) -> Box<dyn Fn() + Send + Sync> {
        // Weak: whoever calls it may be what this endpoint asks for its quorum.
        let weak = Arc::downgrade(&self.0);
        Box::new(move || {
            if let Some(shared) = weak.upgrade() {
                shared.ask_quorum();
                // Also where it has not granted anything yet: what its predecessor granted is too new by now.
                shared.renewal(RenewalEvent::Deposed { silent_ms: leader_silence_ms() });
            }
        })
    }

    /// Leads no more.
    pub fn step_down(&self) {
        let led = self.0.state.lock().leading.take();
        if led.is_some() {
            self.0.renewal(RenewalEvent::Deposed { silent_ms: leader_silence_ms() });
        }
    }

    /// The leader's quorum answers, or does not answer any more. Without it nothing is granted, not even to itself.
    pub fn quorum(&self, heard: bool) {
        if self.0.heard.is_some() {
            // Whoever tells may have stood still since.
            self.0.ask_quorum();
        } else {
            self.0.quorum(heard);
        }
    }

    /// A server's Raft says who leads. Of itself it says so before it can grant anything: that waits for
    /// [`LeaseEndpoint::lead`].
    pub fn follow(&self, leader: &str, term: u64) {
        if leader == &**self.0.transport.node() {
            return;
        }
        {
            let mut state = self.0.state.lock();
            state.known = Some((leader.to_owned(), term));
            // Who was silent here may have been heard there.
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
            // A probe alone is routine, and nobody acts on it.
            let state = match state {
                LeaseState::Lost => LeaseState::Lost,
                _ if is_away => LeaseState::Suspect,
                _ => LeaseState::Held,
            };
            LeaseView { node: node.to_owned(), state, age_ms, timeout_ms }
        };
        leading.table.iter(now).map(view).collect()
    }

    /// How often the control plane was told that a node is lost, since the last [`LeaseEndpoint::lead`]. It may not have come to all of them yet.
    pub fn losses(&self) -> u64 {
        self.0.state.lock().leading.as_ref().map_or(0, |leading| leading.losses)
    }

    /// Sets the range of every node's timeout, and of those nodes that have their own.
    pub fn set_timeouts(&self, cluster: TimeoutRange, nodes: HashMap<String, TimeoutRange>) {
        let mut state = self.0.state.lock();
        (state.ranges, state.next_tune) = ((Some(cluster), nodes), 0);
    }

    /// Nothing runs on a node that is away. This does not shorten its timeout, nor its lease.
    pub fn proven_dead(&self, node: &str) {
        self.0.lease(LeaseEvent::Dead { node: node.to_owned() });
    }

    /// A node has left the cluster for good.
    pub fn forget(&self, node: &str) {
        self.0.lease(LeaseEvent::Removed { node: node.to_owned() });
    }
}

async fn next(events: &mut Option<broadcast::Receiver<PeerEvent>>) -> PeerEvent {
    loop {
        let Some(receiver) = events else { return std::future::pending().await };
        match receiver.recv().await {
            Ok(event) => return event,
            // A hint that was missed is made up for by the missing renewals.
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            Err(broadcast::error::RecvError::Closed) => *events = None,
        }
    }
}

impl Shared {
    fn now(&self) -> Millis {
        u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn send(&self, node: &str, datagram: &LeaseDatagram) {
        if let Err(error) = self.transport.datagram(node, LEASE_PATH, datagram.encode()) {
            // As lost as any datagram may be; the cores count on that.
            tracing::trace!(node, %error, "lease datagram not sent");
        }
    }

    fn send_to_servers(&self, datagram: &LeaseDatagram) {
        let servers = self.servers.borrow().clone();
        servers.iter().for_each(|server| self.send(server, datagram));
    }

    fn take(&self, peer: &Peer, datagram: LeaseDatagram) {
        match datagram {
            LeaseDatagram::Renew { seq } => self.renewed(peer, seq),
            // Only servers know who leads: an agent's word must not move anybody. The leader may be so new that only the others
            // have heard of it.
            LeaseDatagram::Grant { term, seq } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.granted(peer.node.to_string(), term, seq);
            }
            LeaseDatagram::Lapsed { term, times } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.renewal(RenewalEvent::Lapsed { term, times });
            }
            LeaseDatagram::Leader { leader, term } if self.is_server(&peer.node) => {
                let begins = leader == *peer.node;
                self.renewal(RenewalEvent::Leader { leader, term, begins });
            }
            LeaseDatagram::RenewFor { node, incarnation, seq } if self.is_server(&peer.node) => {
                self.renewed_for(&peer.node, node, incarnation, seq);
            }
            LeaseDatagram::GrantFor { node, term, seq } if self.is_server(&peer.node) => {
                self.send(&node, &LeaseDatagram::Passed { leader: peer.node.to_string(), term, seq });
            }
            LeaseDatagram::Passed { leader, term, seq } if self.is_server(&peer.node) => {
                self.renewal(RenewalEvent::Passed { leader, term, seq });
            }
            LeaseDatagram::LapsedFor { node, term, times } if self.is_server(&peer.node) => {
                match *node == **self.transport.node() {
                    true => self.renewal(RenewalEvent::Lapsed { term, times }),
                    false => self.send(&node.clone(), &LeaseDatagram::LapsedFor { node, term, times }),
                }
            }
            LeaseDatagram::Ask { boot, round, for_ms } => self.promise(peer, boot, round, for_ms),
            LeaseDatagram::Promise { boot, round, for_ms, voters } if self.is_server(&peer.node) => {
                self.promised(&peer.node, boot, round, for_ms, voters);
            }
            LeaseDatagram::Inquire { node, round } if self.is_server(&peer.node) => {
                self.inquired(&peer.node, node, round);
            }
            LeaseDatagram::Expired { node, round, expired_ms } if self.is_server(&peer.node) => {
                self.expired(&peer.node, node, round, expired_ms);
            }
            LeaseDatagram::KeepsPromises { asks } if self.is_server(&peer.node) => {
                self.keeps_promises(&peer.node, asks)
            }
            LeaseDatagram::Restarting if self.is_server(&peer.node) => self.server_restarts(),
            LeaseDatagram::Grant { .. }
            | LeaseDatagram::LapsedFor { .. }
            | LeaseDatagram::Promise { .. }
            | LeaseDatagram::Inquire { .. }
            | LeaseDatagram::Expired { .. }
            | LeaseDatagram::KeepsPromises { .. }
            | LeaseDatagram::Restarting
            | LeaseDatagram::Lapsed { .. }
            | LeaseDatagram::Leader { .. }
            | LeaseDatagram::RenewFor { .. }
            | LeaseDatagram::GrantFor { .. }
            | LeaseDatagram::Passed { .. } => {
                tracing::debug!(node = %peer.node, "who is no known server says who leads; not believed");
            }
            LeaseDatagram::Probe { node } => self.ping(node, peer.node.to_string()),
            LeaseDatagram::Probed { node, reached } => {
                self.lease(LeaseEvent::Probed { node, by: peer.node.to_string(), reached });
            }
            LeaseDatagram::Ping { id } => self.send(&peer.node, &LeaseDatagram::Pong { id }),
            LeaseDatagram::Pong { id } => {
                let ping = {
                    let mut state = self.state.lock();
                    // Only the one who was asked may answer.
                    match state.pings.get(&id) {
                        Some(ping) if *ping.node == *peer.node => state.pings.remove(&id),
                        _ => None,
                    }
                };
                if let Some(ping) = ping {
                    self.report(ping, true);
                }
            }
            LeaseDatagram::Confirm { term } => {
                let follows = self.state.lock().known == Some((peer.node.to_string(), term));
                self.send(&peer.node, &LeaseDatagram::Confirmed { term, follows });
            }
            LeaseDatagram::Confirmed { term, follows } => self.confirmed(&peer.node, term, follows),
            LeaseDatagram::Leaving { back_ms } => self.leaves(peer, back_ms),
        }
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
            // Of a server that does not lead it says nothing.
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

    /// How long ago the quorum answered, if this server may count on that.
    fn heard_ago(&self) -> Option<Duration> {
        let heard = self.heard.as_ref()?;
        let ago = heard()?;
        // Who wakes up has heard of its quorum a moment ago, by its clock, and another may lead by now.
        (!self.sleep.has_woken_within(leader_silence_ms())).then_some(ago)
    }

    /// Whether this server may grant what it was asked for before this. Where there is no store to ask, that is as it was told.
    fn ask_quorum(&self) -> bool {
        if self.heard.is_none() {
            return true;
        }
        let is_heard = self.heard_ago().is_some();
        self.quorum(is_heard);
        is_heard
    }

    /// This node was granted its lease. If by itself, that is worth as much as the quorum behind it: it may be cut off, and freeze before it knows.
    fn granted(&self, leader: String, term: u64, seq: u64) {
        // Before the question: should this thread stand still in between, the answer seems older, and not newer.
        let now = self.lease_time();
        let is_own = self.state.lock().led.is_some_and(|led| term <= led);
        let mut heard = None;
        if is_own && self.heard.is_some() {
            let Some(ago) = self.heard_ago() else { return };
            heard = Some(now.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)));
        }
        self.renewal(RenewalEvent::Granted { leader, term, seq, heard });
    }

    fn renewed(&self, peer: &Peer, seq: u64) {
        let may_grant = self.ask_quorum();
        let (answer, lapsed) = {
            let state = self.state.lock();
            let lapsed = state.leading.as_ref().map(|leading| (leading.term, leading.table.losses(&peer.node)));
            let answer = match (&state.leading, &state.known) {
                (Some(_), _) if !(may_grant && state.quorum) => None,
                (Some(leading), _) => Some(LeaseDatagram::Grant { term: leading.term, seq }),
                (None, Some((leader, term))) => Some(LeaseDatagram::Leader { leader: leader.clone(), term: *term }),
                (None, None) => None,
            };
            (answer, lapsed)
        };
        let granted = matches!(answer, Some(LeaseDatagram::Grant { .. }));
        if let Some((term, times)) = lapsed.filter(|(_, times)| granted && *times > 0) {
            self.send(&peer.node, &LeaseDatagram::Lapsed { term, times });
        }
        if let Some(LeaseDatagram::Leader { leader, .. }) = &answer
            && *leader != *peer.node
        {
            // It asks everybody when the leader says nothing: the way there may be cut.
            let (node, incarnation) = (peer.node.to_string(), peer.incarnation);
            self.send(leader, &LeaseDatagram::RenewFor { node, incarnation, seq });
        }
        if let Some(answer) = answer {
            self.send(&peer.node, &answer);
        }
        if granted {
            let (node, incarnation) = (peer.node.to_string(), peer.incarnation);
            self.lease(LeaseEvent::Renewed { node, incarnation });
        }
    }

    /// As the leader, for a node that another server speaks for.
    fn renewed_for(&self, server: &str, node: String, incarnation: u64, seq: u64) {
        if !self.ask_quorum() {
            return;
        }
        let now = self.now();
        let (term, times) = {
            let state = self.state.lock();
            let Some(leading) = state.leading.as_ref().filter(|_| state.quorum) else { return };
            if leading.table.state(&node, now).is_none() {
                return;
            }
            (leading.term, leading.table.losses(&node))
        };
        if times > 0 {
            self.send(server, &LeaseDatagram::LapsedFor { node: node.clone(), term, times });
        }
        self.send(server, &LeaseDatagram::GrantFor { node: node.clone(), term, seq });
        self.lease(LeaseEvent::Renewed { node, incarnation });
    }

    fn tick(&self) {
        self.ask_quorum();
        self.renewal(RenewalEvent::Tick);
        self.greet_servers();
        self.ask_for_promises();
        self.tune();
        self.lease(LeaseEvent::Tick);
        let now = self.now();
        let said_leaving = self.state.lock().said_leaving;
        if said_leaving.is_some_and(|at| now.saturating_sub(at) >= self.times.renew_ms) {
            self.tell_leaving();
        }
        let late: Vec<Ping> = {
            let mut state = self.state.lock();
            state.pings.extract_if(|_, ping| now.saturating_sub(ping.sent) >= PING_MS).map(|(_, ping)| ping).collect()
        };
        for ping in late {
            self.report(ping, false);
        }
    }

    /// When something is due next, as both cores say: a node at rest has little else to wake up for.
    ///
    /// What comes in meanwhile is dealt with at once and does not change this: the end of a lease that was shortened, the time-out of a probe and a new
    /// leader's first suspect come later than the longest rest ends. Only a leader whose quorum answers late may ask itself again a moment later than
    /// it could.
    fn next_tick(&self) -> Instant {
        let (now, lease_time) = (self.now(), self.lease_time());
        let state = self.state.lock();
        let mut rest_ms = state.renewal.rest_ms(lease_time);
        if let Some(leading) = &state.leading {
            rest_ms = rest_ms.min(leading.table.rest_ms(now));
        }
        if !state.quorum || state.said_leaving.is_some() || !state.pings.is_empty() {
            rest_ms = rest_ms.min(next_tick_ms(now));
        }
        // From the beginning of its clock, so that the moment is met and not missed by a fraction. Always later than now.
        self.epoch + Duration::from_millis(now + rest_ms.max(1))
    }

    /// The time by which a node's lease runs: it lapses while its machine sleeps and others do not. The leader's table stands still meanwhile: it has
    /// asked nobody whether they are there.
    fn lease_time(&self) -> Millis {
        self.now().saturating_add(self.sleep.slept_ms())
    }

    fn tell_keeper(&self) {
        let mut keeper = self.keeper.lock();
        let Some(Keeper { tell, told }) = &mut *keeper else { return };
        // In this order: a machine that falls asleep in between makes it earlier, and not later.
        let ((clock_ms, stands_still), now) = (self.sleep.clock(), self.lease_time());
        let Some(until) = self.state.lock().renewal.held_until() else { return };
        if *told != Some((until, stands_still)) {
            *told = Some((until, stands_still));
            tell(clock_ms.saturating_add(until.saturating_sub(now)), stands_still);
        }
    }

    /// Brings an event to the node's core and does what it says.
    fn renewal(&self, event: RenewalEvent) {
        let now = self.lease_time();
        let actions = self.state.lock().renewal.on_event(event, now);
        self.tell_keeper();
        for action in actions {
            match action {
                RenewalAction::Renew { to, seq } => self.send(&to, &LeaseDatagram::Renew { seq }),
                RenewalAction::RenewAll { seq } => self.send_to_servers(&LeaseDatagram::Renew { seq }),
                RenewalAction::Fence => {
                    if self.state.lock().renewal.is_cut_off(now) {
                        tracing::warn!("the lease has lapsed: this node may be declared lost");
                    }
                    self.status.send_modify(|status| {
                        status.fenced = true;
                        status.lapses += 1;
                    });
                }
                RenewalAction::Unfence => self.status.send_modify(|status| status.fenced = false),
                RenewalAction::Follow { leader, term } => {
                    // Two threads may come here in either order.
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
