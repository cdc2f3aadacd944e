//! The addresses at which applied objects are reached from outside the cluster. Pure.

use phalanx_api::ingress::served_ports;
use phalanx_api::meta;
use phalanx_cli_base::text::{int_at, list_at, str_at};
use serde_json::Value;

use super::verdict::selects;
use crate::rollout::status::condition;

/// The load balancer class that serves a Service's own ports on every node.
pub const ON_NODES: &str = "phalanx.dev/nodes";
const LOOPBACK: &str = "127.0.0.1";
/// The usual ports of databases, brokers, mail servers and other programs that do not speak HTTP.
const NOT_HTTP_PORTS: [i64; 29] = [
    21, 22, 25, 53, 110, 143, 389, 465, 587, 636, 993, 995, 1025, 1433, 1521, 1883, 2181, 3306, 4222, 5432, 5672, 6379,
    6432, 9042, 9092, 11211, 26257, 27017, 50051,
];
/// The names of such images and ports.
const NOT_HTTP_NAMES: [&str; 11] =
    ["grpc", "kafka", "mariadb", "memcached", "mongo", "mongodb", "mysql", "postgres", "postgresql", "redis", "valkey"];

/// The addresses of a Service. `pods` are those of the whole release.
pub fn of_service(service: &Value, pods: &[&Value], nodes: &[Value]) -> Vec<String> {
    let pod = pods.iter().copied().find(|pod| selects(service, pod)).unwrap_or(&Value::Null);
    let balancer = list_at(service, "/status/loadBalancer/ingress").first().map(address_of);
    let external = balancer.or(service["spec"]["externalIPs"][0].as_str());

    let one = |port: &Value| {
        let (host, field) = match external {
            _ if service["spec"]["loadBalancerClass"] == ON_NODES => (node_address(pod, nodes)?, "port"),
            Some(address) => (address, "port"),
            None => (node_address(pod, nodes)?, "nodePort"),
        };
        let named = || ports(pod).find(|own| own["name"] == port["targetPort"])?["containerPort"].as_i64();
        let target = port["targetPort"].as_i64().or_else(named).unwrap_or(int_at(port, "/port"));
        Some(endpoint(host, port[field].as_i64()?, port, target, pod))
    };
    list_at(service, "/spec/ports").iter().filter_map(one).collect()
}

/// The addresses of a pod's host ports.
pub fn of_pod(pod: &Value, nodes: &[Value]) -> Vec<String> {
    let one = |port: &Value| {
        let host = match str_at(port, "/hostIP") {
            "" | "0.0.0.0" | "::" => node_address(pod, nodes)?,
            address => address,
        };
        let shown = endpoint(host, port["hostPort"].as_i64()?, port, int_at(port, "/containerPort"), pod);
        Some(match host == LOOPBACK && !is_local(nodes) {
            true => format!("{shown} (on node {})", str_at(pod, "/spec/nodeName")),
            false => shown,
        })
    };
    ports(pod).filter_map(one).collect()
}

/// The URLs of an Ingress. A host name is followed by the address that it must resolve to.
pub fn of_ingress(ingress: &Value, nodes: &[Value]) -> Vec<String> {
    let Some(entry) = list_at(ingress, "/status/loadBalancer/ingress").first() else { return Vec::new() };
    let is_node = |node: &Value| list_at(node, "/status/addresses").iter().any(|own| own["address"] == entry["ip"]);
    let address = if is_local(nodes) && nodes.iter().any(is_node) { LOOPBACK } else { address_of(entry) };
    let [http, https] = served_ports(entry).map(i64::from);

    let route = |host: &str, path: &str| {
        let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
        let mut secured = list_at(ingress, "/spec/tls").iter().flat_map(|tls| list_at(tls, "/hosts"));
        let is_secure = secured.any(|name| *name == host || *name == wildcard);
        let (scheme, port) = if is_secure { ("https", https) } else { ("http", http) };
        match host {
            "" => format!("{}{path}", url(scheme, address, port)),
            _ => format!("{}{path} (at {address})", url(scheme, host, port)),
        }
    };

    let mut all = Vec::new();
    for rule in list_at(ingress, "/spec/rules") {
        all.extend(list_at(rule, "/http/paths").iter().map(|path| route(str_at(rule, "/host"), str_at(path, "/path"))));
    }
    all.extend(ingress.pointer("/spec/defaultBackend").map(|_| route("", "/")));
    all
}

