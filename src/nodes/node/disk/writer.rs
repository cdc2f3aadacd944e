//! Writes assignments and statuses on a blocking thread, so that no actor waits for the disk.
//!
//! The queue holds only the latest change of each file, so its size is bounded by the number of pods. Changes that need
//! fsync take effect in order, and never before an earlier change of another file. The others may overtake them. A pod
//! that reuses a name or an address therefore never reaches the disk before its predecessor has left it.
//!
//! A batch takes the time of two flushes: its temporary files are flushed concurrently, then renamed in order, and then
//! the directory is flushed.
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use parking_lot::Mutex;
use phalanx_sys::files::sync_directory;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The maximum number of files that are flushed together. Each takes a thread meanwhile.
const FLUSHES_MAX: usize = 32;

/// The next state of a file.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Replace { bytes: Arc<[u8]>, sync: bool },
    Remove,
}

impl Change {
    /// The new content, if it needs fsync.
    fn durable(&self) -> Option<&[u8]> {
        match self {
            Self::Replace { bytes, sync: true } => Some(bytes),
            _ => None,
        }
    }
}

/// The writer of one directory.
#[derive(Debug, Default)]
pub(super) struct Writer {
    dir: PathBuf,
    queue: Mutex<BTreeMap<PathBuf, Entry>>,
    next_turn: AtomicU64,
    /// Held by the thread that writes.
    writing: Mutex<()>,
    /// Whether a thread is about to write. While the disk hangs, one thread is stuck and at most one waits for it.
    is_scheduled: AtomicBool,
    progress: watch::Sender<()>,
}

#[derive(Clone, Debug)]
struct Entry {
    change: Change,
    /// The position in the queue. `None` after a failure, until [`Writer::retry`].
    turn: Option<u64>,
    has_failed: bool,
}

impl Writer {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, ..Self::default() }
    }

    /// Queues a change. Outside a tokio runtime, it is written at once.
    pub fn queue(self: &Arc<Self>, path: PathBuf, change: Change) {
        let mut queue = self.queue.lock();
        let has_failed = queue.get(&path).is_some_and(|entry| entry.has_failed);
        queue.insert(path, Entry { change, turn: Some(self.turn()), has_failed });
        drop(queue);

        self.schedule();
    }

    /// Queues the failed changes again.
    pub fn retry(self: &Arc<Self>) {
        for entry in self.queue.lock().values_mut() {
            entry.turn.get_or_insert_with(|| self.turn());
        }
        if !self.is_empty() {
            self.schedule();
        }
    }

    /// Writes all queued changes. Blocks.
    pub fn flush(&self) {
        self.write_all(None);
    }

    /// Waits until no other writer uses the directory, such as that of a killed agent in this process. Blocks.
    pub fn lock_directory(&self) -> Option<File> {
        File::open(&self.dir).ok().filter(|dir| dir.lock().is_ok())
    }

    /// The change of a file that is queued or has failed.
    pub fn unwritten(&self, path: &Path) -> Option<Change> {
        self.queue.lock().get(path).map(|entry| entry.change.clone())
    }

    pub fn unwritten_paths(&self) -> Vec<PathBuf> {
        self.queue.lock().keys().cloned().collect()
    }

    /// Whether a change of the file has been neither written nor rejected yet.
    pub fn is_queued(&self, path: &Path) -> bool {
        self.queue.lock().get(path).is_some_and(|entry| entry.turn.is_some())
    }

    pub fn is_empty(&self) -> bool {
        self.queue.lock().is_empty()
    }

    /// Notifies after each attempt to write.
    pub fn progress(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    fn turn(&self) -> u64 {
        self.next_turn.fetch_add(1, Ordering::Relaxed)
    }

    fn schedule(self: &Arc<Self>) {
        let Ok(runtime) = Handle::try_current() else { return self.flush() };
        if !self.is_scheduled.swap(true, Ordering::SeqCst) {
            let writer = self.clone();
            let scheduled = Scheduled(self.clone());
            runtime.spawn_blocking(move || writer.write_all(Some(scheduled)));
        }
    }

    fn write_all(&self, scheduled: Option<Scheduled>) {
        let _writing = self.writing.lock();
        drop(scheduled);
        let _directory = self.lock_directory();

        loop {
            let batch = next_batch(&self.queue.lock());
            if batch.is_empty() {
                return;
            }

            let (fast, slow) = batch.split_at(batch.partition_point(|(_, entry)| entry.change.durable().is_none()));
            for (path, entry) in fast {
                self.finish(path, entry, write(path, &entry.change).err().as_ref());
            }
            self.write_durably(slow);
        }
    }

    fn write_durably(&self, batch: &[(PathBuf, Entry)]) {
        let mut renamed = Vec::new();
        for ((path, entry), is_staged) in batch.iter().zip(stage_all(batch)) {
            if is_staged && fs::rename(temporary(path), path).is_ok() {
                renamed.push((path, entry));
            } else {
                // Alone, it may still succeed: on a full disk if the file is up to date, or if threads were short.
                let _ = fs::remove_file(temporary(path));
                self.finish(path, entry, write(path, &entry.change).err().as_ref());
            }
        }
        if renamed.is_empty() {
            return;
        }

        let error = sync_directory(&self.dir).err();
        for (path, entry) in renamed {
            self.finish(path, entry, error.as_ref());
        }
    }

    fn finish(&self, path: &Path, tried: &Entry, error: Option<&io::Error>) {
        if let (Some(error), false) = (error, tried.has_failed) {
            tracing::warn!(path = %path.display(), %error, "cannot save the state of a pod; will retry");
        }

        let mut queue = self.queue.lock();
        // A newer change of the file stays queued.
        let Some(entry) = queue.get_mut(path).filter(|entry| entry.turn == tried.turn) else { return };
        if error.is_none() {
            queue.remove(path);
        } else {
            entry.turn = None;
            entry.has_failed = true;
        }
        self.progress.send_replace(());
    }
}

