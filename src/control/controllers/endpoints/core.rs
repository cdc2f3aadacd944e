//! Computes a Service's endpoints, and the fewest writes that bring its slices up to date.
//!
//! Pure. Conditions, labels and the grouping by ports are those of Kubernetes' EndpointSlice controller.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort as LegacyPort, EndpointSubset, Endpoints, ObjectReference, Pod, Service, ServicePort,
};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::failover::{Role, Roles};
use super::topology::{self, Zones};
use crate::ownership::{Labels, controller_of, controller_reference};
use crate::pods::failover::{Doubt, is_reachable};
use crate::pods::{is_active, is_finished, is_ready, is_terminating, node_name};
use phalanx_api::meta::{COMPOSE_PROJECT, REPLACED_PREFIX, SILENT_REPLICAS};
use phalanx_api::service::Family;
pub use phalanx_api::service::SERVICE_NAME;

/// The maximum number of endpoints in a slice, as in Kubernetes.
pub const SLICE_ENDPOINTS_MAX: usize = 100;
/// The maximum number of addresses in an Endpoints object. Beyond it, the object is truncated and marked as such.
const LEGACY_ADDRESSES_MAX: usize = 1_000;

pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// The manager of slices that mirror Endpoints.
pub const MIRROR: &str = "endpointslicemirroring-controller.k8s.io";
const HEADLESS: &str = "service.kubernetes.io/headless";
pub const LEGACY_MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const ALL_PORTS: &str = "phalanx.dev/all-ports";

/// Name, protocol, number and application protocol: what all endpoints of a slice have in common.
type Ports = Vec<(String, String, Option<i32>, Option<String>)>;

/// The writes that a service needs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub create: Vec<EndpointSlice>,
    pub update: Vec<EndpointSlice>,
    pub delete: Vec<Arc<EndpointSlice>>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.update.is_empty() && self.delete.is_empty()
    }
}

/// A Service's selector, if it determines the endpoints.
pub fn selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// The key of the Service that a slice belongs to.
pub fn owner(slice: &EndpointSlice) -> Option<String> {
    let owner = controller_of(&slice.metadata).filter(|owner| owner.kind == "Service")?;
    Some(format!("{}/{}", slice.metadata.namespace.as_deref().unwrap_or_default(), owner.name))
}

pub fn selects(selector: &Labels, labels: Option<&Labels>) -> bool {
    selector.iter().all(|(key, value)| labels.is_some_and(|labels| labels.get(key) == Some(value)))
}

/// The pod's address of a family.
fn address(pod: &Pod, family: Family) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let all = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).chain(status.pod_ip.as_deref());
    all.into_iter().find(|ip| ip.parse().is_ok_and(|ip| Family::of(ip) == family))
}

/// A Service's IP families, the primary one first.
fn families(service: &Service) -> Vec<Family> {
    let named = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    let all = [Family::IPv4, Family::IPv6];
    let mut found: Vec<Family> = named.filter_map(|name| all.into_iter().find(|of| name == of.name())).collect();
    if found.is_empty() {
        found.push(Family::IPv4);
    }
    found
}

/// Whether a pod can affect a plan. One that is only created or bound cannot.
pub(super) fn counts(pod: &Pod) -> bool {
    is_ready(pod) || [Family::IPv4, Family::IPv6].into_iter().any(|family| address(pod, family).is_some())
}

/// The parts of a pod that appear in endpoints. While they are unchanged, no Service needs reconciling.
pub fn shown(pod: &Pod) -> impl PartialEq + use<> {
    let spec = pod.spec.as_ref();
    (
        (pod.metadata.uid.clone(), pod.metadata.labels.clone()),
        [Family::IPv4, Family::IPv6].map(|family| address(pod, family).map(str::to_owned)),
        node_name(pod).map(str::to_owned),
        (is_reachable(pod), Doubt::of(pod), is_terminating(pod), is_finished(pod)),
        spec.map(|spec| (spec.hostname.clone(), spec.subdomain.clone())),
    )
}

