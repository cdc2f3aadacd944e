//! Files that this process was started with, beside the three that every program has: nothing that it starts is to have them, too.
//!
//! Shells leave some open for what they start, such as the pipes of `2> >(tee log)`. Nodes would keep them open for as long as they run, and pods
//! that are processes could read and write them. The call is our own, and so unsafe. Must never hold anything else that is unsafe.
#![allow(unsafe_code)]

use std::ffi::c_int;

unsafe extern "C" {
    fn fcntl(file: c_int, command: c_int, ...) -> c_int;
}

/// Of Linux's `fcntl.h`.
const F_SETFD: c_int = 2;
const FD_CLOEXEC: c_int = 1;
/// What every program is to have: its input, its output, and its complaints.
const STANDARD_MAX: c_int = 2;

/// Keeps all files that are open now from the programs that this process starts from now on. To be called before it opens any for them.
pub fn keep_files() {
    let Ok(open) = std::fs::read_dir("/proc/self/fd") else { return };
    let numbers = open.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for number in numbers.filter(|number: &c_int| *number > STANDARD_MAX) {
        // SAFETY: it takes three numbers and touches no memory. What has been closed meanwhile is an error without an effect.
        unsafe { fcntl(number, F_SETFD, FD_CLOEXEC) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn files_of_who_started_a_process_do_not_reach_those_that_it_starts() {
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
