use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use crate::volumes::core::*;
use phalanx_api::volume_data::{Phase, Place, Purpose, Transfer};
use phalanx_pods::volumes::{LOCAL_PATH, is_provisioned};

fn claim(spec: Value) -> PersistentVolumeClaim {
    let mut claim = json!({
        "metadata": {"name": "data", "namespace": "default", "uid": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        "status": {"phase": "Pending"},
    });
    for (field, value) in spec.as_object().unwrap() {
        claim["spec"][field] = value.clone();
    }
    serde_json::from_value(claim).unwrap()
}

fn volume(name: &str, size: &str, spec: Value) -> Arc<PersistentVolume> {
    let mut volume = json!({
        "metadata": {"name": name, "uid": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "persistentVolumeReclaimPolicy": "Retain"},
    });
    for (field, value) in spec.as_object().unwrap() {
        volume["spec"][field] = value.clone();
    }
    Arc::new(serde_json::from_value(volume).unwrap())
}

fn class(mode: &str) -> StorageClass {
    let class = json!({"metadata": {"name": "local"}, "provisioner": LOCAL_PATH, "reclaimPolicy": "Delete", "volumeBindingMode": mode});
    serde_json::from_value(class).unwrap()
}

fn labels(node: &str) -> Option<BTreeMap<String, String>> {
    (node == "n1").then(|| BTreeMap::from([("kubernetes.io/hostname".to_owned(), node.to_owned())]))
}

fn step(claim: &PersistentVolumeClaim, volumes: &[Arc<PersistentVolume>], class: Option<&StorageClass>) -> ClaimStep {
    claim_step(claim, volumes, class, &labels, false)
}

#[test]
fn a_claim_gets_the_smallest_volume_that_suits_it() {
    let volumes = [
        volume("small", "500Mi", json!({})),
        volume("large", "10Gi", json!({})),
        volume("right", "2Gi", json!({})),
        volume("classed", "1Gi", json!({"storageClassName": "x"})),
        volume("taken", "1Gi", json!({"claimRef": {"namespace": "default", "name": "other", "uid": "o"}})),
        volume("elsewhere", "1Gi", json!({"accessModes": ["ReadOnlyMany"]})),
    ];
    let ClaimStep::Bind(found) = step(&claim(json!({})), &volumes, None) else { panic!("none found") };
    assert_eq!(found.metadata.name.as_deref(), Some("right"));
    let kept = volume("kept", "1Mi", json!({"claimRef": {"namespace": "default", "name": "data"}}));
    let all: Vec<_> = volumes.iter().cloned().chain([kept.clone()]).collect();
    assert_eq!(step(&claim(json!({})), &all, None), ClaimStep::Bind(kept), "it was kept for this claim");
    let ClaimStep::Wait(reason, _) = step(&claim(json!({})), &volumes[..1], None) else { panic!("none fits") };
    assert_eq!(reason, "FailedBinding");
}

#[test]
fn a_claim_binds_a_volume_of_its_attributes_class_and_reports_the_current_class() {
    let driven = |class: Value| {
        let source = json!({"driver": "disks.example.com", "volumeHandle": "h"});
        [volume("v", "1Gi", json!({"csi": source, "volumeAttributesClassName": class}))]
    };
    let (gold, plain) = (driven("gold".into()), driven(Value::Null));
    let (asking, modest) = (claim(json!({"volumeAttributesClassName": "gold"})), claim(json!({})));
    assert_eq!(step(&asking, &gold, None), ClaimStep::Bind(gold[0].clone()));
    assert_eq!(step(&modest, &plain, None), ClaimStep::Bind(plain[0].clone()));
    assert!(matches!(step(&asking, &plain, None), ClaimStep::Wait("FailedBinding", _)));
    assert!(matches!(step(&modest, &gold, None), ClaimStep::Wait("FailedBinding", _)));
    let directory = [volume("v", "1Gi", json!({"hostPath": {"path": "/x"}}))];
    assert_eq!(step(&asking, &directory, None), ClaimStep::Bind(directory[0].clone()), "no driver has it");

    let says = |claim: &PersistentVolumeClaim| claim.status.as_ref()?.current_volume_attributes_class_name.clone();
    let bound = with_bound_status(bound_claim(&asking, &gold[0]), &gold[0]);
    assert_eq!(says(&bound).as_deref(), Some("gold"));
    // The driver has modified the volume, but has not updated the claim yet.
    assert_eq!(says(&with_bound_status(bound, &driven("silver".into())[0])).as_deref(), Some("gold"));
}

#[test]
fn a_claim_gets_a_block_device_or_a_file_system_as_it_asks() {
    let (disk, plain) = (volume("disk", "1Gi", json!({"volumeMode": "Block"})), volume("plain", "1Gi", json!({})));
    let both = [disk.clone(), plain.clone()];
    assert_eq!(step(&claim(json!({"volumeMode": "Block"})), &both, None), ClaimStep::Bind(disk));
    assert_eq!(step(&claim(json!({"volumeMode": "Filesystem"})), &both, None), ClaimStep::Bind(plain));
    let refused = |claim: Value, volume: Value| {
        let volume = self::volume("disk", "1Gi", volume);
        let ClaimStep::Wait("VolumeMismatch", why) = step(&self::claim(claim), &[volume], None) else {
            panic!("they do not go together")
        };
        why
    };
    let named = refused(json!({"volumeName": "disk"}), json!({"volumeMode": "Block"}));
    assert_eq!(named, "Cannot bind to requested volume \"disk\": incompatible volumeMode");
    let kept = json!({"volumeMode": "Block", "claimRef": {"namespace": "default", "name": "data"}});
    assert!(refused(json!({}), kept).starts_with("Cannot bind PersistentVolume \"disk\" to requested"));
}

#[test]
fn a_claim_that_names_a_free_volume_gets_it_only_if_it_suits() {
    let reserved = json!({"namespace": "default", "name": "data"});
    for (mut spec, why) in [
        (json!({"capacity": {"storage": "1Mi"}}), "requested PV is too small"),
        (json!({"storageClassName": "other"}), "storageClassName does not match"),
        (json!({"accessModes": ["ReadOnlyMany"]}), "incompatible accessMode"),
    ] {
        let named = claim(json!({"volumeName": "v"}));
        let expected = ClaimStep::Wait("VolumeMismatch", format!("Cannot bind to requested volume \"v\": {why}"));
        assert_eq!(step(&named, &[volume("v", "1Gi", spec.clone())], None), expected);
        spec["claimRef"] = reserved.clone();
        assert!(matches!(step(&named, &[volume("v", "1Gi", spec)], None), ClaimStep::Bind(_)), "{why}");
    }
    let selective = claim(json!({"volumeName": "v", "selector": {"matchLabels": {"a": "b"}}}));
    assert!(matches!(step(&selective, &[volume("v", "1Gi", json!({}))], None), ClaimStep::Bind(_)));
}

#[test]
fn binding_resumes_after_an_interruption_at_any_step() {
    let (free, mine) = (volume("v", "1Gi", json!({})), claim(json!({})));
    let bound = Arc::new(bound_volume(&free, &mine).expect("a change"));
    assert!(bound_volume(&bound, &mine).is_none());
    // A crash after writing the volume, the claim, or its status.
    let volumes = [bound];
    assert_eq!(step(&mine, &volumes, None), ClaimStep::Bind(volumes[0].clone()));
    let half = bound_claim(&mine, &volumes[0]);
    assert_eq!(step(&half, &volumes, None), ClaimStep::Bind(volumes[0].clone()));
    let whole = with_bound_status(half, &volumes[0]);
    assert_eq!(step(&whole, &volumes, None), ClaimStep::Settled);
    assert_eq!(step(&whole, &[], None), ClaimStep::Lost);
}

#[test]
fn wait_for_first_consumer_creates_a_directory_on_the_selected_node() {
    let late = class("WaitForFirstConsumer");
    let mut claim = claim(json!({"storageClassName": "local"}));
    let ClaimStep::Wait(reason, _) = step(&claim, &[], Some(&late)) else { panic!("no pod yet") };
    assert_eq!(reason, "WaitForFirstConsumer");
    let selected = |node: &str| BTreeMap::from([("volume.kubernetes.io/selected-node".to_owned(), node.to_owned())]);
    claim.metadata.annotations = Some(selected("gone"));
    assert_eq!(step(&claim, &[], Some(&late)), ClaimStep::Unselect);
    assert!(unselected(&claim).metadata.annotations.unwrap().is_empty());
    claim.metadata.annotations = Some(selected("n1"));
    let ClaimStep::Provision(made) = step(&claim, &[], Some(&late)) else { panic!("not made") };
    assert!(refers_to(&made, &claim) && made.metadata.name.as_deref() == Some("pvc-c"));
    let spec = made.spec.as_ref().unwrap();
    let path = &spec.host_path.as_ref().unwrap().path;
    assert_eq!(path, "/var/lib/phalanx/volumes/pvc-c_default_data");
    assert_eq!(spec.persistent_volume_reclaim_policy.as_deref(), Some("Delete"));
    let made = [Arc::new(*made)];
    assert_eq!(step(&claim, &made, Some(&late)), ClaimStep::Bind(made[0].clone()));
    let now = class("Immediate");
    claim.metadata.annotations = None;
    assert!(matches!(step(&claim, &[], Some(&now)), ClaimStep::Wait("ProvisioningFailed", _)));
}

#[test]
fn a_claim_with_no_volume_on_its_node_is_rescheduled() {
    let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"});
    let class: StorageClass = serde_json::from_value(class).unwrap();
    let mut claim = claim(json!({"storageClassName": "disks"}));
    let node = BTreeMap::from([("volume.kubernetes.io/selected-node".to_owned(), "n1".to_owned())]);
    claim.metadata.annotations = Some(node);
    let on = |node: &str| {
        let terms =
            json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]);
        let affinity = json!({"required": {"nodeSelectorTerms": terms}});
        volume(node, "1Gi", json!({"storageClassName": "disks", "nodeAffinity": affinity}))
    };
    assert_eq!(step(&claim, &[on("n2")], Some(&class)), ClaimStep::Unselect);
    assert_eq!(step(&claim, &[on("n2"), on("n1")], Some(&class)), ClaimStep::Bind(on("n1")));
    let now = StorageClass { volume_binding_mode: None, ..class };
    claim.metadata.annotations = None;
    assert!(matches!(step(&claim, &[], Some(&now)), ClaimStep::Wait("FailedBinding", _)));
}

