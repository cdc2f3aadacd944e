//! Observes the machine's resources. Reads a few kernel files and makes one system call per disk: about 50
//! microseconds.
use std::path::Path;

use super::core::{Observations, Observed};
use super::thresholds::Signal;
use crate::kernel::processes;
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
        let Some(disk) = path.and_then(|path| rustix::fs::statvfs(path).ok()) else { continue };
        let size = disk.f_frsize;
        let (available, capacity) = (disk.f_bavail * size, disk.f_blocks * size);
        seen.insert(bytes, Observed { available, capacity });
        // File systems that allocate inodes dynamically report a total of zero.
        if disk.f_files > 0 {
            seen.insert(inodes, Observed { available: disk.f_favail, capacity: disk.f_files });
        }
    }
    if let Some((used, capacity)) = processes() {
        seen.insert(Signal::PidAvailable, Observed { available: capacity.saturating_sub(used), capacity });
    }
    seen
}
