//! Forwards the requests of `proxy` and `console` to the API, with the credentials of the user's kubeconfig.
//!
//! If a server does not respond or has no leader, the next one takes over. Streams from the old server end, and their
//! clients resume on the new one. This lets the console survive the loss of the nodes that it kills. A write is never
//! sent twice.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use phalanx_api::Status;
use phalanx_cli_base::client::{ApiClient, KnownContext};
use phalanx_cli_base::{CliError, Global};
use phalanx_sys::errors::root_cause;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::http::error_response;

/// Maximum size of a request body, as in Kubernetes and in our API server.
const REQUEST_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Timeout for the start of the response to a read, after which another server is tried.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for `/readyz`. The console polls it, so a short timeout also makes its other requests fail over quickly.
const READY_DEADLINE: Duration = Duration::from_secs(2);
const READY: &str = "/readyz";
/// Timeout for a write, which is never retried.
const WRITE_DEADLINE: Duration = Duration::from_secs(60);
/// The response headers to pass on.
const ANSWERED: [HeaderName; 3] = [header::CONTENT_TYPE, header::RETRY_AFTER, header::WARNING];

/// The current server.
#[derive(Clone)]
pub struct Server {
    pub client: ApiClient,
    /// Canceled on failover, which ends this server's streams.
    pub left: CancellationToken,
    /// The number of failovers before this server was selected.
    number: u64,
}

/// Forwards requests to the current server of a cluster.
pub struct Forwarder {
    global: Global,
    server: Mutex<Server>,
}

impl Forwarder {
    /// Connects to the cluster.
    ///
    /// # Errors
    /// No server is reachable, or the kubeconfig is invalid.
    pub async fn open(global: &Global) -> Result<Self, CliError> {
        // A failover reads the kubeconfig again, and must not follow a `config use-context` to another cluster.
        let current = || KnownContext::all(global).into_iter().find(|one| one.is_current).map(|one| one.name);
        let global = Global { context: global.context.clone().or_else(current), ..global.clone() };
        let client = ApiClient::connect(&global).await?;
        let server = Server { client, left: CancellationToken::new(), number: 0 };
        Ok(Self { global, server: Mutex::new(server) })
    }

    /// Returns the current server.
    pub async fn now(&self) -> Server {
        self.server.lock().await.clone()
    }

    /// Forwards a request and returns the response.
    pub async fn carry(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let Ok(body) = axum::body::to_bytes(body, REQUEST_BYTES_MAX).await else {
            return error_response(&Status::request_entity_too_large(REQUEST_BYTES_MAX));
        };
        let reads = head.method == Method::GET;
        let server = self.now().await;
        let answer = ask(&server, &head, body.clone(), reads).await;
        if !lost(&head, &answer) {
            return answer.unwrap_or_else(|why| error_response(&why));
        }
        match self.another(&server).await {
            Ok(next) if reads => ask(&next, &head, body, reads).await.unwrap_or_else(|why| error_response(&why)),
            Ok(_) => answer.unwrap_or_else(|why| error_response(&why)),
            Err(error) => error_response(&Status::service_unavailable(error.to_string(), 1)),
        }
    }

    /// Fails over from an unavailable server. Concurrent callers wait for the same result.
    ///
    /// # Errors
    /// No other server is available.
    pub async fn another(&self, from: &Server) -> Result<Server, CliError> {
        let mut server = self.server.lock().await;
        if server.number == from.number {
            let client = ApiClient::connect(&self.global).await?;
            from.left.cancel();
            *server = Server { client, left: CancellationToken::new(), number: from.number + 1 };
        }
        Ok(server.clone())
    }
}

/// Returns whether a response shows that its server is unavailable. Responses from proxied backends and aggregated APIs
/// do not.
fn lost(head: &Parts, answer: &Result<Response, Status>) -> bool {
    let path = head.uri.path();
    let is_its_own = path == READY || (path.starts_with("/api/") && !path.contains("/proxy"));
    match answer {
        Err(_) => true,
        Ok(answer) => answer.status() == StatusCode::SERVICE_UNAVAILABLE && is_its_own,
    }
}

