//! Free disk space, the writes that are allowed when it is low, and reads that bypass the page cache.
//!
//! A log without space blocks its server. New data is therefore rejected before the disk is full, while deletions and
//! the small updates that precede them continue. Must never reject a deletion because of low space, since that is how
//! users free it. Used by `raft`, `log` and `machine`.

use std::fs::File;
use std::path::Path;

pub use phalanx_sys::spares::is_full;
use serde::{Deserialize, Serialize};

use super::Op;
use super::state::{Command, State};

/// Below this much free space, new data is rejected.
pub const RESERVE_BYTES: u64 = 32 * 1024 * 1024;
/// Below this much free space, only deletions are allowed.
pub const LAST_RESERVE_BYTES: u64 = 16 * 1024 * 1024;
/// How much an existing value may grow when space is low: enough for a deletion timestamp or a condition.
pub const GROWTH_BYTES_MAX: usize = 1_024;

/// Which writes the free space allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Room {
    /// Only deletions, the small changes that come with one, and changes that shorten a value.
    Least,
    /// Also small changes to existing values.
    Little,
    #[default]
    Enough,
}

impl Room {
    /// The level for this many free bytes.
    pub fn of(free: u64) -> Room {
        match free {
            RESERVE_BYTES.. => Room::Enough,
            LAST_RESERVE_BYTES.. => Room::Little,
            _ => Room::Least,
        }
    }

    /// Whether this command is allowed.
    pub fn takes(self, command: &Command, state: &State) -> bool {
        let Command::Txns { txns, .. } = command else { return true };
        let fits = |ops: &[Op]| {
            let may_grow = self == Room::Little || ops.iter().any(|op| matches!(op, Op::Delete { .. }));
            ops.iter().all(|op| {
                let Op::Put { key, value } = op else { return true };
                let Some(bytes) = state.get(key).map(|kv| kv.value().len()) else { return false };
                value.len() < bytes || (may_grow && value.len() <= bytes + GROWTH_BYTES_MAX)
            })
        };
        self == Room::Enough || txns.iter().all(|txn| fits(&txn.success) && fits(&txn.failure))
    }
}

/// The bytes available to this user on a directory's file system. `None` if the query fails or the file system reports
/// no size, as an unlimited tmpfs does.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    (disk.f_blocks > 0).then(|| disk.f_bavail * disk.f_frsize)
}

/// Allocates the first `bytes` of a file without changing its length. Returns whether that worked.
pub fn allocate(file: &File, bytes: u64) -> bool {
    #[cfg(target_os = "linux")]
    return rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes).is_ok();
    #[cfg(not(target_os = "linux"))]
    return file.metadata().is_ok_and(|found| found.len() >= bytes);
}

/// Drops a file from the page cache. After a failed fsync, Linux may keep serving pages that never reached the disk.
/// macOS has no such call, so the file is only flushed there.
pub fn forget_cached(path: &Path) {
    // A missing file has no cached pages.
    let Ok(file) = File::open(path) else { return };
    // Flush first, because only clean pages are dropped.
    if let Err(error) = file.sync_all() {
        tracing::warn!(path = %path.display(), %error, "cannot flush the file to disk");
    }
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::fcntl::posix_fadvise(&file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED) {
        tracing::warn!(path = %path.display(), %error, "cannot drop the file from the page cache");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::RequestId;
    use crate::{HistoryLimits, Txn};

    fn command(txns: impl Into<std::sync::Arc<[Txn]>>) -> Command {
        Command::Txns { request: RequestId { session: 1, seq: 1, oldest_open: 1 }, txns: txns.into() }
    }

    #[test]
    fn low_disk_space_rejects_new_data_and_allows_deletes() {
        let mut state = State::new(HistoryLimits::default());
        state.apply(&command([Txn::put("a", "1")]));
        let new = command([Txn::create("b", "1")]);
        let changed = command([Txn::replace("a", vec![0; 500], 1)]);
        let grown = command([Txn::replace("a", vec![0; 5_000], 1)]);
        let deleted = command([Txn::remove("a", 1), Txn::delete("b")]);
        let mixed = command([Txn::delete("a"), Txn::create("b", "1")]);
        let all = [&new, &changed, &grown, &deleted, &mixed, &Command::Compact { upto: 1 }];
        for (free, taken) in [
            (RESERVE_BYTES, [true; 6]),
            (RESERVE_BYTES - 1, [false, true, false, true, false, true]),
            (0, [false, false, false, true, false, true]),
        ] {
            assert_eq!(all.map(|command| Room::of(free).takes(command, &state)), taken, "{free} bytes are free");
        }
    }

    #[test]
    fn disk_reporting_no_capacity_is_not_treated_as_full() {
        assert_eq!(["/proc/self", "/nowhere/at/all"].map(|dir| free_bytes(Path::new(dir))), [None; 2]);
        assert!(free_bytes(Path::new(env!("CARGO_MANIFEST_DIR"))).is_some());
    }

    #[test]
    fn file_dropped_from_page_cache_reads_back_intact() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        forget_cached(&path);
        assert!(!path.exists());
        std::fs::write(&path, vec![7; 100_000]).unwrap();
        forget_cached(&path);
        assert_eq!(std::fs::read(&path).unwrap(), vec![7; 100_000]);
    }

    #[test]
    fn a_full_disk_takes_the_updates_that_free_space_but_no_renewal() {
        let mut state = State::new(HistoryLimits::default());
        state.apply(&command([Txn::put("a", "11")]));
        let takes = |txn| Room::Least.takes(&command([txn]), &state);
        let with_deletion = |mut txn: Txn| {
            txn.success.push(Op::Delete { key: "b".to_owned() });
            txn
        };

        assert!(takes(Txn::put("a", "1")));
        assert!(takes(with_deletion(Txn::put("a", "111"))));
        assert!(!takes(Txn::put("a", "22")));
        assert!(!takes(with_deletion(Txn::put("a", vec![0; 5_000]))));
        assert!(!takes(with_deletion(Txn::put("new", "1"))));
    }
}
