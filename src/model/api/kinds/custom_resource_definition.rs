//! CustomResourceDefinition: adds a user-defined kind (`pkg/apis/apiextensions/validation` and
//! `pkg/registry/customresourcedefinition` of apiextensions-apiserver). The resulting kinds are in
//! [`custom`](crate::custom).

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{KindDef, Rules, webhooks};
use crate::Object;
use crate::custom::structural;
use crate::fields::{absent, each, items, present, text};
use crate::meta::{self, child_mut};
use crate::table::{Column, NAME};
use crate::validate::{Causes, dns_subdomain, names};

pub static KIND: KindDef = KindDef {
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    has_status: true,
    has_generation: true,
    example: "{metadata: {name: widgets.example.org}, spec: {group: example.org, scope: Namespaced, \
              names: {kind: Widget, plural: widgets}, versions: [{name: v1, served: true, storage: true, \
              schema: {openAPIV3Schema: {type: object}}}]}}",
    rules: Rules {
        defaults,
        prepare_create,
        prepare_update: |_, definition| store_version(definition),
        prepare_status: |_, definition| accepted_names(definition),
        prepare_delete,
        validate,
        validate_create,
        validate_update,
        validate_status: |old, new, causes| {
            causes.since(old, new, |definition, causes| {
                check_names(&definition["status"]["acceptedNames"], "status.acceptedNames", causes);
            });
        },
        columns: &[NAME, Column::of("date", "Created At", "ObjectMeta.creationTimestamp")],
        cells: |row| vec![row.name(), row.object["metadata"]["creationTimestamp"].clone()],
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("apiextensions.k8s.io", "v1", "CustomResourceDefinition", "customresourcedefinitions")
};

/// The finalizer that keeps a definition until its objects are deleted.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The annotation that links to the approval of a kind in a Kubernetes-owned group.
const APPROVED: &str = "api-approved.kubernetes.io";
/// The maximum number of selectable fields in one version.
const SELECTABLE_MAX: usize = 8;
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

fn defaults(definition: &mut Object) {
    let spec = child_mut(definition, "spec");
    if let Some(names) = present(spec, "names") {
        let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
        if !kind.is_empty() {
            absent(names, "singular", kind.to_lowercase());
            absent(names, "listKind", format!("{kind}List"));
        }
    }
    absent(spec, "conversion", json!({"strategy": "None"}));
    if let Some(webhook) = present(spec, "conversion").and_then(|conversion| present(conversion, "webhook"))
        && let Some(service) = present(webhook, "clientConfig").and_then(|client| present(client, "service"))
    {
        absent(service, "port", 443);
    }
    for version in each(spec, "versions") {
        absent(version, "served", false);
        absent(version, "storage", false);
    }
    if items(&definition["status"]["storedVersions"]).is_empty() {
        store_version(definition);
    }
}

/// Records every version that has ever been the storage version.
fn store_version(definition: &mut Object) {
    let Some(version) = stored_version(definition).map(str::to_owned) else { return };
    let known = child_mut(definition, "status").entry("storedVersions").or_insert_with(|| json!([]));
    if let Some(known) = known.as_array_mut().filter(|known| !known.iter().any(|name| *name == version)) {
        known.push(version.into());
    }
}

fn stored_version(definition: &Object) -> Option<&str> {
    let mut versions = items(&definition["spec"]["versions"]).iter();
    versions.find(|version| version["storage"] == Value::Bool(true))?["name"].as_str()
}

/// Sets the status that Go encodes for a definition without accepted names or conditions.
fn prepare_create(definition: &mut Object, _: jiff::Timestamp) {
    accepted_names(definition);
    absent(child_mut(definition, "status"), "conditions", Value::Null);
}

fn accepted_names(definition: &mut Object) {
    let status = child_mut(definition, "status");
    absent(status, "acceptedNames", json!({}));
    if let Some(names) = present(status, "acceptedNames") {
        absent(names, "kind", "");
        absent(names, "plural", "");
    }
}

fn prepare_delete(definition: &mut Object, now: jiff::Timestamp) {
    crate::lifecycle::protect(definition, CLEANUP);
    let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    let condition = json!({
        "type": "Terminating", "status": "True", "reason": "InstanceDeletionPending", "message": message, "lastTransitionTime": meta::time(now),
    });
    let status = child_mut(definition, "status");
    absent(status, "conditions", json!([]));
    if let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) {
        conditions.retain(|old| old["type"] != "Terminating");
        conditions.push(condition);
    }
}

