//! A server's cache of the objects in the feed, encoded once for all nodes, and the revision that each node has
//! applied.
//!
//! Changes enter the `journal` in rounds, so that most agents are at the same position and share one batch. Must never
//! wait for an agent: each takes what it lacks, at its own pace. An acknowledgment must never cost more in a larger
//! cluster. All streams end if the store has compacted the history that the hub needs. Used by `feed`.
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::journal::Journal;
use super::rounds::{Change, Rounds, Urgency};
use crate::feed::Frame;
use crate::feed::packing::Frames;
use phalanx_api::{Kind, Status, meta};
use phalanx_network::objects::{FOLLOWED, Followed, ObjectKey};
use phalanx_objects::{ObjectEvent, ObjectWatch, Registry, WatchOptions};
use phalanx_store::Leadership;

/// The time between two rounds, for each agent that the server has. It is longer than the `outlet` takes for a batch.
const PAUSE_PER_FOLLOWER: Duration = Duration::from_micros(400);
/// A shorter pause is skipped, because a timer would lengthen it.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Well below the second for which a terminating pod waits for acknowledgments.
const PAUSE_MAX: Duration = Duration::from_millis(350);
/// The time between two rounds that only announce live nodes, for each agent, and its limit. Every round goes to all
/// agents, so a wave of joins would otherwise keep the servers busy.
const NODES_PAUSE_PER_FOLLOWER: Duration = Duration::from_millis(10);
const NODES_PAUSE_MAX: Duration = Duration::from_secs(5);
/// So many agents do not lengthen that time.
const FEW_FOLLOWERS: usize = 20;
/// The delay before a failed watch is restarted, in milliseconds.
const RETRY_MS: u64 = 50;
/// How often the store is polled while a caller waits for a revision, in milliseconds.
const POLL_MS: u64 = 5;

/// What an agent lacks.
pub enum Need {
    Snapshot,
    Changes,
}

/// Frames that belong together.
pub struct Batch {
    pub frames: Arc<Frames>,
    /// The [`Frame::Upto`] that follows them.
    pub upto: Bytes,
}

/// The cache. Stops when the last clone is dropped.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
    _task: Option<Arc<AbortOnDropHandle<()>>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Makes the task poll the store's revision.
    poll: Notify,
    /// A copy of [`State::revision`]. The task keeps polling while this has receivers.
    revision: watch::Sender<u64>,
    /// There is something to send, or the subscriptions have ended.
    published: watch::Sender<()>,
    /// The ready pods may have changed, or the cache has been loaded.
    counted: watch::Sender<()>,
    /// All subscribers have applied the whole journal.
    settled: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// Everything up to this revision is in `journal`; 0 until it has been loaded.
    revision: u64,
    /// Nothing beyond this revision is in `ready`, which does not wait for a round.
    seen: u64,
    led: bool,
    journal: Journal,
    /// Whether the journal may be sent. It may not while a kind is loading, so that no node applies policies without
    /// their pods.
    is_complete: bool,
    /// Whether a Service has asked for isolation. Nodes then need the pods, as they do for policies.
    has_isolation: bool,
    /// The UIDs of the pods that each slice lists as ready endpoints.
    ready_of: HashMap<ObjectKey, Vec<String>>,
    /// In how many slices a pod is ready.
    ready: HashMap<String, usize>,
    followers: HashMap<u64, Follower>,
    followers_ever: u64,
    /// The number of followers whose `confirmed` is the journal's position.
    followers_current: usize,
}

struct Follower {
    node: String,
    /// Whether the agent accepts deltas.
    deltas: bool,
    /// Its position in the journal; `None` if it needs a snapshot.
    position: Option<u64>,
    /// Whether the last batch reported a leader; `None` before the first.
    led: Option<bool>,
    /// The last revision that was sent.
    sent: u64,
    /// The last revision that the agent has applied.
    applied: u64,
    /// The last position that the agent is known to have applied.
    confirmed: Option<u64>,
}

