//! Builds the kinds that a CustomResourceDefinition adds, one for each served version.

use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use serde_json::{Value, json};

use super::columns::PrinterColumn;
use super::schema::strings;
use super::{Custom, Scale, Source, object_meta};
use crate::fields::{items, text};
use crate::kinds::{CUSTOM_RULES, STATUS_VERBS, words};
use crate::webhook::conversion::Conversion;
use crate::{Kind, Object, Subresource, meta};

/// The parts of a definition that determine its kinds. The kinds change only if this does.
#[derive(Clone, Debug, PartialEq)]
pub struct Served(Value);

pub fn served_of(definition: &Object) -> Served {
    let status = &definition["status"];
    let names = [&definition["metadata"]["uid"], &definition["metadata"]["generation"], &status["acceptedNames"]];
    Served(json!([names, is_established(definition), meta::is_terminating(definition)]))
}

/// Whether the definition is established.
fn is_established(definition: &Object) -> bool {
    let conditions = items(&definition["status"]["conditions"]);
    conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True")
}

/// The kinds that a definition adds. Empty until its names are accepted. `source` is the definition's JSON.
pub fn kinds_of(definition: &Object, source: &Source) -> Vec<Arc<Kind>> {
    if !is_established(definition) {
        return Vec::new();
    }
    let served = |version: &&Value| version["served"] == Value::Bool(true);
    let versions = items(&definition["spec"]["versions"]).iter().filter(served);
    versions.map(|version| Arc::new(kind_of(definition, version, source))).collect()
}

/// The kind in its storage version, whether served or not. `None` if the definition is not established.
pub fn stored_kind_of(definition: &Object) -> Option<Kind> {
    let version =
        items(&definition["spec"]["versions"]).iter().find(|version| version["storage"] == Value::Bool(true))?;
    let source: Source = Arc::new(serde_json::to_vec(definition).ok()?);
    is_established(definition).then(|| kind_of(definition, version, &source))
}

fn kind_of(definition: &Object, version: &Value, source: &Source) -> Kind {
    let (spec, names) = (&definition["spec"], &definition["status"]["acceptedNames"]);
    let (group, name, kind) = (text(spec, "group"), text(version, "name"), text(names, "kind"));
    let subresources = &version["subresources"];
    let has_status = subresources["status"].is_object();
    let scale = scale_of(&subresources["scale"]);
    let sub = |name: &str, (group, version, kind): (&str, &str, &str)| Subresource {
        name: name.to_owned(),
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
        verbs: words(STATUS_VERBS),
    };
    let status = has_status.then(|| sub("status", (group, name, kind)));
    let scaled = scale.is_some().then(|| sub("scale", ("autoscaling", "v1", "Scale")));
    let stored = items(&spec["versions"]).iter().find(|version| version["storage"] == Value::Bool(true));
    let mut served = Kind {
        singular: text(names, "singular").to_owned(),
        short_names: strings(&names["shortNames"]),
        categories: strings(&names["categories"]),
        namespaced: spec["scope"] == "Namespaced",
        subresources: scaled.into_iter().chain(status).collect(),
        selectable_fields: items(&version["selectableFields"])
            .iter()
            .map(|field| text(field, "jsonPath").trim_start_matches('.').to_owned())
            .collect(),
        has_status,
        has_generation: true,
        rules: &CUSTOM_RULES,
        custom: Some(Arc::new(Custom {
            source: Arc::clone(source),
            version: name.to_owned(),
            storage_version: stored.map_or(name, |stored| text(stored, "name")).to_owned(),
            list_kind: text(names, "listKind").to_owned(),
            columns: PrinterColumn::all(&version["additionalPrinterColumns"]),
            scale,
            deprecation: deprecation(spec, version, kind),
            conversion: Conversion::of(definition),
            schema: OnceLock::new(),
        })),
        ..Kind::new(group, name, kind, text(names, "plural"), object_meta())
    };
    if meta::is_terminating(definition) {
        // The definition is terminating, so no new objects are accepted.
        served.verbs.retain(|verb| verb != "create");
    }
    served
}

/// The warning for a deprecated version: the author's own, or one that names the version to use instead.
fn deprecation(spec: &Value, version: &Value, kind: &str) -> Option<String> {
    if version["deprecated"] != Value::Bool(true) {
        return None;
    }
    if let Some(warning) = version["deprecationWarning"].as_str() {
        return Some(warning.to_owned());
    }
    let (group, own) = (text(spec, "group"), text(version, "name"));
    let stays = |other: &&Value| other["served"] == Value::Bool(true) && other["deprecated"] != Value::Bool(true);
    let others = items(&spec["versions"]).iter().filter(stays).map(|other| text(other, "name"));
    let newest = others.filter(|other| api_order(other, own).is_lt()).min_by(|a, b| api_order(a, b));
    let instead = newest.map(|newest| format!("; use {group}/{newest} {kind}")).unwrap_or_default();
    Some(format!("{group}/{own} {kind} is deprecated{instead}"))
}

fn scale_of(scale: &Value) -> Option<Scale> {
    let path = |name: &str| -> Vec<String> { text(scale, name).split('.').skip(1).map(str::to_owned).collect() };
    scale.is_object().then(|| Scale {
        spec_replicas: path("specReplicasPath"),
        status_replicas: path("statusReplicasPath"),
        selector: Some(path("labelSelectorPath")).filter(|path| !path.is_empty()),
    })
}

/// Orders API versions by preference: stable before beta before alpha, newer before older, then all others by name.
pub fn api_order(a: &str, b: &str) -> Ordering {
    /// Stability (higher is better), major, minor.
    fn rank(version: &str) -> Option<(u8, u32, u32)> {
        let rest = version.strip_prefix('v')?;
        let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let major = rest[..end].parse().ok()?;
        let stage = &rest[end..];
        let minor = |word: &str| stage.strip_prefix(word)?.parse().ok();
        match stage {
            "" => Some((2, major, 0)),
            _ => minor("beta").map(|minor| (1, major, minor)).or_else(|| minor("alpha").map(|minor| (0, major, minor))),
        }
    }
    match (rank(a), rank(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}
