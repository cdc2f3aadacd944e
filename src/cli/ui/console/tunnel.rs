//! Carries the requests of one page to one cluster over a WebSocket.
//!
//! A browser allows six HTTP connections per address across all tabs, so requests to a hanging cluster would block
//! those to all others. The socket is bound to its cluster when it opens, so no request can reach another.
//!
//! A request is the text message `{id, method, path, headers, body}`, and its response `{id, status, body}`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::extract::ws::{Message, Utf8Bytes, WebSocket};
use axum::response::Response;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use phalanx_api::Status;
use phalanx_cli_base::text::str_at;
use phalanx_cli_kubectl::proxy::http::error_response;
use serde_json::{Value, json};

use super::clusters::Cluster;

/// The subprotocol.
pub const PROTOCOL: &str = "requests.phalanx";
/// The most requests in flight on one socket. Further ones wait in the browser.
const REQUESTS_MAX: usize = 256;
/// The largest response. A larger one becomes an error.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Timeout for the body of a response. Streams have their own sockets.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Answers requests until the browser disconnects.
pub async fn serve(cluster: &Cluster, mut browser: WebSocket) {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            message = browser.next(), if open.len() < REQUESTS_MAX => match message {
                Some(Ok(Message::Text(text))) => open.push(answer(cluster, text)),
                None | Some(Ok(Message::Close(_)) | Err(_)) => break,
                Some(Ok(_)) => {}
            },
            Some(response) = open.next() => {
                if browser.send(Message::Text(response.to_string().into())).await.is_err() {
                    break;
                }
            }
        }
    }
    // Leaving the page does not cancel an action that the user has started.
    while open.next().await.is_some() {}
}

async fn answer(cluster: &Cluster, text: Utf8Bytes) -> Value {
    let asked: Value = serde_json::from_str(text.as_str()).unwrap_or_default();
    let response = match request(&asked) {
        Ok(request) => super::serve_cluster(cluster, request).await,
        Err(status) => Err(status),
    };
    let (status, body) = match read(response.unwrap_or_else(|status| error_response(&status))).await {
        Ok(read) => read,
        Err(status) => (status.http_code(), status.to_value().to_string()),
    };
    json!({"id": asked["id"], "status": status, "body": body})
}

fn request(asked: &Value) -> Result<Request, Status> {
    let mut request = Request::builder().method(str_at(asked, "/method")).uri(str_at(asked, "/path"));
    for (name, value) in asked["headers"].as_object().into_iter().flatten() {
        request = request.header(name.as_str(), value.as_str().unwrap_or_default());
    }
    request.body(Body::from(str_at(asked, "/body").to_owned())).map_err(|e| Status::bad_request(e.to_string()))
}

async fn read(response: Response) -> Result<(u16, String), Status> {
    let (head, body) = response.into_parts();
    let incomplete = |why: String| Status::service_unavailable(format!("the response is incomplete: {why}"), 1);
    let body = tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, RESPONSE_BYTES_MAX)).await;
    let body = body.map_err(|e| incomplete(e.to_string()))?.map_err(|e| incomplete(e.to_string()))?;
    Ok((head.status.as_u16(), String::from_utf8_lossy(&body).into_owned()))
}
