//! The Raft log in redb: entries, vote, committed and purged positions.
//!
//! ```text
//!   raft ── append, vote, truncate, purge ──► queue (bounded) ──► writer thread: drain ► one record ► fsync ► answer all
//!        ◄─ read ── tail in memory, older entries from redb                                └─► journal ──► redb, many at once
//! ```
//!
//! One thread does all writing, so writes keep their order, and everything that queues during one fsync shares the next
//! (group commit). Nothing is acknowledged before it is on disk. On a full disk, a write and all later ones wait for
//! space. After any other failure the log is read-only until the server restarts, because the disk's contents are
//! unknown after a failed fsync, and guessing could lose votes. The next start reads from the disk rather than the page
//! cache.
//!
//! The file grows between snapshots, and is compacted once most of it is free.
//!
//! Must never acknowledge a write early, reorder writes, or run redb on a tokio worker. Two values that need no
//! durability are written lazily with the next entries: the committed position, and the fact that the stored vote's
//! candidate was elected.

mod erase;
pub mod journal;
pub mod rows;
mod tail;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, RwLock};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::sync::{mpsc, oneshot};

use self::journal::{JOURNAL, Journal};
use self::tail::Tail;
use self::writer::{Done, Job, Last, write_all};
use super::disk;
use super::faults::StoreFaults;
use super::panics::Panics;
use super::rows::{damaged, decode, encode, encode_sized};
use super::types::{Entry, LogId, TypeConfig, Vote, encoded_bytes, log_index};

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// The key for the last journal generation that was merged into redb.
const TAKEN: &str = "journal";

/// The queue length of the writer thread. When it is full, Raft and all proposers wait.
const LOG_QUEUE_MAX: usize = 1_024;
/// The newest entries stay in memory, for replication and for applying, up to this many bytes. Most go sooner, see `Tail::settle`.
const TAIL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The size to which the tail shrinks when memory is reclaimed. Scattered small allocations would pin whole pages.
const TAIL_BYTES_MIN: usize = 64 * 1024;
/// Bytes of entries that one read returns at most (at least one entry): the size of an append request to a follower.
/// One entry is little over 3 MiB at most, and a frame of the transport 4 MiB.
pub const APPEND_BYTES_MAX: usize = 3 * 1024 * 1024;
/// A larger purge runs in steps, with writes in between.
const PURGE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// redb's page cache. Its default of 1 GiB suits databases that are mostly read, and this one is mostly written.
const REDB_CACHE_BYTES: usize = 4 * 1024 * 1024;
/// A write that takes longer counts as hanging. A machine that is merely busy is faster.
const HANGING: Duration = Duration::from_secs(3);
/// A write that takes longer is slow. After this many consecutive slow writes, the disk counts as slow.
const SLOW_WRITE: Duration = Duration::from_millis(250);
const SLOW_WRITES: u32 = 8;
/// After persisting a vote, a server waits this many times as long for the election's result, up to [`HANGING`].
const ELECTION_WRITES: u32 = 3;
/// The interval between checks for free space.
const ROOM_PAUSE: Duration = Duration::from_millis(50);
/// Attempts for a read. A write to a full disk makes redb unusable until the writer reopens the file.
const READ_TRIES: u32 = 4;

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("another process has it open")]
    InUse,
    /// The disk is full or the process may not write. The log's contents are intact.
    #[error("{0}")]
    Refused(io::Error),
    #[error("{0}")]
    Damaged(String),
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> OpenError {
        let is_refused = matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem);
        match is_refused || disk::is_full(&error) {
            true => OpenError::Refused(error),
            false => OpenError::Damaged(error.to_string()),
        }
    }
}

