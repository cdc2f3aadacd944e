//! The snapshot: every node's properties, capacity and pods, in the form that the plugins read.
//!
//! ```text
//!   Node, Pod events ──▶ Snapshot (numbers by node index) ──place(PodInfo)──▶ node | Unschedulable
//!                            ▲                                  │
//!                            └───────────── assume ─────────────┘   (so that the next pod sees it taken)
//! ```
//!
//! Pure: no clock, no I/O, no randomness; the same events in the same order give the same placements. It never decides
//! where a pod goes; [`super::core`] and [`super::plugins`] do. Fed only by the scheduler's actor.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::affinity_index::{Crowd, SortId};
use super::budgets::Budgets;
use super::core::{Buffers, Verdicts};
use super::fit::Causes;
use super::gangs::Gangs;
use super::needs::Need;
use super::peers::Peer;
use super::plugins::image_locality::Images;
use super::plugins::runtime_class::Runtimes;
use super::plugins::spread::Groups;
use super::plugins::tasks::Advertised;
use super::plugins::volume_limits::Limits;
use super::plugins::volume_restrictions::Users;
use super::plugins::{Event, Rules};
use super::preemption::Promises;
use super::profiles::Profiles;
use super::ranking::Ranking;
use super::requests::{AMOUNT_MAX, HostPort, PodInfo, Requests, milli, spread_group, whole};
use phalanx_api::meta::MIRROR;

pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A node's index in the arrays. Stable for the lifetime of the snapshot.
pub type NodeIndex = u32;

/// The causes of rejections that a change may have removed.
pub type Eased = Causes;

/// The pods and the remaining capacity of every node.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub(super) rules: Rules,
    pub(super) profiles: Profiles,
    pub(super) by_name: HashMap<Arc<str>, NodeIndex>,
    pub(super) nodes: Vec<NodeFacts>,
    /// The frequently read numbers, parallel to `nodes`.
    pub(super) room: Vec<Room>,
    /// The rarely requested resources, parallel to `nodes`.
    pub(super) special: Vec<Special>,
    /// How many nodes have been ranked by name.
    numbered: usize,
    pub(super) zones: HashMap<String, u32>,
    /// By UID. Boxed, so that the hash table's unused slots stay small.
    pub(super) pods: HashMap<Arc<str>, Box<Accounted>>,
    /// The pods of each node with their priorities, parallel to `nodes`.
    pub(super) residents: Vec<Vec<(i32, Arc<str>)>>,
    /// How many pods there are of each priority.
    pub(super) priorities: BTreeMap<i32, usize>,
    pub(super) groups: Groups,
    pub(super) crowd: Crowd,
    pub(super) images: Images,
    pub(super) runtimes: Runtimes,
    pub(super) tasks: Advertised,
    pub(super) users: Users,
    pub(super) limits: Limits,
    pub(super) gangs: Gangs,
    pub(super) budgets: Budgets,
    pub(super) promises: Promises,
    pub(super) verdicts: Verdicts,
    pub(super) buffers: Buffers,
    pub(super) ranking: Ranking,
    pub(super) present: usize,
    /// The number of pods whose written binding the watch has not reported yet.
    unseen: usize,
}

/// A node's static properties.
#[derive(Debug, Default, PartialEq)]
pub struct NodeFacts {
    pub name: Arc<str>,
    /// False for a node that pods name but that was never seen, or was deleted.
    pub present: bool,
    pub ready: bool,
    pub unschedulable: bool,
    pub labels: BTreeMap<String, String>,
    /// Key, value, effect.
    pub taints: Vec<(String, String, String)>,
    pub lacks: Vec<Need>,
    /// The values that plugins extract from the node, by plugin name.
    pub notes: BTreeMap<&'static str, String>,
}

/// A node's capacity and usage. Fits in one cache line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    pub cpu_milli: i64,
    pub memory_bytes: i64,
    pub cpu_used_milli: i64,
    pub memory_used_bytes: i64,
    pub scored_cpu_used_milli: i64,
    pub scored_memory_used_bytes: i64,
    pub pods: u32,
    pub pods_max: u32,
    /// 0 for no zone.
    pub zone: u32,
    /// The node's rank by name, which breaks ties.
    pub number: u32,
}

