//! ReplicaSet: a fixed number of pods from one template.

use serde_json::Value;

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::defaults::template;
use crate::fields::absent;
use crate::meta::child_mut;
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, number};
use crate::validate::{Causes, workload};

pub static KIND: KindDef = KindDef {
    short_names: &["rs"],
    categories: &["all"],
    selectable_fields: &["status.replicas"],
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
        validate_status: |_, new, causes| {
            let replicas = ["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
            let at_most = [
                ("fullyLabeledReplicas", "replicas"),
                ("readyReplicas", "replicas"),
                ("availableReplicas", "replicas"),
                ("availableReplicas", "readyReplicas"),
            ];
            workload::counts(new, &replicas, &at_most, causes);
        },
        columns: &[
            NAME,
            Column::of("integer", "Desired", "ReplicaSetSpec.replicas"),
            Column::of("integer", "Current", "ReplicaSetStatus.replicas").of_status(),
            Column::of("integer", "Ready", "ReplicaSetStatus.readyReplicas").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "ReplicaSetSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("apps", "v1", "ReplicaSet", "replicasets")
};

fn defaults(set: &mut Object) {
    let spec = child_mut(set, "spec");
    absent(spec, "replicas", 1);
    template(spec);
    absent(child_mut(set, "status"), "replicas", 0);
}

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    causes.not_negative("spec.minReadySeconds", &spec["minReadySeconds"]);
    workload::selector_and_template(spec, causes);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let mut cells = vec![
        row.name(),
        number(&spec["replicas"]).into(),
        number(&status["replicas"]).into(),
        number(&status["readyReplicas"]).into(),
    ];
    cells.extend(row.end_of_workload());
    cells
}
