//! A server's cache of the objects in the feed, encoded once for all nodes, and the revision that each node has
//! applied.
//!
//! Must never wait for an agent: each takes what it lacks from the `journal`, at its own pace. All streams end if the
//! store has compacted the history that the hub needs. Used by `feed`.
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::journal::Journal;
use crate::feed::Frame;
use phalanx_api::{Kind, Status, meta};
use phalanx_network::objects::{FOLLOWED, Followed, ObjectKey};
use phalanx_objects::{ObjectEvent, ObjectWatch, Registry, WatchOptions};
use phalanx_store::Leadership;

/// The pause between two batches to one agent, for each agent that the server has. Changes grow with the cluster, and
/// each goes to all agents. This bounds the batches of a server to 10,000 per second, until [`PAUSE_MAX`] is reached.
const PAUSE_PER_FOLLOWER: Duration = Duration::from_micros(100);
/// Well below the second for which a terminating pod waits for acknowledgments.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The delay before a failed watch is restarted, in milliseconds.
const RETRY_MS: u64 = 50;
/// How often the store is polled while a caller waits for a revision, in milliseconds.
const POLL_MS: u64 = 5;

/// Frames that belong together.
pub struct Batch {
    /// The last is a [`Frame::Upto`].
    pub frames: Vec<Bytes>,
    /// How long to wait before asking for the next batch.
    pub pause: Duration,
}

/// The cache. Stops when the last clone is dropped.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
    _task: Option<Arc<AbortOnDropHandle<()>>>,
}

struct Shared {
    state: Mutex<State>,
    /// Makes the task poll the store's revision.
    poll: Notify,
    /// Something in `state` has changed.
    moved: watch::Sender<u64>,
    /// There is something to send, or the subscriptions have ended.
    published: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// Everything up to this revision is in `journal`; 0 until it has been loaded.
    revision: u64,
    led: bool,
    journal: Journal,
    /// Whether the journal may be sent. It may not while a kind is loading, so that no node applies policies without
    /// their pods.
    is_complete: bool,
    /// The UIDs of the pods that each slice lists as ready endpoints.
    ready_of: HashMap<ObjectKey, Vec<String>>,
    /// In how many slices a pod is ready.
    ready: HashMap<String, usize>,
    followers: HashMap<u64, Follower>,
    followers_ever: u64,
}

struct Follower {
    node: String,
    /// Its position in the journal; `None` if it needs a snapshot.
    position: Option<u64>,
    /// Whether the last batch reported a leader; `None` before the first.
    led: Option<bool>,
    /// The last revision that was sent.
    sent: u64,
    /// The last revision that the agent has applied.
    applied: u64,
}

/// An agent's subscription, which ends when it is dropped.
pub struct Subscription {
    id: u64,
    hub: Hub,
}

impl Subscription {
    /// Waits for what the agent does not have yet. Returns `None` if the hub has lost its watch.
    pub async fn next(&self) -> Option<Batch> {
        let mut published = self.hub.shared.published.subscribe();
        loop {
            {
                let mut state = self.hub.shared.state.lock();
                if !state.followers.contains_key(&self.id) {
                    return None;
                }
                if let Some(batch) = state.batch(self.id) {
                    return Some(batch);
                }
            }
            published.changed().await.ok()?;
        }
    }

    /// Records that the agent has applied everything up to this revision.
    pub fn applied(&self, revision: u64) {
        if let Some(follower) = self.hub.shared.state.lock().followers.get_mut(&self.id) {
            follower.applied = follower.applied.max(revision);
        }
        self.hub.shared.moved();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub.shared.state.lock().followers.remove(&self.id);
        self.hub.shared.moved();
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
        let (moved, published) = (watch::Sender::new(0), watch::Sender::new(()));
        let shared = Arc::new(Shared { state: Mutex::default(), poll: Notify::new(), moved, published });
        Self { shared, _task: None }
    }

