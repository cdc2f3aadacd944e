//! The system calls for project quotas, which no library wraps.
//!
//! They are unsafe because the kernel reads and writes through a pointer. Each call passes an open file and one
//! structure of the size defined for that call, which outlives the call. This module must contain nothing else. Called
//! only by `quota`.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::libc;

/// The kind of quota (`PRJQUOTA`).
const PROJECT: libc::c_int = 2;
/// The command that returns the quota state of any file system (`Q_XGETQSTATV`).
const GET_STATE: libc::c_int = 0x5808;
/// The version of [`State`].
const STATE_VERSION: i8 = 1;
/// Limits of projects are enforced (`FS_QUOTA_PDQ_ENFD`).
const ENFORCED: u16 = 1 << 5;
/// New files in a directory inherit its project (`FS_XFLAG_PROJINHERIT`).
const INHERIT: u32 = 0x200;
/// The unit of limits.
const BLOCK_BYTES: u64 = 1024;

/// `struct fs_quota_statv`.
#[repr(C)]
struct State {
    version: i8,
    pad: u8,
    flags: u16,
    rest: [u32; 39],
}

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extent_bytes: u32,
    extents: u32,
    project: u32,
    copy_extent_bytes: u32,
    pad: [u8; 8],
}

/// A project's usage and limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    pub bytes: u64,
    pub files: u64,
    /// 0 means unlimited.
    pub limit_bytes: u64,
}

fn quota<T>(on: &File, what: libc::c_int, project: u32, data: &mut T) -> io::Result<()> {
    let command = what << 8 | PROJECT;
    let data: *mut T = data;
    // SAFETY: `data` is the structure that the command expects, and is exclusively borrowed for the call.
    match unsafe { libc::syscall(libc::SYS_quotactl_fd, on.as_raw_fd(), command, project, data) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Whether the file system enforces project quotas.
pub fn is_enforced(on: &File) -> bool {
    let mut state = State { version: STATE_VERSION, pad: 0, flags: 0, rest: [0; 39] };
    quota(on, GET_STATE, 0, &mut state).is_ok() && state.flags & ENFORCED != 0
}

pub fn used(on: &File, project: u32) -> io::Result<Used> {
    // SAFETY: the structure contains only integers.
    let mut found: libc::dqblk = unsafe { std::mem::zeroed() };
    match quota(on, libc::Q_GETQUOTA, project, &mut found) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Used::default()),
        Err(error) => Err(error),
        Ok(()) => Ok(Used {
            bytes: found.dqb_curspace,
            files: found.dqb_curinodes,
            limit_bytes: found.dqb_bhardlimit.saturating_mul(BLOCK_BYTES),
        }),
    }
}

/// Sets a project's limit. 0 removes it.
pub fn limit(on: &File, project: u32, bytes: u64) -> io::Result<()> {
    // SAFETY: as above.
    let mut wanted: libc::dqblk = unsafe { std::mem::zeroed() };
    wanted.dqb_bhardlimit = bytes.div_ceil(BLOCK_BYTES);
    wanted.dqb_valid = libc::QIF_BLIMITS;
    quota(on, libc::Q_SETQUOTA, project, &mut wanted)
}

fn attributes(of: &File) -> io::Result<Attributes> {
    let mut found = Attributes::default();
    let call = libc::_IOR::<Attributes>(u32::from(b'X'), 31);
    // SAFETY: the kernel fills the structure that the call is defined for.
    match unsafe { libc::ioctl(of.as_raw_fd(), call, &raw mut found) } {
        0 => Ok(found),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The project of a file or directory, or 0 if it has none.
pub fn project(of: &File) -> io::Result<u32> {
    Ok(attributes(of)?.project)
}

/// Assigns a file to a project. For a directory, files created in it later inherit the project.
pub fn give(file: &File, project: u32) -> io::Result<()> {
    let mut wanted = attributes(file)?;
    wanted.project = project;
    if file.metadata()?.is_dir() {
        wanted.flags |= INHERIT;
    }
    let call = libc::_IOW::<Attributes>(u32::from(b'X'), 32);
    // SAFETY: the kernel reads the structure that the call is defined for.
    match unsafe { libc::ioctl(file.as_raw_fd(), call, &raw const wanted) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
