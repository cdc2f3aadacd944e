//! Signals changes of the leader, the vote and the membership.
//!
//! A follower's metrics change with every message from the leader. Waiting on them would wake hundreds of forwarded
//! requests for each entry.

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use super::{Inner, Raft};
use crate::ServerId;

/// Signals each change, and closes the channel when Raft stops.
pub async fn signal(raft: Raft, changed: watch::Sender<()>) {
    let mut metrics = raft.server_metrics();
    let mut last = None;
    while metrics.changed().await.is_ok() {
        let roles = {
            let now = metrics.borrow_watched();
            (now.current_leader, now.vote, now.state, *now.membership_config.log_id())
        };
        if last.replace(roles) != Some(roles) {
            changed.send_replace(());
        }
    }
}

impl Inner {
    /// Waits until the known leader meets a condition. Fails if Raft stops.
    pub(super) async fn leader_becomes(
        &self,
        is_awaited: impl Fn(Option<ServerId>) -> bool,
    ) -> Result<(), watch::error::RecvError> {
        self.role_changes.clone().wait_for(|()| is_awaited(self.leader())).await.map(drop)
    }
}
