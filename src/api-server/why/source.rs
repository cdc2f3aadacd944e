//! Finds where a field of an object is written down. A command that changes such a field is undone by the next apply,
//! or makes it fail with a conflict, so advice names the source instead.
//!
//! Pure.

use std::fmt;

use phalanx_api::meta;
use serde_json::{Map, Value};

use crate::text::{list_at, str_at};

const HELM_RELEASE: &str = "meta.helm.sh/release-name";
/// The field managers that apply files without server-side apply, apart from kubectl and Phalanx.
const CLIENT_SIDE_APPLIERS: [&str; 2] = ["helm", "argocd-controller"];

/// Where a change lasts. It displays as the object of "change it in".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The name of a release.
    Helm(String),
    Compose,
    /// A file for kubectl or `phalanx apply`.
    Manifest,
    /// The name of any other field manager that applies.
    Applier(String),
    /// The object of an operator, as `kind/name`.
    Controller(String),
}

impl Source {
    /// Returns `None` if a command can change the field for good. An item of a list has its index in `path`.
    pub fn of(object: &Value, path: &[&str]) -> Option<Self> {
        // A CronJob does not change its Jobs once they exist.
        if let Some(owner) = meta::controller(object).filter(|owner| owner["kind"] != "CronJob") {
            let kind = str_at(owner, "/kind").to_lowercase();
            return Some(Self::Controller(format!("{kind}/{}", str_at(owner, "/name"))));
        }

        let applier = applier_of(object, path);
        // A Compose file stands for the whole spec, and leaves only further annotations alone.
        if meta::label(object, meta::COMPOSE_PROJECT).is_some() {
            return (applier.is_some() || !path.contains(&"annotations")).then_some(Self::Compose);
        }

        let applier = applier?;
        let manager = str_at(applier, "/manager");
        Some(match meta::annotation(object, HELM_RELEASE) {
            Some(release) if manager.starts_with("helm") || is_helm(applier, object) => Self::Helm(release.to_owned()),
            _ if manager.starts_with("kubectl") || manager.starts_with("phalanx") => Self::Manifest,
            _ => Self::Applier(manager.to_owned()),
        })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Helm(release) => write!(formatter, "the chart or values of the Helm release {release}"),
            Self::Compose => formatter.write_str("the Compose file"),
            Self::Manifest => formatter.write_str("its manifest"),
            Self::Applier(manager) => write!(formatter, "the source that {manager} applies"),
            Self::Controller(owner) => write!(formatter, "its owner {owner}"),
        }
    }
}

/// Advice to give a field a value: in its source if it has one, and otherwise with the `phalanx` command.
pub(crate) fn advice(object: &Value, path: &[&str], change: &str, command: &str) -> String {
    // A Compose file cannot resume a rollout, and does not show what a command has set.
    match Source::of(object, path).filter(|source| *source != Source::Compose || applier_of(object, path).is_some()) {
        Some(source) => format!("{change} in {source}"),
        None => format!("`phalanx {command}`"),
    }
}

/// The entry of `managedFields` that applies a field.
fn applier_of<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Value> {
    let mut entries = list_at(object, "/metadata/managedFields").iter();
    entries.find(|entry| (is_applier(entry) || is_helm(entry, object)) && owns(&entry["fieldsV1"], object, path))
}

fn is_applier(entry: &Value) -> bool {
    let manager = str_at(entry, "/manager");
    entry["operation"] == "Apply" || manager.ends_with("client-side-apply") || CLIENT_SIDE_APPLIERS.contains(&manager)
}

/// Helm's field manager has the name of the program that runs it, such as Flux or Terraform, but always sets this
/// annotation. A command that sets it for an adoption has the name of kubectl.
fn is_helm(entry: &Value, object: &Value) -> bool {
    let is_command = ["kubectl", "phalanx"].iter().any(|name| str_at(entry, "/manager").starts_with(name));
    !is_command && owns(&entry["fieldsV1"], object, &["metadata", "annotations", HELM_RELEASE])
}

/// Whether the field set `fields`, which describes `value`, includes a path.
fn owns(fields: &Value, value: &Value, path: &[&str]) -> bool {
    let Some(fields) = fields.as_object() else { return false };
    let [first, rest @ ..] = path else { return true };
    let Some(items) = value.as_array() else {
        return fields.get(&format!("f:{first}")).is_some_and(|inner| owns(inner, &value[*first], rest));
    };

    let Some(item) = first.parse::<usize>().ok().and_then(|index| items.get(index)) else { return false };
    let is_item = |key: &str| {
        let key = key.strip_prefix("k:").and_then(|json| serde_json::from_str::<Map<String, Value>>(json).ok());
        key.is_some_and(|key| key.iter().all(|(name, wanted)| item[name] == *wanted))
    };
    // A list without keys is owned as a whole.
    fields.is_empty() || fields.iter().any(|(key, inner)| is_item(key) && owns(inner, item, rest))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_undoes_what_a_command_did_to_a_compose_service() {
        let entry = json!({"manager": "phalanx", "operation": "Apply", "fieldsV1": {"f:spec": {"f:replicas": {}}}});
        let object = json!({"metadata": {"labels": {meta::COMPOSE_PROJECT: "shop"}, "managedFields": [entry]}});

        assert_eq!(advice(&object, &["spec", "paused"], "change it", "resume"), "`phalanx resume`");
        assert_eq!(advice(&object, &["spec", "replicas"], "change it", "scale"), "change it in the Compose file");
    }

    #[test]
    fn only_the_fields_that_an_applier_owns_have_a_source() {
        let service = |manager: &str, operation: &str| {
            let fields = json!({"f:spec": {"f:ports": {r#"k:{"port":80,"protocol":"TCP"}"#: {"f:targetPort": {}}}}});
            let entry = json!({"manager": manager, "operation": operation, "fieldsV1": fields});
            json!({
                "metadata": {"annotations": {HELM_RELEASE: "shop"}, "managedFields": [entry]},
                "spec": {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 80, "protocol": "TCP"}]},
            })
        };

        for (manager, operation, expected) in [
            ("helm", "Apply", Some(Source::Helm("shop".to_owned()))),
            ("helm", "Update", Some(Source::Helm("shop".to_owned()))),
            ("kubectl-client-side-apply", "Update", Some(Source::Manifest)),
            ("flux", "Apply", Some(Source::Applier("flux".to_owned()))),
            ("kubectl-patch", "Update", None),
        ] {
            let service = service(manager, operation);
            assert_eq!(Source::of(&service, &["spec", "ports", "1", "targetPort"]), expected, "{manager}");
            assert_eq!(Source::of(&service, &["spec", "ports", "0", "targetPort"]), None);
            assert_eq!(Source::of(&service, &["metadata", "annotations", "new"]), None);
        }
    }

    #[test]
    fn helm_is_recognized_in_any_program_that_runs_it() {
        let source = |manager: &str| {
            let annotations = json!({"f:annotations": {format!("f:{HELM_RELEASE}"): {}}});
            let fields = json!({"f:metadata": annotations, "f:spec": {"f:replicas": {}}});
            let entry = json!({"manager": manager, "operation": "Update", "fieldsV1": fields});
            let object = json!({"metadata": {"annotations": {HELM_RELEASE: "shop"}, "managedFields": [entry]}});
            Source::of(&object, &["spec", "replicas"])
        };

        for manager in ["helm-controller", "helm3", "terraform-provider-helm_v3"] {
            assert_eq!(source(manager), Some(Source::Helm("shop".to_owned())), "{manager}");
        }
        assert_eq!(source("kubectl-edit"), None);
    }
}
