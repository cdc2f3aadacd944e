//! The proxy on loopback, between real connections.
mod annotations;
mod bodies;
mod client_certificates;
mod connections;
mod crowds;
mod failures;
mod guards;
mod late_certificates;
mod memory;
mod owners;
mod protections;
mod secrecy;

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Empty, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use phalanx_api::ingress::CONTROLLER;
use phalanx_network::catalog::testing::{applied, removed, service};
use phalanx_network::objects::Change;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::buffers::HEADER_BYTES_MAX;
use crate::*;

const STREAMING: (&str, &str) = ("proxy-request-buffering", "off");

/// A fake pod. It returns its name and the request's details, and echoes the body as it arrives.
struct Pod {
    at: SocketAddr,
    asked: Arc<AtomicUsize>,
    /// Set once the pod must get no more requests.
    withdrawn: Arc<AtomicBool>,
    _serving: tokio_util::task::AbortOnDropHandle<()>,
}

impl Pod {
    async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let at = listener.local_addr().expect("an address");
        let (asked, withdrawn) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, refuse) = (asked.clone(), withdrawn.clone());
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (count, refuse) = (count.clone(), refuse.clone());
                let answer = service_fn(move |request: Request<Incoming>| {
                    count.fetch_add(1, Ordering::SeqCst);
                    let late = refuse.load(Ordering::SeqCst);
                    async move { Ok::<_, Infallible>(answer(name, late, request)) }
                });
                tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
            }
        });
        Self { at, asked, withdrawn, _serving: tokio_util::task::AbortOnDropHandle::new(serving) }
    }
}

fn answer(name: &str, late: bool, request: Request<Incoming>) -> Response<Either<Incoming, Full<Bytes>>> {
    if request.uri().path() == "/echo" {
        return Response::new(Either::Left(request.into_body()));
    }
    let header = |name: &str| request.headers().get(name).and_then(|of| of.to_str().ok()).unwrap_or("-").to_owned();
    let text = format!("{name} {} {} {}", request.uri(), header("x-forwarded-proto"), header("x-forwarded-for"));
    Response::builder().status(if late { 500 } else { 200 }).body(Either::Right(Full::new(text.into()))).expect("whole")
}

struct Scene {
    proxy: IngressProxy,
    catalog: Catalog,
    http: SocketAddr,
    https: SocketAddr,
}

impl Scene {
    fn new(changes: Vec<Change>) -> Self {
        Self::with_disk_reserve(changes, 0)
    }

    fn with_disk_reserve(changes: Vec<Change>, reserve_bytes: u64) -> Self {
        let proxy = IngressProxy::new("n1", Handle::current(), PodReach::default());
        proxy.spool_to(Spool::new(tempfile::tempfile().expect("a file"), reserve_bytes).expect("a disk"));
        let open = |scheme| proxy.open(scheme, Ipv4Addr::LOCALHOST.into(), 0).expect("a port");
        let (http, https) = (open(Scheme::Http), open(Scheme::Https));
        let mut scene = Self { proxy, catalog: Catalog::default(), http, https };
        let class = json!({"metadata": {"name": "phalanx"}, "spec": {"controller": CONTROLLER}});
        // No request is in flight yet.
        drop(scene.change([vec![applied("IngressClass", class)], changes].concat()));
        scene
    }

    fn change(&mut self, changes: Vec<Change>) -> Update {
        let touched = self.catalog.apply(changes);
        self.proxy.update(&self.catalog, &touched)
    }

    async fn connect(&self) -> BufReader<TcpStream> {
        BufReader::new(TcpStream::connect(self.http).await.expect("it accepts"))
    }

    /// Gives the Secret `shop/a` a new certificate for `a.example`, and connects with TLS.
    async fn connect_securely(&self, visitor: u8) -> BufReader<tokio_rustls::client::TlsStream<TcpStream>> {
        let made = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        let key = certified(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes()).unwrap();
        self.proxy.set_certificate(("shop".to_owned(), "a".to_owned()), Some(key));

        let stream = connect_from(visitor, self.https).await;
        BufReader::new(trusting(&made.cert).connect("a.example".try_into().unwrap(), stream).await.unwrap())
    }

