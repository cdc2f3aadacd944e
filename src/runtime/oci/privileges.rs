//! What this machine and this user allow to the runtime `oci`, and in words why not.
//!
//! Looks, and changes nothing that it does not undo, but for [`delegation`]. Called once when an agent starts, which says it as conditions of its node.
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::cgroup::Cgroup;
use super::sandbox::CGROUPS;
use super::{delegation, landlock};
use phalanx_rootless as rootless;
use phalanx_sys::errors::in_one_line;

/// Something that pods may ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Limits of CPU, memory and processes.
    Limits,
    /// Containers with other users than root.
    Users,
    /// Privileges, namespaces and ports of the machine; user namespaces of pods' own.
    Machine,
    /// Landlock, at least for files.
    Landlock,
}

/// What cannot be had here, with the reason as a sentence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Privileges {
    missing: BTreeMap<Feature, String>,
}

impl Privileges {
    /// Why there is none of it; `None`: there is.
    pub fn lack(&self, feature: Feature) -> Option<&str> {
        self.missing.get(&feature).map(String::as_str)
    }

    /// Looks at this machine as this process, which is root or root of a user namespace, sees it. Also says below which control group pods
    /// may have theirs.
    pub fn probe() -> (Self, PathBuf) {
        let rootless = rootless::is_rootless();
        let claimed = delegation::claim(rootless);
        let base = claimed.clone().unwrap_or_default();
        let group = Cgroup::at(&base.join(format!("phalanx-probe-{}", std::process::id())));
        let refused = claimed.and_then(|_| group.create().map_err(|error| error.to_string())).err();
        let (controllers, landlock) = (group.controllers(), landlock::probe().err().map(|error| in_one_line(&error)));
        let facts = Facts { rootless, ids: rootless::ids(), refused, controllers, landlock };
        let _ = group.remove();
        (Self::judge(&facts), base)
    }

    fn judge(facts: &Facts) -> Self {
        let mut missing = BTreeMap::new();
        let (has, lacks): (Vec<&str>, Vec<&str>) =
            ["cpu", "memory", "pids"].into_iter().partition(|name| facts.controllers.contains(*name));
        let nobody = "the node's user is not root on the machine";
        let limits = match &facts.refused {
            Some(why) if facts.rootless => Some(format!("{nobody}, and {why}. Limits are ignored")),
            Some(why) => Some(format!(
                "pods have no limits here: {why}; mount cgroup2 at {CGROUPS}, writable, and start this node's agent again"
            )),
            None if lacks.is_empty() => None,
            None if facts.rootless => Some(format!(
                "of the controllers of control groups, {} were not delegated to the node's user: such limits are ignored. Others hold: {}",
                lacks.join(", "),
                has.join(", "),
            )),
            None => Some(format!("the machine has no control group controller {}", lacks.join(", "))),
        };
        missing.extend(limits.map(|why| (Feature::Limits, why)));
        if facts.rootless {
            missing.insert(Feature::Machine, format!("{nobody}, and cannot give away what he does not have"));
            if facts.ids <= 1 {
                let users = "and has no other users: give him some in /etc/subuid and /etc/subgid, and install uidmap";
                missing.insert(Feature::Users, format!("{nobody}, {users}"));
            }
        }
        missing.extend(facts.landlock.clone().map(|why| (Feature::Landlock, why)));
        Self { missing }
    }
}

/// What was found, before it is judged.
struct Facts {
    rootless: bool,
    ids: u64,
    /// Why a control group cannot be made.
    refused: Option<String>,
    controllers: BTreeSet<String>,
    /// Why Landlock cannot restrict files.
    landlock: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thing_that_is_missing_has_its_reason() {
        let controllers = ["cpu", "memory", "pids"].map(str::to_owned);
        let controllers = controllers.into();
        let mut facts = Facts { rootless: false, ids: u64::MAX, refused: None, controllers, landlock: None };
        assert_eq!(Privileges::judge(&facts), Privileges::default());
        facts.controllers.remove("pids");
        assert!(Privileges::judge(&facts).lack(Feature::Limits).is_some_and(|why| why.ends_with("controller pids")));
        facts.refused = Some("Read-only file system".into());
        assert!(Privileges::judge(&facts).lack(Feature::Limits).is_some_and(|why| why.contains("system; mount")));
        facts.landlock = Some("too old".into());
        assert_eq!(Privileges::judge(&facts).lack(Feature::Landlock), Some("too old"));
        (facts.rootless, facts.ids) = (true, 65_537);
        let user = Privileges::judge(&facts);
        assert!(
            user.lack(Feature::Limits).is_some_and(|why| why.ends_with("Read-only file system. Limits are ignored"))
        );
        assert!(user.lack(Feature::Machine).is_some() && user.lack(Feature::Users).is_none());
        facts.refused = None;
        let partly = Privileges::judge(&facts);
        assert!(
            partly
                .lack(Feature::Limits)
                .is_some_and(|why| why.contains(", pids were not delegated") && why.ends_with(": cpu, memory"))
        );
        facts.ids = 1;
        assert!(Privileges::judge(&facts).lack(Feature::Users).is_some_and(|why| why.contains("/etc/subuid")));
    }
}
