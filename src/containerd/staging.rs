//! Parts of volumes on their way into a container, and what is mounted for a pod outside of it.
//!
//! containerd looks paths up again, and containers may have put a link there meanwhile (`subPath`). So what was found is bound to a place that
//! no container can write, until the container has it. Such a place is the agent's own and never in a directory that is removed with all
//! it holds: what is mounted there is somebody's data. Must never remove a directory but an empty one.
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use phalanx_runtime::{Mount, RuntimeError, proc};
use phalanx_sys::errors::in_one_line;

/// Where the sources of a container's mounts are, for as long as this lives.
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
                tracing::warn!(error = %in_one_line(&error), "part of a volume stays mounted until the agent starts again");
            }
        }
    }
}

/// Holds what is meant by each mount.
///
/// # Errors
/// It is not there, or leads out of its volume.
pub fn stage(staging: &Path, container: &str, mounts: &[Mount]) -> Result<Staged, RuntimeError> {
    let mut staged = Staged { sources: Vec::new(), held: Vec::new() };
    for (number, mount) in mounts.iter().enumerate() {
        if mount.image.is_some() && mount.sub_path.is_some() {
            let at = mount.destination.display();
            let why = format!("cannot mount a subPath of an image at {at}: the runtime containerd mounts images whole");
            return Err(RuntimeError::Config(why));
        }
        if mount.sub_path.is_none() {
            // Chosen by the node.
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

/// Takes back what an agent held that was killed.
pub fn clear(staging: &Path) -> Result<(), RuntimeError> {
    for entry in std::fs::read_dir(staging).into_iter().flatten().flatten() {
        release(&entry.path())?;
    }
    Ok(())
}

fn release(place: &Path) -> Result<(), RuntimeError> {
    unmount(place)?;
    // An empty file or directory: of anything else the kernel refuses it, and nothing else may go.
    let removed = match std::fs::symlink_metadata(place) {
        Ok(found) if found.is_dir() => std::fs::remove_dir(place),
        Ok(found) if found.len() == 0 => std::fs::remove_file(place),
        _ => Ok(()),
    };
    removed.map_err(RuntimeError::io("cannot remove", place))
}

/// Takes off whatever is mounted on a path. Not an error when nothing is.
pub fn unmount(path: &Path) -> Result<(), RuntimeError> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // Perhaps on top of another.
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

/// Takes off all that is mounted below a directory.
pub fn unmount_below(dir: &Path) {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    for place in mounted().into_iter().filter(|place| place.starts_with(&dir)) {
        if let Err(error) = unmount(&place) {
            tracing::warn!(error = %in_one_line(&error), "a volume of a pod that is no more stays mounted");
        }
    }
}
