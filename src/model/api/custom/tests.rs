mod rules;

use std::sync::Arc;

use serde_json::{Value, json};

use super::{Schema, Source, api_order, kinds_of};
use crate::decode::decode;
use crate::stored::Canonical;
use crate::table::ListMeta;
use crate::validate::Causes;
use crate::{
    FieldSelector, FieldValidation, IncludeObject, Kind, Kinds, NewObject, Object, conform_object, openapi,
    prepare_create, prepare_update, table, validate_create, validate_update,
};

fn now() -> jiff::Timestamp {
    "2026-01-01T01:00:00Z".parse().expect("a time")
}

/// A definition of widgets with this schema of their `spec`.
fn definition(spec: Value) -> Object {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.org"},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget", "shortNames": ["wd"]},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}},
                "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
                "additionalPrinterColumns": [
                    {"name": "Size", "type": "integer", "jsonPath": ".spec.size"},
                    {"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"},
                    {"name": "Last", "type": "string", "jsonPath": ".status.conditions[(@.length-1)].type"},
                    {"name": "Both", "type": "string", "jsonPath": ".spec.size,.spec.color"},
                ],
                "selectableFields": [{"jsonPath": ".spec.color"}],
            }],
        },
    })
}

fn spec() -> Value {
    json!({
        "type": "object", "required": ["size"],
        "properties": {
            "size": {"type": "integer", "minimum": 0, "maximum": 9},
            "color": {"type": "string", "enum": ["red", "blue"], "default": "red"},
            "quiet": {"type": "boolean", "default": false},
            "port": {"x-kubernetes-int-or-string": true},
            "parts": {
                "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "count": {"type": "integer", "default": 1}}},
            },
        },
    })
}

/// The definition as it would be stored, and its validation errors.
fn created(definition: Object) -> (Object, Vec<(String, String)>) {
    let kinds = Kinds::builtin();
    let kind = kinds.by_any_name("crd").expect("served");
    let mut object = conform_object(kind, definition, FieldValidation::Strict).expect("typed").object;
    prepare_create(kind, &mut object, &NewObject { now: now(), uid: "u", namespace: "" });
    let causes = validate_create(kind, &object);
    (object, causes.into_iter().map(|cause| (cause.field, cause.message)).collect())
}

