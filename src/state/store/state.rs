//! The state machine: a command in, a response and the events of its revision out. Pure, and the same on every server.
//!
//! ```text
//!            Command (from the Raft log)
//!                 │
//!   sessions ── seen? ──► the cached response, no change            exactly once, across leader changes
//!                 │ no
//!   keys ── compares ── operations ──► revision + 1 ──► history     (history is local, see below)
//! ```
//!
//! The keys, the revision, the compacted revision and the sessions are replicated. Snapshots contain them, and
//! responses depend on them.
//!
//! The history, which serves watches and reads at old revisions, is local. No response to a command depends on it, so
//! each server bounds its own by count and bytes, and a server that started from a snapshot has none from before. A
//! client that requests missing history lists again, as after a compaction.
//!
//! `apply` must never read the clock, draw a random number, do I/O, or depend on the history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::encryption::{self, Keys, RECORD_KEY, envelope};
use super::packed::{ByKey, Packed};
use super::{
    Compare, KeyValue, Op, OpResponse, RangeRequest, RangeResult, Revision, StoreError, Txn, TxnResult, WatchEvent,
    WatchEventKind,
};

/// The number of clients (one per server start) whose recent responses are cached, with LRU eviction. A retry lasts
/// seconds, and fewer servers start in that time.
pub const SESSIONS_MAX: usize = 256;
/// Unacknowledged requests of one client that are kept; a client never has more in flight.
pub const SESSION_WINDOW: u64 = 4_096;
/// Bytes of cached responses per client. Beyond this the oldest are dropped, and their retry gets
/// [`Response::Expired`].
pub const SESSION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The approximate overhead of a history event or a cached response.
const RECORD_OVERHEAD_BYTES: usize = 192;

/// Upper bound of the encoding overhead per operation and compare.
const OP_OVERHEAD_BYTES: usize = 32;

/// Permanently identifies a proposal, so that resending it through another leader cannot apply it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// Random, drawn at each start of a server.
    pub session: u128,
    /// Counts the requests of the session, from 1.
    pub seq: u64,
    /// The lowest `seq` that the client still waits for. Earlier responses may be discarded (Raft thesis 6.3).
    pub oldest_open: u64,
}

/// The payload of a log entry. Servers of adjacent versions apply the same log, so a new command or a changed outcome
/// would stop old servers or make their state diverge. Neither may be used before all members are known to support it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Txns {
        request: RequestId,
        txns: Arc<[Txn]>,
    },
    Compact {
        upto: Revision,
    },
    /// An encrypted command, as a witness stores it (see `witness_log`). It is never applied.
    Closed {
        by: String,
        command: Bytes,
    },
}

impl Command {
    /// The approximate encoded size.
    pub fn encoded_bytes(&self) -> usize {
        let of_op = |op: &Op| match op {
            Op::Put { key, value } => OP_OVERHEAD_BYTES + key.len() + value.len(),
            Op::Get { key } | Op::Delete { key } => OP_OVERHEAD_BYTES + key.len(),
        };
        let of_compare = |compare: &Compare| match compare {
            Compare::ModRevision { key, .. } | Compare::Exists { key } | Compare::Absent { key } => {
                OP_OVERHEAD_BYTES + key.len()
            }
        };
        let of_txn = |txn: &Txn| {
            let ops = txn.success.iter().chain(&txn.failure);
            ops.map(of_op).sum::<usize>() + txn.compares.iter().map(of_compare).sum::<usize>()
        };
        match self {
            Command::Txns { txns, .. } => txns.iter().map(of_txn).sum(),
            Command::Closed { command, .. } => command.len(),
            Command::Compact { .. } => 0,
        }
    }
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// An entry without a command: a new leader's first, or a change of members.
    Nothing,
    Txns(Vec<TxnResult>),
    /// The request is a duplicate whose response was discarded. It was applied once, or never will be.
    Expired,
    Compacted(Result<(), StoreError>),
}

/// How much of the past a server keeps in memory for watches and reads at old revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    pub revisions_max: usize,
    /// Keys and values of all kept events, counted once per event.
    pub bytes_max: usize,
}

impl Default for HistoryLimits {
    fn default() -> HistoryLimits {
        HistoryLimits { revisions_max: 100_000, bytes_max: 64 * 1024 * 1024 }
    }
}

/// The change of one key by one transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// Has version 0 and no value if the key was deleted.
    pub now: Packed,
    pub before: Option<Packed>,
}

