//! The claims of a StatefulSet's pods, one per template and ordinal, and their owners.
//!
//! Pure. A claim outlives its pod, and the next pod of the ordinal finds it by name.
//! `persistentVolumeClaimRetentionPolicy` is implemented with owner references and the garbage collector: a claim that
//! is deleted with the set is owned by the set, and one that is deleted on scale-down is owned by its last pod.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::ownership::{controller_of, controller_reference};

fn templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    set.spec.as_ref().and_then(|spec| spec.volume_claim_templates.as_deref()).unwrap_or_default()
}

fn name_of(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    let of = |meta: &ObjectMeta| meta.name.clone().unwrap_or_default();
    format!("{}-{}-{ordinal}", of(&template.metadata), of(&set.metadata))
}

/// Whether a claim of this name can be one of the set's.
pub fn has_claim(set: &StatefulSet, name: &str) -> bool {
    templates(set).iter().any(|template| {
        let prefix = format!(
            "{}-{}-",
            template.metadata.name.as_deref().unwrap_or_default(),
            set.metadata.name.as_deref().unwrap_or_default()
        );
        name.strip_prefix(&prefix).is_some_and(|ordinal| ordinal.parse::<i32>().is_ok())
    })
}

/// The new claims of the pod with this ordinal.
pub fn claims_of(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = PersistentVolumeClaim> {
    templates(set).iter().map(move |template| {
        let selector = set.spec.as_ref().and_then(|spec| spec.selector.match_labels.clone()).unwrap_or_default();
        let mut labels = template.metadata.labels.clone().unwrap_or_default();
        labels.extend(selector);
        PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(name_of(set, template, ordinal)),
                namespace: set.metadata.namespace.clone(),
                labels: Some(labels),
                annotations: template.metadata.annotations.clone(),
                owner_references: goes_when_deleted(set).then(|| vec![of_set(set)]),
                ..ObjectMeta::default()
            },
            spec: template.spec.clone(),
            status: None,
        }
    })
}

/// A pod's volumes, with its claims replacing the template's volumes of the same names.
pub fn with_claims(set: &StatefulSet, ordinal: i32, volumes: Option<Vec<Volume>>) -> Option<Vec<Volume>> {
    let templates = templates(set);
    if templates.is_empty() {
        return volumes;
    }
    let claims = templates.iter().map(|template| Volume {
        name: template.metadata.name.clone().unwrap_or_default(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: name_of(set, template, ordinal),
            read_only: None,
        }),
        ..Volume::default()
    });
    let mut all: Vec<Volume> = claims.collect();
    for volume in volumes.into_iter().flatten() {
        if all.iter().all(|claim| claim.name != volume.name) {
            all.push(volume);
        }
    }
    Some(all)
}

/// Whether an existing claim is about to disappear: it is being deleted, or is owned by an earlier pod with this name.
pub fn is_going(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let owners = claim.metadata.owner_references.as_deref().unwrap_or_default();
    claim.metadata.deletion_timestamp.is_some()
        || owners.iter().any(|owner| owner.kind == "Pod" && Some(&owner.name) == pod.metadata.name.as_ref())
}

/// The claim of `pod` with the owner that the retention policy requires. `None` if it already has that owner, or
/// another controller owns it. `wanted` is whether the pod's ordinal is within the set.
pub fn owned_as_wanted(
    set: &StatefulSet,
    pod: &Pod,
    wanted: bool,
    claim: &PersistentVolumeClaim,
) -> Option<PersistentVolumeClaim> {
    let is = |owner: &OwnerReference, meta: &ObjectMeta| meta.uid.as_ref() == Some(&owner.uid);
    let is_ours = |owner: &OwnerReference| is(owner, &set.metadata) || is(owner, &pod.metadata);
    if controller_of(&claim.metadata).is_some_and(|owner| !is_ours(owner)) {
        return None;
    }
    let owner = if !wanted && goes_when_scaled(set) {
        Some(controller_reference("v1", "Pod", &pod.metadata))
    } else {
        goes_when_deleted(set).then(|| of_set(set))
    };
    let owners = claim.metadata.owner_references.clone().unwrap_or_default();
    let (ours, mut others): (Vec<OwnerReference>, Vec<OwnerReference>) = owners.into_iter().partition(is_ours);
    let role = |owner: &OwnerReference| (owner.uid.clone(), owner.controller);
    if ours.iter().map(role).eq(owner.iter().map(role)) {
        return None;
    }
    others.extend(owner);
    let mut owned = claim.clone();
    owned.metadata.owner_references = Some(others);
    Some(owned)
}

