use std::net::SocketAddr;

use async_trait::async_trait;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use phalanx_agent_api::usage::NodeUsage;
use phalanx_api::{Kinds, Object, Status};
use phalanx_objects::WriteOptions;
use phalanx_security::{Authority, NodeRequest};
use phalanx_store::{ReplicatedStore, store_of_one};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::{ByteStream, Destination, LogRequest, Streams, Way};

const WAIT: Duration = Duration::from_secs(20);

/// Connects every port of every pod to one local address.
struct Nodes(SocketAddr);

#[async_trait]
impl NodeAccess for Nodes {
    async fn logs(&self, _: &str, _: LogRequest) -> Result<ByteStream, Status> {
        Err(Status::method_not_allowed())
    }

    async fn open(&self, node: &str, way: Way) -> Result<Streams, Status> {
        assert_eq!((node, way.to), ("n1", Destination::Address(9443)));
        let stream = TcpStream::connect(self.0).await.map_err(Status::internal)?;
        let (output, input) = stream.into_split();
        Ok((Box::pin(output), Box::pin(input)))
    }

    async fn usage(&self, _: &str) -> Result<NodeUsage, Status> {
        Err(Status::method_not_allowed())
    }

    async fn summary(&self, _: &str) -> Result<Value, Status> {
        Err(Status::method_not_allowed())
    }

    async fn tree(&self, _: &str, _: &str) -> Result<Value, Status> {
        Err(Status::method_not_allowed())
    }
}

/// Depending on the path, echoes the request, never responds, or sends too much.
async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let answer: Response<Full<Bytes>> = match head.uri.path() {
        "/never" => std::future::pending().await,
        "/long" => Response::new(Full::new(vec![b' '; ANSWER_BYTES_MAX + 1].into())),
        "/broken" => {
            let mut response = Response::new(Full::new(Bytes::from_static(b"out of order")));
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
        _ => Response::new(Full::new(format!("{} {}", head.uri, String::from_utf8_lossy(&body)).into())),
    };
    Ok(answer)
}

/// Starts a webhook and returns its CA. Its certificate is valid for `guard.ops.svc` and for loopback.
async fn webhook() -> (SocketAddr, Vec<u8>, AbortOnDropHandle<()>) {
    let (authority, request) = (Authority::create("test").unwrap(), NodeRequest::generate().unwrap());
    let (names, addresses) = (["guard.ops.svc".to_owned()], ["127.0.0.1".parse().unwrap()]);
    let issued = authority.sign_node(&request.csr_pem().unwrap(), "hook", &names, &addresses).unwrap();
    let identity = request.accept(issued);
    let provider = Arc::new(phalanx_sys::tls::provider());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_no_client_auth().with_single_cert(identity.chain().unwrap(), identity.key().unwrap());
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                // A client that does not trust the certificate aborts the handshake.
                let Ok(tls) = acceptor.accept(tcp).await else { return };
                let connection = hyper::server::conn::http1::Builder::new();
                drop(connection.serve_connection(TokioIo::new(tls), service_fn(answer)).await);
            });
        }
    });
    (address, authority.cert_pem().as_bytes().to_vec(), AbortOnDropHandle::new(serving))
}

struct World {
    callout: Callout,
    registry: Registry,
    store: ReplicatedStore,
    address: SocketAddr,
    authorities: Vec<u8>,
    _serving: AbortOnDropHandle<()>,
    _dir: tempfile::TempDir,
}

impl World {
    async fn start() -> World {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let (address, authorities, serving) = webhook().await;
        let callout = Callout::new(registry.clone(), Arc::new(Nodes(address)));
        World { callout, registry, store, address, authorities, _serving: serving, _dir: dir }
    }

    async fn create(&self, namespace: Option<&str>, object: Value) -> Object {
        let kind = self.registry.kind_of(&object).unwrap();
        self.registry.create(&kind, namespace, object, &WriteOptions::default()).await.unwrap()
    }

