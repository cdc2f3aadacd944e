//! Tells the runs of Jobs and tasks that ended before this `apply` from those that it starts.
//!
//! The pods are read before anything is applied, so no clocks are compared.

use std::collections::BTreeSet;

use jiff::Timestamp;
use phalanx_api::meta;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{list_at, query};
use phalanx_compose::{PROJECT, live};
use phalanx_pods::completion::COMPLETED_TASKS;
use phalanx_why::named;
use phalanx_why::text::parse_time;
use serde_json::Value;

use super::verdict::replicas;
use crate::rollout::pods::completed_at;
use crate::rollout::status::condition;

/// The pods of Compose projects, as they were before this `apply`.
#[derive(Default)]
pub struct Earlier {
    pods: Vec<Value>,
}

impl Earlier {
    pub async fn read(client: &ApiClient, namespaces: BTreeSet<&str>) -> Self {
        let mut pods = Vec::new();
        for namespace in namespaces {
            let path = format!("/api/v1/namespaces/{namespace}/pods{}", query(&[("labelSelector", PROJECT)]));
            // Applying needs no right to list pods.
            let list = client.get(&path).await.unwrap_or_default();
            pods.extend(list_at(&list, "/items").iter().filter(|pod| !meta::is_terminating(pod)).cloned());
        }
        Self { pods }
    }

    /// Reports that an object, as the server returned it to `apply`, does not run again.
    pub fn note(&self, applied: &Value) -> Option<String> {
        let (outcome, time) = self.end(applied)?;
        Some(not_run(applied, outcome, time))
    }

    /// How and when an earlier run ended.
    fn end(&self, applied: &Value) -> Option<(&'static str, Option<Timestamp>)> {
        match (meta::api_version(applied), meta::kind(applied)) {
            ("batch/v1", "Job") => {
                [("Complete", "completed"), ("Failed", "failed")].into_iter().find_map(|(kind, verb)| {
                    Some((verb, parse_time(&condition(applied, kind, "True")?["lastTransitionTime"])))
                })
            }
            ("v1", "Pod") if applied["status"]["phase"] == "Succeeded" => Some(("completed", completed_at(applied))),
            ("v1", "Pod") if applied["status"]["phase"] == "Failed" => Some(("failed", None)),
            ("apps/v1", _) => {
                let own = self.pods.iter().filter(|pod| is_of(pod, applied));
                let completed = own.clone().filter_map(completed_at).count();
                // A pod that has inherited its completion does not know the time.
                let ran = own.filter(|pod| meta::annotation(pod, COMPLETED_TASKS).is_none());

                let wanted = usize::try_from(replicas(applied)).ok()?;
                (1..=completed).contains(&wanted).then(|| ("completed", ran.filter_map(completed_at).max()))
            }
            _ => None,
        }
    }
}

/// Describes a run that ended before this `apply`, and how to get a new one.
pub fn not_run(applied: &Value, outcome: &str, time: Option<Timestamp>) -> String {
    let when = time.map_or("earlier".to_owned(), |time| time.strftime("at %Y-%m-%d %H:%M:%S UTC").to_string());

    let flag = match meta::namespace(applied) {
        "default" => String::new(),
        namespace => format!(" -n {namespace}"),
    };
    let remedy = match live::project(applied).and(live::service(applied)) {
        Some(service) if meta::kind(applied) == "Job" => format!("`phalanx compose run{flag} {service}` runs it"),
        // It may be a database that was shut down, and its name does not lead to a one-off pod.
        Some(service) => format!("`phalanx rollout restart{flag} {service}` starts it"),
        None => "to run it, delete it and apply again".to_owned(),
    };
    format!("{} did not run again: it {outcome} {when}; {remedy}", named(applied))
}

/// Whether a pod has a Compose workload's present template, so that it is not replaced.
fn is_of(pod: &Value, workload: &Value) -> bool {
    let template = &workload["spec"]["template"]["metadata"];
    let has_all = |field: &str| {
        template[field]
            .as_object()
            .is_some_and(|all| all.iter().all(|(key, value)| pod["metadata"][field][key] == *value))
    };

    // The annotations include a digest of the template. A Job's pod that has completed is not `Running`.
    meta::namespace(pod) == meta::namespace(workload)
        && pod["status"]["phase"] == "Running"
        && has_all("labels")
        && has_all("annotations")
}

#[cfg(test)]
mod tests {
    use phalanx_compose::SERVICE;
    use serde_json::json;

    use super::*;

    const THEN: &str = "2026-01-02T03:04:05Z";

    fn metadata(revision: &str) -> Value {
        json!({"name": "seed", "namespace": "shop", "labels": {PROJECT: "shop", SERVICE: "seed"},
            "annotations": {"phalanx.dev/compose-revision": revision, "phalanx.dev/may-complete": "true"}})
    }

    #[test]
    fn a_job_that_had_completed_is_named_with_its_time() {
        let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata("1")});
        assert_eq!(Earlier::default().note(&job), None);

        job["status"]["conditions"] = json!([{"type": "Complete", "status": "True", "lastTransitionTime": THEN}]);
        let expected = "job/seed did not run again: it completed at 2026-01-02 03:04:05 UTC; \
                        `phalanx compose run -n shop seed` runs it";
        assert_eq!(Earlier::default().note(&job).as_deref(), Some(expected));
    }

    #[test]
    fn what_may_be_a_server_is_started_in_its_own_pod() {
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata("1")});
        assert!(not_run(&set, "completed", None).ends_with("`phalanx rollout restart -n shop seed` starts it"));
    }

    #[test]
    fn a_task_runs_again_if_it_has_changed_or_grown() {
        let status = json!({"name": "c", "state": {"terminated": {"exitCode": 0, "finishedAt": THEN}}});
        let pod = json!({"metadata": metadata("1"), "status": {"phase": "Running", "containerStatuses": [status]}});
        let earlier = Earlier { pods: vec![pod] };

        for (revision, replicas, is_earlier) in [("1", 1, true), ("2", 1, false), ("1", 2, false), ("1", 0, false)] {
            let task = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata(revision),
                "spec": {"replicas": replicas, "template": {"metadata": metadata(revision)}}});
            assert_eq!(earlier.note(&task).is_some(), is_earlier, "{task}");
        }
    }
}