struct Shared {
    tail: Mutex<Tail>,
    panics: Panics,
    path: PathBuf,
    /// `None` once closed, which releases the file lock, and in simulations with an in-memory log.
    database: RwLock<Option<Database>>,
    /// `None` if there is no journal file. Used only by the writer.
    journal: Mutex<Option<Journal>>,
    /// Written with the next transaction: an fsync of its own for each commit would double the cost of a write.
    committed: Mutex<Option<LogId>>,
    /// The stored vote, marked as committed because its candidate was elected. Also written with the next transaction.
    elected: Mutex<Option<Vec<u8>>>,
    /// See [`LogStore::before_vote`].
    expected: Mutex<Option<(Vote, OnVote)>>,
    /// See [`LogStore::awaits_election`].
    election_ends: Mutex<Option<tokio::time::Instant>>,
    killed: AtomicBool,
    /// Once true, another process may own the directory. Locked while this server changes the identity file.
    ended: Mutex<bool>,
    /// The server is stopping, so writes no longer wait for disk space.
    hurried: AtomicBool,
    /// Why the log is read-only. Cleared when a full disk has space again.
    failed: Mutex<Option<Failure>>,
    /// When the current write started.
    writing: Mutex<Option<Instant>>,
    /// The number of consecutive slow writes.
    slow_writes: AtomicU32,
    /// Bytes appended since the last snapshot began, which decide when the next is worthwhile.
    grown_bytes: AtomicU64,
    /// Entries up to this index are no longer replicated.
    withheld: AtomicU64,
    faults: StoreFaults,
    /// The duration of each group commit, in the recorder that was current when the log was opened.
    syncs: metrics::Histogram,
}

/// Called with the ID of the last entry.
type OnVote = Box<dyn FnOnce(Option<LogId>) + Send>;

/// Why the log is read-only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The log recovers once there is space, unless the server has stopped.
    pub disk_full: bool,
    pub reason: String,
}

/// The log. Clones share it; only Raft writes.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Job>,
}

impl LogStore {
    /// Opens or creates the file. Blocking.
    pub fn open(path: &Path, faults: StoreFaults) -> Result<LogStore, OpenError> {
        let (database, journal, tail) = match faults.log_rows() {
            Some(rows) => {
                // Startup checks that the file exists.
                let kept = std::fs::write(path, "in memory").and_then(|()| rows.load());
                (None, None, kept?)
            }
            None => {
                let database = opener(path).create(path).map_err(|error| match error {
                    redb::DatabaseError::DatabaseAlreadyOpen => OpenError::InUse,
                    error => broken(error).into(),
                })?;
                let (journal, tail) = load(&database, &path.with_file_name(JOURNAL))?;
                (Some(database), journal, tail)
            }
        };
        let shared = Arc::new(Shared {
            tail: Mutex::new(tail),
            panics: Panics::default(),
            path: path.to_owned(),
            database: RwLock::new(database),
            journal: Mutex::new(journal),
            committed: Mutex::new(None),
            elected: Mutex::new(None),
            expected: Mutex::new(None),
            election_ends: Mutex::new(None),
            killed: AtomicBool::new(false),
            ended: Mutex::new(false),
            hurried: AtomicBool::new(false),
            failed: Mutex::new(None),
            writing: Mutex::new(None),
            slow_writes: AtomicU32::new(0),
            grown_bytes: AtomicU64::new(0),
            withheld: AtomicU64::new(0),
            faults,
            syncs: metrics::histogram!(
                description: "Time to write and sync a group of log entries",
                "etcd_disk_wal_fsync_duration_seconds"
            ),
        });
        let (queue, jobs) = mpsc::channel(LOG_QUEUE_MAX);
        let writer = shared.panics.clone().monitor(write_all(shared.clone(), jobs));
        if shared.faults.is_virtual_time() {
            tokio::spawn(writer);
        } else {
            std::thread::Builder::new()
                .name("phalanx-store-log".to_owned())
                .spawn(move || futures::executor::block_on(writer))?;
        }
        Ok(LogStore { shared, queue })
    }

    /// The flag that the writer and the store's other loops set when they panic.
    pub fn panics(&self) -> Panics {
        self.shared.panics.clone()
    }

    /// Stops using the journal. redb must already contain all its records.
    pub fn leave_journal(&self) {
        *self.shared.journal.lock() = None;
    }

    /// Starts writing small groups to the journal, which was just created next to the log. Blocking.
    pub fn use_journal(&self) -> io::Result<()> {
        if let Some(database) = &*self.shared.database.read() {
            *self.shared.journal.lock() = Journal::open(&self.shared.path.with_file_name(JOURNAL), taken(database)?)?;
        }
        Ok(())
    }

