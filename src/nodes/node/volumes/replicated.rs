//! Finds the directory of a replicated volume for a pod. `phalanx_replication` mounts the volume and creates it.
//!
//! Any access to that file system can freeze, so it is never touched under a lock or in a loop that pods share.
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use phalanx_pods::volumes::{is_replicated, local_directory};

use super::{Cause, EMPTY_DIR_MODE, SET_GID};

/// The directory of a volume, if it is replicated. Its parent is the mount point.
pub(super) fn directory(volume: &PersistentVolume) -> Option<PathBuf> {
    local_directory(volume).filter(|_| is_replicated(volume)).map(PathBuf::from)
}

/// Checks that a directory is on its mounted file system. An empty one gets the pod's `fsGroup`, as a new local volume
/// does. Blocks.
pub(super) fn check(path: &Path, claim: String, group: Option<u32>) -> Result<(), Cause> {
    if !is_mounted(path).map_err(Cause::io(path))? {
        return Err(Cause::NotMounted(claim));
    }
    group.map_or(Ok(()), |group| give_if_empty(path, group)).map_err(Cause::io(path))
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    let Some(mounts) = path.ancestors().nth(2) else { return Ok(false) };
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(found?.dev() != fs::metadata(mounts)?.dev()),
    }
}

fn give_if_empty(path: &Path, group: u32) -> io::Result<()> {
    if fs::read_dir(path)?.next().is_some() {
        return Ok(());
    }
    chown(path, None, Some(group))?;
    fs::set_permissions(path, Permissions::from_mode(EMPTY_DIR_MODE | SET_GID))
}
