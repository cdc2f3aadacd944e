//! Snapshots: the replicated state in one checksummed file, written beside and renamed into place, so that a file with the right
//! name is whole or was damaged later. The newest two are kept: a damaged one falls back to the one before it, as long as
//! the log still reaches back that far.
//!
//! File: `PHXSNAP1`, then MessagePack values (header, then one for each key), then the SHA-256 of everything before it. `PHXSNAP2` if some values are
//! encrypted, which earlier versions must not take for objects. `PHXPOSN1`: a witness's, which says how far it is and has no keys. Nobody may take
//! that for an empty store.
//! All functions block; the Raft glue calls them on blocking threads.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use phalanx_sys::files::sync_directory;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::disk;
use super::faults::StoreFaults;
use super::network::encode;
use super::packed::Packed;
use super::state::{Image, Session};
use super::types::{SnapshotMeta, log_index};
use super::{KeyValue, Revision, ServerId};

const MAGIC: &[u8; 8] = b"PHXSNAP1";
/// Of one with encrypted values.
const MAGIC_ENCRYPTED: &[u8; 8] = b"PHXSNAP2";
/// Of a witness's.
const MAGIC_POSITION: &[u8; 8] = b"PHXPOSN1";
const SNAPSHOTS_KEPT: usize = 2;
/// What the file of one ends in that is being received.
const PART: &str = "part";
/// And of one that was set aside.
const DAMAGED: &str = "damaged";
const BUFFER_BYTES: usize = 256 * 1024;
/// The disk is given so much at a time. The log is written meanwhile, and would have to wait for all of a large snapshot.
const SYNC_BYTES: usize = 32 * 1024 * 1024;
/// How often Raft counts as having asked for a snapshot that somebody needs.
const NEEDED: u64 = 1 << 32;
/// What a snapshot leaves free, for the log. Less than what is free when writes are refused: a small one helps then.
const ROOM_BYTES_LEFT: u64 = 8 * 1024 * 1024;
/// What a snapshot takes for each key, beside the key and its value, about.
pub const KEY_OVERHEAD_BYTES: u64 = 64;

/// A finished snapshot on disk.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub meta: SnapshotMeta,
    pub path: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Header {
    meta: SnapshotMeta,
    revision: Revision,
    compacted: Revision,
    commands: u64,
    sessions: BTreeMap<u128, Session>,
    keys: u64,
}

/// The directory of one server's snapshots.
#[derive(Clone, Debug)]
pub struct SnapshotDir {
    dir: Arc<Path>,
    current: Arc<Mutex<Option<SnapshotFile>>>,
    /// The current one as it was read when the directory was opened, until somebody wants to know what is in it.
    opened: Arc<Mutex<Option<(SnapshotFile, Image)>>>,
    temporaries: Arc<AtomicU64>,
    /// How often Raft has asked for a snapshot since the newest.
    asked: Arc<AtomicU64>,
    /// The current one has to be replaced.
    damaged: Arc<AtomicBool>,
    /// Who is being sent one, and its last entry.
    sent: Arc<Mutex<BTreeMap<ServerId, u64>>>,
    /// Held while one is taken in that has come as a whole.
    pub taking: Arc<tokio::sync::Mutex<()>>,
    /// The last entry of one that another server has and this disk has no room for, and what to do.
    lacking: Arc<Mutex<Option<(u64, String)>>>,
    /// The last one that came found no room, whatever the disk says of that.
    found_none: Arc<AtomicBool>,
    pub faults: StoreFaults,
}