    async fn get(&self, host: &str, path: &str) -> (String, String) {
        get(self.http, host, path).await
    }
}

async fn connect_from(visitor: u8, to: SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 1, visitor], 0).into()).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.connect(to).await.unwrap()
}

fn trusting(certificate: &rcgen::Certificate) -> tokio_rustls::TlsConnector {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();

    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(phalanx_sys::tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    Arc::new(builder.with_no_client_auth()).into()
}

/// Status line and body.
async fn get(at: SocketAddr, host: &str, path: &str) -> (String, String) {
    let (head, body) = ask(at, host, path).await;
    (head.lines().next().expect("a status").to_owned(), body)
}

/// Status line and redirect location.
async fn sent(at: SocketAddr, host: &str, path: &str) -> (String, String) {
    let (head, _) = ask(at, host, path).await;
    let to = head.lines().find_map(|line| line.strip_prefix("location: ")).unwrap_or("-");
    (head.lines().next().expect("a status").to_owned(), to.to_owned())
}

/// Head and body.
async fn ask(at: SocketAddr, host: &str, path: &str) -> (String, String) {
    send(at, &format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")).await
}

/// Head and body of the only response on a new connection.
async fn send(at: SocketAddr, request: &str) -> (String, String) {
    let mut stream = TcpStream::connect(at).await.expect("it accepts");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    (head.to_owned(), body.to_owned())
}

/// A service of one port with these endpoints, and its slices: one for each, since ports differ on loopback.
fn web(name: &str, endpoints: &[SocketAddr]) -> Vec<Change> {
    let mut all = vec![service(name, json!({"ports": [{"port": 80, "name": "http"}]}))];
    for n in 0..endpoints.len().max(2) {
        let slice = format!("{name}-{n}");
        let Some(at) = endpoints.get(n) else {
            all.push(removed("EndpointSlice", &slice));
            continue;
        };
        let labels = json!({"kubernetes.io/service-name": name});
        all.push(applied(
            "EndpointSlice",
            json!({"metadata": {"name": slice, "namespace": "shop", "labels": labels}, "addressType": "IPv4",
                   "endpoints": [{"addresses": [at.ip().to_string()], "conditions": {"ready": true}}],
                   "ports": [{"name": "http", "port": at.port(), "protocol": "TCP"}]}),
        ));
    }
    all
}

fn ingress(rules: &[(&str, &str, &str)], tls: Value) -> Change {
    annotated(&[], rules, tls)
}

/// An Ingress with ingress-nginx annotations.
fn annotated(asks: &[(&str, &str)], rules: &[(&str, &str, &str)], tls: Value) -> Change {
    let name = |(name, value): &(&str, &str)| (format!("nginx.ingress.kubernetes.io/{name}"), Value::from(*value));
    let annotations: serde_json::Map<String, Value> = asks.iter().map(name).collect();
    let rule = |(host, path, name): &(&str, &str, &str)| {
        let backend = json!({"service": {"name": name, "port": {"name": "http"}}});
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}})
    };
    let rules: Vec<Value> = rules.iter().map(rule).collect();
    let spec = json!({"ingressClassName": "phalanx", "rules": rules, "tls": tls});
    let meta = json!({"name": "i", "namespace": "shop", "annotations": annotations});
    applied("Ingress", json!({"metadata": meta, "spec": spec}))
}

