//! A container's limits of setrlimit(2).
//!
//! A limit that the node may not grant, as without root, becomes the highest that it may. Many Compose files ask for
//! `memlock: -1`, and their programs run with less.
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::Ulimit;

const UNLIMITED: u64 = u64::MAX;

/// Returns `process.rlimits` of the OCI configuration. Raises this process's hard limits, to find out what the node
/// may grant.
pub fn for_config(wanted: &[Ulimit]) -> Value {
    let entry = |limit: &Ulimit| {
        let (soft, hard) = grant(resource(&limit.name)?, limit);
        Some(json!({"type": format!("RLIMIT_{}", limit.name.to_ascii_uppercase()), "soft": soft, "hard": hard}))
    };
    wanted.iter().filter_map(entry).collect()
}

/// Gives the limits to this process, which is about to become a command in the container.
pub fn apply(wanted: &[Ulimit]) -> std::io::Result<()> {
    for limit in wanted {
        let Some(resource) = resource(&limit.name) else { continue };
        let (soft, hard) = grant(resource, limit);
        setrlimit(resource, Rlimit { current: finite(soft), maximum: finite(hard) })?;
    }
    Ok(())
}

/// Raises this process's hard limit if that is needed and allowed. Returns the soft and hard limit that can then be set.
fn grant(resource: Resource, wanted: &Ulimit) -> (u64, u64) {
    let own = getrlimit(resource);
    let mut most = own.maximum.unwrap_or(UNLIMITED);

    // These would let any pod starve the node, which otherwise takes the capability SYS_NICE.
    let may_raise = !matches!(resource, Resource::Nice | Resource::Rtprio);
    let raised = Rlimit { current: own.current, maximum: finite(wanted.hard) };
    if wanted.hard > most && may_raise && setrlimit(resource, raised).is_ok() {
        most = wanted.hard;
    }

    let hard = wanted.hard.min(most);
    (wanted.soft.min(hard), hard)
}

fn finite(limit: u64) -> Option<u64> {
    (limit != UNLIMITED).then_some(limit)
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "as" => Resource::As,
        "core" => Resource::Core,
        "cpu" => Resource::Cpu,
        "data" => Resource::Data,
        "fsize" => Resource::Fsize,
        "locks" => Resource::Locks,
        "memlock" => Resource::Memlock,
        "msgqueue" => Resource::Msgqueue,
        "nice" => Resource::Nice,
        "nofile" => Resource::Nofile,
        "nproc" => Resource::Nproc,
        "rss" => Resource::Rss,
        "rtprio" => Resource::Rtprio,
        "rttime" => Resource::Rttime,
        "sigpending" => Resource::Sigpending,
        "stack" => Resource::Stack,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_lowered_as_asked_and_a_priority_is_never_raised() {
        let limit = |name: &str, soft, hard| Ulimit { name: name.to_owned(), soft, hard };
        let priority = getrlimit(Resource::Rtprio).maximum.unwrap_or(UNLIMITED);

        let limits = for_config(&[limit("nofile", 20, 30), limit("rtprio", UNLIMITED, UNLIMITED)]);

        assert_eq!(limits[0], json!({"type": "RLIMIT_NOFILE", "soft": 20, "hard": 30}));
        assert_eq!(limits[1], json!({"type": "RLIMIT_RTPRIO", "soft": priority, "hard": priority}));
    }
}
