//! ResourceClaimTemplate: a template from which each pod gets its own claim.

use super::{Access, KindDef, Rules, device_claims};
use crate::Object;
use crate::fields::present;
use crate::meta::child_mut;
use crate::validate::{Causes, meta};

pub static KIND: KindDef = KindDef {
    access: Access::Write,
    example: "{spec: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: example.org}}]}}}}",
    rules: Rules {
        defaults: |template| present(child_mut(template, "spec"), "spec").into_iter().for_each(device_claims::defaults),
        validate: |template, causes| {
            let spec = &template["spec"];
            meta::labels(&spec["metadata"]["labels"], &"spec.metadata.labels", causes);
            meta::annotations(&spec["metadata"]["annotations"], &"spec.metadata.annotations", causes);
            device_claims::validate(&spec["spec"], "spec.spec", causes);
        },
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("spec", &old["spec"], &new["spec"]);
        },
        ..Rules::NONE
    },
    ..KindDef::new("resource.k8s.io", "v1", "ResourceClaimTemplate", "resourceclaimtemplates")
};