#[test]
fn a_directory_volume_expands_with_its_claim_and_the_claim_status_follows() {
    let class = class("WaitForFirstConsumer");
    let made = |size: &str| {
        let mut volume = volume("v", size, json!({"claimRef": {"namespace": "default", "name": "data", "uid": "c"}}));
        let by = ("pv.kubernetes.io/provisioned-by".to_owned(), LOCAL_PATH.to_owned());
        Arc::make_mut(&mut volume).metadata.annotations = Some([by].into());
        volume
    };
    let asking = |size: &str| claim(json!({"resources": {"requests": {"storage": size}}, "storageClassName": "local"}));
    let bound = |claim: &PersistentVolumeClaim, volume: &PersistentVolume| {
        with_bound_status(bound_claim(claim, volume), volume)
    };
    let (small, large) = ([made("1Gi")], [made("2Gi")]);
    assert_eq!(step(&bound(&asking("1Gi"), &small[0]), &small, Some(&class)), ClaimStep::Settled);
    let growing = bound(&asking("2Gi"), &small[0]);
    assert_eq!(step(&growing, &small, Some(&class)), ClaimStep::Grow(small[0].clone()));
    assert_eq!(grown(&small[0], &growing).as_ref(), Some(&*large[0]));
    // The controller crashes before it updates the claim.
    assert_eq!(
        (step(&growing, &large, Some(&class)), grown(&large[0], &growing)),
        (ClaimStep::Grow(large[0].clone()), None)
    );
    assert_eq!(step(&bound(&growing, &large[0]), &large, Some(&class)), ClaimStep::Settled);
}