    /// Why the log takes no more writes, if it does not.
    pub fn failure(&self) -> Option<Failure> {
        self.shared.failed.lock().clone()
    }

    /// Whether the current write has taken longer than any healthy disk needs.
    pub fn hangs(&self) -> bool {
        self.shared.writing.lock().is_some_and(|since| since.elapsed() >= HANGING)
    }

    /// Whether writes are consistently slow, without hanging.
    pub fn is_slow(&self) -> bool {
        self.shared.slow_writes.load(Ordering::Relaxed) >= SLOW_WRITES
    }

    /// Marks the recent writes as slow.
    #[cfg(test)]
    pub fn drag(&self) {
        self.shared.slow_writes.store(SLOW_WRITES, Ordering::Relaxed);
    }

    /// Marks the current write as hanging.
    #[cfg(test)]
    pub fn hang(&self) {
        self.shared.writing.lock().as_mut().into_iter().for_each(|since| *since = Instant::now() - HANGING);
    }

    /// Index of the last entry that is on disk.
    pub fn flushed(&self) -> u64 {
        self.shared.tail.lock().flushed.unwrap_or(0)
    }

    /// Whether exactly this entry is on disk. Only the in-memory tail is checked, so an older entry may give false.
    pub fn has_kept(&self, id: LogId) -> bool {
        let tail = self.shared.tail.lock();
        Some(id.index) <= tail.flushed && tail.has(id)
    }

    /// Whether an entry that this server sends as `leader` is known to be committed. Always false after a later vote,
    /// because another leader may have replaced the entry.
    pub fn is_committed(&self, leader: Vote, id: LogId) -> bool {
        let tail = self.shared.tail.lock();
        tail.vote == Some(leader) && Some(id) <= tail.committed
    }

    /// Registers `on_vote` to be called when this vote is cast, before it reaches the disk. It must not block, and
    /// replaces any earlier callback.
    pub fn before_vote(&self, vote: Vote, on_vote: impl FnOnce(Option<LogId>) + Send + 'static) {
        *self.shared.expected.lock() = Some((vote, Box::new(on_vote)));
    }

    /// Whether the election in which this server has voted may still be waiting for disks. It then neither sends nor
    /// grants pre-votes. Otherwise each election would interrupt the previous one once a write takes about as long as
    /// the election timeout, which is fixed at startup.
    pub fn awaits_election(&self) -> bool {
        self.shared.election_ends.lock().is_some_and(|end| tokio::time::Instant::now() < end)
    }

    /// Makes the log read-only, because another file of the store could not be written.
    pub fn fail(&self, what: &str, error: &io::Error) {
        self.shared.fail(what, error);
    }

    /// Counts the log after `index`, the end of the newest snapshot, as growth, so that a server that restarts often
    /// still takes snapshots.
    pub fn grown_since(&self, index: u64) {
        let bytes = self.shared.tail.lock().bytes_behind(index);
        self.shared.grown_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records that a snapshot begins.
    pub fn reset_growth(&self) {
        self.shared.grown_bytes.store(0, Ordering::Relaxed);
    }

    /// The approximate bytes appended since the last snapshot began.
    pub fn grown_bytes(&self) -> u64 {
        self.shared.grown_bytes.load(Ordering::Relaxed)
    }

    pub fn purged(&self) -> Option<LogId> {
        self.shared.tail.lock().purged
    }

    /// The last purged entry, and the last entry.
    pub fn ends(&self) -> [Option<LogId>; 2] {
        let tail = self.shared.tail.lock();
        [tail.purged, tail.last]
    }

    /// Makes writes that wait for disk space fail, because the server is stopping.
    pub fn hurry(&self) {
        self.shared.hurried.store(true, Ordering::SeqCst);
    }

    /// Writes what is pending, closes the file and stops the thread. Returns whether redb has everything, so that the
    /// journal is not needed.
    pub async fn close(&self) -> bool {
        self.end(None).await
    }

    /// Like [`close`](Self::close). If redb has everything, runs `last` before another process can open the file.
    pub async fn close_after(&self, last: impl FnOnce() + Send + 'static) -> bool {
        self.end(Some(Box::new(last))).await
    }

    async fn end(&self, last: Option<Last>) -> bool {
        self.hurry();
        let (done, closed) = oneshot::channel();
        self.queue.send(Job::Close(last, done)).await.is_ok() && matches!(closed.await, Ok(Ok(())))
    }

    /// Runs `work`, which changes the identity file, while this server still owns the directory. Blocking.
    ///
    /// # Errors
    /// `work` fails, or the log is closed.
    pub fn while_open<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let ended = self.shared.ended.lock();
        if *ended { Err(closed()) } else { work() }
    }

