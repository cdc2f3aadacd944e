use super::*;
use hyper_util::rt::TokioIo;
use phalanx_runtime::sim::SimRuntime;
use phalanx_runtime::{ContainerSpec, Runtime};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn any_container() -> Arc<dyn Container> {
    let spec = json!({"id": "x", "namespace": "d", "pod": "p", "pod_uid": "u", "container": "c", "attempt": 0,
        "command": [], "args": [], "env": [], "working_dir": null, "dir": "/nowhere", "log_path": "/nowhere/log",
        "image": "", "pod_ip": null, "port": null});
    SimRuntime::default().start(serde_json::from_value::<ContainerSpec>(spec).unwrap()).await.unwrap()
}

fn action(probe: serde_json::Value) -> ProbeAction {
    let container: ContainerV1 =
        serde_json::from_value(json!({"name": "c", "ports": [{"name": "web", "containerPort": 8080}]})).unwrap();
    ProbeAction::of_probe(&serde_json::from_value(probe).unwrap(), &container, Some("127.1.0.9".parse().unwrap()))
}

#[test]
fn ports_and_hosts_are_resolved() {
    let http = |port: u16, path: &str| ProbeAction::Http {
        tls: false,
        host: "127.1.0.9".into(),
        port,
        path: path.into(),
        headers: vec![],
    };
    assert_eq!(action(json!({"httpGet": {"port": "web", "path": "healthz"}})), http(8080, "/healthz"));
    assert_eq!(action(json!({"httpGet": {"port": 9}})), http(9, "/"));
    assert_eq!(
        action(json!({"tcpSocket": {"port": "7", "host": "h"}})),
        ProbeAction::Tcp { host: "h".into(), port: 7 }
    );
    for wrong in [
        json!({"httpGet": {"port": "nope"}}),
        json!({"httpGet": {"port": 70000}}),
        json!({"tcpSocket": {"port": 0}}),
        json!({"grpc": {"port": 70000}}),
        json!({}),
    ] {
        assert!(matches!(action(wrong.clone()), ProbeAction::Impossible(_)), "{wrong}");
    }
}

#[test]
fn exec_probe_expands_container_env_variables() {
    let env = json!([{"name": "PORT", "value": "81"}, {"name": "KEY", "valueFrom": {"fieldRef": {"fieldPath": "a"}}}]);
    let container = serde_json::from_value(json!({"name": "c", "env": env})).unwrap();
    let words = json!({"exec": {"command": ["ask", "$(PORT)", "[$(KEY)]", "$(MISSING)", "$$(PORT)"]}});
    let expected = ["ask", "81", "[]", "$(MISSING)", "$(PORT)"].map(str::to_owned).to_vec();
    let probe = ProbeAction::of_probe(&serde_json::from_value(words.clone()).unwrap(), &container, None);
    assert_eq!(probe, ProbeAction::Exec { command: expected });
    let hook = ProbeAction::of_hook(&serde_json::from_value(words).unwrap(), &container, None);
    assert!(matches!(hook, ProbeAction::Exec { command } if command[1] == "$(PORT)"), "a hook has its shell for that");
    let hook =
        ProbeAction::of_hook(&serde_json::from_value(json!({"tcpSocket": {"port": 1}})).unwrap(), &container, None);
    assert!(matches!(hook, ProbeAction::Impossible(_)));
}

#[test]
fn silent_command_is_reported_by_exit_code() {
    let classified = |code: i32, output: &str| classify_exit(&ExecResult { code, output: output.into() });
    assert_eq!(classified(0, "fine"), Found::Success);
    assert_eq!(classified(1, "\n"), Found::Failure("command exited with code 1".into()));
    assert_eq!(classified(1, "sick\n"), Found::Failure("sick\n".into()));
}

#[tokio::test]
async fn probe_that_cannot_run_gives_no_verdict() {
    let (container, pods) = (any_container().await, PodReach::default());
    let nowhere = action(json!({"httpGet": {"port": "nope"}}));
    let found = nowhere.probe(&container, Duration::from_secs(30), &pods).await;
    assert_eq!(found, Found::Unknown("port \"nope\" not found".into()));
    assert_eq!(nowhere.run(&container, Duration::from_secs(30), &pods).await, Err("port \"nope\" not found".into()));
}

/// Uses up all descriptors, so it runs again in a process of its own.
#[tokio::test]
async fn fd_exhaustion_on_node_does_not_fail_the_probe() {
    if open_files::limit() != 64 {
        let script = "ulimit -n 64 && exec \"$0\" fd_exhaustion_on_node_does_not_fail_the_probe";
        let test = std::env::current_exe().unwrap();
        let output = std::process::Command::new("sh").args(["-c", script]).arg(test).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }
    let (container, pods) = (any_container().await, PodReach::default());
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (host, port) = ("127.0.0.1".to_owned(), server.local_addr().unwrap().port());
    let _all: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
    for probe in [
        ProbeAction::Http { tls: false, host: host.clone(), port, path: "/".into(), headers: vec![] },
        ProbeAction::Grpc { host: host.clone(), port, service: String::new() },
        ProbeAction::Tcp { host, port },
        ProbeAction::Tcp { host: "localhost".into(), port },
    ] {
        let found = probe.probe(&container, Duration::from_secs(30), &pods).await;
        assert!(matches!(&found, Found::Unknown(why) if why.contains("dial tcp")), "{probe:?}: {found:?}");
    }
}

