//! Reads what the rules need. Sends only GET requests, pages every list, and asks for Secrets as metadata.

use jiff::Timestamp;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::text::{query, str_at};
use phalanx_cli_base::volumes::{CLASSES_PATH, VOLUMES_PATH, claims_path};
use serde_json::Value;

/// Has no fallback, so that a server that cannot omit the data refuses instead of sending it.
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const PAGE_OBJECTS: &str = "500";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const SECURITY: &str = "/phalanx/v1/security";
const POD_NETWORK: &str = "/api/v1/namespaces/kube-system/configmaps/phalanx-pod-network";
const NO_REPORTS: &str = "the server does not report its settings: it is not Phalanx";

/// Objects, or why they could not be read.
pub type Listed = Result<Vec<Value>, String>;

/// The state of a cluster.
pub struct Facts {
    pub now_s: i64,
    /// Whether the kubeconfig makes this client verify the server.
    pub is_verified: bool,
    /// The expiry of the kubeconfig's client certificate.
    pub certificate_ends_s: Option<i64>,
    /// Each member with its own report.
    pub members: Listed,
    /// The ConfigMap of the pod network, if it exists.
    pub pod_network: Result<Option<Value>, String>,
    pub nodes: Listed,
    pub namespaces: Listed,
    pub runtime_classes: Listed,
    pub network_policies: Listed,
    pub ingresses: Listed,
    pub ingress_classes: Listed,
    pub ingress_events: Listed,
    pub services: Listed,
    pub claims: Listed,
    pub volumes: Listed,
    pub storage_classes: Listed,
    pub cluster_roles: Listed,
    pub cluster_role_bindings: Listed,
    pub roles: Listed,
    pub role_bindings: Listed,
    pub account_tokens: Listed,
    pub bootstrap_tokens: Listed,
}

/// Reads the facts.
///
/// # Errors
/// The cluster is unreachable or rejects the credentials. Any later error is part of the facts.
pub async fn gather(client: &ApiClient) -> Result<Facts, CliError> {
    client.get("/version").await?;
    let rbac = async |resource: &str| list(client, &format!("{RBAC}/{resource}"), "", JSON).await;
    let (members, pod_network) = tokio::join!(client.get(SECURITY), client.find(POD_NETWORK));
    let members = match members {
        Ok(answer) => answer["nodes"].as_array().cloned().ok_or_else(|| NO_REPORTS.to_owned()),
        Err(error) if error.is_not_found() => Err(NO_REPORTS.to_owned()),
        Err(error) => Err(why(error)),
    };
    let (account, bootstrap) = ("type=kubernetes.io/service-account-token", "type=bootstrap.kubernetes.io/token");
    Ok(Facts {
        now_s: Timestamp::now().as_second(),
        is_verified: client.is_verified,
        certificate_ends_s: client.certificate_ends_s,
        members,
        pod_network: pod_network.map_err(why),
        nodes: list(client, "/api/v1/nodes", "", JSON).await,
        namespaces: list(client, "/api/v1/namespaces", "", JSON).await,
        runtime_classes: list(client, "/apis/node.k8s.io/v1/runtimeclasses", "", JSON).await,
        network_policies: list(client, "/apis/networking.k8s.io/v1/networkpolicies", "", JSON).await,
        ingresses: list(client, "/apis/networking.k8s.io/v1/ingresses", "", JSON).await,
        ingress_classes: list(client, "/apis/networking.k8s.io/v1/ingressclasses", "", JSON).await,
        ingress_events: list(client, "/api/v1/events", "involvedObject.kind=Ingress", JSON).await,
        services: list(client, "/api/v1/services", "", JSON).await,
        claims: list(client, &claims_path(None), "", JSON).await,
        volumes: list(client, VOLUMES_PATH, "", JSON).await,
        storage_classes: list(client, CLASSES_PATH, "", JSON).await,
        cluster_roles: rbac("clusterroles").await,
        cluster_role_bindings: rbac("clusterrolebindings").await,
        roles: rbac("roles").await,
        role_bindings: rbac("rolebindings").await,
        account_tokens: list(client, "/api/v1/secrets", account, METADATA).await,
        bootstrap_tokens: list(client, "/api/v1/namespaces/kube-system/secrets", bootstrap, METADATA).await,
    })
}

/// Returns all objects or none, because a partial list would hide findings.
async fn list(client: &ApiClient, path: &str, selector: &str, accept: &str) -> Listed {
    let (mut all, mut next) = (Vec::new(), String::new());
    loop {
        let asked = query(&[("limit", PAGE_OBJECTS), ("fieldSelector", selector), ("continue", &next)]);
        let mut page =
            client.request("GET", &format!("{path}{asked}"), accept, Payload::default()).await.map_err(why)?;
        match page.get_mut("items") {
            Some(Value::Array(items)) => all.append(items),
            // Kubernetes writes an empty list of metadata like this.
            Some(Value::Null) => {}
            _ => return Err(format!("the response from {path} is not a list")),
        }
        next = str_at(&page, "/metadata/continue").to_owned();
        if next.is_empty() {
            return Ok(all);
        }
    }
}

fn why(error: CliError) -> String {
    match error {
        CliError::Server { message, .. } if !message.is_empty() => message,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;
    use axum::http::{Method, StatusCode, header};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn lists_are_paged_secrets_are_read_as_metadata_and_a_refusal_is_kept() {
        let answer = |request: Request| async move {
            assert_eq!(request.method(), Method::GET);
            let (path, is_next) = (request.uri().path(), request.uri().to_string().contains("continue=x"));
            assert_eq!(path.ends_with("/secrets"), request.headers()[header::ACCEPT] == METADATA, "{path}");
            let page = json!({"items": [{}], "metadata": {"continue": if is_next { "" } else { "x" }}});
            match path {
                SECURITY => (StatusCode::NOT_FOUND, String::new()),
                "/api/v1/nodes" if is_next => (StatusCode::FORBIDDEN, "refused".to_owned()),
                _ => (StatusCode::OK, page.to_string()),
            }
        };
        let facts = gather(&ApiClient::in_memory(axum::Router::new().fallback(answer))).await.expect("facts");
        assert_eq!(facts.account_tokens.map(|all| all.len()), Ok(2));
        assert_eq!((facts.nodes, facts.members), (Err("refused".to_owned()), Err(NO_REPORTS.to_owned())));
    }
}
