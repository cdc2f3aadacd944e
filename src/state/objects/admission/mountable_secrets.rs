//! Limits a pod to the Secrets that its ServiceAccount lists, if the account asks for that. As in Kubernetes, this covers
//! `secret` volumes, the environment and image pull secrets.

use serde_json::Value;

use super::Request;
use crate::Registry;
use phalanx_api::{Object, Status, meta};

const ENFORCE: &str = "kubernetes.io/enforce-mountable-secrets";

/// Checks a pod's account, for an update that adds an ephemeral container.
pub(super) async fn check_update(registry: &Registry, request: &Request<'_>, pod: &Object) -> Result<(), Status> {
    let accounts = registry.kinds.by_kind("", "v1", "ServiceAccount").ok_or_else(Status::unknown_resource)?;
    let name = pod["spec"]["serviceAccountName"].as_str().unwrap_or_default();
    let account = registry.consult(accounts, Some(request.namespace), name).await?;
    check(request, &account.unwrap_or_default(), pod)
}

/// # Errors
/// 403 if the pod uses a Secret that the account does not allow.
pub(super) fn check(request: &Request<'_>, account: &Object, pod: &Object) -> Result<(), Status> {
    if !matches!(meta::annotation(account, ENFORCE), Some("1" | "t" | "T" | "true" | "True" | "TRUE")) {
        return Ok(());
    }

    let spec = &pod["spec"];
    let mut mounted: Vec<&str> = names(&spec["volumes"], "/secret/secretName").collect();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec[list].as_array().into_iter().flatten() {
            mounted.extend(names(&container["env"], "/valueFrom/secretKeyRef/name"));
            mounted.extend(names(&container["envFrom"], "/secretRef/name"));
        }
    }
    let for_pulls = names(&spec["imagePullSecrets"], "/name").collect();

    for (list, used) in [("secrets", mounted), ("imagePullSecrets", for_pulls)] {
        if let Some(secret) = used.iter().find(|secret| !names(&account[list], "/name").any(|name| name == **secret)) {
            let account = meta::name(account);
            let why = format!(
                "secret {secret:?} is not allowed because service account {account} does not list it in {list}"
            );
            return Err(Status::forbidden(request.kind, meta::name(pod), &why));
        }
    }
    Ok(())
}

/// The text at `pointer` in each item of a list.
fn names<'a>(list: &'a Value, pointer: &'a str) -> impl Iterator<Item = &'a str> {
    list.as_array().into_iter().flatten().filter_map(move |item| item.pointer(pointer)?.as_str())
}
