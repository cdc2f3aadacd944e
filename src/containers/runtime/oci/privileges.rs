//! Probes which features of the `oci` runtime are available on this machine for this user, and explains the missing
//! ones.
//!
//! The probe leaves no changes behind, except through `delegation`. The agent runs it once at startup and reports the
//! results as node conditions.
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::cgroup::Cgroup;
use super::sandbox::CGROUPS;
use super::{delegation, landlock};
use crate::privileges::{Feature, Privileges};
use phalanx_rootless as rootless;
use phalanx_sys::errors::in_one_line;

impl Privileges {
    /// Probes the machine. This process must be root, either on the host or in a user namespace. Also returns the base
    /// cgroup for pods.
    pub fn probe() -> (Self, PathBuf) {
        let rootless = rootless::is_rootless();
        let claimed = delegation::claim(rootless);
        let base = claimed.clone().unwrap_or_default();
        let group = Cgroup::at(&base.join(format!("phalanx-probe-{}", std::process::id())));
        let refused = claimed.and_then(|_| group.create().map_err(|error| error.to_string())).err();
        let (controllers, landlock) = (group.controllers(), landlock::probe().err().map(|error| in_one_line(&error)));
        let facts = Facts { rootless, ids: rootless::ids(), refused, controllers, landlock };
        let _ = group.remove();
        (Self::from_facts(&facts), base)
    }

    fn from_facts(facts: &Facts) -> Self {
        let mut missing = BTreeMap::new();
        let (has, lacks): (Vec<&str>, Vec<&str>) =
            ["cpu", "memory", "pids"].into_iter().partition(|name| facts.controllers.contains(*name));
        let not_root = "the node's user is not root on the machine";
        let limits = match &facts.refused {
            Some(why) if facts.rootless => Some(format!("{not_root}, and {why}. Limits are ignored")),
            Some(why) => Some(format!(
                "only privileged containers start here, and without limits: {why}; mount cgroup2 writable at {CGROUPS} and restart this node's agent"
            )),
            None if lacks.is_empty() => None,
            None if facts.rootless => Some(format!(
                "the cgroup controllers {} are not delegated to the node's user, so their limits are ignored. Enforced: {}",
                lacks.join(", "),
                has.join(", "),
            )),
            None => Some(format!("the machine lacks the cgroup controllers {}", lacks.join(", "))),
        };
        missing.extend(limits.map(|why| (Feature::Limits, why)));
        if facts.rootless {
            missing.insert(Feature::Machine, format!("{not_root}, and cannot grant host privileges to pods"));
            if facts.ids <= 1 {
                let users = "and has no subordinate IDs: add ranges to /etc/subuid and /etc/subgid, and install uidmap";
                missing.insert(Feature::Users, format!("{not_root}, {users}"));
            }
        }
        missing.extend(facts.landlock.clone().map(|why| (Feature::Landlock, why)));
        Self { missing }
    }
}

/// The raw results of the probe.
struct Facts {
    rootless: bool,
    ids: u64,
    /// Why a cgroup cannot be created.
    refused: Option<String>,
    controllers: BTreeSet<String>,
    /// Why Landlock cannot restrict files.
    landlock: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_missing_privilege_has_its_own_reason() {
        let controllers = ["cpu", "memory", "pids"].map(str::to_owned);
        let controllers = controllers.into();
        let mut facts = Facts { rootless: false, ids: u64::MAX, refused: None, controllers, landlock: None };
        assert_eq!(Privileges::from_facts(&facts), Privileges::default());
        facts.controllers.remove("pids");
        assert!(
            Privileges::from_facts(&facts).lack(Feature::Limits).is_some_and(|why| why.ends_with("controllers pids"))
        );
        facts.refused = Some("Read-only file system".into());
        assert!(Privileges::from_facts(&facts).lack(Feature::Limits).is_some_and(|why| why.contains("system; mount")));
        facts.landlock = Some("too old".into());
        assert_eq!(Privileges::from_facts(&facts).lack(Feature::Landlock), Some("too old"));
        (facts.rootless, facts.ids) = (true, 65_537);
        let user = Privileges::from_facts(&facts);
        assert!(
            user.lack(Feature::Limits).is_some_and(|why| why.ends_with("Read-only file system. Limits are ignored"))
        );
        assert!(user.lack(Feature::Machine).is_some() && user.lack(Feature::Users).is_none());
        facts.refused = None;
        let partly = Privileges::from_facts(&facts);
        assert!(
            partly
                .lack(Feature::Limits)
                .is_some_and(|why| why.contains("controllers pids are not delegated") && why.ends_with(": cpu, memory"))
        );
        facts.ids = 1;
        assert!(Privileges::from_facts(&facts).lack(Feature::Users).is_some_and(|why| why.contains("/etc/subuid")));
    }
}