/// The pod's port that a Service port targets; `None` if the pod has no port with that name.
fn target(pod: &Pod, port: &ServicePort) -> Option<i32> {
    let name = match &port.target_port {
        None => return Some(port.port),
        Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) => name,
    };
    let protocol = |text: &Option<String>| text.clone().unwrap_or_else(|| "TCP".to_owned());
    let spec = pod.spec.as_ref()?;
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let mut ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports
        .find(|own| own.name.as_deref() == Some(name) && protocol(&own.protocol) == protocol(&port.protocol))
        .map(|own| own.container_port)
}

fn ports_of(service: &Service, pod: &Pod) -> Ports {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let found = ports.iter().filter_map(|port| {
        let number = target(pod, port)?;
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        Some((port.name.clone().unwrap_or_default(), protocol, Some(number), non_empty(port.app_protocol.as_deref())))
    });
    found.collect()
}

fn ports_key(slice: &EndpointSlice) -> Ports {
    let ports = slice.ports.as_deref().unwrap_or_default().iter();
    let key = |port: &EndpointPort| {
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        (port.name.clone().unwrap_or_default(), protocol, port.port, non_empty(port.app_protocol.as_deref()))
    };
    ports.map(key).collect()
}

fn slice_ports(ports: &Ports) -> Vec<EndpointPort> {
    let ports = ports.iter().cloned();
    ports
        .map(|(name, protocol, port, app_protocol)| EndpointPort {
            name: Some(name),
            protocol: Some(protocol),
            port,
            app_protocol,
        })
        .collect()
}

/// Whether a pod was ready when its node recently fell silent.
fn is_suspect(pod: &Pod) -> bool {
    Doubt::of(pod) == Some(Doubt::NodeSuspect)
}

/// Builds a pod's endpoint. `has_ready` is whether the Service has a ready pod. A suspect pod may well be reachable, so
/// it stays where no other pod can answer instead: in a Service without a ready pod, and under its own DNS name.
fn endpoint(
    service: &Service,
    pod: &Pod,
    address: &str,
    has_ready: bool,
    zone: &dyn Fn(&str) -> Option<String>,
) -> Endpoint {
    let publishes = service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true);
    let spec = pod.spec.as_ref();
    let subdomain = spec.and_then(|spec| spec.subdomain.as_deref());
    let hostname = spec.and_then(|spec| spec.hostname.clone()).filter(|name| !name.is_empty());
    let hostname = hostname.filter(|_| subdomain.is_some() && subdomain == service.metadata.name.as_deref());
    let is_irreplaceable = !has_ready || hostname.is_some() && is_headless(service);
    let (serving, terminating) = (is_reachable(pod) || is_suspect(pod) && is_irreplaceable, is_terminating(pod));
    // A Compose name includes unhealthy pods, as Docker's does, but must not send clients to a dead machine.
    let publishes = publishes && !(is_compose(service) && has_ready && Doubt::of(pod).is_some());
    Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(publishes || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname,
        node_name: node_name(pod).map(str::to_owned),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        }),
        zone: node_name(pod).and_then(zone),
        ..Endpoint::default()
    }
}

fn is_compose(service: &Service) -> bool {
    service.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(COMPOSE_PROJECT))
}

/// Whether this is a Compose service's stable address while none of its pods is healthy. They may need a connection to
/// become healthy, from an initialization task or from the peers of a quorum.
fn admits_unhealthy(service: &Service, pods: &[Arc<Pod>], roles: &Roles) -> bool {
    let all_ports = service.metadata.annotations.as_ref().and_then(|all| all.get(ALL_PORTS));
    let serves = |pod: &Arc<Pod>| {
        (is_reachable(pod) || is_suspect(pod))
            && !is_finished(pod)
            && matches!(roles.of(pod), None | Some(Role::Silent))
    };

    is_compose(service) && all_ports.is_some_and(|value| value == "true") && !pods.iter().any(serves)
}

