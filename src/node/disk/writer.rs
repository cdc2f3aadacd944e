//! Writes assignments and statuses on a blocking thread, so that no actor waits for the disk.
//!
//! The queue holds only the latest change of each file, so its size is bounded by the number of pods. Changes that need
//! fsync are written in order, and never before an earlier change of another file. The others may overtake them. A pod
//! that reuses a name or an address therefore never reaches the disk before its predecessor has left it.
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The next state of a file.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Replace { bytes: Arc<[u8]>, sync: bool },
    Remove,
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
            for (path, entry) in batch {
                let written = write(&path, &entry.change);
                if let (Err(error), false) = (&written, entry.has_failed) {
                    tracing::warn!(path = %path.display(), %error, "cannot save the state of a pod; will retry");
                }
                self.finish(&path, entry.turn, written.is_ok());
            }
        }
    }

    fn finish(&self, path: &Path, turn: Option<u64>, is_written: bool) {
        let mut queue = self.queue.lock();
        // A newer change of the file stays queued.
        let Some(entry) = queue.get_mut(path).filter(|entry| entry.turn == turn) else { return };
        if is_written {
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

/// All changes without fsync, and then the oldest with it. A pod's status thus waits for at most one other pod's flush.
fn next_batch(queue: &BTreeMap<PathBuf, Entry>) -> Vec<(PathBuf, Entry)> {
    let is_slow = |entry: &Entry| matches!(entry.change, Change::Replace { sync: true, .. });
    let mut queued: Vec<_> = queue.iter().filter(|(_, entry)| entry.turn.is_some()).collect();
    queued.sort_by_key(|(_, entry)| (is_slow(entry), entry.turn));

    let fast = queued.partition_point(|(_, entry)| !is_slow(entry));
    queued.into_iter().take(fast + 1).map(|(path, entry)| (path.clone(), entry.clone())).collect()
}

fn write(path: &Path, change: &Change) -> io::Result<()> {
    match change {
        Change::Replace { bytes, sync } => super::replace(path, bytes, *sync),
        Change::Remove => {
            // The next agent removes a file that stays, once the control plane has listed its pods.
            let _ = std::fs::remove_file(path);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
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
        assert_eq!(batch, ["old", "status", "new"].map(file));

        drop(hanging);
        writer.flush();
        let read = |name| std::fs::read_to_string(file(name)).unwrap_or_default();
        assert_eq!(["old", "status", "new", "last"].map(read), ["", "2", "1", "1"]);
        assert!(writer.is_empty());
    }
}
