//! Shared by `history`, `get --at`, `diff --from` and `rollback`: parsing points in time, the API paths of past states,
//! and which fields a rollback restores.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use phalanx_api::names::{ACCOUNT_TOKEN_TYPE, AUTOSCALER, HIDDEN_CURRENT};
use phalanx_api::service::{BALANCED, BALANCED_BY, is_headless};
use phalanx_api::volume_data::{EARLIER_BACKUPS, RESTORE, RESTORE_NODE};
pub use phalanx_operations::diff::wanted;
use phalanx_pods::volumes::MADE;
use phalanx_sys::percent;
use serde_json::{Map, Value, json};

use crate::client::ApiClient;
use crate::{CliError, text};

const AT: &str = "/phalanx/v1/at/";
const HISTORY: &str = "/phalanx/v1/history";

/// Parses a revision, a timestamp or a duration before now, and returns it in the server's format.
///
/// # Errors
/// The text is none of these.
pub fn moment(text: &str) -> Result<String, String> {
    if text.parse::<u64>().is_ok() {
        return Ok(text.to_owned());
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(time.to_string());
    }
    if let Ok(local) = text.parse::<jiff::civil::DateTime>() {
        return local.to_zoned(TimeZone::system()).map(|time| time.timestamp().to_string()).map_err(|e| e.to_string());
    }
    let expected = || {
        "expected a revision such as 1234, a time such as 2026-01-31T12:00:00Z, or a duration such as 10m".to_owned()
    };
    let ago_s = text::span_s(text).ok().and_then(|span_s| i64::try_from(span_s).ok()).ok_or_else(expected)?;
    let time = Timestamp::now().checked_sub(SignedDuration::from_secs(ago_s)).map_err(|_| expected())?;
    Ok(time.to_string())
}

/// Returns the path prefix of the API as it was at `moment`.
pub fn root(moment: &str) -> String {
    format!("{AT}{}", percent::encode(moment))
}

/// Returns the path of an object's history.
pub fn history_path(path: &str) -> String {
    format!("{HISTORY}{path}")
}

/// Rewords the error from a server that does not serve these paths, such as Kubernetes' own.
pub fn explained(path: &str, error: CliError) -> CliError {
    let is_past = path.starts_with(AT) || path.starts_with(HISTORY);
    let is_unknown = matches!(&error, CliError::Server { code: 404, reason, .. } if reason.starts_with("HTTP "));
    match is_past && is_unknown {
        true => CliError::new("the server does not support object history"),
        false => error,
    }
}

fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Secret"
}

/// Returns `then`, the object at `path` as of `moment`, in a form that can be written back. History has placeholders for
/// the values of a Secret.
///
/// # Errors
/// The user may not restore these values.
pub async fn restorable(client: &ApiClient, moment: &str, path: &str, then: &Value) -> Result<Value, CliError> {
    if !is_secret(then) {
        return Ok(then.clone());
    }
    let past = client.at(moment);
    past.get(&format!("{path}?restore=true")).await
}

/// Fills in those values of an earlier Secret that it still has, so that the two can be compared.
pub fn with_current_values(mut then: Value, now: Option<&Value>) -> Value {
    let Some(now) = now.filter(|now| is_secret(now)) else { return then };
    for map in ["/data", "/metadata/annotations"] {
        for (key, value) in then.pointer_mut(map).and_then(Value::as_object_mut).into_iter().flatten() {
            if *value == HIDDEN_CURRENT
                && let Some(current) = now.pointer(map).and_then(|values| values.get(key))
            {
                value.clone_from(current);
            }
        }
    }
    then
}

/// Returns the paths of the fields that differ. An added or removed subtree is listed once.
pub fn changes(before: &Value, after: &Value) -> Vec<String> {
    let mut found = Vec::new();
    compare("", before, after, &mut found);
    found
}

fn compare(path: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
    match (before, after) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                compare(&below(path, name), value, new.get(name).unwrap_or(&Value::Null), found);
            }
            for (name, value) in new.iter().filter(|(name, _)| !old.contains_key(*name)) {
                compare(&below(path, name), &Value::Null, value, found);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (at, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}[{at}]"), old, new, found);
            }
        }
        _ if before == after => {}
        _ => found.push(path.to_owned()),
    }
}

