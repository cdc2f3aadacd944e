//! A cluster's address plan: a pure function of its settings and of each node's number.
//!
//! The control plane assigns a node's number when it joins, and reuses it only after the node was removed. Two nodes
//! therefore never have the same range, even after a crash, and a node can compute its own.
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

/// The prefix length of one node's pod range: 254 addresses, more than a node has pods.
const NODE_PREFIX: u8 = 24;
/// The longest prefix of the cluster's pod range. It fits three nodes, because the first part is unused.
const PODS_PREFIX_MAX: u8 = 22;
const SERVICES_PREFIX_MAX: u8 = 28;
const SERVICES_V6_PREFIX_MAX: u8 = 124;
/// The number of non-overlapping pairs of default-sized ranges.
const USUAL: u8 = 7;
/// Special-purpose ranges: this network, loopback, link-local, and everything from multicast up.
const RESERVED: [(Ipv4Addr, u8); 4] = [
    (Ipv4Addr::UNSPECIFIED, 8),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(224, 0, 0, 0), 3),
];
const RESERVED_V6: [(Ipv6Addr, u8); 3] = [
    (Ipv6Addr::UNSPECIFIED, 96),
    (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10),
    (Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8),
];

/// The address ranges of a cluster. They are fixed when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterNetwork {
    /// The range of all pod addresses.
    pub pods: Ipv4Net,
    /// The range of cluster IPs.
    pub services: Ipv4Net,
    /// The IPv6 pod range. With it, each pod has a second address derived from the first; see [`Self::ipv6_of`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods_v6: Option<Ipv6Net>,
    /// The IPv6 range of cluster IPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services_v6: Option<Ipv6Net>,
}

impl Default for ClusterNetwork {
    /// A pod range for 1,023 nodes, and kubeadm's Service range.
    fn default() -> Self {
        Self {
            pods: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 14),
            services: Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 12),
            pods_v6: None,
            services_v6: None,
        }
    }
}

/// Why ranges cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error(
        "{0:?} is not an address range: use an IPv4 range such as 10.244.0.0/14, or one of each family such as 10.244.0.0/14,fd00:10:244::/64"
    )]
    NoRange(String),
    #[error("the pods' range {pods} and the services' range {services} overlap")]
    Overlap { pods: IpNet, services: IpNet },
    #[error("{0} contains reserved addresses: choose another range, preferably a private one")]
    Reserved(IpNet),
    #[error(
        "the pods' range {0} is too small: each node takes a /{NODE_PREFIX} of it, so choose one with a prefix of at most {PODS_PREFIX_MAX}"
    )]
    FewPods(Ipv4Net),
    #[error("the services' range {range} is too small: it must have a prefix of at most {prefix_max}")]
    FewServices { range: IpNet, prefix_max: u8 },
    #[error("the pods' IPv6 range {pods_v6} is smaller than {pods}: it must have a prefix of at most {}", 96 + pods.prefix_len())]
    FewIpv6 { pods: Ipv4Net, pods_v6: Ipv6Net },
    #[error("only one of pods and services has an IPv6 range: give one to both, or to neither")]
    HalfIpv6,
}

/// Parses an IPv4 range, optionally followed by a comma and an IPv6 range.
fn ranges(text: &str) -> Result<(Ipv4Net, Option<Ipv6Net>), PlanError> {
    let bad = || PlanError::NoRange(text.to_owned());
    let (v4, v6) = text.split_once(',').map_or((text, None), |(v4, v6)| (v4, Some(v6)));
    let v4: Ipv4Net = v4.trim().parse().map_err(|_| bad())?;
    let v6: Option<Ipv6Net> = v6.map(|v6| v6.trim().parse().map_err(|_| bad())).transpose()?;
    Ok((v4.trunc(), v6.map(|v6| v6.trunc())))
}

/// Whether two ranges have addresses in common.
pub(super) fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

impl ClusterNetwork {
    /// The default candidates, which do not overlap. A new cluster without explicit ranges takes the first that is free
    /// on its first machine.
    pub fn usual() -> impl Iterator<Item = Self> {
        (0..USUAL).map(|n| Self {
            pods: Ipv4Net::new_assert(Ipv4Addr::new(10, 244 - 4 * n, 0, 0), 14),
            services: Ipv4Net::new_assert(Ipv4Addr::new(10, 96 + 16 * n, 0, 0), 12),
            ..Self::default()
        })
    }

    /// Parses the pod and Service ranges: each an IPv4 range, or one of each family separated by a comma. Omitted ones
    /// get the default.
    ///
    /// # Errors
    /// [`PlanError`] if a range is invalid or the ranges conflict.
    pub fn parse(pods: Option<&str>, services: Option<&str>) -> Result<Self, PlanError> {
        let mut plan = Self::default();
        if let Some(pods) = pods {
            (plan.pods, plan.pods_v6) = ranges(pods)?;
        }
        if let Some(services) = services {
            (plan.services, plan.services_v6) = ranges(services)?;
        }
        plan.check().map(|()| plan)
    }

