//! A container's resource usage, as its runtime reads it from the kernel.
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// One sample. Values that the kernel does not track are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    #[serde(with = "super::rfc3339")]
    pub at: Timestamp,
    /// CPU time used since the container started, in nanoseconds.
    pub cpu_ns: Option<u64>,
    /// Memory in use.
    pub memory_usage_bytes: Option<u64>,
    /// Memory in use minus `inactive_file`, which can be reclaimed immediately. Eviction and `top` use this value.
    pub memory_working_set_bytes: Option<u64>,
    pub memory_rss_bytes: Option<u64>,
    pub processes: Option<u64>,
    /// Pressure stall information for CPU, memory and I/O, in the format of `/proc/pressure`. Cgroup v2 only.
    #[serde(default)]
    pub pressures: [Option<String>; 3],
}