    /// Close without writing anything more, as if the process had died: what is queued is lost.
    pub async fn kill(&self) {
        self.shared.killed.store(true, Ordering::SeqCst);
        self.close().await;
    }

    /// Drops most entries up to `upto` from memory. They are applied here and replicated to all servers.
    pub fn settle(&self, upto: u64) {
        self.shared.tail.lock().settle(upto);
    }

    /// Stops replicating entries up to `upto`. A follower that lacks them needs a snapshot.
    pub fn withhold(&self, upto: u64) {
        self.shared.withheld.store(upto, Ordering::Relaxed);
    }

    /// Whether the entry after `behind` is no longer replicated.
    pub fn withholds(&self, behind: Option<LogId>) -> bool {
        log_index(behind).unwrap_or(0) < self.shared.withheld.load(Ordering::Relaxed)
    }

    /// Shrinks the in-memory tail to what Raft reads constantly. The rest is read from disk.
    pub fn rest(&self) {
        self.shared.tail.lock().shrink(TAIL_BYTES_MIN);
        // Entries that are only in the journal can be dropped once redb has them. If the writer is busy, a later call
        // retries.
        let _ = self.queue.try_send(Job::Rest);
    }

    /// Erases the purged entries up to `upto` from the files.
    ///
    /// # Errors
    /// They are not purged yet, or a write fails.
    pub async fn erase(&self, upto: u64) -> io::Result<()> {
        self.write(|done| Job::Erase(upto, done)).await
    }

    async fn write(&self, job: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.queue.send(job(done)).await.map_err(|_| closed())?;
        answer.await.map_err(|_| closed())?
    }

    /// Entries of `start..end` that exist, as many as fit into `bytes_max` but at least one.
    async fn read(&self, mut start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        loop {
            let (from, to) = {
                let tail = self.shared.tail.lock();
                let from = start.max(log_index(tail.purged).map_or(0, |index| index + 1));
                let to = end.min(log_index(tail.last).map_or(0, |index| index + 1));
                if from >= to {
                    return Ok(Vec::new());
                }
                let first = tail.entries.keys().next().copied().unwrap_or(u64::MAX);
                if from >= first {
                    return Ok(tail.read(from, to, bytes_max));
                }
                (from, first.min(to))
            };
            let shared = self.shared.clone();
            let read = self.shared.faults.blocking(move || shared.read_again(from, to, bytes_max));
            let entries = read.await.map_err(|_| closed())??;
            if !entries.is_empty() || to == end {
                return Ok(entries);
            }
            // The entries were purged in the meantime, or the log does not start at 0. The rest is in memory.
            start = to;
        }
    }
}

impl Shared {
    fn read_again(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        for _ in 1..READ_TRIES {
            if let Ok(entries) = self.read_disk(start, end, bytes_max) {
                return Ok(entries);
            }
            std::thread::sleep(ROOM_PAUSE);
        }
        self.read_disk(start, end, bytes_max)
    }

    fn read_disk(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if let Some(rows) = self.faults.log_rows() {
            return rows.read(start, end, bytes_max);
        }
        let database = self.database.read();
        let database = database.as_ref().ok_or_else(closed)?;
        let table = database.begin_read().map_err(broken)?.open_table(LOG).map_err(broken)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        // Start one entry earlier, to detect a missing first entry.
        for row in table.range(start.saturating_sub(1)..end).map_err(broken)? {
            let (index, encoded) = row.map_err(broken)?;
            let index = index.value();
            if index >= start {
                bytes += encoded.value().len();
                if !entries.is_empty() && bytes > bytes_max {
                    break;
                }
                entries.push(entry_at(index, next, encoded.value())?);
            }
            next = Some(index + 1);
        }
        Ok(entries)
    }
}