/// A change of an object, prepared without the lock.
struct Update {
    revision: u64,
    key: ObjectKey,
    /// `None` if the object was deleted.
    frame: Option<Bytes>,
    urgency: Urgency,
}

/// An agent's subscription, which ends when it is dropped.
pub struct Subscription {
    id: u64,
    hub: Hub,
}

impl Subscription {
    /// Waits until there is something to send. Returns `None` if the hub has lost its watch.
    pub async fn need(&self) -> Option<Need> {
        let mut published = self.hub.shared.published.subscribe();
        loop {
            {
                let state = self.hub.shared.state.lock();
                let follower = state.followers.get(&self.id)?;
                if state.is_complete && (follower.position, follower.led) != state.head() {
                    let is_known = follower.position.is_some_and(|position| state.journal.remembers(position));
                    return Some(if is_known { Need::Changes } else { Need::Snapshot });
                }
            }
            published.changed().await.ok()?;
        }
    }

    /// Takes what the agent does not have yet, if it may be sent now.
    pub fn take(&self) -> Option<Batch> {
        self.hub.shared.change_follower(|state| state.batch(self.id))
    }

    /// Records that the agent has applied everything up to this revision.
    pub fn applied(&self, revision: u64) {
        self.hub.shared.change_follower(|state| state.acknowledge(self.id, revision));
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub.shared.change_follower(|state| {
            if state.followers.remove(&self.id).is_some_and(|follower| state.is_current(&follower)) {
                state.followers_current -= 1;
            }
        });
    }
}

impl Hub {
    /// Starts on the current runtime.
    pub fn start(registry: Registry) -> Self {
        let hub = Self::idle();
        let task = phalanx_actors::spawn_linked(&tokio::runtime::Handle::current(), hub.clone().run(registry));
        Self { _task: Some(Arc::new(AbortOnDropHandle::new(task))), ..hub }
    }

    /// Creates a hub that stays empty until [`Hub::run`] is polled.
    pub(super) fn idle() -> Self {
        Self { shared: Arc::default(), _task: None }
    }

    /// Keeps the cache up to date. Never returns.
    pub(super) async fn run(self, registry: Registry) {
        loop {
            let Err(status) = {
                let _reset = Reset(&self.shared);
                follow(&registry, &self.shared).await
            };
            tracing::debug!(%status, "the watch behind the service feed ended; reloading");
            sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }

    /// Opens a stream for an agent: a snapshot unless the journal knows the agent's `checksum`, then the changes.
    pub fn subscribe(&self, node: &str, checksum: Option<u64>, deltas: bool) -> Subscription {
        let mut state = self.shared.state.lock();
        state.followers_ever += 1;
        let id = state.followers_ever;
        let position = checksum.and_then(|checksum| state.journal.find(checksum));
        let follower =
            Follower { node: node.to_owned(), deltas, position, led: None, sent: 0, applied: 0, confirmed: None };
        state.followers.insert(id, follower);
        Subscription { id, hub: self.clone() }
    }

    /// Waits until the cache is synced and has reached a revision. Returns false on timeout.
    pub async fn reached(&self, revision: u64, deadline: Instant) -> bool {
        let mut reached = self.shared.revision.subscribe();
        let is_reached = |reached: &u64| *reached >= revision.max(1);
        if !is_reached(&reached.borrow()) {
            // The store's revision advances without an event while no watched object changes.
            self.shared.poll.notify_one();
        }
        timeout_at(deadline, reached.wait_for(is_reached)).await.is_ok()
    }

    /// Waits until a pod is no longer a ready endpoint, or is a terminating one. Returns a revision at which that holds.
    pub async fn unready(&self, uid: &str) -> u64 {
        self.until(&self.shared.counted, |state| state.revision > 0 && !state.ready.contains_key(uid)).await;
        self.seen()
    }

    /// A revision that includes all changes that the hub has received.
    pub fn seen(&self) -> u64 {
        self.shared.state.lock().seen
    }

    /// The subscribers that have applied a revision. Returns when all have, or at the deadline.
    pub async fn applied(&self, revision: u64, deadline: Instant) -> Vec<String> {
        if self.reached(revision, deadline).await {
            // While changes keep coming, the subscribers are never all up to date at once.
            let polling = async {
                while !self.shared.state.lock().have_all_applied(revision) {
                    sleep(Duration::from_millis(POLL_MS)).await;
                }
            };
            tokio::select! {
                () = self.until(&self.shared.settled, State::is_settled) => {}
                _ = timeout_at(deadline, polling) => {}
            }
        }

        let state = self.shared.state.lock();
        let applied = state.followers.values().filter(|follower| state.applied(follower) >= revision);
        applied.map(|follower| follower.node.clone()).collect()
    }

    async fn until(&self, signal: &watch::Sender<()>, is_done: impl Fn(&State) -> bool) {
        let mut signal = signal.subscribe();
        while !is_done(&self.shared.state.lock()) {
            // The hub owns the sender.
            let _ = signal.changed().await;
        }
    }
}

impl Shared {
    fn change_follower<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        if state.is_settled() {
            self.settled.send_replace(());
        }
        result
    }

