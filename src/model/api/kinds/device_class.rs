//! DeviceClass: a named set of devices that claims can request.

use super::{KindDef, Rules, device_claims};
use crate::meta::child_mut;
use crate::validate::is_extended_resource;

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_generation: true,
    example: "{spec: {selectors: [{cel: {expression: 'false'}}]}}",
    rules: Rules {
        defaults: |class| {
            child_mut(class, "spec");
        },
        validate: |class, causes| {
            device_claims::selectors(&class["spec"]["selectors"], "spec.selectors", causes);
            device_claims::configurations(&class["spec"]["config"], "spec.config", causes);
            let name = &class["spec"]["extendedResourceName"];
            if name.as_str().is_some_and(|name| !is_extended_resource(name)) {
                causes.invalid("spec.extendedResourceName", name, "must be a valid extended resource name");
            }
        },
        ..Rules::NONE
    },
    ..KindDef::new("resource.k8s.io", "v1", "DeviceClass", "deviceclasses")
};