fn below(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Returns whether an annotation is controller bookkeeping, or decides which data a claim gets. A rollback leaves both
/// unchanged.
fn is_noted(annotation: &str) -> bool {
    if [RESTORE, RESTORE_NODE, EARLIER_BACKUPS].contains(&annotation) {
        return true;
    }

    ["deployment.kubernetes.io/", "pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/", MADE]
        .iter()
        .any(|prefix| annotation.starts_with(prefix))
}

/// The fields by which a bound claim and volume refer to each other.
const BONDS: [&str; 2] = ["volumeName", "claimRef"];

/// Service fields that the cluster allocates, in addition to node ports.
const GIVEN: [&str; 3] = ["clusterIP", "clusterIPs", "healthCheckNodePort"];

fn is_service(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Service"
}

/// Keeps a Service's allocated addresses and ports. The old ones may have been reassigned, and some are immutable.
fn keep_given(now: &Value, spec: &mut Value) {
    // Switching to or from headless is left for the server to reject.
    if is_headless(spec) || is_headless(&now["spec"]) {
        return;
    }
    for field in GIVEN {
        if let (Some(then), Some(now)) = (spec.get_mut(field), now["spec"].get(field)) {
            then.clone_from(now);
        }
    }
    for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let mut present = text::list_at(now, "/spec/ports").iter();
        let given = present.find(|one| one["name"] == port["name"]).filter(|one| !is_chosen(now, one));
        if let (Some(then), Some(now)) = (port.get_mut("nodePort"), given.and_then(|one| one.get("nodePort"))) {
            then.clone_from(now);
        }
    }
}

/// Returns whether a user chose the node port. Allocated ports have no field manager.
fn is_chosen(service: &Value, port: &Value) -> bool {
    let key = format!("k:{}", json!({"port": port["port"], "protocol": port["protocol"]}));
    let mut entries = text::list_at(service, "/metadata/managedFields").iter();
    entries.any(|entry| entry["fieldsV1"]["f:spec"]["f:ports"][&key]["f:nodePort"].is_object())
}

/// The annotations with the name and UID of a token Secret's service account.
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object["metadata"]["annotations"][name].as_str().unwrap_or_default()
}

/// Returns the name of the service account that a token Secret belongs to.
pub fn account_of(object: &Value) -> Option<&str> {
    let has_token = is_secret(object) && object["type"] == ACCOUNT_TOKEN_TYPE;
    has_token.then(|| annotation(object, ACCOUNT)).filter(|name| !name.is_empty())
}

/// Assigns a token Secret to the current service account of that name; with a former account's UID it would be deleted.
/// The Secret keeps this account's token, or is issued a new one.
pub fn give_to(uid: &str, now: Option<&Value>, then: &mut Value) {
    if annotation(then, ACCOUNT_UID) == uid {
        return;
    }
    then["metadata"]["annotations"][ACCOUNT_UID] = uid.into();
    if let Some(data) = then.get_mut("data").and_then(Value::as_object_mut) {
        data.remove("token");
        let present = now.filter(|now| annotation(now, ACCOUNT_UID) == uid).and_then(|now| now["data"].get("token"));
        data.extend(present.map(|token| ("token".to_owned(), token.clone())));
    }
}

/// Returns whether an autoscaler manages the replica count.
fn is_autoscaled(object: &Value) -> bool {
    let sets_number = |entry: &Value| entry["fieldsV1"]["f:spec"]["f:replicas"].is_object();
    let mut entries = text::list_at(object, "/metadata/managedFields").iter();
    entries.any(|entry| entry["manager"] == AUTOSCALER && sets_number(entry))
}

