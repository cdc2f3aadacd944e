//! A sequential write-ahead file for the most recent log writes.
//!
//! Each redb transaction writes several scattered pages, which is several times slower than a sequential write. Small
//! groups therefore go here first. They are merged into redb when the journal is full, or when a write is more than an
//! append.
//!
//! ```text
//!   block of 4,096 bytes    mark │ 4,095 bytes of a record
//!   record                  length │ generation, number, entries, vote, committed position │ checksum │ padding to the
//!   end of its last block
//! ```
//! A block with a live record is never rewritten, so a later write cannot damage acknowledged data. redb stores the
//! last merged generation in the same transaction as the merge. The records of the next generation are valid from the
//! start of the file up to the first incomplete one. That record was never acknowledged, unless a record of the same or
//! a later generation follows it, which means that the disk lost data here or in redb. User data cannot look like a
//! record, because each block starts with a mark.
//!
//! The file is also the store's reserve. Its blocks are allocated in advance, and kept while the server is stopped. On a
//! full disk, where redb cannot grow, it is not merged and takes the votes and deletions that get the server out of that.
//!
//! Used only by the writer. Must never hold more than redb can merge in one transaction.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_bytes::{ByteBuf, Bytes};

use super::writer::Job;
use crate::disk;
use crate::rows::{decode_summed, encode_sized};

/// The file name, in the log's directory.
pub const JOURNAL: &str = "log.journal";
/// Its name after a clean shutdown, when it holds only zeros.
const RESERVE: &str = "log.reserve";

const BLOCK_BYTES: usize = 4_096;
/// The marks of a record's first block and of its other blocks. Newly extended space contains zeros.
const FIRST: u8 = 1;
const NEXT: u8 = 2;
/// The journal's capacity: a few hundred unbatched writes, which redb merges in a few milliseconds.
const JOURNAL_BYTES_MAX: u64 = 1024 * 1024;
/// Its capacity on a full disk.
const ALLOCATED_BYTES: u64 = 8 * 1024 * 1024;
/// A larger group goes directly to redb.
const RECORD_BYTES_MAX: usize = 128 * 1024;
/// The file grows in steps of this size, because each extension also needs a metadata write.
const GROWTH_BYTES: u64 = 128 * 1024;

/// One group of writes. `B` is a borrowed or owned byte string.
#[derive(Serialize, Deserialize)]
struct Record<B> {
    generation: u64,
    /// Within its generation, from 0.
    number: u64,
    entries: Vec<(u64, B)>,
    vote: Option<B>,
    committed: Option<B>,
}

/// The data that is in the journal but not yet in redb, in redb's encoding.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Recent {
    pub entries: Vec<(u64, Vec<u8>)>,
    pub vote: Option<Vec<u8>>,
    pub committed: Option<Vec<u8>>,
}

/// The open journal file.
pub struct Journal {
    file: File,
    /// The file's length.
    file_bytes: u64,
    /// Whether it has [`ALLOCATED_BYTES`].
    is_allocated: bool,
    generation: u64,
    /// The number and the offset of the next record.
    number: u64,
    at: u64,
    pub recent: Recent,
}

/// Creates an empty journal in `dir` unless one exists. The caller must sync the directory to make it durable.
pub fn make(dir: &Path) -> io::Result<()> {
    let path = dir.join(JOURNAL);
    if !path.try_exists()? && fs::rename(dir.join(RESERVE), &path).is_ok() {
        return Ok(());
    }
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path).map(drop)
}

/// Empties a merged journal, and keeps its blocks for [`make`]. Records that survive a crash are ignored as merged.
pub fn retire(dir: &Path) -> io::Result<()> {
    let path = dir.join(JOURNAL);
    let keep = || {
        let file = OpenOptions::new().write(true).open(&path)?;
        let bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        file.write_all_at(&vec![0; bytes], 0)?;
        fs::rename(&path, dir.join(RESERVE))
    };
    keep().or_else(|_| fs::remove_file(&path))
}

