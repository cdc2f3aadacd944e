//! Unclaimed volumes, and the nodes on which a pod can get a volume for each of its claims.
//!
//! A `WaitForFirstConsumer` claim is bound only after its pod has a node. That must be a node with a free volume, or
//! one where the class can provision one (`allowedTopologies`); on any other, the pod would wait forever.
//!
//! Pure. Follows Kubernetes' volume binder. Called only by [`volumes`](super::volumes); the volume controllers use the
//! same [`suits`].

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaimSpec, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::peers::requirements;
use super::requests::{Operator, Requirement, Term, whole};

/// The provisioner of a class whose volumes are created manually.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// A volume's capacity in bytes.
pub fn capacity(volume: &PersistentVolume) -> i64 {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
    capacity.and_then(|capacity| capacity.get("storage")).map_or(0, whole)
}

/// A claim's requested size in bytes.
pub(super) fn requested(claim: &PersistentVolumeClaimSpec) -> i64 {
    let requests = claim.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    requests.and_then(|requests| requests.get("storage")).map_or(0, whole)
}

/// Whether the `volumeMode` of a volume or claim is `Block`.
pub fn is_block(mode: Option<&str>) -> bool {
    mode == Some("Block")
}

/// Whether a volume satisfies a claim, regardless of its topology and of whether it is bound.
pub fn suits(volume: &PersistentVolume, claim: &PersistentVolumeClaimSpec) -> bool {
    is_as_asked(volume, claim) && capacity(volume) >= requested(claim)
}

/// Like [`suits`], but ignores the capacity.
fn is_as_asked(volume: &PersistentVolume, claim: &PersistentVolumeClaimSpec) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let [class, asked_class] =
        [&spec.storage_class_name, &claim.storage_class_name].map(|of| of.as_deref().unwrap_or(""));
    let [attributes, asked_attributes] =
        [&spec.volume_attributes_class_name, &claim.volume_attributes_class_name].map(|of| of.as_deref().unwrap_or(""));
    let offered = spec.access_modes.as_deref().unwrap_or_default();
    let labels = volume.metadata.labels.as_ref();
    let has = |want: Requirement| want.holds(labels.and_then(|labels| labels.get(&want.key)).map(String::as_str));
    class == asked_class
        && is_block(spec.volume_mode.as_deref()) == is_block(claim.volume_mode.as_deref())
        // Only CSI volumes can have an attributes class, so ignore it for others.
        && (attributes == asked_attributes || spec.csi.is_none())
        && volume.metadata.deletion_timestamp.is_none()
        && claim.access_modes.iter().flatten().all(|mode| offered.contains(mode))
        && claim.selector.iter().flat_map(requirements).all(has)
}

/// How a `WaitForFirstConsumer` class provisions new volumes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LateClass {
    pub provisioner: String,
    /// Whether the class has a provisioner.
    makes: bool,
    /// The allowed topologies, as alternatives; empty means everywhere.
    places: Vec<Term>,
}

impl LateClass {
    pub fn of(class: &StorageClass) -> LateClass {
        LateClass {
            provisioner: class.provisioner.clone(),
            makes: class.provisioner != NO_PROVISIONER,
            places: class.allowed_topologies.iter().flatten().map(place).collect(),
        }
    }

    /// This class restricted to the topologies in `rooms`; `None` means that no capacity is reported.
    pub fn within(&self, rooms: Option<Vec<Term>>) -> LateClass {
        let Some(rooms) = rooms else { return self.clone() };
        let both = |place: &Term| -> Vec<Term> {
            let with = |room: &Term| Term { labels: [&*place.labels, &*room.labels].concat(), fields: Vec::new() };
            rooms.iter().map(with).collect()
        };
        let places: Vec<Term> =
            if self.places.is_empty() { rooms } else { self.places.iter().flat_map(both).collect() };
        LateClass { makes: self.makes && !places.is_empty(), places, provisioner: self.provisioner.clone() }
    }
}

fn place(topology: &TopologySelectorTerm) -> Term {
    let labels = topology.match_label_expressions.iter().flatten().map(|wanted| Requirement {
        key: wanted.key.clone(),
        operator: Operator::In,
        values: wanted.values.clone(),
    });
    Term { labels: labels.collect(), fields: Vec::new() }
}

/// The unclaimed volumes by name.
#[derive(Debug, Default)]
pub(super) struct FreeVolumes(BTreeMap<String, Free>);

#[derive(Debug, PartialEq)]
struct Free {
    /// Only the fields that [`suits`] reads.
    volume: PersistentVolume,
    /// The capacity, parsed once because every pending pod needs it.
    bytes: i64,
    /// The volume's node affinity, as alternatives; `None` if it is accessible everywhere.
    places: Option<Vec<Term>>,
}