/// Returns the current object reverted to an earlier version, keeping what the cluster has recorded since.
pub fn back(now: &Value, mut then: Value) -> Value {
    let map = |value: &Value| value.as_object().cloned().unwrap_or_default();
    let is_service = is_service(now);
    let stays = |name: &str| is_noted(name) || is_service && [BALANCED, BALANCED_BY].contains(&name);
    let mut metadata = map(&now["metadata"]);
    metadata.remove("managedFields");
    for part in ["labels", "annotations"] {
        let mut entries = map(&then["metadata"][part]);
        entries.retain(|name, _| !stays(name));
        entries.extend(map(&now["metadata"][part]).into_iter().filter(|(name, _)| stays(name)));
        metadata.remove(part);
        if !entries.is_empty() {
            metadata.insert(part.to_owned(), entries.into());
        }
    }
    if is_service {
        keep_given(now, &mut then["spec"]);
    }
    if let Some(spec) = then.get_mut("spec").and_then(Value::as_object_mut) {
        for bond in BONDS {
            spec.remove(bond);
            spec.extend(now["spec"].get(bond).map(|value| (bond.to_owned(), value.clone())));
        }
        // Keep the autoscaler's current count, unless the earlier version was scaled to zero.
        if is_autoscaled(now)
            && let Some(replicas) = spec.get_mut("replicas").filter(|replicas| **replicas != 0)
        {
            replicas.clone_from(&now["spec"]["replicas"]);
        }
    }
    if let Some(fields) = then.as_object_mut() {
        fields.insert("metadata".to_owned(), metadata.into());
        // Stored versions have no status, but for some custom resources it is an ordinary field.
        fields.extend(now.get("status").map(|status| ("status".to_owned(), status.clone())));
    }
    then
}

/// Returns an earlier version as a new object, without its bindings to other objects.
pub fn as_new_object(then: Value) -> Value {
    let uid = text::str_at(&then, "/metadata/uid").to_owned();
    let mut new = wanted(then);
    if let Some(metadata) = new.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["uid", "creationTimestamp", "ownerReferences", "finalizers"] {
            metadata.remove(field);
        }
        if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.retain(|name, _| !is_noted(name));
        }
    }
    if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
        BONDS.iter().for_each(|bond| drop(spec.remove(*bond)));
    }
    if !uid.is_empty() {
        forget(&mut new, &uid);
    }
    new
}

