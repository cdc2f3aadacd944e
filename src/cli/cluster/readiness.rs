//! Reports to systemd when a node has started (`Type=notify`). Without systemd, this does nothing.
//!
//! A node that waits for other machines has started too. Otherwise it would delay the boot, and systemd would restart it.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The longest wait for a start that neither succeeds nor fails, such as a join behind a firewall.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for a leader. A script that restarts servers in turn then finds each of them back in the quorum.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs beside the node's start.
pub(crate) async fn while_starting() -> Infallible {
    sleep(START_TIMEOUT).await;
    report("Still starting; see the journal");
    pending().await
}

/// Runs beside a node that has started. `in_touch` shows whether it is in contact with a leader.
pub(crate) async fn while_running(mut in_touch: watch::Receiver<bool>) -> Infallible {
    let _ = timeout(LEADER_TIMEOUT, in_touch.wait_for(|in_touch| *in_touch)).await;

    loop {
        let has_leader = *in_touch.borrow_and_update();
        report(if has_leader { "Connected to the leader" } else { "Waiting for a majority of the servers" });
        if in_touch.changed().await.is_err() {
            pending::<()>().await;
        }
    }
}

fn report(status: &str) {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(status)]) {
        tracing::warn!(%error, "cannot report the node's state to systemd");
    }
}