/// A node's other resources, and its host ports in use.
#[derive(Debug, Default)]
pub struct Special {
    extended: Vec<(Arc<str>, Extended)>,
    pub host_ports: Vec<HostPort>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Extended {
    allocatable: i64,
    used: i64,
}

/// A pod that has a node.
#[derive(Debug)]
pub(super) struct Accounted {
    node: NodeIndex,
    pub name: Arc<str>,
    pub requests: Requests,
    pub priority: i32,
    group: Option<u64>,
    pub peer: Arc<Peer>,
    /// The pod's sort in the affinity index, while it is counted there.
    pub sort: SortId,
    /// Placed here, and not yet seen with its node in the store.
    assumed: bool,
    /// The pod is assumed and its binding is written, so the watch will report it.
    bound: bool,
}

impl Snapshot {
    pub fn new() -> Snapshot {
        Snapshot::default()
    }

    /// The number of nodes that exist.
    pub fn node_count(&self) -> usize {
        self.present
    }

    pub fn node_name(&self, node: NodeIndex) -> &Arc<str> {
        &self.nodes[node as usize].name
    }

    /// The number of pods that run on the named node or are assigned to it.
    pub fn pods_on(&self, node: &str) -> usize {
        self.by_name.get(node).map_or(0, |&at| self.room[at as usize].pods as usize)
    }

    /// The number of pods whose written binding the watch has not reported yet.
    pub fn unseen(&self) -> usize {
        self.unseen
    }

    pub fn is_accounted(&self, uid: &str) -> bool {
        self.pods.contains_key(uid)
    }

    /// The UIDs of all pods that hold capacity, for comparison with a fresh list.
    pub fn accounted(&self) -> impl Iterator<Item = &Arc<str>> {
        self.pods.keys()
    }

    /// Extracts everything that the plugins need from a pending pod.
    pub fn read(&self, pod: &Pod) -> PodInfo {
        let mut info = PodInfo::of(pod);
        let notes = self.rules.notes(|plugin| (plugin.pod_note)(pod));
        if !notes.is_empty() {
            Arc::make_mut(&mut info.constraints).notes = notes;
        }
        info.profile = self.profiles.place_of(pod).unwrap_or(0);
        info
    }

    /// Replaces the profiles. Pods that were read before must be read again.
    pub fn set_profiles(&mut self, profiles: Profiles) {
        self.profiles = profiles;
        self.ranking.forget();
    }

    /// Whether one of the profiles is responsible for this pod.
    pub fn is_for(&self, pod: &Pod) -> bool {
        self.profiles.place_of(pod).is_some()
    }

    /// Records a node's current state. Returns the rejections that may no longer hold.
    pub fn upsert_node(&mut self, node: &Node) -> Eased {
        self.promises.look_anew();
        let node_index = self.index_of(node.metadata.name.as_deref().unwrap_or_default());
        let at = node_index as usize;
        let zone = node.metadata.labels.as_ref().and_then(|labels| labels.get(ZONE_LABEL));
        let zone = zone.map_or(0, |zone| self.zone_id(zone));
        if mem::replace(&mut self.room[at].zone, zone) != zone {
            self.groups.look_anew();
            self.ranking.forget();
        }
        let grown = self.resize(at, node);
        self.ranking.touch(node_index);
        let images = node.status.as_ref().and_then(|status| status.images.as_deref());
        if self.images.set(node_index, images.unwrap_or_default()) {
            self.ranking.forget();
        }
        let notes = self.rules.notes(|plugin| (plugin.node_note)(node));
        let now = NodeFacts { notes, ..NodeFacts::of(node, Arc::clone(&self.nodes[at].name)) };
        let before = mem::replace(&mut self.nodes[at], now);
        let now = &self.nodes[at];
        if before.present != now.present || before.labels != now.labels || before.taints != now.taints {
            self.crowd.look_anew();
        }
        if before != *now {
            if before.present {
                self.runtimes.remove(&before.labels);
            }
            self.runtimes.add(&now.labels);
            self.tasks.set(node_index, Some(node));
            self.verdicts.rejudge(self.rules, node_index, now);
            self.ranking.forget();
        }
        if !before.present {
            self.present += 1;
            return Causes::ALL;
        }
        self.rules.eased_by(&Event::Node { before: &before, now, grown })
    }