#[test]
fn a_volume_whose_claim_is_gone_is_kept_or_deleted_by_its_policy() {
    let mine = claim(json!({}));
    let kept = bound_volume(&volume("v", "1Gi", json!({})), &mine).unwrap();
    assert_eq!(volume_step(&kept, Some(&mine)), VolumeStep::Phase("Bound"));
    assert_eq!(volume_step(&kept, None), VolumeStep::Phase("Released"));
    let again = PersistentVolumeClaim { metadata: Default::default(), ..mine.clone() };
    assert_eq!(volume_step(&kept, Some(&again)), VolumeStep::Phase("Released"), "another of the name is another");
    let policy = json!({"persistentVolumeReclaimPolicy": "Delete"});
    let doomed = bound_volume(&volume("v", "1Gi", policy), &mine).unwrap();
    assert_eq!(volume_step(&doomed, None), VolumeStep::Delete);
    assert_eq!(volume_step(&volume("v", "1Gi", json!({})), None), VolumeStep::Phase("Available"));
}

#[test]
fn a_claim_that_is_deleted_stays_while_a_pod_holds_it() {
    let mut claim = claim(json!({}));
    claim.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    assert_eq!(claim_step(&claim, &[], None, &labels, true), ClaimStep::Settled);
    assert_eq!(claim_step(&claim, &[], None, &labels, false), ClaimStep::Release);
}

