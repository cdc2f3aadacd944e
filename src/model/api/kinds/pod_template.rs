//! PodTemplate: a standalone pod template.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::defaults::template;
use crate::table::{Column, NAME, Row, containers, labels};
use crate::validate::pod;

pub static KIND: KindDef = KindDef {
    has_generation: true,
    example: "{template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: nginx}]}}}",
    rules: Rules {
        defaults: |object| object.as_object_mut().into_iter().for_each(template),
        validate: |object, causes| pod::template(&object["template"], &"template", causes),
        columns: &[
            NAME,
            Column::text("Containers", "Names of each container in the template."),
            Column::text("Images", "Images referenced by each container in the template."),
            Column::text("Pod Labels", "The labels for the pod template."),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "PodTemplate", "podtemplates")
};

fn cells(row: &Row<'_>) -> Vec<Value> {
    let template = &row.object["template"];
    let [names, images] = containers(template);
    vec![row.name(), names, images, labels(&template["metadata"]["labels"]).into()]
}
