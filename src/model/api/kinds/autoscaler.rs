//! HorizontalPodAutoscaler: scales a workload by its metrics. This is the storage version, and `autoscaler_v1` is the
//! older one.

use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::{absent, items, present, text};
use crate::meta::child_mut;
use crate::quantity::Quantity;
use crate::table::{AGE, Column, NAME, NONE, Row, UNKNOWN, UNSET, number};
use crate::validate::{Causes, dns_label, names, resources};

pub static KIND: KindDef = KindDef {
    short_names: &["hpa"],
    categories: &["all"],
    has_status: true,
    access: Access::Write,
    example: "{spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}}",
    rules: Rules {
        defaults,
        validate,
        validate_status: |_, new, causes| {
            for field in ["currentReplicas", "desiredReplicas"] {
                causes.not_negative(format!("status.{field}"), &new["status"][field]);
            }
        },
        columns: &COLUMNS,
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("autoscaling", "v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers")
};

/// Kubernetes uses this version's column descriptions for both versions.
pub(super) const COLUMNS: [Column; 7] = [
    NAME,
    Column::text("Reference", "HorizontalPodAutoscalerSpec.scaleTargetRef"),
    Column::text("Targets", "The current and target value of each metric."),
    Column::text("MinPods", "HorizontalPodAutoscalerSpec.minReplicas"),
    Column::text("MaxPods", "HorizontalPodAutoscalerSpec.maxReplicas"),
    Column::text("Replicas", "HorizontalPodAutoscalerStatus.currentReplicas").of_status(),
    AGE,
];
/// The maximum scaling policy period and stabilization window.
const PERIOD_SECONDS_MAX: i64 = 1_800;
const WINDOW_SECONDS_MAX: i64 = 3_600;
/// The number of metrics shown. The rest are counted.
const SHOWN_MAX: usize = 2;
/// Each metric type, and the field that holds its source.
const SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

pub(super) fn defaults(autoscaler: &mut Object) {
    let spec = child_mut(autoscaler, "spec");
    absent(spec, "minReplicas", 1);
    if spec.get("metrics").is_none_or(|metrics| items(metrics).is_empty()) {
        let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}});
        spec.insert("metrics".to_owned(), json!([{"type": "Resource", "resource": cpu}]));
    }
    if let Some(behavior) = present(spec, "behavior") {
        let policy = |of: &str, value: i64| json!({"type": of, "value": value, "periodSeconds": 15});
        rules(behavior, "scaleUp", json!([policy("Pods", 4), policy("Percent", 100)]));
        rules(behavior, "scaleDown", json!([policy("Percent", 100)]));
        if let Some(up) = present(behavior, "scaleUp") {
            absent(up, "stabilizationWindowSeconds", 0);
        }
    }
    let status = child_mut(autoscaler, "status");
    // Go encodes a nil list as null.
    absent(status, "currentMetrics", Value::Null);
    absent(status, "desiredReplicas", 0);
}

fn rules(behavior: &mut Map<String, Value>, direction: &str, policies: Value) {
    absent(behavior, direction, Map::new());
    if let Some(rules) = present(behavior, direction) {
        absent(rules, "selectPolicy", "Max");
        absent(rules, "policies", policies);
    }
}

pub(super) fn validate(autoscaler: &Object, causes: &mut Causes) {
    let spec = &autoscaler["spec"];
    let (least, most) = (spec["minReplicas"].as_i64(), number(&spec["maxReplicas"]));
    if least.is_some_and(|least| least < 0) {
        causes.invalid("spec.minReplicas", &spec["minReplicas"], "must be greater than or equal to 0");
    }
    match most {
        0 => causes.required("spec.maxReplicas", "must be set and greater than 0"),
        ..0 => causes.invalid("spec.maxReplicas", &most.into(), "must be greater than or equal to 1"),
        _ => {}
    }
    if least.is_some_and(|least| most < least) {
        causes.invalid("spec.maxReplicas", &most.into(), "must be greater than or equal to `minReplicas`");
    }
    let scaled = &spec["scaleTargetRef"];
    reference(scaled, "spec.scaleTargetRef", causes);
    let version = text(scaled, "apiVersion");
    let has_group = version.split_once('/').is_some_and(|(group, _)| !group.is_empty());
    // The only scalable kind in the core group.
    if !has_group && scaled["kind"] != "ReplicationController" {
        causes.invalid("spec.scaleTargetRef.apiVersion", &version.into(), "apiVersion must specify API group");
    }
    let metrics = items(&spec["metrics"]);
    for (at, metric) in metrics.iter().enumerate() {
        self::metric(metric, &format!("spec.metrics[{at}]"), causes);
    }
    if least == Some(0) && !metrics.iter().any(|metric| matches!(text(metric, "type"), "Object" | "External")) {
        let why = "must specify at least one Object or External metric to support scaling to zero replicas";
        causes.forbidden("spec.metrics", why);
    }
    for direction in ["scaleUp", "scaleDown"] {
        let rules = &spec["behavior"][direction];
        if !rules.is_null() {
            scaling(rules, &format!("spec.behavior.{direction}"), causes);
        }
    }
}

