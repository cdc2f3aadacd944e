//! Allocates a node's devices to the claims of one pod.
//!
//! ```text
//!   each request ──▶ each alternative (`firstAvailable`) ──▶ each device, with backtracking
//! ```
//!
//! Pure. As in Kubernetes, the first solution wins; devices are not scored.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, CapacityRequirements, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceConstraint,
    DeviceRequestAllocationResult, DeviceTaint, DeviceToleration,
};
use phalanx_api::devices::Selector;

use super::offers::{DeviceId, Offer, Offers, Reach};

/// The maximum number of search steps for a pod on one node. Beyond it, the node counts as unsuitable.
const STEPS_MAX: usize = 20_000;

/// The source of a CEL selector, and its compiled form.
pub type Expression = (Arc<str>, Arc<Selector>);

/// One alternative for satisfying a request.
#[derive(Debug, Default)]
pub struct Way {
    /// Its name in results and constraints: `request`, or `request/subrequest`.
    pub name: String,
    pub selectors: Vec<Expression>,
    /// `None` means all matching devices.
    pub count: Option<usize>,
    pub tolerations: Vec<DeviceToleration>,
    pub capacity: Option<CapacityRequirements>,
    /// The driver configuration from its DeviceClass.
    pub config: Vec<DeviceAllocationConfiguration>,
}

/// The requirements of an unallocated claim.
#[derive(Debug, Default)]
pub struct Ask {
    /// The alternatives of each request, in order of preference.
    pub requests: Vec<Vec<Way>>,
    pub constraints: Vec<DeviceConstraint>,
    /// The driver configuration from the claim itself.
    pub config: Vec<DeviceAllocationConfiguration>,
}

/// A device that a claim gets.
#[derive(Clone, Copy)]
struct Choice<'a> {
    ask: usize,
    way: &'a Way,
    offer: &'a Offer,
}

struct Search<'a, 'b> {
    offers: &'a Offers,
    near: &'b [&'a Offer],
    is_used: &'b dyn Fn(&DeviceId) -> bool,
    asks: &'a [Ask],
    chosen: Vec<Choice<'a>>,
    steps: usize,
}

/// The allocation of each claim on a node that can use the devices in `near`; `None` if any claim cannot be satisfied.
pub fn allocate<'a>(
    asks: &'a [Ask],
    offers: &'a Offers,
    near: &[&'a Offer],
    is_used: &dyn Fn(&DeviceId) -> bool,
) -> Option<Vec<AllocationResult>> {
    let mut search = Search { offers, near, is_used, asks, chosen: Vec::new(), steps: 0 };
    let found = search.fill(0, 0);
    found.then(|| (0..asks.len()).map(|ask| search.result(ask)).collect())
}

fn concerns(constraint: &DeviceConstraint, way: &Way) -> bool {
    let request = way.name.split('/').next().unwrap_or_default();
    let requests = constraint.requests.as_deref().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|name| *name == way.name || name == request)
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let is = |own: &Option<String>, other: &str| own.as_deref().is_none_or(|own| own.is_empty() || own == other);
    let value = taint.value.as_deref().unwrap_or_default();
    is(&toleration.effect, &taint.effect)
        && is(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists")
            || toleration.value.as_deref().unwrap_or_default() == value)
}

impl Way {
    /// Whether a device matches, whether or not it is free.
    fn means(&self, offer: &Offer) -> bool {
        let mut least = self.capacity.iter().flat_map(|capacity| capacity.requests.iter().flatten());
        self.selectors.iter().all(|(expression, selector)| offer.is_selected(expression, selector))
            && least.all(|(name, amount)| offer.has(name, amount))
    }

    fn tolerates(&self, offer: &Offer) -> bool {
        let mut taints = offer.device.taints.iter().flatten().filter(|taint| taint.effect != "None");
        taints.all(|taint| self.tolerations.iter().any(|toleration| tolerates(toleration, taint)))
    }
}