async fn ask(server: &Server, head: &Parts, body: Bytes, reads: bool) -> Result<Response, Status> {
    // Ignore the request's host: only the kubeconfig determines the destination.
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = axum::http::Request::builder().method(head.method.clone()).uri(path);
    for name in [header::ACCEPT, header::CONTENT_TYPE] {
        if let Some(value) = head.headers.get(&name) {
            request = request.header(name, value);
        }
    }
    let request = request.body(kube::client::Body::from(body)).map_err(|e| Status::bad_request(e.to_string()))?;
    let deadline = match reads {
        true if path == READY => READY_DEADLINE,
        true => READ_DEADLINE,
        false => WRITE_DEADLINE,
    };
    let name = &server.client.server;
    let client = server.client.kube();
    let answer = tokio::select! {
        answer = tokio::time::timeout(deadline, client.send(request)) => answer,
        silent = server.client.falls_silent() => return Err(Status::service_unavailable(silent.to_string(), 1)),
        () = server.left.cancelled(), if reads => {
            return Err(Status::service_unavailable(format!("{name} is no longer available"), 1));
        }
    };
    let answer = answer
        .map_err(|_| Status::service_unavailable(format!("{name} did not respond within {} s", deadline.as_secs()), 1))?
        .map_err(|e| Status::service_unavailable(format!("cannot reach {name}: {}", root_cause(&e)), 1))?;
    let (head, body) = answer.into_parts();
    let pieces = http_body_util::BodyExt::into_data_stream(body);
    let mut response = Response::new(until_left(pieces, server.left.clone()));
    *response.status_mut() = head.status;
    for name in ANSWERED {
        for value in head.headers.get_all(&name) {
            response.headers_mut().append(name.clone(), value.clone());
        }
    }
    Ok(response)
}

/// Fails a response body on failover. A truncated response must not look complete, because a user could edit and save
/// it.
fn until_left<E>(pieces: impl Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static, left: CancellationToken) -> Body
where
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    Body::from_stream(futures::stream::unfold(Some((pieces, left)), |state| async move {
        let (mut pieces, left) = state?;
        let piece = tokio::select! {
            piece = pieces.next() => piece?.map_err(io::Error::other),
            () = left.cancelled() => Err(io::Error::other("the server is no longer available")),
        };
        let rest = piece.is_ok().then_some((pieces, left));
        Some((piece, rest))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_truncated_response_is_not_forwarded_as_complete() {
        let pieces = futures::stream::iter(["a", "bc"].map(|piece| Ok::<_, io::Error>(Bytes::from(piece))));
        let whole = until_left(pieces, CancellationToken::new());
        assert_eq!(axum::body::to_bytes(whole, 10).await.expect("whole"), "abc");
        let left = CancellationToken::new();
        left.cancel();
        let endless = futures::stream::pending::<Result<Bytes, io::Error>>();
        assert!(axum::body::to_bytes(until_left(endless, left), 10).await.is_err());
    }

    #[test]
    fn a_server_is_marked_lost_only_for_its_own_503_responses() {
        let is_lost = |path: &str, code: StatusCode| {
            let (head, ()) = axum::http::Request::get(path).body(()).expect("a request").into_parts();
            let mut answer = Response::new(Body::empty());
            *answer.status_mut() = code;
            lost(&head, &Ok(answer))
        };
        for path in ["/readyz", "/api/v1/pods?limit=1"] {
            assert!(is_lost(path, StatusCode::SERVICE_UNAVAILABLE) && !is_lost(path, StatusCode::NOT_FOUND), "{path}");
        }
        for path in ["/api/v1/namespaces/a/services/web:80/proxy/", "/apis/custom.metrics.k8s.io/v1beta1"] {
            assert!(!is_lost(path, StatusCode::SERVICE_UNAVAILABLE), "{path}");
        }
    }
}
