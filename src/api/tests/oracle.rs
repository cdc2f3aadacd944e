//! Compares with responses recorded from real Kubernetes, if they are next to this repository (`../shared/oracle`).
//! They are not part of the repository, and without them these tests report that they were skipped.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::{FieldValidation, Kinds, NewObject, Object, Status, decode, meta, prepare_create, validate_create};

fn recorded(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../shared/oracle").join(name);
    if path.exists() {
        return Some(path);
    }
    eprintln!("SKIPPED: {} is not there", path.display());
    None
}

fn read(path: &PathBuf) -> Value {
    serde_json::from_slice(&std::fs::read(path).expect("readable")).expect("JSON")
}

/// The kinds that Kubernetes has, too.
fn known() -> Kinds {
    let kinds = Kinds::builtin();
    let known = kinds.iter().filter(|kind| kind.schema.get().name.starts_with("io.k8s."));
    known.cloned().fold(Kinds::default(), Kinds::with_shared)
}

fn create(
    kinds: &Kinds,
    body: &[u8],
    kind: &crate::Kind,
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
    let token = |item: &Value| item["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-"));
    let default_toleration = |item: &Value| item["tolerationSeconds"] == 300;
    strip(&mut object, &token);
    strip(&mut object, &default_toleration);
    object
}

