//! Compares with the responses of a real kube-apiserver, which are in `tests/recordings`.

use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::{
    FieldValidation, IncludeObject, Kind, Kinds, NewObject, Object, Status, decode, meta, prepare_create,
    validate_create,
};

/// The kinds that are newer than the recorded server.
const NEWER: [&str; 2] = ["MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"];

/// The cells that differ, by kind and column: a Job that has not started is `Pending`, and a missing value is shown
/// differently.
const OWN_CELLS: [(&str, &str); 3] = [("Job", "Status"), ("Event", "Type"), ("ResourceSlice", "Node")];

pub(crate) fn recorded(name: &str) -> Vec<Value> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../../tests/recordings/{name}.json"));
    serde_json::from_slice(&std::fs::read(path).expect("a recording")).expect("JSON")
}

/// The kinds that Kubernetes has too, each with its recorded resource.
fn known() -> Vec<(Arc<Kind>, Value)> {
    let resources = recorded("resources");
    let mut known = Vec::new();
    for kind in Kinds::builtin().iter() {
        if kind.schema.get().name.starts_with("io.k8s.") && !NEWER.contains(&kind.kind.as_str()) {
            let mut version = resources.iter().filter(|each| each["apiVersion"] == kind.api_version());
            let resource = version.find(|each| each["discovery"]["resource"] == kind.plural).expect(&kind.kind);
            known.push((kind.clone(), resource.clone()));
        }
    }
    known
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn table(kind: &Kind, objects: &[&Object]) -> Value {
    crate::table(kind, objects, jiff::Timestamp::UNIX_EPOCH, IncludeObject::None, &Default::default())
}

/// Drops the column that Kubernetes has removed since the recording: the Secrets of a ServiceAccount.
fn current(kind: &Kind, columns: &Value) -> Value {
    let mut columns = Vec::from_iter(items(columns).cloned());
    if kind.kind == "ServiceAccount" {
        columns.remove(1);
    }
    columns.into()
}

/// Asserts that there are more than `least` cases, and that our value equals theirs in each.
fn assert_same(least: usize, cases: &[(String, Value, Value)]) {
    let different = cases.iter().filter(|(_, ours, theirs)| ours != theirs);
    let lines =
        Vec::from_iter(different.map(|(name, ours, theirs)| format!("{name}\n  ours   {ours}\n  theirs {theirs}")));
    assert!(lines.is_empty(), "{}", lines.join("\n"));
    assert!(cases.len() > least, "only {} compared", cases.len());
}

fn create(
    kinds: &Kinds,
    body: &[u8],
    kind: &Kind,
    validation: FieldValidation,
    namespace: &str,
) -> Result<Object, Status> {
    let mut object = decode(kinds, None, body, Some(kind), validation)?.object;
    prepare_create(kind, &mut object, &NewObject { now: jiff::Timestamp::UNIX_EPOCH, uid: "4f2c", namespace });
    let causes = validate_create(kind, &object);
    if causes.is_empty() { Ok(object) } else { Err(Status::invalid(kind, meta::name(&object), causes)) }
}

/// Removes what differs from Kubernetes by design, or from run to run.
fn comparable(object: Object) -> Object {
    // Jobs have their uid in labels, too.
    let text = object.to_string().replace(meta::uid(&object), "uid");
    let mut object: Object = serde_json::from_str(&text).expect("JSON");
    let metadata = meta::metadata_mut(&mut object);
    for field in ["uid", "creationTimestamp", "resourceVersion", "managedFields"] {
        metadata.remove(field);
    }
    // The object registry allocates addresses and ports.
    if object["kind"] == "Service" && object["spec"]["clusterIP"] != "None" {
        let spec = meta::child_mut(&mut object, "spec");
        spec.remove("clusterIP");
        spec.remove("clusterIPs");
    }
    for port in object["spec"]["ports"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        port.remove("nodePort");
    }
    if let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) {
        status.remove("lastPhaseTransitionTime");
    }
    // It also adds the requesting user.
    if object["kind"] == "CertificateSigningRequest" {
        meta::child_mut(&mut object, "spec")
            .retain(|field, _| !["extra", "groups", "username"].contains(&field.as_str()));
    }
    let token = |item: &Value| item["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-"));
    let not_ready = |item: &Value| item["key"] == "node.kubernetes.io/not-ready";
    strip(&mut object, &token);
    strip(&mut object, &not_ready);
    object
}