#[tokio::test]
async fn an_http_probe_judges_by_the_status_and_sends_its_headers() {
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let serving = tokio::spawn(async move {
        let mut requests = Vec::new();
        let elsewhere = "302 Found\r\nlocation: https://login.example/\r\ncontent-length: 2\r\n\r\nhi";
        let here = "307 Temporary Redirect\r\nlocation: up?a=b\r\n\r\n";
        let broken = "200 OK\r\ncontent-length: 9\r\n\r\nhi";
        let answers =
            ["200 OK\r\n\r\n", elsewhere, here, "204 No Content\r\n\r\n", "503 Busy\r\n\r\n", "500 No\r\n\r\n"];
        for answer in answers.into_iter().chain([broken; TRIES_MAX]).chain([""]) {
            let (mut stream, _) = server.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let count = stream.read(&mut request).await.unwrap();
            requests.push(String::from_utf8_lossy(&request[..count]).to_lowercase());
            if !answer.is_empty() {
                stream.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.unwrap();
            } else {
                let _ = stream.read(&mut request).await;
            }
        }
        requests
    });
    let probe = ProbeAction::Http {
        tls: false,
        host: "127.0.0.1".into(),
        port,
        path: "/sub/x".into(),
        headers: vec![("Host".into(), "me".into()), ("X-A".into(), "b".into())],
    };
    let container = any_container().await;
    let pods = PodReach::default();
    let run = |ms| probe.probe(&container, Duration::from_millis(ms), &pods);
    assert_eq!(run(30_000).await, Found::Success);
    let warning = "Probe terminated redirects, Response body: hi".to_owned();
    assert_eq!(run(30_000).await, Found::Warning(warning));
    assert_eq!(run(30_000).await, Found::Success, "sent on");
    assert_eq!(run(30_000).await, Found::Failure("HTTP probe failed with statuscode: 503".into()));
    assert_eq!(probe.run(&container, Duration::from_secs(30), &pods).await, Ok(()), "a hook was called");
    let broken_off = run(30_000).await;
    assert!(matches!(&broken_off, Found::Unknown(_)), "{broken_off:?}");
    let late = run(200).await;
    assert!(matches!(&late, Found::Failure(why) if why.ends_with("context deadline exceeded")), "{late:?}");
    let requests = serving.await.unwrap();
    assert!(requests[0].starts_with("get /sub/x http/1.1\r\n"), "{}", requests[0]);
    assert!(requests[3].starts_with("get /sub/up?a=b http/1.1\r\nhost: me\r\n"), "{}", requests[3]);
    assert!(requests[0].contains("host: me\r\n") && requests[0].contains("x-a: b\r\n"), "{}", requests[0]);
    // Bind a port without listening. A closed port could be reused by another process.
    let held = tokio::net::TcpSocket::new_v4().unwrap();
    held.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = ProbeAction::Tcp { host: "127.0.0.1".into(), port: held.local_addr().unwrap().port() };
    let refused = nobody.probe(&container, Duration::from_secs(30), &pods).await;
    assert!(matches!(&refused, Found::Failure(why) if why.contains("connection refused")), "{refused:?}");
}

/// An expired X.509 v1 certificate, created for this test with `openssl x509 -req -signkey`.
const OLD_CERTIFICATE: &str = "MIIBAzCBqgIBATAKBggqhkjOPQQDAjAOMQwwCgYDVQQDDANvbGQwHhcNMjYxMjIwMDcyODI1WhcNMjYxMjIxMDcyODI1WjAO\
    MQwwCgYDVQQDDANvbGQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQ07KxI7+qEvWd8Wry/lWoqpdMmsnDOZoIDkcS6JYFnPjmytMjS79/K+59eVQEK\
    OVzIEOcRktMfuNGKt2nPORbdMAoGCCqGSM49BAMCA0gAMEUCIEp8axct91TBoY+daa3ujdUmEJbwjEaAmMQFf3r97GaIAiEAnIQxxHkL4ti6AwCwjgJh\
    cej10bKYPWdFhbSjYZbebjI=";
const ITS_KEY: &str = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg2elZWsrFGb8rGuJSX+MRlrZy3L7Wp+dOwa2jPwNBILShRANCAAQ07KxI\
    7+qEvWd8Wry/lWoqpdMmsnDOZoIDkcS6JYFnPjmytMjS79/K+59eVQEKOVzIEOcRktMfuNGKt2nPORbd";