/// Formats an address as a URL, unless the program at the port `target` is known not to speak HTTP.
fn endpoint(host: &str, number: i64, port: &Value, target: i64, pod: &Value) -> String {
    let image = str_at(pod, "/spec/containers/0/image").rsplit('/').next().unwrap_or_default();
    let program = image.split([':', '@']).next().unwrap_or_default();
    let name = port["appProtocol"].as_str().unwrap_or(str_at(port, "/name"));
    let is_other = NOT_HTTP_PORTS.contains(&target) || [name, program].iter().any(|it| NOT_HTTP_NAMES.contains(it));

    match port["protocol"].as_str().unwrap_or("TCP") {
        "TCP" if matches!(name, "http" | "https") => url(name, host, number),
        "TCP" if is_other => format!("{}:{number}", bracketed(host)),
        "TCP" if matches!(target, 443 | 8443) => url("https", host, number),
        "TCP" => url("http", host, number),
        other => format!("{}:{number}/{}", bracketed(host), other.to_lowercase()),
    }
}

fn url(scheme: &str, host: &str, port: i64) -> String {
    match (scheme, port) {
        ("http", 80) | ("https", 443) => format!("{scheme}://{}", bracketed(host)),
        _ => format!("{scheme}://{}:{port}", bracketed(host)),
    }
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// The address of the pod's node, which serves under every traffic policy, or else of any ready node.
fn node_address<'a>(pod: &'a Value, nodes: &'a [Value]) -> Option<&'a str> {
    if is_local(nodes) {
        return Some(LOOPBACK);
    }

    let own = nodes.iter().find(|node| pod["spec"]["nodeName"] == meta::name(node));
    let node = own.or_else(|| nodes.iter().find(|node| condition(node, "Ready", "True").is_some()));
    let of_type =
        |kind: &str| list_at(node?, "/status/addresses").iter().find(|it| it["type"] == kind)?["address"].as_str();
    of_type("ExternalIP").or_else(|| of_type("InternalIP")).or(pod["status"]["hostIP"].as_str())
}

fn is_local(nodes: &[Value]) -> bool {
    !nodes.is_empty() && nodes.iter().all(|node| meta::label(node, meta::STARTED_BY) == Some("up"))
}

fn address_of(entry: &Value) -> &str {
    entry["ip"].as_str().unwrap_or(str_at(entry, "/hostname"))
}

fn ports(pod: &Value) -> impl Iterator<Item = &Value> {
    let containers = list_at(pod, "/spec/initContainers").iter().chain(list_at(pod, "/spec/containers"));
    containers.flat_map(|container| list_at(container, "/ports"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn published_ports_get_the_scheme_of_their_program() {
        let local = [json!({"metadata": {"labels": {meta::STARTED_BY: "up"}}})];
        let service = json!({"spec": {"loadBalancerClass": ON_NODES, "ports": [
            {"port": 80, "targetPort": 8000}, {"port": 9000, "targetPort": 443}, {"port": 5000, "targetPort": 5432},
            {"port": 53, "protocol": "UDP"}]}});

        let expected = ["http://127.0.0.1", "https://127.0.0.1:9000", "127.0.0.1:5000", "127.0.0.1:53/udp"];
        assert_eq!(of_service(&service, &[], &local), expected);
    }

    #[test]
    fn remote_addresses_need_no_right_to_read_nodes() {
        let port = json!({"containerPort": 7000, "hostPort": 7001, "hostIP": "127.0.0.1"});
        let pod = json!({"metadata": {"labels": {"a": "b"}}, "status": {"hostIP": "2001:db8::1"},
            "spec": {"nodeName": "n2", "containers": [{"image": "docker.io/library/redis:8", "ports": [port]}]}});
        let mut service = json!({"spec": {"selector": {"a": "b"}, "ports": [{"port": 7000, "nodePort": 30000}]}});

        assert_eq!(of_pod(&pod, &[]), ["127.0.0.1:7001 (on node n2)"]);
        assert_eq!(of_service(&service, &[&pod], &[]), ["[2001:db8::1]:30000"]);
        service["status"]["loadBalancer"]["ingress"] = json!([{"ip": "192.0.2.9"}]);
        assert_eq!(of_service(&service, &[&pod], &[]), ["192.0.2.9:7000"]);
    }

    #[test]
    fn an_ingress_has_its_real_ports() {
        let rule = |host: &str| json!({"host": host, "http": {"paths": [{"path": "/a"}]}});
        let ports = json!([{"port": 8080, "protocol": "TCP"}, {"port": 8443, "protocol": "TCP"}]);
        let ingress = json!({"spec": {"rules": [rule("x.shop.test"), rule("")], "tls": [{"hosts": ["*.shop.test"]}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ports": ports}]}}});

        assert_eq!(of_ingress(&ingress, &[]), ["https://x.shop.test:8443/a (at 192.0.2.1)", "http://192.0.2.1:8080/a"]);
    }
}