fn of_set(set: &StatefulSet) -> OwnerReference {
    controller_reference("apps/v1", "StatefulSet", &set.metadata)
}

fn goes_when_deleted(set: &StatefulSet) -> bool {
    let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    policy.and_then(|policy| policy.when_deleted.as_deref()) == Some("Delete")
}

fn goes_when_scaled(set: &StatefulSet) -> bool {
    let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    policy.and_then(|policy| policy.when_scaled.as_deref()) == Some("Delete")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(deleted: &str, scaled: &str) -> StatefulSet {
        let value = json!({
            "metadata": {"name": "db", "namespace": "default", "uid": "s"},
            "spec": {
                "selector": {"matchLabels": {"app": "x"}}, "template": {},
                "persistentVolumeClaimRetentionPolicy": {"whenDeleted": deleted, "whenScaled": scaled},
                "volumeClaimTemplates": [{"metadata": {"name": "data", "labels": {"a": "b"}}, "spec": {"storageClassName": "fast"}}],
            },
        });
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_pod_mounts_its_own_claim_in_place_of_the_templates_volume() {
        let set = set("Retain", "Retain");
        let claim = claims_of(&set, 3).next().unwrap();
        assert_eq!(claim.metadata.name.as_deref(), Some("data-db-3"));
        assert_eq!((claim.metadata.labels.unwrap().len(), claim.metadata.owner_references), (2, None));
        let named = |name: &str| Volume { name: name.to_owned(), ..Volume::default() };
        let volumes = with_claims(&set, 3, Some(vec![named("data"), named("other")])).unwrap();
        assert_eq!(volumes[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-db-3");
        assert_eq!(volumes[1..], [named("other")]);
        assert!(has_claim(&set, "data-db-3") && !has_claim(&set, "data-db-x") && !has_claim(&set, "data-web-3"));
    }

    #[test]
    fn claim_ownership_follows_the_retention_policy() {
        let pod = Pod {
            metadata: ObjectMeta { name: Some("db-1".to_owned()), uid: Some("p".to_owned()), ..ObjectMeta::default() },
            ..Pod::default()
        };
        let owner = |deleted, scaled, wanted| -> Option<String> {
            let set = set(deleted, scaled);
            let claim = claims_of(&set, 1).next().unwrap();
            let owned = owned_as_wanted(&set, &pod, wanted, &claim).unwrap_or(claim);
            assert_eq!(owned_as_wanted(&set, &pod, wanted, &owned), None, "it has its owner");
            owned.metadata.owner_references.and_then(|owners| owners.first().map(|owner| owner.uid.clone()))
        };
        let uid = |uid: &str| Some(uid.to_owned());
        assert_eq!((owner("Retain", "Retain", true), owner("Retain", "Retain", false)), (None, None));
        assert_eq!((owner("Delete", "Retain", true), owner("Delete", "Retain", false)), (uid("s"), uid("s")));
        assert_eq!((owner("Retain", "Delete", true), owner("Retain", "Delete", false)), (None, uid("p")));
        assert_eq!((owner("Delete", "Delete", true), owner("Delete", "Delete", false)), (uid("s"), uid("p")));
    }

    #[test]
    fn a_claim_with_another_owner_is_left_alone() {
        let set = set("Delete", "Delete");
        let mut claim = claims_of(&set, 1).next().unwrap();
        let other = ObjectMeta { name: Some("o".to_owned()), uid: Some("o".to_owned()), ..ObjectMeta::default() };
        claim.metadata.owner_references = Some(vec![controller_reference("v1", "Other", &other)]);
        assert_eq!(owned_as_wanted(&set, &Pod::default(), true, &claim), None);
    }

    #[test]
    fn a_removed_controller_flag_is_restored() {
        let set = set("Delete", "Retain");
        let claim = claims_of(&set, 1).next().unwrap();
        let mut changed = claim.clone();
        changed.metadata.owner_references = Some(vec![OwnerReference { controller: None, ..of_set(&set) }]);
        assert_eq!(owned_as_wanted(&set, &Pod::default(), true, &changed), Some(claim));
    }
}