#[tokio::test]
async fn requests_reach_their_pods_or_get_an_explanatory_error() {
    let (web_pod, api_pod) = (Pod::start("web").await, Pod::start("api").await);
    let rules = [
        ("a.example", "/", "web"),
        ("a.example", "/api", "api"),
        ("b.example", "/x", "none"),
        ("c.example", "/", "dead"),
    ];
    let mut changes = [web("web", &[web_pod.at]), web("api", &[api_pod.at])].concat();
    // A port that was just released has no listener.
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port").local_addr().expect("an address");
    changes.extend(web("dead", &[free]));
    changes.push(ingress(&rules, json!([])));
    let scene = Scene::new(changes);
    assert_eq!(scene.get("a.example", "/b?c=d").await, ("HTTP/1.1 200 OK".into(), "web /b?c=d http 127.0.0.1".into()));
    assert_eq!(scene.get("A.example:80", "/api/v1").await.1, "api /api/v1 http 127.0.0.1");
    for (host, path, status, why) in [
        ("z.example", "/", "404", "no Ingress has a rule for the host \"z.example\""),
        ("b.example", "/", "404", "no Ingress has a rule for the path / of b.example"),
        ("b.example", "/x", "503", "there is no service shop/none"),
        ("c.example", "/", "502", "no pod accepted the request; the last refuses"),
        ("a.example", "/api/../x", "400", "the path contains dot segments"),
    ] {
        let (line, body) = scene.get(host, path).await;
        assert!(line.contains(status) && body.contains(why), "{host}{path}: {line}, {body}");
    }
}

#[tokio::test]
async fn certificate_is_selected_by_name_over_http_1_and_2() {
    let pod = Pod::start("web").await;
    let tls = json!([{"hosts": ["a.example"], "secretName": "a"}, {"hosts": ["*.b.example"], "secretName": "b"}]);
    let rules = [("a.example", "/", "web"), ("x.b.example", "/", "web")];
    let scene = Scene::new([web("web", &[pod.at]), vec![ingress(&rules, tls)]].concat());
    let needs = scene.proxy.needs().borrow().clone();
    assert!(needs.open && needs.secrets.len() == 2);
    let mut roots = rustls::RootCertStore::empty();
    for (secret, name) in [("a", "a.example"), ("b", "*.b.example")] {
        let made = rcgen::generate_simple_self_signed(vec![name.to_owned()]).expect("made");
        let key = certified(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes()).expect("whole");
        scene.proxy.set_certificate(("shop".to_owned(), secret.to_owned()), Some(key));
        roots.add(made.cert.der().clone()).expect("trusted");
    }
    let provider = Arc::new(phalanx_sys::tls::provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = builder.expect("versions").with_root_certificates(roots).with_no_client_auth();
    for (name, protocol) in [("a.example", "h2"), ("x.b.example", "http/1.1")] {
        let mut config = config.clone();
        config.alpn_protocols = vec![protocol.into()];
        let stream = TcpStream::connect(scene.https).await.expect("it accepts");
        let server = rustls_pki_types::ServerName::try_from(name).expect("a name");
        // Only with the certificate of this very name.
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(server, stream).await.expect("trusted");
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
        let request = Request::builder().uri(format!("https://{name}/x")).header("host", name);
        let request = request.body(Empty::<Bytes>::new()).expect("whole");
        let answer = if protocol == "h2" {
            let (mut sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.expect("h2");
            tokio::spawn(connection);
            sender.send_request(request).await
        } else {
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.expect("http/1.1");
            tokio::spawn(connection);
            sender.send_request(request).await
        };
        let body = answer.expect("an answer").into_body().collect().await.expect("whole").to_bytes();
        assert!(body.ends_with(b" https 127.0.0.1"), "{body:?}");
    }
}

#[tokio::test]
async fn clients_are_redirected_to_https_once_a_certificate_exists() {
    let pod = Pod::start("web").await;
    let (rules, tls) = ([("a.example", "/", "web")], json!([{"hosts": ["a.example"], "secretName": "a"}]));
    let rules = annotated(&[("ssl-redirect", "true")], &rules, tls);
    let mut scene = Scene::new([web("web", &[pod.at]), vec![rules]].concat());
    assert_eq!(scene.get("a.example", "/").await.0, "HTTP/1.1 200 OK");
    let made = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).expect("made");
    let key = certified(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes()).expect("whole");
    scene.proxy.set_certificate(("shop".to_owned(), "a".to_owned()), Some(key));
    let moved = "HTTP/1.1 308 Permanent Redirect";
    let host = format!("a.example:{}", scene.http.port());
    let there = format!("https://a.example:{}/x/?y=z", scene.https.port());
    assert_eq!(sent(scene.http, &host, "/x/?y=z").await, (moved.to_owned(), there));
    // ACME challenges are not redirected.
    assert_eq!(scene.get(&host, "/.well-known/acme-challenge/x").await.0, "HTTP/1.1 200 OK");

    let rules = [("a.example", "/", "web")];
    scene.change(vec![annotated(&[("whitelist-source-range", "192.0.2.0/24")], &rules, json!([]))]).settled().await;
    let (status, why) = scene.get("a.example", "/").await;
    assert!(status.contains("403") && why.contains("does not allow the client 127.0.0.1"), "{status}: {why}");
    assert_eq!(pod.asked.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn tls_backend_receives_the_rewritten_path() {
    let made = rcgen::generate_simple_self_signed(vec!["nobody.example".to_owned()]).expect("made");
    let key = certified(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes()).expect("whole");
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(phalanx_sys::tls::provider()));
    let config = config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
    let config = config.with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(key)));
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let at = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = acceptor.accept(stream).await.expect("a handshake");
            let answer = service_fn(|request: Request<Incoming>| async move {
                Ok::<_, Infallible>(answer("closed", false, request))
            });
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
        }
    });
    let asks = [("backend-protocol", "HTTPS"), ("rewrite-target", "/$2")];
    let rules = annotated(&asks, &[("a.example", "/api(/|$)(.*)", "web")], json!([]));
    let scene = Scene::new([web("web", &[at]), vec![rules]].concat());
    assert_eq!(scene.get("a.example", "/api/v1?c=d").await.1, "closed /v1?c=d http 127.0.0.1");
    assert_eq!(scene.get("a.example", "/api").await.1, "closed / http 127.0.0.1");
}

