//! Decides when an unchanged stamp proves that a file of the source is unchanged.
//!
//! A stamp can miss a write in four ways:
//! - The write falls into the same clock tick as the previous one. So nothing is read until the tick has ended.
//! - A page of a shared mapping is already dirty. So the file is written back before it is read, which makes the
//!   next write fault and update the stamp.
//! - The file system does not update stamps on such faults, as tmpfs. So only known file systems are trusted.
//! - The stamp is set when a write begins, and the data arrives later. So later passes do not rely on young stamps.

use std::collections::HashSet;
use std::fs::File;
use std::time::Duration;

use nix::time::ClockId;
use rustix::fs;
use serde::{Deserialize, Serialize};

use super::listing::{Listing, Stamp, Time};
use super::root::Root;

/// What the listed stamp of a file says about the content that was just read, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Trust {
    /// The file changed or vanished after it was listed.
    Changed,
    /// Only hashing the file again can show that it did not change.
    Unreliable,
    /// The stamp vouches for the content during this pass.
    Recent,
    /// The stamp vouches for the content in later passes too.
    Settled,
}

/// Judges the stamps of one listing.
pub(super) struct Judge {
    is_reliable: bool,
    settled_before: Time,
    /// The result of writing back the whole file system, if that was done.
    is_all_written: Option<bool>,
    written: HashSet<usize>,
}

impl Judge {
    /// Call this after the scan. It waits for the clock's next tick.
    pub fn new(root: &Root, listing: &Listing) -> Self {
        let listed_at = now(ClockId::CLOCK_REALTIME);
        let has_ticked = (0..TICK_MS_MAX).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            now(ClockId::CLOCK_REALTIME_COARSE) > listed_at
        });

        Self {
            is_reliable: has_reliable_stamps(root, listing) && has_ticked,
            settled_before: (listed_at.0 - SETTLE_SECONDS, listed_at.1),
            is_all_written: None,
            written: HashSet::new(),
        }
    }

    /// Announces that `count` files will be read. For many files, one `syncfs` is faster than a sync of each.
    pub fn expect(&mut self, root: &Root, count: usize) {
        if self.is_reliable && self.is_all_written.is_none() && count > SINGLE_SYNCS_MAX {
            self.is_all_written = Some(fs::syncfs(&root.fd).is_ok());
        }
    }

    /// Call this before reading the file with this index. A disk that fails to write must not prevent its evacuation,
    /// so a failed writeback only makes the stamp unreliable.
    pub fn prepare(&mut self, index: usize, file: &File, stamp: &Stamp) -> Trust {
        if !self.is_reliable {
            return Trust::Unreliable;
        }

        if self.is_all_written != Some(true) && !self.written.contains(&index) {
            if file.sync_data().is_err() {
                return Trust::Unreliable;
            }
            self.written.insert(index);
        }

        if stamp.ctime < self.settled_before { Trust::Settled } else { Trust::Recent }
    }
}

/// Whether the file system is known to update a stamp when a clean page is written to.
pub(super) fn has_reliable_stamps(root: &Root, listing: &Listing) -> bool {
    let is_known = fs::fstatfs(&root.fd).is_ok_and(|status| RELIABLE.contains(&(status.f_type as u32)));
    // ext4 with small inodes keeps whole seconds.
    is_known && listing[0].stamp.ctime.1 != 0
}

fn now(clock: ClockId) -> Time {
    clock.now().map_or((0, 0), |time| (time.tv_sec(), time.tv_nsec() as u32))
}

/// Up to this many files are synced one by one, which does not wait for other volumes' data as `syncfs` does.
pub(super) const SINGLE_SYNCS_MAX: usize = 256;
/// The magic numbers of ext4, XFS, Btrfs and F2FS.
const RELIABLE: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];
const TICK_MS_MAX: usize = 100;
/// Tests have no slow writes, and would otherwise rarely rely on a stamp.
const SETTLE_SECONDS: i64 = if cfg!(test) { 0 } else { 2 };
