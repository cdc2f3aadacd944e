//! The transformations that apply to all objects: namespace, names, labels, annotations, images and replicas.
//!
//! The affected fields follow Kustomize's tables.

use phalanx_api::Kinds;
use phalanx_api::kinds::parse_group_version;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::str_at;
use serde_json::{Map, Value};

use super::fields::{put, visit};
use super::file::{FieldSpec, Image, Kustomization, Replicas, Texts};
use super::item::Item;

/// Any group.
const ANY: &str = "*";
const NETWORK: &str = "networking.k8s.io";

/// Kinds whose names have a fixed meaning, and so get no prefix or suffix.
const FIXED_NAMES: [(&str, &str); 3] =
    [("apiextensions.k8s.io", "CustomResourceDefinition"), ("apiregistration.k8s.io", "APIService"), ("", "Namespace")];

/// The locations of template metadata: group, kind and path.
const TEMPLATES: [(&str, &str, &str); 8] = [
    ("", "ReplicationController", "spec/template/metadata"),
    (ANY, "Deployment", "spec/template/metadata"),
    (ANY, "ReplicaSet", "spec/template/metadata"),
    (ANY, "DaemonSet", "spec/template/metadata"),
    ("apps", "StatefulSet", "spec/template/metadata"),
    ("batch", "Job", "spec/template/metadata"),
    ("batch", "CronJob", "spec/jobTemplate/metadata"),
    ("batch", "CronJob", "spec/jobTemplate/spec/template/metadata"),
];

/// Selectors that are created if missing.
const SELECTORS: [(&str, &str, &str); 6] = [
    ("", "Service", "spec/selector"),
    ("", "ReplicationController", "spec/selector"),
    (ANY, "Deployment", "spec/selector/matchLabels"),
    (ANY, "ReplicaSet", "spec/selector/matchLabels"),
    (ANY, "DaemonSet", "spec/selector/matchLabels"),
    ("apps", "StatefulSet", "spec/selector/matchLabels"),
];

/// Selectors that get labels only if they already have some.
const OWN_SELECTORS: [(&str, &str, &str); 6] = [
    ("batch", "Job", "spec/selector/matchLabels"),
    ("batch", "CronJob", "spec/jobTemplate/spec/selector/matchLabels"),
    ("policy", "PodDisruptionBudget", "spec/selector/matchLabels"),
    (NETWORK, "NetworkPolicy", "spec/podSelector/matchLabels"),
    (NETWORK, "NetworkPolicy", "spec/ingress/from/podSelector/matchLabels"),
    (NETWORK, "NetworkPolicy", "spec/egress/to/podSelector/matchLabels"),
];

/// Likewise, below `spec/template/spec` of Deployments and StatefulSets.
const POD_SELECTORS: [&str; 5] = [
    "affinity/podAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels",
    "affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels",
    "affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels",
    "affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels",
    "topologySpreadConstraints/labelSelector/matchLabels",
];

/// The kinds that `replicas` applies to.
const COUNTED: [&str; 4] = ["Deployment", "ReplicaSet", "ReplicationController", "StatefulSet"];

/// Applies the namespace, then the name prefix and suffix.
pub fn name(items: &mut [Item], wanted: &Kustomization, kinds: &Kinds) {
    for item in items {
        if !wanted.namespace.is_empty() {
            let is_namespaced = item.is_namespaced(kinds);
            item.change(|object| put_into(object, &wanted.namespace, is_namespaced));
        }
        let has_name = !str_at(&item.object, "/metadata/name").is_empty();
        if has_name && !FIXED_NAMES.contains(&(item.group(), item.kind())) {
            // Apply them separately: other objects may refer to the intermediate name.
            for (before, behind) in [(wanted.name_prefix.as_str(), ""), ("", wanted.name_suffix.as_str())] {
                item.change(|object| {
                    let named = format!("{before}{}{behind}", str_at(object, "/metadata/name"));
                    object["metadata"]["name"] = named.into();
                });
            }
        }
    }
}

fn put_into(object: &mut Value, namespace: &str, is_namespaced: bool) {
    if is_namespaced && object["metadata"].is_object() {
        object["metadata"]["namespace"] = namespace.into();
    }
    let within: Texts = [("namespace".to_owned(), namespace.to_owned())].into_iter().collect();
    match str_at(object, "/kind") {
        "Namespace" if object["apiVersion"] == "v1" => object["metadata"]["name"] = namespace.into(),
        "APIService" => put(object, "spec/service", false, &within),
        "CustomResourceDefinition" => put(object, "spec/conversion/webhook/clientConfig/service", false, &within),
        // Other service accounts are updated when they move themselves.
        "RoleBinding" | "ClusterRoleBinding" => visit(object, "subjects", &mut |subjects| {
            for subject in subjects.as_array_mut().into_iter().flatten() {
                if subject["kind"] == "ServiceAccount" && subject["name"] == "default" {
                    subject["namespace"] = namespace.into();
                }
            }
        }),
        _ => {}
    }
}

fn is_of(item: &Item, group: &str, kind: &str) -> bool {
    item.kind() == kind && (group == ANY || item.group() == group)
}

/// Applies `labels` and `commonLabels`, then the annotations.
pub fn label(items: &mut [Item], wanted: &Kustomization) {
    for item in items {
        for labels in &wanted.labels {
            label_one(item, &labels.pairs, labels.include_selectors, labels.include_templates);
            for field in &labels.fields {
                if is_meant(item, field) {
                    put(&mut item.object, &field.path, field.create, &labels.pairs);
                }
            }
        }
        label_one(item, &wanted.common_labels, true, true);
        annotate(item, &wanted.common_annotations);
    }
}

