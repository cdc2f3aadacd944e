//! The log's writer thread. It writes queued jobs as one journal record or one redb transaction, waits while the disk
//! is full, and compacts the file when most of it is free.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use redb::{CompactionMode, ReadableTable};
use tokio::sync::{mpsc, oneshot};

use super::{
    COMMITTED, Failure, LOG, META, PURGED, ROOM_PAUSE, SLOW_WRITE, Shared, TAIL_BYTES_MIN, TAKEN, VOTE, broken, closed,
    opener,
};
use crate::disk;
use crate::rows::{decode, encode};
use crate::types::{Entry, LogId, TypeConfig, log_index};

/// Maximum bytes of entries per transaction.
const GROUP_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The approximate bytes that one step of a long purge removes. It must keep up with the writes in between.
const PURGE_STEP_BYTES: usize = GROUP_BYTES_MAX;
/// The free space that is required before a failed write is retried.
const ROOM_BYTES_MIN: u64 = 1024 * 1024;
/// The maximum delay between retries. Each rereads the whole file, and some limits are visible only as another failure.
const ROOM_TRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// A smaller file is not compacted, because new entries will reuse its free space.
pub(super) const COMPACT_FILE_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// The file is compacted when its entries take less than its size divided by this.
const COMPACT_PART: u64 = 4;
/// And only if they take no more than this, because writes wait while the entries are moved.
const COMPACT_BYTES_MAX: u64 = 64 * 1024 * 1024;

pub(super) enum Job {
    Append {
        entries: Vec<(u64, Vec<u8>)>,
        bytes: usize,
        done: IOFlushed<TypeConfig>,
    },
    Vote(Vec<u8>, Done),
    TruncateFrom(u64, Done),
    /// Not acknowledged.
    Purge {
        upto: u64,
        position: Vec<u8>,
        /// The purge is large enough to delay writes, and later entries remain.
        is_long: bool,
    },
    /// Minimize memory use. Not acknowledged.
    Rest,
    /// Erase the purged entries up to this index from the files.
    Erase(u64, Done),
    /// Flush pending writes, run the callback if that succeeded, and stop.
    Close(Option<Last>, Done),
}

pub(super) type Done = oneshot::Sender<io::Result<()>>;
pub(super) type Last = Box<dyn FnOnce() + Send>;

/// The writer's main loop. In simulations it is a task rather than a thread.
pub(super) async fn write_all(shared: Arc<Shared>, mut jobs: mpsc::Receiver<Job>) {
    // A long purge in progress.
    let mut purge: Option<Job> = None;
    loop {
        let mut group = Vec::new();
        if purge.is_none() {
            let Some(first) = jobs.recv().await else { return };
            group.push(first);
        }
        shared.faults.write_later().await;
        let mut bytes = group.first().map_or(0, Job::bytes);
        while bytes < GROUP_BYTES_MAX
            && !matches!(group.last(), Some(Job::Close(..) | Job::Purge { .. }))
            && let Ok(job) = jobs.try_recv()
        {
            bytes += job.bytes();
            group.push(job);
        }
        // It continues along with the next jobs. A newer purge, or the first one after a restart, completes it instead.
        let begun = purge.take();
        if !matches!(group.last(), Some(Job::Close(..) | Job::Purge { .. })) {
            group.extend(begun);
        }
        // These need a merge, and all writes would wait if that found no space.
        group.retain(|job| !(matches!(job, Job::Rest | Job::Erase(..)) && shared.is_disk_full()));
        if group.is_empty() {
            continue;
        }
        let (result, is_left) = match shared.commit(&mut group) {
            Ok(is_left) => (Ok(()), is_left),
            Err(error) => (Err(error), false),
        };
        if is_left {
            // A purge is the last job in its group.
            purge = group.pop();
        }
        if result.is_ok() && group.iter().any(|job| matches!(job, Job::Rest)) {
            shared.tail.lock().shrink(TAIL_BYTES_MIN);
        }
        let purged = matches!(group.last(), Some(Job::Purge { .. }));
        let ends = matches!(group.last(), Some(Job::Close(..)));
        if ends {
            let mut ended = shared.ended.lock();
            if result.is_ok()
                && let Some(Job::Close(last, _)) = group.last_mut()
                && let Some(last) = last.take()
            {
                last();
            }
            // This releases the file lock.
            shared.database.write().take();
            *ended = true;
        }
        for job in group {
            match job {
                Job::Erase(upto, done) if result.is_ok() && !ends => {
                    // The receiver is gone if the server is stopping.
                    let _ = done.send(shared.erase(upto));
                }
                job => job.answer(&result),
            }
        }
        if ends {
            return;
        }
        if purged && result.is_ok() {
            shared.compact();
        }
    }
}

