//! One server's copy of the state behind a lock, and the watchers that follow it.
//!
//! A watcher has no queue. It is a cursor into the state's history, so each event is stored once for all watchers, with
//! no gaps or duplicates. A watcher that falls out of the history ends with [`WatchError::Lagged`]. Applying a command
//! only compares keys and wakes watchers, and never waits for one. An idle watcher costs nothing, however far the
//! revision advances.
//!
//! Called by `machine` (apply, install) and by every reader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;

use super::encryption::{Keys, RECORD_KEY, Sealing, envelope};
use super::state::{Change, Command, Image, Response, State};
use super::{KeyValue, Revision, StoreError, WatchBatch, WatchError, WatchEvent};

/// Most events in one batch; a single larger transaction is still one batch.
pub const WATCH_BATCH_EVENTS_MAX: usize = 1_024;

/// Keys that are copied per lock acquisition. Applying entries waits for that long.
const COPY_KEYS: usize = 1_024;

/// Waiting readers get the lock at least once in this many revisions. Each time, applying waits until they have run.
const FAIR_REVISIONS: Revision = 64;

/// One watcher's position. Changed only under the state's lock: by the watcher under a read lock, by apply under the
/// write lock.
#[derive(Debug)]
struct Cursor {
    start: String,
    end: String,
    /// See [`Watch::require_suffix`].
    suffix: OnceLock<String>,
    /// Events before this revision are skipped.
    from: Revision,
    /// The first revision that may hold unread events for this watcher; 0 if it has read everything.
    pending: AtomicU64,
    /// A snapshot replaced the history while the watcher was at `pending`.
    replaced: AtomicBool,
    wake: Notify,
}

impl Cursor {
    fn wants(&self, key: &[u8]) -> bool {
        self.meets((key, key)) && self.suffix.get().is_none_or(|suffix| key.ends_with(suffix.as_bytes()))
    }

    /// Whether the watched range overlaps the keys from `first` to `last`.
    fn meets(&self, (first, last): (&[u8], &[u8])) -> bool {
        last >= self.start.as_bytes() && (self.end.is_empty() || first < self.end.as_bytes())
    }
}

/// The state of one server, shared by the applying task, the readers and the watchers.
#[derive(Debug)]
pub struct Replica {
    state: RwLock<State>,
    /// Ordered, so that simulations are deterministic.
    watchers: Mutex<BTreeMap<u64, Arc<Cursor>>>,
    watcher_ids: AtomicU64,
    closed: AtomicBool,
    is_abandoned: AtomicBool,
    /// Decrypts values, which the state holds as they are on disk.
    pub sealing: Sealing,
}

impl Replica {
    pub fn new(state: State) -> Arc<Replica> {
        Arc::new(Replica {
            state: RwLock::new(state),
            watchers: Mutex::default(),
            watcher_ids: AtomicU64::new(1),
            closed: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            sealing: Sealing::default(),
        })
    }

    /// The current encryption record, with the keys that this server has for it.
    pub fn keys(&self) -> Arc<Keys> {
        let record = self.state.read().get(RECORD_KEY).map(KeyValue::from);
        self.sealing.keys(record.as_ref())
    }

