//! Calls `bpf(2)`, `keyctl(2)` and `fork(2)` directly. This needs `unsafe`: neither nix nor rustix offers the first two,
//! the BPF libraries need a C toolchain or a compiled object file, and no library can know that a process has one thread.
//!
//! The calls only read memory that outlives them. Keep all other code out of this module.
#![allow(unsafe_code)]

use std::ffi::c_long;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::libc;
use nix::unistd::ForkResult;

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

/// Runs `child` in a copy of this process, which exits with the code that `child` returns. Returns the PID of the copy.
///
/// Only the shim and its copies may call this, because they have one thread. `child` may use only the standard streams,
/// `kept` and what it opens itself. All other descriptors are closed first, so the copy holds none of the shim's locks,
/// and delays no EOF on its pipes and sockets.
pub(super) fn fork(kept: &[BorrowedFd<'_>], child: impl FnOnce() -> i32) -> io::Result<i32> {
    // SAFETY: no other thread exists that could hold a lock, or leave memory half changed.
    if let ForkResult::Parent { child } = unsafe { nix::unistd::fork() }? {
        return Ok(child.as_raw());
    }

    // Neither a return nor a panic may reach the callers, which would act as a second shim.
    let run = || -> io::Result<i32> {
        for number in open_descriptors()? {
            if number > libc::STDERR_FILENO && kept.iter().all(|file| file.as_raw_fd() != number) {
                // SAFETY: the descriptor's owner is never used or dropped in this process.
                unsafe { libc::close(number) };
            }
        }
        Ok(child())
    };
    let code = catch_unwind(AssertUnwindSafe(run)).ok().and_then(Result::ok);

    // SAFETY: the call ends the process without running any of its code.
    unsafe { libc::_exit(code.unwrap_or(crate::START_ERROR_EXIT_CODE)) }
}

/// Includes the number through which the list was read, which is closed again.
fn open_descriptors() -> io::Result<Vec<RawFd>> {
    let number =
        |entry: io::Result<fs::DirEntry>| entry?.file_name().to_string_lossy().parse().map_err(io::Error::other);
    fs::read_dir("/proc/self/fd")?.map(number).collect()
}

fn checked(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