/// Decodes the entry at `index` and checks that it is the `expected` one. The checksum does not cover the index, so one
/// flipped index bit could otherwise hide an acknowledged entry.
fn entry_at(index: u64, expected: Option<u64>, encoded: &[u8]) -> io::Result<Entry> {
    let entry: Entry = decode(encoded)?;
    match entry.log_id.index == index && expected.is_none_or(|expected| expected == index) {
        true => Ok(entry),
        false => Err(damaged(&format!("entry {index} is out of place, or an adjacent entry is missing"))),
    }
}

/// A builder that opens the file from disk, bypassing stale cached pages.
fn opener(path: &Path) -> redb::Builder {
    disk::forget_cached(path);
    let mut opener = Database::builder();
    opener.set_cache_size(REDB_CACHE_BYTES);
    opener
}

fn load(database: &Database, journal: &Path) -> io::Result<(Option<Journal>, Tail)> {
    let read = database.begin_read().map_err(broken)?;
    // Write only to a new file, so that a server can start on a full disk.
    if read.open_table(META).is_err() {
        let write = database.begin_write().map_err(broken)?;
        write.open_table(LOG).map_err(broken)?;
        write.open_table(META).map_err(broken)?;
        write.commit().map_err(broken)?;
    }

    let read = database.begin_read().map_err(broken)?;
    let meta = read.open_table(META).map_err(broken)?;
    let log = read.open_table(LOG).map_err(broken)?;
    let mut tail = Tail::default();
    if let Some(vote) = meta.get(VOTE).map_err(broken)? {
        tail.vote = Some(decode(vote.value())?);
    }
    if let Some(committed) = meta.get(COMMITTED).map_err(broken)? {
        tail.committed = Some(decode(committed.value())?);
    }
    if let Some(purged) = meta.get(PURGED).map_err(broken)? {
        tail.purged = Some(decode(purged.value())?);
    }
    tail.last = tail.purged;
    // Raft reads the newest entries first. Load them so that the tail is contiguous up to the end of the log.
    for row in log.range(..).map_err(broken)?.rev() {
        let (index, encoded) = row.map_err(broken)?;
        if !tail.take_older(index.value(), encoded.value())? {
            break;
        }
    }
    let journal = Journal::open(journal, taken(database)?)?;
    if let Some(Journal { recent, .. }) = &journal {
        recent.entries.iter().try_for_each(|(index, encoded)| tail.take_newer(*index, encoded))?;
        if let Some(vote) = &recent.vote {
            tail.vote = Some(decode(vote)?);
        }
        if let Some(committed) = &recent.committed {
            tail.committed = Some(decode(committed)?);
        }
    }
    Ok((journal, tail))
}

