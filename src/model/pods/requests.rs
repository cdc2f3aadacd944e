//! A pod's requirements on a node, reduced to numbers and interned constraints, so that scheduling compares integers.
//!
//! Pure. Must never keep a whole `Pod`, because the snapshot may account for a million. The scheduler's actor calls it
//! for every pending pod, and the snapshot for pods that already have a node.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, PodStatus, Toleration,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::needs::Need;
use super::peers::Peer;
use super::pod_level;
use super::volumes::{VolumeNeeds, claims_in_use};
use phalanx_api as api;
pub use phalanx_api::selector::{Operator, Requirement};

/// What a container without a request counts for when nodes are scored (never when they are filtered), as in
/// Kubernetes.
const DEFAULT_CPU_MILLI: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

/// The upper limit of any request or capacity (8 PiB of memory), so that no calculation overflows.
pub const AMOUNT_MAX: i64 = 1 << 53;

/// The taint of a node under memory pressure. As in Kubernetes, it repels only BestEffort pods.
pub const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
/// The reason of a node's pressure condition that was true a short while ago.
pub const RECENT_PRESSURE: &str = "RecentPressure";

/// Everything that the scheduler needs to know about a pending pod.
#[derive(Clone, Debug, PartialEq)]
pub struct PodInfo {
    pub uid: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub requests: Requests,
    pub constraints: Arc<Constraints>,
    /// Pods of one group are spread over nodes and zones. See [`spread_group`].
    pub group: Option<u64>,
    /// The pod's labels, and its constraints on other pods.
    pub peer: Arc<Peer>,
    pub priority: i32,
    /// Whether the pod may preempt pods of lower priority.
    pub preempts: bool,
    /// The images of its containers, as written in the spec.
    pub images: Arc<[String]>,
    /// The state of its claims. The node affinity of its volumes is in the constraints.
    pub volumes: VolumeNeeds,
    /// The index of its scheduler profile. Set by the scheduler.
    pub profile: usize,
}

/// Resources and ports that a pod takes from its node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    pub cpu_milli: i64,
    pub memory_bytes: i64,
    /// Like `cpu_milli` and `memory_bytes`, but never zero. Used for scoring.
    pub scored_cpu_milli: i64,
    pub scored_memory_bytes: i64,
    /// All other resources by name, such as `ephemeral-storage` and `example.com/gpu`. Sorted.
    pub extended: Box<[(Arc<str>, i64)]>,
    pub host_ports: Box<[HostPort]>,
    /// The PersistentVolumeClaims that the pod may share with others, as `namespace/name`. Empty if only the spec was
    /// read.
    pub claims: Box<[Arc<str>]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub port: i32,
    pub protocol: Arc<str>,
    /// Empty for all addresses.
    pub ip: Arc<str>,
}

impl HostPort {
    pub fn conflicts(&self, other: &HostPort) -> bool {
        let every = |ip: &str| ip.is_empty() || ip == "0.0.0.0" || ip == "::";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || every(&self.ip) || every(&other.ip))
    }
}

/// The constraints that depend only on a node's own properties, not on its pods. Pods of one template share them, and
/// the snapshot caches the result for each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Constraints {
    pub node_selector: Vec<(String, String)>,
    /// Alternatives; `None` when nothing is required. An empty list matches no node.
    pub required: Option<Vec<Term>>,
    pub preferred: Vec<(i32, Term)>,
    pub tolerations: Vec<Tolerates>,
    pub needs: Vec<Need>,
    /// The node affinity of each volume that has one, as alternatives. All volumes must be accessible.
    pub volumes: Vec<Vec<Term>>,
    /// Values that scheduler plugins extract from the pod, by plugin name. Set by the scheduler.
    pub notes: BTreeMap<&'static str, String>,
}

/// One node selector term: all requirements must hold. A term without any matches nothing (Kubernetes' rule).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Term {
    pub labels: Vec<Requirement>,
    pub fields: Vec<Requirement>,
}

/// A toleration; `None` fields match everything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tolerates {
    pub key: Option<String>,
    /// `None` for operator `Exists`.
    pub value: Option<String>,
    pub effect: Option<String>,
}

