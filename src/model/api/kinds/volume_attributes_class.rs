//! VolumeAttributesClass: volume properties that can be changed while the volume is in use.

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{entries, text};
use crate::lifecycle::{VAC_PROTECTION, protect};
use crate::table::{AGE, Column, NAME};
use crate::validate::{Causes, qualified_name};

pub static KIND: KindDef = KindDef {
    short_names: &["vac"],
    namespaced: false,
    example: "{driverName: example.org, parameters: {a: b}}",
    rules: Rules {
        prepare_create: |class, _| protect(class, VAC_PROTECTION),
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            for field in ["driverName", "parameters"].into_iter().filter(|field| old[*field] != new[*field]) {
                causes.forbidden(field, &format!("updates to {field} are forbidden."));
            }
        },
        columns: &[NAME, Column::text("DriverName", "VolumeAttributesClass.driverName"), AGE],
        cells: |row| vec![row.name(), text(row.object, "driverName").into(), row.age()],
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "VolumeAttributesClass", "volumeattributesclasses")
};

/// The maximum number of parameters, and their maximum total size.
const PARAMETERS_MAX: usize = 512;
const PARAMETERS_LEN_MAX: usize = 256 << 10;

fn validate(class: &Object, causes: &mut Causes) {
    let driver = text(class, "driverName");
    if driver.is_empty() {
        causes.required("driverName", "");
    } else if let Err(why) = qualified_name(&driver.to_ascii_lowercase()) {
        causes.invalid("driverName", &driver.into(), &why);
    }
    let parameters = entries(&class["parameters"]);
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
    if parameters.is_empty() {
        causes.required("parameters", "must contain at least one key/value pair");
    }
}
