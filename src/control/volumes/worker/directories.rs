//! The directories of volumes on a node's disk. All functions block.
//!
//! A volume's directory is named `VOLUME_NAMESPACE_CLAIM`, and a copy has a further `_SUFFIX`. Until it is complete, a
//! copy is `.NAME.partial`. A directory that a restore has replaced becomes `.NAME.previous`.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use phalanx_sys::files::sync_directory;
use tokio::sync::OwnedMutexGuard;

use super::{JobError, Machine, Reserve};
use crate::jobs::{Target, partial_of};

/// The most directories that one search reports.
const FOUND_MAX: usize = 100;

/// The exclusive right to create one directory.
pub(super) struct Draft {
    path: PathBuf,
    parent: PathBuf,
    pub partial: PathBuf,
    is_alone: bool,
    _guard: OwnedMutexGuard<()>,
}

impl Draft {
    /// `guard` is the lock of the partial copy.
    pub fn new(into: &Target, guard: OwnedMutexGuard<()>) -> Self {
        let path = into.path.clone();
        Self {
            parent: path.with_file_name(""),
            partial: partial_of(&path),
            path,
            is_alone: into.is_alone,
            _guard: guard,
        }
    }

    /// Creates the partial copy, unless it exists. Returns the space that must stay free.
    pub fn begin(&self, machine: &dyn Machine) -> Result<Reserve, JobError> {
        if exists(&self.path)? {
            return Err(JobError::Taken(self.path.clone()));
        }

        // The parent's mode is all that keeps the machine's users out of the volumes.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.partial).map_err(JobError::at(&self.partial))?;
        if self.is_alone {
            return Ok(Reserve { eviction_bytes: 0, margin_bytes: 0 });
        }
        machine.reserve(&self.partial).map_err(JobError::at(&self.partial))
    }

    /// Like [`Self::begin`], but discards what an earlier attempt has left.
    pub fn begin_empty(&self, machine: &dyn Machine) -> Result<Reserve, JobError> {
        machine.remove(&self.partial).map_err(JobError::at(&self.partial))?;
        self.begin(machine)
    }

    /// Gives the partial copy its name. Its content must be durable.
    pub fn complete(&self) -> Result<(), JobError> {
        self.rename(&self.partial)
    }

    /// Completes the copy with a directory that restic has written inside the partial one.
    pub fn complete_from(&self, restored: &Path, capacity_bytes: u64, machine: &dyn Machine) -> Result<(), JobError> {
        self.rename(restored)?;
        fs::remove_dir(&self.partial).map_err(JobError::at(&self.partial))?;
        machine.adopt(&self.path, capacity_bytes).map_err(JobError::at(&self.path))
    }

    fn rename(&self, from: &Path) -> Result<(), JobError> {
        fs::rename(from, &self.path).map_err(JobError::at(&self.path))?;
        sync_directory(&self.parent).map_err(JobError::at(&self.parent))
    }
}

/// Fails unless a path can be that of a volume.
pub(super) fn check(path: &Path) -> Result<(), JobError> {
    let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    let name = path.file_name().and_then(|name| name.to_str());
    match is_plain && name.is_some_and(|name| name.contains('_')) {
        true => Ok(()),
        false => Err(JobError::NotVolume(path.to_owned())),
    }
}

pub(super) fn exists(path: &Path) -> Result<bool, JobError> {
    check(path)?;
    path.try_exists().map_err(JobError::at(path))
}

/// Creates a directory durably, unless it exists. Any user of any container may write to it.
pub(super) fn create(path: &Path) -> Result<(), JobError> {
    if !exists(path)? {
        fs::create_dir(path).map_err(JobError::at(path))?;
    }

    let opened = fs::set_permissions(path, Permissions::from_mode(0o777)).and_then(|()| File::open(path)?.sync_all());
    opened.and_then(|()| sync_directory(&path.with_file_name(""))).map_err(JobError::at(path))
}

/// Returns a directory's inode number and, because that can be reused, the time of its creation.
pub(super) fn identify(path: &Path) -> Result<String, JobError> {
    let status = fs::metadata(path).map_err(JobError::at(path))?;
    let created = status.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(format!("{}-{}", status.ino(), created.unwrap_or_default().as_nanos()))
}

/// Renames a directory durably, unless it is gone.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), JobError> {
    check(to)?;
    if exists(from)? {
        fs::rename(from, to).map_err(JobError::at(from))?;
    }

    let parent = to.with_file_name("");
    sync_directory(&parent).map_err(JobError::at(&parent))
}

/// Returns the directories that are named after a claim, and are not empty.
pub(super) fn find(parents: &[PathBuf], namespace: &str, claim: &str) -> Result<Vec<String>, JobError> {
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    for parent in parents {
        // Two paths may lead to one directory. Listing it twice would invite the deletion of "one of them".
        if fs::metadata(parent).is_ok_and(|status| !seen.insert((status.dev(), status.ino()))) {
            continue;
        }
        let entries = match fs::read_dir(parent) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(JobError::at(parent))?,
        };

        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            // The names of namespaces and claims have no underscore.
            let is_named = !name.starts_with('.') && name.split('_').skip(1).take(2).eq([namespace, claim]);
            if is_named && fs::read_dir(entry.path()).is_ok_and(|mut content| content.next().is_some()) {
                found.push(entry.path().to_string_lossy().into_owned());
            }
        }
    }

    found.truncate(FOUND_MAX);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_finds_only_complete_directories_of_the_claim_that_have_content() {
        let parent = tempfile::tempdir().unwrap();
        let full =
            ["pvc-1_shop_db", "pvc-2_shop_db_0a1b2c3d", "pvc-3_shop_db2", "pvc-4_bank_db", ".pvc-5_shop_db_1.partial"];
        for name in full {
            fs::create_dir_all(parent.path().join(name).join("content")).unwrap();
        }
        fs::create_dir(parent.path().join("pvc-6_shop_db")).unwrap();

        std::os::unix::fs::symlink(parent.path(), parent.path().join("alias")).unwrap();

        let parents = [parent.path().to_owned(), parent.path().join("absent"), parent.path().join("alias")];
        let mut found = find(&parents, "shop", "db").unwrap();
        found.sort();
        assert_eq!(found, [full[0], full[1]].map(|name| parent.path().join(name).to_str().unwrap().to_owned()));
    }

    #[test]
    fn only_the_path_of_a_volume_is_accepted() {
        for path in ["/", "/etc", "pvc-1_a_b", "/volumes/../pvc-1_a_b", "/volumes/pvc-1_a_b/.."] {
            assert!(matches!(exists(Path::new(path)), Err(JobError::NotVolume(_))), "{path}");
        }
    }
}
