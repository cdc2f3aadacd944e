use serde_json::{Value, json};

use super::*;
use crate::schema::Shape;
use crate::table::ListMeta;
use crate::{
    FieldSelector, IncludeObject, NewObject, prepare_create, prepare_update, set_defaults, table, validate_create,
};

fn now() -> jiff::Timestamp {
    "2026-01-01T01:00:00Z".parse().expect("a time")
}

#[test]
fn every_kind_has_a_cell_and_a_description_for_each_column() {
    for kind in Kinds::builtin().iter() {
        let mut object = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {"name": "x"}});
        set_defaults(kind, &mut object);
        let once = object.clone();
        set_defaults(kind, &mut object);
        assert_eq!(object, once, "defaulting is idempotent");
        let table = table(kind, &[&object], now(), IncludeObject::None, &ListMeta::default());
        let columns = table["columnDefinitions"].as_array().expect("columns");
        assert_eq!(table["rows"][0]["cells"].as_array().map(Vec::len), Some(columns.len()), "{}", kind.kind);
        for column in columns {
            let words = column["description"].as_str().expect("a text");
            assert!(words.contains(' '), "{}: the schema has no {words}", kind.kind);
        }
    }
}

#[test]
fn every_selectable_field_is_in_the_schema_or_known_to_its_kind() {
    for kind in Kinds::builtin().iter() {
        for field in &kind.selectable_fields {
            let mut path = field.split('.');
            let first = path.next().and_then(|name| kind.schema.get().field(name)).expect("a field of the object");
            let last = path.try_fold(first, |field, name| match field.shape {
                Shape::Type(of) => of.get().field(name),
                _ => None,
            });
            let is_plain =
                |shape: &Shape| !matches!(shape, Shape::Type(_) | Shape::List(_) | Shape::Map(_) | Shape::Any);
            let plain = last.is_some_and(|last| is_plain(&last.shape));
            assert!(plain || (kind.rules.field)(&json!({}), field).is_some(), "{} {field}", kind.kind);
        }
    }
}

/// Otherwise a written status would be dropped as an unknown field.
#[test]
fn every_status_is_in_the_schema() {
    let lacks = |kind: &&Arc<Kind>| kind.has_status && kind.schema.get().field("status").is_none();
    let kinds = Kinds::builtin();
    let without: Vec<&str> = kinds.iter().filter(lacks).map(|kind| kind.kind.as_str()).collect();
    assert_eq!(without, [""; 0], "their types need a field `status`, or they no `has_status`");
}

#[test]
fn jobs_can_be_selected_by_succeeded_pod_count() {
    let kinds = Kinds::builtin();
    let kind = kinds.by_kind("batch", "v1", "Job").expect("served");
    let matches = |text: &str, status: Value| {
        FieldSelector::parse(kind, text).expect("a selector").matches(&json!({"status": status}))
    };
    assert!(matches("status.successful=1", json!({"succeeded": 1})) && matches("status.successful=0", json!({})));
    assert!(!matches("status.successful!=1", json!({"succeeded": 1})));
}

#[test]
fn replacing_a_kind_removes_its_old_resource_name() {
    let schema = Kinds::builtin().by_kind("", "v1", "ConfigMap").expect("served").schema;
    let kind = |version: &str, plural: &str| Kind::new("example.com", version, "Ox", plural, schema);
    let kinds = Kinds::default().with(kind("v1", "oxes")).with(kind("v2", "oxes")).with(kind("v1", "oxen"));
    assert_eq!(kinds.iter().count(), 2);
    assert!(kinds.by_resource("example.com", "v1", "oxes").is_none());
    assert!(kinds.by_resource("example.com", "v2", "oxes").is_some());
    assert_eq!(kinds.by_resource("example.com", "v1", "oxen").expect("served").plural, "oxen");
    assert_eq!(kinds.by_kind("example.com", "v1", "Ox").expect("served").plural, "oxen");
}

#[test]
fn a_kind_can_be_created_at_run_time() {
    let builtin = Kinds::builtin();
    let schema = builtin.by_kind("", "v1", "ConfigMap").expect("served").schema;
    let kind = Kind { has_generation: true, ..Kind::new("example.com", "v1", "Widget", "widgets", schema) };
    let kinds = Kinds::clone(&builtin).with(kind);
    let kind = kinds.by_any_name("widgets.example.com").expect("served");
    assert_eq!((kind.singular.as_str(), kind.namespaced), ("widget", true));
    assert_eq!(kinds.groups().last(), Some(&("example.com".to_owned(), vec!["v1".to_owned()])));
    let mut old =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}, "data": {"a": "b"}});
    prepare_create(kind, &mut old, &NewObject { now: now(), uid: "u", namespace: "default" });
    assert_eq!(validate_create(kind, &old), []);
    let mut new = old.clone();
    new["data"]["a"] = "c".into();
    prepare_update(kind, "", &old, &mut new, now());
    assert_eq!(new["metadata"]["generation"], 2);
    let table = table(kind, &[&new], now(), IncludeObject::None, &ListMeta::default());
    assert_eq!(table["rows"][0]["cells"], json!(["w", "0s"]));
}

#[test]
fn pod_failure_policy_condition_status_defaults_to_true() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}, {"type": "Ready", "status": "False"}]}]);
    let spec = json!({"podFailurePolicy": {"rules": rules}});
    for (name, object, at) in [
        ("Job", json!({"spec": spec}), "/spec"),
        ("CronJob", json!({"spec": {"jobTemplate": {"spec": spec}}}), "/spec/jobTemplate/spec"),
    ] {
        let mut object = object;
        set_defaults(Kinds::builtin().by_kind("batch", "v1", name).expect("served"), &mut object);
        let conditions = object.pointer(&format!("{at}/podFailurePolicy/rules/0/onPodConditions")).expect("kept");
        assert_eq!((&conditions[0]["status"], &conditions[1]["status"]), (&json!("True"), &json!("False")), "{name}");
    }
}
