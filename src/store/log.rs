//! The Raft log in redb: entries, vote, committed and purged positions.
//!
//! ```text
//!   raft ── append, vote, truncate, purge ──► queue (bounded) ──► writer thread: drain ► one record ► fsync ► answer all
//!        ◄─ read ── tail in memory, older entries from redb                                └─► journal ──► redb, many at once
//! ```
//!
//! One thread owns all writing, so writes keep their order, and whatever waits while one fsync runs shares the next
//! (group commit). Nothing is acknowledged before it is on disk. A write that finds no room waits for it, and all others behind it. After any other
//! failure the log is read-only until the server is started again: what was and was not written behind a failed fsync is not known, and guessing
//! loses votes. The next start reads what the disk has, and not what the system remembers of it.
//! The file grows with the entries between two snapshots, and is made smaller again once most of it is free.
//! It must never answer a write early, reorder writes, or run redb on a tokio worker. What is no promise is written along with the next entries: up to
//! where the log is committed, and that the candidate leads for whom the vote on disk is.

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
use redb::{Database, ReadableDatabase, TableDefinition};
use tokio::sync::{mpsc, oneshot};

use self::journal::{JOURNAL, Journal};
use self::tail::Tail;
use self::writer::{Done, Job, Last, write_all};
use super::disk;
use super::faults::StoreFaults;
use super::panics::Panics;
use super::rows::{damaged, decode, encode, encode_sized};
use super::types::{CommittedLeaderId, Entry, LogId, TypeConfig, Vote, encoded_bytes, log_index};

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// The last generation of the journal that is in here.
const TAKEN: &str = "journal";

/// Writes that may wait for the writer thread; when full, Raft waits, and with it whoever proposes.
const LOG_QUEUE_MAX: usize = 1_024;
/// The newest entries stay in memory, for replication and for applying, up to this many bytes. Most go sooner, see `Tail::settle`.
const TAIL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// As many stay when memory is given back: small pieces that lie between what is free would keep whole pages of it.
const TAIL_BYTES_MIN: usize = 64 * 1024;
/// Bytes of entries that one read returns at most (at least one entry): the size of an append request to a follower.
/// One entry is little over 3 MiB at most, and a frame of the transport 4 MiB.
pub const APPEND_BYTES_MAX: usize = 3 * 1024 * 1024;
/// More is purged in steps, and writes go on in between.
const PURGE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// redb's own page cache. Its default of 1 GiB is for databases that are read; this one is written.
const REDB_CACHE_BYTES: usize = 4 * 1024 * 1024;
/// A write that takes longer hangs. A machine that is merely busy takes less.
const HANGING: Duration = Duration::from_secs(3);
/// One that takes longer is slow, and after so many of them, one after the other, the disk is.
const SLOW_WRITE: Duration = Duration::from_millis(250);
const SLOW_WRITES: u32 = 8;
/// Between two looks whether there is room.
const ROOM_PAUSE: Duration = Duration::from_millis(50);
/// How often a read is tried: a write that finds no room takes redb with it, until the writer has opened the file again.
const READ_TRIES: u32 = 4;

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("another process has it open")]
    InUse,
    /// There is no room, or the system does not let this process write. Nothing is wrong with what it holds.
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
    /// `None` once closed, so that the file's lock is gone, and where simulations have the rows in memory.
    database: RwLock<Option<Database>>,
    /// `None` where there is no file for it. The writer's.
    journal: Mutex<Option<Journal>>,
    /// Written with the next transaction: an fsync of its own for each commit would double the cost of a write.
    committed: Mutex<Option<LogId>>,
    /// The same vote as on disk, with the word that its candidate leads. Written with the next transaction, too.
    elected: Mutex<Option<Vec<u8>>>,
    /// See [`LogStore::before_vote`].
    expected: Mutex<Option<(Vote, OnVote)>>,
    killed: AtomicBool,
    /// Others may have the directory by now. Locked while this server changes what that says of itself.
    ended: Mutex<bool>,
    /// The server is to end: a full disk is waited for no more.
    hurried: AtomicBool,
    /// Why nothing is written; taken back when it was a full disk that has room again.
    failed: Mutex<Option<Failure>>,
    /// Since when a write has been under way.
    writing: Mutex<Option<Instant>>,
    /// How many of the last writes were slow, since one that was not.
    slow_writes: AtomicU32,
    /// Bytes appended since the start: what makes a snapshot worth it.
    grown_bytes: AtomicU64,
    /// Entries up to this one are sent to nobody any more.
    withheld: AtomicU64,
    faults: StoreFaults,
    /// How long the disk takes to keep a group; bound to who opens the log.
    syncs: metrics::Histogram,
}