/// Removes list items, and lists that become empty.
fn strip(value: &mut Value, doomed: &dyn Fn(&Value) -> bool) {
    match value {
        Value::Object(map) => {
            for value in map.values_mut() {
                strip(value, doomed);
            }
            map.retain(|_, value| value.as_array().is_none_or(|list| !list.is_empty()));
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
    let Some(folder) = recorded("defaults") else { return };
    let kinds = Kinds::builtin();
    let mut differences = Vec::new();
    let mut compared = 0;
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let case = read(&entry.path());
        let Some(kind) = kinds.of(&case["input"]) else { continue };
        let body = case["input"].to_string();
        match create(&kinds, body.as_bytes(), kind, FieldValidation::Strict, "default") {
            Ok(object) => {
                compared += 1;
                let (ours, theirs) = (comparable(object), comparable(case["created"].clone()));
                if ours != theirs {
                    differences.push(format!("{:?}\n  ours   {ours}\n  theirs {theirs}", entry.file_name()));
                }
            }
            Err(status) => differences.push(format!("{:?}: refused: {status}", entry.file_name())),
        }
    }
    assert!(compared > 30, "only {compared} compared");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn validation_errors_match_kubernetes() {
    let Some(path) = recorded("requests.json") else { return };
    let kinds = Kinds::builtin();
    let mut differences = Vec::new();
    let mut compared = 0;
    for case in read(&path).as_array().expect("a list") {
        let request = &case["request"];
        let full = request["path"].as_str().expect("a path");
        let (path, query) = full.split_once('?').unwrap_or((full, ""));
        let words: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let kind = match words[..] {
            ["api", version, "namespaces", _, plural] => kinds.by_resource("", version, plural),
            ["apis", group, version, "namespaces", _, plural] => kinds.by_resource(group, version, plural),
            _ => None,
        };
        let (Some(kind), "POST", true) =
            (kind, request["method"].as_str().unwrap_or_default(), request["ct"].is_null())
        else {
            continue;
        };
        // Checks that depend on other objects belong to the object registry.
        let name = case["case"].as_str().unwrap_or_default();
        if name.contains("priorityclass")
            || name.contains("serviceaccount")
            || name.contains("runtimeclass")
            || name.contains("namespace")
            || name == "already exists"
            || name == "service foreign clusterIP"
        {
            continue;
        }
        let body = match &request["body"] {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let validation = if query.contains("Strict") { FieldValidation::Strict } else { FieldValidation::Warn };
        compared += 1;
        let theirs = case["response"].clone();
        let ours = match create(&kinds, body.as_bytes(), kind, validation, "default") {
            Ok(object) => json!({"kind": object["kind"]}),
            Err(status) => status.to_value(),
        };
        // Kubernetes names its source file here.
        let clean = |mut status: Value| {
            if let Some(message) = status["message"].as_str() {
                status["message"] = message.split(" in scheme ").next().unwrap_or_default().into();
            }
            status
        };
        let same =
            if theirs["kind"] == "Status" { clean(theirs.clone()) == ours } else { theirs["kind"] == ours["kind"] };
        if !same {
            differences.push(format!("{name}\n  ours   {ours}\n  theirs {theirs}"));
        }
    }
    assert!(compared > 20, "only {compared} compared");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn columns_equal_those_of_kubernetes() {
    let Some(path) = recorded("tables.json") else { return };
    let kinds = known();
    let tables = read(&path);
    for kind in kinds.iter() {
        let root = if kind.group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{}", kind.api_version()) };
        let theirs = &tables[format!("{root}/{}", kind.plural)]["columnDefinitions"];
        let ours = crate::table(
            kind,
            &[],
            jiff::Timestamp::UNIX_EPOCH,
            crate::IncludeObject::None,
            &crate::table::ListMeta::default(),
        );
        let shape = |columns: &Value| -> Vec<Value> {
            columns
                .as_array()
                .into_iter()
                .flatten()
                .map(|c| json!([c["name"], c["type"], c["format"], c["priority"]]))
                .collect()
        };
        assert_eq!(shape(&ours["columnDefinitions"]), shape(theirs), "{}", kind.kind);
    }
}

#[test]
fn names_verbs_and_subresources_equal_those_of_kubernetes() {
    let kinds = known();
    for (file, core) in [("discovery/api-aggregated.json", true), ("discovery/apis-aggregated.json", false)] {
        let Some(path) = recorded(file) else { return };
        let theirs = read(&path);
        let ours = crate::discovery::aggregated(&kinds, core, crate::discovery::Aggregated::V2);
        for group in ours["items"].as_array().expect("groups") {
            let their_groups = theirs["items"].as_array().expect("groups");
            let other = their_groups.iter().find(|other| other["metadata"]["name"] == group["metadata"]["name"]);
            let other = &other.expect("a group of Kubernetes")["versions"][0]["resources"];
            for resource in group["versions"][0]["resources"].as_array().expect("resources") {
                let mut other = other
                    .as_array()
                    .expect("resources")
                    .iter()
                    .find(|other| other["resource"] == resource["resource"])
                    .expect("a resource of Kubernetes")
                    .clone();
                // Not all subresources are served; those that are must be the same.
                let served = |sub: &Value| {
                    let ours = resource["subresources"].as_array().into_iter().flatten();
                    ours.map(|own| &own["subresource"]).any(|own| *own == sub["subresource"])
                };
                if let Some(subresources) = other["subresources"].as_array_mut() {
                    subresources.retain(|sub| served(sub));
                }
                let mut resource = resource.clone();
                // Kubernetes leaves group and version of its own kinds empty here.
                for side in [&mut resource, &mut other] {
                    let subresources = side["subresources"].take();
                    let map = side.as_object_mut().expect("a map");
                    map.remove("responseKind");
                    map.remove("subresources");
                    let verbs: Vec<Value> = subresources
                        .as_array()
                        .into_iter()
                        .flatten()
                        .map(|sub| json!([sub["subresource"], sub["responseKind"]["kind"], sub["verbs"]]))
                        .collect();
                    map.insert("subresources".to_owned(), verbs.into());
                }
                assert_eq!(resource, other);
            }
        }
    }
}

#[test]
fn rows_equal_those_of_kubernetes() {
    let Some(path) = recorded("tables.json") else { return };
    let Some(folder) = recorded("defaults") else { return };
    let (kinds, tables) = (Kinds::builtin(), read(&path));
    let mut compared = 0;
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let object = read(&entry.path())["live"].clone();
        let Some(kind) = kinds.of(&object) else { continue };
        let root = if kind.group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{}", kind.api_version()) };
        let theirs = &tables[format!("{root}/{}", kind.plural)];
        let rows = theirs["rows"].as_array().into_iter().flatten();
        let Some(theirs) = rows.clone().find(|row| row[0] == meta::name(&object)) else { continue };
        let made = meta::creation_timestamp(&object).expect("a time");
        let list = crate::table::ListMeta::default();
        let ours = crate::table(kind, &[&object], made, crate::IncludeObject::None, &list);
        let ages: Vec<usize> = ours["columnDefinitions"]
            .as_array()
            .expect("columns")
            .iter()
            .enumerate()
            .filter(|(_, column)| {
                column["name"].as_str().is_some_and(|name| matches!(name, "Age" | "Duration") || name.contains("Seen"))
            })
            .map(|(at, _)| at)
            .collect();
        let known = |row: &Value| -> Vec<Value> {
            let cells = row.as_array().expect("cells").iter().enumerate();
            cells.filter(|(at, _)| !ages.contains(at)).map(|(_, cell)| cell.clone()).collect()
        };
        // Skip cells that change between two reads.
        if matches!(kind.kind.as_str(), "Pod" | "Deployment" | "ReplicaSet" | "Event" | "Lease") {
            continue;
        }
        compared += 1;
        assert_eq!(known(&ours["rows"][0]["cells"]), known(theirs), "{}", kind.kind);
    }
    assert!(compared > 10, "only {compared} compared");
}
