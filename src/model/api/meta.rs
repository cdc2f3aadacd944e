//! Accessors for the metadata that every object has.
//!
//! They never fail: a missing field, or one of the wrong type, reads as empty. Validate an object first if it must be
//! rejected in that case.

use serde_json::{Map, Value};

use super::Object;
use super::fields::{entries, items};

/// The annotation that orders a set's pods for scale-down. Pods with a lower cost are deleted first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The annotation of a mirror pod, which represents a static pod that its node manages.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// In `status.images`, a node lists a warm image under its names, and again with this prefix.
pub const WARM_PREFIX: &str = "warm:";
/// The annotation by which a pod chooses its [`Fencing`](crate::failover::Fencing).
pub const EXCLUSIVE: &str = "phalanx.dev/exclusive";
/// The annotation that records the cluster's default fencing in a StatefulSet's pod.
pub const EXCLUSIVE_DEFAULT: &str = "phalanx.dev/exclusive-default";
/// The annotation of a replica on a silent node, for which its ReplicaSet starts an extra pod.
pub const DISPLACED: &str = "phalanx.dev/displaced";
/// The annotation of an extra pod that stands in for a [`DISPLACED`] one: the name of the original.
pub const REPLACES: &str = "phalanx.dev/replaces";
/// The annotation by which a workload or its pod template allows or forbids extra replicas.
pub const EXTRA_REPLICA: &str = "phalanx.dev/extra-replica";
/// The annotation that decides whether a node starts a pod after a reboot without the control plane.
pub const OFFLINE_START: &str = "phalanx.dev/offline-start";
/// The annotation of a Service with the time after which connections to its silent replicas end, or `never`.
pub const RESET_AFTER: &str = "phalanx.dev/reset-connections-after";
/// The annotation of an EndpointSlice with the addresses of those replicas, separated by commas.
pub const SILENT_REPLICAS: &str = "phalanx.dev/silent-replicas";
/// That list has the address of a pod that was replaced for good a second time, with this prefix.
pub const REPLACED_PREFIX: &str = "replaced:";
/// The annotation by which a pod chooses how soon the silence of its node makes it not Ready.
pub const NOT_READY_AFTER: &str = "phalanx.dev/not-ready-after";
/// The annotation of a Node that is not Ready as soon as it is suspect, like those of its pods that get an extra replica.
pub const NOT_READY_AT_ONCE: &str = "phalanx.dev/not-ready-at-once";
/// The condition of a silent node and of its pods. Only reversible actions may depend on it.
pub const SUSPECT: &str = "phalanx.dev/Suspect";
/// The taint by which an administrator states that nothing runs on a node.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The value of that taint when Phalanx itself killed or stopped the node. The taint is then removed when the node
/// returns.
pub const KILLED: &str = "phalanx-killed";
/// The label, with the value `up`, of a node that `phalanx up` started. `phalanx chaos` can restart such a node.
/// An embedded node has the value `program`.
pub const STARTED_BY: &str = "phalanx.dev/started-by";
/// The label of the objects that were converted from a Compose file, with the name of its project.
pub const COMPOSE_PROJECT: &str = "phalanx.dev/compose-project";
/// The annotation of a Service that lists the Compose networks of its pods, such as `shop-back,external:edge`.
pub const NETWORKS: &str = "phalanx.dev/networks";
/// The annotation of such a Service whose pods are closed to the pods of other networks.
pub const ISOLATED: &str = "phalanx.dev/isolated";
/// The annotation of an isolated Service whose networks are all internal, so that its pods connect only to their members.
pub const INTERNAL_ONLY: &str = "phalanx.dev/internal-only";
/// The annotation with the other namespaces in which the writer of those networks had rights, or `*` for all.
pub const JOINABLE: &str = "phalanx.dev/joinable-namespaces";
/// The annotation with a pod's limits, as `CONTAINER/NAME=SOFT:HARD` separated by commas. -1 is no limit.
pub const ULIMITS: &str = "phalanx.dev/ulimits";
/// The annotation with the values of `--node-label` that were last applied to a Node, as `a=1,b=2`.
pub const NODE_LABEL_FLAGS: &str = "phalanx.dev/node-labels";