/// The last journal generation that was merged into redb.
fn taken(database: &Database) -> io::Result<u64> {
    let meta = database.begin_read().map_err(broken)?.open_table(META).map_err(broken)?;
    meta.get(TAKEN).map_err(broken)?.map_or(Ok(0), |taken| decode(taken.value()))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (mut start, end) = bounds(&range);
        let mut entries = Vec::new();
        loop {
            let more = self.read(start, end, APPEND_BYTES_MAX).await?;
            let Some(last) = more.last() else {
                return Ok(entries);
            };
            start = last.log_id.index + 1;
            entries.extend(more);
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, APPEND_BYTES_MAX).await
    }

    // For checking and recovering a log, which must not be in memory all at once. openraft also reads the entries
    // to apply here, but collects them first.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let log = self.clone();
        let chunks = stream::try_unfold(start, move |start| {
            let log = log.clone();
            async move {
                let chunk = log.read(start, end, APPEND_BYTES_MAX).await?;
                let next = chunk.last().map(|entry| entry.log_id.index + 1);
                Ok::<_, io::Error>(next.map(|next| (stream::iter(chunk.into_iter().map(Ok)), next)))
            }
        });
        chunks.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.tail.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let tail = self.shared.tail.lock();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    // A vote is saved twice: when it is cast, and when its candidate is elected. Nothing depends on the second save
    // being durable: no other vote lies between the two, and a restarted server neither leads nor follows based on its
    // disk. It is therefore deferred, so that it does not delay a new leader's first entry on two disks. Earlier writes
    // were flushed by the first save.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let encoded = encode(vote)?;
        let (saved, last) = {
            let tail = self.shared.tail.lock();
            (tail.vote, tail.last)
        };
        let is_won = saved.is_some_and(|saved| !saved.committed && vote.committed && saved.leader_id == vote.leader_id);
        // This replaces any earlier deferred vote.
        *self.shared.elected.lock() = is_won.then(|| encoded.clone());
        let begun = tokio::time::Instant::now();
        *self.shared.election_ends.lock() = (!vote.committed).then(|| begun + HANGING);
        if !is_won {
            let expected = self.shared.expected.lock().take_if(|(expected, _)| expected == vote);
            if let Some((_, on_vote)) = expected {
                on_vote(last);
            }
            self.write(|done| Job::Vote(encoded, done)).await?;
        }
        if let Some(end) = &mut *self.shared.election_ends.lock() {
            *end = tokio::time::Instant::now() + HANGING.min(begun.elapsed() * ELECTION_WRITES);
        }
        self.shared.tail.lock().vote = Some(*vote);
        Ok(())
    }

    // Kept in memory, and written with the next transaction or at a clean shutdown. Losing the last value is safe: the
    // leader sends the committed position again, and linearizable reads wait for it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.tail.lock().committed = committed;
        *self.shared.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.tail.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        let mut bytes = 0;
        for entry in entries {
            let row = encode_sized(&entry, encoded_bytes(&entry))?;
            bytes += row.len();
            let mut tail = self.shared.tail.lock();
            tail.bytes += row.len();
            tail.last = Some(entry.log_id);
            tail.entries.insert(entry.log_id.index, (entry.clone(), row.len()));
            encoded.push((entry.log_id.index, row));
        }
        self.shared.tail.lock().shrink(TAIL_BYTES_MAX);
        let job = Job::Append { entries: encoded, bytes, done: callback };
        self.queue.send(job).await.map_err(|_| closed())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = log_index(last).map_or(0, |index| index + 1);
        self.write(|done| Job::TruncateFrom(from, done)).await?;
        let mut tail = self.shared.tail.lock();
        let removed = tail.entries.split_off(&from);
        tail.bytes -= removed.values().map(|(_, size)| size).sum::<usize>();
        tail.flushed = tail.flushed.min(from.checked_sub(1));
        tail.note_taken();
        if log_index(tail.last) >= Some(from) {
            tail.last = last.max(tail.purged);
        }
        Ok(())
    }

    // Does not wait for the disk, because Raft would be unresponsive in the meantime and could lose leadership. Entries
    // that survive a crash are purged again, since the snapshot that covers them is on disk.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let position = encode(&upto)?;
        let is_long = {
            // Update memory first, so that concurrent readers do not request entries that are being removed.
            let mut tail = self.shared.tail.lock();
            // If no entry remains, purge everything at once, so that there is no gap before the next entry.
            let is_long = Some(upto.index) < tail.flushed && tail.bytes_upto(upto.index) > PURGE_BYTES_MAX;
            tail.purged = tail.purged.max(Some(upto));
            tail.last = tail.last.max(Some(upto));
            let kept = tail.entries.split_off(&(upto.index + 1));
            let removed = std::mem::replace(&mut tail.entries, kept);
            tail.bytes -= removed.values().map(|(_, size)| size).sum::<usize>();
            is_long
        };
        self.queue.send(Job::Purge { upto: upto.index, position, is_long }).await.map_err(|_| closed())
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the log is closed")
}

/// Converts a redb error to an I/O error of the same kind, so that a full disk is recognized.
fn broken(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        error => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
