//! Calls `bpf(2)` and `keyctl(2)` directly. This needs `unsafe`, because neither nix nor rustix offers them, and the
//! BPF libraries need a C toolchain or a compiled object file.
//!
//! The calls only read memory that outlives them. Keep all other code out of this module.
#![allow(unsafe_code)]

use std::ffi::c_long;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::libc;

// From `linux/bpf.h`.
const BPF_PROG_LOAD: c_long = 5;
const BPF_PROG_ATTACH: c_long = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
const BPF_F_ALLOW_MULTI: u32 = 2;

/// The start of `bpf_attr` for `BPF_PROG_LOAD`. The kernel fills the rest with zeros.
#[repr(C)]
struct Load {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
}

/// The start of `bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct Attach {
    cgroup: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

/// Attaches a device program to a cgroup, for as long as that exists. The programs of its ancestors still apply, and no
/// descendant can override it.
pub(super) fn attach_device_program(cgroup: &File, program: &[u64]) -> io::Result<()> {
    let load = Load {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
    };
    // SAFETY: `load` has the given size, and points to that many instructions and to a C string.
    let loaded = checked(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of::<Load>()) })?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    let loaded = unsafe { OwnedFd::from_raw_fd(loaded as RawFd) };

    let attach = Attach {
        cgroup: cgroup.as_raw_fd(),
        program: loaded.as_raw_fd(),
        attach_type: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };
    // SAFETY: `attach` has the given size and no pointers.
    checked(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, &raw const attach, size_of::<Attach>()) }).map(drop)
}

/// Gives this process and its future children a new, empty session keyring.
pub(super) fn join_new_keyring() -> io::Result<()> {
    let operation = c_long::from(libc::KEYCTL_JOIN_SESSION_KEYRING);
    // SAFETY: a null pointer asks for a keyring without a name.
    checked(unsafe { libc::syscall(libc::SYS_keyctl, operation, std::ptr::null::<libc::c_char>()) }).map(drop)
}

fn checked(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
