//! The directories in which backups set files aside. All functions block.
//!
//! Each is beside its volume, where reflinks can work, and is locked while its job lasts. So one without a lock was left
//! by a process that was killed, whichever node of the machine that was. That of a replicated volume is on the node's own
//! disk, because it would otherwise take the claim's space.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, flock};

use super::mounts::mount_point;
use super::{JobError, Machine};

const PREFIX: &str = ".aside-";

/// Removes its directory when it is dropped.
pub(super) struct Aside {
    pub path: PathBuf,
    machine: Arc<dyn Machine>,
    /// Moves to the thread that removes the directory.
    lock: Option<File>,
}

impl Aside {
    pub fn create(volume: &Path, machine: Arc<dyn Machine>) -> Result<Self, JobError> {
        let own_disk = mount_point(volume).and_then(|_| machine.volume_directory());
        let parent = own_disk.unwrap_or_else(|| volume.with_file_name(""));
        remove_leftovers(&parent, &*machine);

        let path = parent.join(format!("{PREFIX}{}", uuid::Uuid::new_v4().simple()));
        // Only the mode keeps the machine's users away from the copies, which may be setuid.
        DirBuilder::new().mode(0o700).create(&path).map_err(JobError::at(&path))?;

        let lock = lock(&path).map_err(JobError::at(&path))?;
        Ok(Self { path, machine, lock: Some(lock) })
    }
}

impl Drop for Aside {
    /// Does not block.
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        let machine = self.machine.clone();
        let lock = self.lock.take();
        drop(phalanx_sys::spawn_blocking(move || {
            remove(&path, &*machine);
            drop(lock);
        }));
    }
}

/// Removes what killed processes have left in a directory of volumes.
pub(super) fn remove_leftovers(volumes: &Path, machine: &dyn Machine) {
    for (path, _lock) in leftovers(volumes) {
        remove(&path, machine);
    }
}

fn leftovers(volumes: &Path) -> Vec<(PathBuf, File)> {
    let entries = fs::read_dir(volumes).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
    named.filter_map(|entry| Some((entry.path(), lock(&entry.path()).ok()?))).collect()
}

fn lock(path: &Path) -> std::io::Result<File> {
    let directory = File::open(path)?;
    flock(&directory, FlockOperation::NonBlockingLockExclusive)?;
    Ok(directory)
}

fn remove(path: &Path, machine: &dyn Machine) {
    if let Err(error) = machine.remove(path) {
        tracing::warn!(dir = %path.display(), %error, "cannot remove the files that a backup has set aside");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_that_no_job_has_locked_is_a_leftover() {
        let volumes = tempfile::tempdir().unwrap();
        for name in [".aside-killed", ".aside-running", "pvc-1_shop_db"] {
            fs::create_dir(volumes.path().join(name)).unwrap();
        }
        let _running = lock(&volumes.path().join(".aside-running")).unwrap();

        let found: Vec<PathBuf> = leftovers(volumes.path()).into_iter().map(|(path, _)| path).collect();
        assert_eq!(found, [volumes.path().join(".aside-killed")]);
    }
}
