//! What a node and its containers use, as servers are told that answer `kubectl top`.
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// CPU in billionths of one, and the working set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu_nanocores: u64,
    pub memory_bytes: u64,
}

/// What one container uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUsage {
    pub pod_uid: String,
    pub container: String,
    pub usage: Usage,
}

/// What a node uses. The machine's share is all of it, whoever else is on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    pub at: Timestamp,
    /// Over which time CPU was measured, up to `at`.
    pub window_ms: u64,
    pub machine: Usage,
    /// Those that run and can be measured.
    pub containers: Vec<ContainerUsage>,
}

/// What a machine used up to a moment within the last hour, on average since the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastUsage {
    pub at: Timestamp,
    pub usage: Usage,
}
