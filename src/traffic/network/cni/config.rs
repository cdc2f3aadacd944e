//! CNI configuration and results: parses a network configuration file, builds each plugin's input, and extracts a pod's
//! addresses from the result. Pure.
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_sys::errors::Cause;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::Protocol;
use crate::pods::HostPort;

/// The supported versions of the specification, oldest first.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const NO_CHECK: [&str; 2] = ["0.3.0", "0.3.1"];
const PORTS: &str = "portMappings";
const BANDWIDTH: &str = "bandwidth";
/// The bandwidth burst in bits. The plugin requires a value, so this is the largest that it accepts.
const BURST_BITS: u32 = i32::MAX.cast_unsigned();
/// The placeholder for the node's pod range, as in Calico's plugin.
const POD_CIDR: &str = "usePodCidr";
const POD_CIDR_V6: &str = "usePodCidrIPv6";

/// A network configuration: an ordered list of plugins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Network {
    pub name: String,
    version: String,
    /// Whether `CHECK` may be called.
    pub checks: bool,
    /// Whether `GC` may be called.
    pub collects: bool,
    pub plugins: Vec<Map<String, Value>>,
}

/// How a pod's traffic avoids the packet filter that enforces NetworkPolicies.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Bypass {
    #[error("the CNI plugin {0} bypasses the machine's packet filter; use another, or exclude the pod from the policy")]
    Direct(String),
    #[error("this machine does not filter bridged traffic; run `modprobe br_netfilter`, and restart the node")]
    Bridge,
}

/// A pod's runtime configuration, by plugin capability.
pub type Wants = Map<String, Value>;

impl Network {
    /// Parses a `.conflist`, or a `.conf` with a single plugin. `ranges` are the node's pod ranges.
    ///
    /// # Errors
    /// The configuration is invalid.
    pub fn parse(text: &str, ranges: &[IpNet]) -> Result<Self, Cause> {
        let file: Value = serde_json::from_str(text)?;
        let name = file["name"].as_str().filter(|name| !name.is_empty()).ok_or("it has no name")?;
        let listed = file["cniVersions"].as_array().into_iter().flatten().chain([&file["cniVersion"]]);
        let version = listed.filter_map(|of| VERSIONS.iter().position(|known| of == known)).max();
        let version = version.ok_or_else(|| format!("its cniVersion is not one of {}", VERSIONS.join(", ")))?;
        let plugins = match &file["plugins"] {
            Value::Null => vec![file.clone()],
            plugins => plugins.as_array().cloned().unwrap_or_default(),
        };
        let mut found = Vec::new();
        for plugin in plugins {
            let Value::Object(mut plugin) = plugin else { return Err("one of its plugins is not an object".into()) };
            let kind = plugin.get("type").and_then(Value::as_str).unwrap_or_default();
            if kind.is_empty() || kind.contains('/') || kind.starts_with('.') {
                return Err(format!("{kind:?} is not a valid plugin type").into());
            }
            if let Some(addresses) = plugin.get_mut("ipam") {
                give_ranges(addresses, ranges)?;
            }
            found.push(plugin);
        }
        if found.is_empty() {
            return Err("it has no plugins".into());
        }
        Ok(Self {
            name: name.to_owned(),
            version: VERSIONS[version].to_owned(),
            checks: !NO_CHECK.contains(&VERSIONS[version]) && file["disableCheck"] != true,
            collects: VERSIONS[version] == "1.1.0" && file["disableGC"] != true,
            plugins: found,
        })
    }