#[test]
fn a_volume_waits_for_its_directory_to_be_removed_when_that_is_possible() {
    let late = class("WaitForFirstConsumer");
    let mut claim = claim(json!({"storageClassName": "local"}));
    claim.metadata.annotations =
        Some(BTreeMap::from([("volume.kubernetes.io/selected-node".to_owned(), "n1".to_owned())]));
    let ClaimStep::Provision(mut made) = step(&claim, &[], Some(&late)) else { panic!("not made") };
    assert_eq!((is_provisioned(&made), node_of(&made)), (true, Some("n1")));
    made.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    made.metadata.finalizers = Some(vec!["kubernetes.io/pv-protection".to_owned(), DIRECTORY.to_owned()]);
    assert!(!is_doomed(&made, "n1"), "it may still be bound");
    made.metadata = released_volume(&made, true);
    assert!(is_doomed(&made, "n1") && !is_doomed(&made, "n2"));
    assert_eq!(released_volume(&made, false).finalizers, Some(vec![]), "its node is gone");
    made.spec.as_mut().unwrap().persistent_volume_reclaim_policy = Some("Retain".to_owned());
    assert_eq!(released_volume(&made, true).finalizers, Some(vec![]), "what is in it stays");
}

#[test]
fn an_external_provisioner_is_named_on_the_claim_and_deletes_its_volumes() {
    let class = StorageClass { provisioner: "disks.example.com".to_owned(), ..class("Immediate") };
    let claim = claim(json!({"storageClassName": "local"}));
    let ClaimStep::Ask(provisioner) = step(&claim, &[], Some(&class)) else { panic!("nobody is asked") };
    let asked = asked(&claim, &provisioner);
    let annotations = asked.metadata.annotations.as_ref().unwrap();
    assert_eq!(annotations["volume.kubernetes.io/storage-provisioner"], "disks.example.com");
    assert!(matches!(step(&asked, &[], Some(&class)), ClaimStep::Wait("ExternalProvisioning", _)));

    let source = json!({"driver": "disks.example.com", "volumeHandle": "h"});
    let made = volume("v", "1Gi", json!({"persistentVolumeReclaimPolicy": "Delete", "csi": source}));
    let mut made = bound_volume(&made, &claim).unwrap();
    assert_eq!(volume_step(&made, None), VolumeStep::Phase("Released"), "its provisioner waits for that");
    made.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    assert_eq!(volume_step(&made, Some(&claim)), VolumeStep::Settled);
    assert_eq!(volume_step(&made, None), VolumeStep::Phase("Released"));
    made.status.get_or_insert_default().phase = Some("Released".to_owned());
    assert_eq!(volume_step(&made, None), VolumeStep::Release);
}

