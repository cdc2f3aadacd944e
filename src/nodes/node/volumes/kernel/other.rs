//! Replaces `kernel` on systems other than Linux, where a node mounts nothing and has no tmpfs.
use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, fstat};

pub(super) const FOR_LOOKUP: OFlag = OFlag::O_RDONLY;

pub(super) fn mount_points() -> Vec<PathBuf> {
    Vec::new()
}

/// Without bind mounts, a mount point is on another device than its parent.
pub(super) fn is_mount(path: &Path) -> bool {
    let device = |path: &Path| Some(path.symlink_metadata().ok()?.dev());
    device(path).is_some_and(|own| path.parent().and_then(device) != Some(own))
}

pub(super) fn is_memory(_: &Path) -> bool {
    false
}

pub(super) fn mount_tmpfs(_: &Path, _: &str) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

pub(super) fn make_private(_: &Path) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

pub(super) fn detach(_: &Path) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

pub(super) fn open_unmounted(at: &OwnedFd, name: &CStr, flags: OFlag) -> nix::Result<OwnedFd> {
    let opened = openat(at, name, flags | OFlag::O_NOFOLLOW, Mode::empty())?;
    if fstat(&opened)?.st_dev == fstat(at)?.st_dev { Ok(opened) } else { Err(Errno::EXDEV) }
}