    /// Forgets a node; its pods stay accounted until they are removed. Returns the rejections that may no longer hold.
    pub fn remove_node(&mut self, name: &str) -> Eased {
        let Some(&node) = self.by_name.get(name) else { return Causes::NONE };
        let facts = &mut self.nodes[node as usize];
        if !facts.present {
            return Causes::NONE;
        }
        facts.present = false;
        self.runtimes.remove(&facts.labels);
        self.tasks.set(node, None);
        self.promises.look_anew();
        self.present -= 1;
        self.verdicts.rejudge(self.rules, node, facts);
        self.crowd.look_anew();
        self.images.set(node, &[]);
        self.ranking.forget();
        self.rules.eased_by(&Event::NodeGone)
    }

    /// Sets the labels of a namespace; `None` if it was deleted. Returns the rejections that may no longer hold.
    pub fn set_namespace(&mut self, name: &str, labels: Option<&BTreeMap<String, String>>) -> Eased {
        self.promises.look_anew();
        if self.crowd.set_namespace(name, labels) { self.rules.eased_by(&Event::Namespace) } else { Causes::NONE }
    }

    /// Records a PodDisruptionBudget. Returns the rejections that may no longer hold.
    pub fn upsert_budget(&mut self, budget: &PodDisruptionBudget) -> Eased {
        self.promises.look_anew();
        if self.budgets.upsert(budget) { Causes::BUDGETS } else { Causes::NONE }
    }

    pub fn remove_budget(&mut self, budget: &PodDisruptionBudget) -> Eased {
        self.promises.look_anew();
        self.budgets.remove(budget);
        Causes::BUDGETS
    }

