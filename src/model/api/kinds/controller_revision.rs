//! ControllerRevision: a revision of a StatefulSet or DaemonSet that it can roll back to.

use serde_json::Value;

use super::{Access, KindDef, Rules, in_group, parse_group_version};
use crate::Object;
use crate::fields::{absent, text};
use crate::meta;
use crate::table::{AGE, Column, NAME, NONE, Row, number};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    access: Access::Read,
    example: "{data: {a: b}, revision: 1}",
    rules: Rules {
        defaults: |revision| {
            if let Some(revision) = revision.as_object_mut() {
                absent(revision, "revision", 0);
            }
        },
        validate: |revision, causes| causes.not_negative("revision", &revision["revision"]),
        validate_create: |revision, causes| match &revision["data"] {
            Value::Null => causes.required("data", "data is mandatory"),
            Value::Object(_) => {}
            _ => causes.required("data", "data must be a valid JSON object"),
        },
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("data", &old["data"], &new["data"]);
        },
        columns: &[
            NAME,
            Column::text("Controller", "Controller of the object"),
            Column::text("Revision", "ControllerRevision.revision"),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("apps", "v1", "ControllerRevision", "controllerrevisions")
};

fn cells(row: &Row<'_>) -> Vec<Value> {
    let controller = meta::controller(row.object).map_or(NONE.to_owned(), |owner| {
        let (group, _) = parse_group_version(text(owner, "apiVersion"));
        format!("{}/{}", in_group(&text(owner, "kind").to_ascii_lowercase(), group), text(owner, "name"))
    });
    vec![row.name(), controller.into(), number(&row.object["revision"]).into(), row.age()]
}
