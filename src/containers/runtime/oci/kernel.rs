//! Tests whether the kernel can mount containers. The agent calls this once at startup. Nothing is left mounted.
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use libcontainer::syscall::SyscallError;
use libcontainer::syscall::linux::{
    AT_EMPTY_PATH, FSCONFIG_CMD_CREATE, FSCONFIG_SET_FLAG, FSCONFIG_SET_STRING, MountAttr,
};
use libcontainer::syscall::syscall::create_syscall;
use nix::libc::{EIO, ENOSYS};
use nix::sys::statvfs::{FsFlags, statvfs};
use phalanx_sys::spares::is_full;

/// The directory of the trial overlay.
const TRIAL_DIR: &str = "overlay-trial";
/// `FSOPEN_CLOEXEC` of `fsopen(2)`.
const FSOPEN_CLOEXEC: u32 = 1;

/// Checks that the kernel can run containers whose state is below `dir`. Logs a warning if their images will be copied
/// instead of mounted, or if they cannot execute files in their volumes.
///
/// # Errors
/// The kernel is too old.
pub fn check_kernel(dir: &Path) -> io::Result<()> {
    match try_kernel(dir)? {
        Verdict::TooOld => {
            let why = "the system call mount_setattr is not available: containers need Linux 5.12 or newer";
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        Verdict::CopiesImages(error) => tracing::warn!(
            dir = %dir.display(),
            %error,
            "overlayfs does not work here, so images are copied for each container; use ext4 or XFS"
        ),
        Verdict::DiskFull => tracing::warn!(
            dir = %dir.display(),
            "the disk has no free space or inodes, so containers cannot start; delete files, or enlarge it"
        ),
        Verdict::Usable => {}
    }
    if statvfs(dir).is_ok_and(|found| found.flags().contains(FsFlags::ST_NOEXEC)) {
        tracing::warn!(
            dir = %dir.display(),
            "the node's directory is mounted noexec, so programs in emptyDir and other volumes in it fail with \
             \"Permission denied\"; remount it with exec, or choose another with --dir"
        );
    }
    Ok(())
}

/// Tries the system calls that containers need, with an overlay below `dir`.
///
/// # Errors
/// The root directory cannot be opened.
pub fn try_kernel(dir: &Path) -> io::Result<Verdict> {
    let (root, nothing) = (File::open("/")?, MountAttr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 });
    let size = size_of::<MountAttr>();
    let set = create_syscall().mount_setattr(root.as_fd(), Path::new(""), AT_EMPTY_PATH, &nothing, size);
    let errno = set.err().map(|error| if let SyscallError::Nix(errno) = error { errno as i32 } else { EIO });
    let overlay = || {
        let trial = dir.join(TRIAL_DIR);
        let tried = try_overlay(&trial);
        let _ = fs::remove_dir_all(trial);
        tried
    };
    Ok(decide(errno, overlay))
}

/// The result of [`try_kernel`].
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Nothing failed. Without the right to mount, overlayfs was not tried.
    Usable,
    /// Overlayfs failed with this error.
    CopiesImages(String),
    /// The kernel cannot run containers.
    TooOld,
    /// The disk is too full to try overlayfs.
    DiskFull,
}

/// Judges the kernel by the error of `mount_setattr`, if any, and by a trial of overlayfs.
fn decide(errno: Option<i32>, overlay: impl FnOnce() -> Result<(), SyscallError>) -> Verdict {
    match errno {
        Some(ENOSYS) => Verdict::TooOld,
        // A rootless agent may not mount, though its shims may. So neither this error nor a trial proves anything.
        Some(_) => Verdict::Usable,
        None => match overlay() {
            Ok(()) => Verdict::Usable,
            Err(SyscallError::IO(error)) if is_full(&error) => Verdict::DiskFull,
            Err(SyscallError::Nix(errno)) if is_full(&io::Error::from(errno)) => Verdict::DiskFull,
            Err(error) => Verdict::CopiesImages(error.to_string()),
        },
    }
}

/// Creates an overlay file system without attaching it anywhere.
fn try_overlay(trial: &Path) -> Result<(), SyscallError> {
    let kernel = create_syscall();
    let overlay = kernel.fsopen(Some("overlay"), FSOPEN_CLOEXEC)?;
    let mut opened = Vec::new();
    for option in ["lowerdir", "upperdir", "workdir"] {
        let dir = trial.join(option);
        fs::create_dir_all(&dir)?;
        // The option cannot hold the real path: it is limited to 256 bytes, and colons and commas are separators.
        let dir = File::open(dir)?;
        let path = format!("/proc/self/fd/{}", dir.as_raw_fd());
        kernel.fsconfig(overlay.as_fd(), FSCONFIG_SET_STRING as u32, Some(option), Some(path.as_str()), 0)?;
        // Older kernels resolve the paths only when the file system is created.
        opened.push(dir);
    }
    // Otherwise closing it would sync the whole disk.
    kernel.fsconfig(overlay.as_fd(), FSCONFIG_SET_FLAG as u32, Some("volatile"), None, 0)?;
    kernel.fsconfig(overlay.as_fd(), FSCONFIG_CMD_CREATE as u32, None, None, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_system_call_stops_the_node() {
        let fails = || Err(SyscallError::IO(io::Error::other("EINVAL")));
        assert_eq!(decide(Some(ENOSYS), || Ok(())), Verdict::TooOld);
        assert_eq!(decide(Some(nix::libc::EPERM), fails), Verdict::Usable);
        assert_eq!(decide(None, fails), Verdict::CopiesImages("EINVAL".to_owned()));
        assert_eq!(decide(None, || Ok(())), Verdict::Usable);
    }

    #[test]
    fn a_full_disk_is_not_blamed_on_overlayfs() {
        let full = || Err(SyscallError::IO(io::Error::from_raw_os_error(nix::libc::ENOSPC)));
        assert_eq!(decide(None, full), Verdict::DiskFull);
    }

    #[test]
    fn overlay_trial_does_not_depend_on_the_path() {
        let dir = tempfile::tempdir().unwrap();
        let works = |name: &str| try_overlay(&dir.path().join(name)).is_ok();
        assert_eq!(works("usb-0:0 My Disk,1"), works("plain"));
    }

    #[test]
    fn kernel_check_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        check_kernel(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
