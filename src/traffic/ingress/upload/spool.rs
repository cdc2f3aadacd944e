//! Keeps bodies of unknown length on disk until they are complete.
//!
//! All bodies of a process share unnamed files, in extents, because the sandbox opens no file. So nothing outlives the
//! process, and no upload depends on the agent. An extent returns to the file system as soon as it has been read, because
//! the pod may be storing the same body on the same disk.
//!
//! Only *spare* space is used, which is what is free beyond the node's eviction threshold. One body may take half of
//! that, those of one namespace four sevenths, and all of them two thirds. Unfinished bodies give way when others fill
//! the disk.
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use parking_lot::{Mutex, MutexGuard};
use phalanx_sys::spawn_blocking;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// The size of each write and read.
pub const BLOCK_BYTES: usize = 64 << 10;
const EXTENT_BYTES: u64 = 16 * BLOCK_BYTES as u64;
/// Writers wait for the disk after this much. Dirty pages count as the process's memory, and delay the store's fsync.
const UNSYNCED_BYTES_MAX: u64 = 32 << 20;
/// The number of threads that wait for the disk. Further bodies wait for one of them, and their clients in their sockets.
const THREADS_MAX: usize = 4;
/// The fraction of the machine's memory that a file in memory may take. The data plane's cgroup has room for that.
const MEMORY_FRACTION: u64 = 16;
/// The number of files into which a spool is split at most, and the fraction of the open file limit that they may take.
const FILES_MAX: u64 = 512;
const OPEN_FILES_FRACTION: u64 = 32;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The files in which a proxy buffers large bodies.
pub struct Spool {
    /// Never empty. The extents are numbered through all of them.
    files: Vec<File>,
    extents_per_file: u64,
    reserve_bytes: u64,
    /// The length that the files together never exceed.
    bytes_max: u64,
    /// Locked only on blocking threads, and for as long as the disk takes.
    state: Mutex<State>,
    /// The extents of dropped bodies, until a thread frees them.
    dropped: Mutex<Vec<u64>>,
    /// The bytes in the extents of each namespace that has any.
    usage: Mutex<BTreeMap<String, u64>>,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct State {
    /// The length of all files, in extents.
    extents: u64,
    free: BTreeSet<u64>,
    unsynced_bytes: u64,
    /// The indexes of the files that have those bytes.
    unsynced_files: BTreeSet<usize>,
    warned_at: Option<Instant>,
}

/// The part of one body that is in the spool. It consists of whole blocks.
pub struct Spooled {
    spool: Arc<Spool>,
    namespace: String,
    /// Those that have not been read completely, in the order of the body.
    extents: VecDeque<u64>,
    written_bytes: u64,
    read_bytes: u64,
}

impl Spool {
    /// Takes an empty file that has no name. `reserve_bytes` of its disk always stay free. Call it outside the sandbox.
    ///
    /// # Errors
    /// The disk cannot be measured.
    pub fn new(file: File, reserve_bytes: u64) -> io::Result<Self> {
        let disk = rustix::fs::fstatvfs(&file)?;
        let of_disk = disk.f_blocks.saturating_mul(disk.f_frsize) / 3 * 2;
        let memory = is_in_memory(&file).then(phalanx_sys::footprint::limit_bytes).flatten();

        Ok(Self {
            files: vec![file],
            extents_per_file: u64::MAX,
            reserve_bytes,
            bytes_max: memory.map_or(of_disk, |memory| of_disk.min(memory / MEMORY_FRACTION)),
            state: Mutex::default(),
            dropped: Mutex::default(),
            usage: Mutex::default(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        })
    }

    /// Continues in further files, so that none exceeds a process's file size limit of at least 1 MiB. `create` returns
    /// an empty file on the same disk. If it fails, the spool is smaller.
    #[must_use]
    pub fn split(mut self, file_bytes_max: u64, create: impl FnMut() -> io::Result<File>) -> Self {
        self.extents_per_file = file_bytes_max / EXTENT_BYTES;
        let file_bytes = self.extents_per_file * EXTENT_BYTES;

        let files_max = FILES_MAX.min(phalanx_sys::open_files::limit() / OPEN_FILES_FRACTION);
        let further = self.bytes_max.div_ceil(file_bytes).min(files_max).saturating_sub(1);
        self.files.extend(std::iter::repeat_with(create).take(further as usize).map_while(Result::ok));

        self.bytes_max = self.bytes_max.min(self.files.len() as u64 * file_bytes);
        self
    }

    /// The index of an extent's file, and its offset there.
    fn locate(&self, extent: u64) -> (usize, u64) {
        ((extent / self.extents_per_file) as usize, extent % self.extents_per_file * EXTENT_BYTES)
    }

    fn spare_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.files[0])?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(self.reserve_bytes))
    }

    /// Finds another extent for a body that has `own_bytes`.
    fn allocate(&self, state: &mut State, namespace: &str, own_bytes: u64) -> io::Result<u64> {
        let held_bytes = state.held_bytes() + EXTENT_BYTES;
        // The spool's limit is shared like a disk of which it is two thirds.
        let of_limit_bytes = (self.bytes_max / 2 * 3).saturating_sub(held_bytes);
        let spare_bytes = self.spare_bytes()?.saturating_sub(EXTENT_BYTES).min(of_limit_bytes);

        // The namespace counts too, so that many unfinished bodies of one site leave space for other tenants.
        let mut usage = self.usage.lock();
        let namespace_bytes = usage.get(namespace).copied().unwrap_or(0);
        if !fits(own_bytes.midpoint(namespace_bytes) + EXTENT_BYTES, held_bytes, spare_bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        usage.insert(namespace.to_owned(), namespace_bytes + EXTENT_BYTES);

        let extent = state.free.pop_first().unwrap_or(state.extents);
        state.extents = state.extents.max(extent + 1);
        Ok(extent)
    }

    /// Stops counting extents toward a namespace's share.
    fn release_usage(&self, namespace: &str, extents: usize) {
        let mut usage = self.usage.lock();
        let left_bytes = usage.remove(namespace).unwrap_or(0).saturating_sub(extents as u64 * EXTENT_BYTES);
        if left_bytes > 0 {
            usage.insert(namespace.to_owned(), left_bytes);
        }
    }

    fn free(&self, extent: u64) {
        let mut state = self.state.lock();
        state.free.insert(extent);

        let (index, start) = self.locate(extent);
        let (last, _) = self.locate(state.extents - 1);

        // Without holes, the space is still reused, and is returned with the last extent.
        if state.held_bytes() == 0 && self.files[..=last].iter().all(|file| file.set_len(0).is_ok()) {
            *state = State { warned_at: state.warned_at, ..State::default() };
        } else if let Err(error) = punch_hole(&self.files[index], start) {
            tracing::debug!(%error, "cannot return the disk space of a request body yet");
        }

        // A dropped body is freed in a loop, which would otherwise keep the lock from all other uploads.
        MutexGuard::unlock_fair(state);
    }

    fn warn(&self, error: &io::Error) {
        let mut state = self.state.lock();
        if state.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            state.warned_at = Some(Instant::now());
            tracing::warn!(%error, "cannot buffer an upload; free disk space in the node's directory");
        }
    }
}

