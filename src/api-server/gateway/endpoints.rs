//! Resolves a Service port to its endpoints, for the proxy, webhooks and aggregated APIs.
//!
//! ```text
//! EndpointSlices ──▶ ready pods in the Service's namespace ──▶ through their nodes     proxy, webhooks, aggregation
//!                └─▶ manually listed addresses ──────────────▶ from this server               webhooks, aggregation
//! ```
//! A server that runs no pods needs no route into the pod network. An address in an object must never lead to loopback
//! or link-local addresses, where programs may trust any client.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::FutureExt;
use futures::future::FusedFuture;
use serde_json::Value;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::{Destination, NodeAccess, Streams, Way};
use phalanx_api::service::SERVICE_NAME;
use phalanx_api::{Kind, LabelSelector, Object, Status, meta};
use phalanx_objects::{ListOptions, Registry};

/// Endpoints that are tried in turn for one request. Nothing is retried once data was sent.
const TRIES_MAX: usize = 3;
/// Connect timeout for one address.
const DIAL_DEADLINE: Duration = Duration::from_secs(5);
/// How long a pod's node may take, before the pod is also dialed directly.
const NODE_HEAD_START: Duration = Duration::from_millis(200);
/// Connect timeout for that attempt.
const DIRECT_DEADLINE: Duration = Duration::from_secs(1);

/// An endpoint, as the Service and its slices describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Endpoint {
    Pod { name: String, uid: String, port: u16 },
    Address(IpAddr, u16),
    Name(String, u16),
}

/// A port of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub node: String,
    pub way: Way,
    /// `address:port`; empty while the pod has none.
    pub address: String,
}

/// One destination to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    Pod(Target),
    Address(IpAddr, u16),
    /// The target of an ExternalName Service.
    Name(String, u16),
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn number(port: &Value) -> Option<u16> {
    port.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// The ports that a pod's containers declare.
pub fn ports(pod: &Object) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["containers"]).iter().flat_map(|container| items(&container["ports"]))
}

/// The 503 for a Service without endpoints.
pub fn no_endpoints(service: &str) -> Status {
    Status::service_unavailable(format!("no endpoints available for service {service:?}"), 0)
}

impl Target {
    /// # Errors
    /// 400 if the pod has no node, or shares the host's loopback address and does not declare the port.
    pub fn of(pod: &Object, port: u16) -> Result<Target, Status> {
        let (name, node) = (meta::name(pod), text(&pod["spec"], "nodeName"));
        if node.is_empty() {
            return Err(Status::bad_request(format!("pod {name} does not have a host assigned")));
        }
        let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
        // Any other port on that address belongs to the host.
        let on_host =
            pod["spec"]["hostNetwork"] == true || ip.is_some() && pod["status"]["podIP"] == pod["status"]["hostIP"];
        let shares = on_host && ip.is_none_or(|ip| ip.is_loopback());
        if shares && !ports(pod).any(|of| number(&of["containerPort"]) == Some(port)) {
            let why =
                format!("pod {name} shares the loopback address of its machine, and no container names port {port}");
            return Err(Status::bad_request(why));
        }
        let way = Way {
            namespace: meta::namespace(pod).to_owned(),
            pod: name.to_owned(),
            uid: meta::uid(pod).to_owned(),
            to: Destination::Address(port),
        };
        let address = ip.map_or_else(String::new, |ip| SocketAddr::new(ip, port).to_string());
        Ok(Target { node: node.to_owned(), way, address })
    }
}

/// The name of a Service port, as used in EndpointSlices. `port` is a number or a name, or empty for the only port.
///
/// # Errors
/// 503 with the message of Kubernetes if there is no such port.
fn port_name<'a>(service: &'a Object, port: &str) -> Result<&'a str, Status> {
    let ports = items(&service["spec"]["ports"]);
    let found = match port.parse::<u64>() {
        Ok(number) => {
            let missing = || format!("no service port {number} found for service {:?}", meta::name(service));
            let found = ports.iter().find(|of| of["port"].as_u64() == Some(number));
            return found.map(|of| text(of, "name")).ok_or_else(|| Status::service_unavailable(missing(), 0));
        }
        Err(_) if port.is_empty() && ports.len() == 1 => ports.first(),
        Err(_) => ports.iter().find(|of| text(of, "name") == port),
    };
    found.map(|of| text(of, "name")).ok_or_else(|| no_endpoints(meta::name(service)))
}

