//! `/phalanx/v1/why` before an object's path: explains what blocks the object, as `phalanx why` does.
//!
//! The server reads through its own routes with the client's credentials. Each read is therefore authorized, counted
//! and audited as the client's, and reveals nothing that the client could not read directly.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use phalanx_api::Status;
use serde_json::Value;
use tokio::time::Instant;

use super::negotiate::Encoding;
use super::routes::{self, Gate, Peer};
use super::{actors, flow, respond};

/// The prefix of the object's path.
const PATH: &str = "/phalanx/v1/why";
/// Size limit for each internal response. The explanation fails if one is larger.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Total timeout for logs. An explanation without logs is better than none.
const LOG_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout for one explanation, because a path may lead to a response that never ends.
const DEADLINE: Duration = Duration::from_secs(60);
/// The prefix of impersonation headers.
const IMPERSONATE: &str = "impersonate-";

pub async fn answer(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let Ok(Ok(_turn)) = tokio::time::timeout(flow::WAIT_MAX, gate.explaining.acquire()).await else {
        return respond::status(&flow::full());
    };
    let own = Own { gate: Arc::clone(&gate), peer, headers: shown(&headers), logs_until: OnceLock::new() };
    let path = uri.path().strip_prefix(PATH).unwrap_or_default();
    let facts = match tokio::time::timeout(DEADLINE, phalanx_why::ask(&own, path)).await {
        Ok(Ok(facts)) => facts,
        Ok(Err(status)) => return respond::status(&status),
        Err(_) => return respond::status(&Status::timeout("the explanation timed out", 1)),
    };
    if phalanx_why::text::name(&facts.object).is_empty() {
        return respond::status(&Status::bad_request(format!("{path} is not the path of an object")));
    }
    respond::value(200, Encoding::Json, &phalanx_why::json(&facts))
}

/// The authentication and impersonation headers.
fn shown(headers: &HeaderMap) -> HeaderMap {
    let says_who = |name: &HeaderName| {
        [header::AUTHORIZATION, header::USER_AGENT].contains(name) || name.as_str().starts_with(IMPERSONATE)
    };
    let mut shown = HeaderMap::new();
    for (name, value) in headers.iter().filter(|(name, _)| says_who(name)) {
        shown.append(name.clone(), value.clone());
    }
    shown
}

/// Reads from this server on behalf of a client.
struct Own {
    gate: Arc<Gate>,
    peer: Peer,
    headers: HeaderMap,
    /// The deadline for logs, set when the first log is requested.
    logs_until: OnceLock<Instant>,
}

impl Own {
    async fn read(&self, path: &str, accept: &'static str) -> Result<Bytes, Status> {
        let request = Request::builder().uri(path).body(Body::empty());
        let mut request = request.map_err(|error| Status::bad_request(format!("{path}: {error}")))?;
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(accept));
        let (gate, peer) = (State(Arc::clone(&self.gate)), Extension(self.peer.clone()));
        let uri = request.uri().clone();
        let answer = match path {
            _ if uri.path() == phalanx_why::STATUS_PATH => {
                routes::cluster_status(gate, peer, self.headers.clone(), uri).await
            }
            actors::PATH => actors::overview(gate, peer, self.headers.clone()).await,
            actors::STATE_PATH => actors::overview_with_keys(gate, peer, self.headers.clone()).await,
            _ => routes::anything(gate, peer, request).await,
        };
        let code = answer.status();
        let body = axum::body::to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await;
        let body = body.map_err(|error| Status::internal(format!("cannot read {path}: {error}")))?;
        if code.is_success() {
            return Ok(body);
        }
        Err(serde_json::from_slice(&body).unwrap_or_else(|_| match code.as_u16() {
            404 => Status::unknown_resource(),
            _ => Status::internal(String::from_utf8_lossy(&body).trim()),
        }))
    }
}

#[async_trait]
impl phalanx_why::Api for Own {
    type Error = Status;

    async fn get(&self, path: &str) -> Result<Value, Status> {
        let body = self.read(path, respond::JSON).await?;
        serde_json::from_slice(&body).map_err(|_| Status::bad_request(format!("{path} is not the path of an object")))
    }

    async fn text(&self, path: &str) -> Result<String, Status> {
        let until = *self.logs_until.get_or_init(|| Instant::now() + LOG_DEADLINE);
        let read = tokio::time::timeout_at(until, self.read(path, "*/*")).await;
        let text = read.map_err(|_| Status::timeout("the node did not respond", 1))??;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn code(error: &Status) -> Option<u16> {
        Some(error.http_code())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_requests_carry_only_the_callers_credentials() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer a"),
            ("impersonate-user", "ann"),
            ("impersonate-group", "a"),
            ("impersonate-group", "b"),
            ("accept", "text/html"),
            ("upgrade", "websocket"),
        ] {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let shown = shown(&headers);
        assert_eq!((shown.len(), shown.get_all("impersonate-group").iter().count()), (4, 2));
        assert!(shown.contains_key("authorization") && shown.contains_key("impersonate-user"));
    }
}