    /// Encodes an event for the journal, and records which pods it makes ready.
    fn prepare(&self, row: &Followed, event: ObjectEvent) -> Result<Option<Update>, Status> {
        let (object, change) = match event {
            ObjectEvent::Added(object) => (object, Change::Added),
            ObjectEvent::Modified(object) => (object, Change::Modified),
            ObjectEvent::Deleted(object) => (object, Change::Deleted),
            ObjectEvent::Bookmark(_) => return Ok(None),
            ObjectEvent::Error(status) => return Err(status),
        };
        let Some(key) = ObjectKey::of(row.kind, &object) else { return Ok(None) };
        let revision = meta::resource_version(&object).unwrap_or_default();
        let exists = change != Change::Deleted;
        let frame = exists.then(|| Frame::Applied { kind: row.kind.to_owned(), object: row.reduce(&object) }.encode());
        let urgency = Urgency::of(row.kind, &object, change);
        let ready = if exists { ready_pods(&object) } else { Vec::new() };

        let mut state = self.state.lock();
        state.seen = state.seen.max(revision);
        state.has_isolation |= row.kind == "Service" && meta::annotation(&object, meta::ISOLATED) == Some("true");
        if row.kind == "EndpointSlice" {
            state.count_ready(&key, ready);
            self.counted.send_replace(());
        }
        Ok(Some(Update { revision, key, frame, urgency }))
    }
}

impl State {
    /// The `position` and `led` of a follower that has been sent everything.
    fn head(&self) -> (Option<u64>, Option<bool>) {
        (Some(self.journal.position()), Some(self.led))
    }

    fn is_current(&self, follower: &Follower) -> bool {
        follower.confirmed == Some(self.journal.position())
    }

    fn is_settled(&self) -> bool {
        self.followers_current == self.followers.len()
    }

    fn have_all_applied(&self, revision: u64) -> bool {
        self.followers.values().all(|follower| self.applied(follower) >= revision)
    }

    /// A subscriber that has applied the last batch is up to date, whatever else was written since.
    fn applied(&self, follower: &Follower) -> u64 {
        if self.is_current(follower) { self.revision } else { follower.applied }
    }

    /// Takes the next batch of a subscriber.
    fn batch(&mut self, id: u64) -> Option<Batch> {
        let head = self.head();
        let follower = self.followers.get_mut(&id).filter(|_| self.is_complete)?;
        let frames = self.journal.since(follower.position, follower.deltas);
        (follower.position, follower.led) = head;
        follower.sent = self.revision;
        // An agent does not acknowledge the same revision twice.
        self.acknowledge(id, 0);

        let checksum = self.journal.checksum();
        Some(Batch { frames, upto: Frame::<()>::Upto { revision: self.revision, led: self.led, checksum }.encode() })
    }

    fn acknowledge(&mut self, id: u64, revision: u64) {
        let Some(follower) = self.followers.get_mut(&id) else { return };
        follower.applied = follower.applied.max(revision);

        let position = Some(self.journal.position());
        let has_all = follower.led.is_some() && follower.position == position && follower.applied >= follower.sent;
        if has_all && follower.confirmed != position {
            follower.confirmed = position;
            self.followers_current += 1;
        }
    }

