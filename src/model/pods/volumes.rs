//! How a pod's PersistentVolumeClaims constrain where it can run.
//!
//! ```text
//!   bound                          ─▶ the volume's node affinity applies to the pod
//!   unbound, WaitForFirstConsumer  ─▶ a node with a suitable volume is chosen and recorded on the claim; once the
//!                                     claim is bound, all pods that use it are scheduled by its node affinity
//!   unbound otherwise, or missing  ─▶ the pod waits
//! ```
//! Pure. Annotations and messages are Kubernetes'. Fed by the scheduler's actor; the volume controllers use the same
//! rules.

use std::collections::{BTreeMap, HashMap};
use std::path::{Component, Path};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, Pod, Volume};
use k8s_openapi::api::storage::v1::StorageClass;
use phalanx_api::replication::{self, Sites};
use phalanx_api::volume_data::{PAUSED, annotation};

use super::capacities::Capacities;
use super::free_volumes::{FreeVolumes, LateClass, requested};
pub use super::free_volumes::{NO_PROVISIONER, capacity, is_block, suits};
use super::requests::Term;
use super::unschedulable::ClaimWait;

/// The claim annotation by which the scheduler selects the node for a volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The volume annotation that names its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The built-in provisioner, which creates a directory on the node of the claim's first pod.
pub const LOCAL_PATH: &str = "phalanx.dev/local-path";
/// The annotation of a local-path volume whose directory has been created. It is created only once: a machine without
/// it lacks the data, even if it has the same node name.
pub const MADE: &str = "phalanx.dev/directory-made";

/// Whether a class has the binding mode `WaitForFirstConsumer`.
pub fn is_late(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

fn affinity(volume: &PersistentVolume) -> Option<Vec<Term>> {
    let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
    Some(required.node_selector_terms.iter().map(Term::of).collect())
}

/// Whether a built-in provisioner has created a volume. It is then a directory on one node at a time.
pub fn is_provisioned(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY).is_some_and(is_built_in)
}

/// Whether that directory is in a file system with a copy on a second node.
pub fn is_replicated(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(replication::PROVISIONER)
}

/// Whether a provisioner is part of Phalanx.
pub fn is_built_in(provisioner: &str) -> bool {
    [LOCAL_PATH, replication::PROVISIONER].contains(&provisioner)
}

/// The directory of a volume of the built-in provisioner: `local`, or `hostPath` if an earlier version created it.
/// Returns `None` unless it is named after the volume, because it is removed with the volume.
pub fn local_directory(volume: &PersistentVolume) -> Option<&str> {
    let spec = volume.spec.as_ref()?;
    let directory = spec.local.as_ref().map(|local| &local.path).or(spec.host_path.as_ref().map(|host| &host.path))?;

    let path = Path::new(directory);
    let is_own = path.file_name()?.to_str()?.strip_prefix(volume.metadata.name.as_deref()?)?.starts_with('_');
    let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    (is_provisioned(volume) && is_own && is_plain).then_some(directory)
}

/// Why no pod may start with a claim's volume at the moment, if that is so.
pub fn pause_of(volume: &PersistentVolume) -> Option<String> {
    let activity = annotation(&volume.metadata, PAUSED)?;
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?.name.as_deref()?;
    Some(format!("the volume of the claim {claim} is being {activity}"))
}

/// Whether the volume's directory has been created (see [`MADE`]).
pub fn is_made(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MADE))
}

/// Whether a volume can be used on a node.
pub fn fits_node(volume: &PersistentVolume, node: &str, labels: &BTreeMap<String, String>) -> bool {
    affinity(volume).is_none_or(|terms| terms.iter().any(|term| term.matches(node, labels)))
}

/// The scheduling requirements of a pod's claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeNeeds {
    /// Why the pod cannot be scheduled on any node yet.
    pub waits: Option<String>,
    /// The node affinity of each bound volume that has one, followed by that of each unbound claim. Each entry holds
    /// alternatives.
    pub affinity: Vec<Vec<Term>>,
    /// The claims of those bound volumes, in the same order.
    pub placed: Vec<String>,
    /// How many entries at the end of `affinity` belong to unbound claims.
    pub open: usize,
    /// The claims that wait for a selected node, each with the node if one is selected.
    pub unbound: Vec<(String, Option<String>)>,
    /// The provisioner that will supply the volume of each of those claims.
    pub makers: Vec<String>,
    /// Claims that one pod may use at a time (`ReadWriteOncePod`), as `namespace/name`.
    pub exclusive: Vec<Arc<str>>,
}

