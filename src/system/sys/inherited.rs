//! Keeps inherited file descriptors, other than stdin, stdout and stderr, from leaking into child processes.
//!
//! Shells leave some open, such as the pipes of `2> >(tee log)`. Nodes would hold them for as long as they run, and
//! process pods could read and write them. This module calls libc directly, and must contain no other unsafe code.
#![allow(unsafe_code)]

use std::ffi::c_int;

unsafe extern "C" {
    fn fcntl(file: c_int, command: c_int, ...) -> c_int;
}

/// From Linux's `fcntl.h`.
const F_SETFD: c_int = 2;
const FD_CLOEXEC: c_int = 1;
/// The highest of stdin, stdout and stderr.
const STANDARD_MAX: c_int = 2;

/// Sets close-on-exec on every other open descriptor. Call this before opening any that a child should inherit.
pub fn keep_files() {
    let Ok(open) = std::fs::read_dir("/proc/self/fd") else { return };
    let numbers = open.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for number in numbers.filter(|number: &c_int| *number > STANDARD_MAX) {
        // SAFETY: the call takes three integers and touches no memory. A descriptor that was closed in the meantime
        // only causes an error.
        unsafe { fcntl(number, F_SETFD, FD_CLOEXEC) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn inherited_fds_do_not_leak_to_children() {
        let (file, _writer) = std::io::pipe().expect("a pipe");
        let number = file.as_raw_fd();
        // SAFETY: as above; the file is this test's own.
        assert_eq!(unsafe { fcntl(number, F_SETFD, 0) }, 0);
        let has = || {
            let test = ["-c", "test -e /proc/self/fd/$0", &number.to_string()].map(str::to_owned);
            Command::new("sh").args(test).status().expect("a shell").success()
        };
        assert!(has());
        keep_files();
        assert!(!has());
    }
}