    /// Returns whether the update changes anything that nodes see.
    fn record(&mut self, update: Update) -> bool {
        let position = self.journal.position();
        self.journal.set(update.key, update.frame);

        let is_change = self.journal.position() != position;
        if is_change {
            self.followers_current = 0;
        }
        is_change
    }

    /// The time from one round to the next.
    fn pause(&self) -> Duration {
        let pause = PAUSE_PER_FOLLOWER.saturating_mul(self.followers.len() as u32).min(PAUSE_MAX);
        if pause < PAUSE_MIN { Duration::ZERO } else { pause }
    }

    /// The time from one round to the next, if it only announces live nodes.
    fn long_pause(&self) -> Duration {
        let followers = self.followers.len().saturating_sub(FEW_FOLLOWERS);
        NODES_PAUSE_PER_FOLLOWER.saturating_mul(followers as u32).min(NODES_PAUSE_MAX).max(self.pause())
    }

    fn count_ready(&mut self, slice: &ObjectKey, now: Vec<String>) {
        for uid in &now {
            *self.ready.entry(uid.clone()).or_default() += 1;
        }
        let before =
            if now.is_empty() { self.ready_of.remove(slice) } else { self.ready_of.insert(slice.clone(), now) };
        for uid in before.unwrap_or_default() {
            if let Some(count) = self.ready.get_mut(&uid) {
                *count -= 1;
                if *count == 0 {
                    self.ready.remove(&uid);
                }
            }
        }
    }
}

/// The pods that nodes must stop routing to before those pods are terminated. Excludes pods of a Service with
/// `publishNotReadyAddresses`, which stay ready until they have ended.
fn ready_pods(slice: &Value) -> Vec<String> {
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let ready = endpoints.filter(|endpoint| {
        let conditions = &endpoint["conditions"];
        conditions["ready"] != false && conditions["terminating"] != true
    });
    ready.filter_map(|endpoint| endpoint["targetRef"]["uid"].as_str().map(str::to_owned)).collect()
}

/// Empties the cache when its watch ends, also by a panic or an abort. That closes the agents' streams, and they
/// reconnect.
struct Reset<'a>(&'a Shared);

impl Drop for Reset<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        *state = State { followers_ever: state.followers_ever, ..State::default() };
        drop(state);
        self.0.published.send_replace(());
        self.0.settled.send_replace(());
        self.0.revision.send_replace(0);
    }
}

struct Watched {
    row: &'static Followed,
    watch: ObjectWatch,
}

