//! The resource usage of a node and its containers, which servers collect for `kubectl top`.
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// CPU usage in nanocores, and the memory working set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu_nanocores: u64,
    pub memory_bytes: u64,
}

/// The usage of one container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUsage {
    pub pod_uid: String,
    pub container: String,
    pub usage: Usage,
}

/// The usage of a node. The machine's total includes processes outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    pub at: Timestamp,
    /// The window over which CPU was measured. It ends at `at`.
    pub window_ms: u64,
    pub machine: Usage,
    /// The running containers that can be measured.
    pub containers: Vec<ContainerUsage>,
}

/// A sample from the last hour: the machine's average usage since the previous sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastUsage {
    pub at: Timestamp,
    pub usage: Usage,
}