fn is_meant(item: &Item, field: &FieldSpec) -> bool {
    let (group, version) = parse_group_version(str_at(&item.object, "/apiVersion"));
    let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
    fits(&field.group, group) && fits(&field.version, version) && fits(&field.kind, item.kind())
}

fn label_one(item: &mut Item, labels: &Texts, selectors: bool, templates: bool) {
    if labels.is_empty() {
        return;
    }
    let mut paths = vec![("metadata/labels".to_owned(), true)];
    if selectors || templates {
        let own = TEMPLATES.iter().filter(|(group, kind, _)| is_of(item, group, kind));
        paths.extend(own.map(|(_, _, path)| (format!("{path}/labels"), true)));
        if is_of(item, "apps", "StatefulSet") {
            paths.push(("spec/volumeClaimTemplates[]/metadata/labels".to_owned(), true));
        }
    }
    if selectors {
        for (all, create) in [(&SELECTORS, true), (&OWN_SELECTORS, false)] {
            let own = all.iter().filter(|(group, kind, _)| is_of(item, group, kind));
            paths.extend(own.map(|(_, _, path)| ((*path).to_owned(), create)));
        }
        if is_of(item, "apps", "Deployment") || is_of(item, "apps", "StatefulSet") {
            paths.extend(POD_SELECTORS.map(|path| (format!("spec/template/spec/{path}"), false)));
        }
    }
    for (path, create) in paths {
        put(&mut item.object, &path, create, labels);
    }
}

fn annotate(item: &mut Item, annotations: &Texts) {
    if annotations.is_empty() {
        return;
    }
    let own = TEMPLATES.iter().filter(|(group, kind, _)| is_of(item, group, kind));
    let paths: Vec<String> = own.map(|(_, _, path)| format!("{path}/annotations")).collect();
    for path in paths.iter().map(String::as_str).chain(["metadata/annotations"]) {
        put(&mut item.object, path, true, annotations);
    }
}

/// Applies `replicas`.
///
/// # Errors
/// There is no such workload.
pub fn count(items: &mut [Item], wanted: &[Replicas]) -> Result<(), CliError> {
    for Replicas { name, count } in wanted {
        let mut found = false;
        for item in items.iter_mut().filter(|item| COUNTED.contains(&item.kind())) {
            if item.ids().any(|id| id.name == *name) {
                found = true;
                if !item.object["spec"].is_object() {
                    item.object["spec"] = Value::Object(Map::new());
                }
                item.object["spec"]["replicas"] = (*count).into();
            }
        }
        if !found {
            return Err(CliError::new(format!("replicas: no {} is named \"{name}\"", COUNTED.join(" or "))));
        }
    }
    Ok(())
}

/// Applies `images` to all containers in the objects.
pub fn image(items: &mut [Item], wanted: &[Image]) {
    for item in items.iter_mut().filter(|item| item.kind() != "CustomResourceDefinition") {
        for image in wanted {
            images_in(&mut item.object, image);
        }
    }
}

fn images_in(value: &mut Value, wanted: &Image) {
    let change = &mut |image: &mut Value| {
        if let Some(changed) = image.as_str().and_then(|image| changed(image, wanted)) {
            *image = changed.into();
        }
    };
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| images_in(item, wanted)),
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut() {
                match name.as_str() {
                    "containers" | "initContainers" => visit(field, "image", change),
                    "volumes" => visit(field, "image/reference", change),
                    _ => images_in(field, wanted),
                }
            }
        }
        _ => {}
    }
}

/// Returns the replacement for an image, or `None` if it does not match.
fn changed(image: &str, wanted: &Image) -> Option<String> {
    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, digest),
        None => (image, ""),
    };
    // A colon before a slash introduces a port, not a tag.
    let (name, tag) = match rest.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (rest, ""),
    };
    if name != wanted.name {
        return None;
    }
    let name = if wanted.new_name.is_empty() { name } else { wanted.new_name.as_str() };
    let (tag, digest) = match (wanted.new_tag.as_str(), wanted.digest.as_str()) {
        ("", "") if !wanted.tag_suffix.is_empty() => (format!("{tag}{}", wanted.tag_suffix), ""),
        ("", "") => (tag.to_owned(), digest),
        // A new tag or digest replaces both.
        (tag, digest) => (tag.to_owned(), digest),
    };
    let tag = if tag.is_empty() { String::new() } else { format!(":{tag}") };
    let digest = if digest.is_empty() { String::new() } else { format!("@{digest}") };
    Some(format!("{name}{tag}{digest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_get_names_tags_and_digests() {
        let image = |name: &str, new_name: &str, new_tag: &str, digest: &str| Image {
            name: name.to_owned(),
            new_name: new_name.to_owned(),
            new_tag: new_tag.to_owned(),
            digest: digest.to_owned(),
            tag_suffix: String::new(),
        };
        for (before, wanted, after) in [
            ("nginx", image("nginx", "", "1.2", ""), Some("nginx:1.2")),
            ("nginx:1@sha256:ab", image("nginx", "my", "", ""), Some("my:1@sha256:ab")),
            ("nginx:1@sha256:ab", image("nginx", "", "2", ""), Some("nginx:2")),
            ("nginx:1", image("nginx", "", "", "sha256:cd"), Some("nginx@sha256:cd")),
            ("host:5000/a/nginx", image("host:5000/a/nginx", "", "3", ""), Some("host:5000/a/nginx:3")),
            ("host:5000/a/nginx", image("nginx", "", "3", ""), None),
            ("nginx-extra", image("nginx", "", "3", ""), None),
        ] {
            assert_eq!(changed(before, &wanted).as_deref(), after, "{before}");
        }
    }
}