#[tokio::test]
async fn body_over_the_ingress_limit_is_rejected() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let at = listener.local_addr().expect("an address");
    // The pod responds only after the whole body.
    let pod = tokio::spawn(async move {
        let mut heard = Vec::new();
        let _ = listener.accept().await.expect("a connection").0.read_to_end(&mut heard).await;
        String::from_utf8(heard).expect("text")
    });
    let rules = annotated(&[("proxy-body-size", "4"), STREAMING], &[("a.example", "/", "web")], json!([]));
    let scene = Scene::new([web("web", &[at]), vec![rules]].concat());
    for sent in ["content-length: 5\r\n\r\nwhole", "transfer-encoding: chunked\r\n\r\n3\r\none\r\n3\r\ntwo\r\n"] {
        let mut stream = scene.connect().await;
        let request = format!("POST / HTTP/1.1\r\nhost: a.example\r\n{sent}");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut line = String::new();
        stream.read_line(&mut line).await.expect("an answer");
        assert!(line.contains("413"), "{line}");
    }
    let heard = pod.await.expect("it does not panic");
    assert!(!heard.contains("whole") && !heard.contains("two"), "{heard}");
}

/// A fake gRPC pod. It speaks HTTP/2 from the start, echoes the body, and puts the request's details in trailers.
async fn grpc_pod() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let at = listener.local_addr().expect("an address");
    let answer = service_fn(|request: Request<Incoming>| async move {
        let te = request.headers().get("te").and_then(|te| te.to_str().ok()).unwrap_or("-");
        let asked = format!("{:?} {} {te}", request.version(), request.uri());
        let body = request.into_body().with_trailers(async move {
            let mut trailers = hyper::HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            trailers.insert("grpc-message", asked.parse().expect("a value"));
            Some(Ok(trailers))
        });
        Ok::<_, Infallible>(Response::new(body))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), answer));
        }
    });
    at
}

