//! Sends requests through this server's own routes with a client's credentials.
//!
//! Each is authorized, admitted, counted and audited as the client's. The caller must hold no place of `flow`, for
//! which these requests would wait.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use axum::response::Response;
use bytes::Bytes;
use phalanx_api::Status;

use super::actors;
use super::routes::{self, Gate, Peer};

/// Size limit for each response.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The prefix of impersonation headers.
const IMPERSONATE: &str = "impersonate-";

/// Acts on this server on behalf of a client.
pub struct Own {
    gate: Arc<Gate>,
    peer: Peer,
    headers: HeaderMap,
}

impl Own {
    pub fn new(gate: Arc<Gate>, peer: Peer, headers: &HeaderMap) -> Self {
        Self { gate, peer, headers: shown(headers) }
    }

    pub async fn read(&self, path: &str, accept: &'static str) -> Result<Bytes, Status> {
        let request = Request::builder().uri(path).header(header::ACCEPT, HeaderValue::from_static(accept));
        let request = request.body(Body::empty()).map_err(|error| Status::bad_request(format!("{path}: {error}")))?;

        let (gate, peer) = (State(Arc::clone(&self.gate)), Extension(self.peer.clone()));
        let uri = request.uri().clone();
        let answer = match path {
            _ if uri.path() == phalanx_why::STATUS_PATH => {
                routes::cluster_status(gate, peer, self.headers.clone(), uri).await
            }
            actors::PATH => actors::overview(gate, peer, self.headers.clone()).await,
            actors::STATE_PATH => actors::overview_with_keys(gate, peer, self.headers.clone()).await,
            _ => self.send(request).await,
        };
        body_of(path, answer).await
    }

    /// Sends a request to the Kubernetes API. It names no origin, so a caller that writes must have checked the client's.
    pub async fn send(&self, mut request: Request<Body>) -> Response {
        request.headers_mut().extend(self.headers.clone());
        routes::anything(State(Arc::clone(&self.gate)), Extension(self.peer.clone()), request).await
    }
}

/// The body of a successful response, or else its `Status`.
pub async fn body_of(path: &str, answer: Response) -> Result<Bytes, Status> {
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
