//! Keeps all pods together within what the reservations leave, through the node's cgroup.
//!
//! Eviction acts when the pods come within a threshold of that limit. The kernel enforces it if they grow faster.
use std::io;
use std::path::Path;

use phalanx_runtime::Resources;
use phalanx_runtime::oci::cgroup::Cgroup;
use phalanx_runtime::privileges::{Feature, Privileges};

use super::core::{Observations, Observed};
use super::thresholds::Signal;
use crate::kernel::processes;
use crate::node_info::meminfo_bytes;
use crate::pids;
use crate::reserved::{MEMORY, PID, Reserved};

/// The cgroup that contains a node's pods, and its limits.
#[derive(Clone)]
pub(crate) struct AllPods {
    group: Cgroup,
    limits: Resources,
}

impl AllPods {
    pub fn new(cgroup: &Path, reserved: &Reserved, privileges: &Privileges) -> Self {
        let can_limit = privileges.lack(Feature::Limits).is_none();
        let pids_max = |all| if can_limit { Some(pids::of_all_pods(reserved, all)) } else { reserved.limit(PID, all) };
        let limits = Resources {
            memory_limit_bytes: meminfo_bytes("MemTotal").and_then(|all| reserved.limit(MEMORY, all)),
            pids_max: processes().and_then(|(_, all)| pids_max(all)),
            ..Resources::default()
        };
        Self { group: Cgroup::at(cgroup), limits }
    }

    fn is_limited(&self) -> bool {
        self.limits != Resources::default()
    }

    /// Sets the limits, or lifts those of an earlier start. Fails while the pods use more memory than that. Blocks.
    pub fn limit(&self) -> io::Result<()> {
        if self.is_limited() {
            self.group.create()?;
        }
        if self.group.exists() { self.group.limit(&self.limits) } else { Ok(()) }
    }

    /// Lowers the machine's available amounts to what the pods may still use.
    pub fn narrow(&self, mut seen: Observations) -> Observations {
        if !self.is_limited() {
            return seen;
        }
        let used = self.group.stats();
        for (signal, limit, used) in [
            (Signal::MemoryAvailable, self.limits.memory_limit_bytes, used.memory_working_set_bytes),
            (Signal::PidAvailable, self.limits.pids_max, used.processes),
        ] {
            if let (Some(Observed { available, .. }), Some(limit), Some(used)) = (seen.get_mut(&signal), limit, used) {
                *available = limit.saturating_sub(used).min(*available);
            }
        }
        seen
    }
}
