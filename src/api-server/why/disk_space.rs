//! Detects that pods or jobs are missing because the servers' disks are full. Controllers cannot create events in that
//! state either, so this module reads the cluster status instead.
//!
//! Pure.

use jiff::Timestamp;
use serde_json::Value;

use crate::facts::{Facts, Finding, condition};
use crate::text::{int_at, listed, str_at};
use crate::{pod, schedule};

/// Whether the object has fewer pods or jobs than desired, and the existing pods do not explain why.
pub fn lacks_some(object: &Value, pods: &[Value], now: Timestamp) -> bool {
    if object["kind"] == "CronJob" {
        return schedule::is_late(object, now);
    }
    let pods = pod::but_replaced(pods);
    pods.iter().copied().all(pod::is_well) && pods.len() < wanted(object)
}

/// The minimum number of pods that the object should have.
pub fn wanted(object: &Value) -> usize {
    let is_over = || ["Complete", "Failed"].iter().any(|end| condition(object, end).is_some());
    let wanted = match str_at(object, "/kind") {
        "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" => {
            object["spec"]["replicas"].as_i64().unwrap_or(1)
        }
        "DaemonSet" => int_at(object, "/status/desiredNumberScheduled"),
        "Job" if object["spec"]["suspend"] != true && !is_over() => 1,
        _ => 0,
    };
    usize::try_from(wanted).unwrap_or(0)
}

/// Returns a finding if the leader's disk is too full for new objects, or too few servers can write at all.
pub fn finding(facts: &Facts) -> Option<Finding> {
    let writers = facts.writers.as_ref()?;
    let full = if writers.spare < 0 { writers.stuck.as_slice() } else { writers.full.as_slice() };
    if full.is_empty() {
        return None;
    }
    let what = if facts.object["kind"] == "CronJob" { "jobs" } else { "pods" };
    let finding = Finding::new(format!("It cannot create new {what}: the servers' disks are full."));
    Some(finding.helped_by(format!("free disk space on {}; see `phalanx status` for details", listed(full))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn servers_are_queried_only_for_unexplained_problems() {
        let now: Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let pod = |phase: &str| {
            let ready = json!({"type": "Ready", "status": "True"});
            json!({"kind": "Pod", "metadata": {"name": "p"}, "status": {"phase": phase, "conditions": [ready]}})
        };
        let of = |kind: &str, spec: Value, status: Value| json!({"kind": kind, "spec": spec, "status": status});
        let set = |replicas: i64| of("StatefulSet", json!({"replicas": replicas}), json!({}));
        let done = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let job = |last: &str| of("CronJob", json!({"schedule": "0 * * * *"}), json!({"lastScheduleTime": last}));
        for (object, pods, lacks) in [
            (set(1), vec![], true),
            (set(0), vec![], false),
            (set(2), vec![pod("Running")], true),
            (set(1), vec![pod("Running")], false),
            (set(2), vec![pod("Pending")], false),
            (of("DaemonSet", json!({}), json!({"desiredNumberScheduled": 2})), vec![pod("Running")], true),
            (of("Job", json!({}), json!({})), vec![], true),
            (of("Job", json!({}), done), vec![], false),
            (job("2026-01-01T10:00:00Z"), vec![], true),
            (job("2026-01-01T12:00:00Z"), vec![], false),
            (of("ConfigMap", json!({}), json!({})), vec![], false),
        ] {
            assert_eq!(lacks_some(&object, &pods, now), lacks, "{object} with {pods:?}");
        }
    }

    #[test]
    fn names_servers_needing_disk_space_unless_others_are_missing() {
        let told = |servers: Value| {
            let facts = Facts { writers: serde_json::from_value(servers).unwrap(), ..Facts::default() };
            finding(&facts).and_then(|finding| finding.help)
        };
        let help = |names: &str| Some(format!("free disk space on {names}; see `phalanx status` for details"));
        assert_eq!(told(json!({"spare": -1, "stuck": ["n1", "n2"], "full": null})), help("n1 and n2"));
        assert_eq!(told(json!({"spare": 0, "stuck": ["n3"], "full": "n1"})), help("n1"));
        for well in [
            json!({"spare": -1, "stuck": [], "full": null}),
            json!({"spare": 1, "stuck": ["n3"], "full": null}),
            Value::Null,
        ] {
            assert_eq!(told(well), None);
        }
    }
}
