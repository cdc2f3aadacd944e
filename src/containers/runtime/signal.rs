//! Parses signal names and sends signals. This includes real-time signals, which no library sends and which systemd in
//! a container uses as its stop signal.
//!
//! The system calls are made directly, which needs `unsafe`. They take integers and read only the memory passed to
//! them. Keep all other unsafe code out of this module. Called by the shims, and by `node` for the stop signal of an
//! image or pod.
#![allow(unsafe_code)]

use std::io;
use std::ops::RangeInclusive;
use std::str::FromStr;

use nix::libc;
use nix::sys::signal::Signal;

/// The default stop signal.
pub const SIGTERM: i32 = 15;
/// SIGRTMIN to SIGRTMAX as Docker and containerd number them, regardless of which ones the container's C library
/// reserves.
const REAL_TIME: RangeInclusive<i32> = 34..=64;
/// Alternative signal names.
const ALIASES: [(&str, &str); 3] = [("SIGCLD", "SIGCHLD"), ("SIGIOT", "SIGABRT"), ("SIGPOLL", "SIGIO")];

/// Parses a signal as images specify it: `SIGQUIT`, `quit`, `3`, `SIGRTMIN+3`.
pub fn number(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return (1..=*REAL_TIME.end()).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = format!("SIG{}", upper.strip_prefix("SIG").unwrap_or(&upper));
    let from = |start: &i32, offset: &str| match offset {
        "" => Some(*start),
        offset => start.checked_add(offset.parse().ok()?).filter(|number| REAL_TIME.contains(number)),
    };
    if let Some(offset) = name.strip_prefix("SIGRTMIN") {
        return from(REAL_TIME.start(), offset);
    }
    if let Some(offset) = name.strip_prefix("SIGRTMAX") {
        return from(REAL_TIME.end(), offset);
    }
    let known = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(&*name, |(_, known)| known);
    Signal::from_str(known).ok().map(|signal| signal as i32)
}

/// Sends a signal to a process, or to a process group if `pid` is negative. The caller must have just verified the
/// target's identity.
///
/// # Errors
/// The target or the signal does not exist.
pub fn send(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call does not access this process's memory.
    match unsafe { libc::kill(pid, signal) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Resets all signals to their default disposition, in a process that will become a container or start one. An agent
/// started with `nohup` or `&` ignores some signals. Children inherit that, and a shell in a container could never trap
/// them.
#[cfg(target_os = "linux")]
pub fn hear_all() {
    // Rust programs ignore SIGPIPE, and already restore it for their children.
    for signal in (1..=*REAL_TIME.end()).filter(|signal| *signal != libc::SIGPIPE) {
        // This also removes Rust's stack overflow handlers. An overflow still kills the process, but without a message.
        set_disposition(signal, libc::SIG_DFL);
    }
}

/// Resets SIGPIPE, which [`hear_all`] leaves ignored, just before `execve`.
#[cfg(feature = "containers")]
pub(crate) fn hear_broken_pipes() {
    set_disposition(libc::SIGPIPE, libc::SIG_DFL);
}

/// Sets a signal's disposition to `SIG_IGN` or `SIG_DFL`, if it can be changed. Uses the raw system call, because C
/// libraries reserve signals 32 and 33 for threads and refuse to change them, so a program could inherit them as
/// ignored.
#[cfg(target_os = "linux")]
fn set_disposition(signal: i32, disposition: libc::sighandler_t) {
    // The kernel's `sigaction` with no flags and an empty mask. Its size depends on the architecture.
    let action = [disposition, 0, 0, 0, 0];
    let nothing = std::ptr::null_mut::<usize>();
    // SAFETY: the call reads only `action`, which is large enough, and writes nothing. Callers never pass a handler
    // function.
    unsafe {
        libc::syscall(libc::SYS_rt_sigaction, libc::c_long::from(signal), action.as_ptr(), nothing, size_of::<u64>());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_known_by_every_name_that_images_use() {
        for (text, expected) in [
            ("SIGTERM", Some(SIGTERM)),
            ("quit", Some(3)),
            ("SIGWINCH", Some(28)),
            ("9", Some(9)),
            ("SIGIOT", Some(6)),
            ("SIGRTMIN", Some(34)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-2", Some(62)),
            ("SIGRTMIN+31", None),
            ("SIGRTMIN+2147483647", None),
            ("0", None),
            ("65", None),
            ("-9", None),
            ("", None),
            ("SIGNIFICANT", None),
        ] {
            assert_eq!(number(text), expected, "{text}");
        }
    }

    #[test]
    fn libc_reserved_signal_is_no_longer_ignored() {
        const KEPT: i32 = 32;
        let is_ignored = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
            u64::from_str_radix(ignored.trim(), 16).unwrap() & (1_u64 << (KEPT - 1)) != 0
        };
        set_disposition(KEPT, libc::SIG_IGN);
        assert!(is_ignored());
        set_disposition(KEPT, libc::SIG_DFL);
        assert!(!is_ignored());
    }

    #[test]
    fn dead_process_or_invalid_signal_is_an_error() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id() as i32;
        assert_eq!(send(pid, 99).unwrap_err().raw_os_error(), Some(libc::EINVAL));
        send(pid, 36).unwrap();
        let status = child.wait().unwrap();
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(36));
        assert!(send(pid, SIGTERM).is_err());
    }
}
