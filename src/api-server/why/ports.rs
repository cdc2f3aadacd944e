//! Explains what the nodes observe: ports that refuse connections, and ports of the machine that could not be opened.
//!
//! Pure. Only a port to which traffic is sent must be open, and only while its pod is ready.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_api::reports::{BindError, FailedBind, PodPorts, Protocol, Socket};
use phalanx_api::service::ON_NODES_CLASS;
use serde_json::{Value, json};

use crate::facts::{Facts, Finding, Role, argument, is_ready, named};
use crate::pod;
use crate::service::{number_in, ports_of, selects};
use crate::source::Source;
use crate::text::{self, int_at, list_at, listed, str_at};

/// What the nodes have reported for one diagnosis.
#[derive(Debug, Default)]
pub struct Observed {
    /// The ports of the Services that lead to the object or from it.
    pub routes: Vec<Route>,
    pub pods: Vec<(Value, PodPorts)>,
    /// By the name of the Service.
    pub failed_binds: BTreeMap<String, Vec<FailedBind>>,
    /// Why a report is missing.
    pub gap: Option<String>,
}

impl Observed {
    /// Each port to which traffic is sent, in each ready pod.
    pub fn targets(&self) -> Vec<Target<'_>> {
        let mut all: Vec<Target<'_>> = Vec::new();
        for (pod, report) in self.pods.iter().filter(|(pod, _)| is_ready(pod)) {
            for Route { service, ports } in self.routes.iter().filter(|route| selects(&route.service, pod)) {
                all.extend(ports.iter().filter_map(|port| Target::new(pod, report, Some(service), port)));
            }
            all.extend(host_ports(pod).filter_map(|port| Target::new(pod, report, None, port)));

            // A declared port may be unused, or meant for a sidecar, but a pod with a name should answer somewhere.
            let is_named = self.routes.iter().any(|route| route.ports.is_empty() && selects(&route.service, pod));
            if is_named && report.is_complete && !all.iter().any(|target| target.pod == pod) {
                let declared = ports_of(pod).filter_map(|port| Target::new(pod, report, None, port));
                all.extend(declared.filter(|target| {
                    !target.addresses().is_empty() && target.sockets().all(|socket| socket.address.ip().is_loopback())
                }));
            }
        }
        all
    }

    /// The ports of the machines that could not be opened.
    pub fn unbound(&self) -> Vec<Finding> {
        let of_hosts = self.pods.iter().flat_map(|(_, report)| &report.failed_binds).map(|bind| {
            let (why, help) = cause(bind);
            Finding::new(format!("The host port {} is not open: {why}.", shown(&bind.socket))).helped_by(help)
        });
        let of_services = self.routes.iter().flat_map(|Route { service, .. }| {
            let failed = self.failed_binds.get(text::name(service)).into_iter().flatten();
            failed.map(move |bind| unpublished(service, bind))
        });
        of_hosts.chain(of_services).collect()
    }

    /// Where a pod listens, if its node was asked.
    pub fn listeners(&self, pod: &Value) -> Option<String> {
        let (_, report) = self.pods.iter().find(|(own, _)| text::name(own) == text::name(pod))?;
        let sockets = report.listening.iter().filter(|socket| socket.protocol == Protocol::Tcp);
        let addresses: Vec<String> = sockets.take(NAMED_MAX).map(|socket| socket.address.to_string()).collect();

        (report.is_complete && !addresses.is_empty()).then(|| format!("the pod listens on {}", listed(&addresses)))
    }
}

/// A Service, and those of its ports that matter.
#[derive(Debug)]
pub struct Route {
    pub service: Value,
    pub ports: Vec<Value>,
}

/// A port of a pod to which traffic is sent.
pub struct Target<'a> {
    pub pod: &'a Value,
    pub report: &'a PodPorts,
    /// `None` for a host port, and for a port to which clients connect directly.
    pub service: Option<&'a Value>,
    /// The entry of the Service's or container's `ports`.
    pub port: &'a Value,
    protocol: Protocol,
    number: u16,
}

