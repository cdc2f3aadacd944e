//! Observes the machine's resources. Reads a few kernel files and makes one system call per disk: about 50
//! microseconds.
use std::path::Path;

use procfs::sys::kernel::{pid_max, threads_max};
use procfs::{Current, LoadAverage};

use super::core::{Observations, Observed};
use super::thresholds::Signal;
use crate::node_info::{bytes_in, meminfo};

/// `nodefs` is a path on the disk with volumes, logs and writable layers; `imagefs` is one on the disk with images.
pub fn observe(nodefs: &Path, imagefs: Option<&Path>) -> Observations {
    let mut seen = Observations::new();
    let memory = meminfo().unwrap_or_default();
    if let (Some(available), Some(capacity)) = (bytes_in(&memory, "MemAvailable"), bytes_in(&memory, "MemTotal")) {
        // A node in a container shares that container's limit with its pods.
        let (left, capacity) = phalanx_sys::footprint::of_container(capacity).unwrap_or((available, capacity));
        seen.insert(Signal::MemoryAvailable, Observed { available: available.min(left), capacity });
    }
    let disks = [
        (Some(nodefs), Signal::NodefsAvailable, Signal::NodefsInodesFree),
        (imagefs, Signal::ImagefsAvailable, Signal::ImagefsInodesFree),
    ];
    for (path, bytes, inodes) in disks {
        let Some(disk) = path.and_then(|path| nix::sys::statvfs::statvfs(path).ok()) else { continue };
        let size = disk.fragment_size();
        let (available, capacity) = (disk.blocks_available() * size, disk.blocks() * size);
        seen.insert(bytes, Observed { available, capacity });
        // File systems that allocate inodes dynamically report a total of zero.
        if disk.files() > 0 {
            seen.insert(inodes, Observed { available: disk.files_available(), capacity: disk.files() });
        }
    }
    if let Some((used, capacity)) = processes() {
        seen.insert(Signal::PidAvailable, Observed { available: capacity.saturating_sub(used), capacity });
    }
    seen
}

/// The current and the maximum number of processes and threads.
pub fn processes() -> Option<(u64, u64)> {
    let pids = pid_max().ok().and_then(|most| u64::try_from(most).ok());
    let most = pids.into_iter().chain(threads_max().ok().map(u64::from)).min()?;
    Some((LoadAverage::current().ok()?.max.into(), most))
}
