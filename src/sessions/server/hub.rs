//! A server's cache of the objects in the feed, encoded once for all nodes, and the revision that each node has
//! applied.
//!
//! Must never wait for an agent: one that falls behind loses its stream, and starts a new one with a snapshot. All
//! agents do so if the store has compacted the history that the hub needs. Used by `feed`.
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::feed::Frame;
use phalanx_api::{Kind, Status, meta};
use phalanx_network::objects::{FOLLOWED, Followed, ObjectKey};
use phalanx_objects::{ObjectEvent, ObjectWatch, Registry, WatchOptions};
use phalanx_store::Leadership;

/// The capacity of one agent's queue. An agent that falls further behind loses its stream.
const FOLLOWER_BATCHES_MAX: usize = 1_024;
/// The delay before a failed watch is restarted, in milliseconds.
const RETRY_MS: u64 = 50;
/// How often the store is polled while a caller waits for a revision, in milliseconds.
const POLL_MS: u64 = 5;

/// Frames that belong together; the last is a [`Frame::Upto`].
pub type Batch = Arc<Vec<Bytes>>;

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
}

#[derive(Default)]
struct State {
    /// Everything up to this revision is in `frames`; 0 while it is not complete.
    revision: u64,
    led: bool,
    frames: BTreeMap<ObjectKey, Bytes>,
    /// The UIDs of the pods that each slice lists as ready endpoints.
    ready_of: HashMap<ObjectKey, Vec<String>>,
    /// In how many slices a pod is ready.
    ready: HashMap<String, usize>,
    followers: HashMap<u64, Follower>,
    followers_ever: u64,
}

struct Follower {
    node: String,
    batches: mpsc::Sender<Batch>,
    /// The last revision that was sent.
    sent: u64,
    /// The last revision that the agent has applied.
    applied: u64,
}

/// An agent's subscription, which ends when it is dropped.
pub struct Subscription {
    id: u64,
    hub: Hub,
    pub batches: mpsc::Receiver<Batch>,
}

impl Subscription {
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
        let shared = Arc::new(Shared { state: Mutex::default(), poll: Notify::new(), moved: watch::Sender::new(0) });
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

    /// Opens a stream for an agent: a snapshot, then each change.
    pub fn subscribe(&self, node: &str) -> Subscription {
        let (sender, batches) = mpsc::channel(FOLLOWER_BATCHES_MAX);
        let mut state = self.shared.state.lock();
        let mut all = vec![frame(&Frame::<()>::Snapshot)];
        all.extend(state.frames.values().cloned());
        all.push(state.upto());
        // A new channel has capacity for one batch.
        let _ = sender.try_send(Arc::new(all));
        state.followers_ever += 1;
        let id = state.followers_ever;
        let follower = Follower { node: node.to_owned(), batches: sender, sent: state.revision, applied: 0 };
        state.followers.insert(id, follower);
        Subscription { id, hub: self.clone(), batches }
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
        if follower.applied >= follower.sent { self.revision } else { follower.applied }
    }

    fn has(&self, kind: &str) -> bool {
        let first = ObjectKey { kind: kind.to_owned(), namespace: String::new(), name: String::new() };
        self.frames.range(first..).next().is_some_and(|(key, _)| key.kind == kind)
    }

    fn upto(&self) -> Bytes {
        frame(&Frame::<()>::Upto { revision: self.revision, led: self.led })
    }