/// The scheduler's view of all claims and volumes.
#[derive(Debug, Default)]
pub struct VolumeView {
    /// By `namespace/name`.
    claims: HashMap<String, Claim>,
    /// By name.
    volumes: HashMap<String, Option<Vec<Term>>>,
    /// Why pods must wait for a volume, by its name.
    pauses: HashMap<String, String>,
    free: FreeVolumes,
    pub(super) capacities: Capacities,
    /// By name.
    late_classes: HashMap<String, LateClass>,
}

#[derive(Debug, PartialEq)]
struct Claim {
    class: String,
    /// The volume's name, once the claim is bound.
    volume: Option<String>,
    selected_node: Option<String>,
    /// The UID of the claim's controller.
    owner: Option<String>,
    terminating: bool,
    /// The claim is `ReadWriteOncePod`.
    exclusive: bool,
    /// The claim's spec, while it is unbound and names no volume.
    wants: Option<Box<PersistentVolumeClaimSpec>>,
    /// Where it can get a replicated volume.
    sites: Option<Sites>,
}

/// The names of the claims that a pod uses.
pub fn claims_of(pod: &Pod) -> impl Iterator<Item = String> + '_ {
    claims(pod).map(|(name, _)| name)
}

/// The claims that a pod may share with other pods, as `namespace/name`. Excludes its ephemeral volumes.
pub fn claims_in_use(pod: &Pod) -> Box<[Arc<str>]> {
    let shared = claims(pod).filter(|(_, is_own)| !is_own);
    let mut keys: Vec<Arc<str>> =
        shared.map(|(name, _)| Arc::from(key(pod.metadata.namespace.as_deref(), &name))).collect();
    keys.sort();
    keys.dedup();
    keys.into()
}

/// The names of the claims that a pod uses, each with whether it is an ephemeral volume.
fn claims(pod: &Pod) -> impl Iterator<Item = (String, bool)> + '_ {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    volumes.iter().filter_map(|volume| Some((claim_of(pod, volume)?, volume.persistent_volume_claim.is_none())))
}

/// The name of the claim behind a pod's volume.
pub fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(claim), _) => Some(claim.claim_name.clone()),
        // An ephemeral volume's claim is named after the pod.
        (None, Some(_)) => Some(format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name)),
        (None, None) => None,
    }
}

fn key(namespace: Option<&str>, name: &str) -> String {
    format!("{}/{name}", namespace.unwrap_or_default())
}