#[tokio::test]
async fn grpc_calls_stream_both_ways_and_end_with_trailers() {
    let ports = json!([{"port": 80, "name": "http", "appProtocol": "kubernetes.io/h2c"}]);
    let mut changes = web("web", &[grpc_pod().await]);
    changes.extend([service("web", json!({"ports": ports})), ingress(&[("a.example", "/", "web")], json!([]))]);
    let mut scene = Scene::new(changes);
    let stream = TokioIo::new(TcpStream::connect(scene.http).await.expect("it accepts"));
    let client = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await;
    let (sender, connection) = client.expect("HTTP/2");
    tokio::spawn(connection);
    let call = |n: usize| {
        let mut sender = sender.clone();
        async move {
            let (mut tell, heard) = futures::channel::mpsc::channel(1);
            let request = Request::post("http://a.example/shop.Cart/Add").header("te", "trailers");
            let body = http_body_util::StreamBody::new(heard);
            let mut answer = sender.send_request(request.body(body).expect("whole")).await.expect("an answer");
            for word in ["one", "two"] {
                let frame = hyper::body::Frame::data(Bytes::from(format!("{word} {n}")));
                futures::SinkExt::send(&mut tell, Ok::<_, Infallible>(frame)).await.expect("sent");
                // The echo arrives before more is sent.
                let said = answer.body_mut().frame().await.expect("an answer").expect("whole");
                assert_eq!(said.into_data().expect("data"), format!("{word} {n}"));
            }
            drop(tell);
            answer.into_body().collect().await.expect("whole").trailers().cloned().expect("trailers")
        }
    };
    // More requests than one connection to a pod carries.
    for trailers in futures::future::join_all((0..100).map(call)).await {
        assert_eq!(trailers["grpc-status"], "0");
        assert_eq!(trailers["grpc-message"], "HTTP/2.0 http://a.example/shop.Cart/Add trailers");
    }
    // Without `appProtocol` the proxy uses HTTP/1.1, which this pod does not speak.
    scene.change(vec![service("web", json!({"ports": [{"port": 80, "name": "http"}]}))]).settled().await;
    assert!(scene.get("a.example", "/").await.0.contains("502"));
}

#[tokio::test]
async fn client_over_connection_limit_is_rejected_until_one_closes() {
    let pod = Pod::start("web").await;
    let scene = Scene::new([web("web", &[pod.at]), vec![ingress(&[("a.example", "/", "web")], json!([]))]].concat());
    let places = &scene.proxy.shared.places;
    let mut taken = places.fill(Ipv4Addr::LOCALHOST.into());
    let mut stream = scene.connect().await;
    assert_eq!(stream.read(&mut [0; 1]).await.unwrap_or(0), 0, "it is hung up on");
    taken.pop();
    assert_eq!(scene.get("a.example", "/").await.0, "HTTP/1.1 200 OK");
    assert!(!places.fill(Ipv4Addr::new(192, 0, 2, 1).into()).is_empty(), "others have places of their own");
}