impl PodInfo {
    pub fn of(pod: &Pod) -> PodInfo {
        let text = |part: &Option<String>| Arc::from(part.as_deref().unwrap_or_default());
        let spec = pod.spec.as_ref();
        PodInfo {
            uid: text(&pod.metadata.uid),
            namespace: text(&pod.metadata.namespace),
            name: text(&pod.metadata.name),
            requests: Requests { claims: claims_in_use(pod), ..spec.map(Requests::of).unwrap_or_default() },
            constraints: Arc::new(Constraints {
                needs: Need::of(pod),
                ..spec.map(Constraints::of).unwrap_or_default()
            }),
            group: spread_group(pod),
            peer: Arc::new(Peer::of(pod)),
            priority: spec.and_then(|spec| spec.priority).unwrap_or(0),
            images: spec.map(images).unwrap_or_default(),
            // An extra replica may be needed for a moment only, and a preemption cannot be undone.
            preempts: spec.and_then(|spec| spec.preemption_policy.as_deref()) != Some("Never")
                && crate::failover::replaces(pod).is_none(),
            volumes: VolumeNeeds::default(),
            profile: 0,
        }
    }

    /// Whether the two pods are equivalent for scheduling.
    pub fn is_like(&self, other: &PodInfo) -> bool {
        // Destructured, so that a new field does not compile until it is handled here.
        let PodInfo {
            uid: _,
            name: _,
            namespace,
            requests,
            constraints,
            group,
            peer,
            priority,
            preempts,
            images,
            volumes,
            profile,
        } = self;
        *namespace == other.namespace
            && *group == other.group
            && (*priority, *preempts) == (other.priority, other.preempts)
            && *requests == other.requests
            && *images == other.images
            && *constraints == other.constraints
            && *peer == other.peer
            && *volumes == other.volumes
            && *profile == other.profile
    }

    /// Makes the two pods share their equal parts in memory: a million pending pods come from a few templates.
    pub fn share(&mut self, other: &PodInfo) {
        fn hold<T: PartialEq + ?Sized>(own: &mut Arc<T>, other: &Arc<T>) {
            if !Arc::ptr_eq(own, other) && **own == **other {
                *own = Arc::clone(other);
            }
        }
        hold(&mut self.namespace, &other.namespace);
        hold(&mut self.constraints, &other.constraints);
        hold(&mut self.peer, &other.peer);
        hold(&mut self.images, &other.images);
    }

    #[must_use]
    pub fn with_volumes(mut self, mut needs: VolumeNeeds) -> PodInfo {
        if !needs.affinity.is_empty() {
            Arc::make_mut(&mut self.constraints).volumes = std::mem::take(&mut needs.affinity);
        }
        self.volumes = needs;
        self
    }
}

/// The group within which a pod is spread by default: pods with the same controller, or else with the same labels. This
/// is a hash; groups that collide are merely spread together. As in Kubernetes, a pod with its own spread constraints
/// has no group.
pub fn spread_group(pod: &Pod) -> Option<u64> {
    let declared = pod.spec.as_ref().and_then(|spec| spec.topology_spread_constraints.as_ref());
    if declared.is_some_and(|constraints| !constraints.is_empty()) {
        return None;
    }
    let mut hash = DefaultHasher::new();
    pod.metadata.namespace.hash(&mut hash);
    let owners = pod.metadata.owner_references.as_deref().unwrap_or_default();
    match owners.iter().find(|owner| owner.controller == Some(true)) {
        Some(owner) => owner.uid.hash(&mut hash),
        None => {
            let labels = pod.metadata.labels.as_ref().filter(|labels| !labels.is_empty())?;
            labels.hash(&mut hash);
        }
    }
    Some(hash.finish())
}

impl Requests {
    /// Computes a pod's requests as Kubernetes does: the sum over containers and sidecars, or the largest need of any
    /// init container plus the sidecars started before it, whichever is more. Pod-level requests replace that, and the
    /// overhead is added.
    pub fn of(spec: &PodSpec) -> Requests {
        Self::sum(spec, Amounts::of, Amounts::of_shared(spec))
    }