/// Removes values that contain the former object's UID, such as a Job's pod labels, and maps that become empty.
fn forget(value: &mut Value, uid: &str) {
    let is_empty = |value: &Value| value.as_object().is_some_and(Map::is_empty);
    match value {
        Value::Object(fields) => fields.retain(|_, field| {
            let was_empty = is_empty(field);
            forget(field, uid);
            field.as_str() != Some(uid) && (was_empty || !is_empty(field))
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| forget(item, uid)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_in_time_is_a_revision_a_timestamp_or_a_duration() {
        assert_eq!(moment("1234"), Ok("1234".to_owned()));
        assert_eq!(moment("2026-01-31T13:00:00+01:00"), Ok("2026-01-31T12:00:00Z".to_owned()));
        let before = Timestamp::now();
        let ago: Timestamp = moment("10m").expect("a span").parse().expect("a time");
        assert!((600..660).contains(&(Timestamp::now().as_second() - ago.as_second())) && ago < before);
        assert!(moment("2026-01-31 12:00").expect("a local time").ends_with('Z'));
        for wrong in ["", "noon", "-5", "10x"] {
            assert!(moment(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn changes_are_named_by_their_paths() {
        let before =
            json!({"spec": {"replicas": 1, "c": [{"image": "a"}, {"image": "b"}], "gone": {"x": 1}, "same": {}}});
        let after = json!({"spec": {"replicas": 2, "c": [{"image": "a"}, {"image": "c"}], "same": {}, "new": [1]}});
        let mut found = changes(&before, &after);
        found.sort();
        assert_eq!(found, ["spec.c[1].image", "spec.gone", "spec.new", "spec.replicas"]);
        assert!(changes(&after, &after).is_empty());
    }

    #[test]
    fn rolling_back_an_object_keeps_its_cluster_managed_fields() {
        let now = json!({
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "9", "managedFields": [], "labels": {"new": "1"},
                "annotations": {"deployment.kubernetes.io/revision": "3", "mine": "2", MADE: "true"}},
            "spec": {"volumeName": "v", "size": 2}, "status": {"phase": "Bound"},
        });
        let then = json!({
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "4",
                "annotations": {"deployment.kubernetes.io/revision": "1", "mine": "1"}},
            "spec": {"size": 1},
        });
        let expected = json!({
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "9",
                "annotations": {"deployment.kubernetes.io/revision": "3", "mine": "1", MADE: "true"}},
            "spec": {"volumeName": "v", "size": 1}, "status": {"phase": "Bound"},
        });
        assert_eq!(back(&now, then), expected);
        assert_eq!(wanted(back(&now, wanted(now.clone()))), wanted(now), "what is so already");
    }

    #[test]
    fn a_service_keeps_its_allocated_ips_and_ports() {
        let service = |address: &str, given: u16, chosen: u16| {
            let ports = json!([
                {"name": "a", "port": 80, "protocol": "TCP", "nodePort": given},
                {"name": "b", "port": 81, "protocol": "TCP", "nodePort": chosen},
            ]);
            json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": {"name": "web", "annotations": {BALANCED: address}},
                "spec": {"clusterIP": address, "clusterIPs": [address], "healthCheckNodePort": given + 1, "ports": ports},
            })
        };
        let then = service("10.96.0.5", 30_001, 30_100);
        let mut now = service("10.96.0.9", 30_011, 30_200);
        let chosen = json!({"k:{\"port\":81,\"protocol\":\"TCP\"}": {"f:nodePort": {}}});
        now["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:spec": {"f:ports": chosen}}}]);
        assert_eq!(back(&now, then.clone()), service("10.96.0.9", 30_011, 30_100));
        let mut headless = then;
        headless["spec"] = json!({"clusterIP": "None", "clusterIPs": ["None"]});
        assert_eq!(back(&now, headless.clone())["spec"], headless["spec"], "the server says that this cannot be");
    }

    #[test]
    fn a_secret_keeps_the_token_of_the_current_service_account() {
        let secret = |uid: &str, data: Value| {
            let metadata = json!({"name": "a", "annotations": {ACCOUNT: "robot", ACCOUNT_UID: uid}});
            json!({"apiVersion": "v1", "kind": "Secret", "type": ACCOUNT_TOKEN_TYPE, "metadata": metadata, "data": data})
        };
        let then = secret("old", json!({"token": "b2xk", "own": "YQ=="}));
        let now = secret("new", json!({"token": "bmV3"}));
        assert_eq!(account_of(&then), Some("robot"));
        let given = |uid: &str, now: Option<&Value>| {
            let mut then = then.clone();
            give_to(uid, now, &mut then);
            then
        };
        assert_eq!(given("old", None), then, "its account is still there");
        assert_eq!(given("new", None), secret("new", json!({"own": "YQ=="})));
        assert_eq!(given("new", Some(&now)), secret("new", json!({"token": "bmV3", "own": "YQ=="})));
        assert_eq!(given("newest", Some(&now)), secret("newest", json!({"own": "YQ=="})));
    }

    #[test]
    fn replicas_set_by_an_autoscaler_are_kept() {
        let now = |manager: &str| {
            let entries = json!([
                {"manager": "kubectl", "fieldsV1": {"f:spec": {"f:template": {}}}},
                {"manager": manager, "subresource": "scale", "fieldsV1": {"f:spec": {"f:replicas": {}}}},
            ]);
            json!({"metadata": {"name": "a", "managedFields": entries}, "spec": {"replicas": 30, "template": "b"}})
        };
        for (manager, then, expected) in [(AUTOSCALER, 5, 30), ("kubectl", 5, 5), (AUTOSCALER, 0, 0)] {
            let spec = |replicas: u32| json!({"replicas": replicas, "template": "a"});
            let next = back(&now(manager), json!({"metadata": {"name": "a"}, "spec": spec(then)}));
            assert_eq!(next["spec"], spec(expected), "{manager}: {then}");
        }
    }

    #[test]
    fn a_recreated_object_drops_references_to_its_old_uid() {
        let then = json!({
            "kind": "Job",
            "metadata": {"name": "a", "uid": "u1", "resourceVersion": "4", "finalizers": ["orphan"], "labels": {"a": "b"}},
            "spec": {"selector": {"matchLabels": {"uid": "u1"}}, "template": {"metadata": {"labels": {"uid": "u1", "a": "b"}},
                "spec": {"volumes": [{"name": "tmp", "emptyDir": {}}]}}},
        });
        let expected = json!({
            "kind": "Job",
            "metadata": {"name": "a", "labels": {"a": "b"}},
            "spec": {"template": {"metadata": {"labels": {"a": "b"}}, "spec": {"volumes": [{"name": "tmp", "emptyDir": {}}]}}},
        });
        assert_eq!(as_new_object(then), expected);
    }
}
