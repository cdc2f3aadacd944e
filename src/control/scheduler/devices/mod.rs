//! Dynamic resource allocation (`resource.k8s.io`): which claims have which devices, and where devices are free.
//!
//! ```text
//!   slices ──▶ offers ─┐
//!   claims, classes ───┴─▶ needs: nodes that can satisfy all claims ──▶ (placed) ──▶ grant: claims to write ──▶ bound
//! ```
//!
//! Pure. An allocation is first written on the claim, with the pod that it is reserved for; then the pod is placed
//! again, where its devices are, and bound. So after a crash in between, the claim holds all the state. The pods of a
//! gang are allocated tentatively, and nothing is written until all have devices. Only the scheduler allocates devices.
//! The suitable nodes reach the plugin [`crate::plugins::dynamic_resources`] as a note on the pod.

mod allocate;
mod offers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceAllocationConfiguration, DeviceClaimConfiguration, DeviceClass, DeviceRequest, DeviceRequestAllocationResult,
    DeviceSelector, DeviceSubRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimConsumerReference, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::allocate::{Ask, Expression, Way, allocate};
use self::offers::{DeviceId, Offers, terms};
use crate::requests::Term;
use phalanx_api::devices::Selector;
use phalanx_pods::devices::{PROTECTION, device_claims, is_reserved_for};

/// The maximum number of pods that a claim can be reserved for, as in Kubernetes.
const RESERVED_MAX: usize = 256;
/// The capacity of the cache of compiled selectors; a full cache is cleared.
const EXPRESSIONS_MAX: usize = 512;

/// The scheduling requirements of a pod's ResourceClaims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceNeeds {
    /// The pod has no claims.
    None,
    /// Why the pod cannot be scheduled on any node yet.
    Waits(String),
    /// The claims can be satisfied on these nodes.
    On {
        nodes: Vec<String>,
        /// The claims are allocated and reserved for this pod.
        is_ready: bool,
    },
}

/// What must be written before a pod is bound.
#[derive(Debug, PartialEq)]
pub enum Grant {
    /// Nothing; all claims are up to date.
    Ready,
    /// These updated claims.
    Write(Vec<ResourceClaim>),
    /// The devices have been allocated to other claims meanwhile.
    Gone,
}

/// All claims, classes and devices.
#[derive(Debug, Default)]
pub struct DeviceView {
    /// By `namespace/name`.
    claims: HashMap<String, Arc<ResourceClaim>>,
    classes: HashMap<String, Arc<DeviceClass>>,
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The devices of these slices; `None` after they have changed.
    offers: Option<Offers>,
    /// How many claims have each device, or are about to.
    used: HashMap<DeviceId, usize>,
    /// The claims that are being written, with their new devices.
    promised: HashMap<String, Vec<DeviceId>>,
    /// The previous state of tentatively allocated claims.
    tried: BTreeMap<String, Arc<ResourceClaim>>,
    news: News,
    expressions: HashMap<Arc<str>, Result<Arc<Selector>, String>>,
}

/// The changes that concern pending pods.
#[derive(Debug, Default)]
pub struct News {
    /// Devices were added or freed.
    pub has_free: bool,
    has_classes: bool,
    /// The claims that have changed, by `namespace/name`.
    claims: BTreeSet<String>,
}

impl News {
    /// Whether the changes can affect pods that need no free devices.
    pub fn is_about_claims(&self) -> bool {
        self.has_classes || !self.claims.is_empty()
    }

    /// Whether the pod's own claims may have new requests or allocations.
    pub fn concerns(&self, pod: &Pod) -> bool {
        let has_changed = |name: &str| self.claims.contains(&key(pod.metadata.namespace.as_deref(), name));
        device_claims(pod).any(|(_, name)| self.has_classes || name.is_some_and(has_changed))
    }
}

/// A node's name and labels.
pub type Place<'a> = (&'a str, &'a BTreeMap<String, String>);

fn key(namespace: Option<&str>, name: &str) -> String {
    format!("{}/{name}", namespace.unwrap_or_default())
}

fn key_of(meta: &ObjectMeta) -> String {
    key(meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default())
}

fn version(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The devices that are allocated to a claim.
fn devices_of(claim: &ResourceClaim) -> Vec<DeviceId> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_deref()).unwrap_or_default();
    let own = results.iter().filter(|result| result.admin_access != Some(true));
    let id = |result: &DeviceRequestAllocationResult| DeviceId {
        driver: result.driver.clone(),
        pool: result.pool.clone(),
        device: result.device.clone(),
    };
    own.map(id).collect()
}

