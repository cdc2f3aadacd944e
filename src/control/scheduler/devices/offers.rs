//! The devices that drivers offer in ResourceSlices, by the nodes that can use them.
//!
//! Pure. A driver replaces its slices one at a time, so only a pool's newest generation counts, and only once all its
//! slices exist.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSlice};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::Value;

use crate::requests::{Term, milli};
use phalanx_api::devices::Selector;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DeviceId {
    pub driver: String,
    pub pool: String,
    pub device: String,
}

/// Where a device can be used.
#[derive(Clone, Debug, PartialEq)]
pub enum Reach {
    Node(String),
    Nodes(NodeSelector),
    All,
}

#[derive(Debug)]
pub struct Offer {
    pub id: DeviceId,
    pub reach: Reach,
    pub device: Device,
    /// The device as CEL selectors see it.
    seen: Value,
    /// The cached results of selectors.
    verdicts: RefCell<HashMap<Arc<str>, bool>>,
}

/// A counter that the devices of one pool share, such as the memory of a partitioned card.
type CounterId = (String, String, String, String);

#[derive(Debug, Default)]
pub struct Offers {
    all: Vec<Offer>,
    /// The indexes in `all` of each node's local devices.
    on_node: HashMap<String, Vec<usize>>,
    /// The indexes of the other devices, each with the nodes that can use it as alternatives; `None` for all nodes.
    elsewhere: Vec<(usize, Option<Vec<Term>>)>,
    /// In thousandths.
    counters: HashMap<CounterId, i64>,
}

impl Reach {
    fn of(name: Option<&String>, selector: Option<&NodeSelector>, all: Option<bool>) -> Option<Reach> {
        match (name, selector) {
            (Some(name), _) => Some(Reach::Node(name.clone())),
            (None, Some(selector)) => Some(Reach::Nodes(selector.clone())),
            (None, None) => (all == Some(true)).then_some(Reach::All),
        }
    }
}

/// The alternatives of a selector.
pub fn terms(selector: &NodeSelector) -> Vec<Term> {
    selector.node_selector_terms.iter().map(Term::of).collect()
}

impl Offers {
    pub fn of<'a>(slices: impl Iterator<Item = &'a ResourceSlice>) -> Offers {
        let mut pools: BTreeMap<(&str, &str), Vec<&ResourceSlice>> = BTreeMap::new();
        for slice in slices {
            pools.entry((slice.spec.driver.as_str(), slice.spec.pool.name.as_str())).or_default().push(slice);
        }
        let mut offers = Offers::default();
        for mut slices in pools.into_values() {
            let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
            slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
            let is_whole =
                |slice: &&ResourceSlice| usize::try_from(slice.spec.pool.resource_slice_count) == Ok(slices.len());
            if slices.first().is_some_and(is_whole) {
                slices.iter().for_each(|slice| offers.take_in(slice));
            }
        }
        offers
    }

    fn take_in(&mut self, slice: &ResourceSlice) {
        let (spec, pool) = (&slice.spec, &slice.spec.pool.name);
        for set in spec.shared_counters.iter().flatten() {
            for (name, counter) in &set.counters {
                let id = (spec.driver.clone(), pool.clone(), set.name.clone(), name.clone());
                self.counters.insert(id, milli(&counter.value));
            }
        }
        for device in spec.devices.iter().flatten() {
            let of_slice = || Reach::of(spec.node_name.as_ref(), spec.node_selector.as_ref(), spec.all_nodes);
            let own = Reach::of(device.node_name.as_ref(), device.node_selector.as_ref(), device.all_nodes);
            let Some(reach) = own.or_else(of_slice) else { continue };
            let at = self.all.len();
            match &reach {
                Reach::Node(node) => self.on_node.entry(node.clone()).or_default().push(at),
                Reach::Nodes(selector) => self.elsewhere.push((at, Some(terms(selector)))),
                Reach::All => self.elsewhere.push((at, None)),
            }
            self.all.push(Offer {
                id: DeviceId { driver: spec.driver.clone(), pool: pool.clone(), device: device.name.clone() },
                reach,
                seen: serde_json::to_value(device).unwrap_or_default(),
                device: device.clone(),
                verdicts: RefCell::default(),
            });
        }
    }

    /// The devices that a node can use.
    pub fn near(&self, node: &str, labels: &BTreeMap<String, String>) -> Vec<&Offer> {
        let own = self.on_node.get(node).into_iter().flatten();
        let is_near = |terms: &Vec<Term>| terms.iter().any(|term| term.matches(node, labels));
        let shared = self.elsewhere.iter().filter(|(_, terms)| terms.as_ref().is_none_or(is_near));
        own.chain(shared.map(|(at, _)| at)).map(|at| &self.all[*at]).collect()
    }

    /// Whether the shared counters suffice for the `taken` devices, of which `last` was just added.
    pub fn are_possible(&self, taken: impl Fn(&DeviceId) -> bool, last: &Offer) -> bool {
        let Some(needs) = &last.device.consumes_counters else { return true };
        let of_pool = |offer: &&Offer| offer.id.driver == last.id.driver && offer.id.pool == last.id.pool;
        let beside: Vec<&Offer> =
            self.all.iter().filter(of_pool).filter(|offer| offer.id != last.id && taken(&offer.id)).collect();
        needs.iter().all(|need| {
            need.counters.iter().all(|(name, counter)| {
                let used = beside.iter().map(|offer| offer.consumes(&need.counter_set, name));
                let id = (last.id.driver.clone(), last.id.pool.clone(), need.counter_set.clone(), name.clone());
                let there = self.counters.get(&id).copied().unwrap_or(0);
                used.fold(milli(&counter.value), i64::saturating_add) <= there
            })
        })
    }
}

impl Offer {
    fn consumes(&self, set: &str, counter: &str) -> i64 {
        let needs = self.device.consumes_counters.iter().flatten().filter(|need| need.counter_set == set);
        needs
            .filter_map(|need| need.counters.get(counter))
            .map(|counter| milli(&counter.value))
            .fold(0, i64::saturating_add)
    }

    /// Whether a selector matches this device. The result is cached.
    pub fn is_selected(&self, expression: &Arc<str>, selector: &Selector) -> bool {
        if let Some(known) = self.verdicts.borrow().get(expression) {
            return *known;
        }
        let verdict = selector.selects(&self.id.driver, &self.seen);
        self.verdicts.borrow_mut().insert(Arc::clone(expression), verdict);
        verdict
    }

    /// Looks up an attribute or capacity. A name without a domain has the driver's domain.
    fn find<'a, T>(&self, named: Option<&'a BTreeMap<String, T>>, name: &str) -> Option<&'a T> {
        let own = || name.strip_prefix(&self.id.driver)?.strip_prefix('/');
        named?.get(name).or_else(|| named?.get(own()?))
    }

    pub fn attribute(&self, name: &str) -> Option<&DeviceAttribute> {
        self.find(self.device.attributes.as_ref(), name)
    }

    /// Whether the device has at least this much of a capacity.
    pub fn has(&self, capacity: &str, least: &Quantity) -> bool {
        let own = self.find(self.device.capacity.as_ref(), capacity);
        own.is_some_and(|own| milli(&own.value) >= milli(least))
    }
}
