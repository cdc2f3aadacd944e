//! File locks for the contents of a store. The kernel releases a lock when its holder exits, so no lock outlives a
//! `kill -9`.
//!
//! Never wait for one of these locks on an async thread. Used by the store and by the code that pulls, loads and runs
//! images.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::ImageError;

/// How a lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// An exclusive lock.
    Exclusive,
    /// A shared lock.
    Shared,
}

/// A lock that is held until it is dropped.
#[derive(Debug)]
pub(crate) struct Lock {
    file: File,
    path: PathBuf,
}

impl Lock {
    /// Waits for the lock.
    pub(crate) fn wait(path: &Path, hold: Hold) -> Result<Self, ImageError> {
        Self::take(path, |file| match hold {
            Hold::Exclusive => file.lock().map(|()| true),
            Hold::Shared => file.lock_shared().map(|()| true),
        })?
        .ok_or_else(|| ImageError::io(path)(io::ErrorKind::WouldBlock.into()))
    }

    /// Takes the lock if it is free.
    pub(crate) fn attempt(path: &Path, hold: Hold) -> Result<Option<Self>, ImageError> {
        let attempt = |file: &File| match hold {
            Hold::Exclusive => file.try_lock(),
            Hold::Shared => file.try_lock_shared(),
        };
        Self::take(path, |file| match attempt(file) {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        })
    }

    fn take(path: &Path, lock: impl Fn(&File) -> io::Result<bool>) -> Result<Option<Self>, ImageError> {
        loop {
            let file = File::options().create(true).truncate(false).write(true).open(path);
            let file = file.map_err(ImageError::io(path))?;
            if !lock(&file).map_err(ImageError::io(path))? {
                return Ok(None);
            }
            // The previous holder may have removed the file, and other processes would then lock a new one.
            if file.metadata().map_err(ImageError::io(path))?.nlink() > 0 {
                return Ok(Some(Self { file, path: path.to_owned() }));
            }
        }
    }

    /// The file that is locked.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Removes the lock file. The lock must be exclusive.
    pub(crate) fn discard(self) -> Result<(), ImageError> {
        std::fs::remove_file(&self.path).map_err(ImageError::io(&self.path))
    }
}
