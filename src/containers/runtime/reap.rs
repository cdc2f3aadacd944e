//! Reaps a shim's children and reports the peak memory usage of each.
//!
//! Calls `wait4(2)` directly, which needs `unsafe`: no library offers it, and it is the only source for the memory
//! usage of an exited process. Keep all other unsafe code out of this module.
#![allow(unsafe_code)]

use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::ExitStatusExt;
use std::process;

use nix::libc;

use crate::{ExitStatus, SIGKILL_EXIT_CODE};

/// The result of polling for exited children.
#[derive(Debug)]
pub(crate) enum Child {
    /// A child has exited, and is reported once. Its peak memory is that of the largest process among itself and the
    /// descendants that it reaped. The value is at least the shim's size at fork time, a few MiB.
    Ended(i32, ExitStatus),
    /// All remaining children are running.
    Lives,
    /// No children remain.
    Gone,
}

/// Reaps the next exited child. Never blocks.
pub(crate) fn next() -> Child {
    let mut status = 0;
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    let pid = loop {
        // SAFETY: the call writes only to `status` and `usage`, which outlive it.
        let pid = unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG, usage.as_mut_ptr()) };
        match pid {
            0 => return Child::Lives,
            pid if pid > 0 => break pid,
            _ if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            _ => return Child::Gone,
        }
    };
    // SAFETY: `rusage` contains only integers, for which zero is a valid value.
    let peak_kib = unsafe { usage.assume_init() }.ru_maxrss;
    let ended = process::ExitStatus::from_raw(status);
    let exit = match ended.signal() {
        Some(signal) => ExitStatus::signalled(signal),
        None => ExitStatus::exited(ended.code().unwrap_or(SIGKILL_EXIT_CODE)),
    };
    let memory_peak_bytes = u64::try_from(peak_kib).ok().filter(|kib| *kib > 0).map(|kib| kib * 1024);
    Child::Ended(pid, ExitStatus { memory_peak_bytes, ..exit })
}
