//! The annotations with which a Deployment, a StatefulSet or a DaemonSet asks for automatic rollback.

use crate::Object;
use crate::validate::Causes;

/// Asks for automatic rollback, with the value `"true"`.
pub const AUTO_ROLLBACK: &str = "phalanx.dev/auto-rollback";
/// For how many seconds a new pod must stay up before it counts as available.
pub const MONITOR: &str = "phalanx.dev/rollback-monitor";

/// Swarm's default.
const MONITOR_SECONDS_DEFAULT: i32 = 5;

/// Returns the seconds that a value of [`MONITOR`] stands for.
pub fn monitor_seconds(value: Option<&str>) -> i32 {
    value.and_then(seconds).unwrap_or(MONITOR_SECONDS_DEFAULT)
}

pub(crate) fn validate(workload: &Object, causes: &mut Causes) {
    let value = &workload["metadata"]["annotations"][MONITOR];

    if value.as_str().is_some_and(|text| seconds(text).is_none()) {
        let field = format!("metadata.annotations[{MONITOR}]");
        causes.invalid(field, value, "must be a whole number of seconds, such as \"30\"");
    }
}

fn seconds(text: &str) -> Option<i32> {
    text.parse().ok().filter(|seconds| *seconds >= 0)
}