/// A DNS-1035 label.
fn label(text: &str) -> Result<(), String> {
    if names::dns_label(text).is_ok() && text.starts_with(|c: char| c.is_ascii_lowercase()) {
        return Ok(());
    }
    Err("a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')".to_owned())
}

fn validate_create(definition: &Object, causes: &mut Causes) {
    let (spec, metadata) = (&definition["spec"], &definition["metadata"]);
    let wanted = format!("{}.{}", text(&spec["names"], "plural"), text(spec, "group"));
    for field in ["generateName", "name"] {
        let given = text(metadata, field);
        if !given.is_empty() && given != wanted {
            causes.invalid(format!("metadata.{field}"), &given.into(), "must be spec.names.plural+\".\"+spec.group");
        }
    }
    if stored_version(definition).is_none() {
        causes.invalid("status.storedVersions", &Value::Null, "must have at least one stored version");
    }
}

fn validate(definition: &Object, causes: &mut Causes) {
    let spec = &definition["spec"];
    let group = text(spec, "group");
    match group {
        "" => causes.required("spec.group", ""),
        group => match dns_subdomain(group) {
            Err(why) => causes.invalid("spec.group", &group.into(), &why),
            Ok(()) if !group.contains('.') => {
                causes.invalid("spec.group", &group.into(), "should be a domain with at least one dot")
            }
            Ok(()) => {}
        },
    }
    causes.one_of("spec.scope", &spec["scope"], &["Cluster", "Namespaced"]);
    if spec["preserveUnknownFields"] == Value::Bool(true) {
        let why =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        causes.invalid("spec.preserveUnknownFields", &Value::Bool(true), why);
    }
    for name in ["plural", "singular", "kind", "listKind"] {
        if text(&spec["names"], name).is_empty() {
            causes.required(format!("spec.names.{name}"), "");
        }
    }
    check_names(&spec["names"], "spec.names", causes);
    check_names(&definition["status"]["acceptedNames"], "status.acceptedNames", causes);
    versions(spec, causes);
    conversion(&spec["conversion"], causes);
    approval(definition, group, causes);
}

fn check_names(given: &Value, path: &str, causes: &mut Causes) {
    for name in ["plural", "singular"] {
        causes.form(format!("{path}.{name}"), text(given, name), label);
    }
    for name in ["kind", "listKind"] {
        let word = text(given, name);
        if let (false, Err(why)) = (word.is_empty(), label(&word.to_lowercase())) {
            let why = format!("may have mixed case, but should otherwise match: {why}");
            causes.invalid(format!("{path}.{name}"), &word.into(), &why);
        }
    }
    let kind = text(given, "kind");
    if !kind.is_empty() && kind == text(given, "listKind") {
        causes.invalid(format!("{path}.listKind"), &kind.into(), "kind and listKind may not be the same");
    }
    for list in ["shortNames", "categories"] {
        for (at, word) in items(&given[list]).iter().enumerate() {
            if let Err(why) = label(word.as_str().unwrap_or_default()) {
                causes.invalid(format!("{path}.{list}[{at}]"), word, &why);
            }
        }
    }
}

