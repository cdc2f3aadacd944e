//! Calls `seccomp(2)` directly. This needs `unsafe`, because no library offers the call without forcing `no_new_privs`
//! on the container.
//!
//! The call only reads a program that outlives it, and changes only which system calls this process may make. Keep all
//! other code out of this module. `start` calls it just before exec.
#![allow(unsafe_code)]

use std::io;

use nix::libc;
use seccompiler::sock_filter;

/// Permanently installs `program` as a filter for this thread and its children.
///
/// # Errors
/// Fails if the process has neither `no_new_privs` nor `CAP_SYS_ADMIN`.
pub fn install(program: &[sock_filter], flags: u32) -> io::Result<()> {
    let mut steps: Vec<libc::sock_filter> =
        program.iter().map(|step| libc::sock_filter { code: step.code, jt: step.jt, jf: step.jf, k: step.k }).collect();
    let len = u16::try_from(steps.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let whole = libc::sock_fprog { len, filter: steps.as_mut_ptr() };
    // SAFETY: `whole` points to `len` instructions that live until after the call, which only reads them.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const whole) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