/// Removes list items, lists that become empty, and null fields.
fn strip(value: &mut Value, doomed: &dyn Fn(&Value) -> bool) {
    match value {
        Value::Object(map) => {
            for value in map.values_mut() {
                strip(value, doomed);
            }
            map.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty()));
        }
        Value::Array(items) => {
            items.retain(|item| !doomed(item));
            items.iter_mut().for_each(|item| strip(item, doomed));
        }
        _ => {}
    }
}

#[test]
fn new_objects_equal_those_of_kubernetes() {
    let kinds = Kinds::builtin();
    let mut cases = Vec::new();
    for case in recorded("objects") {
        let Some(kind) = kinds.of(&case["input"]) else { continue };
        let created = create(&kinds, case["input"].to_string().as_bytes(), kind, FieldValidation::Strict, "comparison");
        let ours = created.map_or_else(|status| status.to_value(), comparable);
        cases.push((kind.kind.clone(), ours, comparable(case["created"].clone())));
    }
    assert_same(60, &cases);
}

#[test]
fn validation_errors_match_kubernetes() {
    let kinds = Kinds::builtin();
    let mut cases = Vec::new();
    for case in recorded("requests") {
        // Checks that depend on other objects belong to the object registry.
        let Some(name) = case["case"].as_str().filter(|name| name.starts_with("invalid")) else { continue };
        let full = case["request"]["path"].as_str().expect("a path");
        let (path, query) = full.split_once('?').unwrap_or((full, ""));
        let kind = kinds.by_any_name(path.rsplit('/').next().expect("a resource")).expect("a kind");

        let body = case["request"]["body"].as_str().expect("a body");
        let validation = if query.contains("Strict") { FieldValidation::Strict } else { FieldValidation::Warn };
        let ours = create(&kinds, body.as_bytes(), kind, validation, "comparison").expect_err(name);

        // Kubernetes names its source file here.
        let mut theirs = case["response"].clone();
        theirs["message"] = theirs["message"].as_str().and_then(|text| text.split(" in scheme ").next()).into();
        cases.push((name.to_owned(), ours.to_value(), theirs));
    }
    assert_same(30, &cases);
}

#[test]
fn columns_equal_those_of_kubernetes() {
    let shape = |column: &Value| json!([column["name"], column["type"], column["format"], column["priority"]]);
    let mut cases = Vec::new();
    for (kind, theirs) in known() {
        let ours = items(&table(&kind, &[])["columnDefinitions"]).map(shape).collect();
        cases.push((kind.kind.clone(), ours, current(&kind, &theirs["columns"])));
    }
    assert_same(50, &cases);
}

#[test]
fn names_verbs_and_subresources_equal_those_of_kubernetes() {
    let mut cases = Vec::new();
    for (kind, theirs) in known() {
        let alone = Kinds::default().with_shared(kind.clone());
        let discovery = crate::discovery::aggregated(&alone, kind.group.is_empty(), crate::discovery::Aggregated::V2);
        let ours = &discovery["items"][0]["versions"][0]["resources"][0];

        // Not all subresources are served; those that are must be the same.
        let is_served = |sub: &&Value| items(&ours["subresources"]).any(|own| own["subresource"] == sub["subresource"]);
        // Kubernetes leaves the group and version of its own kinds empty here.
        let summary = |sub: &Value| json!([sub["subresource"], sub["responseKind"]["kind"], sub["verbs"]]);
        let shape = |resource: &Value| {
            let mut shape = resource.clone();
            shape["responseKind"] = resource["responseKind"]["kind"].clone();
            shape["subresources"] = items(&resource["subresources"]).filter(is_served).map(summary).collect();
            shape
        };
        cases.push((kind.kind.clone(), shape(ours), shape(&theirs["discovery"])));
    }
    assert_same(50, &cases);
}

#[test]
fn rows_equal_those_of_kubernetes() {
    let kinds = Kinds::builtin();
    let is_age = |column: &Value| matches!(column["name"].as_str(), Some("Age" | "First Seen" | "Last Seen"));
    let mut cases = Vec::new();
    for case in recorded("objects") {
        let theirs = &case["row"];
        let Some(kind) = kinds.of(&theirs["object"]) else { continue };
        let ours = table(kind, &[&theirs["object"]]);

        let is_own = |column: &Value| OWN_CELLS.iter().any(|(own, name)| kind.kind == *own && column["name"] == *name);
        let cells = |row: &Value| -> Value {
            let cells = items(row).zip(items(&ours["columnDefinitions"]));
            cells.filter(|(_, column)| !is_age(column) && !is_own(column)).map(|(cell, _)| cell.clone()).collect()
        };
        cases.push((kind.kind.clone(), cells(&ours["rows"][0]["cells"]), cells(&current(kind, &theirs["cells"]))));
    }
    assert_same(60, &cases);
}