fn versions(spec: &Value, causes: &mut Causes) {
    let versions = items(&spec["versions"]);
    // Kubernetes reports the errors in a part that all versions share once, directly below `spec`.
    let mut shared = vec!["schema", "subresources", "additionalPrinterColumns", "selectableFields"];
    shared.retain(|part| versions.windows(2).all(|pair| pair[0][*part] == pair[1][*part]));
    let is_shared = |part: &str| shared.contains(&part);
    let mut known = HashSet::new();
    for (at, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{at}]");
        let name = text(version, "name");
        if let Err(why) = label(name) {
            causes.invalid(format!("{path}.name"), &name.into(), &why);
        }
        known.insert(name);
        deprecation(version, &path, causes);
        let place = |part: &str| format!("{}.{part}", if is_shared(part) { "spec" } else { path.as_str() });
        let is_checked = |part: &str| at > 0 && is_shared(part);
        let schema = &version["schema"]["openAPIV3Schema"];
        if schema.is_null() {
            causes.required(format!("{path}.schema.openAPIV3Schema"), "");
        } else {
            let parent = if is_shared("schema") { "spec.validation".to_owned() } else { place("schema") };
            let path = format!("{parent}.openAPIV3Schema");
            if !is_checked("schema") {
                structural::check(schema, &path, causes);
            }
            if version["subresources"]["status"].is_object() && !(is_checked("schema") && is_checked("subresources")) {
                structural::check_root(schema, &path, causes);
            }
        }
        if !is_checked("subresources") {
            scale(&version["subresources"]["scale"], &format!("{}.scale", place("subresources")), causes);
        }
        if !is_checked("additionalPrinterColumns") {
            for (at, column) in items(&version["additionalPrinterColumns"]).iter().enumerate() {
                check_column(column, &format!("{}[{at}]", place("additionalPrinterColumns")), causes);
            }
        }
        if !(is_checked("schema") && is_checked("selectableFields")) {
            selectable(version, schema, &place("selectableFields"), causes);
        }
    }
    if known.len() != versions.len() {
        causes.invalid("spec.versions", &spec["versions"], "must contain unique version names");
    }
    if let Some(first) = versions.first() {
        causes.form("spec.version", text(first, "name"), label);
    }
    if versions.iter().filter(|version| version["storage"] == Value::Bool(true)).count() != 1 {
        causes.invalid("spec.versions", &spec["versions"], "must have exactly one version marked as storage version");
    }
}

fn deprecation(version: &Value, path: &str, causes: &mut Causes) {
    let Some(warning) = version["deprecationWarning"].as_str() else { return };
    let mut wrong = |why: &str| causes.invalid(format!("{path}.deprecationWarning"), &warning.into(), why);
    if version["deprecated"] != Value::Bool(true) {
        wrong("can only be set for deprecated versions");
    }
    if warning.len() > 256 {
        wrong("must be <= 256 characters long");
    }
    if warning.is_empty() {
        wrong("must not be an empty string");
    }
    if let Some(at) = warning.find(char::is_control) {
        wrong(&format!("must only contain printable UTF-8 characters; non-printable character found at index {at}"));
    }
}

fn simple_path(path: &str, field: String, causes: &mut Causes) -> bool {
    if !path.starts_with('.') {
        causes.invalid(field, &path.into(), "must be a simple json path starting with .");
        return false;
    }
    true
}

fn scale(scale: &Value, path: &str, causes: &mut Causes) {
    if scale.is_null() {
        return;
    }
    for (name, below) in [("specReplicasPath", ".spec."), ("statusReplicasPath", ".status.")] {
        let (given, field) = (text(scale, name), format!("{path}.{name}"));
        if given.is_empty() {
            causes.required(field, "");
        } else if simple_path(given, field.clone(), causes) && !given.starts_with(below) {
            causes.invalid(
                field,
                &given.into(),
                &format!("should be a json path under {}", below.trim_end_matches('.')),
            );
        }
    }
    let (given, field) = (text(scale, "labelSelectorPath"), format!("{path}.labelSelectorPath"));
    if !given.is_empty()
        && simple_path(given, field.clone(), causes)
        && ![".spec.", ".status."].iter().any(|below| given.starts_with(below))
    {
        causes.invalid(field, &given.into(), "should be a json path under either .spec or .status");
    }
}

fn check_column(column: &Value, path: &str, causes: &mut Causes) {
    if text(column, "name").is_empty() {
        causes.required(format!("{path}.name"), "");
    }
    let (ty, format) = (text(column, "type"), text(column, "format"));
    let types = format!("must be one of {}", COLUMN_TYPES.join(","));
    match ty {
        "" => causes.required(format!("{path}.type"), &types),
        ty if !COLUMN_TYPES.contains(&ty) => causes.invalid(format!("{path}.type"), &ty.into(), &types),
        _ => {}
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        causes.invalid(
            format!("{path}.format"),
            &format.into(),
            &format!("must be one of {}", COLUMN_FORMATS.join(",")),
        );
    }
    let (given, field) = (text(column, "jsonPath"), format!("{path}.JSONPath"));
    if given.is_empty() {
        causes.required(field, "");
    } else {
        // Kubernetes also accepts a path that cannot be parsed. The column is then empty, and the kind is still served.
        simple_path(given, field, causes);
    }
}