fn text<'a>(obj: &'a Object, field: &str) -> &'a str {
    obj["metadata"][field].as_str().unwrap_or_default()
}

fn map<'a>(obj: &'a Object, field: &str) -> Option<&'a Map<String, Value>> {
    obj["metadata"][field].as_object()
}

pub fn api_version(obj: &Object) -> &str {
    obj["apiVersion"].as_str().unwrap_or_default()
}

pub fn kind(obj: &Object) -> &str {
    obj["kind"].as_str().unwrap_or_default()
}

pub fn name(obj: &Object) -> &str {
    text(obj, "name")
}

pub fn generate_name(obj: &Object) -> &str {
    text(obj, "generateName")
}

/// Empty for cluster-scoped objects.
pub fn namespace(obj: &Object) -> &str {
    text(obj, "namespace")
}

pub fn uid(obj: &Object) -> &str {
    text(obj, "uid")
}

/// The revision of the object's last write, if it has one and it is a number.
pub fn resource_version(obj: &Object) -> Option<u64> {
    text(obj, "resourceVersion").parse().ok()
}

pub fn generation(obj: &Object) -> i64 {
    obj["metadata"]["generation"].as_i64().unwrap_or_default()
}

pub fn labels(obj: &Object) -> Option<&Map<String, Value>> {
    map(obj, "labels")
}

pub fn label<'a>(obj: &'a Object, key: &str) -> Option<&'a str> {
    labels(obj)?.get(key)?.as_str()
}

pub fn annotations(obj: &Object) -> Option<&Map<String, Value>> {
    map(obj, "annotations")
}

pub fn annotation<'a>(obj: &'a Object, key: &str) -> Option<&'a str> {
    annotations(obj)?.get(key)?.as_str()
}

pub fn owner_references(obj: &Object) -> &[Value] {
    items(&obj["metadata"]["ownerReferences"])
}

/// The owner reference with `controller: true`.
pub fn controller(obj: &Object) -> Option<&Value> {
    owner_references(obj).iter().find(|owner| owner["controller"] == Value::Bool(true))
}

pub fn finalizers(obj: &Object) -> Vec<&str> {
    items(&obj["metadata"]["finalizers"]).iter().filter_map(Value::as_str).collect()
}

pub fn creation_timestamp(obj: &Object) -> Option<jiff::Timestamp> {
    text(obj, "creationTimestamp").parse().ok()
}

/// Set while the object is being deleted and is waiting for a finalizer or a grace period.
pub fn deletion_timestamp(obj: &Object) -> Option<jiff::Timestamp> {
    text(obj, "deletionTimestamp").parse().ok()
}

pub fn is_terminating(obj: &Object) -> bool {
    !text(obj, "deletionTimestamp").is_empty()
}

/// `obj.metadata` as a map, created if it is missing or not a map.
pub fn metadata_mut(obj: &mut Object) -> &mut Map<String, Value> {
    child_mut(obj, "metadata")
}

/// `obj[field]` as a map, created if it is missing or not a map.
pub fn child_mut<'a>(obj: &'a mut Value, field: &str) -> &'a mut Map<String, Value> {
    if !obj.is_object() {
        *obj = Value::Object(Map::new());
    }
    // Check first, because mutable indexing allocates the key.
    if !obj.get(field).is_some_and(Value::is_object) {
        obj[field] = Value::Object(Map::new());
    }
    match obj.get_mut(field) {
        Some(Value::Object(map)) => map,
        _ => unreachable!("invariant: the field was just made a map"),
    }
}

