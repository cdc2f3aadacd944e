//! Assigns IP addresses to the pods of this node.
//!
//! Pods of the process runtime share the host's network, so each gets its own address in 127/8 (Linux binds the whole
//! range), which lets two pods use the same port. Nodes on one machine have disjoint ranges. Isolated pods get an
//! address from the node's part of the cluster range, unless CNI plugins choose it. [`Addresses`] is pure;
//! [`PodAddresses`] also persists addresses in the assignments, for the next agent.
//!
//! macOS binds only 127.0.0.1, so there all pods have that address and share its ports.
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::disk::{Assignment, Assignments};
use super::{Agent, AgentConfig, pod_setup};
use phalanx_network::ClusterNetwork;
use phalanx_network::paths::{Condition, Report};
use phalanx_network::pods::Adopted;

/// A range of IPv4 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodNetwork {
    pub base: Ipv4Addr,
    /// Length of the prefix, 8 to 30.
    pub prefix: u8,
}

impl PodNetwork {
    /// Returns the range of the node with this index on its machine: 254 addresses each, starting at 127.1.0.0/24.
    /// 127.0.x.y is left to the host.
    pub fn loopback(node_index: u16) -> Self {
        let index = u32::from(node_index) % 0xfe00;
        Self { base: Ipv4Addr::from(0x7f01_0000 + (index << 8)), prefix: 24 }
    }

    /// The number of pod addresses in the range.
    pub fn size(self) -> u32 {
        (1 << (32 - u32::from(self.prefix.clamp(8, 30)))) - 2
    }

    fn mask(self) -> u32 {
        u32::MAX << (32 - u32::from(self.prefix.clamp(8, 30)))
    }

    fn nth(self, index: u32) -> IpAddr {
        Ipv4Addr::from((u32::from(self.base) & self.mask()) + 1 + index).into()
    }

    fn contains(self, ip: IpAddr) -> bool {
        matches!(ip, IpAddr::V4(ip) if (u32::from(ip) ^ u32::from(self.base)) & self.mask() == 0)
    }
}

/// The addresses of all pods of a node.
pub(crate) struct PodAddresses {
    /// The node's published address. It is not the loopback address, at which isolated pods would reach themselves.
    host: IpAddr,
    assignments: Arc<Assignments>,
    /// For pods that share the machine's network.
    shared: Mutex<Addresses>,
    /// For pods with a network of their own, from the node's part of the cluster's range.
    isolated: Mutex<Option<Addresses>>,
    cluster: Option<ClusterNetwork>,
    /// Whether CNI plugins create the interfaces of isolated pods and choose their addresses.
    has_plugins: bool,
}

impl PodAddresses {
    /// Pods that are already assigned keep their addresses.
    pub(crate) fn new(config: &AgentConfig, assignments: Arc<Assignments>) -> Self {
        let mut shared = Addresses::new(config.pod_network);
        let network = config.isolated.as_ref().map(|of| &of.network);
        let range = network.and_then(|of| of.cluster.node(of.number));
        let mut isolated =
            range.map(|range| Addresses::new(PodNetwork { base: range.network(), prefix: range.prefix_len() }));
        for known in assignments.all() {
            let Some(ip) = known.ip else { continue };
            match &mut isolated {
                Some(isolated) if !ip.is_loopback() => isolated.keep(known.uid(), ip),
                _ => shared.keep(known.uid(), ip),
            }
        }
        Self {
            host: config.node_ip(),
            assignments,
            shared: Mutex::new(shared),
            isolated: Mutex::new(isolated),
            cluster: network.map(|of| of.cluster),
            has_plugins: config.plugins().is_some(),
        }
    }

    /// Assigns an address to a pod. Returns `None` for a host-network pod, or if the range is exhausted.
    pub(crate) fn assign(&self, pod: &Pod, isolates: bool) -> Option<IpAddr> {
        let (uid, spec) = (pod.metadata.uid.as_deref()?, pod.spec.as_ref()?);
        if spec.host_network == Some(true) {
            return None;
        }
        match isolates {
            true => self.isolated.lock().as_mut()?.assign(uid),
            false if cfg!(target_os = "macos") => Some(Ipv4Addr::LOCALHOST.into()),
            false => self.shared.lock().assign(uid),
        }
    }

    /// Whether `ip` is an address for pods that share the host's network.
    pub(crate) fn is_shared(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.shared.lock().network.contains(ip)
    }