/// Durably overwrites a merged journal with zeros, under either of its names.
pub fn erase(dir: &Path) -> io::Result<()> {
    for name in [JOURNAL, RESERVE] {
        let file = match OpenOptions::new().write(true).open(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        file.write_all_at(&vec![0; bytes], 0)?;
        file.sync_data()?;
    }
    Ok(())
}

impl Journal {
    /// Reads the journal, if it exists. `taken` is the last generation that was merged into redb.
    ///
    /// # Errors
    /// The file cannot be read, or an acknowledged record is missing.
    pub fn open(path: &Path, taken: u64) -> io::Result<Option<Journal>> {
        disk::forget_cached(path);
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        let file_bytes = bytes.len() as u64;
        let is_allocated = disk::allocate(&file, ALLOCATED_BYTES);
        let mut journal = Journal {
            file,
            file_bytes,
            is_allocated,
            generation: taken + 1,
            number: 0,
            at: 0,
            recent: Recent::default(),
        };
        journal.load(&bytes)?;
        Ok(Some(journal))
    }

    fn load(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (blocks, _) = bytes.as_chunks::<BLOCK_BYTES>();
        let (generation, mut reached) = (self.generation, 0);
        let found = |at: usize| record(&blocks[at..]);
        let place = |record: &Record<ByteBuf>| (record.generation, record.number);
        while let Some((record, length)) =
            found(reached).filter(|(record, _)| place(record) == (generation, self.number))
        {
            self.recent.entries.extend(record.entries.into_iter().map(|(index, row)| (index, row.into_vec())));
            self.recent.vote = record.vote.map(ByteBuf::into_vec).or(self.recent.vote.take());
            self.recent.committed = record.committed.map(ByteBuf::into_vec).or(self.recent.committed.take());
            self.number += 1;
            reached += length;
        }
        let next = (generation, self.number);
        if (reached..blocks.len()).any(|at| found(at).is_some_and(|(record, _)| place(&record) > next)) {
            let why = "the journal continues after a lost record";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        self.at = (reached * BLOCK_BYTES) as u64;
        Ok(())
    }

    /// Whether a group can be written to the journal.
    pub(super) fn takes(&self, group: &[Job], is_disk_full: impl FnOnce() -> bool) -> bool {
        let is_added = group.iter().all(|job| matches!(job, Job::Append { .. } | Job::Vote(..)));
        let bytes: usize = group.iter().map(Job::bytes).sum();
        let is_usual = bytes <= RECORD_BYTES_MAX && self.at < JOURNAL_BYTES_MAX;
        is_added && (is_usual || (self.at + (bytes as u64) < ALLOCATED_BYTES && is_disk_full()))
    }

    /// Writes and syncs a group, along with the deferred vote (which precedes the group's own votes) and the committed
    /// position.
    ///
    /// # Errors
    /// The write fails. The next write then overwrites this one.
    pub(super) fn write(&mut self, group: &[Job], vote: Option<&[u8]>, committed: Option<Vec<u8>>) -> io::Result<()> {
        let (mut entries, mut bytes, mut vote) = (Vec::new(), 0, vote);
        for job in group {
            match job {
                Job::Append { entries: rows, bytes: more, .. } => {
                    entries.extend(rows.iter().map(|(index, row)| (*index, Bytes::new(row))));
                    bytes += more;
                }
                Job::Vote(newer, _) => vote = Some(newer),
                _ => {}
            }
        }
        let record = Record {
            generation: self.generation,
            number: self.number,
            entries,
            vote: vote.map(Bytes::new),
            committed: committed.as_deref().map(Bytes::new),
        };
        let mut blocks = in_blocks(&encode_sized(&record, bytes + bytes / 8)?);
        let end = self.at + blocks.len() as u64;
        if end > self.file_bytes {
            let more = end.next_multiple_of(GROWTH_BYTES) - end;
            blocks.resize(blocks.len() + usize::try_from(more).unwrap_or(0), 0);
        }
        self.file.write_all_at(&blocks, self.at)?;
        self.file.sync_data()?;

        self.file_bytes = self.file_bytes.max(self.at + blocks.len() as u64);
        (self.at, self.number) = (end, self.number + 1);
        self.recent.vote = vote.map(<[u8]>::to_vec).or(self.recent.vote.take());
        self.recent.committed = committed.or(self.recent.committed.take());
        Ok(())
    }

    /// Takes ownership of a written group's encoded entries, which nothing else needs.
    pub(super) fn keep(&mut self, group: &mut [Job]) {
        for job in group {
            if let Job::Append { entries, .. } = job {
                self.recent.entries.append(entries);
            }
        }
    }

    /// Accepts no more writes until the next merge.
    pub fn pause(&mut self) {
        self.at = ALLOCATED_BYTES;
    }

    /// The generation that redb records when it merges the journal.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Starts the next generation at the front of the file, after a merge.
    pub fn start_next_generation(&mut self) {
        self.generation += 1;
        (self.number, self.at) = (0, 0);
        self.recent = Recent::default();
        self.is_allocated = self.is_allocated || disk::allocate(&self.file, ALLOCATED_BYTES);
    }
}

/// Splits a record into marked and padded blocks.
fn in_blocks(row: &[u8]) -> Vec<u8> {
    let mut record = u32::try_from(row.len()).unwrap_or(u32::MAX).to_le_bytes().to_vec();
    record.extend_from_slice(row);
    let mut blocks = Vec::with_capacity(record.len().next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES);
    for (at, part) in record.chunks(BLOCK_BYTES - 1).enumerate() {
        blocks.push(if at == 0 { FIRST } else { NEXT });
        blocks.extend_from_slice(part);
    }
    blocks.resize(blocks.len().next_multiple_of(BLOCK_BYTES), 0);
    blocks
}

/// The record at the start of `blocks`, if it is complete, and its number of blocks.
fn record(blocks: &[[u8; BLOCK_BYTES]]) -> Option<(Record<ByteBuf>, usize)> {
    let (mark, begin) = blocks.first()?.split_first()?;
    let (length, _) = begin.split_first_chunk::<4>()?;
    let bytes = length.len() + usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let blocks = blocks.get(..bytes.div_ceil(BLOCK_BYTES - 1))?;
    if *mark != FIRST || blocks.iter().skip(1).any(|block| block[0] != NEXT) {
        return None;
    }
    let all: Vec<u8> = blocks.iter().flat_map(|block| &block[1..]).copied().collect();
    Some((decode_summed(&all[length.len()..bytes]).ok()?, blocks.len()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::sync::oneshot;

    use super::*;

    fn vote(text: &str) -> Job {
        Job::Vote(text.as_bytes().to_vec(), oneshot::channel().0)
    }

    /// A journal with records of one, two and one block.
    fn filled(dir: &Path) -> Journal {
        make(dir).unwrap();
        let mut journal = open(dir, 0).unwrap();
        for text in ["one".to_owned(), "2".repeat(5_000), "three".to_owned()] {
            journal.write(&[vote(&text)], None, None).unwrap();
        }
        journal
    }

    fn open(dir: &Path, taken: u64) -> io::Result<Journal> {
        Journal::open(&dir.join(JOURNAL), taken).map(|journal| journal.expect("it was made"))
    }

    #[test]
    fn writes_stay_in_journal_until_redb_has_them() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Journal::open(&dir.path().join(JOURNAL), 0).unwrap().is_none());
        let mut journal = filled(dir.path());
        journal.write(&[], Some(b"elected"), Some(b"5".to_vec())).unwrap();
        let recent = Recent { vote: Some(b"elected".to_vec()), committed: Some(b"5".to_vec()), ..Recent::default() };
        assert_eq!(journal.recent, recent);
        let mut again = open(dir.path(), 0).unwrap();
        assert_eq!((again.recent, again.number, again.at), (recent, 4, journal.at));
        again.recent = Recent::default();

        assert_eq!(open(dir.path(), 1).unwrap().recent, Recent::default(), "redb has it");
        journal.start_next_generation();
        journal.write(&[vote("next")], Some(b"before it"), None).unwrap();
        assert_eq!(open(dir.path(), 1).unwrap().recent.vote.as_deref(), Some(&b"next"[..]));
        assert_eq!(open(dir.path(), 2).unwrap().recent, Recent::default());
    }

    #[test]
    fn torn_write_is_dropped_and_lost_acknowledged_write_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        filled(dir.path());
        let path = dir.path().join(JOURNAL);
        let whole = std::fs::read(&path).unwrap();
        for (at, found) in
            [(0, None), (BLOCK_BYTES + 100, None), (2 * BLOCK_BYTES + 1, None), (3 * BLOCK_BYTES + 8, Some(2))]
        {
            let mut torn = whole.clone();
            torn[at] ^= 4;
            File::create(&path).unwrap().write_all(&torn).unwrap();
            assert_eq!(open(dir.path(), 0).ok().map(|journal| journal.number), found, "a bit of byte {at}");
        }
        // The last write is torn at various lengths.
        for bytes in [0, 1, 100, BLOCK_BYTES, 2 * BLOCK_BYTES, 3 * BLOCK_BYTES, 3 * BLOCK_BYTES + 9] {
            std::fs::write(&path, &whole[..bytes]).unwrap();
            let number = open(dir.path(), 0).unwrap().number;
            assert_eq!(number, [0, 1, 1, 2][bytes / BLOCK_BYTES], "{bytes} bytes");
        }
    }

    #[test]
    fn log_missing_data_taken_from_journal_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        make(dir.path()).unwrap();
        let mut journal = open(dir.path(), 0).unwrap();
        journal.write(&[vote("first")], None, None).unwrap();
        journal.start_next_generation();
        journal.write(&[vote("second")], None, None).unwrap();
        assert_eq!(open(dir.path(), 1).unwrap().number, 1);
        assert!(open(dir.path(), 0).is_err());
    }

    #[test]
    fn record_completed_by_stale_bytes_is_invalid() {
        let dir = tempfile::tempdir().unwrap();
        make(dir.path()).unwrap();
        let mut journal = open(dir.path(), 0).unwrap();
        let write = |journal: &mut Journal, text: Vec<u8>| {
            journal.write(&[Job::Vote(text, oneshot::channel().0)], None, None).unwrap();
            std::fs::read(dir.path().join(JOURNAL)).unwrap()
        };
        // Where the next record's value ends and its checksum lies, this one has bytes that decode as another value
        // ending with the record.
        let end = [&[0xc4, 10][..], &[7; 10]].concat();
        let before = write(&mut journal, [vec![7; 5_000], end].concat());
        journal.start_next_generation();
        let mut torn = write(&mut journal, vec![8; 5_000]);
        assert_eq!(open(dir.path(), 1).unwrap().number, 1);
        torn[BLOCK_BYTES..].copy_from_slice(&before[BLOCK_BYTES..]);
        std::fs::write(dir.path().join(JOURNAL), torn).unwrap();
        assert_eq!(open(dir.path(), 1).unwrap().number, 0);
    }

    #[test]
    fn user_data_is_never_mistaken_for_a_record() {
        let dir = tempfile::tempdir().unwrap();
        make(dir.path()).unwrap();
        let mut journal = open(dir.path(), 0).unwrap();
        let like = Record::<&Bytes> { generation: 1, number: 7, entries: Vec::new(), vote: None, committed: None };
        let like = in_blocks(&encode_sized(&like, 0).unwrap()).repeat(3);
        // Try various offsets within the block.
        for shift in (0..BLOCK_BYTES).step_by(61) {
            let text = [&vec![0; shift][..], &like].concat();
            journal.write(&[Job::Vote(text, oneshot::channel().0)], None, None).unwrap();
            // Its start is lost, as in a torn write.
            journal.file.write_all_at(&[0], 0).unwrap();
            assert_eq!(open(dir.path(), 0).unwrap().number, 0);
            (journal.number, journal.at) = (0, 0);
        }
    }

    #[test]
    fn the_reserve_is_used_only_on_a_full_disk_and_is_emptied_by_a_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = filled(dir.path());
        journal.write(&[vote(&"x".repeat(1 << 20))], None, None).unwrap();
        let late = [vote("late")];
        assert!(!journal.takes(&late, || false));
        assert!(journal.takes(&late, || true));

        journal.write(&late, None, None).unwrap();
        assert_eq!(open(dir.path(), 0).unwrap().recent.vote.as_deref(), Some(&b"late"[..]));
        journal.pause();
        assert!(!journal.takes(&late, || true));

        retire(dir.path()).unwrap();
        make(dir.path()).unwrap();
        let again = open(dir.path(), 0).unwrap();
        assert_eq!((again.file_bytes, again.recent), (journal.file_bytes, Recent::default()));
    }
}