impl Event {
    fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.now.size() + self.before.as_ref().map_or(0, |before| before.value().len())
    }
}

impl From<&Event> for WatchEvent {
    fn from(event: &Event) -> WatchEvent {
        let kind = if event.now.version() == 0 { WatchEventKind::Delete } else { WatchEventKind::Put };
        WatchEvent { kind, kv: KeyValue::from(&event.now), prev: event.before.as_ref().map(KeyValue::from) }
    }
}

/// All changes of one transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    first: Event,
    /// Usually empty, and then not allocated.
    others: Box<[Event]>,
}

impl Change {
    pub fn revision(&self) -> Revision {
        self.first.now.mod_revision()
    }

    pub fn events(&self) -> impl Iterator<Item = &Event> {
        std::iter::once(&self.first).chain(self.others.iter())
    }

    fn bytes(&self) -> usize {
        self.events().map(Event::bytes).sum()
    }
}

/// Revisions `first .. first + changes.len()`, without a gap.
#[derive(Debug)]
struct History {
    first: Revision,
    changes: VecDeque<Change>,
    bytes: usize,
    limits: HistoryLimits,
}

impl History {
    fn empty(first: Revision, limits: HistoryLimits) -> History {
        History { first, changes: VecDeque::new(), bytes: 0, limits }
    }

    fn push(&mut self, change: Change) {
        debug_assert_eq!(change.revision(), self.first + self.changes.len() as u64);
        self.bytes += change.bytes();
        self.changes.push_back(change);
        while self.changes.len() > self.limits.revisions_max || self.bytes > self.limits.bytes_max {
            if !self.drop_first() {
                break;
            }
        }
    }

    fn drop_first(&mut self) -> bool {
        let Some(change) = self.changes.pop_front() else {
            return false;
        };
        self.bytes -= change.bytes();
        self.first += 1;
        true
    }

    fn since(&self, revision: Revision) -> impl Iterator<Item = &Change> {
        let skip = usize::try_from(revision.saturating_sub(self.first)).unwrap_or(usize::MAX).min(self.changes.len());
        self.changes.range(skip..)
    }
}

/// The cached responses of one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Responses below this sequence number were delivered and discarded.
    pub floor: u64,
    /// When it was last used, counted in commands.
    pub used: u64,
    pub answers: BTreeMap<u64, Arc<Response>>,
    bytes: usize,
}

/// The replicated part of the state, as a snapshot carries it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    pub revision: Revision,
    pub compacted: Revision,
    /// Commands applied so far: the clock of the sessions.
    pub commands: u64,
    pub sessions: BTreeMap<u128, Session>,
    pub kvs: Vec<Packed>,
}

impl Image {
    /// Whether it contains encrypted values.
    pub fn is_encrypted(&self) -> bool {
        self.kvs.iter().any(|kv| envelope::generation(kv.value()).is_some())
    }
}

/// The previous values of keys that were written since a copy started.
#[derive(Debug)]
pub struct Past {
    /// The [`Image::commands`] of that copy.
    commands: u64,
    keys: BTreeMap<Box<[u8]>, Option<Packed>>,
}

#[derive(Debug)]
pub struct State {
    revision: Revision,
    compacted: Revision,
    commands: u64,
    keys: BTreeSet<ByKey>,
    bytes: u64,
    sessions: BTreeMap<u128, Session>,
    history: History,
    /// Set while a copy is being taken.
    past: Option<Past>,
}

impl State {
    pub fn new(limits: HistoryLimits) -> State {
        State::from_image(Image::default(), limits)
    }

    /// The state that a snapshot holds, with no history from before it.
    pub fn from_image(image: Image, limits: HistoryLimits) -> State {
        let bytes = image.kvs.iter().map(|kv| kv.size() as u64).sum();
        State {
            revision: image.revision,
            compacted: image.compacted,
            commands: image.commands,
            keys: image.kvs.into_iter().map(ByKey).collect(),
            bytes,
            sessions: image.sessions,
            history: History::empty(image.revision + 1, limits),
            past: None,
        }
    }

    /// A copy of the replicated part; keys and values are shared, not copied.
    pub fn image(&self) -> Image {
        Image {
            revision: self.revision,
            compacted: self.compacted,
            commands: self.commands,
            sessions: self.sessions_for_copy(),
            kvs: self.all().cloned().collect(),
        }
    }