impl Free {
    /// See [`suits`].
    fn suits(&self, claim: &Wanted<'_>) -> bool {
        self.bytes >= claim.bytes && is_as_asked(&self.volume, claim.spec)
    }
}

/// A claim's requirements.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    spec: &'a PersistentVolumeClaimSpec,
    bytes: i64,
}

impl FreeVolumes {
    /// Records a volume's current state, free or not. Returns whether anything changed.
    pub fn upsert(&mut self, volume: &PersistentVolume, places: Option<&Vec<Term>>) -> bool {
        let name = volume.metadata.name.clone().unwrap_or_default();
        if volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_some()) {
            return self.remove(&name);
        }
        let metadata = ObjectMeta {
            labels: volume.metadata.labels.clone(),
            deletion_timestamp: volume.metadata.deletion_timestamp.clone(),
            ..ObjectMeta::default()
        };
        let volume = PersistentVolume { metadata, spec: volume.spec.clone(), status: None };
        let free = Free { bytes: capacity(&volume), volume, places: places.cloned() };
        let is_news = self.0.get(&name) != Some(&free);
        self.0.insert(name, free);
        is_news
    }

    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// Where one pod can get a volume for each of these claims. A node must match every list, and a list holds
    /// alternatives. A claim that can get a volume anywhere has no list.
    pub fn places(&self, claims: &[(&PersistentVolumeClaimSpec, &LateClass)]) -> Vec<Vec<Term>> {
        let (mut all, mut found) = (Vec::new(), Vec::new());
        for (spec, class) in claims {
            // The common case, which needs no search through the volumes.
            if class.makes && class.places.is_empty() {
                continue;
            }
            let claim = Wanted { spec, bytes: requested(spec) };
            if !class.makes {
                found.push(claim);
            }
            let suiting: Vec<&Free> = self.0.values().filter(|free| free.suits(&claim)).collect();
            if suiting.iter().any(|free| free.places.is_none()) {
                continue;
            }
            let made = class.places.iter().filter(|_| class.makes);
            all.push(merged(suiting.into_iter().flat_map(|free| free.places.iter().flatten()).chain(made)));
        }
        if found.len() > 1 {
            all.extend(self.side_by_side(found));
        }
        all
    }

    /// Where several claims can each get their own volume. `None` unless every volume is tied to one location, as local
    /// disks are; otherwise this is unknown until the claims are bound.
    fn side_by_side(&self, mut claims: Vec<Wanted<'_>>) -> Option<Vec<Term>> {
        let mut suiting: Vec<&Free> = self.0.values().collect();
        suiting.retain(|free| claims.iter().any(|claim| free.suits(claim)));
        suiting.sort_by_key(|free| free.bytes);
        claims.sort_by_key(|claim| claim.bytes);
        let (mut label, mut by_place) = (None, BTreeMap::<&str, Vec<&Free>>::new());
        for free in suiting {
            let (key, value) = only_place(free.places.as_deref()?)?;
            if *label.get_or_insert(key) != key {
                return None;
            }
            by_place.entry(value).or_default().push(free);
        }
        // Each claim takes the smallest volume that is large enough, as it will when it is bound.
        let has_all = |volumes: &[&Free]| {
            let mut left = volumes.to_vec();
            claims.iter().all(|claim| {
                let found = left.iter().position(|free| free.suits(claim));
                found.map(|at| left.remove(at)).is_some()
            })
        };
        let places = by_place.iter().filter(|(_, volumes)| has_all(volumes));
        let values = places.map(|(value, _)| (*value).to_owned()).collect();
        let labels = vec![Requirement { key: label?.to_owned(), operator: Operator::In, values }];
        Some(vec![Term { labels, fields: Vec::new() }])
    }
}

/// The label and value that identify a location, if the terms consist of nothing else.
fn only_place(places: &[Term]) -> Option<(&str, &str)> {
    let [Term { labels, fields }] = places else { return None };
    let [Requirement { key, operator: Operator::In, values }] = labels.as_slice() else { return None };
    let [value] = values.as_slice() else { return None };
    fields.is_empty().then_some((key.as_str(), value.as_str()))
}