/// An endpoint's topology hints, from its Service's `trafficDistribution` (Kubernetes' `trafficdist`).
fn hints(service: &Service, endpoint: &Endpoint) -> Option<EndpointHints> {
    let is_ready = endpoint.conditions.as_ref().and_then(|of| of.ready) == Some(true);
    let for_nodes = match service.spec.as_ref()?.traffic_distribution.as_deref()? {
        "PreferClose" | "PreferSameZone" => None,
        "PreferSameNode" => endpoint.node_name.clone().map(|name| vec![ForNode { name }]),
        _ => return None,
    };
    let for_zones = endpoint.zone.clone().map(|name| vec![ForZone { name }]);
    (is_ready && (for_nodes.is_some() || for_zones.is_some())).then_some(EndpointHints { for_nodes, for_zones })
}

/// The service's own labels, and those by which slices are found.
fn labels(service: &Service) -> Labels {
    let own = service
        .metadata
        .labels
        .iter()
        .flatten()
        .filter(|(key, _)| !matches!(key.as_str(), SERVICE_NAME | MANAGED_BY | HEADLESS));
    let mut labels: Labels = own.map(|(key, value)| (key.clone(), value.clone())).collect();
    labels.insert(SERVICE_NAME.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.to_owned());
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

pub(super) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None")
}

