//! Measures a pod's disk usage: writable layers, logs and volumes.
//!
//! Walks the directory trees, at about two microseconds per cached file. The caller decides how often: a pod with
//! limits is measured every second, using at most 5% of a CPU; a pod without limits only under disk pressure.
//! Blocks, and never follows a symlink that a container created.
use std::collections::BTreeMap;

use crate::Assignment;
use crate::disk::{Layout, containers};
use crate::volumes::{DiskUse, Volumes, usage};
use phalanx_runtime::WRITABLE_LAYER;
use phalanx_runtime::container_log::{FILE_BYTES_MAX, FILES_MAX};

/// The disk usage of one container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerDisk {
    /// The writable layer, or the working directory of a container without an image.
    pub layer: DiskUse,
    pub logs: DiskUse,
}

impl ContainerDisk {
    pub fn total(&self) -> DiskUse {
        let mut total = self.layer;
        total += self.logs;
        total
    }
}

/// The disk usage of a pod, by `emptyDir` name and by container name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodDisk {
    pub volumes: BTreeMap<String, DiskUse>,
    pub containers: BTreeMap<String, ContainerDisk>,
}

impl PodDisk {
    pub(crate) fn of(known: &Assignment, layout: &Layout, volumes: &Volumes) -> Self {
        let uid = known.uid();
        let logs = layout.pod_logs(known.namespace(), known.name(), uid);
        let container = |name: &str| {
            // Earlier runs are kept for a while, but do not count against the current one.
            let last = layout.attempts(uid, name).into_iter().next_back();
            let layer = last.and_then(|attempt| usage(&layout.attempt(uid, name, attempt).join(WRITABLE_LAYER)).ok());
            let layer = layer.or_else(|| usage(&layout.pod_work(uid).join(name)).ok());
            ContainerDisk { layer: layer.unwrap_or_default(), logs: usage(&logs.join(name)).unwrap_or_default() }
        };
        Self {
            volumes: volumes.disk_usage(&known.pod),
            containers: containers(&known.pod).map(|of| (of.name.clone(), container(&of.name))).collect(),
        }
    }

    /// The size of the logs, as far as rotation allows it.
    pub fn ordinary_log_bytes(&self) -> u64 {
        self.containers.values().map(|of| of.logs.bytes.min(FILE_BYTES_MAX * FILES_MAX as u64)).sum()
    }

    pub fn total(&self) -> DiskUse {
        let mut total = DiskUse::default();
        self.volumes
            .values()
            .copied()
            .chain(self.containers.values().map(ContainerDisk::total))
            .for_each(|of| total += of);
        total
    }
}