    /// Decrypts those of the values that are encrypted. Must not be called with the state locked.
    pub fn reveal<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) -> Result<(), StoreError> {
        let mut keys = None;
        for kv in kvs.into_iter().filter(|kv| envelope::generation(&kv.value).is_some()) {
            keys.get_or_insert_with(|| self.keys()).open(kv)?;
        }
        Ok(())
    }

    /// Locks the state for reading. Hold the guard briefly, because it blocks applying.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    /// Applies one command and wakes the watchers of the changed keys.
    pub fn apply(&self, command: &Command) -> Response {
        let mut state = self.state.write();
        let before = state.revision();
        let response = state.apply(command);
        let keys = || state.changes_since(before + 1).flat_map(Change::events).map(|event| event.now.key());
        if let (Some(first), Some(last)) = (keys().min(), keys().max()) {
            for cursor in self.watchers.lock().values() {
                // A batch mostly changes one kind, and most watchers follow other kinds.
                if cursor.pending.load(Ordering::Relaxed) != 0 || !cursor.meets((first, last)) {
                    continue;
                }
                let mut changes = state.changes_since(before.max(cursor.from.saturating_sub(1)) + 1);
                if let Some(hit) = changes.find(|change| change.events().any(|event| cursor.wants(event.now.key()))) {
                    cursor.pending.store(hit.revision(), Ordering::Relaxed);
                    cursor.wake.notify_one();
                }
            }
        }

        // A backlog is applied in a loop, which takes the lock again before a woken reader can.
        if state.revision() / FAIR_REVISIONS != before / FAIR_REVISIONS {
            RwLockWriteGuard::unlock_fair(state);
        }
        response
    }

    /// Drops history up to `upto` until at most `bytes` remain, and returns the remaining size. Watchers that still
    /// need it end.
    pub fn forget(&self, upto: Revision, bytes: usize) -> usize {
        let mut state = self.state.write();
        state.forget(upto, bytes);
        state.history_bytes()
    }

    /// Replaces the state with a snapshot. Watchers that have not reached its revision end.
    pub fn install(&self, image: Image) {
        let limits = self.state.read().limits();
        // Build the new state before locking and drop the old one afterward, because both are slow for a large store.
        let new = State::from_image(image, limits);
        let mut state = self.state.write();
        let before = state.revision();
        let old = std::mem::replace(&mut *state, new);
        for cursor in self.watchers.lock().values() {
            if cursor.pending.load(Ordering::Relaxed) == 0 && state.revision() > before {
                let next = cursor.from.max(before + 1);
                if next > state.revision() {
                    continue;
                }
                cursor.pending.store(next, Ordering::Relaxed);
            }
            if cursor.pending.load(Ordering::Relaxed) != 0 {
                cursor.replaced.store(true, Ordering::Relaxed);
                cursor.wake.notify_one();
            }
        }
        drop(state);
        drop(old);
    }

    /// Begins a copy of the replicated part as it is now.
    pub fn begin_copy(self: &Arc<Replica>) -> Copying {
        let image = self.state.write().begin_copy();
        Copying { replica: self.clone(), commands: image.commands, image }
    }

    /// Ends all watches, because the server is stopping.
    pub fn close(&self) {
        let _state = self.state.write();
        self.closed.store(true, Ordering::Relaxed);
        self.watchers.lock().values().for_each(|cursor| cursor.wake.notify_one());
    }

    /// Records that the applying task panicked. Nothing more will be applied, and the last command may be partly
    /// applied.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::SeqCst);
    }

    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::SeqCst)
    }

    pub fn watch(self: &Arc<Replica>, start: String, end: String, from: Revision) -> Result<Watch, StoreError> {
        let state = self.state.read();
        if self.closed.load(Ordering::Relaxed) {
            return Err(StoreError::Closed);
        }
        let from = if from == 0 { state.revision() + 1 } else { from };
        if from <= state.oldest_revision() {
            return Err(StoreError::Compacted { wanted: from, oldest: state.oldest_revision() });
        }
        let pending = if from <= state.revision() { from } else { 0 };
        let cursor = Arc::new(Cursor {
            start,
            end,
            suffix: OnceLock::new(),
            from,
            pending: AtomicU64::new(pending),
            replaced: AtomicBool::new(false),
            wake: Notify::new(),
        });
        let id = self.watcher_ids.fetch_add(1, Ordering::Relaxed);
        self.watchers.lock().insert(id, cursor.clone());
        Ok(Watch { replica: self.clone(), id, cursor, ended: false })
    }
}

