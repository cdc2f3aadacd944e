//! Linux capabilities by name: the default set of container runtimes, and a pod's changes to it.
//!
//! Does no I/O. The `oci` runtime applies the result, and its default seccomp profile depends on it.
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

fn is_all(name: &str) -> bool {
    name.eq_ignore_ascii_case("ALL")
}

/// The entries of a list that name single capabilities. A template with an unset value leaves an empty one.
fn singles(list: &[String]) -> impl Iterator<Item = &str> {
    list.iter().map(String::as_str).filter(|name| !name.is_empty() && !is_all(name))
}

/// The added names that [`choose`] ignores, because they are no capability.
pub fn ignored(privileges: &Privileges) -> impl Iterator<Item = &str> {
    singles(&privileges.add_capabilities).filter(|name| known(name).is_none())
}

/// Why a container cannot have the capabilities that it asks for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapabilityError {
    /// Ignoring a misspelled name would leave the container the capability that was meant.
    #[error("unknown capability {0:?} in capabilities.drop: correct its name, or remove it")]
    UnknownDrop(String),
    /// The node's own bounding set lacks it.
    #[error("the capability {0} cannot be granted: the node's agent lacks it")]
    Unavailable(&'static str),
}

/// The set that a container gets. As in containerd, a name overrides `ALL`, and otherwise a drop overrides an add.
/// `ALL` means all that are `available`.
///
/// # Errors
/// See [`CapabilityError`].
pub fn choose(privileges: &Privileges, available: &Capabilities) -> Result<Capabilities, CapabilityError> {
    if privileges.privileged {
        return Ok(available.clone());
    }

    let has_all = |list: &[String]| list.iter().any(|name| is_all(name));
    let mut set = if has_all(&privileges.drop_capabilities) {
        Capabilities::new()
    } else if has_all(&privileges.add_capabilities) {
        available.clone()
    } else {
        DEFAULT.into_iter().filter(|name| available.contains(name)).collect()
    };

    set.extend(singles(&privileges.add_capabilities).filter_map(known));
    for name in singles(&privileges.drop_capabilities) {
        set.remove(known(name).ok_or_else(|| CapabilityError::UnknownDrop(name.to_owned()))?);
    }

    match set.difference(available).next() {
        Some(name) => Err(CapabilityError::Unavailable(name)),
        None => Ok(set),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(drop: &[&str], add: &[&str]) -> Result<Capabilities, CapabilityError> {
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
    fn name_overrides_all() {
        assert_eq!(chosen(&["ALL"], &["NET_BIND_SERVICE"]).unwrap(), Capabilities::from(["NET_BIND_SERVICE"]));
        assert_eq!(chosen(&["all"], &["cap_kill"]).unwrap(), Capabilities::from(["KILL"]));
        assert_eq!(chosen(&[], &["ALL"]).unwrap().len(), 40);
        assert!(!chosen(&["NET_RAW"], &["SYS_ADMIN"]).unwrap().contains("NET_RAW"));
    }

    #[test]
    fn drop_overrides_add() {
        assert_eq!(chosen(&["CHOWN"], &["ALL"]).unwrap(), of_mask(0x1ff_feff_fffe));
        assert_eq!(chosen(&["ALL"], &["ALL"]).unwrap(), Capabilities::new());
        assert_eq!(chosen(&["KILL", "ALL"], &["KILL", "BPF"]).unwrap(), Capabilities::from(["BPF"]));
        assert_eq!(chosen(&["SYS_RESOURCE"], &["SYS_RESOURCE"]), chosen(&[], &[]));
    }

    #[test]
    fn unknown_name_is_ignored_only_where_that_grants_nothing() {
        assert_eq!(chosen(&["ALL", ""], &["FLY", ""]).unwrap(), Capabilities::new());
        assert_eq!(chosen(&["NET-RAW"], &[]), Err(CapabilityError::UnknownDrop("NET-RAW".into())));

        let add_capabilities = ["FLY", "", "all", "cap_kill"].map(str::to_owned).to_vec();
        assert_eq!(ignored(&Privileges { add_capabilities, ..Privileges::default() }).collect::<Vec<_>>(), ["FLY"]);
    }

    #[test]
    fn ungrantable_capability_is_rejected() {
        assert_eq!(chosen(&[], &["SYS_RESOURCE"]), Err(CapabilityError::Unavailable("SYS_RESOURCE")));
    }
}