impl State {
    fn held_bytes(&self) -> u64 {
        (self.extents - self.free.len() as u64) * EXTENT_BYTES
    }
}

impl Spooled {
    pub fn new(spool: Arc<Spool>, namespace: &str) -> Self {
        Self { spool, namespace: namespace.to_owned(), extents: VecDeque::new(), written_bytes: 0, read_bytes: 0 }
    }

    /// Writes a block of [`BLOCK_BYTES`], and returns it empty.
    pub async fn append(self, mut block: Vec<u8>) -> io::Result<(Self, Vec<u8>)> {
        self.on_thread(move |body| {
            body.write(&block)?;
            block.clear();
            Ok(block)
        })
        .await
    }

    /// Fails if the disk has filled so far that the body has twice its share.
    pub async fn review(self) -> io::Result<Self> {
        let review = self.on_thread(|body| {
            let held_bytes = body.spool.state.lock().held_bytes();
            let is_kept = fits(body.written_bytes, held_bytes, body.spool.spare_bytes()?.saturating_mul(2));
            if is_kept { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        });
        review.await.map(|(body, ())| body)
    }

    /// Reads the blocks, each when it is asked for.
    pub fn into_blocks(self) -> BoxStream<'static, io::Result<Bytes>> {
        try_unfold(self, Self::next_block).boxed()
    }

