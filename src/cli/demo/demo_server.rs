//! `phalanx demo-server`: a small HTTP server for the demo, the benchmark and tutorials.
//!
//! `GET /` identifies the pod (as JSON for `/json` or a JSON `Accept` header), and `GET /healthz` returns 200. It uses
//! one thread and logs one line per request. On SIGTERM it finishes pending requests and exits. It reads `POD_NAME`,
//! `NODE_NAME` and `POD_IP`, which a manifest sets through the downward API.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::http::{Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use clap::Args;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::println;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Connections served at once; more wait to be accepted.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for receiving the request headers.
const HEAD_DEADLINE: Duration = Duration::from_secs(10);
/// During shutdown, how long a connected client may take to send its request.
const LATE_REQUEST: Duration = Duration::from_millis(500);
/// During shutdown, how long connections from the listen backlog are still accepted.
const LAST_ARRIVALS: Duration = Duration::from_millis(20);
/// How long the last requests may take after SIGTERM.
const LAST_REQUESTS: Duration = Duration::from_secs(5);

/// Arguments of `phalanx demo-server`.
#[derive(Args, Clone, Debug)]
pub struct DemoServerArgs {
    /// Address to listen on
    #[arg(long, env = "POD_IP", value_name = "ADDRESS", default_value = "127.0.0.1")]
    pub ip: IpAddr,

    /// Port to listen on; 0 picks a free port
    #[arg(long, env = "PORT", value_name = "PORT", default_value_t = 8080)]
    pub port: u16,

    /// Pod name to report in responses
    #[arg(long, env = "POD_NAME", value_name = "NAME", default_value = "")]
    pub pod: String,

    /// Node name to report in responses
    #[arg(long, env = "NODE_NAME", value_name = "NAME", default_value = "")]
    pub node: String,
}

struct Service {
    pod: String,
    node: String,
    started: Instant,
    requests: AtomicU64,
}

/// Serves until SIGTERM or SIGINT.
pub async fn run(args: DemoServerArgs) -> Result<(), CliError> {
    let address = SocketAddr::new(args.ip, args.port);
    let listener =
        TcpListener::bind(address).await.map_err(|e| CliError::new(format!("cannot listen on {address}: {e}")))?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    println(&format!("listening on http://{}", listener.local_addr()?))?;
    let stop = async {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM: bye",
            _ = interrupt.recv() => "SIGINT: bye",
        }
    };
    println(serve(listener, args, stop).await)
}

/// Serves until `stop` resolves, finishes pending requests, and returns its output.
async fn serve<T>(listener: TcpListener, args: DemoServerArgs, stop: impl Future<Output = T>) -> T {
    let service =
        Arc::new(Service { pod: args.pod, node: args.node, started: Instant::now(), requests: AtomicU64::new(0) });
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let stopping = watch::Sender::new(false);
    let begin = |stream: TcpStream, peer: SocketAddr, permit: Option<OwnedSemaphorePermit>| {
        let (service, mut stopping) = (service.clone(), stopping.subscribe());
        phalanx_sys::spawn(async move {
            let _permit = permit;
            let answer = service_fn(|request| {
                let response = service.answer(&request, peer);
                async move { Ok::<_, Infallible>(response) }
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_DEADLINE)
                .serve_connection(TokioIo::new(stream), answer);
            tokio::pin!(connection);
            // Ignore errors from clients that disconnect.
            tokio::select! {
                _ = &mut connection => return,
                _ = stopping.wait_for(|stopping| *stopping) => {}
            }
            // A client that has just connected may not have sent its request yet.
            if tokio::time::timeout(LATE_REQUEST, connection.as_mut()).await.is_err() {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
        });
    };
    tokio::pin!(stop);
    let word = loop {
        let accepted = async {
            let permit = permits.clone().acquire_owned().await.ok();
            (permit, listener.accept().await)
        };
        tokio::select! {
            (permit, accepted) = accepted => match accepted {
                Ok((stream, peer)) => begin(stream, peer, permit),
                // Probably out of file descriptors, which is temporary.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            },
            word = &mut stop => break word,
        }
    };
    // Also serve the connections in the backlog.
    let until = tokio::time::Instant::now() + LAST_ARRIVALS;
    while let Ok(permit) = permits.clone().try_acquire_owned()
        && let Ok(Ok((stream, peer))) = tokio::time::timeout_at(until, listener.accept()).await
    {
        begin(stream, peer, Some(permit));
    }
    drop(listener);
    stopping.send_replace(true);
    let all = u32::try_from(CONNECTIONS_MAX).unwrap_or(u32::MAX);
    let _ = tokio::time::timeout(LAST_REQUESTS, permits.acquire_many(all)).await;
    word
}

impl Service {
    fn answer(&self, request: &Request<Incoming>, peer: SocketAddr) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let accept = request.headers().get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
        let (status, media_type, body) = match (request.method(), path) {
            (&Method::GET | &Method::HEAD, "/healthz") => (StatusCode::OK, "text/plain", "ok\n".to_owned()),
            (&Method::GET | &Method::HEAD, "/" | "/json") => {
                let n = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
                if path == "/json" || accept.contains("application/json") {
                    let body = json!({"pod": self.pod, "node": self.node, "requests": n, "pid": std::process::id(),
                        "uptimeMs": u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)});
                    (StatusCode::OK, "application/json", format!("{body}\n"))
                } else {
                    let (pod, node) = (or_unnamed(&self.pod), or_unnamed(&self.node));
                    (
                        StatusCode::OK,
                        "text/plain; charset=utf-8",
                        format!("Hello from pod {pod} on node {node}: request {n}\n"),
                    )
                }
            }
            (&Method::GET | &Method::HEAD, _) => (StatusCode::NOT_FOUND, "text/plain", "not found\n".to_owned()),
            _ => (StatusCode::METHOD_NOT_ALLOWED, "text/plain", "only GET\n".to_owned()),
        };
        // Do not log probes: they arrive every second and would hide everything else.
        if path != "/healthz" {
            let _ = println(&format!("{peer} {} {path} {}", request.method(), status.as_u16()));
        }
        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(media_type));
        response
    }
}

fn or_unnamed(name: &str) -> &str {
    if name.is_empty() { "(unnamed)" } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(address).await.expect("connect");
        stream.write_all(request.as_bytes()).await.expect("write");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("read");
        answer
    }

    #[tokio::test]
    async fn responses_name_the_pod_and_count_requests() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let args = DemoServerArgs { ip: address.ip(), port: 0, pod: "web-1".into(), node: "n1".into() };
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let server = tokio::spawn(serve(listener, args, stopped));
        let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let text = ask(address, &get("/")).await;
        assert!(text.ends_with("Hello from pod web-1 on node n1: request 1\n"), "{text}");
        let json = ask(address, &get("/json")).await;
        assert!(json.contains("\"requests\":2") && json.contains(&format!("\"pid\":{}", std::process::id())), "{json}");
        assert!(ask(address, &get("/healthz")).await.starts_with("HTTP/1.1 200"));
        assert!(ask(address, &get("/nope")).await.starts_with("HTTP/1.1 404"));
        // A client that connected before the shutdown is served, even if its request is late.
        let mut last = tokio::net::TcpStream::connect(address).await.expect("connect");
        stop.send(()).expect("it runs");
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        last.write_all(get("/").as_bytes()).await.expect("write");
        let mut answer = String::new();
        last.read_to_string(&mut answer).await.expect("read");
        assert!(answer.contains("request 3"), "{answer}");
        server.await.expect("the task does not panic").expect("the server shuts down cleanly");
    }
}