impl<'a> Target<'a> {
    fn new(pod: &'a Value, report: &'a PodPorts, service: Option<&'a Value>, port: &'a Value) -> Option<Self> {
        let number = if service.is_some() { number_in(pod, port)? } else { int_at(port, "/containerPort") };
        Some(Self { pod, report, service, port, protocol: Protocol::of(port)?, number: number.try_into().ok()? })
    }

    /// `None` if the node could not tell.
    pub fn is_open(&self) -> Option<bool> {
        let has = |all: &[Socket]| all.iter().any(|one| self.is_at(one) && one.address.is_ipv6() == self.is_ipv6());
        (has(&self.report.open) || has(&self.report.closed)).then(|| has(&self.report.open))
    }

    /// The addresses at which the pod listens on this port.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.report.listening.iter().filter(|socket| self.is_at(socket)).map(|socket| socket.address.ip()).collect()
    }

    /// The pod's sockets of this protocol, if they are known to be its own.
    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        let is_own = |socket: &&Socket| self.report.is_complete || self.report.open.contains(socket);
        self.report.listening.iter().filter(|socket| socket.protocol == self.protocol).filter(is_own)
    }

    pub fn finding(&self) -> Option<Finding> {
        if self.is_open()? {
            return None;
        }

        let from = match self.service {
            Some(service) => format!("The Service {} sends port {}", text::name(service), self.port["port"]),
            None if self.port["hostPort"].is_null() => {
                format!("Traffic for {} goes", pod::owner(self.pod).unwrap_or_else(|| named(self.pod)))
            }
            None => format!("The node sends the host port {}", self.port["hostPort"]),
        };
        let udp = if self.protocol == Protocol::Udp { "UDP " } else { "" };
        let refused = format!("{from} to the pod's {udp}port {}, where it is refused", self.number);

        let addresses: Vec<String> = self.addresses().iter().map(IpAddr::to_string).collect();
        if !addresses.is_empty() {
            let wanted = match self.is_ipv6() {
                _ if !self.report.is_complete => "the pod's address (status.podIP)",
                true => "::",
                false => "0.0.0.0",
            };
            let finding = Finding::new(format!("{refused}: the program listens only on {}.", listed(&addresses)));
            return Some(finding.helped_by(format!("make the program listen on {wanted}")));
        }

        let others: BTreeSet<u16> = self.sockets().map(|socket| socket.address.port()).collect();
        if others.is_empty() {
            let help = "make the program listen there; if it is still starting, give it a readinessProbe";
            return Some(Finding::new(format!("{refused}: nothing listens there.")).helped_by(help));
        }

        let named: Vec<String> = others.iter().take(NAMED_MAX).map(u16::to_string).collect();
        let finding = Finding::new(format!("{refused}: the program listens on {}.", listed(&named)));
        let help = self.retargeting().filter(|_| others.len() == 1);
        Some(
            finding.helped_by(
                help.unwrap_or_else(|| "correct or remove that port, or make the program listen there".into()),
            ),
        )
    }

    /// The command that leads the Service to where the pod listens, unless another of its ports already does.
    fn retargeting(&self) -> Option<String> {
        let service = self.service?;
        let is_reachable = |socket: &&Socket| socket.address.ip().is_unspecified() || self.report.open.contains(socket);
        let number = self.sockets().find(is_reachable)?.address.port();

        let ports = list_at(service, "/spec/ports");
        let is_used = ports.iter().any(|port| number_in(self.pod, port) == Some(number.into()));
        let index = ports.iter().position(|port| port == self.port).filter(|_| !is_used)?;
        Some(patch(service, index, "targetPort", number))
    }

    fn is_at(&self, socket: &Socket) -> bool {
        socket.protocol == self.protocol && socket.address.port() == self.number
    }

    /// Clients of a dual-stack Service can fall back to IPv4.
    fn is_ipv6(&self) -> bool {
        match self.service {
            Some(service) => service["spec"]["ipFamilies"] == json!(["IPv6"]),
            None => str_at(self.pod, "/status/podIP").contains(':'),
        }
    }
}

