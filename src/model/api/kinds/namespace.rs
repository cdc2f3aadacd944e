//! Namespace: the scope of most other objects.

use serde_json::Value;

use super::{KindDef, Part, Rules, SubDef};
use crate::fields::{absent, items, replace};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME};
use crate::validate::{self, Causes};
use crate::{Object, meta};

pub static KIND: KindDef = KindDef {
    short_names: &["ns"],
    namespaced: false,
    verbs: VERBS,
    subresources: &[SubDef::new("finalize", "Namespace", &["update"])],
    selectable_fields: &["status.phase"],
    has_status: true,
    rules: Rules {
        name: validate::dns_label,
        defaults,
        prepare_create: |namespace, _| {
            let mut names = items(&namespace["spec"]["finalizers"]).to_vec();
            if !names.iter().any(|name| name == "kubernetes") {
                names.push("kubernetes".into());
            }
            child_mut(namespace, "spec").insert("finalizers".to_owned(), names.into());
        },
        validate_create: |namespace, causes| {
            for name in items(&namespace["spec"]["finalizers"]) {
                validate::meta::finalizer_name(name.as_str().unwrap_or_default(), "spec.finalizers", causes);
            }
        },
        // Finalizers of a namespace change through `finalize` only.
        prepare_update: |old, new| replace(new, "spec", old.get("spec").cloned().unwrap_or_default()),
        validate_status: |_, new, causes| {
            let (phase, terminating) = (&new["status"]["phase"], meta::is_terminating(new));
            let why = match (terminating, phase.as_str()) {
                (false, Some("Active")) | (true, Some("Terminating")) => return,
                (false, _) => "may only be 'Active' if `deletionTimestamp` is empty",
                (true, _) => "may only be 'Terminating' if `deletionTimestamp` is not empty",
            };
            causes.invalid("status.Phase", phase, why);
        },
        parts: &[Part { subresource: "finalize", write: finalize, validate: finalizers }],
        columns: &[NAME, Column::text("Status", "The status of the namespace").of_status(), AGE],
        cells: |row| vec![row.name(), row.object["status"]["phase"].clone(), row.age()],
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Namespace", "namespaces")
};

/// All but `deletecollection`.
const VERBS: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];

fn defaults(namespace: &mut Object) {
    let name = meta::name(namespace).to_owned();
    if !name.is_empty() {
        child_mut(&mut namespace["metadata"], "labels").insert("kubernetes.io/metadata.name".to_owned(), name.into());
    }
    child_mut(namespace, "spec");
    absent(child_mut(namespace, "status"), "phase", "Active");
}

fn finalizers(_: &Object, namespace: &Object, causes: &mut Causes) {
    for (at, name) in items(&namespace["spec"]["finalizers"]).iter().enumerate() {
        let field = format!("spec.finalizers[{at}]");
        validate::meta::finalizer_name(name.as_str().unwrap_or_default(), field, causes);
    }
}

fn finalize(namespace: &mut Object, mut wanted: Object) {
    let spec = child_mut(namespace, "spec");
    match wanted["spec"]["finalizers"].take() {
        Value::Array(list) if !list.is_empty() => spec.insert("finalizers".to_owned(), Value::Array(list)),
        _ => spec.remove("finalizers"),
    };
}
