//! IngressClass: selects the controller that serves an Ingress.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, present, text, text_or};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, NONE, Row};
use crate::validate::{Causes, names, network};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_generation: true,
    example: "{spec: {controller: example.org/a}}",
    rules: Rules {
        defaults,
        validate,
        validate_update,
        columns: &[
            NAME,
            Column::text("Controller", "Controller that is responsible for handling this class"),
            Column::text("Parameters", "A reference to a resource with additional parameters"),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("networking.k8s.io", "v1", "IngressClass", "ingressclasses")
};

/// The maximum length of a controller name, in bytes.
const CONTROLLER_LEN_MAX: usize = 250;

fn defaults(class: &mut Object) {
    if let Some(parameters) = present(child_mut(class, "spec"), "parameters") {
        absent(parameters, "scope", "Cluster");
    }
}

fn validate(obj: &Object, causes: &mut Causes) {
    crate::ingress::settings::validate(obj, causes);

    let controller = text(&obj["spec"], "controller");
    if controller.len() > CONTROLLER_LEN_MAX {
        causes.too_long("spec.controller", CONTROLLER_LEN_MAX);
    }
    causes.required_form("spec.controller", controller, names::domain_path);
    let parameters = &obj["spec"]["parameters"];
    if parameters.is_null() {
        return;
    }
    let path = |field: &str| format!("spec.parameters.{field}");
    network::form_if_set(path("apiGroup"), &parameters["apiGroup"], names::dns_subdomain, causes);
    for field in ["kind", "name"] {
        causes.required_form(path(field), text(parameters, field), names::path_segment);
    }
    let namespace = &parameters["namespace"];
    match text(parameters, "scope") {
        "Cluster" if !namespace.is_null() => {
            causes.forbidden(path("namespace"), "`parameters.scope` is set to 'Cluster'");
        }
        "Cluster" => {}
        "Namespace" if namespace.is_null() => {
            causes.required(path("namespace"), "`parameters.scope` is set to 'Namespace'");
        }
        "Namespace" => {
            let name = text(parameters, "namespace");
            if let Err(why) = names::dns_label(name) {
                causes.invalid(path("namespace"), &name.into(), &why);
            }
        }
        other => causes.not_supported(path("scope"), other, &["Cluster", "Namespace"]),
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    causes.immutable("spec.controller", &old["spec"]["controller"], &new["spec"]["controller"]);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let parameters = &object["spec"]["parameters"];
    let shown = match (parameters.is_null(), text_or(&parameters["apiGroup"], "")) {
        (true, _) => NONE.to_owned(),
        (false, "") => format!("{}/{}", text_or(&parameters["kind"], ""), text_or(&parameters["name"], "")),
        (false, group) => format!("{}.{group}/{}", text_or(&parameters["kind"], ""), text_or(&parameters["name"], "")),
    };
    vec![row.name(), text_or(&object["spec"]["controller"], "").into(), shown.into(), row.age()]
}
