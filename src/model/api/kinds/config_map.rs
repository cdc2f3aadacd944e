//! ConfigMap: configuration that pods read.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::table::{AGE, Column, NAME, count};
use crate::validate::{Causes, data};

pub static KIND: KindDef = KindDef {
    short_names: &["cm"],
    example: "{data: {a: b}}",
    rules: Rules {
        validate,
        validate_update: |old, new, causes| data::immutable(old, new, &["data", "binaryData"], causes),
        columns: &[NAME, Column::text("Data", "ConfigMap.data"), AGE],
        cells: |row| {
            let count = count(&row.object["data"]) + count(&row.object["binaryData"]);
            vec![row.name(), count.into(), row.age()]
        },
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "ConfigMap", "configmaps")
};

fn validate(obj: &Object, causes: &mut Causes) {
    let size = data::texts(obj, "data", causes) + data::bytes(obj, "binaryData", causes);
    for key in obj["data"].as_object().into_iter().flatten().map(|(key, _)| key) {
        if obj["binaryData"].get(key).is_some() {
            causes.invalid(
                format!("data[{key}]"),
                &Value::from(key.as_str()),
                "duplicate of key present in binaryData",
            );
        }
    }
    if size > data::LEN_MAX {
        causes.too_long("data", data::LEN_MAX);
    }
}
