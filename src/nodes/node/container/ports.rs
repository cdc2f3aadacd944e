//! Keeps a container without probes unready until it listens, if its pod asks for that.
//!
//! Unlike a probe, this gives up on ports, because Compose files also publish ports on which nothing ever listens.
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Probe, TCPSocketAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use phalanx_runtime::Container;
use tokio::time::{Instant, sleep};

use super::Slot;
use crate::control_plane::EventType;
use crate::prober::{Found, ProbeAction};

/// The pod annotation with the TCP ports, separated by commas.
const AWAIT_PORTS: &str = "phalanx.dev/await-ports";
/// With this prefix, the wait for the first port never ends.
const REQUIRED: &str = "required:";
/// The ports after this many are ignored.
const PORTS_MAX: usize = 16;
/// How long a container may take to listen on any port, and then on the others.
const FIRST_MAX: Duration = Duration::from_secs(30);
const OTHERS_MAX: Duration = Duration::from_secs(5);
/// After this time, an event names the ports, and they are polled less often.
const QUIET: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The ports of the annotation that the container declares.
pub(super) fn awaited(slot: &Slot) -> Vec<i32> {
    let ports = annotation(slot).trim_start_matches(REQUIRED).split(',').filter_map(|port| port.trim().parse().ok());
    let is_declared = |port: &i32| slot.spec.ports.iter().flatten().any(|own| own.container_port == *port);
    ports.filter(is_declared).take(PORTS_MAX).collect()
}

/// Waits until the container listens or its time is over. Returns the ports that are still closed.
pub(super) async fn wait(slot: Arc<Slot>, container: Arc<dyn Container>, mut closed: Vec<i32>) -> Vec<i32> {
    let begun = Instant::now();
    let mut deadline = (!annotation(&slot).starts_with(REQUIRED)).then(|| begun + FIRST_MAX);
    let mut is_reported = false;
    loop {
        for port in closed.clone() {
            let tcp_socket = Some(TCPSocketAction { host: None, port: IntOrString::Int(port) });
            let action = ProbeAction::of_probe(&Probe { tcp_socket, ..Probe::default() }, &slot.spec, slot.pod_ip());
            let probe = action.probe(&container, CONNECT_TIMEOUT, &slot.agent.config.pod_reach);
            if probe.await == Found::Success {
                closed.retain(|other| *other != port);
                deadline = deadline.into_iter().chain([Instant::now() + OTHERS_MAX]).min();
            }
        }

        if closed.is_empty() || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return closed;
        }
        if !is_reported && begun.elapsed() >= QUIET {
            is_reported = true;
            let ports = Vec::from_iter(closed.iter().map(i32::to_string)).join(" or ");
            let message =
                format!("Container {} is not ready until it accepts connections on port {ports}", slot.name());
            slot.event(EventType::Warning, "NotListening", message);
        }
        sleep(if is_reported { 5 * POLL } else { POLL }).await;
    }
}

fn annotation(slot: &Slot) -> &str {
    slot.pod.metadata.annotations.as_ref().and_then(|all| all.get(AWAIT_PORTS)).map_or("", String::as_str)
}
