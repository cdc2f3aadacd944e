//! What this node's pods have of the machine, as this process knows it: what another program removes from the kernel can be made anew from here.
//! An agent that starts takes it from the kernel.
//!
//! Data only. Locked while the packet filter's table of the pods changes, so that both say the same.
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;

use ipnet::IpNet;

use super::Node;
use super::names;
use super::netlink::{Link, Route};
use crate::nft::{Element, Ip};

/// An element of the pods' tables: of which family's, of which set, and itself.
pub(super) type PortEntry = (Ip, &'static str, Element);

#[derive(Clone, Debug)]
pub(super) struct Known {
    pub addresses: Vec<IpAddr>,
    /// Its ports of the machine.
    pub entries: Vec<PortEntry>,
    /// All of it is there. Else somebody is about to see to that.
    pub is_attached: bool,
}

#[derive(Debug, Default)]
pub(super) struct Living {
    pub pods: BTreeMap<String, Known>,
    /// The node has left: nothing of it is to be there.
    pub has_left: bool,
}

impl Living {
    /// Those to which the kernel has routes.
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

    /// A pod has this since a former agent. Whether that is news; who is just being attached, or has other ports by now, is known better.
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

    /// A pod is attached, or is as it was before somebody tried.
    pub fn settle(&mut self, uid: &str, is_attached: bool, before: Option<Known>) {
        match (self.pods.get_mut(uid), before) {
            // It has ended meanwhile.
            (None, _) => {}
            (Some(known), _) if is_attached => known.is_attached = true,
            (Some(known), Some(before)) => *known = before,
            (Some(_), None) => drop(self.pods.remove(uid)),
        }
    }

    pub fn has(&self, address: IpAddr) -> bool {
        self.pods.values().any(|pod| pod.addresses.contains(&address))
    }

    /// Keeps an element with the pod that has the address. Those of others are nobody's any more.
    pub fn keep(&mut self, address: IpAddr, entry: PortEntry) {
        if let Some(pod) = self.pods.values_mut().find(|pod| pod.addresses.contains(&address)) {
            pod.entries.push(entry);
        }
    }

    /// The elements of a set of one family's table. Of two pods with one port, which are there for a moment while one of them ends, one has it.
    pub fn elements(&self, ip: Ip, set: &str) -> impl Iterator<Item = &Element> {
        let all = self.pods.values().flat_map(|pod| &pod.entries);
        let of_set = all.filter(|(of, place, _)| *of == ip && *place == set);
        of_set.map(|(_, _, element)| (&element.key, element)).collect::<BTreeMap<&Vec<u8>, &Element>>().into_values()
    }
}