    pub fn bytes(&self) -> u64 {
        self.written_bytes
    }

    async fn next_block(self) -> io::Result<Option<(Bytes, Self)>> {
        if self.read_bytes == self.written_bytes {
            return Ok(None);
        }

        let (body, block) = self.on_thread(Self::read).await?;
        Ok(Some((block, body)))
    }

    /// The thread owns the body, so that a canceled request frees no extent that is still being written.
    async fn on_thread<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<(Self, T)> {
        let thread = self.spool.threads.clone().acquire_owned().await.map_err(io::Error::other)?;
        let working = spawn_blocking(move || {
            let _thread = thread;
            let done = work(&mut self).inspect_err(|error| self.spool.warn(error));
            done.map(|value| (self, value))
        });
        working.await?
    }

    fn write(&mut self, block: &[u8]) -> io::Result<()> {
        let spool = &*self.spool;
        let mut state = spool.state.lock();
        let offset = self.written_bytes % EXTENT_BYTES;
        let extent = match self.extents.back().copied().filter(|_| offset > 0) {
            Some(last) => last,
            None => {
                let extent = spool.allocate(&mut state, &self.namespace, self.written_bytes)?;
                self.extents.push_back(extent);
                extent
            }
        };

        let (index, start) = spool.locate(extent);
        spool.files[index].write_all_at(block, start + offset)?;
        self.written_bytes += block.len() as u64;

        state.unsynced_files.insert(index);
        state.unsynced_bytes += block.len() as u64;
        if state.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            state.unsynced_bytes = 0;
            while let Some(unsynced) = state.unsynced_files.pop_first() {
                spool.files[unsynced].sync_data()?;
            }
        }
        Ok(())
    }

    fn read(&mut self) -> io::Result<Bytes> {
        let extent = *self.extents.front().ok_or(io::ErrorKind::UnexpectedEof)?;
        let (index, start) = self.spool.locate(extent);
        let mut block = vec![0; BLOCK_BYTES];
        self.spool.files[index].read_exact_at(&mut block, start + self.read_bytes % EXTENT_BYTES)?;

        self.read_bytes += BLOCK_BYTES as u64;
        if self.read_bytes.is_multiple_of(EXTENT_BYTES) || self.read_bytes == self.written_bytes {
            self.extents.pop_front();
            self.spool.release_usage(&self.namespace, 1);
            self.spool.free(extent);
        }
        Ok(block.into())
    }
}

impl Drop for Spooled {
    fn drop(&mut self) {
        if self.extents.is_empty() {
            return;
        }

        self.spool.release_usage(&self.namespace, self.extents.len());

        // One thread frees all that are dropped until it is done.
        let is_first = {
            let mut dropped = self.spool.dropped.lock();
            let is_first = dropped.is_empty();
            dropped.extend(self.extents.drain(..));
            is_first
        };

        // Without a runtime, the proxy has ended, and the files go with it.
        if is_first && Handle::try_current().is_ok() {
            let spool = self.spool.clone();
            drop(spawn_blocking(move || {
                let next = || spool.dropped.lock().pop();
                while let Some(extent) = next() {
                    spool.free(extent);
                }
            }));
        }
    }
}

/// Whether a body may have `own_bytes`, while all have `held_bytes` and `spare_bytes` remain. Its own count twice, so
/// that the largest body is refused first.
fn fits(own_bytes: u64, held_bytes: u64, spare_bytes: u64) -> bool {
    own_bytes + held_bytes <= spare_bytes.saturating_mul(2)
}