impl Job {
    pub(super) fn bytes(&self) -> usize {
        if let Job::Append { bytes, .. } = self { *bytes } else { 0 }
    }

    fn answer(self, result: &io::Result<()>) {
        let result = result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()));
        match self {
            Job::Append { done, .. } => done.io_completed(result),
            Job::Vote(_, done) | Job::TruncateFrom(_, done) | Job::Close(_, done) => {
                // The receiver is gone if the server is stopping.
                let _ = done.send(result);
            }
            // The next write fails too, and reports it.
            Job::Purge { .. } | Job::Rest => {}
            // It did not run. Its caller gets an error when the sender is dropped.
            Job::Erase(..) => {}
        }
    }
}

impl Shared {
    /// Writes a group, waiting for disk space if necessary. Returns whether part of its purge remains.
    fn commit(&self, group: &mut [Job]) -> io::Result<bool> {
        if let Some(failure) = &*self.failed.lock() {
            return Err(io::Error::other(failure.reason.clone()));
        }
        let mut pause = ROOM_PAUSE;
        loop {
            if self.killed.load(Ordering::SeqCst) {
                return Err(closed());
            }
            let began = Instant::now();
            *self.writing.lock() = Some(began);
            let written = self.write_group(group);
            *self.writing.lock() = None;
            if began.elapsed() >= SLOW_WRITE {
                self.slow_writes.fetch_add(1, Ordering::Relaxed);
            } else {
                self.slow_writes.store(0, Ordering::Relaxed);
            }
            let error = match written {
                Ok(is_left) => {
                    if self.failed.lock().take_if(|failure| failure.disk_full).is_some() {
                        tracing::info!("the disk has space again; the store accepts writes");
                    }
                    return Ok(is_left);
                }
                Err(error) => error,
            };
            if !disk::is_full(&error) || self.is_ending() {
                self.fail("writing the log", &error);
                return Err(error);
            }
            self.wait_for_room(&error, pause)?;
            pause = (pause * 2).min(ROOM_TRY_PAUSE_MAX);
        }
    }

    /// Whether merging the journal may fail for lack of space.
    fn is_disk_full(&self) -> bool {
        disk::free_bytes(&self.path).is_some_and(|free| free < disk::LAST_RESERVE_BYTES)
    }

    fn is_ending(&self) -> bool {
        self.hurried.load(Ordering::SeqCst) || self.killed.load(Ordering::SeqCst)
    }

    pub(super) fn fail(&self, what: &str, error: &io::Error) {
        let disk_full = disk::is_full(error);
        let advice = if disk_full { "free some space" } else { "check the disk" };
        let reason = format!("{what} failed ({error}); {advice} and start this server again");
        tracing::error!(reason, "the store is read-only");
        let mut failed = self.failed.lock();
        if failed.as_ref().is_none_or(|known| known.disk_full) {
            *failed = Some(Failure { disk_full, reason });
        }
    }

