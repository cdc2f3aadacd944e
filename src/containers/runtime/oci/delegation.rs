//! Chooses the cgroup under which a node creates its pods' cgroups. For root this is the root cgroup. For another user
//! it is the cgroup that the node was started in, if that is delegated to the user (systemd's `Delegate=yes`).
//!
//! ```text
//! <base>            enables controllers for its children, so it must have no processes
//!   phalanx-nodes   the processes that were in <base>
//!   phalanx/...     the pods
//! ```
//! A cgroup with processes cannot limit its children, so the first node moves those processes into a child cgroup. The
//! agent records the base in its directory for the command that cleans up after it. Only root can use cgroup v1. This
//! module never changes a cgroup that this process was not started in. Called once at agent startup.
use std::path::{Path, PathBuf};

use procfs::ProcessCGroup;

use super::cgroup::Cgroup;
use crate::proc;

/// The cgroup for the node processes and anything else that was in the base cgroup.
const NODES: &str = "phalanx-nodes";

/// Prepares the base cgroup and returns its path relative to the root of the hierarchy.
///
/// # Errors
/// The reason why a non-root user has no usable cgroup.
pub fn claim(rootless: bool) -> Result<PathBuf, String> {
    let all = Cgroup::at(Path::new(""));
    if !rootless {
        // Inside a container, even the root cgroup must be emptied. If this fails, creating a pod's cgroup fails too
        // and reports the error.
        let _ = all.is_unified().then(|| all.vacate(NODES));
        return Ok(PathBuf::new());
    }
    if !all.is_unified() {
        return Err("cgroup v1 cannot be delegated to that user".to_owned());
    }
    let base = base(&proc::own_groups()).ok_or("there are no cgroups")?;
    let group = Cgroup::at(&base);
    let vacated = if group.is_delegated() {
        group.vacate(NODES).map_err(|error| format!(": {error}"))
    } else {
        Err(String::new())
    };
    match vacated {
        Ok(()) => Ok(base),
        Err(why) => Err(format!(
            "the cgroup /{} is not delegated to that user{why}; `systemd-run --user --scope -p Delegate=yes` starts a program in a delegated cgroup",
            base.display()
        )),
    }
}

/// Derives the base cgroup from this process's cgroups. Another node may already have moved this process into the
/// child.
fn base(own: &[ProcessCGroup]) -> Option<PathBuf> {
    let own = Path::new(own.iter().find(|group| group.hierarchy == 0)?.pathname.strip_prefix('/')?);
    Some(if own.ends_with(NODES) { own.parent()? } else { own }.to_owned())
}

#[cfg(test)]
mod tests {
    use procfs::{FromBufRead, ProcessCGroups};

    use super::*;

    #[test]
    fn delegated_base_is_the_cgroup_where_the_first_node_started() {
        let base = |own: &str| base(&ProcessCGroups::from_buf_read(own.as_bytes()).unwrap().0);
        assert_eq!(base("0::/user.slice/a.scope\n"), Some("user.slice/a.scope".into()));
        assert_eq!(base("4:cpu:/x\n0::/user.slice/a.scope/phalanx-nodes\n"), Some("user.slice/a.scope".into()));
        assert_eq!(base("0::/\n"), Some(PathBuf::new()));
        assert_eq!(base("4:cpu:/x\n"), None);
    }
}