#[tokio::test]
async fn oversized_headers_are_rejected_in_http_1_and_2() {
    let pod = Pod::start("web").await;
    let scene = Scene::new([web("web", &[pod.at]), vec![ingress(&[("a.example", "/", "web")], json!([]))]].concat());
    let many = "x: y\r\n".repeat(200);
    let long = format!("x: {}\r\n", "y".repeat(HEADER_BYTES_MAX));
    for fields in [many, long.clone()] {
        let mut stream = scene.connect().await;
        let request = format!("GET / HTTP/1.1\r\nhost: a.example\r\n{fields}\r\n");
        // The answer may come before all is sent.
        let _ = stream.write_all(request.as_bytes()).await;
        let mut line = String::new();
        stream.read_line(&mut line).await.expect("an answer");
        assert!(line.contains("431"), "{line}");
    }
    let stream = TokioIo::new(TcpStream::connect(scene.http).await.expect("it accepts"));
    let client = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await;
    let (mut sender, connection) = client.expect("HTTP/2");
    tokio::spawn(connection);
    let request = Request::get("http://a.example/").header("x", "y".repeat(HEADER_BYTES_MAX));
    let answer = sender.send_request(request.body(Empty::<Bytes>::new()).expect("whole")).await;
    assert!(answer.as_ref().map_or(true, |answer| answer.status() == 431), "{answer:?}");
    assert_eq!(pod.asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn bodies_are_streamed_in_both_directions() {
    let pod = Pod::start("web").await;
    let scene = Scene::new(
        [web("web", &[pod.at]), vec![annotated(&[STREAMING], &[("a.example", "/", "web")], json!([]))]].concat(),
    );
    let mut stream = scene.connect().await;
    let head = "POST /echo HTTP/1.1\r\nhost: a.example\r\ntransfer-encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await.expect("sent");
    for (n, word) in ["one", "two", "six"].into_iter().enumerate() {
        stream.write_all(format!("3\r\n{word}\r\n").as_bytes()).await.expect("sent");
        // The echo arrives before more is sent.
        let mut line = String::new();
        while line != format!("{word}\r\n") {
            line.clear();
            assert!(stream.read_line(&mut line).await.expect("an answer") > 0, "the answer ended at {n}");
        }
    }
}

#[tokio::test]
async fn a_websocket_outlives_its_ingress_and_its_endpoint() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    let at = listener.local_addr().expect("an address");
    let pod = tokio::spawn(async move {
        let mut stream = BufReader::new(listener.accept().await.expect("a connection").0);
        let head = read_head(&mut stream).await;
        let said = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: x\r\n\r\nhi";
        stream.write_all(said.as_bytes()).await.expect("sent");
        let mut word = [0; 4];
        stream.read_exact(&mut word).await.expect("a word");
        stream.write_all(&word).await.expect("sent");
        head
    });
    let mut scene = Scene::new([web("web", &[at]), vec![ingress(&[("a.example", "/", "web")], json!([]))]].concat());
    let mut stream = scene.connect().await;
    let head = "GET /ws HTTP/1.1\r\nhost: a.example\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-key: k\r\n\r\n";
    stream.write_all(head.as_bytes()).await.expect("sent");
    let answer = read_head(&mut stream).await;
    assert!(answer.starts_with("http/1.1 101") && answer.contains("sec-websocket-accept: x"), "{answer}");
    let mut word = [0; 2];
    stream.read_exact(&mut word).await.expect("a word");
    assert_eq!(&word, b"hi");
    scene.change([web("web", &[]), vec![removed("Ingress", "i")]].concat()).settled().await;
    scene.proxy.close();
    assert!(!scene.proxy.needs().borrow().open);
    stream.write_all(b"ping").await.expect("sent");
    let mut word = [0; 4];
    stream.read_exact(&mut word).await.expect("the connection lives");
    assert_eq!(&word, b"ping");
    let head = pod.await.expect("it does not panic");
    assert!(head.contains("upgrade: websocket") && head.contains("sec-websocket-key: k"), "{head}");
}

/// Reads up to the empty line, in lower case.
async fn read_head(stream: &mut (impl tokio::io::AsyncBufRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.expect("a head") > 0, "no head: {head}");
    }
    head.to_ascii_lowercase()
}

