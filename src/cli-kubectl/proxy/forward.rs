//! The way of the console's requests to the API, with the rights of the caller's kubeconfig.
//!
//! When a server does not answer, or knows no leader, the next one is asked, and streams from the old one end: their readers resume at the new one.
//! So the console outlives the machines that are killed with it. Must never send a write twice.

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
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global};
use phalanx_sys::errors::root_cause;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::http::refusal;

/// Most that a request may carry: Kubernetes' own limit, and that of our gateway.
const REQUEST_BYTES_MAX: usize = 3 * 1024 * 1024;
/// A server that has not begun to answer what was only read is given up for another.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// The same for whether it serves at all. Pages ask that all the time, and so what else they wait for is asked elsewhere soon.
const READY_DEADLINE: Duration = Duration::from_secs(2);
const READY: &str = "/readyz";
/// The same for what changes something, which is never asked twice.
const WRITE_DEADLINE: Duration = Duration::from_secs(60);
/// What of an answer the pages need.
const ANSWERED: [HeaderName; 3] = [header::CONTENT_TYPE, header::RETRY_AFTER, header::WARNING];

/// The server that is asked now.
#[derive(Clone)]
pub struct Server {
    pub client: ApiClient,
    /// Ends its streams.
    pub left: CancellationToken,
    /// How many there were before.
    number: u64,
}

/// The way to the cluster.
pub struct Way {
    global: Global,
    server: Mutex<Server>,
}

impl Way {
    /// # Errors
    /// When no server can be reached, or the kubeconfig is none.
    pub async fn open(global: &Global) -> Result<Self, CliError> {
        let client = ApiClient::connect(global).await?;
        let server = Server { client, left: CancellationToken::new(), number: 0 };
        Ok(Self { global: global.clone(), server: Mutex::new(server) })
    }

    /// The server that is asked now.
    pub async fn now(&self) -> Server {
        self.server.lock().await.clone()
    }

    /// Asks the API, and passes on what it says.
    pub async fn carry(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let Ok(body) = axum::body::to_bytes(body, REQUEST_BYTES_MAX).await else {
            return refusal(&Status::request_entity_too_large(REQUEST_BYTES_MAX));
        };
        let reads = head.method == Method::GET;
        let server = self.now().await;
        let answer = ask(&server, &head, body.clone(), reads).await;
        if !lost(&head, &answer) {
            return answer.unwrap_or_else(|why| refusal(&why));
        }
        match self.another(&server).await {
            Ok(next) if reads => ask(&next, &head, body, reads).await.unwrap_or_else(|why| refusal(&why)),
            Ok(_) => answer.unwrap_or_else(|why| refusal(&why)),
            Err(error) => refusal(&Status::service_unavailable(error.to_string(), 1)),
        }
    }

    /// The server that takes over from one that does not serve. Whoever asks meanwhile waits for it.
    ///
    /// # Errors
    /// When none does.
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

/// Whether an answer says that its server does not serve. Behind a proxied path, and in the API groups of others, others speak for themselves.
fn lost(head: &Parts, answer: &Result<Response, Status>) -> bool {
    let path = head.uri.path();
    let is_its_own = path == READY || (path.starts_with("/api/") && !path.contains("/proxy"));
    match answer {
        Err(_) => true,
        Ok(answer) => answer.status() == StatusCode::SERVICE_UNAVAILABLE && is_its_own,
    }
}

async fn ask(server: &Server, head: &Parts, body: Bytes, reads: bool) -> Result<Response, Status> {
    // Never the authority of the request: where it goes is the kubeconfig's to say.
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
            return Err(Status::service_unavailable(format!("{name} does not serve any more"), 1));
        }
    };
    let answer = answer
        .map_err(|_| Status::service_unavailable(format!("{name} said nothing for {} s", deadline.as_secs()), 1))?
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

/// A body that ends with its server. Half an answer must not pass for a whole one: somebody could edit and save it.
fn until_left<E>(pieces: impl Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static, left: CancellationToken) -> Body
where
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    Body::from_stream(futures::stream::unfold(Some((pieces, left)), |state| async move {
        let (mut pieces, left) = state?;
        let piece = tokio::select! {
            piece = pieces.next() => piece?.map_err(io::Error::other),
            () = left.cancelled() => Err(io::Error::other("its server does not serve any more")),
        };
        let rest = piece.is_ok().then_some((pieces, left));
        Some((piece, rest))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_that_breaks_off_is_no_whole_one() {
        let pieces = futures::stream::iter(["a", "bc"].map(|piece| Ok::<_, io::Error>(Bytes::from(piece))));
        let whole = until_left(pieces, CancellationToken::new());
        assert_eq!(axum::body::to_bytes(whole, 10).await.expect("whole"), "abc");
        let left = CancellationToken::new();
        left.cancel();
        let endless = futures::stream::pending::<Result<Bytes, io::Error>>();
        assert!(axum::body::to_bytes(until_left(endless, left), 10).await.is_err());
    }

    #[test]
    fn a_server_is_given_up_for_what_it_says_of_itself_alone() {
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
