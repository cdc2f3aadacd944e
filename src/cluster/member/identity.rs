//! A member's identity, and the record of the process that runs it.
//!
//! The identity is fixed while the member runs, except for the credentials, which `pki::renewal` renews.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use phalanx_transport::NodeName;

use crate::addresses::AddressFile;
use crate::backup::takeover::Guard;
use crate::launcher::processes;
use crate::layout::{LayoutError, NodeDir, NodeFile, RunFile};
use crate::pki::credentials::Credentials;
use phalanx_security::join::MemberRecord;
use phalanx_sys::boot_id;

/// The identity of a running member.
pub struct NodeIdentity {
    /// The member's name, cluster and listen addresses.
    pub node: NodeFile,
    /// The member's directory.
    pub dir: NodeDir,
    /// The number of this start.
    pub incarnation: u64,
    /// Set if a server rejects this member because it has seen a later incarnation: that server, and a message for the
    /// user.
    pub(crate) kept_out: Arc<Mutex<Option<(NodeName, String)>>>,
    /// The member's certificate and trusted roots.
    pub credentials: Arc<Credentials>,
    /// The advertised addresses, and the interface of the bound address.
    pub(crate) addresses: AddressFile,
    /// The addresses that were set by flags.
    pub(crate) pinned: Vec<IpAddr>,
    /// Refuses restored copies of the cluster.
    pub(crate) takeover: Arc<Guard>,
}

impl NodeIdentity {
    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.node.member.name
    }

    /// Returns the record that other members see. It has the advertised address, whereas `node` has the bound one.
    pub(crate) fn record(&self) -> MemberRecord {
        self.addresses.advertised.record(&self.node.member)
    }
}

/// Returns the pid and start time of the process that runs the member in `dir`, if any.
pub(crate) fn running(dir: &NodeDir) -> Result<Option<(i32, u64)>, LayoutError> {
    let recorded = dir.running()?.map(|run| (run.pid, run.start_ticks));
    Ok(recorded
        .filter(|(pid, start_ticks)| processes::process(*pid).is_some_and(|now| now.start_ticks == *start_ticks)))
}

/// Records the current process in `run.json`.
pub(crate) fn record_running(dir: &NodeDir) -> Result<(), LayoutError> {
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    let start_ticks = processes::process(pid).map_or(0, |process| process.start_ticks);
    dir.save_running(&RunFile { pid, start_ticks, inode: dir.inode(), boot: Some(boot_id()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_recorded_before_a_reboot_is_not_taken_for_a_running_member() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = NodeDir(place.path().into());
        record_running(&dir).expect("written");
        let recorded = dir.running().expect("read").expect("it runs");
        let runs = |boot: Option<&str>| {
            let boot = boot.map(str::to_owned);
            dir.save_running(&RunFile { boot, ..recorded.clone() }).expect("written");
            running(&dir).expect("read").is_some()
        };
        assert!(runs(recorded.boot.as_deref()) && !runs(Some("the one before")));
        assert!(runs(None), "an earlier version has recorded it");
    }
}
