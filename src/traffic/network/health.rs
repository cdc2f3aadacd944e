//! The health check endpoints for external load balancers.
//!
//! ```text
//! healthCheckNodePort   any path             200 while the service has ready endpoints on this node, else 503, with their number
//! 10256                 /healthz, /livez     200 while the node's services are in sync; `/healthz` also fails on a node being removed
//! ```
//! Paths, headers and fields are those of kube-proxy. The second port is open only while a LoadBalancer Service exists.
//! If several nodes share a machine, one binds each port and the others keep retrying.
//!
//! The endpoints are unauthenticated, so they must never reveal anything else about the cluster. Updated by the agent's
//! `services` actor.
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::api::core::v1::Node;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::ListenerLink;
use super::catalog::{Catalog, ServiceKey, endpoints};
use super::ports::is_ready;

/// kube-proxy's health port for the whole node.
const NODE_PORT: u16 = 10_256;
/// The limit of concurrent clients per port. Further ones wait in the listen queue.
const CLIENTS_MAX: usize = 64;
/// The timeout of one client connection.
const CONNECTION_TIMEOUT_MS: u64 = 5_000;
/// The retry interval for a port that is in use.
const RETRY_MS: u64 = 250;
/// The taint of a node that is about to be removed.
const REMOVAL_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const WEIGHT: HeaderName = HeaderName::from_static("x-load-balancing-endpoint-weight");

/// The health check servers of one node.
pub struct Health {
    node: String,
    /// Whether all nodes of the cluster are on this machine and share its ports.
    is_everywhere: bool,
    runtime: Handle,
    link: ListenerLink,
    state: Arc<RwLock<State>>,
    ports: parking_lot::Mutex<BTreeMap<u16, Listener>>,
}

#[derive(Debug, Default)]
struct State {
    /// The Service and its number of local endpoints, by health check port.
    services: BTreeMap<u16, (ServiceKey, usize)>,
    /// The Services of type LoadBalancer.
    balanced: std::collections::BTreeSet<ServiceKey>,
    is_healthy: bool,
    stays: bool,
    updated: jiff::Timestamp,
}

/// Serves a port until it is dropped.
struct Listener(JoinHandle<()>);

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Health {
    /// Creates the servers for the node with this name and address. Connections run on `runtime`.
    pub fn new(node: String, address: IpAddr, runtime: Handle) -> Self {
        Self {
            node,
            is_everywhere: address.is_loopback(),
            runtime,
            link: ListenerLink::default(),
            state: Arc::default(),
            ports: Default::default(),
        }
    }

    /// The link that reports the panics of the health check listeners.
    pub fn link(&self) -> ListenerLink {
        self.link.clone()
    }

    /// Updates these Services and opens the ports that they need. `is_healthy` is whether the data plane is up to date.
    pub fn update<'a>(&self, catalog: &Catalog, touched: impl IntoIterator<Item = &'a ServiceKey>, is_healthy: bool) {
        let mut state = self.state.write();
        for key in touched {
            state.services.retain(|_, (of, _)| of != key);
            state.balanced.remove(key);
            let Some(spec) = catalog.service(key).and_then(|service| service.spec.as_ref()) else { continue };
            if spec.type_.as_deref() != Some("LoadBalancer") {
                continue;
            }
            state.balanced.insert(key.clone());
            let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
            let port = spec.health_check_node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
            if let Some(port) = port.filter(|_| is_local) {
                state.services.insert(port, (key.clone(), self.count(catalog, key)));
            }
        }
        state.is_healthy = is_healthy;
        state.stays = catalog.nodes.get(&self.node).is_some_and(|node| stays(node));
        state.updated = jiff::Timestamp::now();
        let mut wanted: Vec<u16> = state.services.keys().copied().collect();
        wanted.extend((!state.balanced.is_empty()).then_some(NODE_PORT));
        drop(state);
        let mut ports = self.ports.lock();
        ports.retain(|port, _| wanted.contains(port));
        for port in wanted {
            let state = self.state.clone();
            let serve = move || listen(port, state.clone());
            ports
                .entry(port)
                .or_insert_with(|| Listener(self.link.start_contested(&self.runtime, "health check", serve)));
        }
    }

    /// Counts the ready endpoints of a Service on this node. An endpoint with several ports counts once.
    fn count(&self, catalog: &Catalog, key: &ServiceKey) -> usize {
        let all = catalog.slices(key).flat_map(endpoints).filter(|endpoint| is_ready(endpoint));
        let here = all.filter(|endpoint| self.is_everywhere || endpoint.node_name.as_deref() == Some(&self.node));
        here.filter_map(|endpoint| endpoint.addresses.first()).collect::<std::collections::BTreeSet<&String>>().len()
    }
}

fn stays(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_none() && taints.all(|taint| taint.key != REMOVAL_TAINT)
}

async fn listen(port: u16, state: Arc<RwLock<State>>) {
    let permits = Arc::new(Semaphore::new(CLIENTS_MAX));
    let mut has_logged = false;
    let listener = loop {
        match TcpListener::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))).await {
            Ok(listener) => break listener,
            Err(error) => {
                // This is normal on a machine with several nodes.
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::debug!(port, %error, "cannot bind a health check port; retrying");
                }
                sleep(Duration::from_millis(RETRY_MS)).await;
            }
        }
    };
    loop {
        // The semaphore is never closed.
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let Ok((client, _)) = listener.accept().await else {
            sleep(Duration::from_millis(RETRY_MS)).await;
            continue;
        };
        let state = state.clone();
        phalanx_sys::spawn(async move {
            let _permit = permit;
            // Drop a client that sends nothing.
            let _ = timeout(Duration::from_millis(CONNECTION_TIMEOUT_MS), talk(client, port, state)).await;
        });
    }
}

