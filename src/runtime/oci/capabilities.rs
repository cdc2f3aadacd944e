//! Linux capabilities by name: the default set of container runtimes, and a pod's changes to it.
//!
//! Does no I/O. Called by `config` and by `seccomp`, whose default profile depends on the capabilities.
use std::collections::BTreeSet;

use crate::Privileges;

/// By number, as in `capability.h`.
const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// The default set, as in containerd.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// Names without `CAP_`.
pub type Capabilities = BTreeSet<&'static str>;

/// Converts a kernel capability mask to names.
pub fn of_mask(mask: u64) -> Capabilities {
    NAMES.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1).map(|(_, name)| *name).collect()
}

fn known(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_uppercase();
    let name = name.strip_prefix("CAP_").unwrap_or(&name);
    NAMES.iter().find(|known| **known == name).copied()
}

/// The set that a container gets. `ALL` means all that are `available`.
///
/// # Errors
/// A capability is unknown, or is not available on this machine.
pub fn choose(privileges: &Privileges, available: &Capabilities) -> Result<Capabilities, String> {
    if privileges.privileged {
        return Ok(available.clone());
    }
    let mut set: Capabilities = DEFAULT.into_iter().filter(|name| available.contains(name)).collect();
    for name in &privileges.drop_capabilities {
        if name.eq_ignore_ascii_case("ALL") {
            set.clear();
        } else {
            set.remove(known(name).ok_or_else(|| format!("unknown capability {name:?}"))?);
        }
    }
    for name in &privileges.add_capabilities {
        if name.eq_ignore_ascii_case("ALL") {
            set.extend(available);
            continue;
        }
        let name = known(name).ok_or_else(|| format!("unknown capability {name:?}"))?;
        if !available.contains(name) {
            return Err(format!("the capability {name} cannot be granted: the node's agent lacks it"));
        }
        set.insert(name);
    }
    Ok(set)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(drop: &[&str], add: &[&str]) -> Result<Capabilities, String> {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let privileges =
            Privileges { drop_capabilities: words(drop), add_capabilities: words(add), ..Privileges::default() };
        // All but SYS_RESOURCE.
        choose(&privileges, &of_mask(0x1ff_feff_ffff))
    }

    #[test]
    fn default_set_matches_containerd() {
        assert_eq!(chosen(&[], &[]).unwrap(), of_mask(0xa804_25fb));
    }

    #[test]
    fn drops_are_applied_before_adds() {
        assert_eq!(chosen(&["ALL"], &["NET_BIND_SERVICE"]).unwrap(), Capabilities::from(["NET_BIND_SERVICE"]));
        assert_eq!(chosen(&["all"], &["cap_kill"]).unwrap(), Capabilities::from(["KILL"]));
        assert_eq!(chosen(&[], &["ALL"]).unwrap().len(), 40);
        assert!(!chosen(&["NET_RAW"], &["SYS_ADMIN"]).unwrap().contains("NET_RAW"));
    }

    #[test]
    fn ungrantable_capability_is_rejected() {
        assert!(chosen(&[], &["FLY"]).is_err_and(|why| why.contains("unknown capability")));
        assert!(chosen(&[], &["SYS_RESOURCE"]).is_err_and(|why| why.contains("SYS_RESOURCE cannot be granted")));
    }
}
