//! Sends requests as an operator does: with a pod's token and the rights of a Role, over HTTP/2, and in protobuf.
//!
//! One difference remains. client-go lets HTTP/2 compress the token to an index, but `h2` repeats it in every request,
//! so the server must decode it each time.

use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderValue, Method, Version, header};
use futures::StreamExt;
use phalanx_api::names::ROOT_CERTIFICATE;
use phalanx_api::{read_parts, to_protobuf};
use phalanx_cli_base::client::{ApiClient, Payload, Pieces};
use phalanx_cli_base::{CliError, text};
use phalanx_security::trust::Trust;
use reqwest::{Client, Response};
use serde_json::{Value, json};

use super::objects::ObjectKind;

pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// What client-go accepts for built-in kinds.
const ACCEPT: &str = "application/vnd.kubernetes.protobuf,application/json";
/// The name of the operator's service account, Role, RoleBinding and pod.
const NAME: &str = "phalanx-bench";
/// The lifetime that the kubelet requests for a pod's standard token.
const TOKEN_SECONDS: u32 = 3_607;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout and polling interval for a new RoleBinding and for the namespace's CA bundle.
const READY_DEADLINE: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(50);

/// An operator's client. As in client-go, concurrent requests share one connection.
#[derive(Clone)]
pub(super) struct Operator {
    client: Client,
    server: String,
}

impl Operator {
    /// Connects to the current server of `admin`, as the pod that [`install`] created.
    pub(super) async fn connect(admin: &ApiClient, namespace: &str) -> Result<Self, CliError> {
        let token = request_token(admin, namespace).await?;
        let headers = HeaderMap::from_iter([
            (header::ACCEPT, HeaderValue::from_static(ACCEPT)),
            (header::ACCEPT_ENCODING, HeaderValue::from_static("gzip")),
            (header::AUTHORIZATION, HeaderValue::try_from(format!("Bearer {token}")).map_err(CliError::new)?),
        ]);

        let bundle = admin.get(&bundle_path(namespace)).await?;
        let trust = Trust::none().with_bundle(text::str_at(&bundle, "/data/ca.crt").as_bytes());
        let mut tls = trust.and_then(Trust::client_config).map_err(CliError::new)?;
        tls.alpn_protocols.insert(0, b"h2".to_vec());

        let builder = Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(true)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .user_agent(NAME)
            .default_headers(headers);
        let operator = Self { client: builder.build().map_err(CliError::new)?, server: admin.server.clone() };

        // Without this, each of the first concurrent requests would open a connection.
        operator.send("GET", "/version", Payload::default()).await?.count().await;
        Ok(operator)
    }

    /// Sends a request and returns the body unparsed. A non-success status is an error.
    pub(super) async fn send(&self, method: &str, path: &str, payload: Payload<'_>) -> Result<Pieces, CliError> {
        let method = Method::try_from(method).map_err(CliError::new)?;
        let mut request = self.client.request(method, format!("{}{path}", self.server));
        if !payload.media_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, payload.media_type).body(payload.body);
        }

        accepted(request.send().await.map_err(CliError::new)?).await
    }
}

/// Creates the operator's objects unless they exist, and waits until it may use ConfigMaps. Its pod is not scheduled.
pub(super) async fn install(admin: &ApiClient, namespace: &str) -> Result<(), CliError> {
    let core = format!("/api/v1/namespaces/{namespace}");
    let rbac = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}");
    let role = json!({"rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create", "get"]}]});
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": NAME},
        "subjects": [{"kind": "ServiceAccount", "name": NAME, "namespace": namespace}],
    });
    let mut pod = ObjectKind::Pods.object(false)?;
    pod["spec"]["serviceAccountName"] = NAME.into();

    for (path, mut object) in [
        (format!("{core}/serviceaccounts"), json!({})),
        (format!("{rbac}/roles"), role),
        (format!("{rbac}/rolebindings"), binding),
        (format!("{core}/pods"), pod),
    ] {
        object["metadata"]["name"] = NAME.into();
        if let Err(error) = admin.post(&path, &object).await
            && !error.is_already_exists()
        {
            return Err(error);
        }
    }

    let begun = Instant::now();
    while let Some(missing) = find_missing(admin, namespace).await? {
        if begun.elapsed() > READY_DEADLINE {
            let seconds = READY_DEADLINE.as_secs();
            return Err(CliError::new(format!("the operator still lacks {missing} after {seconds} s")));
        }
        tokio::time::sleep(READY_POLL).await;
    }
    Ok(())
}

