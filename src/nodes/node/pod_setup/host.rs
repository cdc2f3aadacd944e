//! The names under which the pods of a local cluster reach the developer's machine. Pure.
//!
//! They lead only to servers that listen on all addresses. The machine's loopback interface stays closed to pods.
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{HostAlias, Pod};
use phalanx_api::meta::STARTED_BY;
use phalanx_network::pods::EgressProxy;

use crate::AgentConfig;

const NAMES: [&str; 3] = ["host.phalanx.internal", "host.docker.internal", "host.containers.internal"];
/// Every pod's gateway. That is the machine, except on a rootless node. Compose's `host-gateway` becomes this.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// The machine's address for the node's pods, if the node belongs to a local cluster.
pub(super) fn address(config: &AgentConfig) -> Option<Ipv4Addr> {
    let is_local = config.labels.get(STARTED_BY).is_some_and(|starter| starter == "up");
    is_local.then(|| if config.pod_reach.is_apart() { EgressProxy::HOST } else { GATEWAY })
}

/// Points the pod's aliases for its gateway at `host`, and adds the machine's names unless the pod defines them.
pub(super) fn with_aliases(pod: &Pod, host: Ipv4Addr) -> Pod {
    let mut pod = pod.clone();
    let aliases = pod.spec.get_or_insert_default().host_aliases.get_or_insert_default();
    for alias in aliases.iter_mut().filter(|alias| alias.ip.parse() == Ok(GATEWAY)) {
        alias.ip = host.to_string();
    }

    for name in NAMES.map(str::to_owned) {
        if !aliases.iter().flat_map(|alias| &alias.hostnames).any(|names| names.contains(&name)) {
            aliases.push(HostAlias { ip: host.to_string(), hostnames: Some(vec![name]) });
        }
    }
    pod
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_local_clusters_name_the_host() {
        let mut config = AgentConfig::new("n1", "agent");
        assert_eq!(address(&config), None);

        config.labels.insert(STARTED_BY.to_owned(), "up".to_owned());
        assert_eq!(address(&config), Some(GATEWAY));
    }

    #[test]
    fn own_aliases_win_and_the_gateway_becomes_the_host() {
        let alias = |ip: &str, name: &str| json!({"ip": ip, "hostnames": [name]});
        let own = [alias("169.254.1.1", "laptop"), alias("192.0.2.1", NAMES[1])];
        let pod = phalanx_api::typed_of(&json!({"spec": {"containers": [], "hostAliases": own}})).unwrap();

        let host = "192.0.2.9";
        let aliases = with_aliases(&pod, host.parse().unwrap()).spec.unwrap().host_aliases;
        assert_eq!(
            json!(aliases),
            json!([alias(host, "laptop"), own[1], alias(host, NAMES[0]), alias(host, NAMES[2])])
        );
    }
}
