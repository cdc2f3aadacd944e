//! ReplicationController: the predecessor of ReplicaSet.

use serde_json::Value;

use super::{KindDef, Rules, owned_pods};
use crate::Object;
use crate::defaults::template;
use crate::fields::{absent, entries, present};
use crate::meta::{self, child_mut};
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, labels, number};
use crate::validate::{Causes, pod, workload};

pub static KIND: KindDef = KindDef {
    short_names: &["rc"],
    categories: &["all"],
    selectable_fields: &["status.replicas"],
    has_status: true,
    has_scale: true,
    has_generation: true,
    example: "{spec: {template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: nginx}]}}}}",
    rules: Rules {
        defaults,
        validate,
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
            Column::of("integer", "Desired", "ReplicationControllerSpec.replicas"),
            Column::of("integer", "Current", "ReplicationControllerStatus.replicas").of_status(),
            Column::of("integer", "Ready", "ReplicationControllerStatus.readyReplicas").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "ReplicationControllerSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "ReplicationController", "replicationcontrollers")
};

/// Its labels and selector default to the template's labels.
fn defaults(controller: &mut Object) {
    let spec = child_mut(controller, "spec");
    absent(spec, "replicas", 1);
    if present(spec, "template").is_some() {
        template(spec);
    }
    let labels = controller["spec"]["template"]["metadata"]["labels"].clone();
    if !entries(&labels).is_empty() {
        if entries(&controller["spec"]["selector"]).is_empty() {
            child_mut(controller, "spec").insert("selector".to_owned(), labels.clone());
        }
        if meta::labels(controller).is_none_or(serde_json::Map::is_empty) {
            meta::metadata_mut(controller).insert("labels".to_owned(), labels);
        }
    }
    absent(child_mut(controller, "status"), "replicas", 0);
}

fn validate(controller: &Object, causes: &mut Causes) {
    let spec = &controller["spec"];
    causes.not_negative("spec.minReadySeconds", &spec["minReadySeconds"]);
    let selector = entries(&spec["selector"]);
    if selector.is_empty() {
        causes.required("spec.selector", "");
    }
    causes.not_negative("spec.replicas", &spec["replicas"]);
    let template = &spec["template"];
    if template.is_null() {
        return causes.required("spec.template", "");
    }
    let labels = entries(&template["metadata"]["labels"]);
    if selector.iter().any(|(key, value)| labels.get(key) != Some(value)) {
        workload::mismatch(template, causes);
    }
    pod::template(template, &"spec.template", causes);
    owned_pods::run_always(template, "ReplicationController", causes);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let [age, containers, images, _] = row.end_of_workload();
    vec![
        row.name(),
        number(&spec["replicas"]).into(),
        number(&status["replicas"]).into(),
        number(&status["readyReplicas"]).into(),
        age,
        containers,
        images,
        labels(&spec["selector"]).into(),
    ]
}