async fn follow(registry: &Registry, shared: &Shared) -> Result<std::convert::Infallible, Status> {
    let closed = || Status::service_unavailable("the store is closed", 0);
    let mut leadership = registry.store().leadership();
    let mut staleness = registry.store().staleness();
    let mut watched: Vec<Watched> = Vec::new();
    // The changes that wait for the next round.
    let mut updates: Vec<Update> = Vec::new();
    let mut rounds = Rounds::new(Instant::now());
    // The head, as last announced to the subscribers.
    let mut published: Option<(Option<u64>, Option<bool>)> = None;
    loop {
        let revision = drain(&mut watched, shared, &mut updates)?;
        let is_stale = staleness.borrow_and_update().is_some();
        let led = is_led(&leadership.borrow_and_update()) && !is_stale;

        let can_wait =
            shared.revision.receiver_count() == 0 && published.is_some_and(|(_, was_led)| was_led == Some(led));
        let due_at =
            if can_wait { rounds.due_at(updates.iter().map(|update| update.urgency)) } else { rounds.prompt_at };
        let is_early = !updates.is_empty() && Instant::now() < due_at;
        if !is_early {
            // In the store's order, all servers pass through the same states, and an agent can resume on any of them.
            updates.sort_by_key(|update| update.revision);
            let due_count = updates.partition_point(|update| update.revision <= revision);
            let missing = {
                let mut state = shared.state.lock();
                let mut has_ingresses = false;
                for update in updates.drain(..due_count) {
                    let is_ingress = update.urgency == Urgency::Ingress;
                    has_ingresses |= state.record(update) && is_ingress;
                }
                if has_ingresses {
                    rounds.sent_ingresses(state.journal.count("Ingress"), Instant::now());
                }

                let missing = due(registry, &state, &watched);
                state.is_complete = missing.is_none();
                if state.is_complete {
                    state.revision = state.revision.max(revision);
                    state.led = led;
                    if published.replace(state.head()) != Some(state.head()) {
                        rounds.prompt_at = Instant::now() + state.pause();
                        rounds.live_nodes_at = Instant::now() + state.long_pause();
                        shared.published.send_replace(());
                        shared.counted.send_replace(());
                    }
                    shared.revision.send_if_modified(|old| std::mem::replace(old, state.revision) != state.revision);
                }
                missing
            };

            // New objects may require more watches.
            if let Some((row, kind)) = missing {
                watched.push(load(registry, shared, row, kind).await?);
                // A subscriber may have found the journal incomplete, and must be woken again.
                published = None;
                rounds.prompt_at = Instant::now();
                continue;
            }
        }

        let is_awaited = shared.revision.receiver_count() > 0 || (!is_early && !updates.is_empty());
        let next = watched.iter_mut().map(|of| of.watch.next().boxed());
        let woken = tokio::select! {
            (event, index, _) = select_all(next) => Some((index, event.ok_or_else(closed)?)),
            changed = leadership.changed() => changed.map(|()| None).map_err(|_| closed())?,
            Ok(()) = staleness.changed() => None,
            () = sleep_until(due_at), if is_early => None,
            () = sleep(Duration::from_millis(POLL_MS)), if is_awaited => None,
            () = shared.poll.notified() => None,
        };
        if let Some((index, event)) = woken {
            updates.extend(shared.prepare(watched[index].row, event)?);
        }
    }
}

/// Takes the events that are ready. Returns the revision that every watch has delivered.
fn drain(watched: &mut [Watched], shared: &Shared, updates: &mut Vec<Update>) -> Result<u64, Status> {
    for of in watched.iter_mut() {
        while let Some(event) = of.watch.try_next() {
            updates.extend(shared.prepare(of.row, event)?);
        }
    }

    let progressed = watched.iter().filter_map(|of| meta::resource_version(&of.watch.progress()));
    let revision = progressed.min().unwrap_or_default();
    let mut state = shared.state.lock();
    state.seen = state.seen.max(revision);
    Ok(revision)
}

/// Starts to watch a kind, and puts its objects in the journal.
async fn load(registry: &Registry, shared: &Shared, row: &'static Followed, kind: &Kind) -> Result<Watched, Status> {
    // From this server's memory, so that no leader is needed.
    let options = WatchOptions { resource_version: "0".to_owned(), ..WatchOptions::default() };
    let mut watch = registry.watch(kind, None, &options).await?;

    // There may be very many objects, and a reader of the state blocks its thread. So lock it for one at a time.
    while let Some(event) = watch.try_next() {
        if let Some(update) = shared.prepare(row, event)? {
            shared.state.lock().record(update);
        }
    }
    Ok(Watched { row, watch })
}

/// A kind that must be watched and is not yet. A kind that this cluster does not serve has no objects.
fn due<'r>(registry: &'r Registry, state: &State, watched: &[Watched]) -> Option<(&'static Followed, &'r Kind)> {
    let wanted = |row: &&Followed| {
        let is_needed =
            row.only_with.is_none_or(|kind| state.journal.has(kind)) || row.kind == "Pod" && state.has_isolation;
        is_needed && !watched.iter().any(|of| of.row == *row)
    };
    let served = |row: &'static Followed| registry.kinds().by_kind(row.group, row.version, row.kind);
    FOLLOWED.iter().filter(wanted).find_map(|row| Some((row, &**served(row)?)))
}

fn is_led(office: &Leadership) -> bool {
    office.leader.is_some() && (!office.in_office || office.is_self)
}
