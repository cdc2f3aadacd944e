//! HorizontalPodAutoscaler v1, which scales only by CPU. It is a view of the objects in `autoscaler`. As in Kubernetes,
//! fields that exist only in v2 are carried in annotations.

use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules, Stored, autoscaler};
use crate::Object;
use crate::fields::{absent, items, replace};
use crate::meta::{self, child_mut, metadata_mut};
use crate::table::Row;

pub static KIND: KindDef = KindDef {
    short_names: &["hpa"],
    categories: &["all"],
    has_status: true,
    access: Access::Write,
    example: "{metadata: {name: older}, spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, \
              kind: Deployment, name: a}}}",
    rules: Rules {
        defaults,
        validate: |object, causes| autoscaler::validate(&newer(object), causes),
        validate_status: |old, new, causes| {
            (autoscaler::KIND.rules.validate_status)(old, new, causes);
        },
        stored: Some(Stored { group: "autoscaling", read: from_stored, write: to_stored }),
        columns: &autoscaler::COLUMNS,
        cells: |row| autoscaler::cells(&Row { object: &newer(row.object), now: row.now }),
        ..Rules::NONE
    },
    ..KindDef::new("autoscaling", "v1", "HorizontalPodAutoscaler", "horizontalpodautoscalers")
};

const CPU: &str = "targetCPUUtilizationPercentage";
const CURRENT_CPU: &str = "currentCPUUtilizationPercentage";
/// The annotations, and where their content is in v2.
const CARRIED: [(&str, &str, &str); 4] = [
    ("autoscaling.alpha.kubernetes.io/metrics", "spec", "metrics"),
    ("autoscaling.alpha.kubernetes.io/behavior", "spec", "behavior"),
    ("autoscaling.alpha.kubernetes.io/current-metrics", "status", "currentMetrics"),
    ("autoscaling.alpha.kubernetes.io/conditions", "status", "conditions"),
];

fn defaults(object: &mut Object) {
    let follows_others = meta::annotation(object, CARRIED[0].0).is_some();
    let spec = child_mut(object, "spec");
    absent(spec, "minReplicas", 1);
    if !follows_others {
        absent(spec, CPU, 80);
    }
    let status = child_mut(object, "status");
    absent(status, "currentReplicas", 0);
    absent(status, "desiredReplicas", 0);
}

fn newer(object: &Object) -> Object {
    let mut newer = object.clone();
    to_stored(&mut newer);
    newer
}

fn is_cpu(metric: &Value) -> bool {
    metric["type"] == "Resource" && metric["resource"]["name"] == "cpu"
}

fn to_stored(object: &mut Object) {
    replace(object, "apiVersion", "autoscaling/v2".into());
    let mut carried = Map::new();
    if let Some(annotations) = metadata_mut(object).get_mut("annotations").and_then(Value::as_object_mut) {
        for (key, _, field) in CARRIED {
            let value = annotations.remove(key).and_then(|text| serde_json::from_str(text.as_str()?).ok());
            carried.extend(value.map(|value: Value| (field.to_owned(), value)));
        }
        if annotations.is_empty() {
            metadata_mut(object).remove("annotations");
        }
    }
    for (part, cpu, list, amount) in
        [("spec", CPU, "metrics", "target"), ("status", CURRENT_CPU, "currentMetrics", "current")]
    {
        let of = child_mut(object, part);
        let mut metrics = carried.remove(list).map(|list| items(&list).to_vec()).unwrap_or_default();
        if let Some(percent) = of.remove(cpu).filter(|percent| !percent.is_null()) {
            let mut value = json!({"averageUtilization": percent});
            if part == "spec" {
                value["type"] = "Utilization".into();
            }
            metrics.insert(0, json!({"type": "Resource", "resource": {"name": "cpu", amount: value}}));
        }
        if !metrics.is_empty() {
            of.insert(list.to_owned(), metrics.into());
        }
    }
    for (_, part, field) in CARRIED {
        if let Some(value) = carried.remove(field) {
            child_mut(object, part).insert(field.to_owned(), value);
        }
    }
    autoscaler::defaults(object);
}

fn from_stored(object: &mut Object) {
    replace(object, "apiVersion", "autoscaling/v1".into());
    for (part, cpu, list, amount) in
        [("spec", CPU, "metrics", "target"), ("status", CURRENT_CPU, "currentMetrics", "current")]
    {
        let of = child_mut(object, part);
        let Some(metrics) = of.get_mut(list).and_then(Value::as_array_mut) else { continue };
        let percent = |metric: &Value| metric["resource"][amount]["averageUtilization"].clone();
        let Some(at) = metrics.iter().position(|metric| is_cpu(metric) && !percent(metric).is_null()) else { continue };
        let percent = percent(&metrics.remove(at));
        of.insert(cpu.to_owned(), percent);
    }
    for (key, part, field) in CARRIED {
        let value = child_mut(object, part).remove(field).unwrap_or_default();
        if value.is_null() || value.as_array().is_some_and(Vec::is_empty) {
            continue;
        }
        let annotations = metadata_mut(object).entry("annotations").or_insert_with(|| json!({}));
        if let Some(annotations) = annotations.as_object_mut() {
            annotations.insert(key.to_owned(), value.to_string().into());
        }
    }
    absent(child_mut(object, "status"), "currentReplicas", 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_missing_from_v1_round_trip_unchanged() {
        let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}});
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
        let mut stored = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3, "metrics": [cpu, memory], "behavior": {"scaleUp": {}}}});
        autoscaler::defaults(&mut stored);
        let mut old = stored.clone();
        from_stored(&mut old);
        assert_eq!((&old["spec"][CPU], &old["spec"]["metrics"]), (&json!(50), &Value::Null));
        let carried = meta::annotation(&old, CARRIED[0].0).expect("the other metric");
        assert_eq!(serde_json::from_str::<Value>(carried).expect("JSON"), json!([memory]));
        to_stored(&mut old);
        let status = |object: &mut Object| child_mut(object, "status").remove("currentReplicas");
        status(&mut old);
        assert_eq!(old, stored);
    }

    #[test]
    fn a_v1_autoscaler_targets_cpu_utilization() {
        let mut object = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3}});
        defaults(&mut object);
        assert_eq!(object["spec"][CPU], 80);
        to_stored(&mut object);
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        assert!(object["spec"].get(CPU).is_none());
    }
}