/// A request or subrequest.
struct Wanted<'a> {
    name: String,
    request: &'a str,
    exactly: ExactDeviceRequest,
}

fn part(request: &DeviceRequest, part: &DeviceSubRequest) -> (String, ExactDeviceRequest) {
    let exactly = ExactDeviceRequest {
        admin_access: None,
        allocation_mode: part.allocation_mode.clone(),
        capacity: part.capacity.clone(),
        count: part.count,
        device_class_name: part.device_class_name.clone(),
        selectors: part.selectors.clone(),
        tolerations: part.tolerations.clone(),
    };
    (format!("{}/{}", request.name, part.name), exactly)
}

impl DeviceView {
    pub fn upsert_claim(&mut self, claim: &Arc<ResourceClaim>) {
        let key = key_of(&claim.metadata);
        if let Some(known) = self.claims.get(&key)
            && known.metadata.uid == claim.metadata.uid
            && version(&known.metadata) >= version(&claim.metadata)
        {
            // The watch is reporting the scheduler's own write.
            return;
        }
        self.hold(&devices_of(claim));
        if let Some(before) = self.claims.insert(key.clone(), Arc::clone(claim)) {
            self.let_go(&devices_of(&before));
        }
        self.news.claims.insert(key);
    }

    pub fn remove_claim(&mut self, claim: &ResourceClaim) {
        let key = key_of(&claim.metadata);
        if self.claims.get(&key).is_some_and(|known| known.metadata.uid == claim.metadata.uid)
            && let Some(gone) = self.claims.remove(&key)
        {
            self.let_go(&devices_of(&gone));
            self.news.claims.insert(key);
        }
    }

    /// Increments the use count of these devices.
    fn hold(&mut self, devices: &[DeviceId]) {
        for device in devices {
            *self.used.entry(device.clone()).or_default() += 1;
        }
    }

    /// Decrements the use count of these devices.
    fn let_go(&mut self, devices: &[DeviceId]) {
        for device in devices {
            let Some(claims) = self.used.get_mut(device) else { continue };
            *claims -= 1;
            if *claims == 0 {
                self.used.remove(device);
                self.news.has_free = true;
            }
        }
    }

    /// Returns the changes since the last call.
    pub fn take_news(&mut self) -> News {
        mem::take(&mut self.news)
    }

    pub fn upsert_class(&mut self, class: &Arc<DeviceClass>) {
        self.classes.insert(class.metadata.name.clone().unwrap_or_default(), Arc::clone(class));
        self.news.has_classes = true;
    }

    pub fn remove_class(&mut self, class: &DeviceClass) {
        self.classes.remove(class.metadata.name.as_deref().unwrap_or_default());
        self.news.has_classes = true;
    }

    pub fn upsert_slice(&mut self, slice: &Arc<ResourceSlice>) {
        self.slices.insert(slice.metadata.name.clone().unwrap_or_default(), Arc::clone(slice));
        self.offers = None;
        self.news.has_free = true;
    }

    pub fn remove_slice(&mut self, slice: &ResourceSlice) {
        self.slices.remove(slice.metadata.name.as_deref().unwrap_or_default());
        self.offers = None;
        self.news.has_free = true;
    }