impl<'a> Search<'a, '_> {
    /// Satisfies this request and all that follow.
    fn fill(&mut self, ask: usize, request: usize) -> bool {
        let asks = self.asks;
        let Some(of) = asks.get(ask) else { return true };
        let Some(ways) = of.requests.get(request) else { return self.fill(ask + 1, 0) };
        let before = self.chosen.len();
        for way in ways {
            let meant: Vec<&'a Offer> = self.near.iter().copied().filter(|offer| way.means(offer)).collect();
            let is_met = match way.count {
                Some(count) => self.pick((ask, request), way, &meant, count),
                None => {
                    !meant.is_empty()
                        && meant.iter().copied().all(|offer| self.take(ask, way, offer))
                        && self.fill(ask, request + 1)
                }
            };
            if is_met {
                return true;
            }
            self.chosen.truncate(before);
        }
        false
    }

    /// Takes `count` of these devices, in any combination that leaves the other requests satisfiable.
    fn pick(&mut self, at: (usize, usize), way: &'a Way, meant: &[&'a Offer], count: usize) -> bool {
        if count == 0 {
            return self.fill(at.0, at.1 + 1);
        }
        for (place, offer) in meant.iter().copied().enumerate() {
            if meant.len() - place < count || self.steps >= STEPS_MAX {
                return false;
            }
            if self.take(at.0, way, offer) {
                if self.pick(at, way, &meant[place + 1..], count - 1) {
                    return true;
                }
                self.chosen.pop();
            }
        }
        false
    }

    /// Takes a device if it is free and compatible with the others.
    fn take(&mut self, ask: usize, way: &'a Way, offer: &'a Offer) -> bool {
        self.steps += 1;
        let is_taken = |id: &DeviceId| (self.is_used)(id) || self.chosen.iter().any(|choice| choice.offer.id == *id);
        let is_free = !is_taken(&offer.id)
            // Binding conditions are not supported.
            && offer.device.binding_conditions.as_ref().is_none_or(Vec::is_empty)
            && way.tolerates(offer)
            && self.offers.are_possible(is_taken, offer)
            && self.asks[ask].constraints.iter().filter(|of| concerns(of, way)).all(|of| self.holds(of, ask, offer));
        if is_free {
            self.chosen.push(Choice { ask, way, offer });
        }
        is_free
    }

    fn holds(&self, constraint: &DeviceConstraint, ask: usize, offer: &Offer) -> bool {
        let others = self.chosen.iter().filter(|choice| choice.ask == ask && concerns(constraint, choice.way));
        let mut others = others.map(|choice| choice.offer);
        match (&constraint.match_attribute, &constraint.distinct_attribute) {
            (Some(name), _) => {
                let own = offer.attribute(name);
                own.is_some() && others.all(|other| other.attribute(name) == own)
            }
            (None, Some(name)) => {
                let own = offer.attribute(name);
                own.is_some() && others.all(|other| other.attribute(name) != own)
            }
            (None, None) => true,
        }
    }

    fn result(&self, ask: usize) -> AllocationResult {
        let choices: Vec<&Choice<'a>> = self.chosen.iter().filter(|choice| choice.ask == ask).collect();
        let results = choices.iter().map(|Choice { way, offer, .. }| DeviceRequestAllocationResult {
            driver: offer.id.driver.clone(),
            pool: offer.id.pool.clone(),
            device: offer.id.device.clone(),
            request: way.name.clone(),
            tolerations: Some(way.tolerations.clone()).filter(|all| !all.is_empty()),
            ..DeviceRequestAllocationResult::default()
        });
        let mut config: Vec<DeviceAllocationConfiguration> = Vec::new();
        for setting in choices.iter().flat_map(|choice| &choice.way.config) {
            if !config.contains(setting) {
                config.push(setting.clone());
            }
        }
        // The claim's own configuration comes last, and takes precedence.
        config.extend(self.asks[ask].config.iter().cloned());
        AllocationResult {
            allocation_timestamp: None,
            devices: Some(DeviceAllocationResult {
                config: Some(config).filter(|all| !all.is_empty()),
                results: Some(results.collect()),
            }),
            node_selector: reach(choices.iter().map(|choice| &choice.offer.reach)),
        }
    }
}

/// The nodes that can use all of the devices; `None` for all nodes.
fn reach<'a>(of: impl Iterator<Item = &'a Reach>) -> Option<NodeSelector> {
    let mut common = NodeSelectorTerm::default();
    for reach in of {
        match reach {
            Reach::All => {}
            Reach::Node(name) => {
                let named = NodeSelectorRequirement {
                    key: "metadata.name".to_owned(),
                    operator: "In".to_owned(),
                    values: Some(vec![name.clone()]),
                };
                common.match_fields = Some(vec![named]);
            }
            // Such a selector has one term.
            Reach::Nodes(selector) => {
                for term in &selector.node_selector_terms {
                    let known = common.match_expressions.get_or_insert_default();
                    let more = term.match_expressions.iter().flatten().filter(|one| !known.contains(one)).cloned();
                    let more: Vec<_> = more.collect();
                    known.extend(more);
                }
            }
        }
    }
    (common != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![common] })
}