/// Merges the alternatives that each require one value of the same label into a single term, so that a node is matched
/// once.
fn merged<'a>(places: impl Iterator<Item = &'a Term>) -> Vec<Term> {
    let (mut others, mut values) = (Vec::<Term>::new(), BTreeMap::<&str, BTreeSet<&str>>::new());
    for place in places {
        match place.labels.as_slice() {
            [Requirement { key, operator: Operator::In, values: own }] if place.fields.is_empty() => {
                values.entry(key.as_str()).or_default().extend(own.iter().map(String::as_str));
            }
            _ if others.contains(place) => {}
            _ => others.push(place.clone()),
        }
    }
    let merged = values.into_iter().map(|(key, values)| {
        let values = values.into_iter().map(str::to_owned).collect();
        let labels = vec![Requirement { key: key.to_owned(), operator: Operator::In, values }];
        Term { labels, fields: Vec::new() }
    });
    others.extend(merged);
    others
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(size: &str) -> PersistentVolumeClaimSpec {
        let spec = json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        serde_json::from_value(spec).unwrap()
    }

    fn class(provisioner: &str, topologies: Value) -> LateClass {
        let class = json!({"metadata": {"name": "disks"}, "provisioner": provisioner, "allowedTopologies": topologies});
        LateClass::of(&serde_json::from_value(class).unwrap())
    }

    /// Volumes by name and size, each on the node that its name starts with; `any` volumes are accessible everywhere.
    fn volumes(all: &[(&str, &str)]) -> FreeVolumes {
        let mut free = FreeVolumes::default();
        for (name, size) in all {
            let spec =
                json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}});
            let volume = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
            let host =
                Requirement { key: "host".to_owned(), operator: Operator::In, values: vec![name[..1].to_owned()] };
            let places = vec![Term { labels: vec![host], fields: Vec::new() }];
            assert!(free.upsert(&volume, (!name.starts_with("any")).then_some(&places)));
        }
        free
    }

    /// Which of the nodes `a`, `b` and `c` have a volume for every claim.
    fn nodes(free: &FreeVolumes, claims: &[&str], class: &LateClass) -> String {
        let claims: Vec<_> = claims.iter().map(|size| claim(size)).collect();
        let asked: Vec<_> = claims.iter().map(|claim| (claim, class)).collect();
        let places = free.places(&asked);
        let will_do = |node: &&str| {
            let labels = BTreeMap::from([("host".to_owned(), (*node).to_owned())]);
            places.iter().all(|places| places.iter().any(|place| place.matches(node, &labels)))
        };
        ["a", "b", "c"].into_iter().filter(will_do).collect()
    }

    #[test]
    fn pod_is_placed_where_each_claim_finds_a_volume() {
        let by_hand = class(NO_PROVISIONER, Value::Null);
        let free = volumes(&[("a1", "1Gi"), ("a2", "5Gi"), ("b1", "5Gi"), ("c1", "1Gi"), ("c2", "1Gi")]);
        assert_eq!(nodes(&free, &["1Gi"], &by_hand), "abc");
        assert_eq!(nodes(&free, &["2Gi"], &by_hand), "ab");
        assert_eq!(nodes(&free, &["5Gi", "1Gi"], &by_hand), "a");
        assert_eq!(nodes(&free, &["9Gi"], &by_hand), "");
        assert_eq!(nodes(&FreeVolumes::default(), &["1Gi", "1Gi"], &by_hand), "");
        assert_eq!(nodes(&volumes(&[("any", "9Gi")]), &["9Gi"], &by_hand), "abc");
    }

    #[test]
    fn volumes_are_provisioned_in_their_class_topology() {
        let free = volumes(&[("a1", "1Gi")]);
        assert_eq!(nodes(&free, &["1Gi"], &class("x", Value::Null)), "abc");
        let on_b = json!([{"matchLabelExpressions": [{"key": "host", "values": ["b"]}]}]);
        assert_eq!(nodes(&free, &["1Gi"], &class("x", on_b.clone())), "ab");
        assert_eq!(nodes(&free, &["2Gi"], &class("x", on_b.clone())), "b");
        assert_eq!(nodes(&free, &["2Gi"], &class(NO_PROVISIONER, on_b)), "");
    }

    #[test]
    fn claimed_volume_is_no_longer_free() {
        let mut free = volumes(&[("a1", "1Gi")]);
        let mut taken = free.0["a1"].volume.clone();
        taken.metadata.name = Some("a1".to_owned());
        taken.spec.as_mut().unwrap().claim_ref = Some(Default::default());
        assert!(free.upsert(&taken, None));
        assert!(!free.upsert(&taken, None) && free.0.is_empty());
    }

    #[test]
    fn selector_filters_volumes() {
        let volume: PersistentVolume = serde_json::from_value(
            json!({"metadata": {"labels": {"disk": "ssd"}}, "spec": {"storageClassName": "disks",
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}}),
        )
        .unwrap();
        let selecting = |labels: Value| PersistentVolumeClaimSpec {
            selector: Some(serde_json::from_value(json!({"matchLabels": labels})).unwrap()),
            ..claim("1Gi")
        };
        assert!(suits(&volume, &selecting(json!({}))) && suits(&volume, &selecting(json!({"disk": "ssd"}))));
        assert!(!suits(&volume, &selecting(json!({"disk": "hdd"}))));
    }
}
