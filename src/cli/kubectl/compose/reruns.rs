//! Runs a task again whose file was changed back to an earlier state.
//!
//! A controller cannot tell that from a rollback, after which the task must stay completed.

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{name, str_at};
use phalanx_compose::{SERVICE, upgrade};
use phalanx_pods::completion::COMPLETED_TASKS;
use serde_json::{Value, json};

use crate::manifest::Intent;

const DIGEST: &str = "/spec/template/metadata/annotations/phalanx.dev~1compose-revision";

/// Forgets the completions of the revision to which `wanted` returns from `live`.
pub(super) async fn forget_completions(client: &ApiClient, live: &Value, wanted: &Intent) -> Result<(), CliError> {
    let digest = str_at(&wanted.object, DIGEST);
    if !upgrade::may_complete(&wanted.object) || digest == str_at(live, DIGEST) {
        return Ok(());
    }

    let resource = if live["kind"] == "Deployment" { "replicasets" } else { "controllerrevisions" };
    let path = format!("/apis/apps/v1/namespaces/{}/{resource}", wanted.namespace);
    let revisions = match super::list(client, &path, &format!("{SERVICE}={}", wanted.name)).await {
        // Deploying a service needs no access to its revisions.
        Err(CliError::Server { code: 403, .. }) => return Ok(()),
        listed => listed?,
    };

    let patch = json!({"metadata": {"annotations": {COMPLETED_TASKS: null}}});
    for revision in &revisions {
        let has_record = revision["metadata"]["annotations"][COMPLETED_TASKS].is_string();
        if !has_record || str_at(revision.get("data").unwrap_or(revision), DIGEST) != digest {
            continue;
        }

        let path = format!("{path}/{}", name(revision));
        if let Err(error) = client.patch(&path, "application/merge-patch+json", &patch).await {
            let Intent { name, namespace, resource, .. } = wanted;
            remark(&format!(
                "Warning: service {name} has completed with these settings before, and that could not be reset \
                 ({error}); to run it again, use `phalanx rollout restart -n {namespace} {}`",
                resource.display(name)
            ));
        }
    }
    Ok(())
}