    fn check(&self) -> Result<(), PlanError> {
        let reserved = RESERVED.map(|(ip, prefix)| IpNet::V4(Ipv4Net::new_assert(ip, prefix)));
        let reserved_v6 = RESERVED_V6.map(|(ip, prefix)| IpNet::V6(Ipv6Net::new_assert(ip, prefix)));
        let reserved: Vec<IpNet> = reserved.into_iter().chain(reserved_v6).collect();
        for range in self.ranges() {
            if reserved.iter().any(|reserved| overlap(reserved, &range)) {
                return Err(PlanError::Reserved(range));
            }
        }
        for (pods, services) in self.pods().zip(self.services()) {
            if overlap(&pods, &services) {
                return Err(PlanError::Overlap { pods, services });
            }
        }
        if self.pods.prefix_len() > PODS_PREFIX_MAX {
            return Err(PlanError::FewPods(self.pods));
        }
        for (range, prefix_max) in self.services().zip([SERVICES_PREFIX_MAX, SERVICES_V6_PREFIX_MAX]) {
            if range.prefix_len() > prefix_max {
                return Err(PlanError::FewServices { range, prefix_max });
            }
        }
        match (self.pods_v6, self.services_v6) {
            (None, None) => Ok(()),
            (Some(pods_v6), Some(_)) if pods_v6.prefix_len() > 96 + self.pods.prefix_len() => {
                Err(PlanError::FewIpv6 { pods: self.pods, pods_v6 })
            }
            (Some(_), Some(_)) => Ok(()),
            _ => Err(PlanError::HalfIpv6),
        }
    }

    /// The pods' ranges, IPv4 first.
    pub fn pods(&self) -> impl Iterator<Item = IpNet> + use<> {
        [IpNet::V4(self.pods)].into_iter().chain(self.pods_v6.map(IpNet::V6))
    }

    /// The services' ranges, IPv4 first.
    pub fn services(&self) -> impl Iterator<Item = IpNet> + use<> {
        [IpNet::V4(self.services)].into_iter().chain(self.services_v6.map(IpNet::V6))
    }

    /// The ranges of pods and of services, as [`Self::parse`] takes them.
    pub fn texts(&self) -> [String; 2] {
        let text = |ranges: &mut dyn Iterator<Item = IpNet>| {
            ranges.map(|range| range.to_string()).collect::<Vec<_>>().join(",")
        };
        [text(&mut self.pods()), text(&mut self.services())]
    }

    fn ranges(&self) -> impl Iterator<Item = IpNet> + use<> {
        self.pods().chain(self.services())
    }

