//! StatefulSet: pods with stable names and storage, created and replaced in order.

use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules, owned_pods, persistent_volume_claim};
use crate::Object;
use crate::defaults::template;
use crate::fields::{absent, items, present, replace, text};
use crate::meta::child_mut;
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, number};
use crate::validate::{Causes, dns_label, pod, storage, workload};

pub static KIND: KindDef = KindDef {
    short_names: &["sts"],
    categories: &["all"],
    has_status: true,
    has_scale: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, \
              spec: {containers: [{name: c, image: nginx}]}}}}",
    rules: Rules {
        name: dns_label,
        defaults,
        validate,
        validate_create,
        validate_update,
        validate_status,
        columns: &[
            NAME,
            Column::text("Ready", "Number of the pod with ready state").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("apps", "v1", "StatefulSet", "statefulsets")
};

const RETENTION: [&str; 2] = ["Retain", "Delete"];
/// The spec fields that may be updated.
const MUTABLE: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

fn defaults(set: &mut Object) {
    let spec = child_mut(set, "spec");
    absent(spec, "podManagementPolicy", "OrderedReady");
    absent(spec, "replicas", 1);
    absent(spec, "revisionHistoryLimit", 10);
    absent(spec, "updateStrategy", Map::new());
    if let Some(strategy) = present(spec, "updateStrategy") {
        // As in Kubernetes, an explicit type does not imply `rollingUpdate`.
        if strategy.get("type").is_none_or(Value::is_null) {
            absent(strategy, "type", "RollingUpdate");
            absent(strategy, "rollingUpdate", Map::new());
        }
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate")
            && let Some(rolling) = present(strategy, "rollingUpdate")
        {
            absent(rolling, "partition", 0);
        }
    }
    if let Some(ordinals) = present(spec, "ordinals") {
        absent(ordinals, "start", 0);
    }
    absent(spec, "persistentVolumeClaimRetentionPolicy", Map::new());
    if let Some(policy) = present(spec, "persistentVolumeClaimRetentionPolicy") {
        absent(policy, "whenDeleted", "Retain");
        absent(policy, "whenScaled", "Retain");
    }
    for claim in spec.get_mut("volumeClaimTemplates").and_then(Value::as_array_mut).into_iter().flatten() {
        (persistent_volume_claim::KIND.rules.defaults)(claim);
        if let Some(claim) = claim.as_object_mut() {
            claim.insert("apiVersion".to_owned(), "v1".into());
            claim.insert("kind".to_owned(), "PersistentVolumeClaim".into());
        }
    }
    template(spec);
    let status = child_mut(set, "status");
    absent(status, "replicas", 0);
    absent(status, "availableReplicas", 0);
}

/// Validates the fields that no update can change.
fn validate_create(set: &Object, causes: &mut Causes) {
    let spec = &set["spec"];
    for (at, claim) in items(&spec["volumeClaimTemplates"]).iter().enumerate() {
        storage::claim(&claim["spec"], &format_args!("spec.volumeClaimTemplates[{at}].spec"), causes);
    }
    causes.form("spec.serviceName", text(spec, "serviceName"), dns_label);
}

fn validate(set: &Object, causes: &mut Causes) {
    crate::rollback::validate(set, causes);
    let spec = &set["spec"];
    let policies = ["OrderedReady", "Parallel"];
    if !policies.contains(&text(spec, "podManagementPolicy")) {
        let why = "must be 'OrderedReady' or 'Parallel'";
        causes.invalid("spec.podManagementPolicy", &spec["podManagementPolicy"], why);
    }
    strategy(&spec["updateStrategy"], causes);
    for field in ["whenDeleted", "whenScaled"] {
        let policy = text(&spec["persistentVolumeClaimRetentionPolicy"], field);
        if !RETENTION.contains(&policy) {
            let path = format!("spec.persistentVolumeClaimRetentionPolicy.{field}");
            causes.not_supported(path, policy, &RETENTION);
        }
    }
    causes.not_negative("spec.replicas", &spec["replicas"]);
    causes.not_negative("spec.minReadySeconds", &spec["minReadySeconds"]);
    causes.not_negative("spec.ordinals.start", &spec["ordinals"]["start"]);
    if spec["selector"].is_null() {
        causes.required("spec.selector", "");
    }
    workload::not_empty(&spec["selector"], "statefulset", causes);
    if !workload::selector_of(spec, causes) {
        causes.invalid("spec.selector", &spec["selector"], "invalid label selector");
    }
    pod::template(&effective_template(spec), &"spec.template", causes);
    owned_pods::run_always(&spec["template"], "StatefulSet", causes);
}

/// The template as the controller uses it: it overwrites the host name and the subdomain, and each claim replaces the volume of its name.
fn effective_template(spec: &Value) -> Value {
    let mut template = spec["template"].clone();
    let mut volumes: Vec<Value> = Vec::new();
    for claim in items(&spec["volumeClaimTemplates"]) {
        let name = text(&claim["metadata"], "name");
        let volume = json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        if !volumes.contains(&volume) {
            volumes.push(volume);
        }
    }
    let mut own = items(&template["spec"]["volumes"]).to_vec();
    own.retain(|volume| volumes.iter().all(|claim| claim["name"] != volume["name"]));
    volumes.extend(own);
    let pod = child_mut(&mut template, "spec");
    pod.remove("hostname");
    pod.remove("subdomain");
    pod.insert("volumes".to_owned(), volumes.into());
    template
}

fn strategy(strategy: &Value, causes: &mut Causes) {
    let (path, rolling) = ("spec.updateStrategy", &strategy["rollingUpdate"]);
    match text(strategy, "type") {
        "OnDelete" if !rolling.is_null() => {
            let why = "only allowed for updateStrategy 'RollingUpdate'";
            causes.invalid(format!("{path}.rollingUpdate"), rolling, why);
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            causes.not_negative(format!("{path}.rollingUpdate.partition"), &rolling["partition"]);
            let (most, path) = (&rolling["maxUnavailable"], format!("{path}.rollingUpdate.maxUnavailable"));
            let amount = workload::amount(most, &path, causes);
            if amount == Some(0) {
                causes.invalid(&path, most, "cannot be 0");
            }
            if most.is_string() && amount.is_some_and(|percent| percent > 100) {
                causes.invalid(&path, most, "must not be greater than 100%");
            }
        }
        _ => causes.invalid(path, strategy, "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (mut before, mut after) = (old["spec"].clone(), new["spec"].clone());
    for side in [&mut before, &mut after] {
        MUTABLE.iter().for_each(|field| replace(side, field, Value::Null));
    }
    if before != after {
        causes.forbidden("spec", "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden");
    }
}

fn validate_status(old: &Object, new: &Object, causes: &mut Causes) {
    let replicas = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
    let at_most = [
        ("readyReplicas", "replicas"),
        ("currentReplicas", "replicas"),
        ("updatedReplicas", "replicas"),
        ("availableReplicas", "replicas"),
        ("availableReplicas", "readyReplicas"),
    ];
    workload::counts(new, &replicas, &at_most, causes);
    owned_pods::collisions(old, new, causes);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let ready = format!("{}/{}", number(&status["readyReplicas"]), number(&spec["replicas"]));
    let [age, containers, images, _] = row.end_of_workload();
    vec![row.name(), ready.into(), age, containers, images]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validate::tests::{create, problems};

    fn set(change: impl FnOnce(&mut Value)) -> Object {
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let container = json!({"name": "c", "image": "a", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let mut spec = json!({
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        });
        change(&mut spec);
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "s"}, "spec": spec})
    }

    fn wrong_port(spec: &mut Value) {
        spec["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "protocol": "tcp"}]);
    }

    #[test]
    fn templates_are_validated_as_the_controller_uses_them() {
        let fields = |change: fn(&mut Value)| -> Vec<String> {
            problems(set(change)).iter().map(|problem| problem.split(':').next().unwrap().to_owned()).collect()
        };
        let overwritten = |spec: &mut Value| {
            spec["template"]["spec"]["hostname"] = "Not Valid".into();
            spec["template"]["spec"]["volumes"] = json!([{"name": "data", "hostPath": {"path": ""}}]);
        };
        assert_eq!(fields(overwritten), [""; 0]);
        assert_eq!(fields(wrong_port), ["spec.template.spec.containers[0].ports[0].protocol"]);
        assert_eq!(
            fields(|spec| spec["volumeClaimTemplates"] = json!([])),
            ["spec.template.spec.containers[0].volumeMounts[0].name"]
        );
        assert_eq!(
            fields(|spec| spec["volumeClaimTemplates"][0]["spec"] = json!({})),
            ["spec.volumeClaimTemplates[0].spec.accessModes", "spec.volumeClaimTemplates[0].spec.resources[storage]"]
        );
        assert_eq!(fields(|spec| spec["serviceName"] = "a.b".into()), ["spec.serviceName"]);
    }

    #[test]
    fn a_stored_invalid_set_can_be_changed_but_not_made_worse() {
        let (kind, old) = create(set(|spec| {
            wrong_port(spec);
            spec["volumeClaimTemplates"][0]["spec"] = json!({});
        }));
        let causes = |subresource: &str, change: fn(&mut Value)| {
            let mut new = old.clone();
            change(&mut new);
            crate::validate_update(&kind, subresource, &old, &new).len()
        };
        assert_eq!(causes("", |set| set["spec"]["replicas"] = 0.into()), 0);
        assert_eq!(causes("", |set| set["metadata"]["finalizers"] = json!(["orphan"])), 0);
        assert_eq!(causes("status", |set| set["status"]["replicas"] = 1.into()), 0);
        assert_eq!(causes("", |set| set["spec"]["template"]["spec"]["containers"][0]["image"] = "b".into()), 0);
        assert_eq!(causes("", |set| set["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([])), 0);
        assert_eq!(causes("", |set| set["spec"]["template"]["spec"]["dnsPolicy"] = "Other".into()), 1);
    }

    /// Also covers kinds that are added later.
    #[test]
    fn every_kind_with_a_pod_template_validates_it() {
        let mut checked = 0;
        for def in super::super::BUILTIN {
            let mut object = crate::yaml::value(def.example).unwrap();
            let places = ["/template", "/spec/template", "/spec/jobTemplate/spec/template"];
            let Some(place) = places.into_iter().find(|place| object.pointer(place).is_some()) else { continue };
            object.pointer_mut(place).unwrap()["spec"]["dnsPolicy"] = "Other".into();
            (def.rules.defaults)(&mut object);
            let mut causes = Causes::default();
            (def.rules.validate)(&object, &mut causes);
            assert!(causes.into_list().iter().any(|cause| cause.field.ends_with("spec.dnsPolicy")), "{}", def.kind);
            checked += 1;
        }
        assert!(checked >= 8, "{checked}");
    }
}