/// Returns what the operator still waits for. Kubernetes authorizes from a cache, and a controller writes the bundle.
async fn find_missing(admin: &ApiClient, namespace: &str) -> Result<Option<&'static str>, CliError> {
    if admin.find(&bundle_path(namespace)).await?.is_none() {
        return Ok(Some(ROOT_CERTIFICATE));
    }

    let review = json!({"spec": {
        "user": format!("system:serviceaccount:{namespace}:{NAME}"),
        "resourceAttributes": {"namespace": namespace, "resource": "configmaps", "verb": "create"},
    }});
    let review = admin.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await?;
    Ok((review["status"]["allowed"] != true).then_some("the right to create ConfigMaps"))
}

/// Returns the path of the CA bundle that pods trust.
fn bundle_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps/{ROOT_CERTIFICATE}")
}

async fn request_token(admin: &ApiClient, namespace: &str) -> Result<String, CliError> {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": NAME});
    let request = json!({"spec": {"boundObjectRef": pod, "expirationSeconds": TOKEN_SECONDS}});

    let issued = admin.post(&format!("/api/v1/namespaces/{namespace}/serviceaccounts/{NAME}/token"), &request).await?;
    Ok(text::str_at(&issued, "/status/token").to_owned())
}

/// Returns the body of a successful HTTP/2 response.
async fn accepted(response: Response) -> Result<Pieces, CliError> {
    let version = response.version();
    if version != Version::HTTP_2 {
        return Err(CliError::new(format!("the server responded with {version:?}, but operators use HTTP/2")));
    }

    let status = response.status();
    if status.is_success() {
        return Ok(response.bytes_stream().map(|piece| piece.map_err(CliError::new)).boxed());
    }

    let body = response.bytes().await.map_err(CliError::new)?;
    Err(protobuf_status(status.as_u16(), &body).unwrap_or_else(|| CliError::from_answer(status.as_u16(), &body)))
}

/// Reads a `Status` in protobuf, as Kubernetes sends it.
fn protobuf_status(code: u16, body: &[u8]) -> Option<CliError> {
    fn field(message: &[u8], tag: u32) -> Option<&[u8]> {
        read_parts(message).ok()?.into_iter().find_map(|(found, bytes)| (found == tag).then_some(bytes))
    }

    let status = field(body.strip_prefix(b"k8s\0")?, 2)?;
    let text = |tag| String::from_utf8_lossy(field(status, tag).unwrap_or_default()).into_owned();
    Some(CliError::Server { code, message: text(3), reason: text(4) })
}

/// The name of one of the operator's ConfigMaps. They can share a namespace with the objects of the other requests.
pub(super) fn name(number: u32) -> String {
    format!("operator-{number:07}")
}

/// Returns a function that makes the ConfigMap with a number. All names have one length, so it is encoded only once.
pub(super) fn config_maps() -> Result<impl Fn(u32) -> Vec<u8> + Clone, CliError> {
    let first = name(0);
    let mut object: Value = ObjectKind::Configmaps.object(false)?;
    object["apiVersion"] = "v1".into();
    object["kind"] = "ConfigMap".into();
    object["metadata"]["name"] = first.as_str().into();

    let encoded = to_protobuf(&object).unwrap_or_default();
    let start = encoded.windows(first.len()).position(|window| window == first.as_bytes());
    let start = start.ok_or_else(|| CliError::new("cannot encode a ConfigMap in protobuf"))?;

    Ok(move |number| [&encoded[..start], name(number).as_bytes(), &encoded[start + first.len()..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn error_of(version: Version, code: u16, body: Vec<u8>) -> Option<String> {
        let response = axum::http::Response::builder().version(version).status(code).body(body).unwrap();
        accepted(response.into()).await.err().map(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_success_counts_only_over_http2() {
        assert_eq!(error_of(Version::HTTP_2, 201, Vec::new()).await, None);

        let error = error_of(Version::HTTP_11, 201, Vec::new()).await;
        assert_eq!(error.as_deref(), Some("the server responded with HTTP/1.1, but operators use HTTP/2"));
    }

    #[tokio::test]
    async fn a_refusal_is_reported_in_either_encoding() {
        let status = json!({"apiVersion": "v1", "kind": "Status", "code": 403, "reason": "Forbidden", "message": "no"});

        for body in [status.to_string().into_bytes(), to_protobuf(&status).unwrap()] {
            let error = error_of(Version::HTTP_2, 403, body).await;
            assert_eq!(error.as_deref(), Some("Error from server (Forbidden): no"));
        }
    }
}
