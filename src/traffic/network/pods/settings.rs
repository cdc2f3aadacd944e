//! Kernel settings that keep the pod network from harming the machine. Pods work without them, so a failure is only
//! logged: `/proc/sys` may be read-only, and the kernel may lack IPv6.
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::{Node, names};

const IPV6_LINKS: &str = "/proc/sys/net/ipv6/conf";
const NETFILTER: &str = "/proc/sys/net/netfilter";
/// kube-proxy's defaults for the size of the conntrack table.
const CONNECTIONS_PER_CPU: usize = 32_768;
const CONNECTIONS_MIN: usize = 131_072;
const CONNECTIONS_PER_BUCKET: usize = 4;

/// Lets the interfaces that accept router advertisements go on doing so. Call it before enabling IPv6 forwarding, which
/// otherwise deletes the default routes that they have learned.
pub(super) fn keep_router_advertisements() {
    for entry in fs::read_dir(IPV6_LINKS).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // The interfaces of future containers would inherit `default`.
        if ["all", "default", "lo"].contains(&name.as_str()) || name.starts_with(names::INTERFACE_PREFIX) {
            continue;
        }

        let accept = entry.path().join("accept_ra");
        if read(&accept) == Some(1) && read(&entry.path().join("forwarding")) == Some(0) {
            tracing::info!(interface = name, "setting accept_ra to 2, to keep IPv6 routes while forwarding for pods");
            write(&accept, 2);
        }
    }
}

/// Keeps a pod from acting as the machine's IPv6 router. In a cluster without IPv6 no rule filters that protocol, so
/// the pod's host end does not receive it at all.
pub(super) fn restrict_ipv6(node: &Node, host_end: &str) {
    let link = Path::new(IPV6_LINKS).join(host_end);
    write(&link.join("accept_ra"), 0);
    if node.config.cluster.pods_v6.is_none() {
        write(&link.join("disable_ipv6"), 1);
    }
}

/// Raises the limit of tracked connections, beyond which the kernel drops new ones.
pub(super) fn raise_conntrack_limit() {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    raise_conntrack_limit_in(Path::new(NETFILTER), cpus);
}

fn raise_conntrack_limit_in(dir: &Path, cpus: usize) {
    let limit = CONNECTIONS_MIN.max(cpus * CONNECTIONS_PER_CPU);
    for (name, wanted) in [("nf_conntrack_max", limit), ("nf_conntrack_buckets", limit / CONNECTIONS_PER_BUCKET)] {
        let setting = dir.join(name);
        // Only the machine's first network namespace may change these. Zero means that there is no limit.
        let is_writable = fs::metadata(&setting).is_ok_and(|file| !file.permissions().readonly());
        if is_writable && read(&setting).is_some_and(|now| (1..wanted).contains(&now)) {
            tracing::info!("raising {name} to {wanted}");
            write(&setting, wanted);
        }
    }
}

fn read(setting: &Path) -> Option<usize> {
    fs::read_to_string(setting).ok()?.trim().parse().ok()
}

fn write(setting: &Path, value: usize) {
    if let Err(error) = fs::write(setting, value.to_string())
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot set {} to {value}", setting.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conntrack_limit_is_raised_but_never_lowered() {
        let dir = tempfile::tempdir().unwrap();
        let limit = dir.path().join("nf_conntrack_max");

        for (before, cpus, after) in [(8_192, 1, 131_072), (8_192, 8, 262_144), (500_000, 8, 500_000), (0, 8, 0)] {
            write(&limit, before);
            raise_conntrack_limit_in(dir.path(), cpus);
            assert_eq!(read(&limit), Some(after));
        }
    }
}
