//! A server's copy of what nodes follow, encoded once for all of them, and who has applied how much of it.
//!
//! Must never wait for an agent: one that does not keep up loses its stream and begins a new one, with everything. When the store's
//! history was not long enough everybody does. One task a server; used by `feed`.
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

/// Batches that wait for one agent. An agent that is further behind loses its stream.
const FOLLOWER_BATCHES_MAX: usize = 1_024;
/// The pause before the store is watched anew, in milliseconds.
const RETRY_MS: u64 = 50;
/// How often the store is looked at while somebody waits for a revision, in milliseconds.
const LOOK_MS: u64 = 5;

/// Frames that belong together; the last is a [`Frame::Upto`].
pub type Batch = Arc<Vec<Bytes>>;

/// The copy. Ends with its last clone.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
    _task: Option<Arc<AbortOnDropHandle<()>>>,
}

struct Shared {
    state: Mutex<State>,
    /// Has the task look how far the store has come.
    look: Notify,
    /// Something in `state` has changed.
    moved: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// Everything up to this revision is in `frames`; 0 while it is not complete.
    revision: u64,
    led: bool,
    frames: BTreeMap<ObjectKey, Bytes>,
    /// The pods, by uid, that a slice has as ready endpoints.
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
    /// The last one that it goes by.
    applied: u64,
}

/// An agent that follows; it is forgotten when this is dropped.
pub struct Subscription {
    id: u64,
    hub: Hub,
    pub batches: mpsc::Receiver<Batch>,
}

impl Subscription {
    /// The agent goes by everything up to this revision.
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
        let shared = Arc::new(Shared { state: Mutex::default(), look: Notify::new(), moved: watch::Sender::new(0) });
        Self { shared, _task: None }
    }

    /// Keeps the copy up to date. Never returns.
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

    /// A stream for an agent: everything, then each change.
    pub fn subscribe(&self, node: &str) -> Subscription {
        let (sender, batches) = mpsc::channel(FOLLOWER_BATCHES_MAX);
        let mut state = self.shared.state.lock();
        let mut all = vec![frame(&Frame::<()>::Snapshot)];
        all.extend(state.frames.values().cloned());
        all.push(state.upto());
        // A new channel has room for one.
        let _ = sender.try_send(Arc::new(all));
        state.followers_ever += 1;
        let id = state.followers_ever;
        let follower = Follower { node: node.to_owned(), batches: sender, sent: state.revision, applied: 0 };
        state.followers.insert(id, follower);
        Subscription { id, hub: self.clone(), batches }
    }

    /// Waits until this server has everything up to a revision, at least something; false: not in time.
    pub async fn reached(&self, revision: u64, deadline: Instant) -> bool {
        self.until(deadline, |state| state.revision >= revision.max(1)).await
    }

    /// Waits until a pod is no ready endpoint any more, or one that is going. The revision at which that is so; `None`: not in time.
    pub async fn unready(&self, uid: &str, deadline: Instant) -> Option<u64> {
        // What was written before the question is in the answer, as far as this server has it.
        self.until(deadline, |state| state.revision > 0 && !state.ready.contains_key(uid))
            .await
            .then(|| self.shared.state.lock().revision)
    }

    /// The followers that go by everything up to a revision: all of them, or those that do when the time is over.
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
            // The store moves on without telling while nothing that is followed changes.
            self.shared.look.notify_one();
            let look = (Instant::now() + Duration::from_millis(LOOK_MS)).min(deadline);
            let _ = timeout_at(look, moved.changed()).await;
        }
    }
}

impl Shared {
    fn moved(&self) {
        self.moved.send_modify(|moved| *moved = moved.wrapping_add(1));
    }
}

impl State {
    /// Who has applied the last that there was to tell is up to date, whatever else was written since.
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

    /// Takes an event; what is worth telling goes into `batch`.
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

/// The pods that nodes are still to let go of before they are told to end. One that a service publishes whatever its state (`publishNotReadyAddresses`)
/// stays ready there until it has ended: nobody can wait for that.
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

/// Empties the copy when its watch ends, also by a panic or an abort. That closes the agents' streams, and they reconnect for a full snapshot.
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
    // Taken, and not told yet.
    let mut batch = Vec::new();
    loop {
        // What has come may call for more: it is told together, so that nobody goes by policies without pods.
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
            // There may be very many, and whoever asks for the state meanwhile holds up a thread: it is locked for one at a time, once that is read.
            while let Some(event) = watch.try_next() {
                shared.state.lock().take(row, event, &mut batch)?;
            }
            watched.push(Watched { row, watch });
        }
        let led = is_led(&leadership.borrow_and_update());
        {
            let mut state = shared.state.lock();
            // What each has told by now; what came meanwhile is counted by none.
            let told = watched.iter().filter_map(|of| meta::resource_version(&of.watch.progress())).min();
            let (first, changed) = (state.revision == 0, !batch.is_empty() || state.led != led);
            (state.revision, state.led) = (told.unwrap_or_default().max(state.revision), led);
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
            () = shared.look.notified() => {}
        }
    }
}

/// A kind that is to be watched and is not yet. One that this cluster does not serve has no objects.
fn due<'r>(registry: &'r Registry, state: &State, watched: &[Watched]) -> Option<(&'static Followed, &'r Kind)> {
    let wanted =
        |row: &&Followed| row.only_with.is_none_or(|kind| state.has(kind)) && !watched.iter().any(|of| of.row == *row);
    let served = |row: &'static Followed| registry.kinds().by_kind(row.group, row.version, row.kind);
    FOLLOWED.iter().filter(wanted).find_map(|row| Some((row, &**served(row)?)))
}

fn is_led(office: &Leadership) -> bool {
    office.leader.is_some() && (!office.in_office || office.is_self)
}