    /// Accounts for a pod in its stored state. Returns the rejections that may no longer hold.
    pub fn upsert_pod(&mut self, pod: &Pod) -> Eased {
        let Some(uid) = pod.metadata.uid.as_deref() else { return Causes::NONE };
        let spec = pod.spec.as_ref();
        let node = spec.and_then(|spec| spec.node_name.as_deref()).filter(|name| !name.is_empty());
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase.is_some_and(phalanx_pods::has_ended) {
            let eased = self.remove_pod(uid);
            if phase == Some("Succeeded") {
                self.gangs.finish(pod);
            }
            return eased;
        }
        let Some(node) = node else {
            // An assumed pod appears without its node until the watch reports the binding. A terminating one will never
            // be bound.
            return if pod.metadata.deletion_timestamp.is_some() { self.forget(uid) } else { Causes::NONE };
        };
        let node = self.index_of(node);
        let requests = Requests::held(pod);
        if let Some(known) = self.pods.get_mut(uid)
            && known.node == node
            && known.requests == requests
            && known.peer.is_still(pod)
        {
            let is_news = mem::take(&mut known.assumed);
            self.unseen -= usize::from(mem::take(&mut known.bound));
            return if is_news { self.rules.eased_by(&Event::PodCame) } else { Causes::NONE };
        }
        // A pod whose node and requests are unchanged frees no capacity.
        let gone = self.take(uid).filter(|(_, before)| before.node != node || before.requests != requests);
        let eased = gone.map_or(Causes::NONE, |(_, gone)| self.rules.eased_by(&Event::PodGone(&gone.requests)));
        // A node keeps a static pod running even if its mirror pod is deleted, so it cannot be preempted.
        let is_static = pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR));
        let accounted = Accounted {
            node,
            name: Arc::from(pod.metadata.name.as_deref().unwrap_or_default()),
            requests,
            priority: if is_static { i32::MAX } else { spec.and_then(|spec| spec.priority).unwrap_or(0) },
            group: spread_group(pod),
            peer: Arc::new(Peer::of(pod)),
            sort: 0,
            assumed: false,
            bound: false,
        };
        self.account(Arc::from(uid), accounted);
        eased.with(self.rules.eased_by(&Event::PodCame))
    }

    /// Frees the capacity of a pod that was deleted or has finished.
    pub fn remove_pod(&mut self, uid: &str) -> Eased {
        self.gangs.forget(uid);
        match self.take(uid) {
            Some((_, gone)) => self.rules.eased_by(&Event::PodGone(&gone.requests)),
            None => Causes::NONE,
        }
    }

    /// Removes a pod from all counts.
    pub(super) fn take(&mut self, uid: &str) -> Option<(Arc<str>, Accounted)> {
        let (uid, pod) = self.pods.remove_entry(uid)?;
        let pod = *pod;
        self.unseen -= usize::from(pod.bound);
        let Accounted { node, ref requests, priority, group, sort, .. } = pod;
        self.ranking.touch(node);
        self.promises.look_anew();
        self.users.remove(&requests.claims, &uid);
        self.gangs.remove(&pod.peer);
        let (room, special) = (&mut self.room[node as usize], &mut self.special[node as usize]);
        room.cpu_used_milli -= requests.cpu_milli;
        room.memory_used_bytes -= requests.memory_bytes;
        room.scored_cpu_used_milli -= requests.scored_cpu_milli;
        room.scored_memory_used_bytes -= requests.scored_memory_bytes;
        room.pods -= 1;
        for (resource, amount) in &requests.extended {
            special.amounts(resource).used -= amount;
        }
        for port in &requests.host_ports {
            if let Some(at) = special.host_ports.iter().position(|used| used == port) {
                special.host_ports.swap_remove(at);
            }
        }
        if let Some(group) = group {
            self.groups.remove(group, node, room.zone);
        }
        self.crowd.remove(sort, node);
        let residents = &mut self.residents[node as usize];
        if let Some(at) = residents.iter().position(|(_, resident)| *resident == uid) {
            residents.swap_remove(at);
        }
        if let Some(pods) = self.priorities.get_mut(&priority) {
            *pods -= 1;
            if *pods == 0 {
                self.priorities.remove(&priority);
            }
        }
        Some((uid, pod))
    }

    /// Reserves a placed pod's capacity before its binding is written, so that the next pod sees it as used.
    pub fn assume(&mut self, pod: &PodInfo, node: NodeIndex) {
        self.take(&pod.uid);
        self.renounce(&pod.uid);
        let accounted = Accounted {
            node,
            name: Arc::clone(&pod.name),
            requests: pod.requests.clone(),
            priority: pod.priority,
            group: pod.group,
            peer: Arc::clone(&pod.peer),
            sort: 0,
            assumed: true,
            bound: false,
        };
        self.account(Arc::clone(&pod.uid), accounted);
    }

    /// Records that an assumed pod's binding is written. The watch may have reported it already.
    pub fn note_bound(&mut self, uid: &str) {
        if let Some(known) = self.pods.get_mut(uid)
            && known.assumed
            && !mem::replace(&mut known.bound, true)
        {
            self.unseen += 1;
        }
    }

    /// Undoes an assumption after a failed binding. Does nothing if the watch has reported the pod on its node.
    pub fn forget(&mut self, uid: &str) -> Eased {
        match self.pods.get(uid) {
            Some(known) if known.assumed => self.remove_pod(uid),
            _ => Causes::NONE,
        }
    }

    pub(super) fn account(&mut self, uid: Arc<str>, mut pod: Accounted) {
        let node = pod.node;
        self.unseen += usize::from(pod.bound);
        self.ranking.touch(node);
        self.promises.look_anew();
        self.users.add(&pod.requests.claims, &uid);
        self.gangs.add(&pod.peer);
        pod.sort = self.crowd.add(&mut pod.peer, node);
        self.residents[node as usize].push((pod.priority, Arc::clone(&uid)));
        *self.priorities.entry(pod.priority).or_default() += 1;
        let requests = &pod.requests;
        let (room, special) = (&mut self.room[node as usize], &mut self.special[node as usize]);
        room.cpu_used_milli += requests.cpu_milli;
        room.memory_used_bytes += requests.memory_bytes;
        room.scored_cpu_used_milli += requests.scored_cpu_milli;
        room.scored_memory_used_bytes += requests.scored_memory_bytes;
        room.pods += 1;
        for (resource, amount) in &requests.extended {
            special.amounts(resource).used += amount;
        }
        special.host_ports.extend(requests.host_ports.iter().cloned());
        if let Some(group) = pod.group {
            self.groups.add(group, node, room.zone);
        }
        self.pods.insert(uid, Box::new(pod));
    }

    /// Updates a node's capacity. Returns whether any resource has grown.
    fn resize(&mut self, at: usize, node: &Node) -> bool {
        let status = node.status.as_ref();
        let allocatable = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        let amount = |resource: &str| allocatable.and_then(|all| all.get(resource));
        let (room, special) = (&mut self.room[at], &mut self.special[at]);
        let cpu_milli = amount("cpu").map_or(0, milli).clamp(0, AMOUNT_MAX);
        let memory_bytes = amount("memory").map_or(0, whole).clamp(0, AMOUNT_MAX);
        let pods_max = amount("pods").map_or(0, |pods| u32::try_from(whole(pods).max(0)).unwrap_or(u32::MAX));
        let mut grown = cpu_milli > room.cpu_milli || memory_bytes > room.memory_bytes || pods_max > room.pods_max;
        *room = Room { cpu_milli, memory_bytes, pods_max, ..*room };
        for resource in allocatable.into_iter().flat_map(BTreeMap::keys) {
            if !matches!(resource.as_str(), "cpu" | "memory" | "pods") {
                special.amounts(resource);
            }
        }
        // Including the resources that the node no longer has.
        for (resource, extended) in &mut special.extended {
            let now = amount(resource).map_or(0, whole).clamp(0, AMOUNT_MAX);
            grown |= now > extended.allocatable;
            extended.allocatable = now;
        }
        grown
    }

    fn index_of(&mut self, name: &str) -> NodeIndex {
        if let Some(&node) = self.by_name.get(name) {
            return node;
        }
        let node = self.nodes.len() as NodeIndex;
        let name: Arc<str> = Arc::from(name);
        self.nodes.push(NodeFacts { name: Arc::clone(&name), ..NodeFacts::default() });
        self.room.push(Room::default());
        self.special.push(Special::default());
        self.residents.push(Vec::new());
        self.by_name.insert(name, node);
        self.groups.look_anew();
        self.crowd.look_anew();
        self.verdicts.add_absent();
        self.ranking.forget();
        node
    }

    fn zone_id(&mut self, zone: &str) -> u32 {
        if let Some(&id) = self.zones.get(zone) {
            return id;
        }
        let id = self.zones.len() as u32 + 1;
        self.zones.insert(zone.to_owned(), id);
        self.groups.look_anew();
        id
    }

    /// Ranks the nodes by name if any were added, so that ties are broken without comparing names.
    pub(super) fn number_names(&mut self) {
        if self.numbered == self.nodes.len() {
            return;
        }
        self.numbered = self.nodes.len();
        let mut sorted: Vec<usize> = (0..self.numbered).collect();
        sorted.sort_by(|&a, &b| self.nodes[a].name.cmp(&self.nodes[b].name));
        for (number, at) in (0..).zip(sorted) {
            self.room[at].number = number;
        }
    }
}