    /// Whether the ranges of two clusters overlap, so that they cannot share a machine.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.ranges().any(|range| other.ranges().any(|other| overlap(&range, &other)))
    }

    /// The range of the node with this number (`spec.podCIDR`), or `None` if the pod range is exhausted.
    pub fn node(&self, number: u32) -> Option<Ipv4Net> {
        let nodes = 1_u64 << NODE_PREFIX.saturating_sub(self.pods.prefix_len());
        let size = 1_u64 << (32 - NODE_PREFIX);
        let first = u64::from(u32::from(self.pods.network())) + u64::from(number) * size;
        let first = u32::try_from(first).ok().filter(|_| u64::from(number) < nodes)?;
        Ipv4Net::new(Ipv4Addr::from(first), NODE_PREFIX).ok()
    }

    /// The IPv6 range of the node with this number (the second of `spec.podCIDRs`). `None` without IPv6, or if the pod
    /// range is exhausted.
    pub fn node_v6(&self, number: u32) -> Option<Ipv6Net> {
        let range = self.node(number)?;
        Ipv6Net::new(self.ipv6_of(range.network())?, 96 + range.prefix_len()).ok()
    }

    /// The node's IPv4 and IPv6 ranges, where they exist.
    pub fn parts(&self, number: u32) -> impl Iterator<Item = IpNet> + use<> {
        self.node(number).map(IpNet::V4).into_iter().chain(self.node_v6(number).map(IpNet::V6))
    }

    /// The IPv6 address of the pod with this IPv4 address. It has the same offset in its range, so only one address
    /// must be allocated.
    pub fn ipv6_of(&self, pod: Ipv4Addr) -> Option<Ipv6Addr> {
        let place = u32::from(pod).wrapping_sub(u32::from(self.pods.network()));
        Some(Ipv6Addr::from(u128::from(self.pods_v6?.network()) + u128::from(place)))
    }

    /// The address of the service `default/kubernetes`: the first of its range, as in Kubernetes.
    pub fn api_service(&self) -> Ipv4Addr {
        self.service(1)
    }

    /// The address of the cluster DNS: the tenth of the Service range, as with kubeadm.
    pub fn dns_service(&self) -> Ipv4Addr {
        self.service(10)
    }

    fn service(&self, n: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.services.network()).wrapping_add(n))
    }

    /// Whether an address is in a pod or Service range.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges().any(|range| range.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_disjoint_subnets_until_the_range_is_exhausted() {
        let plan = ClusterNetwork::default();
        assert_eq!(plan.check(), Ok(()));
        assert_eq!(plan.node(0).unwrap().to_string(), "10.244.0.0/24");
        assert_eq!(plan.node(257).unwrap().to_string(), "10.245.1.0/24");
        assert_eq!(plan.node(1023).unwrap().to_string(), "10.247.255.0/24");
        assert_eq!(plan.node(1024), None);
        assert_eq!(plan.node(u32::MAX), None);
        assert_eq!(
            (plan.api_service().to_string(), plan.dns_service().to_string()),
            ("10.96.0.1".into(), "10.96.0.10".into())
        );
    }

    #[test]
    fn pod_ipv6_address_has_the_same_offset_as_its_ipv4_address() {
        let plan = ClusterNetwork::parse(Some("10.244.0.0/14,fd00:10:244::/64"), Some("10.96.0.0/12,fd00:10:96::/108"));
        let plan = plan.unwrap();
        assert_eq!(plan.node_v6(1).unwrap().to_string(), "fd00:10:244::100/120");
        let pod = plan.ipv6_of("10.244.1.7".parse().unwrap()).unwrap();
        assert_eq!(pod.to_string(), "fd00:10:244::107");
        assert!(plan.node_v6(1).unwrap().contains(&pod) && plan.contains(pod.into()));
        assert_eq!(ClusterNetwork::default().node_v6(1), None);
    }

    #[test]
    fn invalid_ranges_are_rejected_with_a_suggested_fix() {
        for (pods, services, says) in [
            ("10.244.0.0", "10.96.0.0/12", "\"10.244.0.0\" is not an address range"),
            ("fd00::/64", "10.96.0.0/12", "\"fd00::/64\" is not an address range"),
            (
                "10.244.0.0/14",
                "10.244.8.0/24",
                "the pods' range 10.244.0.0/14 and the services' range 10.244.8.0/24 overlap",
            ),
            ("10.244.0.0/23", "10.96.0.0/12", "10.244.0.0/23 is too small: each node takes a /24 of it"),
            ("10.244.0.0/14", "10.96.0.0/29", "10.96.0.0/29 is too small: it must have a prefix of at most 28"),
            ("127.4.0.0/16", "10.96.0.0/12", "127.4.0.0/16 contains reserved addresses"),
            ("0.0.0.0/0", "10.96.0.0/12", "0.0.0.0/0 contains reserved addresses"),
            ("10.244.0.0/14,fd00::/64", "10.96.0.0/12", "only one of pods and services has an IPv6 range"),
            ("10.244.0.0/14,fd00::/111", "10.96.0.0/12,fd01::/108", "must have a prefix of at most 110"),
            (
                "10.244.0.0/14,fd00::/64",
                "10.96.0.0/12,fd00::/108",
                "fd00::/64 and the services' range fd00::/108 overlap",
            ),
        ] {
            let error = ClusterNetwork::parse(Some(pods), Some(services)).unwrap_err().to_string();
            assert!(error.contains(says) && !error.contains('\n'), "{error}");
        }
        let plan = ClusterNetwork::parse(Some("10.50.0.0/16, fd00::/64"), Some("10.51.0.0/16,fd01::/108")).unwrap();
        let [pods, services] = plan.texts();
        assert_eq!(ClusterNetwork::parse(Some(&pods), Some(&services)), Ok(plan));
        // A range with host bits set is accepted.
        assert_eq!(ClusterNetwork::parse(Some("10.50.3.0/16"), None).unwrap().pods.to_string(), "10.50.0.0/16");
    }

    #[test]
    fn default_ranges_of_clusters_do_not_overlap() {
        let all: Vec<ClusterNetwork> = ClusterNetwork::usual().collect();
        assert_eq!(all[0], ClusterNetwork::default());
        for (at, one) in all.iter().enumerate() {
            assert_eq!(one.check(), Ok(()));
            assert!(!all[..at].iter().any(|other| one.overlaps(other)), "{one:?}");
        }
    }

    #[test]
    fn clusters_on_one_host_share_nothing() {
        let one = ClusterNetwork::default();
        let apart = ClusterNetwork::parse(Some("10.50.0.0/16"), Some("10.51.0.0/16")).unwrap();
        let half = ClusterNetwork::parse(Some("10.50.0.0/16"), None).unwrap();
        assert!(!one.overlaps(&apart) && one.overlaps(&half) && half.overlaps(&apart));
    }
}