fn old_certificate(protocols: &[&[u8]]) -> tokio_rustls::TlsAcceptor {
    let from = |text: &str| serde_json::from_value::<k8s_openapi::ByteString>(json!(text)).unwrap().0;
    let provider = phalanx_sys::tls::provider();
    let key = rustls_pki_types::PrivateKeyDer::Pkcs8(from(ITS_KEY).into());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let certified = rustls::sign::CertifiedKey::new(vec![from(OLD_CERTIFICATE).into()], key);
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let mut config = config.with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(certified)));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Arc::new(config).into()
}

fn https(port: u16) -> ProbeAction {
    let container: ContainerV1 = serde_json::from_value(json!({"name": "c"})).unwrap();
    let probe = serde_json::from_value(json!({"httpGet": {"port": port, "scheme": "HTTPS"}})).unwrap();
    ProbeAction::of_probe(&probe, &container, None)
}

#[tokio::test]
async fn https_probe_accepts_any_certificate() {
    let acceptor = old_certificate(&[]);
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let probe = https(server.local_addr().unwrap().port());
    let serving = tokio::spawn(async move {
        let mut stream = acceptor.accept(server.accept().await.unwrap().0).await.unwrap();
        let count = stream.read(&mut [0; 4096]).await.unwrap();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        stream.shutdown().await.unwrap();
        count
    });
    let found = probe.probe(&any_container().await, Duration::from_secs(30), &PodReach::default()).await;
    assert_eq!(found, Found::Success);
    assert!(serving.await.unwrap() > 0);
}

#[tokio::test]
async fn https_probe_negotiates_http2() {
    let acceptor = old_certificate(&[b"h2"]);
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let probe = https(server.local_addr().unwrap().port());
    let serving = tokio::spawn(async move {
        let stream = acceptor.accept(server.accept().await.unwrap().0).await.unwrap();
        let service = hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| async move {
            let status = if request.uri().path() == "/" { 200 } else { 404 };
            hyper::Response::builder().status(status).body(http_body_util::Empty::<bytes::Bytes>::new())
        });
        let connection = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
        let _ = connection.serve_connection(hyper_util::rt::TokioIo::new(stream), service).await;
    });
    let found = probe.probe(&any_container().await, Duration::from_secs(30), &PodReach::default()).await;
    assert_eq!(found, Found::Success);
    serving.abort();
}

#[tokio::test]
async fn hook_falls_back_to_http_if_server_has_no_tls() {
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hook = https(server.local_addr().unwrap().port());
    let serving = tokio::spawn(async move {
        let mut request = vec![0; 4096];
        for _ in ["TLS", "none"] {
            let (mut stream, _) = server.accept().await.unwrap();
            let _ = stream.read(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
        request
    });
    assert_eq!(hook.run(&any_container().await, Duration::from_secs(30), &PodReach::default()).await, Ok(()));
    assert!(serving.await.unwrap().starts_with(b"GET / HTTP/1.1"));
}

#[tokio::test]
async fn a_grpc_probe_asks_the_health_service() {
    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody, combinators::BoxBody};
    use hyper::body::{Frame, Incoming};

    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let serving = tokio::spawn(async move {
        for _ in 0..3 {
            let (stream, _) = server.accept().await.unwrap();
            let service = hyper::service::service_fn(|request: hyper::Request<Incoming>| async move {
                assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                let asked = request.into_body().collect().await?.to_bytes();
                let (status, code) = match asked.last() {
                    Some(b'a') => (1, "0"),
                    Some(b'b') => (2, "0"),
                    _ => (0, "12"),
                };
                let trailers = hyper::HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())]);
                let frames = [
                    Ok::<_, hyper::Error>(Frame::data(Bytes::from(vec![0, 0, 0, 0, 2, 8, status]))),
                    Ok(Frame::trailers(trailers)),
                ];
                let body = BoxBody::new(StreamBody::new(futures::stream::iter(frames)));
                Ok::<_, hyper::Error>(hyper::Response::new(body))
            });
            let executor = hyper_util::rt::TokioExecutor::new();
            let connection = hyper::server::conn::http2::Builder::new(executor);
            let _ = connection.serve_connection(TokioIo::new(stream), service).await;
        }
    });
    let container = any_container().await;
    let mut answers = Vec::new();
    for service in ["a", "b", "c"] {
        let probe = ProbeAction::Grpc { host: "127.0.0.1".into(), port, service: service.into() };
        answers.push(probe.probe(&container, Duration::from_secs(30), &PodReach::default()).await);
    }
    assert_eq!(answers[0], Found::Success);
    assert_eq!(answers[1], Found::Failure("service unhealthy (responded with \"NOT_SERVING\")".into()));
    let lacks = "does not implement the grpc health protocol";
    assert!(matches!(&answers[2], Found::Failure(why) if why.contains(lacks)), "{:?}", answers[2]);
    serving.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_hook_may_drain_for_a_week() {
    let week = Duration::from_secs(7 * 24 * 3_600);
    let container = any_container().await;
    let began = tokio::time::Instant::now();

    ProbeAction::Sleep(week).run(&container, crate::container::HOOK_MAX, &PodReach::default()).await.unwrap();
    assert!(began.elapsed() >= week);
}