impl NodeFacts {
    fn of(node: &Node, name: Arc<str>) -> NodeFacts {
        let spec = node.spec.as_ref();
        let taints = spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default().iter();
        let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let facts = NodeFacts {
            name,
            present: true,
            ready: conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            unschedulable: spec.and_then(|spec| spec.unschedulable).unwrap_or(false),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: taints
                .map(|taint| (taint.key.clone(), taint.value.clone().unwrap_or_default(), taint.effect.clone()))
                .chain(super::pressure::taint(conditions))
                .collect(),
            lacks: Need::lacking(conditions),
            notes: BTreeMap::new(),
        };
        super::suspects::closed(facts)
    }
}

impl Special {
    /// Whether `amount` is left of a resource other than CPU and memory. A negative amount stands for capacity that
    /// would be freed.
    pub fn has(&self, resource: &str, amount: i64) -> bool {
        let known = self.extended.iter().find(|(name, _)| &**name == resource);
        known.is_some_and(|(_, extended)| extended.used + amount <= extended.allocatable)
    }

    /// The usage and the capacity of such a resource.
    pub fn amount(&self, resource: &str) -> Option<(i64, i64)> {
        let (_, known) = self.extended.iter().find(|(name, _)| &**name == resource)?;
        Some((known.used, known.allocatable))
    }

    fn amounts(&mut self, resource: &str) -> &mut Extended {
        let known = self.extended.iter().position(|(name, _)| &**name == resource);
        let at = known.unwrap_or_else(|| {
            self.extended.push((Arc::from(resource), Extended::default()));
            self.extended.len() - 1
        });
        &mut self.extended[at].1
    }
}