/// The current endpoints of a Service port, pods first. `slices` are the Service's EndpointSlices.
///
/// # Errors
/// 503 with the message of Kubernetes if there are none.
fn endpoints(service: &Object, slices: &[Object], port: &str) -> Result<Vec<Endpoint>, Status> {
    let mut found: Vec<Endpoint> = Vec::new();
    if service["spec"]["type"] == "ExternalName" {
        let port = port.parse::<u16>().ok().filter(|port| *port > 0);
        found.extend(port.map(|port| Endpoint::Name(text(&service["spec"], "externalName").to_owned(), port)));
    } else {
        let name = port_name(service, port)?;
        for slice in slices {
            let is_meant =
                |of: &&Value| text(of, "name") == name && matches!(of["protocol"].as_str(), None | Some("TCP"));
            let inside = items(&slice["ports"]).iter().find(is_meant).and_then(|of| number(&of["port"]));
            let Some(inside) = inside else { continue };
            let ready = items(&slice["endpoints"]).iter().filter(|of| of["conditions"]["ready"] != false);
            for new in ready.filter_map(|of| endpoint(meta::namespace(service), of, inside)) {
                // A dual-stack Service lists each pod twice.
                if !found.contains(&new) {
                    found.push(new);
                }
            }
        }
    }
    if found.is_empty() { Err(no_endpoints(meta::name(service))) } else { Ok(found) }
}

/// Parses one endpoint of a slice. As in Kubernetes, pods in other namespaces are ignored, because permission to write
/// slices would otherwise give access to them.
fn endpoint(namespace: &str, of: &Value, port: u16) -> Option<Endpoint> {
    let to = &of["targetRef"];
    if to["kind"] == "Pod" {
        let is_here = to["namespace"].as_str().is_none_or(|other| other == namespace);
        let (name, uid) = (text(to, "name").to_owned(), text(to, "uid").to_owned());
        return (is_here && !name.is_empty() && !uid.is_empty()).then_some(Endpoint::Pod { name, uid, port });
    }
    let address: IpAddr = items(&of["addresses"]).first()?.as_str()?.parse().ok()?;
    is_remote(address).then_some(Endpoint::Address(address, port))
}

/// Whether an object may point to this address, which excludes the local machine and link-local addresses.
pub fn is_remote(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_of_link = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_of_link || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// The destinations to try for a Service port, starting at a random one. `port` is a number or a name, or empty for the
/// only port.
///
/// # Errors
/// 404 if the Service does not exist, 503 if it has no such port or no ready endpoint.
pub async fn places(registry: &Registry, namespace: &str, name: &str, port: &str) -> Result<Vec<Place>, Status> {
    match known(registry, namespace, name, port, true).await {
        // Confirm a failure with a consistent read.
        Err(_) => known(registry, namespace, name, port, false).await,
        places => places,
    }
}

/// With `is_local`, reads this server's possibly stale state.
async fn known(
    registry: &Registry,
    namespace: &str,
    name: &str,
    port: &str,
    is_local: bool,
) -> Result<Vec<Place>, Status> {
    let service = read(registry, "Service", namespace, name, is_local).await?;
    let label = LabelSelector::parse(&format!("{SERVICE_NAME}={name}"))?;
    let resource_version = if is_local { "0" } else { "" }.to_owned();
    let options = ListOptions { label, resource_version, ..ListOptions::default() };
    let slices = registry.list(kind(registry, "discovery.k8s.io", "EndpointSlice")?, Some(namespace), &options).await?;
    let mut endpoints = endpoints(&service, &slices.items, port)?;
    // Spread the load.
    let first = rand::random_range(0..endpoints.len());
    endpoints.rotate_left(first);
    let (pods, others): (Vec<_>, Vec<_>) =
        endpoints.into_iter().partition(|endpoint| matches!(endpoint, Endpoint::Pod { .. }));
    let mut places = Vec::new();
    for endpoint in pods.into_iter().chain(others) {
        match endpoint {
            Endpoint::Pod { name, uid, port } => {
                // A slice is not trusted, so take only the pod's name from it.
                let pod =
                    read(registry, "Pod", namespace, &name, is_local).await.ok().filter(|pod| meta::uid(pod) == uid);
                places.extend(pod.and_then(|pod| Target::of(&pod, port).ok()).map(Place::Pod));
            }
            Endpoint::Address(address, port) => places.push(Place::Address(address, port)),
            Endpoint::Name(name, port) => places.push(Place::Name(name, port)),
        }
        if places.len() == TRIES_MAX {
            break;
        }
    }
    if places.is_empty() { Err(no_endpoints(name)) } else { Ok(places) }
}

/// One object of the core group.
async fn read(registry: &Registry, of: &str, namespace: &str, name: &str, is_local: bool) -> Result<Object, Status> {
    let kind = kind(registry, "", of)?;
    match is_local {
        true => registry.get_local(kind, Some(namespace), name).await,
        false => registry.get(kind, Some(namespace), name).await,
    }
}

fn kind<'a>(registry: &'a Registry, group: &str, kind: &str) -> Result<&'a Kind, Status> {
    registry.kinds().by_kind(group, "v1", kind).map(AsRef::as_ref).ok_or_else(Status::unknown_resource)
}

