//! Who this member is, from its start to its end: its record, its directory, its boot, its credentials; and which process has its directory.
//!
//! Must never change while the member runs, but for the credentials, which `renewal` keeps new. Made by `member`.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use phalanx_transport::NodeName;

use crate::addresses::AddressFile;
use crate::launcher::processes;
use crate::layout::{LayoutError, NodeDir, NodeFile, RunFile};
use crate::pki::credentials::Credentials;
use phalanx_security::join::MemberRecord;
use phalanx_sys::boot_id;

/// See the module.
pub struct NodeIdentity {
    /// What it is called in which cluster, and where it is.
    pub node: NodeFile,
    /// Where it lives.
    pub dir: NodeDir,
    /// Its boot.
    pub incarnation: u64,
    /// A server that keeps it out, since that has seen a later boot, and what people should know of it.
    pub(crate) kept_out: Arc<Mutex<Option<(NodeName, String)>>>,
    /// Who it is to others, and whom it trusts.
    pub credentials: Arc<Credentials>,
    /// What it advertises, and where its address is.
    pub(crate) addresses: AddressFile,
    /// The addresses that its flags name.
    pub(crate) pinned: Vec<IpAddr>,
}

impl NodeIdentity {
    /// Its name.
    pub fn name(&self) -> &str {
        &self.node.member.name
    }

    /// Its record as other members know it: with the address that it advertises, where `node` has the one that it listens on.
    pub(crate) fn record(&self) -> MemberRecord {
        self.addresses.advertised.record(&self.node.member)
    }
}

/// The process that runs the member of a directory now, with when it started.
pub(crate) fn running(dir: &NodeDir) -> Result<Option<(i32, u64)>, LayoutError> {
    let recorded = dir.running()?.map(|run| (run.pid, run.start_ticks));
    Ok(recorded
        .filter(|(pid, start_ticks)| processes::process(*pid).is_some_and(|now| now.start_ticks == *start_ticks)))
}

/// Records that it is this process.
pub(crate) fn record_running(dir: &NodeDir) -> Result<(), LayoutError> {
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    let start_ticks = processes::process(pid).map_or(0, |process| process.start_ticks);
    dir.save_running(&RunFile { pid, start_ticks, inode: dir.inode(), boot: Some(boot_id()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_the_number_of_a_member_that_a_power_cut_has_ended_is_not_that_member() {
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