    /// After a write to a full disk, waits at least `pause`, until there may be space or the server is stopping.
    fn wait_for_room(&self, error: &io::Error, pause: Duration) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or(&self.path);
        self.failed.lock().get_or_insert_with(|| {
            let place = dir.display();
            let reason =
                format!("writing the log failed ({error}); free space on the disk of {place}, and writes will resume");
            tracing::error!(reason, "the store is read-only");
            Failure { disk_full: true, reason }
        });
        self.open_again()?;
        let since = Instant::now();
        loop {
            std::thread::sleep(ROOM_PAUSE);
            let has_room = || disk::free_bytes(dir).is_none_or(|free| free >= ROOM_BYTES_MIN);
            let is_due = since.elapsed() >= pause && self.faults.check_write().is_ok();
            if self.is_ending() || (is_due && has_room()) {
                return Ok(());
            }
        }
    }

    /// Reopens redb, which is unusable after a failed write. That write is then either fully applied or not at all.
    fn open_again(&self) -> io::Result<()> {
        // If it was applied, redb has merged the journal, and further records of this generation would be ignored.
        if let Some(journal) = &mut *self.journal.lock() {
            journal.pause();
        }
        let mut database = self.database.write();
        loop {
            // This releases the file lock.
            *database = None;
            // Never create a new file. If the log was deleted to free space, this server has lost acknowledged data.
            match opener(&self.path).open(&self.path).map_err(broken) {
                Ok(opened) => {
                    *database = Some(opened);
                    return Ok(());
                }
                Err(error) if disk::is_full(&error) && !self.is_ending() => std::thread::sleep(ROOM_PAUSE),
                Err(error) => {
                    self.fail("opening the log again", &error);
                    return Err(error);
                }
            }
        }
    }

    /// The committed position, if its entry is on disk after this group. A quorum may have the entry before this server
    /// does, and a server cannot start with a position beyond the end of its log.
    fn committed_by(&self, group: &[Job]) -> Option<LogId> {
        let reached = group.iter().filter_map(|job| match job {
            Job::Append { entries, .. } => entries.last().map(|(index, _)| *index),
            Job::Purge { upto, .. } => Some(*upto),
            _ => None,
        });
        let flushed = {
            let tail = self.tail.lock();
            tail.flushed.max(log_index(tail.purged))
        };
        let reached = reached.max().max(flushed);
        self.committed.lock().take_if(|committed| Some(committed.index) <= reached)
    }

    /// Releases the space of purged entries once it is most of the file. redb moves the remaining data to the front in
    /// its own transactions and then truncates, so the log survives a crash at any point. Writes wait in the meantime.
    fn compact(&self) {
        let file_bytes = || std::fs::metadata(&self.path).map_or(0, |file| file.len());
        let (before, live) = (file_bytes(), self.tail.lock().log_bytes());
        if before < COMPACT_FILE_BYTES_MIN || live.saturating_mul(COMPACT_PART) > before || live > COMPACT_BYTES_MAX {
            return;
        }
        let mut guard = self.database.write();
        let Some(database) = guard.as_mut() else { return };
        let compacted = database.compact(CompactionMode::Balanced);
        drop(guard);
        match compacted {
            Ok(_) => tracing::info!(before, after = file_bytes(), "compacted the log file"),
            Err(error) => {
                tracing::warn!(%error, "cannot compact the log file");
                // The file is still valid. If it cannot be reopened, the next write reports that.
                let _ = self.open_again();
            }
        }
    }

    /// Writes one journal record, or one transaction that also merges the journal. Returns whether part of the group's
    /// purge remains.
    fn write_group(&self, group: &mut [Job]) -> io::Result<bool> {
        self.faults.check_write()?;
        self.faults.write_slowly();
        let elected = self.elected.lock().clone();
        if let Some(mut rows) = self.faults.log_rows() {
            let committed = self.committed_by(group).map(|committed| encode(&committed)).transpose()?;
            rows.write(group, committed, elected.clone());
            self.note_written(group, elected);
            self.tail.lock().note_taken();
            return Ok(false);
        }
        let committed = self.committed_by(group).map(|committed| encode(&committed)).transpose()?;
        let mut journal = self.journal.lock();
        if let Some(journal) = journal.as_mut().filter(|journal| journal.takes(group, || self.is_disk_full())) {
            let began = Instant::now();
            match journal.write(group, elected.as_deref(), committed.clone()) {
                Ok(()) => {
                    self.syncs.record(began.elapsed());
                    self.note_written(group, elected);
                    journal.keep(group);
                    return Ok(false);
                }
                // The redb file may still have free space inside.
                Err(error) if disk::is_full(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let mut is_left = false;
        let database = self.database.read();
        let database = database.as_ref().ok_or_else(closed)?;
        let mut write = database.begin_write().map_err(broken)?;
        write.set_durability(redb::Durability::Immediate).map_err(broken)?;
        {
            let mut log = write.open_table(LOG).map_err(broken)?;
            let mut meta = write.open_table(META).map_err(broken)?;
            if let Some(journal) = &*journal {
                for (index, encoded) in &journal.recent.entries {
                    log.insert(index, encoded.as_slice()).map_err(broken)?;
                }
                for (key, value) in [(VOTE, &journal.recent.vote), (COMMITTED, &journal.recent.committed)] {
                    if let Some(value) = value {
                        meta.insert(key, value.as_slice()).map_err(broken)?;
                    }
                }
                meta.insert(TAKEN, encode(&journal.generation())?.as_slice()).map_err(broken)?;
            }
            if let Some(committed) = &committed {
                meta.insert(COMMITTED, committed.as_slice()).map_err(broken)?;
            }
            // Write it first, because a vote in this group is newer.
            if let Some(elected) = &elected {
                meta.insert(VOTE, elected.as_slice()).map_err(broken)?;
            }
            for job in group.iter() {
                match job {
                    Job::Append { entries, .. } => {
                        for (index, encoded) in entries {
                            log.insert(index, encoded.as_slice()).map_err(broken)?;
                        }
                    }
                    Job::Vote(vote, _) => {
                        meta.insert(VOTE, vote.as_slice()).map_err(broken)?;
                    }
                    Job::TruncateFrom(from, _) => {
                        log.retain_in(*from.., |_, _| false).map_err(broken)?;
                    }
                    Job::Purge { upto, position, is_long } => {
                        let step = if *is_long { first_step(&log, *upto)? } else { None };
                        is_left = step.is_some();
                        let (upto, position) = step.unwrap_or_else(|| (*upto, position.clone()));
                        log.retain_in(..=upto, |_, _| false).map_err(broken)?;
                        meta.insert(PURGED, position.as_slice()).map_err(broken)?;
                    }
                    Job::Rest | Job::Erase(..) | Job::Close(..) => {}
                }
            }
        }
        let began = Instant::now();
        write.commit().map_err(broken)?;
        self.syncs.record(began.elapsed());
        if let Some(journal) = &mut *journal {
            journal.start_next_generation();
        }
        self.note_written(group, elected);
        self.tail.lock().note_taken();
        Ok(is_left)
    }

    /// Records that the group's entries and the `elected` vote are on disk.
    fn note_written(&self, group: &[Job], elected: Option<Vec<u8>>) {
        {
            let mut waiting = self.elected.lock();
            if *waiting == elected {
                *waiting = None;
            }
        }
        for job in group {
            let Job::Append { entries, bytes, .. } = job else { continue };
            if let Some((last, _)) = entries.last() {
                self.tail.lock().flushed = Some(*last);
            }
            self.grown_bytes.fetch_add(*bytes as u64, Ordering::Relaxed);
        }
    }
}

/// The last entry that the next purge step removes, with its encoded position; `None` if one step covers everything up
/// to `upto`. After each step the log is consistent, as after a smaller purge.
fn first_step(log: &impl ReadableTable<u64, &'static [u8]>, upto: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut bytes = 0;
    for row in log.range(..upto).map_err(broken)? {
        let (index, encoded) = row.map_err(broken)?;
        bytes += encoded.value().len();
        if bytes >= PURGE_STEP_BYTES {
            // If the entry is damaged, purge everything at once. It will never be read again.
            let Ok(entry) = decode::<Entry>(encoded.value()) else { return Ok(None) };
            return Ok(Some((index.value(), encode(&entry.log_id)?)));
        }
    }
    Ok(None)
}