    /// Begins a copy of the replicated part as it is now. [`State::copy_keys`] adds the keys.
    pub fn begin_copy(&mut self) -> Image {
        self.past = Some(Past { commands: self.commands, keys: BTreeMap::new() });
        Image {
            revision: self.revision,
            compacted: self.compacted,
            commands: self.commands,
            sessions: self.sessions_for_copy(),
            kvs: Vec::with_capacity(self.keys.len()),
        }
    }

    /// The sessions, with zeros in place of plaintext that the record covers. The last response to a stopped server stays
    /// cached indefinitely, and may be from before encryption. The lengths are kept, because they decide on every server
    /// which responses are discarded.
    fn sessions_for_copy(&self) -> BTreeMap<u128, Session> {
        let mut sessions = self.sessions.clone();
        let Some(record) = self.get(RECORD_KEY).map(KeyValue::from) else { return sessions };
        let keys = Keys::new(Some(&record.value), &[]);

        for answer in sessions.values_mut().flat_map(|session| session.answers.values_mut()) {
            let Response::Txns(results) = Arc::make_mut(answer) else { continue };
            for kv in results.iter_mut().flat_map(encryption::answered) {
                if keys.is_exposed(&kv.key, &kv.value) {
                    kv.value = vec![0; kv.value.len()].into();
                }
            }
        }
        sessions
    }