    /// Returns a capability that the pod needs and no plugin of this network has.
    pub fn missing<'a>(&self, wants: &'a Wants) -> Option<&'a str> {
        let can = |want: &str| self.plugins.iter().any(|plugin| has(plugin, want));
        wants.keys().map(String::as_str).find(|want| !can(want))
    }

    /// Returns why some traffic of this network's pods would not pass the machine's packet filter.
    pub fn bypass(&self, filters_bridges: bool) -> Option<Bypass> {
        self.plugins.iter().map(kind).find_map(|plugin| match plugin {
            "macvlan" | "ipvlan" | "vlan" | "host-device" | "sriov" => Some(Bypass::Direct(plugin.to_owned())),
            "bridge" | "flannel" if !filters_bridges => Some(Bypass::Bridge),
            _ => None,
        })
    }

    /// Builds a plugin's standard input.
    pub fn request(&self, plugin: &Map<String, Value>, previous: Option<&Value>, wants: &Wants) -> Map<String, Value> {
        let mut request = plugin.clone();
        let given = wants.iter().filter(|(want, _)| has(plugin, want));
        let given: Wants = given.map(|(want, value)| (want.clone(), value.clone())).collect();
        request.remove("capabilities");
        request.insert("name".to_owned(), self.name.clone().into());
        request.insert("cniVersion".to_owned(), self.version.clone().into());
        if !given.is_empty() {
            request.insert("runtimeConfig".to_owned(), given.into());
        }
        if let Some(previous) = previous {
            request.insert("prevResult".to_owned(), previous.clone());
        }
        request
    }
}

/// The name of a plugin's program.
pub fn kind(plugin: &Map<String, Value>) -> &str {
    plugin.get("type").and_then(Value::as_str).unwrap_or_default()
}

fn has(plugin: &Map<String, Value>, capability: &str) -> bool {
    plugin.get("capabilities").is_some_and(|all| all[capability] == true)
}

/// Replaces the placeholders with the node's ranges.
fn give_ranges(value: &mut Value, ranges: &[IpNet]) -> Result<(), String> {
    match value {
        Value::String(text) if text == POD_CIDR || text == POD_CIDR_V6 => {
            let v4 = text == POD_CIDR;
            let range = ranges.iter().find(|range| range.addr().is_ipv4() == v4);
            *text = range.ok_or_else(|| format!("it asks for {text}, and this node has no such range"))?.to_string();
            Ok(())
        }
        Value::Array(list) => list.iter_mut().try_for_each(|value| give_ranges(value, ranges)),
        Value::Object(map) => map.values_mut().try_for_each(|value| give_ranges(value, ranges)),
        _ => Ok(()),
    }
}

/// Builds a pod's runtime configuration. Rates are in bits per second, from the pod's point of view.
pub fn wants(host_ports: &[HostPort], ingress_bps: Option<u64>, egress_bps: Option<u64>) -> Wants {
    let mut wants = Wants::new();
    if !host_ports.is_empty() {
        let port = |port: &HostPort| {
            let protocol = match port.protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "sctp",
            };
            let host_ip = port.host_ip.map(|ip| ip.to_string()).unwrap_or_default();
            json!({"hostPort": port.host_port, "containerPort": port.container_port, "protocol": protocol, "hostIP": host_ip})
        };
        wants.insert(PORTS.to_owned(), host_ports.iter().map(port).collect());
    }
    let mut limits = Map::new();
    for (direction, rate) in [("ingress", ingress_bps), ("egress", egress_bps)] {
        if let Some(rate) = rate {
            limits.insert(format!("{direction}Rate"), rate.into());
            limits.insert(format!("{direction}Burst"), BURST_BITS.into());
        }
    }
    if !limits.is_empty() {
        wants.insert(BANDWIDTH.to_owned(), limits.into());
    }
    wants
}