    /// Keeps the cache up to date. Never returns.
    pub(super) async fn run(self, registry: Registry) {
        loop {
            let Err(status) = {
                let _reset = Reset(&self.shared);
                follow(&registry, &self.shared).await
            };
            tracing::debug!(%status, "the watch behind the service feed ended; reloading");
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }

    /// Opens a stream for an agent: a snapshot unless the journal knows the agent's `checksum`, then the changes.
    pub fn subscribe(&self, node: &str, checksum: Option<u64>) -> Subscription {
        let mut state = self.shared.state.lock();
        state.followers_ever += 1;
        let id = state.followers_ever;
        let position = checksum.and_then(|checksum| state.journal.find(checksum));
        let follower = Follower { node: node.to_owned(), position, led: None, sent: 0, applied: 0 };
        state.followers.insert(id, follower);
        Subscription { id, hub: self.clone() }
    }

    /// Waits until the cache is synced and has reached a revision. Returns false on timeout.
    pub async fn reached(&self, revision: u64, deadline: Instant) -> bool {
        self.until(deadline, |state| state.revision >= revision.max(1)).await
    }

    /// Waits until a pod is no longer a ready endpoint, or is a terminating one. Returns the revision at which that
    /// holds, or `None` on timeout.
    pub async fn unready(&self, uid: &str, deadline: Instant) -> Option<u64> {
        // The answer includes all earlier writes that this server has.
        self.until(deadline, |state| state.revision > 0 && !state.ready.contains_key(uid))
            .await
            .then(|| self.shared.state.lock().revision)
    }

    /// The subscribers that have applied a revision. Returns when all have, or at the deadline.
    pub async fn applied(&self, revision: u64, deadline: Instant) -> Vec<String> {
        let of = |state: &State, follower: &Follower| state.applied(follower) >= revision;
        self.until(deadline, |state| {
            state.revision >= revision && state.followers.values().all(|follower| of(state, follower))
        })
        .await;
        let state = self.shared.state.lock();
        state.followers.values().filter(|follower| of(&state, follower)).map(|follower| follower.node.clone()).collect()
    }

    async fn until(&self, deadline: Instant, done: impl Fn(&State) -> bool) -> bool {
        let mut moved = self.shared.moved.subscribe();
        loop {
            moved.borrow_and_update();
            if done(&self.shared.state.lock()) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            // The store's revision advances without an event while no watched object changes.
            self.shared.poll.notify_one();
            let poll = (Instant::now() + Duration::from_millis(POLL_MS)).min(deadline);
            let _ = timeout_at(poll, moved.changed()).await;
        }
    }
}

impl Shared {
    fn moved(&self) {
        self.moved.send_modify(|moved| *moved = moved.wrapping_add(1));
    }
}

impl State {
    /// A subscriber that has applied the last batch is up to date, whatever else was written since.
    fn applied(&self, follower: &Follower) -> u64 {
        let has_all = follower.led.is_some() && follower.position == Some(self.journal.position());
        if has_all && follower.applied >= follower.sent { self.revision } else { follower.applied }
    }

    /// Takes the next batch of a subscriber, if there is anything to send.
    fn batch(&mut self, id: u64) -> Option<Batch> {
        let pause = PAUSE_PER_FOLLOWER.saturating_mul(self.followers.len() as u32).min(PAUSE_MAX);
        let follower = self.followers.get_mut(&id)?;
        let now = (Some(self.journal.position()), Some(self.led));
        if !self.is_complete || (follower.position, follower.led) == now {
            return None;
        }
        let mut frames = self.journal.since(follower.position);
        let checksum = Some(self.journal.checksum());
        frames.push(Frame::<()>::Upto { revision: self.revision, led: self.led, checksum }.encode());
        (follower.position, follower.led) = now;
        follower.sent = self.revision;
        Some(Batch { frames, pause })
    }