/// Clears [`Writer::is_scheduled`], also if a runtime that shuts down never runs the task.
struct Scheduled(Arc<Writer>);

impl Drop for Scheduled {
    fn drop(&mut self) {
        self.0.is_scheduled.store(false, Ordering::SeqCst);
    }
}

/// All changes without fsync, and then the oldest ones with it. A pod's status thus waits for at most one other batch.
fn next_batch(queue: &BTreeMap<PathBuf, Entry>) -> Vec<(PathBuf, Entry)> {
    let is_slow = |entry: &Entry| entry.change.durable().is_some();
    let mut queued: Vec<_> = queue.iter().filter(|(_, entry)| entry.turn.is_some()).collect();
    queued.sort_by_key(|(_, entry)| (is_slow(entry), entry.turn));

    let fast = queued.partition_point(|(_, entry)| !is_slow(entry));
    queued.into_iter().take(fast + FLUSHES_MAX).map(|(path, entry)| (path.clone(), entry.clone())).collect()
}

/// Writes and flushes the temporary files concurrently, and returns for each whether that succeeded.
fn stage_all(batch: &[(PathBuf, Entry)]) -> Vec<bool> {
    let is_staged =
        |(path, entry): &(PathBuf, Entry)| entry.change.durable().is_some_and(|new| stage(path, new).is_ok());
    let Some((first, others)) = batch.split_first() else { return Vec::new() };

    thread::scope(|scope| {
        let start = |change| thread::Builder::new().spawn_scoped(scope, move || is_staged(change));
        let threads: Vec<_> = others.iter().map(start).collect();

        let mut staged = vec![is_staged(first)];
        staged.extend(threads.into_iter().map(|started| started.is_ok_and(|thread| thread.join().unwrap_or(false))));
        staged
    })
}

fn stage(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(super::MODE).open(temporary(path))?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// A name that [`phalanx_sys::files::remove_unfinished`] removes after a crash.
fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".0-0.tmp");
    name.into()
}

fn write(path: &Path, change: &Change) -> io::Result<()> {
    match change {
        Change::Replace { bytes, sync } => super::replace(path, bytes, *sync),
        Change::Remove => {
            // The next agent removes a file that stays, once the control plane has listed its pods.
            let _ = fs::remove_file(path);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test]
    async fn only_the_latest_change_is_written_and_a_flush_overtakes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let writer = Arc::new(Writer::new(dir.path().to_owned()));
        let file = |name: &str| dir.path().join(name);
        let text = |text: &str, sync| Change::Replace { bytes: text.as_bytes().into(), sync };

        let hanging = writer.lock_directory().unwrap();
        writer.queue(file("old"), text("1", true));
        writer.queue(file("status"), text("1", false));
        writer.queue(file("old"), Change::Remove);
        writer.queue(file("new"), text("1", true));
        writer.queue(file("last"), text("1", true));
        writer.queue(file("status"), text("2", false));
        let batch: Vec<_> = next_batch(&writer.queue.lock()).into_iter().map(|(path, _)| path).collect();
        assert_eq!(batch, ["old", "status", "new", "last"].map(file));

        drop(hanging);
        writer.flush();
        let read = |name| std::fs::read_to_string(file(name)).unwrap_or_default();
        assert_eq!(["old", "status", "new", "last"].map(read), ["", "2", "1", "1"]);
        assert!(writer.is_empty());
    }

    #[tokio::test]
    async fn batches_are_bounded_and_a_failure_affects_only_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let writer = Arc::new(Writer::new(dir.path().to_owned()));
        let files: Vec<_> = (0..FLUSHES_MAX + 5).rev().map(|number| dir.path().join(number.to_string())).collect();
        let blocked = &files[1];
        fs::create_dir_all(blocked.join("taken")).unwrap();
        // This file cannot be staged.
        fs::write(temporary(&files[3]), "left over").unwrap();

        let hanging = writer.lock_directory().unwrap();
        for path in &files {
            let bytes = path.as_os_str().as_encoded_bytes().into();
            writer.queue(path.clone(), Change::Replace { bytes, sync: true });
        }
        let batch: Vec<_> = next_batch(&writer.queue.lock()).into_iter().map(|(path, _)| path).collect();
        assert_eq!(batch, files[..FLUSHES_MAX]);

        drop(hanging);
        writer.flush();
        assert_eq!(writer.unwritten_paths(), std::slice::from_ref(blocked));
        assert_eq!(fs::metadata(&files[2]).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), files.len());

        fs::remove_dir_all(blocked).unwrap();
        writer.retry();
        writer.flush();
        for path in &files {
            assert_eq!(fs::read(path).unwrap(), path.as_os_str().as_encoded_bytes());
        }
    }

    #[test]
    fn no_change_counts_as_written_if_the_directory_cannot_be_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let writer = Arc::new(Writer::new(dir.path().join("missing")));

        writer.queue(dir.path().join("new"), Change::Replace { bytes: [].into(), sync: true });
        assert_eq!(writer.unwritten_paths(), [dir.path().join("new")]);
    }

    #[test]
    fn the_next_agent_removes_staged_files() {
        let dir = tempfile::tempdir().unwrap();
        stage(&dir.path().join("u1.json"), b"{}").unwrap();

        phalanx_sys::files::remove_unfinished(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