    /// A pod's own addresses, primary first: none for a host-network pod, two in a dual-stack cluster.
    pub(crate) fn own(&self, known: &Assignment) -> Vec<IpAddr> {
        if self.has_plugins && known.ip.is_some_and(|ip| !ip.is_loopback()) {
            return known.plugin_ips.clone();
        }
        let second = match (self.cluster, known.ip) {
            (Some(plan), Some(IpAddr::V4(ip))) if plan.pods.contains(&ip) => plan.ipv6_of(ip).map(IpAddr::V6),
            _ => None,
        };
        known.ip.into_iter().chain(second).collect()
    }

    /// The pods that have a network of their own, each with its addresses.
    pub(crate) fn networked(&self) -> impl Iterator<Item = (Assignment, Vec<IpAddr>)> {
        let all = self.assignments.all().into_iter();
        let networked = all.filter(move |known| known.ip.is_some_and(|ip| !self.is_shared(ip)));
        networked.map(move |known| {
            let ips = self.own(&known);
            (known, ips)
        })
    }

    /// All pods of this node.
    pub(crate) fn assigned(&self) -> Vec<Assignment> {
        self.assignments.all()
    }

    /// Whether a pod has ended, so that CNI plugins may have reassigned its addresses.
    pub(crate) fn are_given_back(&self, uid: &str) -> bool {
        self.assignments.layout().is_over(uid)
    }

    /// The addresses at which a pod is reached. For a host-network pod, those of the host.
    pub(crate) fn of(&self, uid: &str) -> Vec<IpAddr> {
        match self.assignments.find(uid) {
            Some(known) if known.ip.is_some() => self.own(&known),
            _ => vec![self.host],
        }
    }

    /// Records the addresses that CNI plugins gave to a pod.
    pub(crate) fn keep_from_plugins(&self, uid: &str, ips: Vec<IpAddr>) {
        if let Some(known) = self.assignments.find(uid).filter(|known| known.plugin_ips != ips) {
            self.assignments.put(Assignment { plugin_ips: ips, ..known });
        }
    }

    /// Replaces a pod's address that is in use elsewhere on this machine. The old one is not assigned again until the
    /// agent restarts.
    pub(crate) fn replace(&self, uid: &str) {
        let replaced = self.isolated.lock().as_mut().and_then(|addresses| addresses.replace(uid));
        if let (Some(known), Some(_)) = (self.assignments.find(uid), replaced) {
            self.assignments.put(Assignment { ip: replaced, ..known });
        }
    }

    pub(crate) fn release(&self, uid: &str) {
        self.shared.lock().release(uid);
        if let Some(isolated) = &mut *self.isolated.lock() {
            isolated.release(uid);
        }
    }
}

impl Agent {
    /// Records the results of the pod path probes to other nodes. They set a node condition and decide which endpoints
    /// Services avoid.
    pub fn set_pod_paths(&self, report: &Report) {
        self.node.pod_paths.send_replace(report.condition.clone());
        self.services.paths.send_replace(report.clone());
    }

    /// Sets or removes the node's condition `PodTrafficEncrypted`.
    pub fn set_pod_encryption(&self, condition: Option<Condition>) {
        self.node.pod_encryption.send_replace(condition);
    }

    /// The desired network state of every pod that has its own network namespace.
    pub fn networked_pods(&self) -> Vec<Adopted> {
        let networked = |known: Assignment| match known.ip {
            Some(IpAddr::V4(address)) if !address.is_loopback() => {
                let host_ports = pod_setup::host_ports(&known.pod);
                Some(Adopted { uid: known.uid().to_owned(), address, host_ports })
            }
            _ => None,
        };
        self.assignments.all().into_iter().filter_map(networked).collect()
    }
}

/// The addresses in use, by pod uid.
#[derive(Debug)]
pub struct Addresses {
    network: PodNetwork,
    by_uid: HashMap<String, IpAddr>,
    used: HashSet<IpAddr>,
    /// Where the search for a free address continues, so that a released address is not reused at once.
    next: u32,
}

impl Addresses {
    pub fn new(network: PodNetwork) -> Self {
        Self { network, by_uid: HashMap::new(), used: HashSet::new(), next: 0 }
    }

    /// Assigns an address to a pod. Returns `None` if the range is exhausted.
    pub fn assign(&mut self, uid: &str) -> Option<IpAddr> {
        if let Some(known) = self.by_uid.get(uid) {
            return Some(*known);
        }
        let size = self.network.size();
        let found =
            (0..size).map(|step| (self.next + step) % size).find(|n| !self.used.contains(&self.network.nth(*n)))?;
        self.next = (found + 1) % size;
        let address = self.network.nth(found);
        self.keep(uid, address);
        Some(address)
    }

