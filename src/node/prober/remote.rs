//! Runs the readiness probes of another node's pod, as far as the network allows that.
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use phalanx_network::pods::PodReach;

use super::{Dialer, Found, ProbeAction};

/// Returns whether the pod at `ip` passes all of its HTTP and gRPC readiness probes.
pub async fn passes_readiness_probes(pod: &Pod, ip: IpAddr, timeout: Duration) -> bool {
    let reach = PodReach::default();
    let dialer = Dialer::new(&reach);
    let probes = probes(pod, ip);

    let results = join_all(probes.iter().map(|action| action.attempt(None, timeout, &dialer))).await;
    results.iter().all(|found| matches!(found, Found::Success | Found::Warning(_)))
}

fn probes(pod: &Pod, ip: IpAddr) -> Vec<ProbeAction> {
    let mut probes = Vec::new();
    for container in crate::disk::containers(pod) {
        let Some(probe) = &container.readiness_probe else { continue };
        let action = ProbeAction::of_probe(probe, container, Some(ip));

        // A probe's own `host` would let the pod's author send requests from this machine to any other.
        if matches!(&action, ProbeAction::Http { host, .. } | ProbeAction::Grpc { host, .. } if host.parse() == Ok(ip))
        {
            probes.push(action);
        }
    }
    probes
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn pod(http: Value) -> Pod {
        let container = json!({"name": "c", "readinessProbe": {"httpGet": http}});
        serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [container]}})).unwrap()
    }

    #[tokio::test]
    async fn a_pod_whose_kernel_alone_answers_fails() {
        let hung = std::net::TcpListener::bind((IP, 0)).unwrap();
        let pod = pod(json!({"port": hung.local_addr().unwrap().port()}));

        assert!(!passes_readiness_probes(&pod, IP, Duration::from_millis(50)).await);
    }

    #[test]
    fn a_probe_of_another_host_is_not_run() {
        assert_eq!(probes(&pod(json!({"port": 80, "host": "127.0.0.2"})), IP), []);
    }
}