/// One finding for each cause, however many replicas have it.
pub fn findings(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let targets = facts.observed.targets();
    for finding in facts.observed.unbound().into_iter().chain(targets.iter().filter_map(Target::finding)) {
        if found.len() < NAMED_MAX && !found.contains(&finding) {
            found.push(finding);
        }
    }

    for finding in &mut found {
        let target = targets.iter().find(|target| target.finding().as_ref() == Some(finding));
        finding.evidence.extend(target.map(|target| format!("observed now in pod/{}", text::name(target.pod))));
        finding.role = Role::SharedCause;
    }
    found
}

/// The ports of a pod that these Services target, and then those that it declares.
pub fn ports_in_use<'a>(pod: &'a Value, services: &'a [Value]) -> impl Iterator<Item = (Protocol, u16)> + 'a {
    let selecting = services.iter().filter(move |service| selects(service, pod));
    let targeted =
        selecting.flat_map(|service| list_at(service, "/spec/ports")).map(move |port| (port, number_in(pod, port)));
    let declared = ports_of(pod).map(|port| (port, port["containerPort"].as_i64()));

    targeted.chain(declared).filter_map(|(port, number)| Some((Protocol::of(port)?, number?.try_into().ok()?)))
}

/// The ports that the node forwards to a pod. In the machine's network, they are only declarations.
pub fn host_ports(pod: &Value) -> impl Iterator<Item = &Value> {
    ports_of(pod).filter(move |port| int_at(port, "/hostPort") > 0 && pod["spec"]["hostNetwork"] != true)
}

fn unpublished(service: &Value, bind: &FailedBind) -> Finding {
    let (why, help) = cause(bind);
    let name = text::name(service);
    let finding =
        Finding::new(format!("No node has opened port {} for the Service {name}: {why}.", shown(&bind.socket)));

    let number = bind.socket.address.port();
    let is_it = |port: &Value| port["port"] == number && Protocol::of(port) == Some(bind.socket.protocol);
    let is_movable = bind.error == BindError::Denied && service["spec"]["loadBalancerClass"] == ON_NODES_CLASS;
    match list_at(service, "/spec/ports").iter().position(is_it).filter(|_| is_movable) {
        Some(index) => finding.helped_by(patch(service, index, "port", number.saturating_add(UNPRIVILEGED_OFFSET))),
        None => finding.helped_by(help),
    }
}

/// Why a bind has failed, and the advice.
fn cause(bind: &FailedBind) -> (&str, &'static str) {
    match &bind.error {
        BindError::InUse => ("it is in use on the machine", "stop what listens there, or choose another port"),
        BindError::Denied => ("permission denied, as for any low port without root", "choose a port above 1023"),
        BindError::Taken => ("it is in use by another Service", "delete that Service, or choose another port"),
        BindError::Other(why) => (why, "choose another port"),
    }
}

fn shown(socket: &Socket) -> String {
    let udp = if socket.protocol == Protocol::Udp { "/UDP" } else { "" };
    match socket.address.ip() {
        ip if ip.is_unspecified() => format!("{}{udp}", socket.address.port()),
        ip => format!("{}{udp} of {ip}", socket.address.port()),
    }
}

fn patch(service: &Value, index: usize, field: &str, number: u16) -> String {
    if let Some(source) = Source::of(service, &["spec", "ports", &index.to_string(), field]) {
        return format!("change that {field} to {number} in {source}");
    }

    let patch = json!([{"op": "replace", "path": format!("/spec/ports/{index}/{field}"), "value": number}]);
    format!(
        "change that port to {number} in your file, or run `phalanx patch {} --type json -p '{patch}'`",
        argument(service)
    )
}

/// The most findings of one object, and the most ports in one finding.
const NAMED_MAX: usize = 6;
/// Turns 80 into 9080, which fewer programs use than 8080.
const UNPRIVILEGED_OFFSET: u16 = 9_000;
