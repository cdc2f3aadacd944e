//! Spare files, with which a directory's small files can still be replaced when its disk has no block or inode left.
//!
//! Deleting a reserve would not help, because whatever has filled the disk takes that space too. Instead, a spare is
//! overwritten and atomically exchanged with its target, which becomes a spare in turn. That works any number of times,
//! except on a copy-on-write file system.
//!
//! Somebody may still have a spare open under its former name. So it must never receive a secret, and whoever reads
//! beside a writer must use [`read`]. All functions block.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};

use crate::files::sync_directory;

/// The subdirectory that holds a directory's spares.
pub const DIRECTORY: &str = ".spare";
/// The mode of a new spare.
pub(crate) const MODE: u32 = 0o644;
const BLOCK_BYTES: usize = 4_096;
const READ_ATTEMPTS: usize = 100;

/// Whether the error means that the disk is full or a quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Gives `directory` this many spares of at least one block and `bytes`, as far as its disk allows.
pub fn stock(directory: &Path, count: usize, bytes: usize) {
    let pool = directory.join(DIRECTORY);
    // It usually exists.
    let _ = DirBuilder::new().mode(0o700).create(&pool);
    let Ok(_lock) = lock(&pool) else { return };

    let bytes = bytes.max(1).next_multiple_of(BLOCK_BYTES) as u64;
    for number in 0..count {
        let opened =
            File::options().write(true).create(true).truncate(false).mode(MODE).open(pool.join(number.to_string()));
        if let Ok(spare) = opened
            && spare.metadata().is_ok_and(|found| found.len() < bytes && is_reusable(&found))
        {
            // The next call tries again.
            let _ = fallocate(&spare, FallocateFlags::empty(), 0, bytes);
        }
    }
}

/// Replaces `path` atomically and durably by a spare of its directory.
///
/// # Errors
/// No spare is large enough, or any I/O error. The old content remains, unless only flushing a directory failed.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let pool = directory.join(DIRECTORY);
    let _lock = lock(&pool)?;
    let sync = || sync_directory(&pool).and_then(|()| sync_directory(directory));
    // If a process was killed just after an exchange, the disk may still know a spare by its former name.
    sync()?;

    let usable = list(&pool)?.filter(|(_, found)| is_reusable(found));
    let best = usable.max_by_key(|(spare, found)| (spare.file_name() == path.file_name(), found.blocks()));
    let (spare, _) = best.ok_or(ErrorKind::StorageFull)?;

    // Truncating it first would give its blocks away.
    let mut file = File::options().write(true).open(&spare)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;

    if fs::symlink_metadata(path).is_ok_and(|found| is_reusable(&found)) {
        renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE)?;
    } else {
        fs::rename(&spare, path)?;
    }
    sync()
}

/// Runs `load`, which reads `path`, until the file has stayed in place meanwhile. Otherwise it may have become a spare,
/// and received another file's content. There is no lock, because a stalled reader must not hold up a writer.
///
/// # Errors
/// The error of `load`, or the file keeps changing.
pub fn read<T>(path: &Path, mut load: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    // The same inode can return to its place, but with a new change time.
    let version = || {
        let file = fs::metadata(path).ok().filter(Metadata::is_file)?;
        Some((file.ino(), file.ctime(), file.ctime_nsec()))
    };

    for _ in 0..READ_ATTEMPTS {
        let before = version();
        let loaded = load();
        if version() == before || !path.with_file_name(DIRECTORY).exists() {
            return loaded;
        }
    }
    Err(ErrorKind::ResourceBusy.into())
}

/// Runs `create`, which needs an inode for `path`. While there is none, deletes a spare and tries again.
///
/// # Errors
/// The last error of `create`.
pub fn with_inode<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let pool = path.with_file_name(DIRECTORY);
    let release = || {
        let _lock = lock(&pool)?;
        let (smallest, _) = list(&pool)?.min_by_key(|(_, found)| found.blocks()).ok_or(ErrorKind::StorageFull)?;
        fs::remove_file(smallest)
    };

    loop {
        match create() {
            Err(error) if is_full(&error) && release().is_ok() => {}
            done => return done,
        }
    }
}

/// Removes a file that the next start creates again. It becomes a spare if some of the `count` stocked ones are used up.
///
/// # Errors
/// The file cannot be removed.
pub fn recycle(path: &Path, count: usize) -> io::Result<()> {
    let pool = path.with_file_name(DIRECTORY);
    let is_stocked = |number: usize| fs::metadata(pool.join(number.to_string())).is_ok_and(|found| found.len() > 0);
    if (0..count).all(is_stocked) {
        return fs::remove_file(path);
    }

    let kept = lock(&pool).and_then(|_lock| fs::rename(path, pool.join(path.file_name().unwrap_or_default())));
    kept.or_else(|_| fs::remove_file(path))
}

/// Whether overwriting a file changes no other, such as a hard link in a backup.
fn is_reusable(file: &Metadata) -> bool {
    file.is_file() && file.nlink() == 1
}

/// Unlocks explicitly, because a child that another thread has just forked shares the descriptor.
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

fn lock(pool: &Path) -> io::Result<Lock> {
    let directory = File::open(pool)?;
    directory.lock()?;
    Ok(Lock(directory))
}

fn list(pool: &Path) -> io::Result<impl Iterator<Item = (PathBuf, Metadata)>> {
    Ok(fs::read_dir(pool)?.flatten().filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(directory: &Path) -> usize {
        list(&directory.join(DIRECTORY)).unwrap().count()
    }

    #[test]
    fn one_private_spare_lasts_for_any_number_of_starts() {
        let dir = tempfile::tempdir().unwrap();
        let counter = dir.path().join("counter");
        let run = dir.path().join("run");
        fs::write(&counter, "0").unwrap();
        assert!(replace(&counter, b"1").is_err());

        stock(dir.path(), 1, 0);
        assert_eq!(fs::metadata(dir.path().join(DIRECTORY)).unwrap().mode() & 0o077, 0);
        for text in ["a long text", "2", "three"] {
            for path in [&counter, &run] {
                replace(path, text.as_bytes()).unwrap();
                assert_eq!(fs::read_to_string(path).unwrap(), text);
            }
            recycle(&run, 1).unwrap();
            assert!(!run.exists());
            assert_eq!(count(dir.path()), 1);
        }
    }

    #[test]
    fn a_stalled_reader_never_gets_the_content_of_another_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let other = dir.path().join("other");
        fs::write(&path, "old").unwrap();
        stock(dir.path(), 1, 0);

        let text = read(&path, || {
            let opened = File::open(&path)?;
            if !other.exists() {
                replace(&path, b"new").unwrap();
                replace(&other, b"foreign").unwrap();
            }
            io::read_to_string(opened)
        });
        assert_eq!(text.unwrap(), "new");
    }

    #[test]
    fn a_linked_copy_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let copy = dir.path().join("copy");
        fs::write(&path, "old").unwrap();
        fs::hard_link(&path, &copy).unwrap();

        for _ in 0..2 {
            stock(dir.path(), 1, 0);
            replace(&path, b"new").unwrap();
        }
        assert_eq!(fs::read_to_string(copy).unwrap(), "old");
    }

    #[test]
    fn spares_are_deleted_only_while_an_inode_is_lacking() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let works_below = |spares| {
            with_inode(&path, || if count(dir.path()) < spares { Ok(()) } else { Err(ErrorKind::StorageFull.into()) })
        };
        stock(dir.path(), 4, 0);

        works_below(3).unwrap();
        assert_eq!(count(dir.path()), 2);
        assert!(works_below(0).is_err());
    }
}
