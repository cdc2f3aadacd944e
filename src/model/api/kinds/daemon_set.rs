//! DaemonSet: one pod on every node, or on every selected node.

use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules, owned_pods};
use crate::Object;
use crate::defaults::template;
use crate::fields::{absent, present, text};
use crate::meta::{self, child_mut};
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, labels, number};
use crate::validate::{Causes, pod, workload};

/// The annotation that counts template changes. It was once a field, and clients still read it.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub static KIND: KindDef = KindDef {
    short_names: &["ds"],
    categories: &["all"],
    has_status: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, \
              spec: {containers: [{name: c, image: nginx}]}}}}",
    rules: Rules {
        defaults,
        prepare_create: |set, _| prepare_create(set),
        prepare_update,
        validate,
        validate_update: workload::selector_update,
        validate_status,
        columns: &[
            NAME,
            Column::of("integer", "Desired", "DaemonSetStatus.desiredNumberScheduled").of_status(),
            Column::of("integer", "Current", "DaemonSetStatus.currentNumberScheduled").of_status(),
            Column::of("integer", "Ready", "DaemonSetStatus.numberReady").of_status(),
            Column::of("integer", "Up-to-date", "DaemonSetStatus.updatedNumberScheduled").of_status(),
            Column::of("integer", "Available", "DaemonSetStatus.numberAvailable").of_status(),
            Column::text("Node Selector", "PodSpec.nodeSelector"),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "DaemonSetSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("apps", "v1", "DaemonSet", "daemonsets")
};

fn defaults(set: &mut Object) {
    let spec = child_mut(set, "spec");
    absent(spec, "revisionHistoryLimit", 10);
    absent(spec, "updateStrategy", Map::new());
    if let Some(strategy) = present(spec, "updateStrategy") {
        absent(strategy, "type", "RollingUpdate");
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate") {
            absent(strategy, "rollingUpdate", Map::new());
            if let Some(rolling) = present(strategy, "rollingUpdate") {
                absent(rolling, "maxUnavailable", 1);
            }
        }
        if let Some(rolling) = present(strategy, "rollingUpdate") {
            absent(rolling, "maxUnavailable", 0);
            absent(rolling, "maxSurge", 0);
        }
    }
    template(spec);
    let status = child_mut(set, "status");
    for field in ["currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"] {
        absent(status, field, 0);
    }
}

fn set_template_generation(set: &mut Object, generation: i64) {
    let annotations = meta::metadata_mut(set).entry("annotations").or_insert_with(|| json!({}));
    if let Some(annotations) = annotations.as_object_mut() {
        annotations.insert(TEMPLATE_GENERATION.to_owned(), generation.to_string().into());
    }
}

/// The annotation's text if it is not a number. It is then kept, so that validation reports it.
fn malformed_generation(set: &Object) -> Option<&str> {
    meta::annotation(set, TEMPLATE_GENERATION).filter(|text| text.parse::<i64>().is_err())
}

/// A restored DaemonSet continues from its generation.
fn prepare_create(set: &mut Object) {
    if let Ok(given) = meta::annotation(set, TEMPLATE_GENERATION).unwrap_or("1").parse::<i64>() {
        set_template_generation(set, given.max(1));
    }
}

fn prepare_update(old: &Object, new: &mut Object) {
    defaults(new);
    if malformed_generation(new).is_some_and(|text| malformed_generation(old) != Some(text)) {
        return;
    }
    let before = meta::annotation(old, TEMPLATE_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut defaulted = old.clone();
    defaults(&mut defaulted);
    let changed = defaulted["spec"]["template"] != new["spec"]["template"];
    set_template_generation(new, i64::saturating_add(before, i64::from(changed)));
}

fn validate(set: &Object, causes: &mut Causes) {
    crate::rollback::validate(set, causes);
    if let Some(text) = malformed_generation(set) {
        causes.invalid(format_args!("metadata.annotations[{TEMPLATE_GENERATION}]"), &text.into(), "must be an integer");
    }
    let spec = &set["spec"];
    workload::not_empty(&spec["selector"], "daemonset", causes);
    workload::selector_of(spec, causes);
    pod::template(&spec["template"], &"spec.template", causes);
    owned_pods::run_always(&spec["template"], "DaemonSet", causes);
    causes.not_negative("spec.minReadySeconds", &spec["minReadySeconds"]);
    strategy(&spec["updateStrategy"], causes);
    causes.not_negative("spec.revisionHistoryLimit", &spec["revisionHistoryLimit"]);
}

fn strategy(strategy: &Value, causes: &mut Causes) {
    let path = "spec.updateStrategy";
    match text(strategy, "type") {
        "OnDelete" => {}
        "RollingUpdate" => {
            let rolling = &strategy["rollingUpdate"];
            let mut amount = |field: &str| {
                let (value, path) = (&rolling[field], format!("{path}.rollingUpdate.{field}"));
                let amount = workload::amount(value, &path, causes);
                if value.is_string() && amount.is_some_and(|percent| percent > 100) {
                    causes.invalid(path, value, "must not be greater than 100%");
                }
                amount.unwrap_or(0) != 0
            };
            match (amount("maxUnavailable"), amount("maxSurge")) {
                (true, true) => causes.invalid(
                    format!("{path}.rollingUpdate.maxSurge"),
                    &rolling["maxSurge"],
                    "may not be set when maxUnavailable is non-zero",
                ),
                (false, false) => {
                    causes.required(format!("{path}.rollingUpdate.maxUnavailable"), "cannot be 0 when maxSurge is 0");
                }
                _ => {}
            }
        }
        _ => {
            let why = format!("Unsupported value: {strategy}: supported values: \"RollingUpdate\", \"OnDelete\"");
            causes.push("FieldValueNotSupported", path, why);
        }
    }
}

fn validate_status(old: &Object, new: &Object, causes: &mut Causes) {
    for field in [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
        "collisionCount",
    ] {
        causes.not_negative(format!("status.{field}"), &new["status"][field]);
    }
    owned_pods::collisions(old, new, causes);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let mut cells = vec![row.name()];
    let counts = [
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "numberReady",
        "updatedNumberScheduled",
        "numberAvailable",
    ];
    cells.extend(counts.map(|field| number(&status[field]).into()));
    cells.push(labels(&spec["template"]["spec"]["nodeSelector"]).into());
    cells.extend(row.end_of_workload());
    cells
}
