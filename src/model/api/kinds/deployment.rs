//! Deployment: pods that are replaced gradually when their template changes.

use serde_json::{Map, Value};

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::defaults::template;
use crate::fields::{absent, present, replace, text};
use crate::meta::child_mut;
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, number};
use crate::validate::{Causes, workload};

pub static KIND: KindDef = KindDef {
    short_names: &["deploy"],
    categories: &["all"],
    has_status: true,
    has_scale: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, \
              spec: {containers: [{name: c, image: nginx}]}}}}",
    rules: Rules {
        defaults,
        validate,
        validate_update: workload::selector_update,
        prepare_status: |old, new| replace(&mut new["metadata"], "labels", old["metadata"]["labels"].clone()),
        validate_status,
        columns: &[
            NAME,
            Column::text("Ready", "Number of the pod with ready state").of_status(),
            Column::text("Up-to-date", "DeploymentStatus.updatedReplicas").of_status(),
            Column::text("Available", "DeploymentStatus.availableReplicas").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "DeploymentSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("apps", "v1", "Deployment", "deployments")
};

fn defaults(obj: &mut Object) {
    let spec = child_mut(obj, "spec");
    absent(spec, "replicas", 1);
    absent(spec, "revisionHistoryLimit", 10);
    absent(spec, "progressDeadlineSeconds", 600);
    absent(spec, "strategy", Map::new());
    if let Some(strategy) = present(spec, "strategy") {
        absent(strategy, "type", "RollingUpdate");
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate") {
            absent(strategy, "rollingUpdate", Map::new());
            if let Some(rolling) = present(strategy, "rollingUpdate") {
                absent(rolling, "maxUnavailable", "25%");
                absent(rolling, "maxSurge", "25%");
            }
        }
    }
    template(spec);
    child_mut(obj, "status");
}

fn validate(obj: &Object, causes: &mut Causes) {
    crate::rollback::validate(obj, causes);
    let spec = &obj["spec"];
    workload::selector_and_template(spec, causes);
    strategy(&spec["strategy"], causes);
    causes.not_negative("spec.minReadySeconds", &spec["minReadySeconds"]);
    causes.not_negative("spec.revisionHistoryLimit", &spec["revisionHistoryLimit"]);
    let deadline = &spec["progressDeadlineSeconds"];
    causes.not_negative("spec.progressDeadlineSeconds", deadline);
    if deadline.as_i64().is_some_and(|n| n <= spec["minReadySeconds"].as_i64().unwrap_or(0)) {
        causes.invalid("spec.progressDeadlineSeconds", deadline, "must be greater than minReadySeconds");
    }
}

fn strategy(strategy: &Value, causes: &mut Causes) {
    let path = "spec.strategy";
    let rolling = &strategy["rollingUpdate"];
    match text(strategy, "type") {
        "Recreate" if !rolling.is_null() => {
            causes
                .forbidden(format!("{path}.rollingUpdate"), "may not be specified when strategy `type` is 'Recreate'");
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let path = format!("{path}.rollingUpdate");
            let unavailable = workload::amount(&rolling["maxUnavailable"], &format!("{path}.maxUnavailable"), causes);
            let surge = workload::amount(&rolling["maxSurge"], &format!("{path}.maxSurge"), causes);
            if let (Some(0), Some(0)) = (unavailable, surge) {
                causes.invalid(
                    format!("{path}.maxUnavailable"),
                    &rolling["maxUnavailable"],
                    "may not be 0 when `maxSurge` is 0",
                );
            }
            if rolling["maxUnavailable"].is_string() && unavailable.is_some_and(|percent| percent > 100) {
                causes.invalid(
                    format!("{path}.maxUnavailable"),
                    &rolling["maxUnavailable"],
                    "must not be greater than 100%",
                );
            }
        }
        _ => {
            let why = format!("Unsupported value: {strategy}: supported values: \"Recreate\", \"RollingUpdate\"");
            causes.push("FieldValueNotSupported", path, why);
        }
    }
}

fn validate_status(old: &Object, new: &Object, causes: &mut Causes) {
    let replicas = ["updatedReplicas", "readyReplicas", "availableReplicas", "unavailableReplicas"];
    let at_most = [
        ("updatedReplicas", "replicas"),
        ("readyReplicas", "replicas"),
        ("availableReplicas", "replicas"),
        ("availableReplicas", "readyReplicas"),
    ];
    workload::counts(new, &replicas, &at_most, causes);
    let collisions = |object: &Object| object["status"]["collisionCount"].as_i64();
    if collisions(new) < collisions(old) {
        let count = collisions(new).unwrap_or(0);
        causes.invalid("status.collisionCount", &count.into(), "cannot be decremented");
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let mut cells = vec![
        row.name(),
        format!("{}/{}", number(&status["readyReplicas"]), number(&spec["replicas"])).into(),
        number(&status["updatedReplicas"]).into(),
        number(&status["availableReplicas"]).into(),
    ];
    cells.extend(row.end_of_workload());
    cells
}
