//! Changes the owner of a container process's standard streams to the container's user, as runc does. A non-root
//! program can then open them by path. Many images use `/dev/stdout` as their log file, and the kernel checks the owner
//! of the pipe or terminal behind that path.
//!
//! Never changes a file that the process shares with others, such as the host's `/dev/null`. Called by `launch` and
//! `exec`.
use std::fs::{self, Metadata};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileTypeExt, MetadataExt, chown};

use nix::sys::stat::major;

use crate::IdRange;

/// The major device numbers of the terminals in `/dev/pts`.
const TERMINAL_MAJORS: RangeInclusive<u64> = 136..=143;

/// Changes the owner of the streams of `/proc/<process>` to `uid`, mapped through `users` if the pod has a user
/// namespace. If that fails, the streams still work but cannot be reopened.
pub fn give(process: &str, uid: u32, users: Option<IdRange>) {
    let Some(uid) = outside(uid, users) else { return };
    for stream in 0..=2 {
        let path = format!("/proc/{process}/fd/{stream}");
        if fs::metadata(&path).is_ok_and(|about| is_own(&about) && about.uid() != uid) {
            let _ = chown(&path, Some(uid), None);
        }
    }
}

/// Maps a UID in the pod to the host. Returns `None` if it is unmapped, because the same number on the host is a
/// different user.
fn outside(uid: u32, users: Option<IdRange>) -> Option<u32> {
    match users {
        Some(users) => users.first.checked_add(uid).filter(|_| uid < users.count),
        None => Some(uid),
    }
}

fn is_own(about: &Metadata) -> bool {
    let kind = about.file_type();
    kind.is_fifo() || kind.is_char_device() && TERMINAL_MAJORS.contains(&major(about.rdev()))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn pipes_are_owned_by_the_process_and_shared_files_are_not() {
        let (reader, _writer) = io::pipe().unwrap();
        let pipe = fs::metadata(format!("/proc/self/fd/{}", reader.as_raw_fd())).unwrap();
        assert!(is_own(&pipe));
        for shared in ["/dev/null", "/dev/tty", "/proc/self/exe", "/"] {
            assert!(!is_own(&fs::metadata(shared).unwrap()), "{shared}");
        }
    }

    #[test]
    fn user_namespace_uids_map_to_host_uids() {
        let users = Some(IdRange { first: 300_000, count: 65_536 });
        assert_eq!([0, 33, 65_536].map(|uid| outside(uid, users)), [Some(300_000), Some(300_033), None]);
        assert_eq!(outside(33, None), Some(33));
    }
}
