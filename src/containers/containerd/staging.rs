//! Stages subPath mounts for containerd, and unmounts what was mounted on the host for a pod.
//!
//! containerd resolves paths again, and a container may have inserted a symbolic link into a `subPath` meanwhile. The
//! resolved source is therefore bind-mounted on a path that no container can write, until the container has mounted it.
//! These paths belong to the agent and are never inside a directory that is removed recursively, because the mounts
//! contain user data. This module removes only empty directories.
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use phalanx_runtime::{Mount, RuntimeError, proc};
use phalanx_sys::errors::in_one_line;

/// The source paths of a container's mounts. Staged ones are unmounted on drop.
pub struct Staged {
    sources: Vec<PathBuf>,
    held: Vec<PathBuf>,
}

impl Staged {
    /// One for each mount, in order.
    pub fn sources(&self) -> &[PathBuf] {
        &self.sources
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        for place in &self.held {
            if let Err(error) = release(place) {
                tracing::warn!(error = %in_one_line(&error), "a staged subPath stays mounted until the agent restarts");
            }
        }
    }
}

/// Resolves the source of each mount and stages those with a subPath.
///
/// # Errors
/// A subPath does not exist or points outside its volume.
pub fn stage(staging: &Path, container: &str, mounts: &[Mount]) -> Result<Staged, RuntimeError> {
    let mut staged = Staged { sources: Vec::new(), held: Vec::new() };
    for (number, mount) in mounts.iter().enumerate() {
        if mount.image.is_some() && mount.sub_path.is_some() {
            let at = mount.destination.display();
            let why =
                format!("cannot mount a subPath of an image at {at}: the runtime containerd only mounts whole images");
            return Err(RuntimeError::Config(why));
        }
        if mount.sub_path.is_none() {
            // The node chose this path, so it needs no staging.
            staged.sources.push(mount.source.clone());
            continue;
        }
        std::fs::create_dir_all(staging).map_err(RuntimeError::io("cannot create", staging))?;
        let place = staging.join(format!("{container}-{number}"));
        staged.held.push(place.clone());
        mount.bind(&place)?;
        staged.sources.push(place);
    }
    Ok(staged)
}

/// Removes the mounts that a killed agent had staged.
pub fn clear(staging: &Path) -> Result<(), RuntimeError> {
    for entry in std::fs::read_dir(staging).into_iter().flatten().flatten() {
        release(&entry.path())?;
    }
    Ok(())
}

fn release(place: &Path) -> Result<(), RuntimeError> {
    unmount(place)?;
    // Remove only the empty mount point. The kernel refuses if it is still mounted or is a non-empty directory.
    let removed = match std::fs::symlink_metadata(place) {
        Ok(found) if found.is_dir() => std::fs::remove_dir(place),
        Ok(found) if found.len() == 0 => std::fs::remove_file(place),
        _ => Ok(()),
    };
    removed.map_err(RuntimeError::io("cannot remove", place))
}

/// Unmounts everything that is mounted on a path. Succeeds if nothing is.
pub fn unmount(path: &Path) -> Result<(), RuntimeError> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // There may be another mount underneath.
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(RuntimeError::io("cannot unmount", path)(errno.into())),
        }
    }
}

/// The mount points of this process, deepest first.
fn mounted() -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = proc::mounts().map(|mount| mount.mount_point).collect();
    all.sort_by_key(|place| std::cmp::Reverse(place.components().count()));
    all
}

/// Whether something is mounted on a path.
pub fn is_mounted(path: &Path) -> bool {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    mounted().contains(&path)
}

/// Unmounts everything below a directory.
pub fn unmount_below(dir: &Path) {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    for place in mounted().into_iter().filter(|place| place.starts_with(&dir)) {
        if let Err(error) = unmount(&place) {
            tracing::warn!(error = %in_one_line(&error), "cannot unmount a volume of a deleted pod");
        }
    }
}
