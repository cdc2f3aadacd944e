//! The system calls for mounts. `kernel/other.rs` replaces this module on systems other than Linux.
use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use phalanx_runtime::proc;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

/// The flag that opens a directory only to look up names in it.
pub(super) const FOR_LOOKUP: OFlag = OFlag::O_PATH;

/// All mount points, each after those that it is stacked on.
pub(super) fn mount_points() -> Vec<PathBuf> {
    proc::mounts().map(|mount| mount.mount_point).collect()
}

pub(super) fn is_mount(path: &Path) -> bool {
    // Do not wait for an unresponsive file server.
    let how = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    let about = statx(CWD, path, how, StatxFlags::empty());
    about.is_ok_and(|about| about.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

pub(super) fn is_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|of| of.filesystem_type() == TMPFS_MAGIC)
}

pub(super) fn mount_tmpfs(at: &Path, options: &str) -> nix::Result<()> {
    mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some(options))
}

/// Ends the propagation to and from a mount and its submounts.
pub(super) fn make_private(at: &Path) -> nix::Result<()> {
    mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>)
}

/// A lazy unmount: open files stay usable.
pub(super) fn detach(at: &Path) -> nix::Result<()> {
    umount2(at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
}

/// Opens an entry of a directory, but not a symlink or a mount point (`EXDEV`).
pub(super) fn open_unmounted(at: &OwnedFd, name: &CStr, flags: OFlag) -> nix::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(at, name, OpenHow::new().flags(flags).resolve(resolve))
}
