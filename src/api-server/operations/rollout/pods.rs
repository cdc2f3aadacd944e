//! Finds the pods of a workload's newest revision, and names what keeps their containers from running.

use crate::text::{int_at, list_at, query, str_at};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::meta;
use phalanx_pods::exits::{Cause, Exit};
use phalanx_why::text::{one_line, selector_text};
use serde::Deserialize;
use serde_json::Value;

use super::REVISION;
use super::status::is_unseen;
use crate::{Api, Error};

/// The pods of a workload.
#[derive(Default)]
pub struct Pods {
    /// Those of the newest revision that are not being deleted.
    pub new: Vec<Value>,
    /// Whether a pod is being deleted. It may still hold a port or resources that its successor needs.
    pub is_one_terminating: bool,
}

impl Pods {
    /// Reads the pods of a Deployment, StatefulSet, DaemonSet or Job. A pod stands for itself.
    pub async fn of(api: &dyn Api, workload: &Value) -> Result<Self, Error> {
        let kind = meta::kind(workload);
        if kind == "Pod" {
            return Ok(Self { new: vec![workload.clone()], is_one_terminating: false });
        }
        if kind != "Job" && is_unseen(workload) {
            return Ok(Self::default());
        }

        let namespace = meta::namespace(workload);
        let labels = query(&[("labelSelector", &selector_text(&workload["spec"]["selector"]).unwrap_or_default())]);
        let sets = match kind {
            "Deployment" => api.get(&format!("/apis/apps/v1/namespaces/{namespace}/replicasets{labels}")).await?,
            _ => Value::Null,
        };
        let pods = api.get(&format!("/api/v1/namespaces/{namespace}/pods{labels}")).await?;

        let pods = list_at(&pods, "/items");
        let new = pods.iter().filter(|pod| is_new(pod, workload, list_at(&sets, "/items")));
        Ok(Self { new: new.cloned().collect(), is_one_terminating: pods.iter().any(meta::is_terminating) })
    }

    /// The first container that has crashed or cannot start.
    pub fn trouble(&self) -> Option<Trouble<'_>> {
        self.new.iter().find_map(|pod| containers(pod).find_map(|status| Trouble::of(pod, status)))
    }

    /// Whether the workload is a task that has done its work.
    pub fn have_completed(&self) -> bool {
        !self.new.is_empty() && self.new.iter().all(|pod| completed_at(pod).is_some())
    }
}

/// A container that should be running and is not.
pub struct Trouble<'a> {
    pub pod: &'a Value,
    /// Why it cannot start, such as `ErrImagePull`. `None` if it ran and exited.
    pub start_error: Option<&'a str>,
    pub message: String,
}

impl<'a> Trouble<'a> {
    fn of(pod: &'a Value, status: &'a Value) -> Option<Self> {
        let reason = str_at(status, "/state/waiting/reason");
        let exit = match reason {
            "CrashLoopBackOff" => Some(&status["lastState"]["terminated"]),
            "ContainerCreating" | "PodInitializing" => return None,
            "" => Some(status.pointer("/state/terminated").filter(|exit| exit["exitCode"] != 0)?),
            _ => None,
        };

        let cause = exit.unwrap_or(&status["state"]["waiting"]);
        let reason = str_at(cause, "/reason");
        let start_error = (exit.is_none() || reason == "StartError").then_some(reason);
        let what = match start_error {
            Some(_) => one_line(&format!("cannot start ({reason}): {}", str_at(cause, "/message"))),
            None => format!("exited with code {} ({reason})", int_at(cause, "/exitCode")),
        };

        let message = format!("container {} of pod {} {what}", str_at(status, "/name"), meta::name(pod));
        Some(Self { pod, start_error, message })
    }
}

/// Parses a pod for [`Exit`]. One that is malformed has no exits.
pub fn typed(pod: &Value) -> Pod {
    Pod::deserialize(pod).unwrap_or_default()
}

/// When the last container of a pod completed, if all have.
pub fn completed_at(pod: &Value) -> Option<Timestamp> {
    let parsed = typed(pod);
    let exits: Vec<Exit> = Exit::all_of(&parsed).collect();
    let have_stopped = containers(pod).all(|status| status["state"]["terminated"].is_object());

    let last = exits.iter().filter_map(|exit| Some(exit.state.finished_at.as_ref()?.0)).max();
    last.filter(|_| have_stopped && exits.iter().all(|exit| exit.cause == Cause::Completed))
}

/// The statuses of a pod's containers, those of its init containers first.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    list_at(pod, "/status/initContainerStatuses").iter().chain(list_at(pod, "/status/containerStatuses"))
}

/// The highest restart count of a pod's containers.
pub fn restarts(pod: &Value) -> i64 {
    containers(pod).map(|status| int_at(status, "/restartCount")).max().unwrap_or(0)
}

fn is_new(pod: &Value, workload: &Value, sets: &[Value]) -> bool {
    let owns = |owner: &Value, child: &Value| meta::controller(child).is_some_and(|it| it["uid"] == meta::uid(owner));

    match meta::kind(workload) {
        _ if meta::is_terminating(pod) => false,
        "Job" => owns(workload, pod),
        // An evicted pod remains beside its replacement.
        _ if matches!(str_at(pod, "/status/phase"), "Failed" | "Succeeded") => false,
        "Deployment" => {
            let revision = meta::annotation(workload, REVISION);
            sets.iter().any(|set| owns(workload, set) && owns(set, pod) && meta::annotation(set, REVISION) == revision)
        }
        "StatefulSet" => meta::label(pod, "controller-revision-hash") == workload["status"]["updateRevision"].as_str(),
        _ => {
            let generation = meta::annotation(workload, "deprecated.daemonset.template.generation");
            owns(workload, pod) && meta::label(pod, "pod-template-generation") == generation
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_of_an_earlier_revision_and_evicted_pods_are_not_new() {
        let child = |uid: &str, owner: &str, revision: &str| {
            json!({"metadata": {"uid": uid, "annotations": {REVISION: revision},
                "ownerReferences": [{"uid": owner, "controller": true}]}})
        };
        let web = json!({"kind": "Deployment", "metadata": {"uid": "web", "annotations": {REVISION: "2"}}});
        let sets = [child("old", "web", "1"), child("new", "web", "2"), child("foreign", "other", "2")];

        let found = ["old", "new", "foreign"].map(|set| is_new(&child("p", set, ""), &web, &sets));
        assert_eq!(found, [false, true, false]);

        let mut evicted = child("p", "new", "");
        evicted["status"]["phase"] = "Failed".into();
        assert!(!is_new(&evicted, &web, &sets));
    }
}