    /// The requests of a pod that has a node. During a resize, the larger of the desired and the allocated resources.
    pub fn held(pod: &Pod) -> Requests {
        let Some(spec) = &pod.spec else { return Requests::default() };
        let status = pod.status.as_ref();
        let statuses =
            |list: fn(&PodStatus) -> Option<&Vec<ContainerStatus>>| status.and_then(list).into_iter().flatten();
        let statuses: Vec<_> = statuses(|of| of.container_statuses.as_ref())
            .chain(statuses(|of| of.init_container_statuses.as_ref()))
            .filter(|of| of.allocated_resources.is_some() || of.resources.is_some())
            .collect();
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        // An infeasible resize takes no capacity.
        let is_infeasible = conditions.iter().any(|condition| {
            condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible")
        });
        let enacted =
            status.and_then(|status| status.resources.as_ref()).and_then(|resources| resources.requests.as_ref());
        let mut shared = Amounts::of_shared(spec);
        if let Some(held) = enacted.filter(|_| pod_level::resources(spec).is_some()) {
            // For the other resources, the status has the sum of the containers and the overhead.
            let own = pod_level::requests(spec);
            let mut held = held.clone();
            held.retain(|name, _| own.contains_key(name.as_str()));
            let held = Amounts::of_quantities(&held);
            if is_infeasible { shared = held } else { shared.raise_to(&held) }
        }
        let asks = |container: &Container| {
            let wanted = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
            let mut amounts = Amounts::of(container);
            let Some(status) = statuses.iter().find(|status| status.name == container.name) else { return amounts };
            let enacted = status.resources.as_ref().and_then(|resources| resources.requests.as_ref());
            if is_infeasible && status.allocated_resources.is_some() {
                amounts = Amounts::default();
            }
            for held in [status.allocated_resources.as_ref(), enacted].into_iter().flatten() {
                // They are nearly always equal, which needs no computation.
                if is_infeasible || Some(held) != wanted {
                    amounts.raise_to(&Amounts::of_quantities(held));
                }
            }
            amounts
        };
        Requests { claims: claims_in_use(pod), ..Self::sum(spec, asks, shared) }
    }

    /// `shared` are the pod-level requests, which replace the containers' sum.
    fn sum(spec: &PodSpec, asks: impl Fn(&Container) -> Amounts, shared: Amounts) -> Requests {
        let mut total = Amounts::default();
        for container in &spec.containers {
            total.add(&asks(container));
        }
        let mut sidecars = Amounts::default();
        let mut init_peak = Amounts::default();
        for container in spec.init_containers.as_deref().unwrap_or_default() {
            let asks = asks(container);
            if container.restart_policy.as_deref() == Some("Always") {
                sidecars.add(&asks);
                init_peak.raise_to(&sidecars);
            } else {
                let mut peak = sidecars.clone();
                peak.add(&asks);
                init_peak.raise_to(&peak);
            }
        }
        total.add(&sidecars);
        total.raise_to(&init_peak);
        total.replace_by(shared);
        if let Some(overhead) = &spec.overhead {
            total.add(&Amounts::of_quantities(overhead));
        }
        let extended = total.extended.into_iter().filter(|(_, amount)| *amount > 0);
        Requests {
            cpu_milli: total.cpu_milli.min(AMOUNT_MAX),
            memory_bytes: total.memory_bytes.min(AMOUNT_MAX),
            scored_cpu_milli: total.scored_cpu_milli.min(AMOUNT_MAX),
            scored_memory_bytes: total.scored_memory_bytes.min(AMOUNT_MAX),
            extended: extended.map(|(name, amount)| (name, amount.min(AMOUNT_MAX))).collect(),
            host_ports: host_ports(spec),
            claims: Box::default(),
        }
    }
}

fn images(spec: &PodSpec) -> Arc<[String]> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.filter_map(|container| container.image.clone()).collect()
}

