//! The machine's counters in `/proc`. `kernel/other.rs` replaces this module on systems other than Linux.
use jiff::Timestamp;
use phalanx_runtime::proc::NS_PER_TICK;
use procfs::sys::kernel::{pid_max, threads_max};
use procfs::{Current, CurrentSI, KernelStats, LoadAverage, parse_pressure_record};
use serde_json::{Map, Value, json};

use crate::node_info::meminfo_bytes;

/// The size of the machine's memory.
pub(crate) fn memory_bytes() -> Option<u64> {
    meminfo_bytes("MemTotal")
}

/// The total busy time of all CPUs.
pub(crate) fn cpu_ns() -> Option<u64> {
    busy_ns(&KernelStats::current().ok()?)
}

pub(crate) fn busy_ns(stat: &KernelStats) -> Option<u64> {
    let of = &stat.total;
    Some((of.user + of.nice + of.system + of.irq? + of.softirq?) * NS_PER_TICK)
}

pub(crate) fn booted_at() -> Option<Timestamp> {
    let second = KernelStats::current().ok()?.btime;
    Timestamp::from_second(i64::try_from(second).ok()?).ok()
}

/// The current and the maximum number of processes and threads.
pub(crate) fn processes() -> Option<(u64, u64)> {
    let pids = pid_max().ok().and_then(|most| u64::try_from(most).ok());
    let most = pids.into_iter().chain(threads_max().ok().map(u64::from)).min()?;
    Some((LoadAverage::current().ok()?.max.into(), most))
}

/// Pressure stall information under the kernel's names, except that `total` is in nanoseconds.
pub(crate) fn psi(text: &Option<String>) -> Option<Value> {
    let record = |line: &str| {
        let of = parse_pressure_record(line).ok()?;
        // The kernel writes two decimals.
        let [avg10, avg60, avg300] =
            [of.avg10, of.avg60, of.avg300].map(|percent| (f64::from(percent) * 100.0).round() / 100.0);
        let record = json!({"avg10": avg10, "avg60": avg60, "avg300": avg300, "total": of.total * 1_000});
        Some((line.split(' ').next()?.to_owned(), record))
    };
    let mut psi = Map::new();
    for line in text.as_ref()?.lines() {
        let (name, record) = record(line)?;
        psi.insert(name, record);
    }
    Some(psi.into())
}