fn reference(of: &Value, path: &str, causes: &mut Causes) {
    for field in ["kind", "name"] {
        causes.required_form(format!("{path}.{field}"), text(of, field), names::path_segment);
    }
    let version = text(of, "apiVersion");
    if version.matches('/').count() > 1 {
        let why = format!("unexpected GroupVersion string: {version}");
        causes.invalid(format!("{path}.apiVersion"), &version.into(), &why);
    }
}

fn metric(metric: &Value, path: &str, causes: &mut Causes) {
    let of = text(metric, "type");
    if of.is_empty() {
        causes.required(format!("{path}.type"), "must specify a metric source type");
    }
    let Some((_, own)) = SOURCES.iter().find(|(kind, _)| *kind == of) else {
        return causes.not_supported(format!("{path}.type"), of, &SOURCES.map(|(kind, _)| kind));
    };
    let has_several = SOURCES.iter().filter(|(_, field)| !metric[*field].is_null()).count() > 1;
    for (_, field) in SOURCES.iter().filter(|(_, field)| has_several && !metric[*field].is_null() && field != own) {
        causes.forbidden(format!("{path}.{field}"), "must populate the given metric source only");
    }
    if metric[*own].is_null() {
        causes.required(format!("{path}.{own}"), "must populate information for the given metric source");
    }
    // Kubernetes validates the first source in this order, whatever the type.
    let order = ["object", "external", "pods", "resource", "containerResource"];
    if let Some(first) = order.into_iter().find(|field| !metric[*field].is_null()) {
        source(&metric[first], first, &format!("{path}.{first}"), causes);
    }
}

fn source(source: &Value, own: &str, path: &str, causes: &mut Causes) {
    if own == "object" {
        reference(&source["describedObject"], &format!("{path}.describedObject"), causes);
    }
    if matches!(own, "resource" | "containerResource") {
        if text(source, "name").is_empty() {
            causes.required(format!("{path}.name"), "must specify a resource name");
        }
    } else {
        match text(&source["metric"], "name") {
            "" => causes.required(format!("{path}.metric.name"), "must specify a metric name"),
            name => causes.form(format!("{path}.metric.name"), name, names::path_segment),
        }
    }
    if own == "containerResource" {
        if let Some(name) = source["name"].as_str().filter(|name| !name.is_empty()) {
            resources::name_of(resources::Of::Container, name, &format!("{path}.name"), causes);
        }
        match text(source, "container") {
            "" => causes.required(format!("{path}.container"), "must specify a container"),
            name => causes.form(format!("{path}.container"), name, dns_label),
        }
    }
    target(&source["target"], own, &format!("{path}.target"), causes);
}

fn target(target: &Value, source: &str, path: &str, causes: &mut Causes) {
    match text(target, "type") {
        "" => causes.required(format!("{path}.type"), "must specify a metric target type"),
        "Utilization" | "Value" | "AverageValue" => {}
        _ => causes.invalid(
            format!("{path}.type"),
            &target["type"],
            "must be either Utilization, Value, or AverageValue",
        ),
    }
    for field in ["value", "averageValue"] {
        if Quantity::from_value(&target[field]).is_ok_and(|amount| amount <= Quantity::ZERO) {
            causes.invalid(format!("{path}.{field}"), &target[field], "must be positive");
        }
    }
    if target["averageUtilization"].as_i64().is_some_and(|percent| percent < 1) {
        let why = "must be greater than 0";
        causes.invalid(format!("{path}.averageUtilization"), &target["averageUtilization"], why);
    }
    let none = |field: &str| target[field].is_null();
    let (field, why) = match source {
        "object" if none("value") && none("averageValue") => {
            ("averageValue", "must set either a target value or averageValue")
        }
        "external" if none("value") && none("averageValue") => {
            ("averageValue", "must set either a target value for metric or a per-pod target")
        }
        "external" if !none("value") && !none("averageValue") => {
            let why = "may not set both a target value for metric and a per-pod target";
            return causes.forbidden(format!("{path}.value"), why);
        }
        "pods" if none("averageValue") => ("averageValue", "must specify a positive target averageValue"),
        "resource" | "containerResource" if none("averageUtilization") && none("averageValue") => {
            ("averageUtilization", "must set either a target raw value or a target utilization")
        }
        "resource" | "containerResource" if !none("averageUtilization") && !none("averageValue") => {
            let why = "may not set both a target raw value and a target utilization";
            return causes.forbidden(format!("{path}.averageValue"), why);
        }
        _ => return,
    };
    causes.required(format!("{path}.{field}"), why);
}

