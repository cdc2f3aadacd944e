//! Runs the readiness probes of another node's pod, as far as the network allows that.
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, Pod};
use phalanx_network::pods::PodReach;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Dialer, Found, ProbeAction};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether the pod at `ip` passes those of its HTTP and gRPC readiness probes that this machine can reach.
/// Returns `None` if no probe could be run.
pub async fn passes_readiness_probes(pod: &Pod, ip: IpAddr) -> Option<bool> {
    let results = join_all(crate::disk::containers(pod).map(|container| run(container, ip))).await;
    results.iter().flatten().map(|found| matches!(found, Found::Success | Found::Warning(_))).min()
}

/// A port on the pod's own address that is open while the pod is Ready, because a readiness probe connects to it.
pub fn readiness_port(pod: &Pod) -> Option<u16> {
    let ip: IpAddr = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;

    pod.spec.as_ref()?.containers.iter().find_map(|container| {
        match ProbeAction::of_probe(container.readiness_probe.as_ref()?, container, Some(ip)) {
            ProbeAction::Http { host, port, .. }
            | ProbeAction::Grpc { host, port, .. }
            | ProbeAction::Tcp { host, port } => (host.parse() == Ok(ip)).then_some(port),
            _ => None,
        }
    })
}

async fn run(container: &Container, ip: IpAddr) -> Option<Found> {
    let probe = container.readiness_probe.as_ref()?;
    let action = ProbeAction::of_probe(probe, container, Some(ip));
    let (ProbeAction::Http { host, port, .. } | ProbeAction::Grpc { host, port, .. }) = &action else { return None };

    // A probe's own `host` would let the pod's author send requests from this machine to any other.
    if host.parse() != Ok(ip) {
        return None;
    }
    // A NetworkPolicy may admit only the pod's own node to this port.
    drop(timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, *port))).await.ok()?);

    let seconds = probe.timeout_seconds.unwrap_or_default().max(1).unsigned_abs();
    let reach = PodReach::default();
    Some(action.attempt(None, Duration::from_secs(seconds.into()), &Dialer::new(&reach)).await)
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

        assert_eq!(passes_readiness_probes(&pod, IP).await, Some(false));
    }

    #[tokio::test]
    async fn a_probe_of_another_host_is_not_run() {
        let other = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        other.set_nonblocking(true).unwrap();
        let pod = pod(json!({"port": other.local_addr().unwrap().port(), "host": "127.0.0.2"}));

        assert_eq!(passes_readiness_probes(&pod, IP).await, None);
        assert!(other.accept().is_err());
    }
}
