//! APIService: registers a group version, served either by this cluster's own servers or through a Service.

use serde_json::{Value, json};

use super::{KindDef, Rules, in_group};
use crate::Object;
use crate::fields::{absent, items, present, text};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, Row, number};
use crate::validate::{Causes, dns_subdomain, names, network};

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_status: true,
    example: "{metadata: {name: v1.example.org}, spec: {group: example.org, version: v1, groupPriorityMinimum: 100, \
              versionPriority: 10}}",
    rules: Rules {
        name: names::path_segment,
        defaults: |service| {
            if let Some(reference) = present(child_mut(service, "spec"), "service") {
                absent(reference, "port", 443);
            }
            child_mut(service, "status");
        },
        prepare_create: |service, now| {
            if service["spec"]["service"].is_null() {
                let condition = json!({
                    "type": "Available", "status": "True", "reason": "Local",
                    "message": "Local APIServices are always available", "lastTransitionTime": meta::time(now),
                });
                child_mut(service, "status").insert("conditions".to_owned(), json!([condition]));
            }
        },
        validate,
        validate_status: |_, new, causes| {
            for (at, condition) in items(&new["status"]["conditions"]).iter().enumerate() {
                let path = format!("status.conditions[{at}].status");
                if !matches!(text(condition, "status"), "True" | "False" | "Unknown") {
                    causes.not_supported(path, text(condition, "status"), &["True", "False", "Unknown"]);
                }
            }
        },
        columns: &[
            NAME,
            Column::text("Service", "The reference to the service that hosts this API endpoint."),
            Column::text("Available", "Whether this service is available."),
            AGE,
        ],
        cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("apiregistration.k8s.io", "v1", "APIService", "apiservices")
};

const GROUP_PRIORITY_MAX: i64 = 2_000;
const VERSION_PRIORITY_MAX: i64 = 1_000;

fn validate(object: &Object, causes: &mut Causes) {
    let spec = &object["spec"];
    let (group, version) = (text(spec, "group"), text(spec, "version"));
    // For the core group, the name still ends with a dot.
    let name = if group.is_empty() { format!("{version}.") } else { in_group(version, group) };
    if meta::name(object) != name {
        let why = format!("must be `spec.version+\".\"+spec.group`: {name:?}");
        causes.invalid("metadata.name", &meta::name(object).into(), &why);
    }
    if group.is_empty() && version != "v1" {
        causes.required("spec.group", "only v1 may have an empty group and it better be legacy kube");
    }
    causes.form("spec.group", group, dns_subdomain);
    if let Err(why) = names::dns_1035_label(version) {
        causes.invalid("spec.version", &version.into(), &why);
    }
    for (field, most) in [("groupPriorityMinimum", GROUP_PRIORITY_MAX), ("versionPriority", VERSION_PRIORITY_MAX)] {
        let priority = number(&spec[field]);
        if !(1..=most).contains(&priority) {
            causes.invalid(
                format!("spec.{field}"),
                &priority.into(),
                &format!("must be positive and less than {most}"),
            );
        }
    }
    let (trusted, blind) = (text(spec, "caBundle"), spec["insecureSkipTLSVerify"] == true);
    let path = "spec.insecureSkipTLSVerify";
    if spec["service"].is_null() {
        if !trusted.is_empty() {
            let shown = format!("{} bytes", trusted.len() / 4 * 3);
            causes.invalid("spec.caBundle", &shown.into(), "local APIServices may not have a caBundle");
        }
        if blind {
            causes.invalid(path, &true.into(), "local APIServices may not have insecureSkipTLSVerify");
        }
        return;
    }
    for field in ["namespace", "name"].into_iter().filter(|field| text(&spec["service"], field).is_empty()) {
        causes.required(format!("spec.service.{field}"), "");
    }
    network::port("spec.service.port", &spec["service"]["port"], causes);
    if blind && !trusted.is_empty() {
        causes.invalid(path, &true.into(), "may not be true if caBundle is present");
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let service = match &spec["service"] {
        Value::Null => "Local".to_owned(),
        service => format!("{}/{}", text(service, "namespace"), text(service, "name")),
    };
    let available = items(&status["conditions"]).iter().find(|condition| condition["type"] == "Available");
    let word = match available.map(|condition| (text(condition, "status"), text(condition, "reason"))) {
        None => "Unknown".to_owned(),
        Some(("True", _)) => "True".to_owned(),
        Some((word, reason)) => format!("{word} ({reason})"),
    };
    vec![row.name(), service.into(), word.into(), row.age()]
}
