//! Reads metrics from extension API servers for the cluster's autoscalers.
//!
//! Requests use the service account of the Kubernetes autoscaler, to which the adapters' charts grant permissions. Each
//! is bounded by [`DEADLINE`], so that a hanging adapter does not keep an autoscaler from its other metrics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use futures::future::BoxFuture;
use phalanx_api::Status;
use phalanx_objects::adapters::{Adapters, Answer, Question};
use phalanx_objects::{AccountUser, Registry};
use phalanx_security::ClientIdentity;
use phalanx_sys::errors::in_one_line;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::core::Remote;
use super::{DISCOVERY_DEADLINE, DOCUMENT_BYTES_MAX, connector, front_proxy, get};
use crate::user::User;
use crate::{Identity, NodeAccess, request};

/// Timeout for one query.
const DEADLINE: Duration = Duration::from_secs(4);
/// How long the front proxy certificate is cached.
const IDENTITY_AGE: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "kube-system";
const ACCOUNT: &str = "horizontal-pod-autoscaler";

/// Reads custom and external metrics from extension API servers.
pub struct MetricsReader {
    registry: Registry,
    access: Arc<dyn NodeAccess>,
    identity: Mutex<Option<(Instant, ClientIdentity)>>,
}

impl MetricsReader {
    pub fn new(registry: Registry, access: Arc<dyn NodeAccess>) -> MetricsReader {
        MetricsReader { registry, access, identity: Mutex::default() }
    }

    /// The handle that autoscalers use. Connections run on `runtime` rather than on an actor's thread.
    pub fn adapters(self: &Arc<Self>, runtime: &Handle) -> Adapters {
        let (reader, runtime) = (Arc::clone(self), runtime.clone());
        Arc::new(move |question: Question| -> BoxFuture<'static, Answer> {
            let reader = Arc::clone(&reader);
            // The task is aborted if the caller gives up.
            let asked = AbortOnDropHandle::new(runtime.spawn(async move { reader.read(&question).await }));
            Box::pin(async move { asked.await.unwrap_or_else(|error| Err(error.to_string())) })
        })
    }

    async fn read(&self, question: &Question) -> Answer {
        let answer = tokio::time::timeout(DEADLINE, self.ask(question)).await;
        answer.unwrap_or_else(|_| Err("the request timed out".to_owned()))
    }

    async fn ask(&self, question: &Question) -> Answer {
        let remote = self.remote(question).await.map_err(|status| status.message)?;
        let Some(remote) = remote else { return Ok(None) };
        let identity = self.identity().await.map_err(|status| status.message)?;
        let tls = connector(&remote, &identity)?;
        let account = AccountUser { namespace: NAMESPACE.to_owned(), name: ACCOUNT.to_owned() };
        let user = User::of_identity(&Identity::of_account(&account));
        let path = format!("{}/{}", remote.path(), question.path);
        let answer = get((&self.registry, &*self.access), &remote, &tls, &user, &path).await;
        let answer = answer.map_err(|why| why.message)?;
        let code = answer.status();
        let body = request::body_within(answer.into_body(), DOCUMENT_BYTES_MAX, DISCOVERY_DEADLINE).await;
        parse_response(code, &body.map_err(|status| status.message)?)
    }

    /// The server for the first of the query's API versions that has an APIService.
    async fn remote(&self, question: &Question) -> Result<Option<Remote>, Status> {
        let kinds = self.registry.kinds();
        let services = kinds.by_kind("apiregistration.k8s.io", "v1", "APIService");
        let services = services.ok_or_else(Status::unknown_resource)?;
        for version in question.versions {
            let name = format!("{version}.{}", question.group);
            match self.registry.get_local(services, None, &name).await {
                Ok(service) => {
                    if let Some(remote) = Remote::of(&service) {
                        return Ok(Some(remote));
                    }
                }
                Err(status) if status.http_code() == 404 => {}
                Err(status) => return Err(status),
            }
        }
        Ok(None)
    }

    async fn identity(&self) -> Result<ClientIdentity, Status> {
        let mut known = self.identity.lock().await;
        if let Some((at, identity)) = &*known
            && at.elapsed() < IDENTITY_AGE
        {
            return Ok(identity.clone());
        }
        // Bypass admission webhooks, which must not be able to block autoscaling.
        let identity = front_proxy::identity(&self.registry.unasked()).await?;
        *known = Some((Instant::now(), identity.clone()));
        Ok(identity)
    }
}

/// Parses a response. An error uses the server's message, if there is one.
fn parse_response(code: StatusCode, body: &[u8]) -> Answer {
    let parsed = serde_json::from_slice::<Value>(body);
    if code == StatusCode::OK {
        return parsed.map(Some).map_err(|error| in_one_line(&error));
    }
    let message = parsed.ok().and_then(|parsed| parsed["message"].as_str().map(str::to_owned));
    Err(message.filter(|message| !message.is_empty()).unwrap_or_else(|| format!("bad status: {}", code.as_u16())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejection_keeps_the_remote_servers_message() {
        assert_eq!(parse_response(StatusCode::OK, b"{\"items\": []}"), Ok(Some(json!({"items": []}))));
        let refused = parse_response(StatusCode::NOT_FOUND, b"{\"kind\": \"Status\", \"message\": \"no such metric\"}");
        assert_eq!(refused, Err("no such metric".to_owned()));
        assert_eq!(parse_response(StatusCode::BAD_GATEWAY, b"<html>"), Err("bad status: 502".to_owned()));
        assert!(parse_response(StatusCode::OK, b"<html>").is_err());
    }
}
