//! StorageClass: the provisioner and parameters for dynamically provisioned volumes.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;

use super::{KindDef, Rules};
use crate::fields::{absent, entries, items, text, text_or, words};
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, names};
use crate::{Object, default_class, meta};

pub static KIND: KindDef = KindDef {
    short_names: &["sc"],
    namespaced: false,
    example: "{provisioner: example.org/a}",
    rules: Rules {
        defaults,
        validate,
        validate_update,
        columns: &[
            NAME,
            Column::text("Provisioner", "StorageClass.provisioner"),
            Column::text("ReclaimPolicy", "StorageClass.reclaimPolicy"),
            Column::text("VolumeBindingMode", "StorageClass.volumeBindingMode"),
            Column::text("AllowVolumeExpansion", "StorageClass.allowVolumeExpansion"),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "StorageClass", "storageclasses")
};

/// The maximum number of parameters, and their maximum total size.
const PARAMETERS_MAX: usize = 512;
const PARAMETERS_LEN_MAX: usize = 256 << 10;

fn defaults(class: &mut Object) {
    let Some(class) = class.as_object_mut() else { return };
    absent(class, "reclaimPolicy", "Delete");
    absent(class, "volumeBindingMode", "Immediate");
}

fn validate(obj: &Object, causes: &mut Causes) {
    crate::volume_data::validate(obj, causes);
    match text(obj, "provisioner") {
        "" => causes.required("provisioner", ""),
        provisioner => {
            if let Err(why) = names::qualified_name(&provisioner.to_ascii_lowercase()) {
                causes.invalid("provisioner", &provisioner.into(), &why);
            }
        }
    }
    if !text(obj, "reclaimPolicy").is_empty() {
        causes.one_of("reclaimPolicy", &obj["reclaimPolicy"], &["Delete", "Retain"]);
    }
    causes.one_of_if_any("volumeBindingMode", &obj["volumeBindingMode"], &["Immediate", "WaitForFirstConsumer"]);
    let parameters = entries(&obj["parameters"]);
    if parameters.len() > PARAMETERS_MAX {
        return causes.too_long("parameters", PARAMETERS_MAX);
    }
    if parameters.contains_key("") {
        causes.invalid("parameters", &"".into(), "field can not be empty.");
    }
    let size = parameters.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum::<usize>();
    if size > PARAMETERS_LEN_MAX {
        causes.too_long("parameters", PARAMETERS_LEN_MAX);
    }
    // Kubernetes reports an empty term as a duplicate, too.
    let mut seen = HashSet::from([BTreeMap::new()]);
    for (at, term) in items(&obj["allowedTopologies"]).iter().enumerate() {
        let path = format!("allowedTopologies[{at}].matchLabelExpressions");
        topology(term, &path, causes);
        let labels: BTreeMap<&str, BTreeSet<String>> = items(&term["matchLabelExpressions"])
            .iter()
            .map(|label| (text(label, "key"), words(&label["values"]).into_iter().collect()))
            .collect();
        if !seen.insert(labels) {
            causes.duplicate(path, &"".into());
        }
    }
}

/// Validates an allowed topology: node labels, each with unique values.
fn topology(term: &Value, path: &str, causes: &mut Causes) {
    let mut keys = HashSet::new();
    for (at, expression) in items(&term["matchLabelExpressions"]).iter().enumerate() {
        let (path, values) = (format!("{path}[{at}]"), items(&expression["values"]));
        if values.is_empty() {
            causes.required(format!("{path}.values"), "");
        }
        let mut seen = HashSet::new();
        for (at, value) in values.iter().enumerate().filter(|(_, value)| !seen.insert(value.as_str())) {
            causes.duplicate(format!("{path}.values[{at}]"), value);
        }
        let key = text(expression, "key");
        if let Err(why) = names::label_key(key) {
            causes.invalid(format!("{path}.key"), &key.into(), &why);
        }
        if !keys.insert(key) {
            causes.duplicate(format!("{path}.key"), &key.into());
        }
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    for field in ["parameters", "provisioner", "reclaimPolicy"] {
        if old[field] != new[field] {
            causes.forbidden(field, &format!("updates to {field} are forbidden."));
        }
    }
    causes.immutable("volumeBindingMode", &old["volumeBindingMode"], &new["volumeBindingMode"]);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let default = default_class::STORAGE.is_marked(object);
    let name = if default { format!("{} (default)", meta::name(object)).into() } else { row.name() };
    vec![
        name,
        text_or(&object["provisioner"], "").into(),
        text_or(&object["reclaimPolicy"], "Delete").into(),
        text_or(&object["volumeBindingMode"], "Immediate").into(),
        (object["allowVolumeExpansion"] == Value::Bool(true)).into(),
        row.age(),
    ]
}
