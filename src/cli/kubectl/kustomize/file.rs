//! The schema of a kustomization file. Unknown and unsupported fields are rejected by name.

use std::collections::BTreeMap;

use phalanx_api::yaml;
use phalanx_cli_base::CliError;
use serde::Deserialize;
use serde_json::{Map, Value};

/// Labels or annotations.
pub type Texts = BTreeMap<String, String>;

/// Fields of Kustomize that are not supported.
const UNSUPPORTED: [&str; 12] = [
    "buildMetadata",
    "configurations",
    "crds",
    "generators",
    "helmChartInflationGenerator",
    "helmCharts",
    "helmGlobals",
    "inventory",
    "openapi",
    "transformers",
    "validators",
    "vars",
];
const GROUP: &str = "kustomize.config.k8s.io/";

/// A `kustomization.yaml`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Kustomization {
    pub api_version: String,
    pub kind: String,
    pub resources: Vec<String>,
    /// Deprecated name of `resources`.
    pub bases: Vec<String>,
    pub components: Vec<String>,
    pub namespace: String,
    pub name_prefix: String,
    pub name_suffix: String,
    pub labels: Vec<Labels>,
    pub common_labels: Texts,
    pub common_annotations: Texts,
    pub images: Vec<Image>,
    /// Deprecated name of `images`.
    pub image_tags: Vec<Image>,
    pub replicas: Vec<Replicas>,
    pub config_map_generator: Vec<Generator>,
    pub secret_generator: Vec<Generator>,
    pub generator_options: Options,
    pub patches: Vec<Patch>,
    /// File names or inline patches.
    pub patches_strategic_merge: Vec<String>,
    #[serde(rename = "patchesJson6902")]
    pub patches_json: Vec<Patch>,
    pub replacements: Vec<Replacement>,
    pub sort_options: SortOptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Labels {
    pub pairs: Texts,
    pub include_selectors: bool,
    pub include_templates: bool,
    pub fields: Vec<FieldSpec>,
}