    /// Adds a bounded number of keys after `last` to a copy, with their values from when it started. Returns whether it
    /// is complete, or `None` if it never will be because another copy started or the state was replaced.
    pub fn copy_keys(&self, copy: &mut Image, last: &mut Option<Box<[u8]>>, count: usize) -> Option<bool> {
        let past = self.past.as_ref().filter(|past| past.commands == copy.commands)?;
        let behind: (Bound<&[u8]>, Bound<&[u8]>) =
            (last.as_deref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut now = self.keys.range::<[u8], _>(behind).map(|kept| &kept.0).peekable();
        let mut past = past.keys.range::<[u8], _>(behind).map(|(key, before)| (&key[..], before)).peekable();
        let mut reached = None;
        for _ in 0..count {
            let was_written = match (now.peek(), past.peek()) {
                (None, None) => return Some(true),
                (Some(kv), Some((written, _))) => *written <= kv.key(),
                (_, written) => written.is_some(),
            };
            let (key, kv) = if was_written {
                let (written, before) = past.next()?;
                now.next_if(|kv| kv.key() == written);
                (written, before.as_ref())
            } else {
                let kv = now.next()?;
                (kv.key(), Some(kv))
            };
            copy.kvs.extend(kv.cloned());
            reached = Some(key);
        }
        *last = reached.map(Box::from);
        Some(false)
    }

    /// Ends a copy. Returns the saved values, because dropping them is slow.
    pub fn end_copy(&mut self, commands: u64) -> Option<Past> {
        self.past.take_if(|past| past.commands == commands)
    }

    fn keep_past(&mut self, key: &str, before: Option<&Packed>) {
        if let Some(past) = &mut self.past {
            past.keys.entry(Box::from(key.as_bytes())).or_insert_with(|| before.cloned());
        }
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn keys(&self) -> u64 {
        self.keys.len() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn limits(&self) -> HistoryLimits {
        self.history.limits
    }

    /// The oldest revision that can be read here: the state just before the first change that history still holds.
    pub fn oldest_revision(&self) -> Revision {
        self.compacted.max(self.history.first - 1)
    }

    /// Bytes of the history that this server keeps.
    pub fn history_bytes(&self) -> usize {
        self.history.bytes
    }

    /// Drops local history up to and including `upto`, until at most `bytes` remain. No response to a command depends
    /// on it.
    pub fn forget(&mut self, upto: Revision, bytes: usize) {
        while self.history.first <= upto && self.history.bytes > bytes && self.history.drop_first() {}
        let count = self.history.changes.len();
        self.history.changes.shrink_to(count + count / 4);
    }

    /// The changes starting at `from`, oldest first. The caller has checked that `from` is after
    /// [`State::oldest_revision`].
    pub fn changes_since(&self, from: Revision) -> impl Iterator<Item = &Change> {
        self.history.since(from)
    }

    pub fn get(&self, key: &str) -> Option<&Packed> {
        self.keys.get(key.as_bytes()).map(|kept| &kept.0)
    }

    /// This state's copy of `kv`, if it is identical, so that the memory can be shared.
    pub fn same(&self, kv: &Packed) -> Option<Packed> {
        self.keys.get(kv.key()).map(|kept| &kept.0).filter(|present| *present == kv).cloned()
    }

    /// All keys, in order.
    pub fn all(&self) -> impl Iterator<Item = &Packed> {
        self.keys.iter().map(|kept| &kept.0)
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, StoreError> {
        let revision = request.revision.unwrap_or(self.revision);
        if revision > self.revision {
            return Err(StoreError::FutureRevision { wanted: revision, current: self.revision });
        }
        if revision < self.oldest_revision() {
            return Err(StoreError::Compacted { wanted: revision, oldest: self.oldest_revision() });
        }
        let mut page = Page { kvs: Vec::new(), count: 0, limit: request.limit, keys_only: request.keys_only };
        if !request.end.is_empty() && request.start >= request.end {
            return Ok(page.result(revision));
        }
        let (start, end) = (request.start.as_bytes(), request.end.as_bytes());
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let now = self.keys.range::<[u8], _>((Bound::Included(start), upper)).map(|kept| &kept.0);
        if revision == self.revision {
            // One key beyond the limit shows whether there are more.
            let is_cut_short = request.is_uncounted && request.limit > 0;
            let visited = if is_cut_short { request.limit.saturating_add(1) } else { usize::MAX };
            now.take(visited).for_each(|kv| page.add(kv));
            return Ok(page.result(revision));
        }

        // Overlay the present with the value that each key had before its first later change.
        let mut past: BTreeMap<&[u8], Option<&Packed>> = BTreeMap::new();
        for event in self.history.since(revision + 1).flat_map(Change::events) {
            let key = event.now.key();
            if key >= start && (end.is_empty() || key < end) {
                past.entry(key).or_insert(event.before.as_ref());
            }
        }
        let mut past = past.into_iter().peekable();
        for kv in now {
            while let Some((_, gone)) = past.next_if(|(changed, _)| *changed < kv.key()) {
                gone.into_iter().for_each(|kv| page.add(kv));
            }
            match past.next_if(|(changed, _)| *changed == kv.key()) {
                Some((_, before)) => before.into_iter().for_each(|kv| page.add(kv)),
                None => page.add(kv),
            }
        }
        past.filter_map(|(_, gone)| gone).for_each(|kv| page.add(kv));
        Ok(page.result(revision))
    }

    /// Applies one command. Every server applies the same commands in the same order, with the same results.
    pub fn apply(&mut self, command: &Command) -> Response {
        self.commands += 1;
        match command {
            Command::Compact { upto } => Response::Compacted(self.compact(*upto)),
            // `machine` stops before applying one.
            Command::Closed { .. } => Response::Nothing,
            Command::Txns { request, txns } => {
                if let Some(answer) = self.seen(request) {
                    return answer;
                }
                let results = txns.iter().map(|txn| self.apply_txn(txn)).collect();
                self.remember(request, Response::Txns(results))
            }
        }
    }

    fn compact(&mut self, upto: Revision) -> Result<(), StoreError> {
        if upto > self.revision {
            return Err(StoreError::FutureRevision { wanted: upto, current: self.revision });
        }
        self.compacted = self.compacted.max(upto);
        while self.history.first <= self.compacted && self.history.drop_first() {}
        Ok(())
    }

    /// The cached response to an open request that was applied.
    pub fn answer(&self, request: &RequestId) -> Option<Response> {
        let answer = self.sessions.get(&request.session)?.answers.get(&request.seq)?;
        Some(Response::clone(answer))
    }

    fn seen(&mut self, request: &RequestId) -> Option<Response> {
        let session = self.sessions.get_mut(&request.session)?;
        session.used = self.commands;
        if let Some(answer) = session.answers.get(&request.seq) {
            return Some(Response::clone(answer));
        }
        (request.seq < session.floor).then_some(Response::Expired)
    }

    fn remember(&mut self, request: &RequestId, response: Response) -> Response {
        if !self.sessions.contains_key(&request.session) && self.sessions.len() >= SESSIONS_MAX {
            let idle = self.sessions.iter().min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
            idle.and_then(|id| self.sessions.remove(&id));
        }
        let session = self.sessions.entry(request.session).or_default();
        session.used = self.commands;
        session.bytes += response_bytes(&response);
        session.answers.insert(request.seq, Arc::new(response.clone()));
        let floor = request.oldest_open.min(request.seq).max(request.seq.saturating_sub(SESSION_WINDOW));
        session.floor = session.floor.max(floor);
        while let Some(oldest) = session.answers.first_entry() {
            let seq = *oldest.key();
            // Keep the newest response however large it is, because it is about to be read.
            if seq >= session.floor && (session.bytes <= SESSION_BYTES_MAX || seq == request.seq) {
                break;
            }
            session.bytes -= response_bytes(oldest.get());
            oldest.remove();
            session.floor = session.floor.max(seq + 1);
        }
        response
    }

    fn apply_txn(&mut self, txn: &Txn) -> TxnResult {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let revision = self.revision + 1;
        let mut events = Vec::new();
        let responses = ops
            .iter()
            .map(|op| match op {
                Op::Get { key } => OpResponse::Get { kv: self.get(key).map(KeyValue::from) },
                Op::Put { key, value } => {
                    let event = self.put(key, value, revision);
                    let WatchEvent { kv, prev, .. } = WatchEvent::from(&event);
                    events.push(event);
                    OpResponse::Put { kv, prev }
                }
                Op::Delete { key } => {
                    let event = self.delete(key, revision);
                    let prev = event.as_ref().and_then(|event| event.before.as_ref()).map(KeyValue::from);
                    events.extend(event);
                    OpResponse::Delete { prev }
                }
            })
            .collect();
        let mut events = events.into_iter();
        if let Some(first) = events.next() {
            self.revision = revision;
            self.history.push(Change { first, others: events.collect() });
        }
        TxnResult { succeeded, revision: self.revision, responses }
    }

    fn put(&mut self, key: &str, value: &[u8], revision: Revision) -> Event {
        let present = self.get(key).map(|present| (present.create_revision(), present.version()));
        let (create_revision, version) = present.unwrap_or((revision, 0));
        let now = Packed::new(key, value, create_revision, revision, version + 1);
        let before = self.keys.replace(ByKey(now.clone())).map(|before| before.0);
        self.bytes += now.size() as u64;
        self.bytes -= before.as_ref().map_or(0, Packed::size) as u64;
        self.keep_past(key, before.as_ref());
        Event { now, before }
    }

    /// Returns `None` if the key does not exist.
    fn delete(&mut self, key: &str, revision: Revision) -> Option<Event> {
        let ByKey(before) = self.keys.take(key.as_bytes())?;
        self.bytes -= before.size() as u64;
        self.keep_past(key, Some(&before));
        let now = Packed::new(key, &[], before.create_revision(), revision, 0);
        Some(Event { now, before: Some(before) })
    }

    fn holds(&self, compare: &Compare) -> bool {
        match compare {
            Compare::ModRevision { key, equals } => self.get(key).map_or(0, Packed::mod_revision) == *equals,
            Compare::Exists { key } => self.get(key).is_some(),
            Compare::Absent { key } => self.get(key).is_none(),
        }
    }
}

struct Page {
    kvs: Vec<KeyValue>,
    count: usize,
    limit: usize,
    keys_only: bool,
}

impl Page {
    fn add(&mut self, kv: &Packed) {
        self.count += 1;
        if self.limit == 0 || self.kvs.len() < self.limit {
            self.kvs.push(if self.keys_only { kv.bare() } else { KeyValue::from(kv) });
        }
    }

    fn result(self, revision: Revision) -> RangeResult {
        RangeResult { more: self.count > self.kvs.len(), kvs: self.kvs, count: self.count, revision }
    }
}

/// Must be deterministic, because it decides on every server which responses are discarded.
fn response_bytes(response: &Response) -> usize {
    let kv = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    let Response::Txns(results) = response else {
        return RECORD_OVERHEAD_BYTES;
    };
    let bytes = |response: &OpResponse| match response {
        OpResponse::Put { kv: put, prev } => put.key.len() + put.value.len() + kv(prev),
        OpResponse::Delete { prev } => kv(prev),
        OpResponse::Get { kv: got } => kv(got),
    };
    let results = results.iter().flat_map(|result| &result.responses);
    RECORD_OVERHEAD_BYTES + results.map(|response| RECORD_OVERHEAD_BYTES + bytes(response)).sum::<usize>()
}

#[cfg(test)]
mod tests;