#[cfg(target_os = "linux")]
fn is_in_memory(file: &File) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};

    fstatfs(file).is_ok_and(|of| of.filesystem_type() == TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(_: &File) -> bool {
    false
}

#[cfg(target_os = "linux")]
fn punch_hole(file: &File, offset: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};

    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, EXTENT_BYTES)?)
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_: &File, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    fn spool(reserve_bytes: u64) -> Spool {
        Spool::new(tempfile::tempfile().unwrap(), reserve_bytes).unwrap()
    }

    fn lengths(spool: &Spool) -> Vec<u64> {
        spool.files.iter().map(|file| file.metadata().unwrap().len()).collect()
    }

    async fn append(body: Spooled, byte: u8) -> io::Result<Spooled> {
        Ok(body.append(vec![byte; BLOCK_BYTES]).await?.0)
    }

    #[test]
    fn one_body_gets_half_of_the_spare_space_and_leaves_some_for_smaller_ones() {
        assert!(fits(600, 600, 600) && !fits(601, 601, 599));
        assert!(fits(100, 700, 500));
        assert!(fits(1, 799, 401) && !fits(1, 801, 399));
    }

    #[tokio::test]
    async fn interleaved_bodies_keep_their_own_bytes_in_files_of_a_limited_size_and_leave_them_empty() {
        let whole = Spool { bytes_max: 9 * EXTENT_BYTES, ..spool(0) };
        let spool = Arc::new(whole.split(2 * EXTENT_BYTES, tempfile::tempfile));
        let mut one = Spooled::new(spool.clone(), "shop");
        let mut other = Spooled::new(spool.clone(), "shop");
        for number in 0..40 {
            one = append(one, number).await.unwrap();
            other = append(other, 100 + number).await.unwrap();
        }
        assert_eq!(lengths(&spool), [2 * EXTENT_BYTES, 2 * EXTENT_BYTES, 3 * EXTENT_BYTES / 2, 0, 0]);

        for (body, first) in [(one, 0), (other, 100)] {
            let blocks: Vec<Bytes> = body.into_blocks().try_collect().await.unwrap();
            let expected: Vec<Bytes> = (first..first + 40).map(|byte: u8| vec![byte; BLOCK_BYTES].into()).collect();
            assert!(blocks == expected);
        }
        assert_eq!(lengths(&spool), [0; 5]);
    }

    #[tokio::test]
    async fn a_spool_that_gets_no_further_file_refuses_what_exceeds_its_first() {
        let spool = Arc::new(spool(0).split(4 * EXTENT_BYTES, || Err(io::ErrorKind::QuotaExceeded.into())));
        let mut body = Spooled::new(spool, "shop");
        while body.bytes() < 3 * EXTENT_BYTES {
            body = append(body, 1).await.unwrap();
        }

        assert!(append(body, 1).await.is_err());
    }

    #[tokio::test]
    async fn a_body_that_outgrows_the_file_fails_and_frees_its_space() {
        let spool = Arc::new(Spool { bytes_max: 2 * EXTENT_BYTES, ..spool(0) });
        let mut body = Spooled::new(spool.clone(), "shop");
        while body.bytes() < EXTENT_BYTES {
            body = append(body, 1).await.unwrap();
        }

        assert!(append(body, 1).await.is_err());
        while lengths(&spool) != [0] {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn unfinished_bodies_of_one_namespace_leave_space_for_another() {
        let spool = Arc::new(Spool { bytes_max: 20 * EXTENT_BYTES, ..spool(0) });
        let mut unfinished = Vec::new();
        while let Ok(body) = append(Spooled::new(spool.clone(), "shop"), 1).await {
            unfinished.push(body);
        }

        assert!(append(Spooled::new(spool.clone(), "blog"), 1).await.is_ok());
        drop(unfinished);
        assert!(spool.usage.lock().is_empty());
    }

    #[tokio::test]
    async fn the_reserve_is_never_used_and_an_unfinished_body_gives_way_to_it() {
        let spool = Arc::new(spool(u64::MAX));
        assert!(append(Spooled::new(spool.clone(), "shop"), 1).await.is_err());

        let mut unfinished = Spooled::new(spool, "shop");
        unfinished.written_bytes = EXTENT_BYTES;
        assert!(unfinished.review().await.is_err());
    }
}