/// Sets `metadata.<field>`. An empty string removes it.
pub fn set_text(obj: &mut Object, field: &str, value: &str) {
    let metadata = metadata_mut(obj);
    if value.is_empty() {
        metadata.remove(field);
    } else {
        metadata.insert(field.to_owned(), Value::String(value.to_owned()));
    }
}

/// A copy of an object without some top-level `fields` and some fields of its `metadata`, which are never copied.
pub fn without(obj: &Object, fields: &[&str], metadata: &[&str]) -> Object {
    let copy = |(name, value): (&String, &Value)| (name.clone(), value.clone());
    let part = |(name, value): (&String, &Value)| match name.as_str() {
        "metadata" => (name.clone(), Value::Object(all_but(value, metadata).map(copy).collect())),
        _ => copy((name, value)),
    };
    Value::Object(all_but(obj, fields).map(part).collect())
}

/// The entries of a map, except those with these names. Empty if the map is missing.
fn all_but<'a>(map: &'a Value, names: &'a [&'a str]) -> impl Iterator<Item = (&'a String, &'a Value)> {
    entries(map).iter().filter(move |(name, _)| !names.contains(&name.as_str()))
}

/// Whether [`without`] would return equal copies of both objects.
pub fn same_without(one: &Object, other: &Object, fields: &[&str], metadata: &[&str]) -> bool {
    let is_content = |(name, _): &(&String, &Value)| name.as_str() != "metadata";
    all_but(one, fields).filter(is_content).eq(all_but(other, fields).filter(is_content))
        && all_but(&one["metadata"], metadata).eq(all_but(&other["metadata"], metadata))
}

/// A time as `metav1.Time` writes it: UTC, whole seconds.
pub fn time(at: jiff::Timestamp) -> String {
    const LEN: usize = 20;
    let civil = jiff::tz::Offset::UTC.to_datetime(at);
    let Ok(year @ 0..=9_999) = u16::try_from(civil.year()) else {
        return at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    };
    // Every write formats some times, and pushing digits is much faster than `format!`.
    let mut text = String::with_capacity(LEN);
    let mut put = |number: u16, behind: &str| {
        text.extend([number / 10 % 10, number % 10].map(|digit| char::from(b'0' + digit as u8)));
        text.push_str(behind);
    };
    put(year / 100, "");
    put(year % 100, "-");
    let rest =
        [(civil.month(), "-"), (civil.day(), "T"), (civil.hour(), ":"), (civil.minute(), ":"), (civil.second(), "Z")];
    rest.into_iter().for_each(|(number, behind)| put(u16::from(number.unsigned_abs()), behind));
    text
}

/// A time as `metav1.MicroTime` writes it: UTC, with six fractional digits.
pub fn micro_time(at: jiff::Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn omitted_fields_are_neither_copied_nor_compared() {
        let object = json!({"a": {"b": 1}, "b": 2, "metadata": {"a": 3, "b": 4}});
        let rest = json!({"b": 2, "metadata": {"a": 3}});
        assert_eq!(without(&object, &["a"], &["b"]), rest);
        assert!(same_without(&object, &rest, &["a"], &["b"]));
        assert!(!same_without(&object, &rest, &[], &["b"]));
        assert!(!same_without(&object, &rest, &["a"], &[]));
    }

    #[test]
    fn times_are_serialized_in_the_specified_format() {
        let seconds =
            [-62_167_219_200, -62_167_219_201, -1, 0, 951_782_399, 1_700_000_000, 1_735_689_599, 253_402_207_200];
        for second in seconds {
            for nanosecond in [0, 999_999_999] {
                let at =
                    jiff::Timestamp::new(second, if second < 0 { -nanosecond } else { nanosecond }).expect("in range");
                assert_eq!(time(at), at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
            }
        }
        assert_eq!(time(jiff::Timestamp::from_second(1_700_000_000).expect("in range")), "2023-11-14T22:13:20Z");
    }
}