fn host_ports(spec: &PodSpec) -> Box<[HostPort]> {
    let sidecars = spec.init_containers.as_deref().unwrap_or_default().iter();
    let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars);
    let ports = containers.flat_map(|container| container.ports.as_deref().unwrap_or_default());
    ports
        .filter_map(|port| {
            Some(HostPort {
                port: port.host_port.filter(|port| *port > 0)?,
                protocol: Arc::from(port.protocol.as_deref().unwrap_or("TCP")),
                ip: Arc::from(port.host_ip.as_deref().unwrap_or_default()),
            })
        })
        .collect()
}

/// Whether a pod's QoS class is above BestEffort: some container has a CPU or memory request or limit.
fn has_requests_or_limits(spec: &PodSpec) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let resources = containers.filter_map(|container| container.resources.as_ref()).chain(&spec.resources);
    let declared = resources.flat_map(|of| of.requests.iter().chain(&of.limits).flatten());
    declared.into_iter().any(|(name, amount)| matches!(name.as_str(), "cpu" | "memory") && whole(amount) > 0)
}

#[derive(Clone, Debug, Default)]
struct Amounts {
    cpu_milli: i64,
    memory_bytes: i64,
    scored_cpu_milli: i64,
    scored_memory_bytes: i64,
    extended: BTreeMap<Arc<str>, i64>,
}

impl Amounts {
    fn of(container: &Container) -> Amounts {
        let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let mut amounts = requests.map(Amounts::of_quantities).unwrap_or_default();
        let asks = |name: &str| requests.is_some_and(|requests| requests.contains_key(name));
        if !asks("cpu") {
            amounts.scored_cpu_milli = DEFAULT_CPU_MILLI;
        }
        if !asks("memory") {
            amounts.scored_memory_bytes = DEFAULT_MEMORY_BYTES;
        }
        amounts
    }

    fn of_quantities(quantities: &BTreeMap<String, Quantity>) -> Amounts {
        let mut amounts = Amounts::default();
        for (name, quantity) in quantities {
            match name.as_str() {
                "cpu" => amounts.cpu_milli = milli(quantity),
                "memory" => amounts.memory_bytes = whole(quantity),
                _ => {
                    amounts.extended.insert(Arc::from(name.as_str()), whole(quantity));
                }
            }
        }
        amounts.scored_cpu_milli = amounts.cpu_milli;
        amounts.scored_memory_bytes = amounts.memory_bytes;
        amounts
    }

    /// The pod-level requests; zero where none is set.
    fn of_shared(spec: &PodSpec) -> Amounts {
        let asked = pod_level::requests(spec);
        if asked.is_empty() {
            return Amounts::default();
        }
        Amounts::of_quantities(&asked.into_iter().map(|(name, amount)| (name.to_owned(), amount.clone())).collect())
    }

    fn replace_by(&mut self, other: Amounts) {
        for (own, other) in [
            (&mut self.cpu_milli, other.cpu_milli),
            (&mut self.memory_bytes, other.memory_bytes),
            (&mut self.scored_cpu_milli, other.scored_cpu_milli),
            (&mut self.scored_memory_bytes, other.scored_memory_bytes),
        ] {
            if other > 0 {
                *own = other;
            }
        }
        self.extended.extend(other.extended);
    }

