//! The rollouts of Deployments, DaemonSets and StatefulSets, with kubectl's messages.

pub mod pods;
pub mod revisions;
pub mod rolled_back;
pub mod status;

use jiff::Timestamp;
use serde_json::{Value, json};

pub use self::revisions::REVISION;
use crate::discovery::Resource;
use crate::{Error, text};

/// The field manager, after the prefix `phalanx-`.
pub const MANAGER: &str = "rollout";
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The kinds that have rollouts.
pub const KINDS: [&str; 3] = ["Deployment", "DaemonSet", "StatefulSet"];

/// The strategic merge patch that replaces all pods of a workload.
pub fn restart_patch(resource: &Resource, workload: &Value, now: Timestamp) -> Result<Value, Error> {
    if revisions::paused(workload) {
        let display = resource.display(text::name(workload));
        return Err(Error::new(format!("{display} is paused; resume it first (phalanx rollout resume)")));
    }

    // The annotation has a resolution of one second, so two restarts within a second count as one.
    let now = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    Ok(json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: now}}}}}))
}
