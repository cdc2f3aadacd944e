//! ServiceAccount: checks that a pod's account exists, copies its image pull secrets to the pod, and mounts its token.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Request;
use crate::Registry;
use crate::tokens::POD_TOKEN_SECONDS;
use crate::write::NamespaceState;
use phalanx_api::cause::Cause;
use phalanx_api::{Object, Status, generate_name, meta};

/// The account that every namespace has. A pod may be created before the controller has created it.
const DEFAULT_ACCOUNT: &str = "default";
/// The name prefix by which agents recognize the token volume.
pub(crate) const TOKEN_VOLUME: &str = "kube-api-access-";
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// # Errors
/// 403 if the pod's account does not exist.
pub(super) async fn admit(registry: &Registry, request: &Request<'_>, pod: &mut Object) -> Result<(), Status> {
    let (kind, namespace) = (request.kind, request.namespace);
    let name = pod["spec"]["serviceAccountName"].as_str().unwrap_or(DEFAULT_ACCOUNT).to_owned();
    let Some(accounts) = registry.kinds.by_kind("", "v1", "ServiceAccount") else { return Ok(()) };
    let account = match registry.consult(accounts, Some(namespace), &name).await? {
        Some(account) => account,
        None if name == DEFAULT_ACCOUNT => Arc::default(),
        // Confirm with a linearizable read before rejecting.
        None => match Status::found(registry.get(accounts, Some(namespace), &name).await)? {
            Some(account) => Arc::new(account),
            None => {
                // If the namespace is missing, report that instead.
                if !matches!(registry.namespace_state(namespace, false).await?, NamespaceState::Active { .. }) {
                    return Ok(());
                }
                let why =
                    format!("error looking up service account {namespace}/{name}: serviceaccount {name:?} not found");
                return Err(Status::forbidden(kind, meta::name(pod), &why).caused_by(Cause::MissingServiceAccount));
            }
        },
    };
    super::mountable_secrets::check(request, &account, pod)?;
    let secrets = &account["imagePullSecrets"];
    if pod["spec"]["imagePullSecrets"].is_null() && secrets.as_array().is_some_and(|list| !list.is_empty()) {
        meta::child_mut(pod, "spec").insert("imagePullSecrets".to_owned(), secrets.clone());
    }
    let automatic = pod["spec"]["automountServiceAccountToken"].as_bool();
    if automatic.or(account["automountServiceAccountToken"].as_bool()) != Some(false) {
        let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        let known = volumes.filter_map(|volume| volume["name"].as_str()).find(|name| name.starts_with(TOKEN_VOLUME));
        let (volume, is_new) = match known {
            // The pod was already admitted once, and a webhook has since added a container.
            Some(name) => (name.to_owned(), false),
            None => (generate_name(TOKEN_VOLUME, &mut rand::rng()), true),
        };
        mount_token(pod, &volume, is_new);
    }
    Ok(())
}

/// Mounts the account's token, the CA certificate and the pod's namespace in each container, at the path where client
/// libraries expect them. The `process` runtime skips the mount.
fn mount_token(pod: &mut Object, volume: &str, is_new: bool) {
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let mounts =
                container.as_object_mut().map(|fields| fields.entry("volumeMounts").or_insert_with(|| json!([])));
            let Some(mounts) = mounts.and_then(Value::as_array_mut) else { continue };
            // Respect an existing mount at that path.
            if !mounts.iter().any(|mount| mount["mountPath"] == TOKEN_PATH) {
                mounts.push(json!({"name": volume, "mountPath": TOKEN_PATH, "readOnly": true}));
                mounted = true;
            }
        }
    }
    if !mounted || !is_new {
        return;
    }
    let volumes = meta::child_mut(pod, "spec").entry("volumes").or_insert_with(|| json!([]));
    if let Some(volumes) = volumes.as_array_mut() {
        volumes.push(token_volume(volume));
    }
}

/// The standard volume with the token, the CA certificate and the namespace.
pub(crate) fn token_volume(name: &str) -> Value {
    // Built in one expression, because `json!` would copy parts that were built separately.
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": POD_TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [
            {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}},
        ]}},
    ]}})
}
