//! The in-memory record of the kernel state of this node's pods, from which it is restored if another program removes
//! it. A starting agent reads it from the kernel.
//!
//! Data only. It is locked while the pods' nftables table changes, so that the two agree.
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;

use ipnet::IpNet;

use super::holds::Holds;
use super::links::{Link, Route};
use super::{Gate, Node, names};
use crate::nft::{Element, Ip};

/// An element of the pods' tables, with its IP version and the name of its set.
pub(super) type PortEntry = (Ip, &'static str, Element);

#[derive(Clone, Debug)]
pub(super) struct Known {
    pub addresses: Vec<IpAddr>,
    /// The elements for its host ports.
    pub entries: Vec<PortEntry>,
    /// Whether the attachment is complete. Otherwise it is in progress.
    pub is_attached: bool,
}

#[derive(Debug, Default)]
pub(super) struct Living {
    pub pods: BTreeMap<String, Known>,
    /// Whether the node has left, so that none of its state may be restored.
    pub has_left: bool,
    pub gate: Option<Gate>,
    pub holds: Holds,
}

impl Living {
    /// Builds the inventory from the pods that the kernel has routes to.
    pub fn found(node: &Node, routes: &[Route], links: &[Link]) -> Self {
        let mut living = Self::default();
        let range = IpNet::V4(node.range);
        for route in routes.iter().filter(|route| route.ours && range.contains(&route.to)) {
            let link = links.iter().find(|link| Some(link.index) == route.link);
            let link = link.filter(|link| names::is_host_end(node.config.number, &link.name));
            let (Some(uid), IpAddr::V4(address)) = (link.and_then(|link| link.alias.clone()), route.to.addr()) else {
                continue;
            };
            let addresses = node.addresses_of(address).collect();
            living.pods.insert(uid, Known { addresses, entries: Vec::new(), is_attached: true });
        }
        living
    }

    /// Records a pod that an earlier agent attached, and returns whether that changed anything. The existing entry wins
    /// if the pod is being attached or has other ports by now.
    pub fn adopt(&mut self, uid: String, known: Known) -> bool {
        match self.pods.entry(uid) {
            Entry::Vacant(place) => {
                place.insert(known);
            }
            Entry::Occupied(mut there)
                if there.get().is_attached && there.get().entries.len() < known.entries.len() =>
            {
                there.get_mut().entries = known.entries;
            }
            Entry::Occupied(_) => return false,
        }
        true
    }

    /// Ends an attachment: marks the pod as attached, or restores its previous entry.
    pub fn settle(&mut self, uid: &str, is_attached: bool, before: Option<Known>) {
        match (self.pods.get_mut(uid), before) {
            // The pod has ended meanwhile.
            (None, _) => {}
            (Some(known), _) if is_attached => known.is_attached = true,
            (Some(known), Some(before)) => *known = before,
            (Some(_), None) => drop(self.pods.remove(uid)),
        }
    }

    pub fn has(&self, address: IpAddr) -> bool {
        self.pods.values().any(|pod| pod.addresses.contains(&address))
    }

    /// Adds an element to the pod with this address. Elements without such a pod are stale and dropped.
    pub fn keep(&mut self, address: IpAddr, entry: PortEntry) {
        if let Some(pod) = self.pods.values_mut().find(|pod| pod.addresses.contains(&address)) {
            pod.entries.push(entry);
        }
    }

    /// The elements of one set. If two pods briefly have the same port while one is ending, only one gets it.
    pub fn elements(&self, ip: Ip, set: &str) -> impl Iterator<Item = &Element> {
        let all = self.pods.values().flat_map(|pod| &pod.entries);
        let of_set = all.filter(|(of, place, _)| *of == ip && *place == set);
        of_set.map(|(_, _, element)| (&element.key, element)).collect::<BTreeMap<&Vec<u8>, &Element>>().into_values()
    }
}
