//! Sets system-managed fields on create and update, and protects the fields that a client may not change.
//!
//! Pure: names, uids and times are chosen by the caller, before anything is proposed to the store.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::defaults::keep_pull_policies;
use super::fields::{entries, replace};
use super::{Kind, Object, managed, meta, set_defaults, set_defaults_on_update};

/// The values that the caller chose for a new object.
#[derive(Clone, Debug)]
pub struct NewObject<'a> {
    pub now: jiff::Timestamp,
    pub uid: &'a str,
    /// The namespace of the URL; empty for cluster-scoped kinds.
    pub namespace: &'a str,
}

/// Metadata that only the system writes.
const SYSTEM_METADATA: [&str; 4] =
    ["creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "generation"];

/// The finalizer that protects a bound volume.
pub const PV_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The finalizer that protects a claim that pods use.
pub const PVC_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The finalizer that protects a VolumeAttributesClass that claims or volumes reference.
pub const VAC_PROTECTION: &str = "kubernetes.io/vac-protection";
/// The finalizer that protects a ServiceCIDR whose addresses are in use.
pub const SERVICE_CIDR_PROTECTION: &str = "networking.k8s.io/service-cidr-finalizer";

/// Prepares a decoded object for creation: applies defaults, sets the system metadata, and clears the status if it is a
/// subresource. The name must already be set. Validate afterwards.
pub fn prepare_create(kind: &Kind, obj: &mut Object, new: &NewObject<'_>) {
    prepare_create_by(kind, obj, new, None);
}

/// Like [`prepare_create`], and records `author` as the owner of the written fields and the defaults. Without an
/// author, the object's own `managedFields` are kept.
pub fn prepare_create_by(kind: &Kind, obj: &mut Object, new: &NewObject<'_>, author: Option<&managed::Author<'_>>) {
    let metadata = meta::metadata_mut(obj);
    for field in SYSTEM_METADATA.into_iter().chain(["selfLink", "resourceVersion"]) {
        metadata.remove(field);
    }
    if kind.has_generation {
        metadata.insert("generation".to_owned(), 1.into());
    }
    meta::set_text(obj, "uid", new.uid);
    meta::set_text(obj, "creationTimestamp", &meta::time(new.now));
    meta::set_text(obj, "namespace", if kind.namespaced { new.namespace } else { "" });
    if kind.has_status
        && !kind.rules.status_on_create
        && let Some(map) = obj.as_object_mut()
    {
        map.remove("status");
    }
    remove_duplicate_owners(obj);
    set_defaults(kind, obj);
    if let Some(author) = author {
        managed::create(kind, obj, author);
    }
    (kind.rules.prepare_create)(obj, new.now);
}

/// Removes owner references that repeat an earlier one exactly.
fn remove_duplicate_owners(obj: &mut Object) {
    let owners = meta::metadata_mut(obj).get_mut("ownerReferences").and_then(Value::as_array_mut);
    if let Some(owners) = owners.filter(|owners| owners.len() > 1) {
        let mut seen = HashSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
}

/// Adds a finalizer that keeps the object until it is unused (the StorageObjectInUseProtection admission plugin).
pub(crate) fn protect(obj: &mut Object, finalizer: &str) {
    if !meta::finalizers(obj).contains(&finalizer) {
        let finalizers = meta::metadata_mut(obj).entry("finalizers").or_insert_with(|| json!([]));
        if let Some(finalizers) = finalizers.as_array_mut() {
            finalizers.push(finalizer.into());
        }
    }
}

/// Prepares an object for an update through `subresource`, which is empty for the object itself, and applies defaults.
/// Fields that this path may not change are taken from `old`. Validate afterwards, and compare with `old` to detect a
/// no-op.
pub fn prepare_update(kind: &Kind, subresource: &str, old: &Object, new: &mut Object, now: jiff::Timestamp) {
    if let Some(part) = kind.rules.part(subresource) {
        let mut wanted = std::mem::replace(new, old.clone());
        // These fields describe the write, not the object.
        for field in ["resourceVersion", "managedFields"] {
            replace(&mut new["metadata"], field, wanted["metadata"][field].take());
        }
        (part.write)(new, wanted);
        (kind.rules.stamp)(old, new, now);
        set_defaults_on_update(kind, old, new);
        return count_generation(kind, old, new);
    }
    match subresource {
        "" => prepare_main(kind, old, new, now),
        "status" => {
            // As in Kubernetes' status strategies, only the status and metadata come from the writer.
            keep_content(old, new);
            keep_system_metadata(old, new);
            (kind.rules.prepare_status)(old, new);
            (kind.rules.stamp)(old, new, now);
        }
        _ => {
            keep_system_metadata(old, new);
            count_generation(kind, old, new);
        }
    }
}

fn prepare_main(kind: &Kind, old: &Object, new: &mut Object, now: jiff::Timestamp) {
    let prefix = new["metadata"]["generateName"].clone();
    keep_system_metadata(old, new);
    replace(&mut new["metadata"], "generateName", prefix);
    remove_duplicate_owners(new);
    // Most writers send the status unchanged.
    let status = old.get("status").filter(|status| !status.is_null());
    if kind.has_status && new.get("status") != status {
        replace(new, "status", status.cloned().unwrap_or_default());
    }
    keep_pull_policies(kind, old, new);
    (kind.rules.prepare_update)(old, new);
    (kind.rules.stamp)(old, new, now);
    set_defaults_on_update(kind, old, new);
    count_generation(kind, old, new);
}

/// Restores everything except status and metadata. Most writers send it unchanged, and then nothing is copied.
fn keep_content(old: &Object, new: &mut Object) {
    let is_writers = |name: &str| matches!(name, "metadata" | "status");
    let (Some(old), Some(new)) = (old.as_object(), new.as_object_mut()) else { return };
    new.retain(|name, value| if is_writers(name) { !value.is_null() } else { old.contains_key(name) });
    for (name, value) in old.iter().filter(|(name, _)| !is_writers(name)) {
        if new.get(name) != Some(value) {
            new.insert(name.clone(), value.clone());
        }
    }
}

/// Restores the object's identity and system-managed metadata.
fn keep_system_metadata(old: &Object, new: &mut Object) {
    let empty = Map::new();
    let before = old["metadata"].as_object().unwrap_or(&empty);
    let metadata = meta::metadata_mut(new);
    for field in SYSTEM_METADATA.into_iter().chain(["generateName", "selfLink"]) {
        match before.get(field) {
            Some(value) if metadata.get(field) == Some(value) => {}
            Some(value) => drop(metadata.insert(field.to_owned(), value.clone())),
            None => drop(metadata.remove(field)),
        }
    }
    // An empty name, namespace or UID defaults to the object's own. Validation rejects a different one.
    for field in ["name", "namespace", "uid"] {
        let missing = metadata.get(field).and_then(Value::as_str).unwrap_or_default().is_empty();
        if let (true, Some(value)) = (missing, before.get(field)) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
}

fn count_generation(kind: &Kind, old: &Object, new: &mut Object) {
    // Without a status subresource, a custom object's status is an ordinary field.
    let status = kind.custom.is_some() && !kind.has_status && old.get("status") != new.get("status");
    // A Deployment's annotations are copied to its ReplicaSet, so its controller has to observe them.
    let annotated = kind.is("apps", "Deployment") && !user_annotations(old).eq(user_annotations(new));
    // An EndpointSlice's labels say which Service it belongs to.
    let labeled = kind.is("discovery.k8s.io", "EndpointSlice")
        && entries(&old["metadata"]["labels"]) != entries(&new["metadata"]["labels"]);
    if kind.has_generation && (status || annotated || labeled || !content(old).eq(content(new))) {
        let next = meta::generation(old) + 1;
        meta::metadata_mut(new).insert("generation".to_owned(), next.into());
    }
}

/// A Deployment's annotations, without those that its controllers write.
fn user_annotations(deployment: &Object) -> impl Iterator<Item = (&String, &Value)> {
    let system =
        |key: &str| matches!(key, "deployment.kubernetes.io/revision" | "phalanx.dev/config" | crate::release::RELEASE);
    entries(&deployment["metadata"]["annotations"]).iter().filter(move |(key, _)| !system(key))
}

/// An object's content fields. Some kinds have them at the top level instead of in a `spec`.
fn content(object: &Object) -> impl Iterator<Item = (&String, &Value)> {
    let system = |name: &str| matches!(name, "apiVersion" | "kind" | "metadata" | "status");
    object.as_object().into_iter().flatten().filter(move |(name, _)| !system(name))
}

/// Kubernetes' `generateName`: appends five random characters that cannot form words. Truncates `base` so that the name
/// has at most 63 characters.
pub fn generate_name(base: &str, rng: &mut impl rand::RngExt) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    const SUFFIX_LEN: usize = 5;
    const NAME_LEN_MAX: usize = 63;
    let mut name: String = base.chars().take(NAME_LEN_MAX - SUFFIX_LEN).collect();
    for _ in 0..SUFFIX_LEN {
        name.push(char::from(ALPHABET[rng.random_range(0..ALPHABET.len())]));
    }
    name
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::Kinds;

    fn deployment(replicas: i64) -> Object {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"replicas": replicas, "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}}})
    }

    fn now() -> jiff::Timestamp {
        jiff::Timestamp::from_second(1_700_000_000).expect("in range")
    }

    fn created(mut object: Object) -> (Kinds, Object) {
        let kinds = Kinds::builtin();
        let kind = kinds.of(&object).expect("served").clone();
        prepare_create(&kind, &mut object, &NewObject { now: now(), uid: "u1", namespace: "default" });
        (Kinds::clone(&kinds), object)
    }

    #[test]
    fn create_sets_system_metadata_and_drops_the_submitted_status() {
        let mut object = deployment(2);
        object["status"] = json!({"replicas": 9});
        object["metadata"]["resourceVersion"] = "7".into();
        object["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z".into();
        let (_, object) = created(object);
        assert_eq!(
            object["metadata"],
            json!({"name": "d", "namespace": "default", "uid": "u1", "generation": 1, "creationTimestamp": "2023-11-14T22:13:20Z"})
        );
        assert_eq!(object["status"], json!({}));
    }

    #[test]
    fn generation_counts_changes_of_the_spec_only() {
        let (kinds, old) = created(deployment(2));
        let kind = kinds.of(&old).expect("served");
        let mut labelled = old.clone();
        labelled["metadata"]["labels"] = json!({"x": "y"});
        labelled["status"] = json!({"replicas": 7});
        prepare_update(kind, "", &old, &mut labelled, now());
        assert_eq!(meta::generation(&labelled), 1);
        assert_eq!(labelled["status"], old["status"], "the main resource does not write status");
        let mut scaled = deployment(3);
        prepare_update(kind, "", &old, &mut scaled, now());
        assert_eq!(meta::generation(&scaled), 2);
        assert_eq!(meta::uid(&scaled), "u1");
        let mut same = deployment(2);
        prepare_update(kind, "", &old, &mut same, now());
        assert_eq!(same, old, "a write of the same manifest changes nothing");
    }

    #[test]
    fn a_users_annotation_raises_a_deployments_generation() {
        let (kinds, old) = created(deployment(2));
        for (key, generation) in [("a", 2), ("deployment.kubernetes.io/revision", 1)] {
            let mut new = old.clone();
            new["metadata"]["annotations"] = json!({key: "1"});
            prepare_update(kinds.of(&old).expect("served"), "", &old, &mut new, now());
            assert_eq!(meta::generation(&new), generation, "{key}");
        }
    }

    #[test]
    fn a_newer_default_does_not_change_a_stored_template() {
        let (kinds, mut old) = created(deployment(2));
        let kind = kinds.of(&old).expect("served");
        old["spec"]["template"]["spec"]["serviceAccountName"] = "robot".into();
        let mut new = old.clone();
        prepare_update(kind, "", &old, &mut new, now());
        assert_eq!(new, old);
        new["spec"]["replicas"] = 3.into();
        prepare_update(kind, "", &old, &mut new, now());
        assert_eq!(new["spec"]["template"], old["spec"]["template"]);
        new["spec"]["template"]["spec"]["hostname"] = "h".into();
        prepare_update(kind, "", &old, &mut new, now());
        assert_eq!(new["spec"]["template"]["spec"].get("serviceAccount"), None, "it was stored without the alias");
        let (_, without_account) = created(deployment(2));
        prepare_update(kind, "", &without_account, &mut new, now());
        assert_eq!(new["spec"]["template"]["spec"]["serviceAccount"], "robot");
    }

    #[test]
    fn a_put_keeps_the_pull_policy_that_an_earlier_release_defaulted() {
        for (image, stored, expected) in [
            ("nginx:latest@sha256:00", "IfNotPresent", "IfNotPresent"),
            ("task/Mailer", "Always", "Always"),
            ("nginx", "IfNotPresent", "Always"),
        ] {
            let (kinds, mut old) = created(deployment(2));
            old["spec"]["template"]["spec"]["containers"][0]["image"] = image.into();
            old["spec"]["template"]["spec"]["volumes"] = json!([{"name": "v", "image": {"reference": image}}]);
            let mut new = old.clone();
            old["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = stored.into();
            old["spec"]["template"]["spec"]["volumes"][0]["image"]["pullPolicy"] = stored.into();
            replace(&mut new["spec"]["template"]["spec"]["containers"][0], "imagePullPolicy", Value::Null);
            prepare_update(kinds.of(&old).expect("served"), "", &old, &mut new, now());
            assert_eq!(new["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"], expected, "{image}");
            assert_eq!(new["spec"]["template"]["spec"]["volumes"][0]["image"]["pullPolicy"], expected, "{image}");
        }
    }

    #[test]
    fn a_status_write_changes_status_only() {
        let (kinds, old) = created(deployment(2));
        let kind = kinds.of(&old).expect("served");
        let mut new = deployment(5);
        new["metadata"]["resourceVersion"] = "12".into();
        new["status"] = json!({"replicas": 2});
        prepare_update(kind, "status", &old, &mut new, now());
        assert_eq!(new["status"], json!({"replicas": 2}));
        assert_eq!((new["spec"].clone(), meta::generation(&new)), (old["spec"].clone(), 1));
        assert_eq!(meta::resource_version(&new), Some(12));
    }

    #[test]
    fn a_status_write_neither_removes_nor_adds_other_fields() {
        let (kinds, old) = created(deployment(2));
        let mut new = json!({"kind": "Other", "metadata": old["metadata"], "data": {"k": "v"}, "status": null});
        prepare_update(kinds.of(&old).expect("served"), "status", &old, &mut new, now());
        let mut expected = old.clone();
        replace(&mut expected, "status", Value::Null);
        assert_eq!(new, expected);
    }

    #[test]
    fn a_status_write_applies_the_submitted_metadata() {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}});
        for (object, labels) in [(node, json!({"x": "y"})), (deployment(2), Value::Null)] {
            let (kinds, old) = created(object);
            let mut new = old.clone();
            new["metadata"]["labels"] = json!({"x": "y"});
            new["metadata"]["annotations"] = json!({"a": "b"});
            new["metadata"]["generation"] = 9.into();
            prepare_update(kinds.of(&old).expect("served"), "status", &old, &mut new, now());
            assert_eq!((&new["metadata"]["labels"], &new["metadata"]["annotations"]), (&labels, &json!({"a": "b"})));
            assert_eq!((meta::generation(&new), &new["spec"]), (meta::generation(&old), &old["spec"]));
        }
    }

    #[test]
    fn an_approval_applies_the_submitted_conditions_and_metadata() {
        let spec = json!({"signerName": "example.com/own"});
        let (kinds, old) = created(json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": {"name": "r"}, "spec": spec}));
        let mut new = old.clone();
        let conditions = json!([{"type": "Approved", "status": "True"}]);
        new["metadata"]["annotations"] = json!({"a": "b"});
        new["spec"]["signerName"] = "example.com/other".into();
        new["status"] = json!({"conditions": conditions, "certificate": "YQ=="});
        prepare_update(kinds.of(&old).expect("served"), "approval", &old, &mut new, now());
        assert_eq!(new["metadata"]["annotations"], json!({"a": "b"}));
        // Missing timestamps are filled in.
        let since = |updated: &str, changed: &str| {
            let times = json!({"lastUpdateTime": updated, "lastTransitionTime": changed});
            let mut status = json!({"conditions": conditions});
            status["conditions"][0].as_object_mut().expect("a map").extend(times.as_object().expect("a map").clone());
            status
        };
        let made = meta::time(now());
        assert_eq!((&new["spec"], &new["status"]), (&old["spec"], &since(&made, &made)));
        let (old, later) = (new.clone(), now() + jiff::SignedDuration::from_hours(1));
        prepare_update(kinds.of(&old).expect("served"), "status", &old, &mut new, later);
        assert_eq!(new["status"], old["status"]);
        new["status"] = json!({"conditions": conditions});
        prepare_update(kinds.of(&old).expect("served"), "approval", &old, &mut new, later);
        assert_eq!(new["status"], since(&meta::time(later), &made));
    }

    #[test]
    fn a_pod_keeps_its_resolved_priority() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": []}});
        let (kinds, mut old) = created(pod.clone());
        old["spec"]["priority"] = 2_000_001_000.into();
        let mut new = pod;
        prepare_update(kinds.of(&old).expect("served"), "", &old, &mut new, now());
        assert_eq!(new["spec"]["priority"], 2_000_001_000);
    }

    #[test]
    fn namespaces_are_finalized_through_their_subresource() {
        let (kinds, old) = created(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "n"}}));
        let kind = kinds.of(&old).expect("served");
        assert_eq!(old["spec"]["finalizers"], json!(["kubernetes"]));
        assert_eq!(old["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "n"}));
        let mut new = old.clone();
        new["spec"] = json!({});
        let mut through_main = new.clone();
        prepare_update(kind, "", &old, &mut through_main, now());
        assert_eq!(through_main, old);
        prepare_update(kind, "finalize", &old, &mut new, now());
        assert_eq!(new["spec"], json!({}));
    }

    #[test]
    fn a_limit_range_without_a_name_is_named_by_its_uid() {
        for (metadata, name) in [(json!({}), "u1"), (json!({"name": "own"}), "own")] {
            let (_, range) = created(json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": metadata}));
            assert_eq!(meta::name(&range), name);
        }
    }

    #[test]
    fn a_device_taint_gets_its_time_when_an_update_adds_it() {
        let (kinds, old) = created(json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice",
            "metadata": {"name": "s"}, "spec": {"devices": [{"name": "d"}]}}));
        let mut new = old.clone();
        new["spec"]["devices"][0]["taints"] = json!([{"key": "a", "effect": "NoSchedule"}]);
        prepare_update(kinds.of(&old).expect("served"), "", &old, &mut new, now());
        assert_eq!(new["spec"]["devices"][0]["taints"][0]["timeAdded"], meta::time(now()));
    }

    #[test]
    fn generated_names_are_short_enough_and_differ() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let name = generate_name("web-", &mut rng);
        assert!(name.starts_with("web-") && name.len() == 9, "{name}");
        assert_ne!(name, generate_name("web-", &mut rng));
        assert_eq!(generate_name(&"x".repeat(200), &mut rng).len(), 63);
    }
}