/// Is told the last entry.
type OnVote = Box<dyn FnOnce(Option<LogId>) + Send>;

/// Why the log writes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// It goes on by itself once there is room, unless the server has ended.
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
    /// Open or create the file. Blocking: call it where that is allowed.
    pub fn open(path: &Path, faults: StoreFaults) -> Result<LogStore, OpenError> {
        let (database, journal, tail) = match faults.log_rows() {
            Some(rows) => {
                // Whoever starts looks whether there is a file.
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
                description: "How long the disk takes to keep what was written to the log",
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

    /// From now on everything goes to redb, which has all that the journal had.
    pub fn leave_journal(&self) {
        *self.shared.journal.lock() = None;
    }

    /// From now on small groups of writes go to the journal, which has just been made beside the log. Blocking.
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

    /// Whether a write takes longer than any disk that is well.
    pub fn hangs(&self) -> bool {
        self.shared.writing.lock().is_some_and(|since| since.elapsed() >= HANGING)
    }

    /// Whether each write takes long, without hanging.
    pub fn is_slow(&self) -> bool {
        self.shared.slow_writes.load(Ordering::Relaxed) >= SLOW_WRITES
    }

    /// Has the last writes count as slow.
    #[cfg(test)]
    pub fn drag(&self) {
        self.shared.slow_writes.store(SLOW_WRITES, Ordering::Relaxed);
    }

    /// Has the write that is under way count as one that hangs.
    #[cfg(test)]
    pub fn hang(&self) {
        self.shared.writing.lock().as_mut().into_iter().for_each(|since| *since = Instant::now() - HANGING);
    }

    /// Index of the last entry that is on disk.
    pub fn flushed(&self) -> u64 {
        self.shared.tail.lock().flushed.unwrap_or(0)
    }

    /// Whether this very entry is on disk, as far as memory knows: of older ones it may say no.
    pub fn has_kept(&self, id: LogId) -> bool {
        let tail = self.shared.tail.lock();
        Some(id.index) <= tail.flushed && tail.has(id)
    }

    /// The last entry before the first ones of a leader that is new, and whose these are: `said`, which a follower has named as its last, if it is
    /// here and earlier.
    pub fn before(&self, leader: CommittedLeaderId, said: Option<LogId>) -> Option<LogId> {
        let tail = self.shared.tail.lock();
        let before = tail.before(leader)?;
        Some(said.filter(|said| *said < before && tail.has(*said)).unwrap_or(before))
    }

    /// Has `tell` be called when this vote is given, while it is on its way to the disk. It must not block. Only the last one counts.
    pub fn before_vote(&self, vote: Vote, tell: impl FnOnce(Option<LogId>) + Send + 'static) {
        *self.shared.expected.lock() = Some((vote, Box::new(tell)));
    }

    /// Take no more writes, because something beside the log could not be written.
    pub fn fail(&self, what: &str, error: &io::Error) {
        self.shared.fail(what, error);
    }

    /// Counts what lies in the log behind this entry, the last of the newest snapshot, as if it had been appended since the start: a server that is
    /// started often makes its snapshots all the same.
    pub fn grown_since(&self, index: u64) {
        let bytes = self.shared.tail.lock().bytes_behind(index);
        self.shared.grown_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Bytes appended since the newest snapshot that was there at the start, about.
    pub fn grown_bytes(&self) -> u64 {
        self.shared.grown_bytes.load(Ordering::Relaxed)
    }

    pub fn purged(&self) -> Option<LogId> {
        self.shared.tail.lock().purged
    }

    /// The last entry that was purged, and the last of all.
    pub fn ends(&self) -> [Option<LogId>; 2] {
        let tail = self.shared.tail.lock();
        [tail.purged, tail.last]
    }

    /// The server is to end: what waits for room on the disk fails from now on.
    pub fn hurry(&self) {
        self.shared.hurried.store(true, Ordering::SeqCst);
    }

    /// Write what is pending, close the file and end the thread. Whether redb has everything now, so that nobody needs the journal.
    pub async fn close(&self) -> bool {
        self.end(None).await
    }

    /// The same. If redb has everything, `last` is done before anybody else can open the file.
    pub async fn close_after(&self, last: impl FnOnce() + Send + 'static) -> bool {
        self.end(Some(Box::new(last))).await
    }

    async fn end(&self, last: Option<Last>) -> bool {
        self.hurry();
        let (done, closed) = oneshot::channel();
        self.queue.send(Job::Close(last, done)).await.is_ok() && matches!(closed.await, Ok(Ok(())))
    }

    /// Changes what the directory says of itself. Blocking.
    ///
    /// # Errors
    /// As `work`, or the log is closed, and others may have the directory.
    pub fn while_open<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let ended = self.shared.ended.lock();
        if *ended { Err(closed()) } else { work() }
    }

    /// Close without writing anything more, as if the process had died: what is queued is lost.
    pub async fn kill(&self) {
        self.shared.killed.store(true, Ordering::SeqCst);
        self.close().await;
    }

    /// All servers have the entries up to this one, and it is applied here: few of them stay in memory.
    pub fn settle(&self, upto: u64) {
        self.shared.tail.lock().settle(upto);
    }

    /// Entries up to this one are sent to nobody any more: who lacks them needs a snapshot.
    pub fn withhold(&self, upto: u64) {
        self.shared.withheld.store(upto, Ordering::Relaxed);
    }

    /// Whether what follows this entry is sent to nobody any more.
    pub fn withholds(&self, behind: Option<LogId>) -> bool {
        log_index(behind).unwrap_or(0) < self.shared.withheld.load(Ordering::Relaxed)
    }

    /// Keeps in memory only what Raft asks for all the time; the rest is read from the disk.
    pub fn rest(&self) {
        self.shared.tail.lock().shrink(TAIL_BYTES_MIN);
        // What only the journal has goes once redb has it. A writer that has other work will be asked again.
        let _ = self.queue.try_send(Job::Rest);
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
            // Purged meanwhile, or a log that does not begin with entry 0: the rest is in memory.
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
        // The one before tells whether the first is missing.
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

/// Reads what lies under an index, where `expected` has to come if there are others beside it. A checksum does not say where its row belongs: one
/// wrong bit of an index would hide an entry, and the server would go on without what was acknowledged.
fn entry_at(index: u64, expected: Option<u64>, encoded: &[u8]) -> io::Result<Entry> {
    let entry: Entry = decode(encoded)?;
    match entry.log_id.index == index && expected.is_none_or(|expected| expected == index) {
        true => Ok(entry),
        false => Err(damaged(&format!("{index} is not where it belongs, or one beside it is missing"))),
    }
}

/// What opens the file, as it is on the disk.
fn opener(path: &Path) -> redb::Builder {
    disk::forget_cached(path);
    let mut opener = Database::builder();
    opener.set_cache_size(REDB_CACHE_BYTES);
    opener
}

fn load(database: &Database, journal: &Path) -> io::Result<(Option<Journal>, Tail)> {
    let read = database.begin_read().map_err(broken)?;
    // Only a new file is written to: a server starts on a full disk, too.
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
    // The newest entries are what Raft reads first; they are brought into memory so that the tail has no gap to its end.
    for row in log.range::<u64>(..).map_err(broken)?.rev() {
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

/// The last generation of the journal that redb has taken over.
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

    // Applying reads this way; a long catch-up must not be in memory at once.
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

    // A vote is saved twice: when it is given, and when its candidate leads. The second time says nothing that others count on: no other vote lies between
    // the two, and who starts again neither leads nor follows by what was on its disk. So it does not hold up the first entry of a new leader, on two
    // disks. Whatever Raft wrote before is there since the first time.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let encoded = encode(vote)?;
        let (saved, last) = {
            let tail = self.shared.tail.lock();
            (tail.vote, tail.last)
        };
        let is_won = saved.is_some_and(|saved| !saved.committed && vote.committed && saved.leader_id == vote.leader_id);
        // Who was elected before is of no interest any more.
        *self.shared.elected.lock() = is_won.then(|| encoded.clone());
        if !is_won {
            let expected = self.shared.expected.lock().take_if(|(expected, _)| expected == vote);
            if let Some((_, tell)) = expected {
                tell(last);
            }
            self.write(|done| Job::Vote(encoded, done)).await?;
        }
        self.shared.tail.lock().vote = Some(*vote);
        Ok(())
    }

    // Kept in memory and written along with the next transaction, or on an orderly end. Losing the last one is safe: the leader
    // names the committed position again, and linearizable reads wait for it.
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

    // Does not wait for the disk: Raft would hear and say nothing meanwhile, and lose its lead where that takes long. What is still there after a
    // crash is purged again, since the snapshot that made it superfluous is on disk.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let position = encode(&upto)?;
        let is_long = {
            // In memory first: whoever reads meanwhile must not look for what is being removed.
            let mut tail = self.shared.tail.lock();
            // Where nothing is left behind it all goes at once: there must be no gap in front of what comes.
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

/// redb's errors as I/O errors that keep their kind, so that a full disk is seen as one.
fn broken(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        error => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
