//! A container's resource usage, as its runtime reads it from the kernel.
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// One sample. Values that the kernel does not track are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// When the sample was taken.
    #[serde(with = "super::rfc3339")]
    pub at: Timestamp,
    /// CPU time used since the container started, in nanoseconds.
    pub cpu_ns: Option<u64>,
    /// Memory in use.
    pub memory_usage_bytes: Option<u64>,
    /// Memory in use minus `inactive_file`, which can be reclaimed immediately. Eviction and `top` use this value.
    pub memory_working_set_bytes: Option<u64>,
    /// Resident memory. In a cgroup, only anonymous memory counts.
    pub memory_rss_bytes: Option<u64>,
    /// The number of processes. In a cgroup, each thread counts.
    pub processes: Option<u64>,
    /// Pressure stall information for CPU, memory and I/O, in the format of `/proc/pressure`. Cgroup v2 only.
    #[serde(default)]
    pub pressures: [Option<String>; 3],
}

/// What a container's cgroup reports in addition to [`Stats`]. The CPU values are `None` without a CPU limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct CgroupCounters {
    /// The periods of the CPU limit in which the container ran.
    pub periods: Option<u64>,
    /// The periods in which it reached the limit.
    pub throttled_periods: Option<u64>,
    /// The total time for which it was throttled.
    pub throttled_nano_seconds: Option<u64>,
    /// The CPU limit: the CPU time that the container may use in each period.
    pub quota_microseconds: Option<u64>,
    /// The length of a period.
    pub period_microseconds: Option<u64>,
    /// The memory limit, or 0 without one.
    pub memory_limit_bytes: Option<u64>,
    /// The memory that is swapped out.
    pub swap_bytes: Option<u64>,
    /// The page cache.
    pub cache_bytes: Option<u64>,
    /// The part of the page cache that processes have mapped.
    pub mapped_file_bytes: Option<u64>,
    /// Block I/O, by the device's path.
    pub devices: BTreeMap<String, DeviceCounters>,
}

/// A container's I/O on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct DeviceCounters {
    /// The number of read operations.
    pub reads: u64,
    /// The number of write operations.
    pub writes: u64,
    /// The total size of the reads.
    pub read_bytes: u64,
    /// The total size of the writes.
    pub write_bytes: u64,
}
