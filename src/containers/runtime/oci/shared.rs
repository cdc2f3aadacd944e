//! Volumes with `mountPropagation: Bidirectional`: mounts that a privileged container creates in them are visible on
//! the host. Also replicated volumes whose mount has not propagated to the pod.
//!
//! The pod's mount namespace receives mount events but sends none, so such a volume is cloned from the host's mount
//! namespace. The process always returns to its own namespace afterwards. Called by `root`, in a single-threaded
//! process.
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use nix::sys::stat::fstat;
use procfs::process::MountOptFields;
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::error::{Context, OciError};
use super::root::open_tree;
use crate::{Mount, proc};

/// Returns the source of `volume` as a detached mount tree that shares propagation with the host. `machine` is the
/// host's mount namespace.
///
/// # Errors
/// The message is meant for the pod's owner.
pub fn tree(volume: &Mount, machine: &Path) -> Result<OwnedFd, OciError> {
    let seen = volume.open_source()?;
    on_host(machine, || take(volume, &seen))
}

/// Returns the source of `volume` as the host sees it, and a detached mount tree of it.
pub fn unseen(volume: &Mount, machine: &Path) -> Result<(File, OwnedFd), OciError> {
    on_host(machine, || {
        let found = File::from(volume.open_source()?);
        let tree = open_tree(&found)?;
        Ok((found, tree))
    })
}

fn on_host<T>(machine: &Path, work: impl FnOnce() -> Result<T, OciError>) -> Result<T, OciError> {
    let what = || "cannot access the host's mount namespace";
    let (own, machine) = (File::open("/proc/self/ns/mnt").context(what)?, File::open(machine).context(what)?);
    let dir = std::env::current_dir().context(what)?;
    let enter = |namespace: &File| setns(namespace, CloneFlags::CLONE_NEWNS).context(what);
    enter(&machine)?;
    let result = work();
    enter(&own)?;
    std::env::set_current_dir(dir).context(what)?;
    result
}

fn take(volume: &Mount, seen: &OwnedFd) -> Result<OwnedFd, OciError> {
    let found = volume.open_source()?;
    let file = |of: &OwnedFd| fstat(of).map(|stat| (stat.st_dev, stat.st_ino));
    if file(&found) != file(seen) {
        return Err("it is on the pod's own tmpfs, which the host cannot see".into());
    }
    let mount = statx(&found, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID).map_err(io::Error::from)?.stx_mnt_id;
    let on = proc::mounts().find(|of| u64::try_from(of.mnt_id) == Ok(mount));
    match on {
        Some(on) if !on.opt_fields.iter().any(|of| matches!(of, MountOptFields::Shared(_))) => {
            Err(format!("it is mounted on {} but it is not a shared mount", on.mount_point.display()).into())
        }
        _ => Ok(open_tree(&found)?),
    }
}
