//! PriorityClass: a named pod priority. [`crate::priority`] applies it to pods.

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, text_or};
use crate::meta;
use crate::priority::{SYSTEM_CLASSES, SYSTEM_PREFIX, USER_VALUE_MAX};
use crate::table::{AGE, Column, NAME, number};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    short_names: &["pc"],
    namespaced: false,
    example: "{value: 5}",
    rules: Rules {
        defaults: |class| {
            let Some(class) = class.as_object_mut() else { return };
            absent(class, "value", 0);
            absent(class, "preemptionPolicy", "PreemptLowerPriority");
        },
        // As in Kubernetes, no update changes the generation.
        prepare_create: |class, _| drop(meta::metadata_mut(class).insert("generation".to_owned(), 1.into())),
        validate,
        validate_update,
        columns: &[
            NAME,
            Column::of("integer", "Value", "PriorityClass.value"),
            Column::of("boolean", "Global-Default", "PriorityClass.globalDefault"),
            AGE,
            Column::text("PreemptionPolicy", "PriorityClass.preemptionPolicy"),
        ],
        cells: |row| {
            let class = row.object;
            let default = class["globalDefault"] == true;
            let policy = text_or(&class["preemptionPolicy"], "");
            vec![row.name(), number(&class["value"]).into(), default.into(), row.age(), policy.into()]
        },
        ..Rules::NONE
    },
    ..KindDef::new("scheduling.k8s.io", "v1", "PriorityClass", "priorityclasses")
};

fn validate(class: &Object, causes: &mut Causes) {
    let (name, value) = (meta::name(class), number(&class["value"]));
    if name.starts_with(SYSTEM_PREFIX) {
        if let Err(why) = known_to_the_system(name, value, class["globalDefault"] == true) {
            let why =
                format!("priority class names with 'system-' prefix are reserved for system use only. error: {why}");
            causes.forbidden("metadata.name", &why);
        }
    } else if value > USER_VALUE_MAX {
        let why = format!("maximum allowed value of a user defined priority is {USER_VALUE_MAX}");
        causes.forbidden("value", &why);
    }
    let policies = ["Never", "PreemptLowerPriority"];
    causes.one_of("preemptionPolicy", &class["preemptionPolicy"], &policies);
}

fn known_to_the_system(name: &str, value: i64, default: bool) -> Result<(), String> {
    let Some((_, wanted, _)) = SYSTEM_CLASSES.iter().find(|(known, _, _)| *known == name) else {
        return Err(format!("{name} is not a known system priority class"));
    };
    if value != *wanted {
        return Err(format!("value of {name} PriorityClass must be {wanted}"));
    }
    if default { Err(format!("globalDefault of {name} PriorityClass must be false")) } else { Ok(()) }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    if old["value"] != new["value"] {
        causes.forbidden("value", "may not be changed in an update.");
    }
    causes.immutable("preemptionPolicy", &old["preemptionPolicy"], &new["preemptionPolicy"]);
}