/// The planned content of a slice.
struct Draft {
    old: Option<Arc<EndpointSlice>>,
    ports: Ports,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

impl Draft {
    fn room(&self) -> usize {
        SLICE_ENDPOINTS_MAX - self.endpoints.len().min(SLICE_ENDPOINTS_MAX)
    }
}

/// Plans the writes for a Service with a selector. `pods` are the selected pods, `slices` are the Service's own, and
/// `zone` returns a node's zone.
///
/// Endpoints stay in their slice. New ones go to slices that change anyway, then to slices with free capacity. Each IP
/// family has its own slices.
///
/// `zones` are the capacities that automatic topology hints need, and `roles` are those in a failover.
pub(super) fn plan_with_zones(
    service: &Service,
    pods: &[Arc<Pod>],
    zone: &dyn Fn(&str) -> Option<String>,
    slices: &[Arc<EndpointSlice>],
    zones: &Zones,
    roles: &Roles,
) -> Plan {
    let mut whole = Plan::default();
    let mut rest = slices.to_vec();
    for family in families(service) {
        let (own, others) = rest.into_iter().partition(|slice| slice.address_type == family.name());
        rest = others;
        let part = plan_family(service, family, pods, zone, &own, zones, roles);
        whole.create.extend(part.create);
        whole.update.extend(part.update);
        whole.delete.extend(part.delete);
    }
    whole.delete.extend(rest);
    whole
}

fn plan_family(
    service: &Service,
    family: Family,
    pods: &[Arc<Pod>],
    zone: &dyn Fn(&str) -> Option<String>,
    slices: &[Arc<EndpointSlice>],
    zones: &Zones,
    roles: &Roles,
) -> Plan {
    let is_auto = topology::is_auto(service);
    let mut groups: BTreeMap<Ports, BTreeMap<&str, Endpoint>> = BTreeMap::new();
    let has_ready = pods.iter().any(|pod| is_reachable(pod) && is_active(pod) && roles.of(pod).is_none());
    let admits_unhealthy = admits_unhealthy(service, pods, roles);
    let mut silent = HashMap::new();
    for pod in pods.iter().filter(|pod| !is_finished(pod)) {
        let Some(address) = address(pod, family) else { continue };
        let ports = ports_of(service, pod);
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut endpoint = endpoint(service, pod, address, has_ready, zone);
        let role = roles.of(pod);
        let conditions = endpoint.conditions.get_or_insert_default();
        match role {
            Some(Role::Standby) => conditions.ready = Some(false),
            Some(Role::Successor | Role::Retired | Role::Replaced) => {
                conditions.ready = Some(false);
                conditions.serving = Some(false);
            }
            None if admits_unhealthy && is_active(pod) && Doubt::of(pod).is_none() => conditions.ready = Some(true),
            Some(Role::Silent) | None => {}
        }
        let entry = match role {
            Some(Role::Replaced) => Some(format!("{address},{REPLACED_PREFIX}{address}")),
            Some(Role::Silent | Role::Retired) if has_ready && is_withdrawn(&endpoint) => Some(address.to_owned()),
            _ => None,
        };
        silent.extend(entry.map(|entry| (address, entry)));
        endpoint.hints = hints(service, &endpoint).filter(|_| !is_auto);
        groups.entry(ports).or_default().insert(uid, endpoint);
    }
    if is_auto {
        topology::assign(groups.values_mut().flat_map(|group| group.values_mut()), zones);
    }
    let mut sorted: Vec<&Arc<EndpointSlice>> = slices.iter().collect();
    sorted.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    let mut drafts: Vec<Draft> = sorted.into_iter().map(|slice| keep(slice, &mut groups)).collect();
    for (ports, endpoints) in groups {
        place(ports, endpoints.into_values().collect(), &mut drafts);
    }
    finish(service, family, drafts, &silent)
}

fn is_withdrawn(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_some_and(|of| of.ready == Some(false) && of.serving == Some(false))
}

/// A slice's annotations, with the entries of its `silent` addresses. Nodes may end their connections to these.
fn annotations(draft: &Draft, silent: &HashMap<&str, String>) -> Option<BTreeMap<String, String>> {
    let addresses = draft.endpoints.iter().flat_map(|endpoint| &endpoint.addresses).map(String::as_str);
    let listed: Vec<&str> = addresses.filter_map(|address| silent.get(address)).map(String::as_str).collect();

    let mut annotations = draft.old.as_ref().and_then(|old| old.metadata.annotations.clone());
    if listed.is_empty() {
        annotations.take_if(|all| all.remove(SILENT_REPLICAS).is_some() && all.is_empty());
    } else {
        annotations.get_or_insert_default().insert(SILENT_REPLICAS.to_owned(), listed.join(","));
    }
    annotations
}

/// The part of a slice that is still wanted.
fn keep(slice: &Arc<EndpointSlice>, groups: &mut BTreeMap<Ports, BTreeMap<&str, Endpoint>>) -> Draft {
    let ports = ports_key(slice);
    let old = slice.endpoints.as_deref().unwrap_or_default();
    let mut wanted = groups.get_mut(&ports);
    let endpoints: Vec<Endpoint> = old
        .iter()
        .filter_map(|endpoint| {
            let uid = endpoint.target_ref.as_ref()?.uid.as_deref()?;
            wanted.as_deref_mut()?.remove(uid)
        })
        .collect();
    Draft { changed: endpoints != old, old: Some(Arc::clone(slice)), ports, endpoints }
}

/// Assigns new endpoints with these ports to slices.
fn place(ports: Ports, mut new: Vec<Endpoint>, drafts: &mut Vec<Draft>) {
    while !new.is_empty() {
        let count = new.len();
        let suits = |draft: &&mut Draft| draft.room() > 0 && (draft.ports == ports || draft.endpoints.is_empty());
        // The best slice is written anyway, already has these ports, and can take all the endpoints.
        let best = drafts
            .iter_mut()
            .filter(suits)
            .max_by_key(|draft| (draft.changed, draft.ports == ports, draft.room() >= count, draft.room()));
        let draft = match best {
            Some(draft) => draft,
            None => {
                drafts.push(Draft { old: None, ports: ports.clone(), endpoints: Vec::new(), changed: true });
                let last = drafts.len() - 1;
                &mut drafts[last]
            }
        };
        draft.changed = true;
        draft.ports.clone_from(&ports);
        let taken = draft.room().min(new.len());
        draft.endpoints.extend(new.drain(..taken));
    }
}

fn finish(service: &Service, family: Family, mut drafts: Vec<Draft>, silent: &HashMap<&str, String>) -> Plan {
    let labels = labels(service);
    let mut plan = Plan::default();
    // Keep one slice, so that clients can see that the Service has no endpoints.
    if drafts.iter().all(|draft| draft.endpoints.is_empty()) {
        match drafts.is_empty() {
            true => drafts.push(Draft { old: None, ports: Vec::new(), endpoints: Vec::new(), changed: true }),
            false => plan.delete.extend(drafts.drain(1..).filter_map(|draft| draft.old)),
        }
    } else {
        let (kept, empty): (Vec<_>, Vec<_>) = drafts.into_iter().partition(|draft| !draft.endpoints.is_empty());
        drafts = kept;
        plan.delete.extend(empty.into_iter().filter_map(|draft| draft.old));
    }
    for draft in drafts {
        let annotations = annotations(&draft, silent);
        let (ports, endpoints) = (Some(slice_ports(&draft.ports)), Some(draft.endpoints));
        match draft.old {
            Some(old)
                if draft.changed
                    || old.metadata.labels.as_ref() != Some(&labels)
                    || old.metadata.annotations != annotations =>
            {
                let mut slice = (*old).clone();
                slice.metadata.labels = Some(labels.clone());
                slice.metadata.annotations = annotations;
                plan.update.push(EndpointSlice { ports, endpoints, ..slice });
            }
            Some(_) => {}
            None => plan.create.push(EndpointSlice {
                metadata: ObjectMeta {
                    generate_name: Some(format!("{}-", service.metadata.name.as_deref().unwrap_or_default())),
                    namespace: service.metadata.namespace.clone(),
                    labels: Some(labels.clone()),
                    annotations,
                    owner_references: Some(vec![controller_reference("v1", "Service", &service.metadata)]),
                    ..ObjectMeta::default()
                },
                address_type: family.name().to_owned(),
                ports,
                endpoints,
            }),
        }
    }
    plan
}

/// The legacy Endpoints object, with all addresses of the Service's primary family. Terminating pods are left out.
pub fn legacy(service: &Service, slices: &[Arc<EndpointSlice>]) -> Endpoints {
    type Addresses = BTreeMap<String, EndpointAddress>;
    let mut subsets: BTreeMap<Ports, (Addresses, Addresses)> = BTreeMap::new();
    let (mut count, mut left_out) = (0, false);
    let family = families(service)[0].name();
    for slice in slices.iter().filter(|slice| slice.address_type == family) {
        for endpoint in slice.endpoints.iter().flatten() {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let ready = conditions.ready != Some(false);
            if conditions.terminating == Some(true) && !ready {
                continue;
            }
            if count == LEGACY_ADDRESSES_MAX {
                left_out = true;
                continue;
            }
            let Some(ip) = endpoint.addresses.first() else { continue };
            count += 1;
            let address = EndpointAddress {
                ip: ip.clone(),
                hostname: endpoint.hostname.clone(),
                node_name: endpoint.node_name.clone(),
                target_ref: endpoint.target_ref.clone(),
            };
            let subset = subsets.entry(ports_key(slice)).or_default();
            let side = if ready { &mut subset.0 } else { &mut subset.1 };
            side.insert(ip.clone(), address);
        }
    }
    let subsets: Vec<EndpointSubset> = subsets
        .into_iter()
        .map(|(ports, (ready, waiting))| {
            let some = |addresses: Addresses| (!addresses.is_empty()).then(|| addresses.into_values().collect());
            let ports: Vec<LegacyPort> = ports
                .into_iter()
                .map(|(name, protocol, port, app_protocol)| LegacyPort {
                    name: Some(name).filter(|name| !name.is_empty()),
                    protocol: Some(protocol),
                    port: port.unwrap_or_default(),
                    app_protocol,
                })
                .collect();
            let ports = (!ports.is_empty()).then_some(ports);
            EndpointSubset { addresses: some(ready), not_ready_addresses: some(waiting), ports }
        })
        .collect();
    let mut labels: Labels = service.metadata.labels.clone().unwrap_or_default();
    labels.insert(LEGACY_MANAGED_BY.to_owned(), "endpoint-controller".to_owned());
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    Endpoints {
        metadata: ObjectMeta {
            name: service.metadata.name.clone(),
            namespace: service.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: left_out.then(|| [(OVER_CAPACITY.to_owned(), "truncated".to_owned())].into_iter().collect()),
            owner_references: Some(vec![controller_reference("v1", "Service", &service.metadata)]),
            ..ObjectMeta::default()
        },
        subsets: (!subsets.is_empty()).then_some(subsets),
    }
}

/// The slices of the Service `default/kubernetes`: one per server port, since all endpoints of a slice share their
/// ports.
pub fn api_slices(service: &Service, servers: &BTreeSet<std::net::SocketAddr>) -> Vec<EndpointSlice> {
    let mut by_port: BTreeMap<u16, Vec<Endpoint>> = BTreeMap::new();
    for server in servers {
        let conditions = Some(EndpointConditions { ready: Some(true), ..EndpointConditions::default() });
        let addresses = vec![server.ip().to_string()];
        by_port.entry(server.port()).or_default().push(Endpoint { addresses, conditions, ..Endpoint::default() });
    }
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let slices = by_port.into_iter().enumerate().map(|(at, (port, endpoints))| EndpointSlice {
        metadata: ObjectMeta {
            name: Some(if at == 0 { name.to_owned() } else { format!("{name}-{port}") }),
            namespace: service.metadata.namespace.clone(),
            labels: Some([(SERVICE_NAME.to_owned(), name.to_owned())].into_iter().collect()),
            owner_references: Some(vec![controller_reference("v1", "Service", &service.metadata)]),
            ..ObjectMeta::default()
        },
        address_type: "IPv4".to_owned(),
        ports: Some(slice_ports(&vec![("https".to_owned(), "TCP".to_owned(), Some(i32::from(port)), None)])),
        endpoints: Some(endpoints),
    });
    slices.collect()
}

/// Converts user-written Endpoints to slices.
pub fn mirrored(endpoints: &Endpoints) -> Vec<EndpointSlice> {
    let meta = &endpoints.metadata;
    let name = meta.name.as_deref().unwrap_or_default();
    let mut labels = meta.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name.to_owned());
    labels.insert(MANAGED_BY.to_owned(), MIRROR.to_owned());
    let copy = |ready: bool| {
        move |address: &EndpointAddress| Endpoint {
            addresses: vec![address.ip.clone()],
            conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
            hostname: address.hostname.clone(),
            node_name: non_empty(address.node_name.as_deref()),
            target_ref: address.target_ref.clone(),
            ..Endpoint::default()
        }
    };
    let mut slices = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| {
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
            (port.name.clone().unwrap_or_default(), protocol, Some(port.port), non_empty(port.app_protocol.as_deref()))
        });
        let ports = slice_ports(&ports.collect());
        let ready = subset.addresses.iter().flatten().map(copy(true));
        let all: Vec<Endpoint> = ready.chain(subset.not_ready_addresses.iter().flatten().map(copy(false))).collect();
        // A slice has a single IP family.
        let (four, six): (Vec<Endpoint>, Vec<Endpoint>) =
            all.into_iter().partition(|endpoint| !endpoint.addresses[0].contains(':'));
        for (address_type, family) in [("IPv4", four), ("IPv6", six)] {
            slices.extend(
                family.chunks(SLICE_ENDPOINTS_MAX).map(|endpoints| (address_type, ports.clone(), endpoints.to_vec())),
            );
        }
    }
    let slices = slices.into_iter().enumerate().map(|(at, (address_type, ports, endpoints))| EndpointSlice {
        metadata: ObjectMeta {
            name: Some(format!("{name}-mirrored-{at}")),
            namespace: meta.namespace.clone(),
            labels: Some(labels.clone()),
            owner_references: Some(vec![controller_reference("v1", "Endpoints", meta)]),
            ..ObjectMeta::default()
        },
        address_type: address_type.to_owned(),
        ports: Some(ports),
        endpoints: Some(endpoints),
    });
    slices.collect()
}

/// Earlier versions stored empty strings in Services and Endpoints, which an EndpointSlice may not have.
fn non_empty(text: Option<&str>) -> Option<String> {
    text.filter(|text| !text.is_empty()).map(str::to_owned)
}
