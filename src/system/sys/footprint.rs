//! How much memory this process uses, and how much its cgroups and its machine allow.
//!
//! The page cache never counts as used, because the kernel reclaims it. Supports cgroups v1 and v2.

use std::fs::read_to_string;
use std::path::Path;

const CGROUPS: &str = "/sys/fs/cgroup";

/// The resident memory of this process that no file backs.
pub fn used_bytes() -> Option<u64> {
    Some(field(&read_to_string("/proc/self/status").ok()?, "RssAnon:")? << 10)
}

/// The machine's memory, or the lowest limit of this process's cgroup and its ancestors if that is less.
pub fn limit_bytes() -> Option<u64> {
    let machine = field(&read_to_string("/proc/meminfo").ok()?, "MemTotal:")? << 10;
    let membership = read_to_string("/proc/self/cgroup").unwrap_or_default();
    Some(lowest_limit(Path::new(CGROUPS), &membership).map_or(machine, |limit| limit.min(machine)))
}

/// The available bytes and the limit of the root cgroup, if the limit is below `machine_bytes`. That is the case in a
/// container, where `/proc/meminfo` describes the host.
pub fn of_container(machine_bytes: u64) -> Option<(u64, u64)> {
    of_root(Path::new(CGROUPS), machine_bytes)
}

fn of_root(root: &Path, machine_bytes: u64) -> Option<(u64, u64)> {
    let read = |group: &Path, processes: &str, tmpfs: &str| {
        let limit = limit_of(group).filter(|limit| *limit < machine_bytes)?;
        let stat = read_to_string(group.join("memory.stat")).ok()?;
        let used = field(&stat, processes)? + field(&stat, tmpfs).unwrap_or(0);
        Some((limit.saturating_sub(used), limit))
    };
    read(root, "anon", "shmem").or_else(|| read(&root.join("memory"), "total_rss", "total_shmem"))
}

/// `membership` is the content of `/proc/self/cgroup`.
fn lowest_limit(root: &Path, membership: &str) -> Option<u64> {
    let of_hierarchy = |line: &str| {
        let (controller, path) = line.split_once(':')?.1.split_once(":/")?;
        let mount = matches!(controller, "" | "memory").then(|| root.join(controller))?;
        // In a container the path may not exist, and the mount itself is the container's cgroup.
        Path::new(path).ancestors().filter_map(|group| limit_of(&mount.join(group))).min()
    };
    membership.lines().filter_map(of_hierarchy).min()
}

fn limit_of(group: &Path) -> Option<u64> {
    let number = |file| read_to_string(group.join(file)).ok()?.trim().parse().ok();
    number("memory.max").or_else(|| number("memory.limit_in_bytes"))
}

/// The number on the line whose first word is `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == name).and(words.next())?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cgroups(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        root
    }

    #[test]
    fn the_lowest_limit_among_the_ancestors_applies() {
        let v2 = cgroups(&[("a/memory.max", "500\n"), ("a/b/memory.max", "900\n"), ("a/b/c/memory.max", "max\n")]);
        assert_eq!(lowest_limit(v2.path(), "0::/a/b/c\n"), Some(500));
        assert_eq!(lowest_limit(v2.path(), "0::/other\n"), None);

        let v1 = cgroups(&[("memory/memory.limit_in_bytes", "700\n")]);
        assert_eq!(lowest_limit(v1.path(), "5:cpu:/\n4:memory:/docker/x\n0::/\n"), Some(700));
        assert!(used_bytes().unwrap() < limit_bytes().unwrap());
    }

    #[test]
    fn a_containers_page_cache_is_available_and_its_tmpfs_is_not() {
        let v2 = cgroups(&[("memory.max", "1000\n"), ("memory.stat", "anon_thp 7\nanon 200\nfile 800\nshmem 100\n")]);
        assert_eq!(of_root(v2.path(), 4_000), Some((700, 1_000)));
        assert_eq!(of_root(v2.path(), 900), None);

        let stat = "rss 1\nshmem 1\ntotal_cache 800\ntotal_rss 200\ntotal_shmem 100\n";
        let v1 = cgroups(&[("memory/memory.limit_in_bytes", "1000\n"), ("memory/memory.stat", stat)]);
        assert_eq!(of_root(v1.path(), 4_000), Some((700, 1_000)));
    }
}
