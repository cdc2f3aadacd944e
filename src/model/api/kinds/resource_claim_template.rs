//! ResourceClaimTemplate: a template from which each pod gets its own claim.

use serde_json::Map;

use super::{Access, KindDef, Rules, device_claims};
use crate::Object;
use crate::fields::{absent, present};
use crate::meta::child_mut;
use crate::validate::meta;

pub static KIND: KindDef = KindDef {
    access: Access::Write,
    example: "{spec: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: example.org}}]}}}}",
    rules: Rules {
        defaults,
        validate: |template, causes| {
            let spec = &template["spec"];
            meta::labels(&spec["metadata"]["labels"], &"spec.metadata.labels", causes);
            meta::annotations(&spec["metadata"]["annotations"], &"spec.metadata.annotations", causes);
            device_claims::validate(&spec["spec"], "spec.spec", causes);
        },
        validate_update: |old, new, causes| device_claims::same_spec(old, new, defaults, causes),
        ..Rules::NONE
    },
    ..KindDef::new("resource.k8s.io", "v1", "ResourceClaimTemplate", "resourceclaimtemplates")
};

fn defaults(template: &mut Object) {
    let spec = child_mut(template, "spec");
    absent(spec, "metadata", Map::new());
    absent(spec, "spec", Map::new());
    present(spec, "spec").into_iter().for_each(device_claims::defaults);
}
