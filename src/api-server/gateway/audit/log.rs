//! The rotating file `audit.log`. Older files are named after the time of their rotation.
//!
//! One thread writes, fed by a bounded queue. Callers never wait: a line that does not fit is dropped and counted.

use std::fs::{File, OpenOptions, read_dir, remove_file, rename};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use tokio_util::sync::CancellationToken;

/// Limits of the queue, in lines and in bytes.
const LINES_WAITING: usize = 10_000;
const BYTES_WAITING: usize = 64 << 20;
/// The file is rotated at this size.
const FILE_BYTES_MAX: u64 = 100 << 20;
/// The number of rotated files to keep.
const FILES_KEPT: usize = 10;
const CURRENT: &str = "audit.log";
const DROPPED: &str = "phalanx_audit_events_dropped_total";

/// A handle to the log. After it is dropped, the thread writes the remaining lines and exits.
pub struct Log {
    /// Counts dropped lines, in the recorder that was current when the log was opened.
    dropped: ::metrics::Counter,
    lines: SyncSender<Vec<u8>>,
    waiting_bytes: Arc<AtomicUsize>,
    /// Cancelled when the thread has ended.
    pub(super) ended: CancellationToken,
}

impl Log {
    /// # Errors
    /// When the file cannot be written.
    pub fn open(dir: &Path) -> io::Result<Log> {
        let file = Rotated::open(dir, FILE_BYTES_MAX)?;
        let (lines, waiting) = sync_channel(LINES_WAITING);
        let waiting_bytes = Arc::new(AtomicUsize::new(0));
        let bytes = Arc::clone(&waiting_bytes);
        ::metrics::describe_counter!(DROPPED, "Audit events that were dropped");
        let dropped = ::metrics::counter!(DROPPED);
        let missing = dropped.clone();
        let ended = CancellationToken::new();
        let running = ended.clone().drop_guard();
        std::thread::Builder::new().name("audit".into()).spawn(move || {
            let _running = running;
            write(file, &waiting, &bytes, &missing);
        })?;
        Ok(Log { dropped, lines, waiting_bytes, ended })
    }

    /// Never waits.
    pub fn write(&self, line: Vec<u8>) {
        let size = line.len();
        let fits = self.waiting_bytes.fetch_add(size, Ordering::Relaxed) + size <= BYTES_WAITING;
        if !fits || self.lines.try_send(line).is_err() {
            self.waiting_bytes.fetch_sub(size, Ordering::Relaxed);
            self.dropped.increment(1);
        }
    }
}

fn write(mut file: Rotated, lines: &Receiver<Vec<u8>>, waiting_bytes: &AtomicUsize, dropped: &::metrics::Counter) {
    let mut failing = false;
    while let Ok(line) = lines.recv() {
        waiting_bytes.fetch_sub(line.len(), Ordering::Relaxed);
        let written = file.write(&line);
        if let Err(error) = &written {
            dropped.increment(1);
            if !failing {
                tracing::warn!(file = %file.path().display(), %error, "cannot write the audit log");
            }
        }
        failing = written.is_err();
    }
}

/// The current file.
struct Rotated {
    dir: PathBuf,
    file: File,
    size: u64,
    bytes_max: u64,
}

impl Rotated {
    fn open(dir: &Path, bytes_max: u64) -> io::Result<Rotated> {
        let file = append(&dir.join(CURRENT))?;
        let size = file.metadata()?.len();
        Ok(Rotated { dir: dir.to_owned(), file, size, bytes_max })
    }

    fn path(&self) -> PathBuf {
        self.dir.join(CURRENT)
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.bytes_max {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.size += line.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        // These names sort by time, and nanoseconds keep them unique.
        let ended = jiff::Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S%.9f").to_string();
        match rename(self.path(), self.dir.join(format!("audit-{ended}.log"))) {
            // The file was deleted, or an earlier attempt already renamed it. Start a new one.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.file = append(&self.path())?;
        self.size = 0;
        let mut old: Vec<PathBuf> = read_dir(&self.dir)?.filter_map(|entry| Some(entry.ok()?.path())).collect();
        old.retain(|path| {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            name.starts_with("audit-") && name.ends_with(".log")
        });
        old.sort();
        for path in old.iter().rev().skip(FILES_KEPT) {
            remove_file(path)?;
        }
        Ok(())
    }
}

/// Only the owner can read the file, because it may contain users' data.
fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_rotated_and_the_oldest_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = Rotated::open(dir.path(), 10).unwrap();
        for line in 0..FILES_KEPT + 3 {
            file.write(format!("line {line:02}\n").as_bytes()).unwrap();
        }
        let mut names: Vec<String> =
            read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        assert_eq!((names.len(), names.last().map(String::as_str)), (FILES_KEPT + 1, Some(CURRENT)));
        assert_eq!(std::fs::read_to_string(dir.path().join(&names[0])).unwrap(), "line 02\n");
        // After a restart, the same file is appended to.
        let mut file = Rotated::open(dir.path(), 100).unwrap();
        file.write(b"more\n").unwrap();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "line 12\nmore\n");
    }

    #[test]
    fn a_deleted_file_is_recreated_at_the_next_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = Rotated::open(dir.path(), 10).unwrap();
        file.write(b"before\n").unwrap();
        remove_file(file.path()).unwrap();
        file.write(b"after\n").unwrap();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "after\n");
    }
}