    fn take(&mut self, row: &Followed, event: ObjectEvent) -> Result<(), Status> {
        let (object, there) = match event {
            ObjectEvent::Added(object) | ObjectEvent::Modified(object) => (object, true),
            ObjectEvent::Deleted(object) => (object, false),
            ObjectEvent::Bookmark(_) => return Ok(()),
            ObjectEvent::Error(status) => return Err(status),
        };
        let Some(key) = ObjectKey::of(row.kind, &object) else { return Ok(()) };
        if row.kind == "EndpointSlice" {
            self.count_ready(&key, if there { ready_pods(&object) } else { Vec::new() });
        }
        let frame = there.then(|| Frame::Applied { kind: row.kind.to_owned(), object: row.reduce(&object) }.encode());
        self.journal.set(key, frame);
        Ok(())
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
        self.0.moved();
    }
}

struct Watched {
    row: &'static Followed,
    watch: ObjectWatch,
}

async fn follow(registry: &Registry, shared: &Shared) -> Result<std::convert::Infallible, Status> {
    let mut leadership = registry.store().leadership();
    let mut staleness = registry.store().staleness();
    let mut watched: Vec<Watched> = Vec::new();
    // The event that ended the last wait.
    let mut first: Option<(&'static Followed, ObjectEvent)> = None;
    // The journal's position and `led`, as last announced to the subscribers.
    let mut published = None;
    let mut reached = 0;
    loop {
        // New objects may require more watches.
        let (now, revision) = loop {
            let (row, kind) = {
                let mut state = shared.state.lock();
                state.is_complete = false;
                if let Some((row, event)) = first.take() {
                    state.take(row, event)?;
                }
                for of in &mut watched {
                    while let Some(event) = of.watch.try_next() {
                        state.take(of.row, event)?;
                    }
                }
                let Some(missing) = due(registry, &state, &watched) else {
                    // The revision that every watch has delivered; later events count for none.
                    let progressed = watched.iter().filter_map(|of| meta::resource_version(&of.watch.progress())).min();
                    state.revision = progressed.unwrap_or_default().max(state.revision);
                    let is_stale = staleness.borrow_and_update().is_some();
                    state.led = is_led(&leadership.borrow_and_update()) && !is_stale;
                    state.is_complete = true;
                    break ((state.journal.position(), state.led), state.revision);
                };
                missing
            };
            // A subscriber may find the journal incomplete in the meantime, and must then be woken again.
            published = None;
            // From this server's memory, so that no leader is needed.
            let options = WatchOptions { resource_version: "0".to_owned(), ..WatchOptions::default() };
            let mut watch = registry.watch(kind, None, &options).await?;
            // There may be very many objects, and a reader of the state blocks its thread. So lock it for one object at
            // a time, after decoding.
            while let Some(event) = watch.try_next() {
                shared.state.lock().take(row, event)?;
            }
            watched.push(Watched { row, watch });
        };
        let is_news = published.replace(now) != Some(now);
        if is_news {
            shared.published.send_replace(());
        }
        // A waiter requests a poll whenever it wakes, so waking it after an empty poll would be a busy loop.
        if std::mem::replace(&mut reached, revision) != revision || is_news {
            shared.moved();
        }
        let next = watched.iter_mut().map(|of| async { (of.row, of.watch.next().await) }.boxed());
        tokio::select! {
            ((row, event), _, _) = select_all(next) => match event {
                Some(event) => first = Some((row, event)),
                None => return Err(Status::service_unavailable("the store is closed", 0)),
            },
            changed = leadership.changed() => if changed.is_err() {
                return Err(Status::service_unavailable("the store is closed", 0));
            },
            Ok(()) = staleness.changed() => {}
            () = shared.poll.notified() => {}
        }
    }
}

/// A kind that must be watched and is not yet. A kind that this cluster does not serve has no objects.
fn due<'r>(registry: &'r Registry, state: &State, watched: &[Watched]) -> Option<(&'static Followed, &'r Kind)> {
    let wanted = |row: &&Followed| {
        row.only_with.is_none_or(|kind| state.journal.has(kind)) && !watched.iter().any(|of| of.row == *row)
    };
    let served = |row: &'static Followed| registry.kinds().by_kind(row.group, row.version, row.kind);
    FOLLOWED.iter().filter(wanted).find_map(|row| Some((row, &**served(row)?)))
}

fn is_led(office: &Leadership) -> bool {
    office.leader.is_some() && (!office.in_office || office.is_self)
}