    fn add(&mut self, other: &Amounts) {
        self.cpu_milli = self.cpu_milli.saturating_add(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.scored_cpu_milli = self.scored_cpu_milli.saturating_add(other.scored_cpu_milli);
        self.scored_memory_bytes = self.scored_memory_bytes.saturating_add(other.scored_memory_bytes);
        for (name, amount) in &other.extended {
            let sum = self.extended.entry(Arc::clone(name)).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    fn raise_to(&mut self, other: &Amounts) {
        self.cpu_milli = self.cpu_milli.max(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.scored_cpu_milli = self.scored_cpu_milli.max(other.scored_cpu_milli);
        self.scored_memory_bytes = self.scored_memory_bytes.max(other.scored_memory_bytes);
        for (name, amount) in &other.extended {
            let most = self.extended.entry(Arc::clone(name)).or_default();
            *most = (*most).max(*amount);
        }
    }
}

/// A quantity in thousandths, rounded up. An invalid one counts as zero; validation rejects those.
pub fn milli(quantity: &Quantity) -> i64 {
    api::quantity::Quantity::parse(&quantity.0).map_or(0, |quantity| quantity.milli())
}

/// A quantity in whole units, rounded up.
pub fn whole(quantity: &Quantity) -> i64 {
    api::quantity::Quantity::parse(&quantity.0).map_or(0, |quantity| quantity.value())
}

impl Constraints {
    pub fn of(spec: &PodSpec) -> Constraints {
        let selector = spec.node_selector.iter().flatten();
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let required = affinity
            .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref())
            .map(|selector| selector.node_selector_terms.iter().map(Term::of).collect());
        let preferred = affinity
            .and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_ref())
            .map(|terms| terms.iter().map(|term| (term.weight, Term::of(&term.preference))).collect());
        let mut tolerations: Vec<Tolerates> = spec.tolerations.iter().flatten().map(Tolerates::of).collect();
        if has_requests_or_limits(spec) {
            let (key, effect) = (Some(MEMORY_PRESSURE.to_owned()), Some("NoSchedule".to_owned()));
            tolerations.push(Tolerates { key, value: None, effect });
        }
        Constraints {
            needs: Vec::new(),
            node_selector: selector.map(|(key, value)| (key.clone(), value.clone())).collect(),
            required,
            preferred: preferred.unwrap_or_default(),
            tolerations,
            volumes: Vec::new(),
            notes: BTreeMap::new(),
        }
    }

    /// Whether a node with this name and these labels matches the pod's node selector and required affinity.
    pub fn selects(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let required = |terms: &Vec<Term>| terms.iter().any(|term| term.matches(name, labels));
        self.node_selector.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.required.as_ref().is_none_or(required)
    }

    pub fn tolerates(&self, key: &str, value: &str, effect: &str) -> bool {
        self.tolerations.iter().any(|toleration| toleration.covers(key, value, effect))
    }
}

impl Term {
    pub fn of(term: &NodeSelectorTerm) -> Term {
        let parse = |list: &Option<Vec<NodeSelectorRequirement>>| {
            list.as_deref().unwrap_or_default().iter().map(requirement).collect()
        };
        Term { labels: parse(&term.match_expressions), fields: parse(&term.match_fields) }
    }

    /// A term that matches only the node with this name.
    pub fn of_node(name: &str) -> Term {
        let named =
            Requirement { key: "metadata.name".to_owned(), operator: Operator::In, values: vec![name.to_owned()] };
        Term { labels: Vec::new(), fields: vec![named] }
    }

    pub fn matches(&self, node_name: &str, labels: &BTreeMap<String, String>) -> bool {
        if self.labels.is_empty() && self.fields.is_empty() {
            return false;
        }
        self.labels.iter().all(|want| want.holds(labels.get(&want.key).map(String::as_str)))
            && self.admits_name(node_name)
    }

    /// Whether a node with this name can match, given the right labels.
    pub fn admits_name(&self, node_name: &str) -> bool {
        let field = |key: &str| (key == "metadata.name").then_some(node_name);
        self.fields.iter().all(|want| want.holds(field(&want.key)))
    }
}

fn requirement(typed: &NodeSelectorRequirement) -> Requirement {
    let values = typed.values.clone().unwrap_or_default();
    Requirement { key: typed.key.clone(), operator: Operator::named(&typed.operator), values }
}

impl Tolerates {
    pub fn of(toleration: &Toleration) -> Tolerates {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let value = match toleration.operator.as_deref() {
            Some("Exists") => None,
            _ => Some(toleration.value.clone().unwrap_or_default()),
        };
        Tolerates { key: given(&toleration.key), value, effect: given(&toleration.effect) }
    }

    pub fn covers(&self, key: &str, value: &str, effect: &str) -> bool {
        self.key.as_deref().is_none_or(|own| own == key)
            && self.value.as_deref().is_none_or(|own| own == value)
            && self.effect.as_deref().is_none_or(|own| own == effect)
    }
}
