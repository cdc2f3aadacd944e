//! The in-memory part of the log: its newest entries, and its start and end.
//!
//! Pure. Must never drop an entry that is not on disk.

use std::collections::BTreeMap;
use std::io;

use super::{TAIL_BYTES_MAX, entry_at};
use crate::rows::decode;
use crate::types::{Entry, LogId, Vote, log_index};

/// How many bytes and entries stay in memory after they are fully replicated. The next leader may need them, and
/// heartbeats refer to one of the last.
const SETTLED_BYTES_MIN: usize = 1024 * 1024;
const SETTLED_ENTRIES_MIN: usize = 16;

/// The part of the log that Raft can read without I/O.
#[derive(Default)]
pub(super) struct Tail {
    /// Entries up to `last`, without a gap, with their encoded size.
    pub entries: BTreeMap<u64, (Entry, usize)>,
    pub bytes: usize,
    /// The bytes and the number of the entries that were dropped last.
    pub forgotten: (u64, u64),
    /// The last entry that is on disk. Indexes start at 0.
    pub flushed: Option<u64>,
    /// The last entry that is in redb rather than only in the journal. Later entries must stay in `entries`.
    pub taken: Option<u64>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

impl Tail {
    /// Prepends an entry that was read from disk. Returns false when the tail is full.
    pub fn take_older(&mut self, index: u64, encoded: &[u8]) -> io::Result<bool> {
        if self.bytes + encoded.len() > TAIL_BYTES_MAX && !self.entries.is_empty() {
            return Ok(false);
        }
        let expected = self.entries.keys().next().map(|first| first.saturating_sub(1));
        let entry = entry_at(index, expected, encoded)?;
        if self.entries.is_empty() {
            self.last = Some(entry.log_id);
            (self.flushed, self.taken) = (Some(index), Some(index));
        }
        self.bytes += encoded.len();
        self.entries.insert(index, (entry, encoded.len()));
        Ok(true)
    }

    /// Appends an entry that was read from the journal.
    pub fn take_newer(&mut self, index: u64, encoded: &[u8]) -> io::Result<()> {
        let entry: Entry = decode(encoded)?;
        self.last = Some(entry.log_id);
        self.flushed = Some(index);
        self.bytes += encoded.len();
        self.entries.insert(index, (entry, encoded.len()));
        Ok(())
    }

    /// Records that all flushed entries are in redb.
    pub fn note_taken(&mut self) {
        self.taken = self.flushed;
    }

    /// The approximate size of the log on disk.
    pub fn log_bytes(&self) -> u64 {
        self.bytes_behind(log_index(self.purged).unwrap_or(0))
    }

    /// The approximate size of the entries after `index`, estimated from those in memory and those dropped last.
    pub fn bytes_behind(&self, index: u64) -> u64 {
        let count = log_index(self.last).unwrap_or(0).saturating_sub(index);
        let here = (self.bytes as u64, self.entries.len() as u64);
        let others = if self.forgotten.1 == 0 { here } else { self.forgotten };
        let take = |(bytes, entries): (u64, u64), count: u64| bytes.saturating_mul(count) / entries.max(1);
        take(here, count.min(here.1)) + take(others, count.saturating_sub(here.1))
    }

    /// The approximate size of the unpurged entries up to `index`.
    pub fn bytes_upto(&self, index: u64) -> u64 {
        self.log_bytes().saturating_sub(self.bytes_behind(index))
    }

    pub fn read(&self, start: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let mut bytes = 0;
        let fits = |(_, (entry, size)): (&u64, &(Entry, usize))| {
            let fits = bytes == 0 || bytes + size <= bytes_max;
            bytes += size;
            fits.then(|| entry.clone())
        };
        self.entries.range(start..end).map_while(fits).collect()
    }

    /// Whether exactly this entry is in memory.
    pub fn has(&self, id: LogId) -> bool {
        self.last == Some(id) || self.entries.get(&id.index).is_some_and(|(entry, _)| entry.log_id == id)
    }

    /// Drops the oldest entries that can be reread, until `bytes` remain.
    pub fn shrink(&mut self, bytes: usize) {
        self.forget(u64::MAX, bytes, 0);
    }

    /// Drops the entries up to `upto`, which are unlikely to be read again, except for the newest.
    pub fn settle(&mut self, upto: u64) {
        self.forget(upto, SETTLED_BYTES_MIN, SETTLED_ENTRIES_MIN);
    }

    fn forget(&mut self, upto: u64, bytes_min: usize, entries_min: usize) {
        while self.bytes > bytes_min
            && self.entries.len() > entries_min
            && let Some(first) = self.entries.first_entry()
            && Some(*first.key()) <= self.taken.min(Some(upto))
        {
            let size = first.remove().1;
            self.bytes -= size;
            let (bytes, count) = (self.forgotten.0 + size as u64, self.forgotten.1 + 1);
            self.forgotten = if bytes > TAIL_BYTES_MAX as u64 { (bytes / 2, count / 2) } else { (bytes, count) };
        }
    }
}