fn selectable(version: &Value, schema: &Value, path: &str, causes: &mut Causes) {
    let mut known = HashSet::new();
    for (at, field) in items(&version["selectableFields"]).iter().enumerate() {
        let (given, path) = (text(field, "jsonPath"), format!("{path}[{at}].jsonPath"));
        if given.is_empty() {
            causes.required(path, "");
            continue;
        }
        let mut names = given.trim_start_matches('.').split('.');
        let found = names.try_fold(schema, |schema, name| schema["properties"].get(name));
        match found.map(|schema| text(schema, "type")) {
            None => causes.invalid(path, &given.into(), "is an invalid path: it is not in the schema"),
            Some(_) if given.starts_with(".metadata") => {
                causes.invalid(path, &given.into(), "must not point to fields in metadata")
            }
            Some("string" | "boolean" | "integer") if known.insert(given) => {}
            Some("string" | "boolean" | "integer") => causes.duplicate(path, &given.into()),
            Some(_) => {
                let why = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
                causes.invalid(path, &given.into(), why);
            }
        }
    }
    causes.too_many(path, known.len(), SELECTABLE_MAX);
}

fn conversion(conversion: &Value, causes: &mut Causes) {
    let webhook = &conversion["webhook"];
    match text(conversion, "strategy") {
        "Webhook" => {
            let client = &webhook["clientConfig"];
            if client.is_null() {
                causes.required("spec.conversion.webhookClientConfig", "required when strategy is set to Webhook");
            } else {
                webhooks::client(client, "spec.conversion.webhookClientConfig", causes);
            }
            let (reviews, path) = (&webhook["conversionReviewVersions"], "spec.conversion.conversionReviewVersions");
            if items(reviews).is_empty() {
                causes.required(path, "");
            } else {
                webhooks::versions(reviews, path, causes);
            }
        }
        _ => {
            causes.one_of("spec.conversion.strategy", &conversion["strategy"], &["None", "Webhook"]);
            let why = "should not be set when strategy is not set to Webhook";
            if !webhook["clientConfig"].is_null() {
                causes.forbidden("spec.conversion.webhookClientConfig", why);
            }
            if !items(&webhook["conversionReviewVersions"]).is_empty() {
                causes.forbidden("spec.conversion.conversionReviewVersions", why);
            }
        }
    }
}

/// Kinds in Kubernetes-owned groups need the community's approval.
fn approval(definition: &Object, group: &str, causes: &mut Causes) {
    let protected =
        ["k8s.io", "kubernetes.io"].iter().any(|root| group == *root || group.ends_with(&format!(".{root}")));
    if !protected {
        return;
    }
    let (field, see) =
        (format!("metadata.annotations[{APPROVED}]"), "see https://github.com/kubernetes/enhancements/pull/1111");
    match meta::annotation(definition, APPROVED).unwrap_or_default() {
        "" => causes.required(field, &format!("protected groups must have approval annotation {APPROVED:?}, {see}")),
        given if given.starts_with("unapproved") || given.contains("://") => {}
        given => {
            let why = format!(
                "protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting with \"unapproved\", {see}"
            );
            causes.invalid(field, &given.into(), &why);
        }
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (before, after) = (&old["spec"], &new["spec"]);
    let conditions = items(&old["status"]["conditions"]);
    if conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True") {
        causes.immutable("spec.scope", &before["scope"], &after["scope"]);
        causes.immutable("spec.names.kind", &before["names"]["kind"], &after["names"]["kind"]);
    }
    causes.immutable("spec.group", &before["group"], &after["group"]);
    causes.immutable("spec.names.plural", &before["names"]["plural"], &after["names"]["plural"]);
    let stored = &new["status"]["storedVersions"];
    for (at, version) in items(stored).iter().enumerate() {
        if !items(&after["versions"]).iter().any(|known| known["name"] == *version) {
            let name = version.as_str().unwrap_or_default();
            let why = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            causes.invalid(format!("status.storedVersions[{at}]"), version, &why);
        }
    }
}