#[tokio::test]
async fn no_request_fails_while_endpoints_come_and_go() {
    let pods = [Pod::start("one").await, Pod::start("two").await];
    let mut scene =
        Scene::new([web("web", &[pods[0].at]), vec![ingress(&[("a.example", "/", "web")], json!([]))]].concat());
    let (at, stop) = (scene.http, Arc::new(AtomicBool::new(false)));
    let clients: Vec<_> = (0..4)
        .map(|_| {
            let stop = stop.clone();
            tokio::spawn(async move {
                let stream = TokioIo::new(TcpStream::connect(at).await.expect("it accepts"));
                let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.expect("HTTP");
                tokio::spawn(connection);
                let mut answered = 0;
                // One connection for all: a reload closes none.
                while !stop.load(Ordering::SeqCst) {
                    sender.ready().await.expect("the connection lives");
                    let request = Request::builder().uri("/").header("host", "a.example").body(Empty::<Bytes>::new());
                    let answer = sender.send_request(request.expect("whole")).await.expect("an answer");
                    let status = answer.status();
                    let body = answer.into_body().collect().await.expect("whole").to_bytes();
                    assert_eq!(status, 200, "{body:?}");
                    answered += 1;
                }
                answered
            })
        })
        .collect();
    for round in 0..40 {
        let (old, new) = (&pods[round % 2], &pods[(round + 1) % 2]);
        new.withdrawn.store(false, Ordering::SeqCst);
        let before = new.asked.load(Ordering::SeqCst);
        scene
            .change(
                [
                    web("web", &[new.at]),
                    vec![ingress(&[("a.example", "/", "web")], json!([{"secretName": round.to_string()}]))],
                ]
                .concat(),
            )
            .settled()
            .await;
        assert!(scene.get("a.example", "/").await.1.starts_with(if round % 2 == 0 { "two" } else { "one" }));
        // Requests already sent to the old pod arrive before this one.
        get(old.at, "a.example", "/").await;
        old.withdrawn.store(true, Ordering::SeqCst);
        while new.asked.load(Ordering::SeqCst) < before + 20 {
            tokio::task::yield_now().await;
            assert!(clients.iter().all(|client| !client.is_finished()), "a client has failed");
        }
    }
    stop.store(true, Ordering::SeqCst);
    for client in clients {
        assert!(client.await.expect("no request failed") > 0);
    }
}

#[tokio::test]
async fn dead_endpoint_is_skipped_and_no_post_is_sent_twice() {
    let pod = Pod::start("alive").await;
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port").local_addr().expect("an address");
    let rules = ingress(&[("a.example", "/", "web")], json!([]));
    let mut scene = Scene::new([web("web", &[free, pod.at]), vec![rules]].concat());
    for _ in 0..4 {
        assert_eq!(scene.get("a.example", "/").await.0, "HTTP/1.1 200 OK");
    }
    // A pod that receives the request and disconnects may have executed it.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
    scene.change(web("web", &[listener.local_addr().expect("an address"), pod.at])).settled().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            read_head(&mut BufReader::new(stream)).await;
        }
    });
    let before = pod.asked.load(Ordering::SeqCst);
    let mut broken = 0;
    for _ in 0..4 {
        let (status, body) = send(scene.http, "POST / HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n\r\n").await;
        if status.contains("502") {
            assert!(body.contains("the connection to the pod failed"), "{body}");
            broken += 1;
        }
    }
    assert_eq!((broken, pod.asked.load(Ordering::SeqCst) - before), (2, 2));
}

#[tokio::test]
async fn node_shutdown_drains_requests() {
    let pod = Pod::start("web").await;
    let scene = Scene::new(
        [web("web", &[pod.at]), vec![annotated(&[STREAMING], &[("a.example", "/", "web")], json!([]))]].concat(),
    );
    let mut stream = scene.connect().await;
    let head = "POST /echo HTTP/1.1\r\nhost: a.example\r\ncontent-length: 4\r\n\r\nab";
    stream.write_all(head.as_bytes()).await.expect("sent");
    assert!(read_head(&mut stream).await.starts_with("http/1.1 200"));
    let rest = async {
        stream.write_all(b"cd").await.expect("sent");
        let mut body = String::new();
        stream.read_to_string(&mut body).await.expect("whole, and the connection ends");
        body
    };
    let (body, ()) = tokio::join!(rest, scene.proxy.drain());
    assert_eq!(body, "abcd");
    assert!(TcpStream::connect(scene.http).await.is_err(), "nobody new comes in");
    assert!(scene.proxy.open(Scheme::Http, Ipv4Addr::LOCALHOST.into(), 0).is_err());
}