    /// The nodes on which a pod's claims can be satisfied.
    pub fn needs<'a>(&mut self, pod: &Pod, nodes: impl Iterator<Item = Place<'a>>) -> DeviceNeeds {
        if device_claims(pod).next().is_none() {
            return DeviceNeeds::None;
        }
        let (claims, asks) = match self.of_pod(pod) {
            Ok(found) => found,
            Err(why) => return DeviceNeeds::Waits(why),
        };
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let is_ready = asks.is_empty() && claims.iter().all(|claim| is_reserved_for(claim, uid));
        let reaches: Vec<Vec<Term>> = claims.iter().filter_map(|claim| reach(claim)).collect();
        let offers = self.take_offers();
        let used = &self.used;
        let is_used = |device: &DeviceId| used.contains_key(device);
        let meets = |(name, labels): &Place<'a>| {
            reaches.iter().all(|terms| terms.iter().any(|term| term.matches(name, labels)))
                && (asks.is_empty() || allocate(&asks, &offers, &offers.near(name, labels), &is_used).is_some())
        };
        let nodes = nodes.filter(meets).map(|(name, _)| name.to_owned()).collect();
        self.offers = Some(offers);
        DeviceNeeds::On { nodes, is_ready }
    }

    /// What has to be written before the pod can be bound to a node.
    pub fn grant(&mut self, pod: &Pod, place: Place<'_>) -> Grant {
        if !self.equip(pod, place) {
            return Grant::Gone;
        }
        let writes = self.end_trial(true);
        if writes.is_empty() { Grant::Ready } else { Grant::Write(writes) }
    }

    /// Tentatively allocates a pod's claims on a node. Until [`DeviceView::end_trial`], the view behaves as if that
    /// were written. Returns false if they cannot be satisfied there.
    pub fn equip(&mut self, pod: &Pod, (name, labels): Place<'_>) -> bool {
        let Ok((claims, asks)) = self.of_pod(pod) else { return false };
        let offers = self.take_offers();
        let used = &self.used;
        let is_used = |device: &DeviceId| used.contains_key(device);
        let granted = allocate(&asks, &offers, &offers.near(name, labels), &is_used);
        self.offers = Some(offers);
        let Some(granted) = granted else { return false };
        let mut granted = granted.into_iter();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        for before in claims {
            let (mut claim, is_reserved) = ((*before).clone(), is_reserved_for(&before, &uid));
            let status = claim.status.get_or_insert_default();
            if status.allocation.is_some() && is_reserved {
                continue;
            }
            if status.allocation.is_none() {
                status.allocation = granted.next();
            }
            if !is_reserved {
                status.reserved_for.get_or_insert_default().push(ResourceClaimConsumerReference {
                    api_group: None,
                    resource: "pods".to_owned(),
                    name: pod.metadata.name.clone().unwrap_or_default(),
                    uid: uid.clone(),
                });
            }
            let finalizers = claim.metadata.finalizers.get_or_insert_default();
            if !finalizers.iter().any(|finalizer| finalizer == PROTECTION) {
                finalizers.push(PROTECTION.to_owned());
            }
            let key = key_of(&claim.metadata);
            self.hold(&devices_of(&claim));
            self.let_go(&devices_of(&before));
            self.claims.insert(key.clone(), Arc::new(claim));
            self.tried.entry(key).or_insert(before);
        }
        true
    }

    /// Ends a tentative allocation. On success, returns the claims to write, and reserves their devices meanwhile.
    pub fn end_trial(&mut self, is_successful: bool) -> Vec<ResourceClaim> {
        // Releasing a tentative allocation frees nothing that other pods were waiting for.
        let (has_free, mut writes) = (self.news.has_free, Vec::new());
        for (key, before) in mem::take(&mut self.tried) {
            self.hold(&devices_of(&before));
            let Some(claim) = self.claims.insert(key.clone(), before) else { continue };
            let devices = devices_of(&claim);
            if is_successful {
                self.promised.insert(key, devices);
                writes.push(Arc::unwrap_or_clone(claim));
            } else {
                self.let_go(&devices);
            }
        }
        self.news.has_free = has_free;
        writes
    }

    /// The claims that are reserved only for these pods, deallocated and ready to be written.
    pub fn returned(&mut self, pods: &[Arc<Pod>]) -> Vec<ResourceClaim> {
        let is_ours = |uid: &str| pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid));
        let mut writes = Vec::new();
        for pod in pods {
            for name in device_claims(pod).filter_map(|(_, name)| name) {
                let key = key(pod.metadata.namespace.as_deref(), name);
                let Some(claim) = self.claims.get(&key).filter(|_| !self.promised.contains_key(&key)) else { continue };
                let users = claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default();
                if !users.is_empty() && users.iter().all(|user| is_ours(&user.uid)) {
                    writes.push(ResourceClaim { status: None, ..(**claim).clone() });
                    self.promised.insert(key, Vec::new());
                }
            }
        }
        writes
    }

    /// Records the result of writing a claim; `None` if the write failed.
    pub fn settle(&mut self, claim: &ResourceClaim, written: Option<ResourceClaim>) {
        let key = key_of(&claim.metadata);
        // Do not restore a claim that was deleted meanwhile.
        let is_there = self.claims.get(&key).is_some_and(|known| known.metadata.uid == claim.metadata.uid);
        if let Some(written) = written.filter(|_| is_there) {
            self.upsert_claim(&Arc::new(written));
        }
        if let Some(devices) = self.promised.remove(&key) {
            self.let_go(&devices);
            self.news.claims.insert(key);
        }
    }

    /// Takes the offers out of `self`. The caller puts them back.
    fn take_offers(&mut self) -> Offers {
        self.offers.take().unwrap_or_else(|| Offers::of(self.slices.values().map(|slice| &**slice)))
    }

    /// The pod's claims, and the requirements of the unallocated ones, in the same order.
    fn of_pod(&mut self, pod: &Pod) -> Result<(Vec<Arc<ResourceClaim>>, Vec<Ask>), String> {
        let (mut claims, mut asks) = (Vec::new(), Vec::new());
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        for (own, name) in device_claims(pod) {
            let name = name.ok_or_else(|| format!("waiting for the resourceclaim of {own:?} to be created"))?;
            let key = key(pod.metadata.namespace.as_deref(), name);
            let claim = self.claims.get(&key).cloned().ok_or_else(|| format!("resourceclaim {name:?} not found"))?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(format!("resourceclaim {name:?} is being deleted"));
            }
            if self.promised.contains_key(&key) {
                return Err(format!("resourceclaim {name:?} is being written"));
            }
            let status = claim.status.as_ref();
            let reserved = status.and_then(|status| status.reserved_for.as_ref()).map_or(0, Vec::len);
            if reserved >= RESERVED_MAX && !is_reserved_for(&claim, uid) {
                return Err(format!("resourceclaim {name:?} is in use by {reserved} pods"));
            }
            if claims.iter().any(|known: &Arc<ResourceClaim>| Arc::ptr_eq(known, &claim)) {
                continue;
            }
            if status.is_none_or(|status| status.allocation.is_none()) {
                asks.push(self.ask(&claim).map_err(|why| format!("resourceclaim {name:?}: {why}"))?);
            }
            claims.push(claim);
        }
        Ok((claims, asks))
    }

    fn ask(&mut self, claim: &ResourceClaim) -> Result<Ask, String> {
        let Some(devices) = &claim.spec.devices else { return Ok(Ask::default()) };
        let mut ask = Ask { constraints: devices.constraints.clone().unwrap_or_default(), ..Ask::default() };
        for request in devices.requests.iter().flatten() {
            let exactly = request.exactly.iter().map(|exactly| (request.name.clone(), exactly.clone()));
            let parts = request.first_available.iter().flatten().map(|of| part(request, of));
            let wanted = exactly.chain(parts).map(|(name, exactly)| Wanted { name, request: &request.name, exactly });
            ask.requests.push(wanted.map(|wanted| self.way(wanted)).collect::<Result<_, _>>()?);
        }
        let to_allocation = |config: &DeviceClaimConfiguration| DeviceAllocationConfiguration {
            source: "FromClaim".to_owned(),
            requests: config.requests.clone(),
            opaque: config.opaque.clone(),
        };
        ask.config = devices.config.iter().flatten().map(to_allocation).collect();
        Ok(ask)
    }

    fn way(&mut self, Wanted { name, request, exactly }: Wanted<'_>) -> Result<Way, String> {
        if exactly.admin_access == Some(true) {
            return Err(format!("request {request:?} requires adminAccess, which is not supported"));
        }
        let class = self.classes.get(&exactly.device_class_name).cloned();
        let class = class.ok_or_else(|| format!("deviceclass {:?} not found", exactly.device_class_name))?;
        let selectors = class.spec.selectors.iter().chain(&exactly.selectors).flatten();
        let selectors = selectors.map(|selector| self.expression(selector)).collect::<Result<_, _>>()?;
        let config = class.spec.config.iter().flatten().map(|config| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            requests: Some(vec![name.clone()]),
            opaque: config.opaque.clone(),
        });
        let is_all = exactly.allocation_mode.as_deref() == Some("All");
        Ok(Way {
            selectors,
            config: config.collect(),
            count: (!is_all).then(|| usize::try_from(exactly.count.unwrap_or(1)).unwrap_or(1)),
            tolerations: exactly.tolerations.unwrap_or_default(),
            capacity: exactly.capacity,
            name,
        })
    }

    fn expression(&mut self, selector: &DeviceSelector) -> Result<Expression, String> {
        let text = selector.cel.as_ref().map(|cel| cel.expression.as_str()).unwrap_or_default();
        if self.expressions.len() >= EXPRESSIONS_MAX && !self.expressions.contains_key(text) {
            self.expressions.clear();
        }
        if let Some((text, known)) = self.expressions.get_key_value(text) {
            return known.clone().map(|selector| (Arc::clone(text), selector));
        }
        let (text, compiled) = (Arc::<str>::from(text), Selector::compile(text).map(Arc::new));
        self.expressions.insert(Arc::clone(&text), compiled.clone());
        compiled.map(|selector| (text, selector))
    }
}

/// The nodes that can use a claim's devices, as alternatives. `None` means all nodes, as for an unallocated claim.
fn reach(claim: &ResourceClaim) -> Option<Vec<Term>> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.and_then(|allocation| allocation.node_selector.as_ref()).map(terms)
}

#[cfg(test)]
mod tests;
