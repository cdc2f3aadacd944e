//! Observes the machine's resources. Reads a few kernel files and makes one system call per disk: about 50
//! microseconds.
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::core::{Observations, Observed};
use super::thresholds::Signal;
use crate::kernel::processes;
use crate::node_info::{bytes_in, meminfo};

/// The signals for a disk's bytes and inodes.
type DiskSignals = (Signal, Signal);

const NODEFS: DiskSignals = (Signal::NodefsAvailable, Signal::NodefsInodesFree);
const IMAGEFS: DiskSignals = (Signal::ImagefsAvailable, Signal::ImagefsInodesFree);

/// `nodefs` is a path on the disk with volumes, logs and writable layers; `imagefs` is one on the disk with images.
pub fn observe(nodefs: &Path, imagefs: Option<&Path>) -> Observations {
    let mut seen = Observations::new();
    let memory = meminfo().unwrap_or_default();
    if let (Some(available), Some(capacity)) = (bytes_in(&memory, "MemAvailable"), bytes_in(&memory, "MemTotal")) {
        // A node in a container shares that container's limit with its pods.
        let (left, capacity) = phalanx_sys::footprint::of_container(capacity).unwrap_or((available, capacity));
        seen.insert(Signal::MemoryAvailable, Observed { available: available.min(left), capacity });
    }
    seen.extend(observe_disk(nodefs, &[NODEFS]));
    seen.extend(imagefs.into_iter().flat_map(|dir| observe_disk(dir, &[IMAGEFS])));
    if let Some((used, capacity)) = processes() {
        seen.insert(Signal::PidAvailable, Observed { available: capacity.saturating_sub(used), capacity });
    }
    seen
}

/// Observes each of the node's disks once, and returns it with the first of these directories that is on it.
pub fn observe_disks<'a>(
    nodefs: &'a Path,
    imagefs: Option<&'a Path>,
    volumes: Option<&'a Path>,
) -> Vec<(&'a Path, Observations)> {
    let mut disks: Vec<(&Path, Vec<DiskSignals>)> = Vec::new();
    for (dir, signals) in [(Some(nodefs), NODEFS), (imagefs, IMAGEFS), (volumes, NODEFS)] {
        let Some(dir) = dir else { continue };
        match disks.iter_mut().find(|(other, _)| is_same_disk(dir, other)) {
            Some((_, all)) => all.push(signals),
            None => disks.push((dir, vec![signals])),
        }
    }

    disks.into_iter().map(|(dir, signals)| (dir, observe_disk(dir, &signals))).collect()
}

pub fn is_same_disk(one: &Path, other: &Path) -> bool {
    matches!((one.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() == other.dev())
}

fn observe_disk(dir: &Path, signals: &[DiskSignals]) -> Observations {
    let mut seen = Observations::new();
    let Ok(disk) = rustix::fs::statvfs(dir) else { return seen };

    for (bytes, inodes) in signals {
        let size = disk.f_frsize;
        seen.insert(*bytes, Observed { available: disk.f_bavail * size, capacity: disk.f_blocks * size });
        // File systems that allocate inodes dynamically report a total of zero.
        if disk.f_files > 0 {
            seen.insert(*inodes, Observed { available: disk.f_favail, capacity: disk.f_files });
        }
    }
    seen
}