async fn talk(client: TcpStream, port: u16, state: Arc<RwLock<State>>) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (status, weight, body) = state.read().answer(port, request.uri().path());
        let mut response =
            Response::new(Full::new(Bytes::from(body.map_or_else(String::new, |body| format!("{body:#}")))));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if let Some(weight) = weight {
            headers.insert(WEIGHT, weight.into());
        }
        async move { Ok::<_, Infallible>(response) }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    let served =
        server.timer(TokioTimer::new()).keep_alive(false).serve_connection(TokioIo::new(client), service).await;
    if let Err(error) = served {
        tracing::debug!(%error, "a health check connection failed");
    }
}

impl State {
    /// The status, endpoint count and body for a request to this port and path.
    fn answer(&self, port: u16, path: &str) -> (StatusCode, Option<usize>, Option<Value>) {
        let status = |is_well: bool| if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        if let Some((service, count)) = self.services.get(&port) {
            let body = json!({
                "service": {"namespace": service.namespace, "name": service.name},
                "localEndpoints": count,
                "serviceProxyHealthy": self.is_healthy,
            });
            return (status(*count > 0 && self.is_healthy), Some(*count), Some(body));
        }
        let now = jiff::Timestamp::now();
        // A healthy data plane is up to date as of now.
        let updated = if self.is_healthy { now } else { self.updated };
        let mut body = json!({"lastUpdated": updated, "currentTime": now, "healthy": self.is_healthy});
        match path {
            "/healthz" => {
                body["nodeEligible"] = self.stays.into();
                (status(self.is_healthy && self.stays), None, Some(body))
            }
            "/livez" => (status(self.is_healthy), None, Some(body)),
            _ => (StatusCode::NOT_FOUND, None, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::testing::{applied, ready, removed, service, slice};

    fn spec(port: u16) -> Value {
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": port})
    }

    #[tokio::test]
    async fn a_service_counts_its_ready_endpoints_on_this_node() {
        let mut catalog = Catalog::default();
        let mut other = ready("10.0.0.2");
        other["nodeName"] = "n2".into();
        let mut ill = ready("10.0.0.3");
        ill["conditions"]["ready"] = false.into();
        let node = applied("Node", json!({"metadata": {"name": "n1"}}));
        let all = json!([ready("10.0.0.1"), other, ill]);
        let touched = catalog.apply([node, service("web", spec(1)), slice("s", "web", all)]);
        let asked = |node: &str, address: &str, catalog: &Catalog, path: &str, port: u16| {
            let health = Health::new(node.into(), address.parse().unwrap(), Handle::current());
            health.update(catalog, &touched.services, true);
            let (status, count, _) = health.state.read().answer(port, path);
            (status.as_u16(), count)
        };
        assert_eq!(asked("n1", "192.0.2.1", &catalog, "/", 1), (200, Some(1)));
        assert_eq!(asked("n3", "192.0.2.3", &catalog, "/healthz", 1), (503, Some(0)));
        // Nodes that share an address share its ports.
        assert_eq!(asked("n3", "127.0.0.1", &catalog, "/healthz", 1), (200, Some(2)));
        assert_eq!(asked("n1", "192.0.2.1", &catalog, "/healthz", NODE_PORT), (200, None));
        assert_eq!(asked("n1", "192.0.2.1", &catalog, "/secrets", NODE_PORT), (404, None));
        let taints = json!([{"key": REMOVAL_TAINT, "effect": "NoSchedule"}]);
        catalog.apply([applied("Node", json!({"metadata": {"name": "n1"}, "spec": {"taints": taints}}))]);
        assert_eq!(asked("n1", "192.0.2.1", &catalog, "/healthz", NODE_PORT), (503, None));
        assert_eq!(asked("n1", "192.0.2.1", &catalog, "/livez", NODE_PORT), (200, None));
    }

    #[tokio::test]
    async fn health_port_is_open_while_the_service_exists() {
        // The port was free a moment ago. If another test has taken it since, it will release it.
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let mut catalog = Catalog::default();
        let touched = catalog.apply([service("web", spec(port)), slice("s", "web", json!([ready("10.0.0.1")]))]);
        let health = Health::new("n1".into(), "192.0.2.1".parse().unwrap(), Handle::current());
        health.update(&catalog, &touched.services, true);
        let ask = async || {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
            tokio::io::AsyncWriteExt::write_all(&mut stream, b"GET /healthz HTTP/1.1\r\nhost: n\r\n\r\n").await.ok()?;
            let mut said = String::new();
            tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut said).await.ok()?;
            Some(said)
        };
        let said = loop {
            match ask().await {
                Some(said) => break said,
                None => tokio::task::yield_now().await,
            }
        };
        let (head, body) = said.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK") && head.contains("x-load-balancing-endpoint-weight: 1"), "{head}");
        let body: Value = serde_json::from_str(body).unwrap();
        let service = json!({"namespace": "shop", "name": "web"});
        assert_eq!(body, json!({"service": service, "localEndpoints": 1, "serviceProxyHealthy": true}));
        let touched = catalog.apply([removed("Service", "web")]);
        health.update(&catalog, &touched.services, true);
        while ask().await.is_some() {
            tokio::task::yield_now().await;
        }
    }
}