    /// Applies an event, and adds a frame to `batch` if nodes need the change.
    fn take(&mut self, row: &Followed, event: ObjectEvent, batch: &mut Vec<Bytes>) -> Result<(), Status> {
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
        if there {
            let encoded = frame(&Frame::Applied { kind: row.kind.to_owned(), object: row.reduce(&object) });
            if self.frames.get(&key) != Some(&encoded) {
                self.frames.insert(key, encoded.clone());
                batch.push(encoded);
            }
        } else if self.frames.remove(&key).is_some() {
            batch.push(frame(&Frame::<()>::Removed(key)));
        }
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

    fn publish(&mut self, mut batch: Vec<Bytes>) {
        batch.push(self.upto());
        let (batch, revision) = (Arc::new(batch), self.revision);
        self.followers.retain(|_, follower| {
            follower.sent = revision;
            follower.batches.try_send(batch.clone()).is_ok()
        });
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

fn frame(frame: &Frame<impl serde::Serialize>) -> Bytes {
    // Strings and JSON values always encode.
    serde_json::to_vec(frame).unwrap_or_default().into()
}

/// Empties the cache when its watch ends, also by a panic or an abort. That closes the agents' streams, and they
/// reconnect for a full snapshot.
struct Reset<'a>(&'a Shared);

impl Drop for Reset<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        *state = State { followers_ever: state.followers_ever, ..State::default() };
        drop(state);
        self.0.moved();
    }
}

struct Watched {
    row: &'static Followed,
    watch: ObjectWatch,
}

async fn follow(registry: &Registry, shared: &Shared) -> Result<std::convert::Infallible, Status> {
    let mut leadership = registry.store().leadership();
    let mut watched: Vec<Watched> = Vec::new();
    // Applied to the cache, but not sent yet.
    let mut batch = Vec::new();
    loop {
        // New objects may require more watches. Send the result together, so that no node applies policies without
        // their pods.
        loop {
            {
                let mut state = shared.state.lock();
                for of in &mut watched {
                    while let Some(event) = of.watch.try_next() {
                        state.take(of.row, event, &mut batch)?;
                    }
                }
            }
            let Some((row, kind)) = due(registry, &shared.state.lock(), &watched) else { break };
            // From this server's memory, so that no leader is needed.
            let options = WatchOptions { resource_version: "0".to_owned(), ..WatchOptions::default() };
            let mut watch = registry.watch(kind, None, &options).await?;
            // There may be very many objects, and a reader of the state blocks its thread. So lock it for one object at
            // a time, after decoding.
            while let Some(event) = watch.try_next() {
                shared.state.lock().take(row, event, &mut batch)?;
            }
            watched.push(Watched { row, watch });
        }
        let led = is_led(&leadership.borrow_and_update());
        {
            let mut state = shared.state.lock();
            // The revision that every watch has delivered; later events count for none.
            let progressed = watched.iter().filter_map(|of| meta::resource_version(&of.watch.progress())).min();
            let (first, changed) = (state.revision == 0, !batch.is_empty() || state.led != led);
            (state.revision, state.led) = (progressed.unwrap_or_default().max(state.revision), led);
            if first || changed {
                state.publish(std::mem::take(&mut batch));
            }
        }
        shared.moved();
        let next = watched.iter_mut().map(|of| async { (of.row, of.watch.next().await) }.boxed());
        tokio::select! {
            ((row, event), _, _) = select_all(next) => match event {
                Some(event) => shared.state.lock().take(row, event, &mut batch)?,
                None => return Err(Status::service_unavailable("the store is closed", 0)),
            },
            changed = leadership.changed() => if changed.is_err() {
                return Err(Status::service_unavailable("the store is closed", 0));
            },
            () = shared.poll.notified() => {}
        }
    }
}

/// A kind that must be watched and is not yet. A kind that this cluster does not serve has no objects.
fn due<'r>(registry: &'r Registry, state: &State, watched: &[Watched]) -> Option<(&'static Followed, &'r Kind)> {
    let wanted =
        |row: &&Followed| row.only_with.is_none_or(|kind| state.has(kind)) && !watched.iter().any(|of| of.row == *row);
    let served = |row: &'static Followed| registry.kinds().by_kind(row.group, row.version, row.kind);
    FOLLOWED.iter().filter(wanted).find_map(|row| Some((row, &**served(row)?)))
}

fn is_led(office: &Leadership) -> bool {
    office.leader.is_some() && (!office.in_office || office.is_self)
}
