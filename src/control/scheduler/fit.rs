//! Why a pod fits on no node, with Kubernetes' messages.
//!
//! Pure. The text goes into the FailedScheduling event and the PodScheduled condition. The set of causes determines
//! which cluster changes make the queue retry the pod.

use std::collections::HashMap;
use std::fmt;

use phalanx_pods::unschedulable::AVAILABLE;

use super::plugins::PLUGINS;

/// The set of plugins that rejected a pod, with one bit per plugin index, and one bit for a budget that blocks
/// preemption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Causes(u32);

const _: () = assert!(PLUGINS.len() < u32::BITS as usize, "a bit for each plugin, and the last for budgets");

impl Causes {
    pub const NONE: Causes = Causes(0);
    /// Insufficient resources.
    pub const RESOURCES: Causes = Causes::of("NodeResourcesFit");
    pub const PORTS: Causes = Causes::of("NodePorts");
    /// `ReadWriteOncePod` claims that are in use.
    pub const CLAIMS: Causes = Causes::of("VolumeRestrictions");
    /// A CSI driver's volume limit per node.
    pub const VOLUMES: Causes = Causes::of("NodeVolumeLimits");
    /// Devices that are in use or do not exist.
    pub const DEVICES: Causes = Causes::of("DynamicResources");
    /// A node's labels.
    pub const LABELS: Causes = Causes::of("NodeAffinity");
    /// Inter-pod affinity and anti-affinity.
    pub const PEERS: Causes = Causes::of("InterPodAffinity");
    pub const TAINT: Causes = Causes::of("TaintToleration");
    pub const UNSCHEDULABLE: Causes = Causes::of("NodeUnschedulable");
    pub const NOT_READY: Causes = Causes::of("NodeReady");
    /// The pod can preempt others as soon as their budgets allow it.
    pub const BUDGETS: Causes = Causes(1 << 31);
    pub const ALL: Causes = Causes(u32::MAX);

    /// The plugin with this index.
    pub(super) const fn by(place: usize) -> Causes {
        Causes(1 << place)
    }

    /// The plugin with this name. Evaluated at compile time, so an unknown name does not compile.
    const fn of(name: &str) -> Causes {
        let mut place = 0;
        while !is_same(PLUGINS[place].name.as_bytes(), name.as_bytes()) {
            place += 1;
        }
        Causes::by(place)
    }

    #[must_use]
    pub const fn with(self, other: Causes) -> Causes {
        Causes(self.0 | other.0)
    }

    pub fn meets(self, other: Causes) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether this is a subset of `other`.
    pub fn is_within(self, other: Causes) -> bool {
        self.0 & !other.0 == 0
    }

    pub fn count(self) -> u32 {
        self.0.count_ones()
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// `==`, which is not available in a `const fn` yet.
const fn is_same(one: &[u8], other: &[u8]) -> bool {
    let mut at = 0;
    while at < one.len() && at < other.len() && one[at] == other[at] {
        at += 1;
    }
    at == one.len() && at == other.len()
}

/// The outcome for a pod that fits nowhere. `Display` is the message that users know:
/// `0/5 nodes are available: 2 Insufficient cpu, 3 node(s) had untolerated taint {k: v}.`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unschedulable {
    pub nodes: usize,
    /// How many nodes were rejected for each reason. One node may count for several resources.
    pub reasons: HashMap<String, usize>,
    pub causes: Causes,
    /// A sentence or two on what a user could do. See [`super::remedies`].
    pub(super) help: String,
}

impl Unschedulable {
    /// What would help, if known. Meant to follow the `Display` text.
    pub fn advice(&self) -> String {
        self.help.clone()
    }
}

/// Counts reasons, node by node. Consecutive nodes usually have the same reason, which is then looked up only once.
#[derive(Default)]
pub(super) struct Count {
    why: Unschedulable,
    reason: String,
    times: usize,
}

impl Count {
    pub fn add(&mut self, cause: Causes, reason: &str) {
        self.why.causes = self.why.causes.with(cause);
        if reason != self.reason {
            self.write_down();
            self.reason.push_str(reason);
        }
        self.times += 1;
    }

    fn write_down(&mut self) {
        match self.why.reasons.get_mut(&self.reason) {
            _ if self.times == 0 => {}
            Some(times) => *times += self.times,
            None => drop(self.why.reasons.insert(self.reason.clone(), self.times)),
        }
        self.reason.clear();
        self.times = 0;
    }

    /// The result for a cluster of `nodes` nodes.
    pub fn of(mut self, nodes: usize) -> Unschedulable {
        self.write_down();
        Unschedulable { nodes, ..self.why }
    }
}

impl fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        let mut parts: Vec<String> = self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        parts.sort_unstable();
        write!(f, "0/{}{AVAILABLE}{}.", self.nodes, parts.join(", "))
    }
}