fn scaling(rules: &Value, path: &str, causes: &mut Causes) {
    let (window, field) = (&rules["stabilizationWindowSeconds"], format!("{path}.stabilizationWindowSeconds"));
    if number(window) < 0 {
        causes.invalid(&field, window, "must be greater than or equal to zero");
    }
    if number(window) > WINDOW_SECONDS_MAX {
        causes.invalid(field, window, &format!("must be less than or equal to {WINDOW_SECONDS_MAX}"));
    }
    causes.one_of_if_any(format!("{path}.selectPolicy"), &rules["selectPolicy"], &["Disabled", "Max", "Min"]);
    let policies = items(&rules["policies"]);
    if policies.is_empty() {
        causes.required(format!("{path}.policies"), "must specify at least one Policy");
    }
    for (at, policy) in policies.iter().enumerate() {
        let path = format!("{path}.policies[{at}]");
        if !matches!(text(policy, "type"), "Pods" | "Percent") {
            causes.not_supported(format!("{path}.type"), text(policy, "type"), &["Percent", "Pods"]);
        }
        for field in ["value", "periodSeconds"] {
            if number(&policy[field]) <= 0 {
                causes.invalid(format!("{path}.{field}"), &number(&policy[field]).into(), "must be greater than zero");
            }
        }
        if number(&policy["periodSeconds"]) > PERIOD_SECONDS_MAX {
            let why = format!("must be less than or equal to {PERIOD_SECONDS_MAX}");
            causes.invalid(format!("{path}.periodSeconds"), &policy["periodSeconds"], &why);
        }
    }
    if Quantity::from_value(&rules["tolerance"]).is_ok_and(|amount| amount.is_negative()) {
        causes.invalid(format!("{path}.tolerance"), &rules["tolerance"], "must be greater than or equal to 0");
    }
}

pub(super) fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let target = &spec["scaleTargetRef"];
    vec![
        row.name(),
        format!("{}/{}", text(target, "kind"), text(target, "name")).into(),
        targets(items(&spec["metrics"]), items(&status["currentMetrics"])).into(),
        spec["minReplicas"].as_i64().map_or(UNSET.to_owned(), |least| least.to_string()).into(),
        number(&spec["maxReplicas"]).into(),
        number(&status["currentReplicas"]).into(),
        row.age(),
    ]
}

/// `cpu: 20%/80%, memory: <unknown>/1Gi + 1 more...`
fn targets(metrics: &[Value], current: &[Value]) -> String {
    if metrics.is_empty() {
        return NONE.to_owned();
    }
    let one = |(at, metric): (usize, &Value)| {
        let Some((_, field)) = SOURCES.iter().find(|(kind, _)| *kind == text(metric, "type")) else {
            return "<unknown type>".to_owned();
        };
        let (source, now) = (&metric[*field], current.get(at).map_or(&Value::Null, |now| &now[*field]["current"]));
        let target = &source["target"];
        let of = if target["averageValue"].is_null() { "value" } else { "averageValue" };
        let amount =
            |value: &Value| Quantity::from_value(value).map_or(UNKNOWN.to_owned(), |amount| amount.to_string());
        let percent = |value: &Value, none: &str| value.as_i64().map_or(none.to_owned(), |part| format!("{part}%"));
        match *field {
            "resource" | "containerResource" if of == "value" => {
                let (now, wanted) = (&now["averageUtilization"], &target["averageUtilization"]);
                format!("{}: {}/{}", text(source, "name"), percent(now, UNKNOWN), percent(wanted, "<auto>"))
            }
            "resource" | "containerResource" => {
                format!("{}: {}/{}", text(source, "name"), amount(&now[of]), amount(&target[of]))
            }
            "external" | "object" if of == "averageValue" => {
                format!("{}/{} (avg)", amount(&now[of]), amount(&target[of]))
            }
            _ => format!("{}/{}", amount(&now[of]), amount(&target[of])),
        }
    };
    let shown = metrics.iter().enumerate().take(SHOWN_MAX).map(one).collect::<Vec<_>>().join(", ");
    match metrics.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}