/// Connects to the first destination that accepts the connection.
///
/// # Errors
/// The error of the last destination.
pub async fn connect(access: &dyn NodeAccess, places: Vec<Place>) -> Result<Streams, String> {
    let mut failed = String::new();
    for place in places {
        let connected = match place {
            Place::Pod(target) => dial_pod(access, target).await,
            Place::Address(address, port) => dial_remote(&address.to_string(), port).await,
            Place::Name(name, port) => dial_remote(&name, port).await,
        };
        match connected {
            Ok(streams) => return Ok(streams),
            Err(why) => failed = why,
        }
    }
    Err(failed)
}

/// Connects to a pod through its node, or else directly: a pod keeps serving while its node's process is down.
async fn dial_pod(access: &dyn NodeAccess, target: Target) -> Result<Streams, String> {
    let pod = target.way.pod.clone();
    let describe = |status: Status| format!("dial pod {pod}: {}", status.message);
    let mut through_node = access.open(&target.node, target.way);
    let direct = async {
        let address: SocketAddr = target.address.parse().ok().filter(|_| access.has_pod_network())?;
        timeout(DIRECT_DEADLINE, dial_remote(&address.ip().to_string(), address.port())).await.ok()?.ok()
    };

    let mut direct = std::pin::pin!(direct.fuse());
    let opened = match timeout(NODE_HEAD_START, &mut through_node).await {
        Ok(opened) => opened,
        Err(_) => tokio::select! {
            opened = through_node => opened,
            Some(streams) = &mut direct => Ok(streams),
        },
    };

    match opened {
        Err(status) if !direct.is_terminated() => direct.await.ok_or_else(|| describe(status)),
        opened => opened.map_err(describe),
    }
}

/// Connects to a host that an object names, unless it resolves to a forbidden address.
async fn dial_remote(host: &str, port: u16) -> Result<Streams, String> {
    let found = lookup_host((host, port)).await.map_err(|error| format!("dial tcp: lookup {host}: {error}"))?;
    let found: Vec<SocketAddr> = found.filter(|address| is_remote(address.ip())).collect();
    if found.is_empty() {
        return Err(format!("dial tcp {host}:{port}: a Service may not point to this machine"));
    }
    let connected = timeout(DIAL_DEADLINE, TcpStream::connect(&found[..])).await;
    connection(host, port, connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())))
}

/// Connects to a host that an administrator has chosen.
///
/// # Errors
/// The connection error, worded as in Go.
pub async fn dial(host: &str, port: u16) -> Result<Streams, String> {
    connection(host, port, TcpStream::connect((host, port)).await)
}

