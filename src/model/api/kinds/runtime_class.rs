//! RuntimeClass: selects the runtime for a pod. [`crate::runtime_class`] applies it to pods.

use std::collections::HashSet;

use serde_json::json;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::text;
use crate::table::{AGE, Column, NAME};
use crate::validate::{Causes, meta, names, resources};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    example: "{handler: x}",
    rules: Rules {
        validate,
        validate_update,
        columns: &[NAME, Column::text("Handler", "RuntimeClass.handler"), AGE],
        cells: |row| vec![row.name(), text(row.object, "handler").into(), row.age()],
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("node.k8s.io", "v1", "RuntimeClass", "runtimeclasses")
};

fn validate(obj: &Object, causes: &mut Causes) {
    let handler = text(obj, "handler");
    if let Err(why) = names::dns_label(handler) {
        causes.invalid("handler", &handler.into(), &why);
    }
    let overhead = json!({"limits": obj["overhead"]["podFixed"]});
    resources::requirements(&overhead, resources::Of::Container, &HashSet::new(), &"overhead", causes);
    let scheduling = &obj["scheduling"];
    meta::labels(&scheduling["nodeSelector"], &"scheduling.nodeSelector", causes);
    meta::tolerations(&scheduling["tolerations"], &"scheduling.tolerations", causes);
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    causes.immutable("handler", &old["handler"], &new["handler"]);
}