    /// Records the address that a pod had before the agent restarted.
    pub fn keep(&mut self, uid: &str, address: IpAddr) {
        self.used.insert(address);
        self.by_uid.insert(uid.to_owned(), address);
    }

    /// Gives a pod another address and retires the old one. Returns `None`, and changes nothing, if no address is free.
    pub fn replace(&mut self, uid: &str) -> Option<IpAddr> {
        let old = self.by_uid.remove(uid)?;
        let new = self.assign(uid);
        if new.is_none() {
            self.by_uid.insert(uid.to_owned(), old);
        }
        new
    }

    pub fn release(&mut self, uid: &str) {
        if let Some(address) = self.by_uid.remove(uid) {
            self.used.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::disk::Layout;

    #[test]
    fn only_host_network_pods_get_the_node_address() {
        let dir = tempfile::tempdir().unwrap();
        let assignments = Arc::new(Assignments::load(Layout::new(dir.path().to_owned())).unwrap());
        for (uid, ip) in [("host", None), ("process", Some("127.1.0.1")), ("isolated", Some("10.50.3.7"))] {
            let spec = json!({"hostNetwork": ip.is_none(), "containers": []});
            let pod = json!({"metadata": {"name": uid, "uid": uid}, "spec": spec});
            assignments.put(Assignment {
                pod: Arc::new(serde_json::from_value(pod).unwrap()),
                ip: ip.map(|ip| ip.parse().unwrap()),
                plugin_ips: Vec::new(),
                accepted_at: Timestamp::now(),
                stop: None,
                resize: None,
                manifest: None,
            });
        }
        for (inner, of_host) in [(Some("10.50.3.0"), "10.50.3.0"), (None, "127.0.0.1")] {
            let inner_ip = inner.map(|ip| ip.parse().unwrap());
            let config = AgentConfig { inner_ip, ..AgentConfig::new("n1", dir.path()) };
            let all = PodAddresses::new(&config, assignments.clone());
            for (uid, ip) in [("host", of_host), ("process", "127.1.0.1"), ("isolated", "10.50.3.7")] {
                assert_eq!(all.of(uid), [ip.parse::<IpAddr>().unwrap()], "{uid}");
            }
            assert_eq!(all.of("host")[0], config.node_ip(), "as `hostIP`");
        }
    }

    #[test]
    fn nodes_on_one_machine_have_disjoint_ranges() {
        let addresses = |index| {
            let mut all = Addresses::new(PodNetwork::loopback(index));
            (0..254).map(|pod| all.assign(&pod.to_string()).unwrap()).collect::<HashSet<_>>()
        };
        let (zero, one, far) = (addresses(0), addresses(1), addresses(300));
        assert_eq!(zero.len(), 254);
        assert!(zero.contains(&"127.1.0.1".parse::<IpAddr>().unwrap()));
        assert!(zero.contains(&"127.1.0.254".parse::<IpAddr>().unwrap()));
        assert!(zero.is_disjoint(&one) && zero.is_disjoint(&far) && one.is_disjoint(&far));
        assert!(PodNetwork::loopback(u16::MAX).nth(0).is_loopback());
        let own = PodNetwork { base: "10.9.8.7".parse().unwrap(), prefix: 24 };
        assert!(own.contains(own.nth(253)) && !own.contains("10.9.9.1".parse().unwrap()));
    }

    #[test]
    fn address_is_stable_per_pod_reused_after_delay_and_can_run_out() {
        let mut all = Addresses::new(PodNetwork { base: "127.7.0.0".parse().unwrap(), prefix: 29 });
        all.keep("old", "127.7.0.2".parse().unwrap());
        let first = all.assign("a").unwrap();
        assert_eq!(all.assign("a"), Some(first));
        all.release("a");
        assert_ne!(all.assign("b").unwrap(), first);
        for pod in ["c", "d", "e", "f"] {
            assert_ne!(all.assign(pod).unwrap(), "127.7.0.2".parse::<IpAddr>().unwrap());
        }
        assert_eq!(all.assign("g"), None);
        all.release("c");
        let taken = all.assign("g");
        all.release("d");
        let replaced = all.replace("g");
        assert!(replaced.is_some() && replaced != taken && all.assign("g") == replaced);
        assert_eq!((all.assign("h"), all.replace("g")), (None, None), "an address in use is never assigned again");
        assert_eq!(all.assign("g"), replaced);
    }
}