impl SnapshotDir {
    /// Find the newest whole snapshot; leftovers of interrupted writes are removed. Damaged ones stay until [`SnapshotDir::set_aside`].
    pub fn open(dir: &Path, faults: StoreFaults) -> io::Result<SnapshotDir> {
        fs::create_dir_all(dir)?;
        let snapshots = SnapshotDir {
            dir: Arc::from(dir),
            current: Arc::default(),
            opened: Arc::default(),
            temporaries: Arc::default(),
            asked: Arc::default(),
            damaged: Arc::default(),
            sent: Arc::default(),
            taking: Arc::default(),
            lacking: Arc::default(),
            found_none: Arc::default(),
            faults,
        };
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(path)?;
            }
        }
        for path in snapshots.files()?.into_iter().rev() {
            let found = read(&path).map(|(meta, image)| (meta, Some(image)));
            let position = || whole(&path, &[MAGIC_POSITION]).map(|meta| (meta, None));
            match found.or_else(|error| position().map_err(|_| error)) {
                Ok((meta, image)) => {
                    let file = SnapshotFile { meta, path };
                    *snapshots.opened.lock() = image.map(|image| (file.clone(), image));
                    *snapshots.current.lock() = Some(file);
                    break;
                }
                Err(error) => tracing::error!(snapshot = %path.display(), %error, "a snapshot is damaged"),
            }
        }
        Ok(snapshots)
    }

    /// Gives all that are newer than the current one names under which nobody looks for them. Right after [`SnapshotDir::open`], by whoever can do without
    /// them: what could not be read now may be whole at the next start.
    pub fn set_aside(&self) -> io::Result<()> {
        let current = self.current().map(|file| file.path);
        for path in self.files()?.into_iter().filter(|path| Some(path) > current.as_ref()) {
            fs::rename(&path, path.with_extension(DAMAGED))?;
        }
        Ok(())
    }

    /// The newest snapshot.
    pub fn current(&self) -> Option<SnapshotFile> {
        self.current.lock().clone()
    }

    /// What a snapshot holds. That of the one that was found when the directory was opened is here once, and is not read again.
    pub fn load(&self, path: &Path) -> io::Result<(SnapshotMeta, Image)> {
        let opened = self.opened.lock().take().filter(|(file, _)| file.path == path);
        opened.map_or_else(|| read(path), |(file, image)| Ok((file.meta, image)))
    }

    /// Raft asks for a snapshot. One is wanted when it has asked `often` enough since the newest, or somebody needs it.
    pub fn is_wanted(&self, often: u64) -> bool {
        self.asked.fetch_add(1, Ordering::Relaxed) + 1 >= often
    }

    /// The next time that Raft asks for a snapshot, one is wanted.
    pub fn need(&self) {
        self.asked.store(NEEDED, Ordering::Relaxed);
    }

    /// Looks whether a snapshot that could not be sent is damaged here, or gone: whoever needs it would never get it.
    pub fn doubt(&self, path: &Path) {
        if let Err(error) = check(path)
            && self.current().is_some_and(|current| current.path == path)
        {
            tracing::error!(snapshot = %path.display(), %error, "a snapshot is damaged, and another one is made");
            self.damaged.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the current one was found to be damaged since this was last asked.
    pub fn was_damaged(&self) -> bool {
        self.damaged.swap(false, Ordering::Relaxed)
    }

    /// A server is being sent a snapshot that ends with this entry.
    pub fn note_sent(&self, to: ServerId, last: u64) {
        self.sent.lock().insert(to, last);
    }

    /// It does not get that one.
    pub fn note_lost(&self, to: ServerId) {
        self.sent.lock().remove(&to);
    }

    /// Whether a server has yet to take a snapshot that it is being sent. `is_over` says whether one has everything up to an entry, or is of no
    /// interest any more.
    pub fn is_sent(&self, is_over: impl Fn(ServerId, u64) -> bool) -> bool {
        let mut sent = self.sent.lock();
        sent.retain(|to, last| !is_over(*to, *last));
        !sent.is_empty()
    }

    /// Write a snapshot and make it the current one. On disk when it returns.
    pub fn write(&self, meta: SnapshotMeta, image: &Image) -> io::Result<SnapshotFile> {
        let temporary = self.temporary();
        let written = self.faults.check_snapshot().and_then(|()| write_file(&temporary, &meta, image, &|_| Ok(())));
        self.finish(written.map(|()| meta), &temporary)
    }

    /// Write down how far a witness is, as the current snapshot. On disk when it returns.
    pub fn write_position(&self, meta: SnapshotMeta) -> io::Result<SnapshotFile> {
        let temporary = self.temporary();
        let (written, nothing) = (self.faults.check_snapshot(), Image::default());
        let written = written.and_then(|()| write_as(MAGIC_POSITION, &temporary, &meta, &nothing, &|_| Ok(())));
        self.finish(written.map(|()| meta), &temporary)
    }

    /// Whether the disk takes a snapshot of about so many bytes. What cannot be asked is taken for room: the write itself will tell.
    pub fn has_room(&self, bytes: u64) -> bool {
        disk::free_bytes(&self.dir).is_none_or(|free| free >= bytes.saturating_add(ROOM_BYTES_LEFT))
    }

    /// Notes why a snapshot was not received. Of a quota or a thin pool that is used up, nothing else may tell.
    pub fn note_failed(&self, error: &io::Error) {
        self.found_none.store(disk::is_full(error), Ordering::Relaxed);
    }

    /// Whether the disk takes so many bytes more of a snapshot that another server has, and that ends with this entry. Once not, after one that found no
    /// room: whoever sends it would begin anew at once, again and again, and so it pauses.
    pub fn takes(&self, last: u64, bytes: u64) -> bool {
        let found_none = self.found_none.swap(false, Ordering::Relaxed);
        let takes = !found_none && self.faults.check_snapshot().is_ok() && self.has_room(bytes);
        let reason = || {
            let (mib, dir) = (bytes.div_ceil(1 << 20), self.dir.display());
            format!("{dir} has no room for the {mib} MiB that this server lacks; make room there, and it catches up")
        };
        let mut lacking = self.lacking.lock();
        let was_lacking = lacking.is_some();
        *lacking = (!takes).then(|| (last, reason()));
        if let Some((_, reason)) = lacking.as_ref().filter(|_| !was_lacking) {
            tracing::warn!(reason, "this server stays behind the others");
        }
        takes
    }

    /// Why this server stays behind the others, if it has not applied by now what there was no room for.
    pub fn lacks_room(&self, applied: u64) -> Option<String> {
        self.lacking.lock().as_ref().filter(|(last, _)| *last > applied).map(|(_, reason)| reason.clone())
    }

    /// A name for a file that is not whole, or not checked; hand it to [`SnapshotDir::adopt`]. It is nobody else's, and gone after a start.
    pub fn temporary(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", self.temporaries.fetch_add(1, Ordering::Relaxed)))
    }

    /// The file to receive a snapshot into. What came of it before a connection broke off is there still, also after a start.
    pub fn part(&self, meta: &SnapshotMeta) -> PathBuf {
        let (leader, index) =
            meta.last_log_id.map_or((None, 0), |last| (Some(*last.committed_leader_id()), last.index));
        let (term, server) = leader.map_or((0, 0), |leader| (leader.term, leader.node_id));
        self.dir.join(format!("{index:020}-{term}-{server}.{PART}"))
    }

    /// How much of a snapshot has come, in bytes. What came of others is removed: nobody goes on with that.
    pub fn kept(&self, meta: &SnapshotMeta) -> u64 {
        let wanted = self.part(meta);
        for other in self.ending(&[PART]).into_iter().filter(|path| *path != wanted) {
            // Whatever stays is tried again with the next one.
            let _ = fs::remove_file(other);
        }
        fs::metadata(wanted).map_or(0, |file| file.len())
    }

    /// The files whose names have one of these endings.
    fn ending(&self, endings: &[&str]) -> Vec<PathBuf> {
        let entries = fs::read_dir(&*self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let ends_so = |path: &PathBuf| endings.iter().any(|ending| path.extension().is_some_and(|own| own == *ending));
        entries.filter(ends_so).collect()
    }

    /// Check a received file, and have the disk keep it; gives what it is of. Before Raft has it: a failure there would end the server, and here it costs
    /// one try.
    pub fn secure(&self, received: &Path) -> io::Result<SnapshotMeta> {
        let meta = check(received)?;
        // Of a quota or a thin pool that is used up, nothing else may tell.
        self.faults.check_snapshot().and_then(|()| File::open(received)?.sync_all())?;
        Ok(meta)
    }

    /// Read a received file that is [secure](SnapshotDir::secure), and make it the current snapshot. It is removed when it is not whole. `known` gives
    /// what is in memory already and equal.
    pub fn adopt(
        &self,
        temporary: &Path,
        known: impl Fn(&Packed) -> Option<Packed>,
    ) -> io::Result<(SnapshotMeta, Image)> {
        let found = self.faults.check_write().and_then(|()| read_beside(temporary, known));
        let (meta, image) = match found {
            Ok((meta, image)) => (Ok(meta), image),
            Err(error) => (Err(error), Image::default()),
        };
        self.finish(meta, temporary).map(|file| (file.meta, image))
    }

    fn finish(&self, meta: io::Result<SnapshotMeta>, temporary: &Path) -> io::Result<SnapshotFile> {
        let renamed = meta.and_then(|meta| {
            let index = log_index(meta.last_log_id).unwrap_or(0);
            let path = self.dir.join(format!("{index:020}.snapshot"));
            fs::rename(temporary, &path)?;
            sync_directory(&self.dir)?;
            Ok(SnapshotFile { meta, path })
        });
        let Ok(snapshot) = renamed else {
            // The first error is the one to tell; an unfinished file is also removed at the next start.
            let _ = fs::remove_file(temporary);
            return renamed;
        };
        self.asked.store(0, Ordering::Relaxed);
        let mut current = self.current.lock();
        if current.as_ref().is_none_or(|current| current.meta.last_log_id <= snapshot.meta.last_log_id) {
            *current = Some(snapshot.clone());
        }
        // Nobody needs these now that there is a newer one, which is whole.
        for other in self.ending(&[PART, DAMAGED]).into_iter().filter(|other| *other < snapshot.path) {
            // Whatever stays is tried again with the next one.
            let _ = fs::remove_file(other);
        }
        let files = self.files()?;
        for old in &files[..files.len().saturating_sub(SNAPSHOTS_KEPT)] {
            fs::remove_file(old)?;
        }
        Ok(snapshot)
    }

    /// Oldest first: the names are indexes of the log with leading zeros.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&*self.dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "snapshot") {
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }
}

/// Write a whole file, and have the disk keep it. `go_on` hears after each large piece about how many bytes are there, and may end it.
pub fn write_file(
    path: &Path,
    meta: &SnapshotMeta,
    image: &Image,
    go_on: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    write_as(if image.is_encrypted() { MAGIC_ENCRYPTED } else { MAGIC }, path, meta, image, go_on)
}

fn write_as(
    magic: &[u8; 8],
    path: &Path,
    meta: &SnapshotMeta,
    image: &Image,
    go_on: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    // Behind the buffer, so that the checksum is of large pieces: what comes is of a few bytes.
    let file = Hashing { inner: File::create(path)?, hash: Context::new(&SHA256) };
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    out.write_all(magic)?;
    let header = Header {
        meta: meta.clone(),
        revision: image.revision,
        compacted: image.compacted,
        commands: image.commands,
        sessions: image.sessions.clone(),
        keys: image.kvs.len() as u64,
    };
    out.write_all(&encode(&header).map_err(io::Error::other)?)?;
    let (mut pending_bytes, mut written_bytes) = (0, 0);
    for kv in &image.kvs {
        rmp_serde::encode::write(&mut out, &KeyValue::from(kv)).map_err(io::Error::other)?;
        pending_bytes += kv.size();
        written_bytes += kv.size() as u64 + KEY_OVERHEAD_BYTES;
        if pending_bytes >= SYNC_BYTES {
            pending_bytes = 0;
            out.get_ref().inner.sync_data()?;
            go_on(written_bytes)?;
        }
    }
    let Hashing { mut inner, hash } = out.into_inner().map_err(|error| error.into_error())?;
    inner.write_all(hash.finish().as_ref())?;
    inner.sync_all()
}

/// Check the whole file against its checksum, then read it.
pub fn read(path: &Path) -> io::Result<(SnapshotMeta, Image)> {
    read_beside(path, |_| None)
}

/// The same beside a state that is there already: `known` gives what that has of a key if it is equal, so that it is not in memory twice.
fn read_beside(path: &Path, known: impl Fn(&Packed) -> Option<Packed>) -> io::Result<(SnapshotMeta, Image)> {
    check(path)?;
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
    let header = read_header(&mut file)?;
    let mut values = rmp_serde::Deserializer::new(file);
    let mut kvs = Vec::new();
    for _ in 0..header.keys {
        let kv = Packed::from(&KeyValue::deserialize(&mut values).map_err(damaged)?);
        kvs.push(known(&kv).unwrap_or(kv));
    }
    let Header { meta, revision, compacted, commands, sessions, .. } = header;
    Ok((meta, Image { revision, compacted, commands, sessions, kvs }))
}

/// Check the whole file against its checksum; gives what it is of.
fn check(path: &Path) -> io::Result<SnapshotMeta> {
    whole(path, &[MAGIC, MAGIC_ENCRYPTED])
}

fn whole(path: &Path, magics: &[&[u8; 8]]) -> io::Result<SnapshotMeta> {
    let mut file = File::open(path)?;
    let body = file.metadata()?.len().checked_sub(SHA256_OUTPUT_LEN as u64);
    let body = body.ok_or_else(|| damaged("it is too short"))?;
    let mut hash = Context::new(&SHA256);
    let mut left = body;
    let mut buffer = vec![0; BUFFER_BYTES];
    while left > 0 {
        let want = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..want])?;
        hash.update(&buffer[..want]);
        left -= want as u64;
    }
    let mut sum = [0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut sum)?;
    if hash.finish().as_ref() != sum {
        return Err(damaged("its checksum is wrong"));
    }
    file.seek(SeekFrom::Start(0))?;
    let mut file = BufReader::new(file);
    let mut magic = [0; MAGIC.len()];
    file.read_exact(&mut magic)?;
    if !magics.iter().any(|known| **known == magic) {
        return Err(damaged("it is no snapshot of this version"));
    }
    read_header(&mut file).map(|header| header.meta)
}

/// Leaves the file where the keys begin. The header is read as messages are, from memory: to read one from a file would be a quarter of a megabyte of
/// program.
fn read_header(file: &mut BufReader<File>) -> io::Result<Header> {
    let mut copying = Copying { file, copy: Vec::new() };
    IgnoredAny::deserialize(&mut rmp_serde::Deserializer::new(&mut copying)).map_err(damaged)?;
    rmp_serde::from_slice(&copying.copy).map_err(damaged)
}

/// Keeps what is read.
struct Copying<'a> {
    file: &'a mut BufReader<File>,
    copy: Vec<u8>,
}

impl Read for Copying<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.copy.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

fn damaged(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a damaged snapshot: {error}"))
}

struct Hashing<W> {
    inner: W,
    hash: Context,
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests;
