//! CSIDriver: a CSI driver's capabilities and requirements.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, items, text};
use crate::meta::{child_mut, generation, metadata_mut};
use crate::table::{AGE, Column, NAME, NONE, Row, UNSET};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    namespaced: false,
    rules: Rules {
        defaults,
        // The generation starts at zero, unlike that of other kinds.
        prepare_update: |old, new| {
            defaults(new);
            if old["spec"] != new["spec"] {
                metadata_mut(new).insert("generation".to_owned(), (generation(old) + 1).into());
            }
        },
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            // Kubernetes misspells the first path.
            for (field, path) in
                [("attachRequired", "spec.attachedRequired"), ("volumeLifecycleModes", "spec.volumeLifecycleModes")]
            {
                causes.immutable(path, &old["spec"][field], &new["spec"][field]);
            }
        },
        columns: &[
            NAME,
            Column::of("boolean", "AttachRequired", "CSIDriverSpec.attachRequired"),
            Column::of("boolean", "PodInfoOnMount", "CSIDriverSpec.podInfoOnMount"),
            Column::of("boolean", "StorageCapacity", "CSIDriverSpec.storageCapacity"),
            Column::text("TokenRequests", "CSIDriverSpec.tokenRequests"),
            Column::of("boolean", "RequiresRepublish", "CSIDriverSpec.requiresRepublish"),
            Column::text("Modes", "CSIDriverSpec.volumeLifecycleModes"),
            AGE,
        ],
        cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "CSIDriver", "csidrivers")
};

const UPDATE_PERIOD_SECONDS_MIN: i64 = 10;
const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

fn defaults(driver: &mut Object) {
    let spec = child_mut(driver, "spec");
    absent(spec, "attachRequired", true);
    for field in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
        absent(spec, field, false);
    }
    absent(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    absent(spec, "volumeLifecycleModes", json!(["Persistent"]));
}

fn validate(driver: &Object, causes: &mut Causes) {
    let spec = &driver["spec"];
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    causes.one_of_if_any("spec.fsGroupPolicy", &spec["fsGroupPolicy"], &policies);
    for mode in items(&spec["volumeLifecycleModes"]) {
        causes.one_of_if_any("spec.volumeLifecycleModes", mode, &["Persistent", "Ephemeral"]);
    }
    let period = &spec["nodeAllocatableUpdatePeriodSeconds"];
    if period.as_i64().is_some_and(|seconds| seconds < UPDATE_PERIOD_SECONDS_MIN) {
        let why = format!("must be greater than or equal to {UPDATE_PERIOD_SECONDS_MIN} seconds");
        causes.invalid("spec.nodeAllocatableUpdatePeriodSeconds", period, &why);
    }
    let mut seen = HashSet::new();
    for (at, request) in items(&spec["tokenRequests"]).iter().enumerate() {
        let (path, audience) = (format!("spec.tokenRequests[{at}]"), text(request, "audience"));
        if !seen.insert(audience) {
            causes.duplicate(format!("{path}.audience"), &audience.into());
            continue;
        }
        let (seconds, path) = (&request["expirationSeconds"], format!("{path}.expirationSeconds"));
        match seconds.as_i64() {
            Some(..TOKEN_SECONDS_MIN) => {
                causes.invalid(path, seconds, "may not specify a duration less than 10 minutes");
            }
            Some(long) if long > TOKEN_SECONDS_MAX => {
                causes.invalid(path, seconds, "may not specify a duration larger than 2^32 seconds");
            }
            _ => {}
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let spec = &row.object["spec"];
    let is = |field: &str| Value::from(spec[field] == true);
    let joined = |words: Vec<&str>, none: &str| if words.is_empty() { none.to_owned() } else { words.join(",") };
    let audiences = items(&spec["tokenRequests"]).iter().map(|request| text(request, "audience")).collect();
    let modes = items(&spec["volumeLifecycleModes"]).iter().filter_map(Value::as_str).collect();
    vec![
        row.name(),
        is("attachRequired"),
        is("podInfoOnMount"),
        is("storageCapacity"),
        joined(audiences, UNSET).into(),
        is("requiresRepublish"),
        joined(modes, NONE).into(),
        row.age(),
    ]
}