/// An additional field to transform.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct FieldSpec {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub path: String,
    pub create: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Image {
    pub name: String,
    pub new_name: String,
    pub new_tag: String,
    pub tag_suffix: String,
    pub digest: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Replicas {
    pub name: String,
    pub count: u32,
}

/// Generates a ConfigMap or a Secret.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Generator {
    pub name: String,
    pub namespace: String,
    /// `create` (the default), `merge` or `replace`.
    pub behavior: String,
    pub literals: Vec<String>,
    pub files: Vec<String>,
    pub envs: Vec<String>,
    /// Deprecated form of `envs`.
    pub env: String,
    /// The type of a Secret.
    #[serde(rename = "type")]
    pub secret_type: String,
    pub options: Options,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Options {
    pub labels: Texts,
    pub annotations: Texts,
    pub disable_name_suffix_hash: bool,
    pub immutable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Patch {
    pub path: String,
    pub patch: String,
    pub target: Option<Selector>,
    pub options: BTreeMap<String, bool>,
}

/// Selects objects. An empty field matches all. Strings are regular expressions that must match the whole value.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Selector {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub name: String,
    pub namespace: String,
    pub label_selector: String,
    pub annotation_selector: String,
}

/// Copies a value from one object to others.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Replacement {
    /// A file of replacements, used instead of the other fields.
    pub path: String,
    pub source: Option<Source>,
    pub targets: Vec<Target>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Source {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub name: String,
    pub namespace: String,
    pub field_path: String,
    pub options: FieldOptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Target {
    pub select: Selector,
    pub reject: Vec<Selector>,
    pub field_paths: Vec<String>,
    pub options: FieldOptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct FieldOptions {
    /// Splits a string into parts, of which `index` selects one.
    pub delimiter: String,
    pub index: i64,
    /// Creates the field if it is missing.
    pub create: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SortOptions {
    /// `legacy` (the default) or `fifo`.
    pub order: String,
    pub legacy_sort_options: Option<LegacySort>,
}

/// Kinds that come first and last.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct LegacySort {
    pub order_first: Vec<String>,
    pub order_last: Vec<String>,
}

impl Kustomization {
    /// Parses a kustomization. `shown` names the file in errors.
    ///
    /// # Errors
    /// The file is invalid or empty, or uses an unsupported feature.
    pub fn parse(text: &str, shown: &str) -> Result<Self, CliError> {
        let failed = |what: String| CliError::new(format!("{shown}: {what}"));
        let documents = yaml::documents(text).map_err(|error| failed(error.to_string()))?;
        let mut fields = match <[_; 1]>::try_from(documents) {
            Ok([(Value::Object(fields), _)]) if !fields.is_empty() => without_nulls(fields),
            Ok(_) => return Err(failed("a kustomization must be a map with fields such as resources".to_owned())),
            Err(documents) if documents.is_empty() => return Err(failed("the file is empty".to_owned())),
            Err(_) => return Err(failed("a kustomization must be a single document".to_owned())),
        };
        // `metadata` does not affect the output.
        fields.remove("metadata");
        if let Some(name) = UNSUPPORTED.iter().find(|name| fields.contains_key(**name)) {
            return Err(failed(format!(
                "`{name}` is not supported; use `kustomize build | phalanx apply -f -` instead"
            )));
        }
        for (name, value) in &fields {
            let alone: Map<_, _> = [(name.clone(), value.clone())].into_iter().collect();
            // One by one, so that a message can name the field.
            if let Err(error) = phalanx_yaml::of_value::<Self>(Value::Object(alone)) {
                let error = error.to_string();
                return Err(failed(match error.strip_prefix("unknown field ") {
                    // Omit serde's long list of expected fields.
                    Some(rest) => {
                        let field = rest.split(", ").next().unwrap_or(rest);
                        let within =
                            if field.trim_matches('`') == name { String::new() } else { format!(" in {name}") };
                        format!("unknown field {field}{within}")
                    }
                    None => format!("{name}: {error}"),
                }));
            }
        }
        let read: Self = phalanx_yaml::of_value(Value::Object(fields)).map_err(|error| failed(error.to_string()))?;
        if !["", "Kustomization", "Component"].contains(&&*read.kind) {
            return Err(failed(format!("kind must be Kustomization or Component, not {}", read.kind)));
        }
        if !read.api_version.is_empty() && !read.api_version.starts_with(GROUP) {
            return Err(failed(format!("apiVersion must be {GROUP}v1beta1, not {}", read.api_version)));
        }
        Ok(read)
    }

    pub fn is_component(&self) -> bool {
        self.kind == "Component"
    }
}

/// Removes the fields whose value is null.
pub fn without_nulls(fields: Map<String, Value>) -> Map<String, Value> {
    fn clean(value: Value) -> Value {
        match value {
            Value::Object(fields) => Value::Object(without_nulls(fields)),
            Value::Array(items) => Value::Array(items.into_iter().map(clean).collect()),
            other => other,
        }
    }
    fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name, clean(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_are_reported() {
        for (text, says) in [
            ("resorces: [a]\n", "k: unknown field `resorces`"),
            ("images: [{name: a, newtag: b}]\n", "k: unknown field `newtag` in images"),
            ("vars: []\n", "k: `vars` is not supported; use `kustomize build | phalanx apply -f -` instead"),
            ("images: [{name: a, newTag: 1.10}]\n", "k: images: invalid type: floating point `1.1`, expected a string"),
            ("", "k: the file is empty"),
            ("- a\n", "k: a kustomization must be a map with fields such as resources"),
            ("kind: Deployment\n", "k: kind must be Kustomization or Component, not Deployment"),
        ] {
            assert_eq!(Kustomization::parse(text, "k").expect_err(text).to_string(), says);
        }
    }

    #[test]
    fn a_key_without_a_value_is_treated_as_empty() {
        let read = Kustomization::parse("resources:\nnamePrefix: a-\npatchesJson6902:\n", "k").expect("read");
        assert_eq!((read.resources.len(), &*read.name_prefix), (0, "a-"));
    }
}