/// The kinds of an accepted definition.
fn served(definition: Object) -> Vec<Arc<Kind>> {
    let (mut object, causes) = created(definition);
    assert_eq!(causes, []);
    object["status"]["acceptedNames"] = object["spec"]["names"].clone();
    object["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    let source: Source = Arc::new(serde_json::to_vec(&object).expect("JSON"));
    kinds_of(&object, &source)
}

fn widget(spec: Value) -> Object {
    json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": spec})
}

/// A new object as it would be stored, and its validation errors.
fn made(kind: &Kind, object: Object) -> (Object, Vec<String>) {
    let mut object = conform_object(kind, object, FieldValidation::Ignore).expect("typed").object;
    prepare_create(kind, &mut object, &NewObject { now: now(), uid: "u", namespace: "default" });
    let causes = validate_create(kind, &object);
    (object, causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect())
}

#[test]
fn stored_text_is_served_only_if_reading_would_not_change_it() {
    let mut spec = spec();
    spec["properties"]["inner"] =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let kind = served(definition(spec)).remove(0);
    let (stored, _) = made(&kind, widget(json!({"size": 1, "parts": [{"name": "a"}]})));
    let is_served = |object: &Object| Canonical::of(&kind, object.to_string().as_bytes()).is_some();
    assert!(is_served(&stored));
    for (field, value) in [
        ("apiVersion", json!("example.org/v1beta1")),
        ("unknown", json!(1)),
        ("spec", json!({"size": 1})),
        ("spec", json!({"color": "red", "quiet": true, "inner": {"metadata": {"unknown": 1}}})),
    ] {
        let mut earlier = stored.clone();
        earlier[field] = value;
        assert!(!is_served(&earlier), "{earlier}");
    }
}

#[test]
fn a_deprecated_version_warns_and_names_its_replacement() {
    let mut definition = definition(spec());
    let version = |name: &str, more: Value| {
        let mut version =
            json!({"name": name, "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}});
        version.as_object_mut().expect("fields").extend(more.as_object().expect("fields").clone());
        version
    };
    let versions = definition["spec"]["versions"].as_array_mut().expect("a list");
    versions.push(version("v1beta1", json!({"deprecated": true})));
    versions.push(version("v1alpha1", json!({"deprecated": true, "deprecationWarning": "gone in May"})));
    let told = |kind: &Arc<Kind>| (kind.version.clone(), kind.custom.as_ref().and_then(|of| of.deprecation.clone()));
    let told: Vec<(String, Option<String>)> = served(definition).iter().map(told).collect();
    let instead = "example.org/v1beta1 Widget is deprecated; use example.org/v1 Widget".to_owned();
    assert_eq!(
        told,
        [
            ("v1".to_owned(), None),
            ("v1beta1".to_owned(), Some(instead)),
            ("v1alpha1".to_owned(), Some("gone in May".to_owned())),
        ]
    );
}

#[test]
fn the_version_is_read_from_the_body() {
    let kinds = served(definition(spec()));
    let read = |api_version: Value| {
        let mut body = widget(json!({"size": 2}));
        body["apiVersion"] = api_version;
        let body = body.to_string();
        let read = decode(&Kinds::builtin(), None, body.as_bytes(), Some(&kinds[0]), FieldValidation::Strict);
        read.map(drop).map_err(|status| (status.code, status.message))
    };
    assert_eq!(read(json!("example.org/v1")), Ok(()));
    for (sent, shown) in [(Value::Null, ""), (json!("example.org/v2"), "example.org/v2")] {
        let why =
            format!("the API version in the data ({shown}) does not match the expected API version (example.org/v1)");
        assert_eq!(read(sent), Err((400, why)));
    }
}

#[test]
fn an_accepted_crd_is_served_like_a_builtin_kind() {
    let kinds = served(definition(spec()));
    let [kind] = kinds.as_slice() else { panic!("{kinds:?}") };
    assert_eq!(
        (kind.singular.as_str(), kind.list_kind().as_str(), kind.short_names.len()),
        ("widget", "WidgetList", 1)
    );
    let (old, causes) = made(kind, widget(json!({"size": 2, "parts": [{"name": "a", "extra": 1}], "nope": true})));
    assert_eq!(causes, [""; 0]);
    let filled = json!({"size": 2, "color": "red", "quiet": false, "parts": [{"name": "a", "count": 1}]});
    assert_eq!((&old["spec"], &old["metadata"]["generation"]), (&filled, &json!(1)));

    let mut new = old.clone();
    new["spec"]["size"] = 3.into();
    new["status"] = json!({"size": 3});
    prepare_update(kind, "", &old, &mut new, now());
    assert_eq!((&new["metadata"]["generation"], &new["status"]), (&json!(2), &Value::Null));
    let mut status = new.clone();
    status["metadata"]["labels"] = json!({"a": "b"});
    status["spec"]["size"] = 4.into();
    status["status"] = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    prepare_update(kind, "status", &new, &mut status, now());
    assert_eq!((&status["spec"], &status["metadata"]), (&new["spec"], &new["metadata"]), "only the status is written");

    let rows = table(kind, &[&status], now(), IncludeObject::None, &ListMeta::default());
    assert_eq!(rows["rows"][0]["cells"], json!(["w", 3, "True", null, null]));
    assert_eq!(rows["columnDefinitions"][1]["name"], "Size");
    let red = FieldSelector::parse(kind, "spec.color=red").expect("selectable");
    assert!(red.matches(&status) && FieldSelector::parse(kind, "spec.size=1").is_err());
}

#[test]
fn schema_violations_use_kubernetes_error_messages() {
    let kinds = served(definition(spec()));
    for (spec, cause) in [
        (json!({}), "spec.size: Required value"),
        (
            json!({"size": "a"}),
            "spec.size: Invalid value: \"string\": spec.size in body must be of type integer: \"string\"",
        ),
        (json!({"size": 10}), "spec.size: Invalid value: 10: spec.size in body should be less than or equal to 9"),
        (json!({"size": -1}), "spec.size: Invalid value: -1: spec.size in body should be greater than or equal to 0"),
        (
            json!({"size": 1, "color": "pink"}),
            "spec.color: Unsupported value: \"pink\": supported values: \"red\", \"blue\"",
        ),
        (
            json!({"size": 1, "port": []}),
            "spec.port: Invalid value: \"array\": spec.port in body must be of type integer,string: \"array\"",
        ),
        (
            json!({"size": 1, "parts": [{"name": "a"}, {"name": "a"}]}),
            "spec.parts[1]: Duplicate value: {\"name\":\"a\"}",
        ),
    ] {
        let causes = made(&kinds[0], widget(spec.clone())).1;
        assert!(causes.iter().any(|found| found == cause), "{spec}: {causes:?}");
    }
    let strict = conform_object(
        &kinds[0],
        widget(json!({"size": 1, "parts": [{"name": "a", "x": 1}], "y": 1})),
        FieldValidation::Strict,
    );
    let message = strict.expect_err("unknown fields").message;
    assert!(
        message.ends_with("strict decoding error: unknown field \"spec.parts[0].x\", unknown field \"spec.y\""),
        "{message}"
    );
    let typed =
        conform_object(&kinds[0], json!({"metadata": {"labels": 1}}), FieldValidation::Warn).expect_err("no labels");
    assert!(
        typed.message.contains("cannot unmarshal number into Go struct field ObjectMeta.labels"),
        "{}",
        typed.message
    );
}

#[test]
fn an_unchanged_invalid_field_does_not_block_an_update() {
    let kind = &served(definition(spec()))[0];
    let mut old = made(kind, widget(json!({"size": 2}))).0;
    old["spec"]["size"] = 12.into();
    let mut new = old.clone();
    new["spec"]["color"] = "blue".into();
    assert_eq!(validate_update(kind, "", &old, &new), []);
    new["spec"]["size"] = 13.into();
    assert_eq!(validate_update(kind, "", &old, &new).len(), 1);
}

#[test]
fn existing_violations_may_stay_but_new_ones_are_rejected() {
    let word = json!({"type": "string", "maxLength": 5});
    let kind = &served(definition(json!({
        "type": "object", "required": ["must"],
        "properties": {
            "color": {"type": "string"}, "must": {"type": "string"}, "count": {"type": "integer"}, "word": word,
            "words": {"type": "array", "maxItems": 2, "items": word},
            "parts": {
                "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "word": word}},
            },
        },
    })))[0];
    let wrong = |old: &Object, new: &Object| {
        let causes = validate_update(kind, "", old, new);
        causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>()
    };
    for (field, before, after, at) in [
        ("word", json!("longer"), json!("longest"), "spec.word"),
        ("count", json!("one"), json!("two"), "spec.count"),
        ("words", json!(["a", "b", "c"]), json!(["a", "b", "d"]), "spec.words"),
        ("words", json!(["longer", "a"]), json!(["longer", "longest"]), "spec.words[0] spec.words[1]"),
        (
            "parts",
            json!([{"name": "a", "word": "longer"}]),
            json!([{"name": "b", "word": "longer"}, {"name": "a", "word": "longer"}]),
            "spec.parts[0].word",
        ),
    ] {
        let mut old = made(kind, widget(json!({"must": "m", "color": "red"}))).0;
        old["spec"][field] = before;
        let mut new = old.clone();
        new["spec"]["color"] = "blue".into();
        assert_eq!(wrong(&old, &new), [""; 0], "{field}");
        new["spec"][field] = after;
        assert_eq!(wrong(&old, &new).join(" "), at);
    }

    // A missing field is an error of the enclosing object.
    let old = made(kind, widget(json!({"color": "red"}))).0;
    let mut new = old.clone();
    new["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(wrong(&old, &new), [""; 0]);
    new["spec"]["color"] = "blue".into();
    assert_eq!(wrong(&old, &new), ["spec.must"]);
}

#[test]
fn combined_schemas_report_the_violated_rule() {
    let schema = Schema::part(
        &json!({"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
        "oneOf": [{"required": ["a"]}, {"required": ["b"]}], "not": {"properties": {"a": {"minimum": 5}}, "required": ["a"]}}),
    );
    let causes = |value: Value| {
        let mut causes = Causes::default();
        schema.check("spec", &value, None, &mut causes);
        causes.into_list().into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect::<Vec<_>>()
    };
    assert_eq!(causes(json!({"a": 1})), [""; 0]);
    let none = "<nil>: Invalid value: \"\": \"spec\" must validate one and only one schema (oneOf). Found none valid";
    assert_eq!(causes(json!({})), [none, "spec.a: Required value"]);
    let two = "<nil>: Invalid value: \"\": \"spec\" must validate one and only one schema (oneOf). Found 2 valid alternatives";
    assert_eq!(causes(json!({"a": 1, "b": 1})), [two]);
    assert_eq!(causes(json!({"a": 5})), ["<nil>: Invalid value: \"\": \"spec\" must not validate the schema (not)"]);
}

#[test]
fn unknown_fields_are_preserved_where_the_schema_allows() {
    let schema = Schema::new(&json!({"type": "object", "properties": {
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"known": {"type": "object", "properties": {}}}},
        "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"a": {"type": "string"}}}},
        "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object"}}},
        "nothing": {"type": "string", "nullable": true},
        "unset": {"type": "string"},
    }}));
    let mut object = json!({
        "kind": "K", "metadata": {"x": 1},
        "free": {"a": {"b": 1}, "known": {"gone": 1}}, "map": {"k": {"a": "1", "gone": 1}},
        "inner": {"kind": "Pod", "metadata": {"name": "p"}, "gone": 1}, "nothing": null, "unset": null, "gone": [],
    });
    let mut unknown = Vec::new();
    schema.prune(&mut object, Some(&mut unknown));
    schema.fill(&mut object);
    assert_eq!(unknown, ["free.known.gone", "inner.gone", "map.k.gone", "gone"]);
    assert_eq!(
        object,
        json!({"kind": "K", "metadata": {"x": 1}, "free": {"a": {"b": 1}, "known": {}}, "map": {"k": {"a": "1"}},
            "inner": {"kind": "Pod", "metadata": {"name": "p"}}, "nothing": null})
    );
}