/// The pod's addresses in a result: the first of each family that is inside the sandbox.
pub fn addresses(result: &Value) -> Vec<IpAddr> {
    let inside = |ip: &&Value| match ip["interface"].as_u64().and_then(|at| usize::try_from(at).ok()) {
        Some(at) => result["interfaces"][at]["sandbox"].as_str().is_some_and(|sandbox| !sandbox.is_empty()),
        None => true,
    };
    let all = result["ips"].as_array().into_iter().flatten().filter(inside);
    let mut found: Vec<IpAddr> = Vec::new();
    for ip in all.filter_map(|ip| ip["address"].as_str()?.parse::<IpNet>().ok()).map(|net| net.addr()) {
        if !found.iter().any(|known| known.is_ipv4() == ip.is_ipv4()) {
            found.push(ip);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = r#"{
        "cniVersion": "1.0.0", "cniVersions": ["0.4.0", "1.1.0", "9.0.0"], "name": "pods", "plugins": [
            {"type": "bridge", "ipam": {"type": "host-local", "ranges": [[{"subnet": "usePodCidr"}], [{"subnet": "usePodCidrIPv6"}]]}},
            {"type": "portmap", "capabilities": {"portMappings": true}}
        ]}"#;

    fn ranges() -> Vec<IpNet> {
        ["10.244.3.0/24", "fd00::300/120"].map(|range| range.parse().unwrap()).into()
    }

    #[test]
    fn each_plugin_gets_network_previous_result_and_capabilities() {
        let network = Network::parse(LIST, &ranges()).unwrap();
        assert!(network.checks && network.collects);
        let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: 80, container_port: 8080 };
        let wants = wants(&[port], None, None);
        let first = network.request(&network.plugins[0], None, &wants);
        let ranges = json!([[{"subnet": "10.244.3.0/24"}], [{"subnet": "fd00::300/120"}]]);
        assert_eq!(
            Value::Object(first),
            json!({"type": "bridge", "name": "pods", "cniVersion": "1.1.0", "ipam": {"type": "host-local", "ranges": ranges}})
        );
        let second = network.request(&network.plugins[1], Some(&json!({"ips": []})), &wants);
        let ports = json!([{"hostPort": 80, "containerPort": 8080, "protocol": "tcp", "hostIP": ""}]);
        assert_eq!(
            Value::Object(second),
            json!({"type": "portmap", "name": "pods", "cniVersion": "1.1.0", "prevResult": {"ips": []},
                   "runtimeConfig": {"portMappings": ports}})
        );
        assert_eq!(network.missing(&wants), None);
        assert_eq!(network.missing(&super::wants(&[], Some(1), None)), Some("bandwidth"));
    }

    #[test]
    fn invalid_network_config_is_rejected_with_the_reason() {
        let single = Network::parse(r#"{"cniVersion": "0.3.1", "name": "n", "type": "ptp"}"#, &[]).unwrap();
        assert!(single.plugins.len() == 1 && !single.checks && !single.collects);
        for (text, says) in [
            ("{", "EOF"),
            (r#"{"cniVersion": "1.0.0", "plugins": []}"#, "it has no name"),
            (r#"{"cniVersion": "0.1.0", "name": "n", "type": "ptp"}"#, "not one of 0.3.0"),
            (r#"{"cniVersion": "1.0.0", "name": "n", "plugins": []}"#, "no plugins"),
            (r#"{"cniVersion": "1.0.0", "name": "n", "type": "../sh"}"#, "not a valid plugin type"),
            (LIST, "usePodCidr, and this node has no such range"),
        ] {
            let error = Network::parse(text, &[]).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn host_side_addresses_are_not_pod_addresses() {
        let result = json!({
            "interfaces": [{"name": "cni0"}, {"name": "eth0", "sandbox": "/proc/7/ns/net"}],
            "ips": [{"address": "10.0.0.1/24", "interface": 0}, {"address": "10.0.0.7/24", "interface": 1},
                    {"address": "10.0.0.8/24", "interface": 1}, {"address": "fd00::7/64"}],
        });
        assert_eq!(addresses(&result), ["10.0.0.7", "fd00::7"].map(|ip| ip.parse::<IpAddr>().unwrap()));
        assert_eq!(addresses(&Value::Null), Vec::<IpAddr>::new());
    }

    #[test]
    fn networks_that_avoid_the_packet_filter_are_recognized() {
        for (plugin, filters_bridges, expected) in [
            ("bridge", true, None),
            ("bridge", false, Some(Bypass::Bridge)),
            ("ptp", false, None),
            ("macvlan", true, Some(Bypass::Direct("macvlan".into()))),
        ] {
            let file = json!({"cniVersion": "1.0.0", "name": "pods", "type": plugin});
            assert_eq!(Network::parse(&file.to_string(), &[]).unwrap().bypass(filters_bridges), expected);
        }
    }
}
