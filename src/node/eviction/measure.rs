//! What a pod takes of the disk: its containers' changes to their images, their logs, its volumes.
//!
//! Walks the trees file by file, which costs about two microseconds a file while the kernel remembers them. The caller decides how often: a pod
//! with limits is measured every second, but with no more than a twentieth of a processor, so that a pod with many files is measured less often
//! and no other is. Without limits a pod is measured only when some pod has to go. Blocks, and follows no link that a container made.
use std::collections::BTreeMap;

use crate::Assignment;
use crate::disk::{Layout, containers};
use crate::volumes::{DiskUse, Volumes, usage};
use phalanx_runtime::oci::WRITABLE_LAYER;

/// What one container takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerDisk {
    /// What it has changed in its image, or written to its working directory where it has none.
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

/// What a pod takes, by the names of its `emptyDir`s and of its containers.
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
            // Those that ran before are kept for a while, and are not held against the one that runs.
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