/// An incremental copy of the state as of its start, taken while commands continue to be applied.
#[derive(Debug)]
pub struct Copying {
    replica: Arc<Replica>,
    commands: u64,
    image: Image,
}

impl Copying {
    /// Copies all keys. Returns `None` if a snapshot replaced the state in the meantime.
    pub fn finish(mut self) -> Option<Image> {
        let mut last = None;
        while !self.replica.state.read().copy_keys(&mut self.image, &mut last, COPY_KEYS)? {}
        Some(std::mem::take(&mut self.image))
    }
}

impl Drop for Copying {
    fn drop(&mut self) {
        let past = self.replica.state.write().end_copy(self.commands);
        drop(past);
    }
}

/// A stream of the changes of a key range, in order, each once. Dropping it ends it.
#[derive(Debug)]
pub struct Watch {
    replica: Arc<Replica>,
    id: u64,
    cursor: Arc<Cursor>,
    ended: bool,
}

impl Watch {
    /// Skips the keys that do not end with `suffix`, so that their changes wake nobody. Only the first call counts.
    #[doc(hidden)]
    pub fn require_suffix(&mut self, suffix: String) {
        self.cursor.suffix.get_or_init(|| suffix);
    }

    /// Waits for the next batch. After an error, the watch has ended and this returns `None`. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        loop {
            if self.ended {
                return None;
            }
            match self.take() {
                Ok(Some(batch)) => return Some(Ok(batch)),
                Ok(None) => self.cursor.wake.notified().await,
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
        }
    }

    /// The next batch, if one is available without waiting.
    pub fn try_next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        if self.ended {
            return None;
        }
        let taken = self.take();
        self.ended = taken.is_err();
        taken.transpose()
    }

    /// The revision up to which [`Watch::next`] has returned all events, for use in a bookmark. It advances with the
    /// store even if nothing in the range changes.
    pub fn progress(&self) -> Revision {
        let state = self.replica.state();
        match self.cursor.pending.load(Ordering::Relaxed) {
            0 => state.revision(),
            pending => pending - 1,
        }
    }

    fn take(&self) -> Result<Option<WatchBatch>, WatchError> {
        let mut taken = self.take_closed()?;
        if let Some(WatchBatch { revision, events }) = &mut taken {
            let kvs = events.iter_mut().flat_map(|event| std::iter::once(&mut event.kv).chain(&mut event.prev));
            // The client then lists again, and gets the error that names the missing key.
            let lost = |_| WatchError::Compacted { wanted: *revision, oldest: *revision };
            self.replica.reveal(kvs).map_err(lost)?;
        }
        Ok(taken)
    }

    /// The next batch, without decrypting its values.
    fn take_closed(&self) -> Result<Option<WatchBatch>, WatchError> {
        let state = self.replica.state();
        if self.replica.closed.load(Ordering::Relaxed) {
            return Err(WatchError::Closed);
        }
        let pending = self.cursor.pending.load(Ordering::Relaxed);
        if pending == 0 {
            return Ok(None);
        }
        let oldest = state.oldest_revision();
        if pending <= oldest {
            return Err(match self.cursor.replaced.load(Ordering::Relaxed) {
                true => WatchError::Compacted { wanted: pending, oldest },
                false => WatchError::Lagged { wanted: pending, oldest },
            });
        }
        let mut events = Vec::new();
        let mut unread = 0;
        for change in state.changes_since(pending) {
            if events.len() >= WATCH_BATCH_EVENTS_MAX {
                unread = change.revision();
                break;
            }
            events.extend(change.events().filter(|event| self.cursor.wants(event.now.key())).map(WatchEvent::from));
        }
        self.cursor.pending.store(unread, Ordering::Relaxed);
        let revision = if unread == 0 { state.revision() } else { unread - 1 };
        Ok((!events.is_empty()).then_some(WatchBatch { revision, events }))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.replica.watchers.lock().remove(&self.id);
    }
}