    async fn call(&self, target: Target, authorities: &[u8], within: Duration) -> Result<String, String> {
        let client = Client { target, authorities: authorities.to_vec() };
        let answer = self.callout.call(&client, Bytes::from_static(b"{}"), within).await;
        answer.map(|body| String::from_utf8_lossy(&body).into_owned())
    }

    fn url(&self, path: &str) -> Target {
        Target::Url(format!("https://{}{path}", self.address))
    }
}

#[tokio::test]
async fn url_calls_enforce_timeout_and_tls_trust() {
    let world = World::start().await;
    let own = world.authorities.clone();
    assert_eq!(world.call(world.url("/ask"), &own, WAIT).await, Ok("/ask?timeout=20s {}".to_owned()));
    let short = Duration::from_millis(300);
    assert_eq!(world.call(world.url("/never"), &own, short).await, Err("context deadline exceeded".to_owned()));
    let long = format!("the response is larger than {ANSWER_BYTES_MAX} bytes");
    assert_eq!(world.call(world.url("/long"), &own, WAIT).await, Err(long));
    let broken = "an error on the server (\"out of order\") has prevented the request from succeeding";
    assert_eq!(world.call(world.url("/broken"), &own, WAIT).await, Err(broken.to_owned()));
    let other = Authority::create("other").unwrap();
    let unknown = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    assert_eq!(world.call(world.url("/ask"), other.cert_pem().as_bytes(), WAIT).await, Err(unknown.to_owned()));
    world.store.shutdown().await;
}

#[tokio::test]
async fn a_service_is_reached_through_the_nodes_of_its_pods() {
    let world = World::start().await;
    let service = |name: &str| {
        let (namespace, name, path) = ("ops".to_owned(), name.to_owned(), "/ask".to_owned());
        Target::Service { namespace, name, port: 443, path }
    };
    let own = world.authorities.clone();
    let missing = "service \"guard\" not found".to_owned();
    assert_eq!(world.call(service("guard"), &own, WAIT).await, Err(missing));
    world.create(None, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "ops"}})).await;
    let ports = json!([{"port": 443, "targetPort": 9443}]);
    let object =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "guard"}, "spec": {"ports": ports}});
    world.create(Some("ops"), object).await;
    let nowhere = "no endpoints available for service \"guard\"".to_owned();
    assert_eq!(world.call(service("guard"), &own, WAIT).await, Err(nowhere));
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "guard"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "guard-a"}, "spec": spec});
    let uid = world.create(Some("ops"), pod).await["metadata"]["uid"].clone();
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "guard-1", "labels": {"kubernetes.io/service-name": "guard"}},
        "ports": [{"name": "", "port": 9443, "protocol": "TCP"}],
        "endpoints": [{
            "addresses": ["10.0.0.1"], "nodeName": "n1", "conditions": {"ready": true},
            "targetRef": {"kind": "Pod", "namespace": "ops", "name": "guard-a", "uid": uid},
        }],
    });
    world.create(Some("ops"), slice).await;
    assert_eq!(world.call(service("guard"), &own, WAIT).await, Ok("/ask?timeout=20s {}".to_owned()));
    world.store.shutdown().await;
}

#[tokio::test]
async fn slow_webhook_does_not_block_other_webhooks() {
    let world = World::start().await;
    let slow = world.callout.turns("https://slow.example/");
    let held = slow.clone().acquire_many_owned(CALLS_MAX as u32).await.unwrap();
    assert!(world.callout.turns("https://slow.example/").try_acquire().is_err());
    assert_eq!(world.call(world.url("/ask"), &world.authorities, WAIT).await, Ok("/ask?timeout=20s {}".to_owned()));
    drop((slow, held));
    world.callout.turns("https://other.example/");
    assert_eq!(world.callout.turns.lock().len(), 1);
    world.store.shutdown().await;
}
