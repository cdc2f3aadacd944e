//! Keeps the way back open while a project that asks for rollback is applied.
//!
//! What the release no longer needs is retired instead of deleted: it gives up its pods and the nodes' ports, and the
//! release controller deletes or restores it. So that controller never creates an object for a user.

use phalanx_api::meta;
use phalanx_api::release::{Membership, RELEASE, RETIRED};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::remark;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::int_at;
use phalanx_compose::{SERVICE, live};
use serde_json::{Value, json};

use super::{POLL, Projects, existing, is_same, list};
use crate::apply::attempt::Attempt;
use crate::discovery::Resource;
use crate::manifest::Intent;
use crate::rollout::rolled_back::is_wanted;

impl Projects {
    /// Begins a release with one verdict, if a service asks for rollback and there is something to return to.
    pub async fn begin_release(
        &mut self,
        client: &ApiClient,
        timeout_seconds: Option<u64>,
        progress: &Progress,
    ) -> Result<(), CliError> {
        let Some(last) = self.wanted.last().filter(|_| self.is_whole) else { return Ok(()) };
        let path = Attempt::path(&last.namespace, live::project(&last.object).unwrap_or_default());
        let had_release = self.live.iter().any(|old| meta::annotation(&old.object, RELEASE).is_some());

        // With a selector, the service that asks may not be among those that are applied.
        let others = self.live.iter().filter(|old| !self.has_service(old));
        let asks = self.wanted.iter().chain(others).any(|it| is_wanted(&it.object));
        let is_running = self.live.iter().any(|old| {
            int_at(&old.object, "/status/readyReplicas") > 0 || int_at(&old.object, "/status/numberReady") > 0
        });

        if asks && (had_release || is_running) {
            self.attempt = Attempt::begin(client, path, timeout_seconds, progress).await?;
        } else if had_release && client.find(&path).await?.is_some() {
            client.delete(&path, &json!({})).await?;
        }
        Ok(())
    }

    /// Fails if the release has failed, or another command has taken it over.
    pub async fn check_release(&self, client: &ApiClient) -> Result<(), CliError> {
        match &self.attempt {
            Some(attempt) => attempt.check(client).await,
            None => Ok(()),
        }
    }

    /// Whether the release starts no pod of a service or of its dependency, whose health then must not fail it.
    pub(super) fn leaves_alone(&self, adapted: &Intent, dependency: &Intent) -> bool {
        if self.attempt.is_none() {
            return false;
        }

        let stays =
            |new: &Intent| self.live.iter().any(|old| is_same(old, new) && keeps_pods(&old.object, &new.object));
        stays(adapted) && stays(&self.adapted(dependency))
    }

    /// Prepares the write of an object as part of the release, if there is one.
    pub async fn enlist(&self, client: &ApiClient, intent: &Intent) -> Result<Option<Membership>, CliError> {
        let Some(attempt) = &self.attempt else { return Ok(None) };
        // What was just deleted must be created again in any case.
        let replaces = self.reruns(intent);
        if !replaces {
            attempt.check(client).await?;
        }

        // An earlier attempt may have retired what this one needs again.
        let is_retired = |old: &Intent| is_same(old, intent) && meta::label(&old.object, RELEASE).is_some();
        if self.live.iter().any(is_retired) {
            write(client, attempt, intent, &mark(intent, None)).await?;
        }
        Ok(live::project(&intent.object).map(|_| attempt.membership(replaces)))
    }

    /// Retires a workload or Service, and waits until its pods are gone. Returns false if it must be deleted instead.
    pub async fn retire(&self, client: &ApiClient, old: &Intent) -> Result<bool, CliError> {
        let Some(attempt) = self.attempt.as_ref().filter(|_| self.exists(old)) else { return Ok(false) };
        attempt.check(client).await?;

        let kind = old.resource.kind.as_str();
        let mut patch = mark(old, Some(RETIRED));
        match kind {
            "Deployment" | "StatefulSet" => patch["spec"] = json!({"replicas": 0}),
            "Service" if matches!(old.object["spec"]["type"].as_str(), Some("LoadBalancer" | "NodePort")) => {
                patch["spec"] = json!({"type": "ClusterIP", "selector": null});
            }
            "Service" | "DaemonSet" => {}
            _ => return Ok(false),
        }
        write(client, attempt, old, &patch).await?;

        let pods = format!("/api/v1/namespaces/{}/pods", old.namespace);
        let owner = if kind == "Deployment" { "ReplicaSet" } else { kind };
        let runs = |pod: &Value| {
            meta::controller(pod).is_some_and(|controller| controller["kind"] == owner)
                && !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        };
        while list(client, &pods, &format!("{SERVICE}={}", old.name)).await?.iter().any(runs) {
            tokio::time::sleep(POLL).await;
            attempt.check(client).await?;
        }
        Ok(true)
    }

    /// Like [`Projects::retire`], for an object that nothing replaces.
    pub async fn remove_later(&self, client: &ApiClient, old: &Intent) -> Result<bool, CliError> {
        let is_retired = self.retire(client, old).await?;
        if is_retired {
            remark(&format!("{} is deleted if the release succeeds", old.resource.display(&old.name)));
        }
        Ok(is_retired)
    }

    /// Retires those of the objects to prune that a rollback can restore, and returns them.
    pub async fn prune_later(
        &self,
        client: &ApiClient,
        left_over: Vec<(Resource, Value)>,
    ) -> Result<Vec<Intent>, CliError> {
        let mut retired = Vec::new();
        for (resource, object) in left_over {
            let old = existing(&resource, object);
            if self.remove_later(client, &old).await? {
                retired.push(old);
            }
        }
        Ok(retired)
    }
}

/// Whether applying `new` leaves a running workload with the pods that it has.
fn keeps_pods(old: &Value, new: &Value) -> bool {
    let revisions = [old, new].map(|it| meta::annotation(&it["spec"]["template"], "phalanx.dev/compose-revision"));
    let replicas = [old, new].map(|it| it["spec"]["replicas"].as_i64().unwrap_or(1));

    old["kind"] != "Job" && revisions[0] == revisions[1] && replicas[0] >= replicas[1]
}

/// The patch that sets or removes the label. A DaemonSet also selects nodes by it, which none has.
fn mark(object: &Intent, value: Option<&str>) -> Value {
    let mut patch = json!({"metadata": {"labels": {RELEASE: value}}});
    if object.resource.kind == "DaemonSet" {
        patch["spec"]["template"]["spec"]["nodeSelector"] = json!({RELEASE: value});
    }
    patch
}

async fn write(client: &ApiClient, attempt: &Attempt, object: &Intent, patch: &Value) -> Result<(), CliError> {
    let path = format!("{}?release={}", object.path(), attempt.membership(false).id);
    match client.patch(&path, MERGE_PATCH, patch).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_a_new_revision_and_more_replicas_start_pods() {
        let of = |kind: &str, revision: &str, replicas: Option<i64>| {
            let template = json!({"metadata": {"annotations": {"phalanx.dev/compose-revision": revision}}});
            json!({"kind": kind, "spec": {"replicas": replicas, "template": template}})
        };

        assert!(keeps_pods(&of("Deployment", "a", Some(2)), &of("Deployment", "a", None)));
        assert!(!keeps_pods(&of("Deployment", "a", Some(0)), &of("Deployment", "a", None)));
        assert!(!keeps_pods(&of("Deployment", "a", Some(1)), &of("Deployment", "b", None)));
        assert!(!keeps_pods(&of("Job", "a", None), &of("Job", "a", None)));
    }
}
