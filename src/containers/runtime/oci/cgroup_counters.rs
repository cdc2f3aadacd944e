//! Parses the cgroup files behind [`CgroupCounters`], in the formats of v1 and v2.
use std::collections::BTreeMap;

use super::cgroup::field;
use crate::{CgroupCounters, DeviceCounters};

/// In cgroup v1, a memory limit above this value means that there is none.
const MEMORY_LIMIT_BYTES_MAX: u64 = 1 << 62;

/// `read` returns the content of a controller's file, given its names in v1 and v2.
pub(super) fn counters(read: impl Fn(&str, &str, &str) -> Option<String>) -> CgroupCounters {
    let cpu = read("cpu", "cpu.stat", "cpu.stat").unwrap_or_default();
    let memory = read("memory", "memory.stat", "memory.stat").unwrap_or_default();
    let either = |v1: &str, v2: &str| field(&memory, v1).or_else(|| field(&memory, v2));
    // As in cAdvisor, only a container with a CPU limit has throttling series. No limit is `-1` or `max`.
    let quota = read("cpu", "cpu.cfs_quota_us", "cpu.max").and_then(|text| number(text.split_whitespace().next()?));
    let period = read("cpu", "cpu.cfs_period_us", "cpu.max").and_then(|text| number(text.rsplit(' ').next()?));
    let cpu = |name: &str| field(&cpu, name).filter(|_| quota.is_some());
    let memory_limit = read("memory", "memory.limit_in_bytes", "memory.max")
        .map(|text| number(&text).filter(|bytes| *bytes <= MEMORY_LIMIT_BYTES_MAX).unwrap_or(0));
    let swap = field(&memory, "total_swap").or_else(|| number(&read("memory", "", "memory.swap.current")?));
    let bytes = read("blkio", "blkio.throttle.io_service_bytes", "io.stat").unwrap_or_default();
    let operations = read("blkio", "blkio.throttle.io_serviced", "io.stat").unwrap_or_default();
    let mut devices: BTreeMap<&str, DeviceCounters> = BTreeMap::new();
    for (device, name, value) in io_fields(&bytes) {
        match name {
            "Read" | "rbytes" => devices.entry(device).or_default().read_bytes = value,
            "Write" | "wbytes" => devices.entry(device).or_default().write_bytes = value,
            _ => {}
        }
    }
    for (device, name, value) in io_fields(&operations) {
        match name {
            "Read" | "rios" => devices.entry(device).or_default().reads = value,
            "Write" | "wios" => devices.entry(device).or_default().writes = value,
            _ => {}
        }
    }
    CgroupCounters {
        periods: cpu("nr_periods"),
        throttled_periods: cpu("nr_throttled"),
        throttled_nano_seconds: cpu("throttled_time").or_else(|| cpu("throttled_usec").map(|us| us * 1000)),
        quota_microseconds: quota,
        period_microseconds: period.filter(|_| quota.is_some()),
        memory_limit_bytes: memory_limit,
        swap_bytes: swap,
        cache_bytes: either("total_cache", "file"),
        mapped_file_bytes: either("total_mapped_file", "file_mapped"),
        devices: devices.into_iter().map(|(number, of)| (device_path(number), of)).collect(),
    }
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// The device, name and value of each field in lines such as `8:0 Read 5` (v1) and `8:0 rbytes=5 wbytes=6` (v2).
fn io_fields(text: &str) -> Vec<(&str, &str, u64)> {
    let mut fields = Vec::new();
    for line in text.lines() {
        let mut words = line.split([' ', '=']).filter(|word| !word.is_empty());
        let Some(device) = words.next() else { continue };
        while let (Some(name), Some(value)) = (words.next(), words.next()) {
            fields.extend(value.parse::<u64>().ok().map(|value| (device, name, value)));
        }
    }
    fields
}

/// Converts `8:0` to `/dev/sda`. An unknown device keeps its number.
fn device_path(number: &str) -> String {
    let target = std::fs::read_link(format!("/sys/dev/block/{number}")).ok();
    let name = target.as_deref().and_then(|target| target.file_name()?.to_str());
    name.map_or_else(|| number.to_owned(), |name| format!("/dev/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_counters() {
        let mut v1 = BTreeMap::from([
            ("cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 7000\n"),
            ("cpu.cfs_quota_us", "10000\n"),
            ("cpu.cfs_period_us", "100000\n"),
            ("memory.limit_in_bytes", "8192\n"),
            ("memory.stat", "cache 1\ntotal_cache 4096\ntotal_mapped_file 512\ntotal_swapcached 1\ntotal_swap 3\n"),
            ("blkio.throttle.io_service_bytes", "0:999 Read 5\n0:999 Write 6\n0:999 Total 11\nTotal 11\n"),
            ("blkio.throttle.io_serviced", "0:999 Read 1\n0:999 Write 2\nTotal 3\n"),
        ]);
        let mut v2 = BTreeMap::from([
            ("cpu.stat", "usage_usec 1\nnr_periods 9\nnr_throttled 4\nthrottled_usec 7\n"),
            ("cpu.max", "10000 100000\n"),
            ("memory.max", "8192\n"),
            ("memory.swap.current", "3\n"),
            ("memory.stat", "file_mapped 512\nfile 4096\n"),
            ("io.stat", "0:999 rbytes=5 wbytes=6 rios=1 wios=2 dbytes=0 dios=0\n"),
        ]);
        let device = DeviceCounters { reads: 1, writes: 2, read_bytes: 5, write_bytes: 6 };
        let expected = CgroupCounters {
            periods: Some(9),
            throttled_periods: Some(4),
            throttled_nano_seconds: Some(7000),
            quota_microseconds: Some(10_000),
            period_microseconds: Some(100_000),
            memory_limit_bytes: Some(8192),
            swap_bytes: Some(3),
            cache_bytes: Some(4096),
            mapped_file_bytes: Some(512),
            devices: [("0:999".to_owned(), device)].into(),
        };
        assert_eq!(counters(|_, file, _| v1.get(file).map(|text| (*text).to_owned())), expected);
        assert_eq!(counters(|_, _, file| v2.get(file).map(|text| (*text).to_owned())), expected);
        v1.extend([("cpu.cfs_quota_us", "-1\n"), ("memory.limit_in_bytes", "9223372036854771712\n")]);
        v2.extend([("cpu.max", "max 100000\n"), ("memory.max", "max\n")]);
        for unlimited in [
            counters(|_, file, _| v1.get(file).map(|text| (*text).to_owned())),
            counters(|_, _, file| v2.get(file).map(|text| (*text).to_owned())),
        ] {
            assert_eq!((unlimited.periods, unlimited.quota_microseconds), (None, None));
            assert_eq!(unlimited.memory_limit_bytes, Some(0));
        }
    }
}