fn connection(host: &str, port: u16, connected: std::io::Result<TcpStream>) -> Result<Streams, String> {
    let (from, to) = connected
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::ConnectionRefused => format!("dial tcp {host}:{port}: connect: connection refused"),
            std::io::ErrorKind::TimedOut => format!("dial tcp {host}:{port}: i/o timeout"),
            _ => format!("dial tcp {host}:{port}: {error}"),
        })?
        .into_split();
    Ok((Box::pin(from), Box::pin(to)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(spec: Value) -> Object {
        json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec})
    }

    fn two_ports() -> Object {
        service(json!({"ports": [{"name": "http", "port": 80}, {"name": "tls", "port": 443}]}))
    }

    fn slice(endpoints: Value) -> Object {
        let ports = json!([{"name": "tls", "port": 8443}, {"name": "http", "port": 8080, "protocol": "TCP"}]);
        json!({"ports": ports, "endpoints": endpoints})
    }

    #[test]
    fn service_port_resolves_by_number_name_or_as_the_only_port() {
        let single = service(json!({"ports": [{"port": 80}]}));
        for (service, port, name) in [
            (&two_ports(), "80", "http"),
            (&two_ports(), "443", "tls"),
            (&two_ports(), "tls", "tls"),
            (&single, "", ""),
        ] {
            assert_eq!(port_name(service, port), Ok(name), "{port}");
        }
        let refused = |port: &str| port_name(&two_ports(), port).unwrap_err().message;
        assert_eq!(refused("81"), "no service port 81 found for service \"web\"");
        for port in ["", "nope"] {
            assert_eq!(refused(port), "no endpoints available for service \"web\"");
        }
    }

    #[test]
    fn service_resolves_to_ready_pods_and_manual_endpoints() {
        let pod = |name: &str, namespace: &str, ready: bool| {
            let target = json!({"kind": "Pod", "namespace": namespace, "name": name, "uid": name});
            json!({"addresses": ["10.0.0.1"], "conditions": {"ready": ready}, "targetRef": target})
        };
        let own = pod("a", "shop", true);
        let slices = [slice(json!([
            own, own, pod("b", "shop", false), pod("c", "else", true), {"addresses": ["192.0.2.7"]},
        ]))];
        let of = |port| {
            let pod = Endpoint::Pod { name: "a".to_owned(), uid: "a".to_owned(), port };
            Ok(vec![pod, Endpoint::Address("192.0.2.7".parse().unwrap(), port)])
        };
        assert_eq!(endpoints(&two_ports(), &slices, "http"), of(8080));
        assert_eq!(endpoints(&two_ports(), &slices, "443"), of(8443));
        assert_eq!(endpoints(&two_ports(), &[], "443"), Err(no_endpoints("web")));
        let named = service(json!({"type": "ExternalName", "externalName": "guard.example"}));
        assert_eq!(endpoints(&named, &[], "8443"), Ok(vec![Endpoint::Name("guard.example".to_owned(), 8443)]));
        assert_eq!(endpoints(&named, &[], ""), Err(no_endpoints("web")));
    }

    #[test]
    fn addresses_from_objects_never_resolve_to_loopback() {
        for (address, fine) in [
            ("192.0.2.7", true),
            ("2001:db8::1", true),
            ("127.0.0.1", false),
            ("::ffff:127.0.0.1", false),
            ("::", false),
        ] {
            assert_eq!(is_remote(address.parse().unwrap()), fine, "{address}");
        }
        let pod = |shared: bool, ip: &str| {
            let containers = json!([{"ports": [{"containerPort": 9100}]}]);
            json!({"metadata": {"name": "p"}, "status": {"podIP": ip},
                   "spec": {"nodeName": "n1", "hostNetwork": shared, "containers": containers}})
        };
        for (pod, port, fine) in [
            (pod(true, "127.0.0.1"), 9100, true),
            (pod(true, "127.0.0.1"), 22, false),
            (pod(true, "192.0.2.7"), 22, true),
            (pod(false, "127.1.0.1"), 8080, true),
        ] {
            assert_eq!(Target::of(&pod, port).is_ok(), fine, "{port} {pod}");
        }
    }
}