impl VolumeView {
    /// Returns whether the change can affect scheduling.
    pub fn upsert_claim(&mut self, claim: &PersistentVolumeClaim) -> bool {
        let (meta, spec) = (&claim.metadata, claim.spec.as_ref());
        let bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
        let owner = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let known = Claim {
            class: spec.and_then(|spec| spec.storage_class_name.clone()).unwrap_or_default(),
            volume: spec.and_then(|spec| spec.volume_name.clone()).filter(|_| bound),
            selected_node: meta.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE)).cloned(),
            owner: owner.map(|owner| owner.uid.clone()),
            terminating: meta.deletion_timestamp.is_some(),
            exclusive: spec
                .and_then(|spec| spec.access_modes.as_ref())
                .is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod")),
            wants: spec
                .filter(|spec| !bound && spec.volume_name.as_deref().is_none_or(str::is_empty))
                .map(|spec| Box::new(spec.clone())),
            sites: Sites::of(claim).filter(|_| !bound),
        };
        let key = key(meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default());
        let changed = self.claims.get(&key) != Some(&known);
        self.claims.insert(key, known);
        changed
    }

    /// The node that was selected for a claim's volume.
    pub fn chosen_node(&self, namespace: &str, claim: &str) -> Option<&str> {
        self.claims.get(&key(Some(namespace), claim))?.selected_node.as_deref()
    }

    /// Records the selected node of a claim before it is written, or clears it with `None` if the write failed.
    pub fn choose_node(&mut self, namespace: &str, claim: &str, node: Option<&str>) {
        if let Some(claim) = self.claims.get_mut(&key(Some(namespace), claim)) {
            claim.selected_node = node.map(str::to_owned);
        }
    }

    pub fn remove_claim(&mut self, claim: &PersistentVolumeClaim) {
        let meta = &claim.metadata;
        self.claims.remove(&key(meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default()));
    }

    /// Returns whether the change can affect scheduling.
    pub fn upsert_volume(&mut self, volume: &PersistentVolume) -> bool {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let affinity = affinity(volume);
        let is_news = self.free.upsert(volume, affinity.as_ref());
        let pause = pause_of(volume);
        let changed = self.volumes.get(&name) != Some(&affinity) || self.pauses.get(&name) != pause.as_ref();
        self.pauses.remove(&name);
        self.pauses.extend(pause.map(|pause| (name.clone(), pause)));
        self.volumes.insert(name, affinity);
        changed || is_news
    }

    pub fn remove_volume(&mut self, volume: &PersistentVolume) {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        self.volumes.remove(name);
        self.pauses.remove(name);
        self.free.remove(name);
    }

    /// Returns whether the change can affect scheduling.
    pub fn upsert_class(&mut self, class: &StorageClass) -> bool {
        let name = class.metadata.name.clone().unwrap_or_default();
        if !is_late(class) {
            return self.late_classes.remove(&name).is_some();
        }
        let known = LateClass::of(class);
        let changed = self.late_classes.get(&name) != Some(&known);
        self.late_classes.insert(name, known);
        changed
    }

    pub fn remove_class(&mut self, class: &StorageClass) {
        self.late_classes.remove(class.metadata.name.as_deref().unwrap_or_default());
    }

    pub fn needs(&self, pod: &Pod) -> VolumeNeeds {
        let (mut needs, mut open) = (VolumeNeeds::default(), Vec::new());
        let mut sites = Vec::new();
        for (name, is_own) in claims(pod) {
            let key = key(pod.metadata.namespace.as_deref(), &name);
            let claim = self.claims.get(&key);
            if claim.is_some_and(|claim| claim.exclusive) && !is_own {
                needs.exclusive.push(Arc::from(key));
            }
            match claim {
                None => needs.waits = Some(ClaimWait::NotFound(&name).to_string()),
                // For example, the claim of an earlier pod with the same name. This pod must not get its data.
                Some(claim) if is_own && claim.owner != pod.metadata.uid => {
                    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                    let pod = pod.metadata.name.as_deref().unwrap_or_default();
                    needs.waits = Some(ClaimWait::NotOwned { namespace, claim: &name, pod }.to_string());
                }
                Some(claim) if claim.terminating => {
                    needs.waits = Some(ClaimWait::Terminating(&name).to_string());
                }
                Some(Claim { volume: Some(volume), .. }) if self.pauses.contains_key(volume) => {
                    needs.waits = self.pauses.get(volume).cloned();
                }
                Some(Claim { volume: Some(volume), .. }) => match self.volumes.get(volume) {
                    Some(Some(affinity)) => {
                        needs.affinity.push(affinity.clone());
                        needs.placed.push(name);
                    }
                    Some(None) => {}
                    None => needs.waits = Some(format!("persistentvolume {volume:?} not found")),
                },
                Some(claim) => {
                    let Some(class) = self.late_classes.get(&claim.class) else {
                        needs.waits = Some(ClaimWait::Unbound.to_string());
                        continue;
                    };
                    needs.makers.push(class.provisioner.clone());
                    match (&claim.selected_node, &claim.wants) {
                        // The claim's volume is being provisioned on that node.
                        (Some(node), _) => {
                            needs.affinity.push(vec![Term::of_node(node)]);
                            needs.placed.push(name.clone());
                        }
                        (None, Some(_)) if class.provisioner == replication::PROVISIONER => match &claim.sites {
                            Some(Sites::Nodes(nodes)) => {
                                sites.push(nodes.iter().map(|node| Term::of_node(node)).collect());
                            }
                            Some(Sites::Missing(why)) => {
                                needs.waits = Some(format!("the claim {name} cannot be replicated: {why}"));
                            }
                            None => needs.waits = Some(format!("the claim {name} is waiting for two machines")),
                        },
                        (None, Some(wants)) => {
                            let rooms = self.capacities.places(&claim.class, &class.provisioner, requested(wants));
                            open.push((&**wants, class.within(rooms)));
                        }
                        // The claim names its volume, and is about to be bound.
                        (None, None) => {}
                    }
                    needs.unbound.push((name, claim.selected_node.clone()));
                }
            }
        }
        let open: Vec<_> = open.iter().map(|(wants, class)| (*wants, class)).collect();
        let mut places = self.free.places(&open);
        places.extend(sites);
        needs.open = places.len();
        needs.affinity.extend(places);
        needs
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn view(claim: Value) -> VolumeView {
        let mut view = VolumeView::default();
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        view.upsert_claim(&claim);
        view.upsert_class(
            &serde_json::from_value(
                json!({"metadata": {"name": "late"}, "provisioner": "x", "volumeBindingMode": "WaitForFirstConsumer"}),
            )
            .unwrap(),
        );
        view
    }

    fn pod() -> Pod {
        let volumes =
            json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "e", "emptyDir": {}}]);
        let pod =
            json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"containers": [], "volumes": volumes}});
        serde_json::from_value(pod).unwrap()
    }

    fn claim(spec: Value, phase: &str) -> Value {
        json!({"metadata": {"name": "data", "namespace": "default"}, "spec": spec, "status": {"phase": phase}})
    }

    #[test]
    fn a_pod_waits_for_a_claim_that_is_missing_or_unbound() {
        let missing = VolumeView::default().needs(&pod());
        assert_eq!(missing.waits.as_deref(), Some("persistentvolumeclaim \"data\" not found"));
        let unbound = view(claim(json!({"storageClassName": "soon"}), "Pending")).needs(&pod());
        assert_eq!(unbound.waits.as_deref(), Some("pod has unbound immediate PersistentVolumeClaims"));
        let mut chosen = view(claim(json!({"storageClassName": "late"}), "Pending"));
        let late = chosen.needs(&pod());
        assert_eq!((late.waits, late.affinity.len(), late.unbound), (None, 0, vec![("data".to_owned(), None)]));
        let mut selected = claim(json!({"storageClassName": "late"}), "Pending");
        selected["metadata"]["annotations"] = json!({(SELECTED_NODE): "a"});
        // Pods that share the claim see the selection before it is written.
        chosen.choose_node("default", "data", Some("a"));
        assert_eq!(chosen.chosen_node("default", "data"), Some("a"));
        for view in [&view(selected), &chosen] {
            let affinity = view.needs(&pod()).affinity;
            let may_go = |node: &str| affinity[0].iter().any(|term| term.matches(node, &BTreeMap::new()));
            assert!(may_go("a") && !may_go("b"));
        }
        chosen.choose_node("default", "data", None);
        assert_eq!(chosen.needs(&pod()).affinity.len(), 0, "it was not written");
    }

    #[test]
    fn pod_is_placed_where_a_volume_is_free_for_its_claim() {
        let mut view = view(claim(json!({"storageClassName": "disks"}), "Pending"));
        let class = json!({"metadata": {"name": "disks"}, "provisioner": NO_PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"});
        let class = serde_json::from_value(class).unwrap();
        assert!(view.upsert_class(&class) && !view.upsert_class(&class));
        let nowhere = view.needs(&pod());
        assert_eq!((nowhere.affinity, nowhere.open, nowhere.waits), (vec![vec![]], 1, None));
        let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": ["a"]}]}]);
        let spec = json!({"storageClassName": "disks", "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        let volume = serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        assert!(view.upsert_volume(&volume) && !view.upsert_volume(&volume));
        let affinity = view.needs(&pod()).affinity;
        let on = |host: &str| {
            let labels = BTreeMap::from([("host".to_owned(), host.to_owned())]);
            affinity.iter().all(|terms| terms.iter().any(|term| term.matches("n", &labels)))
        };
        assert!(on("a") && !on("b"));
        let named = claim(json!({"storageClassName": "disks", "volumeName": "pv"}), "Pending");
        view.upsert_claim(&serde_json::from_value(named).unwrap());
        assert_eq!(view.needs(&pod()).affinity.len(), 0, "it is about to have that");
    }

    #[test]
    fn a_pod_does_not_get_the_ephemeral_volume_of_another_one() {
        let volumes = json!([{"name": "data", "ephemeral": {}}]);
        let metadata = json!({"name": "p", "namespace": "default", "uid": "new"});
        let pod = json!({"metadata": metadata, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let waits = |owner: &str| {
            let mut claim = claim(json!({"storageClassName": "late"}), "Pending");
            claim["metadata"]["name"] = "p-data".into();
            claim["metadata"]["ownerReferences"] =
                json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
            view(claim).needs(&pod).waits
        };
        assert_eq!(waits("new"), None);
        let why = "PVC default/p-data was not created for pod default/p (pod is not owner)";
        assert_eq!(waits("old").as_deref(), Some(why));
    }

    #[test]
    fn bound_volume_constrains_pod_placement() {
        let mut view = view(claim(json!({"volumeName": "pv"}), "Bound"));
        assert!(view.needs(&pod()).waits.is_some(), "the volume has not been seen yet");
        let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": ["a"]}]}]);
        let volume =
            json!({"metadata": {"name": "pv"}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        assert!(view.upsert_volume(&volume) && !view.upsert_volume(&volume));
        let needs = view.needs(&pod());
        assert_eq!((needs.waits.is_none(), needs.affinity.len(), needs.placed), (true, 1, vec!["data".to_owned()]));
        let on = |host: &str| fits_node(&volume, "n", &BTreeMap::from([("host".to_owned(), host.to_owned())]));
        assert!(on("a") && !on("b"));
    }
}
