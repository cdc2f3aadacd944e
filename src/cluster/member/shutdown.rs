//! Terminates the pods of a node before its machine powers off, whether or not the node is running.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use phalanx_launcher::{Ended, isolated};
use phalanx_local::admin::{self, AdminError, AdminRequest};
use phalanx_local::layout::{self, LayoutError, NodeDir, entries};
use phalanx_node::{OfflineError, OtherNodes, ShutdownGrace, ShutdownReport, shut_down_offline};
use phalanx_security::join::MemberRecord;
use phalanx_sys::errors::Cause;
use phalanx_sys::files::FileError;
use serde::Deserialize;

/// The default of `--shutdown-grace`, in seconds.
const TOTAL_S: u64 = 300;
/// The part of that time that is reserved for critical pods, if there are any.
pub const CRITICAL_S: u64 = 10;
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Why the pods cannot be terminated.
#[derive(Debug, thiserror::Error)]
pub enum ShutdownError {
    /// The running node has failed.
    #[error(transparent)]
    Node(#[from] AdminError),
    /// The node is not running.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// The pods of a node that is not running have stopped, but a replicated volume is still in use.
    #[error("the pods have stopped, but the replicated volumes cannot be released")]
    Copies(#[source] Cause),
    /// The node's response is not understood.
    #[error("unexpected response from the node")]
    Response(#[from] serde_json::Error),
}

impl ShutdownError {
    fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Node(AdminError::NoAnswer { .. } | AdminError::NotRunning { .. })
                | Self::Offline(OfflineError::AgentRuns)
        )
    }
}

/// Returns the times with which the node in `dir` was last started.
pub fn grace(dir: &NodeDir) -> ShutdownGrace {
    // A damaged record must not keep pods from getting any time.
    let total_s = layout::load(&grace_file(dir)).ok().flatten().unwrap_or(TOTAL_S);
    ShutdownGrace { total_s, critical_s: CRITICAL_S }
}

/// Terminates the pods of the node in `dir`. If the node stalls, exits or restarts meanwhile, this goes on with the time
/// that is left, because the machine powers off when it returns.
///
/// # Errors
/// See [`ShutdownError`].
pub async fn terminate_pods(dir: &NodeDir, grace: ShutdownGrace) -> Result<ShutdownReport, ShutdownError> {
    first_answer(dir).await?;

    let began = Instant::now();
    loop {
        let total_s = grace.total_s.saturating_sub(began.elapsed().as_secs());
        match attempt(dir, ShutdownGrace { total_s, ..grace }).await {
            Err(error) if error.is_transient() && total_s > 0 => tokio::time::sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Waits until a running node answers. It may be slow while the machine shuts down, but one that hangs must not delay that
/// for the whole grace period.
async fn first_answer(dir: &NodeDir) -> Result<(), AdminError> {
    let began = Instant::now();
    while Ended::find(&dir.0).is_none() {
        match admin::call(dir, &AdminRequest::Status).await {
            Err(AdminError::NoAnswer { .. }) if began.elapsed() < FIRST_ANSWER_TIMEOUT => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            answer => return answer.map(drop),
        }
    }
    Ok(())
}

async fn attempt(dir: &NodeDir, grace: ShutdownGrace) -> Result<ShutdownReport, ShutdownError> {
    if Ended::find(&dir.0).is_some() {
        let others = match (dir.known(), dir.members()) {
            (Ok(Some(node)), Ok(members)) => other_nodes(&node.member, &members),
            _ => OtherNodes::Exist,
        };
        let report = shut_down_offline(&dir.agent(), grace, others).await?;
        isolated::release_copies(dir).await.map_err(ShutdownError::Copies)?;
        return Ok(report);
    }

    let response = admin::call(dir, &AdminRequest::Shutdown { grace }).await?;
    Ok(ShutdownReport::deserialize(response)?)
}

/// Returns whether a member besides `me` runs pods. An agent's server does, even if its list is incomplete.
pub(crate) fn other_nodes(me: &MemberRecord, members: &[MemberRecord]) -> OtherNodes {
    let exist = me.server_id.is_none() || members.iter().any(|member| member.agent && member.name != me.name);
    if exist { OtherNodes::Exist } else { OtherNodes::Absent }
}

/// Records the node's setting, or that it has none.
pub(crate) fn record_grace(dir: &NodeDir, total_s: Option<u64>) -> Result<(), LayoutError> {
    let path = grace_file(dir);
    if let Some(total_s) = total_s {
        return layout::save(&path, &total_s);
    }

    match std::fs::remove_file(&path) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(FileError { verb: "remove", path, source }.into()),
        _ => Ok(()),
    }
}

fn grace_file(dir: &NodeDir) -> PathBuf {
    dir.0.join(entries::SHUTDOWN_GRACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grace_period_is_that_of_the_last_start() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = NodeDir(temporary.path().into());

        std::fs::write(dir.0.join("shutdown-grace.json"), "900\n").unwrap();
        assert_eq!(grace(&dir).total_s, 900);
        for (setting, expected_s) in [(Some(45), 45), (None, 300), (None, 300)] {
            record_grace(&dir, setting).unwrap();
            assert_eq!(grace(&dir).total_s, expected_s);
        }
    }
}