fn is_refused(step: &ClaimStep, word: &str) -> bool {
    matches!(step, ClaimStep::Wait("ProvisioningFailed", why) if why.contains(word))
}

fn annotated(mut claim: PersistentVolumeClaim, key: &str, value: &str) -> PersistentVolumeClaim {
    claim.metadata.annotations = Some([(key.to_owned(), value.to_owned())].into());
    claim
}

#[test]
fn a_claim_with_a_data_source_never_gets_an_empty_volume() {
    let local = class("WaitForFirstConsumer");
    let driver = StorageClass { provisioner: "csi.example".to_owned(), ..local.clone() };
    let free = [volume("free", "1Gi", json!({"storageClassName": "local"}))];
    let populated = [volume("full", "1Gi", json!({"claimRef": {"namespace": "default", "name": "data"}}))];

    for field in ["dataSource", "dataSourceRef"] {
        let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "a"});
        let new = claim(json!({"storageClassName": "local", field: source}));
        assert!(is_refused(&step(&new, &[], Some(&local)), field));
        let placed = annotated(new, "volume.kubernetes.io/selected-node", "n1");
        assert!(is_refused(&step(&placed, &free, Some(&local)), field));
        assert!(matches!(step(&placed, &free, Some(&driver)), ClaimStep::Ask(_)));
        assert!(matches!(step(&placed, &populated, Some(&local)), ClaimStep::Bind(_)));

        // A clone gets a volume of its own, which `provision` holds back.
        let clone = claim(json!({"storageClassName": "local", field: {"kind": "PersistentVolumeClaim", "name": "a"}}));
        let clone = annotated(clone, "volume.kubernetes.io/selected-node", "n1");
        assert!(matches!(step(&clone, &free, Some(&local)), ClaimStep::Provision(_)));

        let mut unfilled = PersistentVolume::clone(&populated[0]);
        let to = Place { node: "n1".to_owned(), path: "/a".to_owned() };
        Transfer::new(Purpose::Fill, Phase::Copying, to).write_to(&mut unfilled);
        assert_eq!(step(&clone, &[Arc::new(unfilled)], Some(&local)), ClaimStep::Settled);
    }
}

#[test]
fn selectors_parameters_and_the_legacy_class_are_not_ignored() {
    let placed = |spec| annotated(claim(spec), "volume.kubernetes.io/selected-node", "n1");
    let mut local = class("WaitForFirstConsumer");
    let selecting = placed(json!({"selector": {"matchLabels": {"data": "shop"}}}));
    assert!(is_refused(&step(&selecting, &[], Some(&local)), "selector"));

    local.parameters = Some([("encrypted".to_owned(), "true".to_owned())].into());
    assert!(is_refused(&step(&placed(json!({})), &[], Some(&local)), "encrypted"));

    let legacy = annotated(claim(json!({})), "volume.beta.kubernetes.io/storage-class", "safe");
    assert!(is_refused(&step(&legacy, &[volume("classless", "1Gi", json!({}))], None), "storageClassName: safe"));
}

#[test]
fn a_claim_cannot_name_a_volume_of_another_class_than_its_annotation() {
    let volumes = [volume("v", "1Gi", json!({"storageClassName": "fast"}))];
    let with = |class: &str| {
        let naming = claim(json!({"storageClassName": "fast", "volumeName": "v"}));
        step(&annotated(naming, LEGACY_CLASS, class), &volumes, None)
    };

    assert!(matches!(with("fast"), ClaimStep::Bind(_)));
    assert!(matches!(with("slow"), ClaimStep::Wait("VolumeMismatch", _)));
}