#[test]
fn embedded_objects_drop_unknown_metadata() {
    let within =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let fields = json!({"color": {"type": "string"}, "parts": {"type": "array", "items": within}});
    let kind = &served(definition(json!({"type": "object", "properties": fields})))[0];
    let part = |metadata: Value| json!([{"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "free": 1}]);
    let given = part(json!({"name": "p", "labels": {"a": "b"}, "creationTimestamp": null, "nope": 1}));
    let kept = part(json!({"name": "p", "labels": {"a": "b"}}));
    let object = widget(json!({"color": "red", "parts": given}));
    let (stored, causes) = made(kind, object.clone());
    assert_eq!((&stored["spec"]["parts"], causes), (&kept, Vec::new()));
    let mut earlier = object.clone();
    kind.custom.as_ref().expect("a custom kind").read(&mut earlier);
    assert_eq!(earlier["spec"]["parts"], kept, "it may have been stored before");
    let strict = conform_object(kind, object, FieldValidation::Strict).expect_err("an unknown field").message;
    assert!(strict.ends_with("decoding error: unknown field \"spec.parts[0].metadata.nope\""), "{strict}");
}

#[test]
fn an_invalid_crd_is_rejected_with_the_field_path() {
    let with = |path: &str, value: Value| {
        let mut definition = definition(spec());
        *definition.pointer_mut(path).unwrap_or_else(|| panic!("{path}")) = value;
        created(definition).1
    };
    let schema = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
    let at = "spec.validation.openAPIV3Schema.properties[spec]";
    for (path, value, field, message) in [
        (
            "/metadata/name",
            json!("widget.example.org"),
            "metadata.name".to_owned(),
            "must be spec.names.plural+\".\"+spec.group",
        ),
        ("/spec/group", json!("example"), "spec.group".to_owned(), "should be a domain with at least one dot"),
        ("/spec/scope", json!("Everywhere"), "spec.scope".to_owned(), "supported values: \"Cluster\", \"Namespaced\""),
        (
            "/spec/versions/0/storage",
            json!(false),
            "spec.versions".to_owned(),
            "must have exactly one version marked as storage version",
        ),
        (schema, json!({}), format!("{at}.type"), "must not be empty for specified object fields"),
        (schema, json!({"type": "array"}), format!("{at}.items"), "must be specified"),
        (
            "/spec/versions/0/schema/openAPIV3Schema",
            json!({"type": "object", "anyOf": [{"properties": {"a": {}}}]}),
            "spec.validation.openAPIV3Schema.properties[a]".to_owned(),
            "because it is defined in",
        ),
        (schema, json!({"type": "object", "$schema": "a"}), format!("{at}.$schema"), "is not supported"),
        (
            schema,
            json!({"type": "array", "items": {"type": "string", "title": 1}}),
            format!("{at}.items.title"),
            "must be a string",
        ),
        (
            schema,
            json!({"type": "string", "allOf": [{"type": "string"}]}),
            format!("{at}.type"),
            "must be empty to be structural",
        ),
        (
            schema,
            json!({"type": "string", "pattern": "a("}),
            format!("{at}.pattern"),
            "must be a valid regular expression",
        ),
        (schema, json!({"type": "integer", "default": "a"}), format!("{at}.default"), "must be of type integer"),
    ] {
        let causes = with(path, value.clone());
        let found = causes.iter().any(|(of, why)| (*of == field || of.starts_with(at)) && why.contains(message));
        assert!(found, "{path} {value}: {causes:?}");
    }
}

#[test]
fn a_nested_schema_may_constrain_unspecified_fields_and_loses_unknown_keywords() {
    let each = json!({"type": "object", "anyOf": [{"properties": {"a": {"minLength": 1}}}], "nope": 1});
    let fields = json!({"color": {"type": "string"}, "parts": {"type": "array", "items": each}});
    let (stored, causes) = created(definition(json!({"type": "object", "properties": fields})));
    assert_eq!(causes, []);
    assert!(!stored.to_string().contains("nope"));
}

#[test]
fn a_conversion_webhook_needs_a_valid_service() {
    let mut definition = definition(spec());
    let client = json!({"service": {"name": "a", "path": "/a b"}});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    let fields: Vec<String> = created(definition).1.into_iter().map(|(field, _)| field).collect();
    assert_eq!(
        fields,
        ["namespace", "path"].map(|field| format!("spec.conversion.webhookClientConfig.service.{field}"))
    );
}

#[test]
fn an_atomic_list_is_excused_only_while_it_is_unchanged() {
    let schema = Schema::part(&json!({"type": "array", "items": {"type": "string", "minLength": 2}}));
    for (new, errors) in [(json!(["a"]), 0), (json!(["a", "bb"]), 1)] {
        let mut causes = Causes::default();
        schema.check("list", &new, Some(&json!(["a"])), &mut causes);
        assert_eq!(causes.len(), errors, "{new}");
    }
}

#[test]
fn defaults_that_are_false_or_zero_are_kept() {
    let (stored, causes) = created(definition(json!({"type": "object", "properties": {
        "a": {"type": "boolean", "default": false}, "b": {"type": "integer", "default": 0, "minimum": 0}, "c": {"type": "string", "default": "", "maxLength": 0}, "color": {"type": "string"},
    }})));
    assert_eq!(causes, []);
    let fields = &stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
    assert_eq!(
        (&fields["a"]["default"], &fields["b"]["minimum"], &fields["c"]["default"]),
        (&json!(false), &json!(0), &json!(""))
    );
}

#[test]
fn a_crd_is_defaulted_and_records_its_stored_versions() {
    let (mut stored, _) = created(definition(spec()));
    let names = &stored["spec"]["names"];
    assert_eq!((&names["singular"], &names["listKind"]), (&json!("widget"), &json!("WidgetList")));
    assert_eq!(stored["status"]["storedVersions"], json!(["v1"]));
    let (kinds, old) = (Kinds::builtin(), stored.clone());
    let kind = kinds.by_any_name("crd").expect("served");
    stored["spec"]["versions"][0]["name"] = "v2".into();
    prepare_update(kind, "", &old, &mut stored, now());
    assert_eq!(stored["status"]["storedVersions"], json!(["v1", "v2"]));
    let causes = validate_update(kind, "", &old, &stored);
    assert!(causes[0].message.contains("v1 was previously a storage version"), "{causes:?}");
}

#[test]
fn openapi_fully_describes_custom_kinds() {
    let kinds = served(definition(spec())).into_iter().fold(Kinds::clone(&Kinds::builtin()), Kinds::with_shared);
    let document = openapi::document(&kinds, "apis/example.org/v1").expect("served");
    let schemas = &document["components"]["schemas"];
    let widget = &schemas["org.example.v1.Widget"];
    assert_eq!(
        widget["x-kubernetes-group-version-kind"],
        json!([{"group": "example.org", "version": "v1", "kind": "Widget"}])
    );
    assert_eq!(widget["properties"]["spec"]["properties"]["size"]["type"], "integer");
    let text = document.to_string();
    for reference in text.split("\"#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap_or_default();
        assert!(schemas.get(name).is_some(), "{name}");
    }
}

#[test]
fn stable_versions_are_preferred() {
    let mut versions = ["v1alpha1", "foo", "v1beta2", "v2", "v10", "v1beta10", "v1"];
    versions.sort_by(|a, b| api_order(a, b));
    assert_eq!(versions, ["v10", "v2", "v1", "v1beta10", "v1beta2", "v1alpha1", "foo"]);
}
