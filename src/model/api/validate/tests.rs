mod objects;
mod pods;
mod volumes;
mod workloads;

use serde_json::{Value, json};

use crate::{
    FieldValidation, Kind, Kinds, NewObject, Object, conform_object, prepare_create, prepare_update, validate_create,
    validate_update,
};

fn now() -> jiff::Timestamp {
    jiff::Timestamp::from_second(1_700_000_000).expect("in range")
}

/// A new object as a create produces it, defaulted and normalized, with its kind. Unknown fields are rejected.
pub fn create(object: Object) -> (std::sync::Arc<Kind>, Object) {
    let kinds = Kinds::builtin();
    let kind = kinds.of(&object).expect("served").clone();
    let mut object = conform_object(&kind, object, FieldValidation::Strict).expect("an object of its type").object;
    prepare_create(&kind, &mut object, &NewObject { now: now(), uid: "u", namespace: "default" });
    (kind, object)
}

/// The problems of a new object, as `field: message`.
pub fn problems(object: Object) -> Vec<String> {
    let (kind, object) = create(object);
    validate_create(&kind, &object).into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
}

pub fn problems_of_change(old: Object, change: impl FnOnce(&mut Object)) -> Vec<String> {
    let (kind, old) = create(old);
    assert_eq!(validate_create(&kind, &old), [], "the old object is good");
    let mut new = old.clone();
    change(&mut new);
    prepare_update(&kind, "", &old, &mut new, now());
    validate_update(&kind, "", &old, &new).into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
}

/// The errors for a status write. The old object keeps the status that it was given.
pub fn problems_of_status(object: Object, change: impl FnOnce(&mut Object)) -> Vec<String> {
    let status = object["status"].clone();
    let (kind, mut old) = create(object);
    old["status"].as_object_mut().expect("a status").extend(status.as_object().cloned().unwrap_or_default());
    let mut new = old.clone();
    change(&mut new);
    prepare_update(&kind, "status", &old, &mut new, now());
    validate_update(&kind, "status", &old, &new).into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
}

pub fn pod(spec: Value) -> Object {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec})
}

fn pod_with(field: &str, value: Value) -> Object {
    let mut pod = pod(json!({"containers": [{"name": "c", "image": "nginx"}]}));
    pod["spec"][field] = value;
    pod
}

fn container_with(field: &str, value: Value) -> Object {
    let mut pod = pod(json!({"containers": [{"name": "c", "image": "nginx"}]}));
    pod["spec"]["containers"][0][field] = value;
    pod
}

fn deployment() -> Object {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "nginx"}]}}}})
}

#[test]
fn good_objects_have_no_problems() {
    assert_eq!(problems(deployment()), [""; 0]);
    assert_eq!(problems(pod_with("tolerations", json!([{"key": "k", "operator": "Exists"}]))), [""; 0]);
    assert_eq!(problems(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n-1.example"}})), [""; 0]);
    assert_eq!(
        problems(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"a.b_c-D": "x"}})),
        [""; 0]
    );
}

#[test]
fn invalid_pods_are_rejected_with_kubernetes_messages() {
    for (object, want) in [
        (pod(json!({"containers": []})), "spec.containers: Required value"),
        (pod(json!({"containers": [{"name": "c"}]})), "spec.containers[0].image: Required value"),
        (
            pod_with("restartPolicy", json!("Sometimes")),
            "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
        ),
        (
            container_with("ports", json!([{"containerPort": 70000}])),
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
        ),
        (
            container_with("resources", json!({"limits": {"cpu": "1"}, "requests": {"cpu": "2"}})),
            "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
        ),
        (
            container_with("volumeMounts", json!([{"name": "v", "mountPath": "/v"}])),
            "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
        ),
        (container_with("env", json!([{"name": "", "value": "x"}])), "spec.containers[0].env[0].name: Required value"),
        (
            container_with("livenessProbe", json!({"periodSeconds": 1})),
            "spec.containers[0].livenessProbe: Required value: must specify a handler type",
        ),
        (
            pod_with("tolerations", json!([{"key": "a", "operator": "Maybe"}])),
            "spec.tolerations[0].operator: Unsupported value: \"Maybe\": supported values: \"Equal\", \"Exists\"",
        ),
        (
            pod_with(
                "affinity",
                json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Is", "values": ["b"]}]}]}}}),
            ),
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].operator: Invalid value: \"Is\": not a valid selector operator",
        ),
        (
            pod(json!({"containers": [{"name": "c", "image": "x"}, {"name": "c", "image": "x"}]})),
            "spec.containers[1].name: Duplicate value: \"c\"",
        ),
    ] {
        assert_eq!(problems(object), [want]);
    }
}

#[test]
fn invalid_names_and_labels_are_rejected_with_kubernetes_messages() {
    let mut bad = pod(json!({"containers": [{"name": "c", "image": "x"}]}));
    bad["metadata"]["name"] = "Bad_Name".into();
    let [problem] = &problems(bad.clone())[..] else { panic!("one problem") };
    assert!(
        problem
            .starts_with("metadata.name: Invalid value: \"Bad_Name\": a lowercase RFC 1123 subdomain must consist of"),
        "{problem}"
    );
    bad["metadata"] = json!({});
    assert_eq!(problems(bad.clone()), ["metadata.name: Required value: name or generateName is required"]);
    bad["metadata"] = json!({"name": "a", "labels": {"a": "-x-"}});
    let [problem] = &problems(bad)[..] else { panic!("one problem") };
    assert!(
        problem.starts_with("metadata.labels: Invalid value: \"-x-\": a valid label must be an empty string"),
        "{problem}"
    );
    let [problem] = &problems(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "a.b"}}))[..] else {
        panic!("one problem")
    };
    assert!(problem.contains("a lowercase RFC 1123 label"), "{problem}");
}

#[test]
fn invalid_deployments_are_rejected_with_kubernetes_messages() {
    let with = |change: &dyn Fn(&mut Value)| {
        let mut object = deployment();
        change(&mut object["spec"]);
        problems(object)
    };
    assert_eq!(
        with(&|spec| spec["selector"] = json!({"matchLabels": {"x": "y"}})),
        ["spec.template.metadata.labels: Invalid value: {\"a\":\"b\"}: `selector` does not match template `labels`"]
    );
    assert_eq!(
        with(&|spec| {
            spec.as_object_mut().expect("a map").remove("selector");
        }),
        [
            "spec.selector: Required value",
            "spec.template.metadata.labels: Invalid value: {\"a\":\"b\"}: `selector` does not match template `labels`"
        ]
    );
    assert_eq!(
        with(&|spec| spec["strategy"] = json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}})),
        ["spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0"]
    );
    assert_eq!(
        with(&|spec| spec["strategy"] = json!({"type": "Recreate", "rollingUpdate": {"maxSurge": 1}})),
        ["spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy `type` is 'Recreate'"]
    );
    let [problem] = &with(&|spec| spec["strategy"] = json!({"rollingUpdate": {"maxSurge": "abc"}}))[..] else {
        panic!("one problem")
    };
    assert!(
        problem.starts_with(
            "spec.strategy.rollingUpdate.maxSurge: Invalid value: \"abc\": a valid percent string must be"
        ),
        "{problem}"
    );
    assert_eq!(
        with(&|spec| spec["replicas"] = json!(-1)),
        ["spec.replicas: Invalid value: -1: must be greater than or equal to 0"]
    );
}

#[test]
fn immutable_fields_cannot_change() {
    for kind in ["Deployment", "ReplicaSet", "DaemonSet"] {
        let mut workload = deployment();
        workload["kind"] = kind.into();
        assert_eq!(
            problems_of_change(workload, |d| {
                d["spec"]["selector"] = json!({"matchLabels": {"a": "c"}});
                d["spec"]["template"]["metadata"]["labels"] = json!({"a": "c"});
            }),
            ["spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"c\"}}: field is immutable"],
            "{kind}"
        );
    }
    let immutable = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "immutable": true, "data": {"a": "b"}});
    assert_eq!(
        problems_of_change(immutable, |c| c["data"]["a"] = "z".into()),
        ["data: Forbidden: field is immutable when `immutable` is set"]
    );
    assert_eq!(
        problems_of_change(deployment(), |d| d["metadata"]["uid"] = "other".into()),
        ["metadata.uid: Invalid value: \"other\": field is immutable"]
    );
}

#[test]
fn landlock_annotations_must_name_containers_and_are_immutable() {
    let confined = |name: &str, rules: &str| {
        let mut pod = pod_with("nodeName", json!("n1"));
        pod["metadata"]["annotations"] = json!({(format!("landlock.phalanx.dev/{name}")): rules});
        pod
    };
    let name = pod_with("nodeName", json!("n1"))["spec"]["containers"][0]["name"].as_str().unwrap().to_owned();
    let field = |name: &str| format!("metadata.annotations[landlock.phalanx.dev/{name}]");
    assert_eq!(problems(confined(&name, "write=/tmp")), [] as [String; 0]);
    let missing = problems(confined("typo", "write=/tmp"));
    assert_eq!(missing, [format!("{}: Invalid value: \"typo\": container not found", field("typo"))]);
    let bad = problems(confined(&name, "write=tmp"));
    assert!(bad.len() == 1 && bad[0].contains("invalid Landlock rules: \"tmp\" is not an absolute path"), "{bad:?}");
    let change = |key: &str, value: Value| {
        let key = format!("landlock.phalanx.dev/{key}");
        problems_of_change(confined(&name, "write=/tmp"), |pod| pod["metadata"]["annotations"][key] = value)
    };
    assert!(change(&name, json!("write=/"))[0].contains("may not add, remove or update Landlock annotations"));
    assert_eq!(change("debugger", json!("write=/tmp")), [] as [String; 0], "an ephemeral container may come");
    assert!(change("debugger", json!("write=tmp"))[0].contains("invalid Landlock rules"));
}

#[test]
fn exclusivity_of_a_scheduled_pod_cannot_change() {
    let change = |pod: &Object, value: Value| {
        problems_of_change(pod.clone(), |pod| pod["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": value}))
    };
    let mut placed = pod_with("nodeName", json!("n1"));
    let field = "metadata.annotations[phalanx.dev/exclusive]";
    let why = "the fencing of a scheduled pod; recreate the pod";
    assert_eq!(change(&placed, json!("true")), [format!("{field}: Forbidden: may not add {why}")]);
    placed["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "true"});
    assert_eq!(change(&placed, json!("true")), [""; 0]);
    assert_eq!(change(&placed, json!("false")), [format!("{field}: Forbidden: may not remove or update {why}")]);
    let waits = pod(json!({"containers": [{"name": "c", "image": "nginx"}]}));
    assert_eq!(change(&waits, json!("true")), [""; 0], "nothing of it runs");
}

#[test]
fn only_some_pod_fields_are_mutable() {
    let pod = || pod(json!({"containers": [{"name": "c", "image": "nginx"}]}));
    assert_eq!(problems_of_change(pod(), |p| p["spec"]["containers"][0]["image"] = "nginx:2".into()), [""; 0]);
    assert_eq!(problems_of_change(pod(), |p| p["spec"]["tolerations"] = json!([{"operator": "Exists"}])), [""; 0]);
    let [problem] = &problems_of_change(pod(), |p| p["spec"]["restartPolicy"] = "Never".into())[..] else {
        panic!("one problem")
    };
    assert!(
        problem.starts_with("spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`"),
        "{problem}"
    );
    assert!(problem.ends_with("\nspec.restartPolicy: \"Always\" -> \"Never\""), "{problem}");
}

#[test]
fn secrets_have_the_keys_of_their_type() {
    assert_eq!(
        problems(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x"}, "type": "kubernetes.io/tls"})),
        ["data[tls.crt]: Required value", "data[tls.key]: Required value"]
    );
    let [problem] = &problems(
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": {"a/b": "c"}}),
    )[..] else {
        panic!("one problem")
    };
    assert!(problem.starts_with("data[a/b]: Invalid value: \"a/b\": a valid config key must consist of"), "{problem}");
}

/// The errors for a patch through `pods/resize`.
fn problems_of_resize(pod: Object, change: impl FnOnce(&mut Object)) -> Vec<String> {
    let (kind, old) = create(pod);
    assert_eq!(validate_create(&kind, &old), [], "the old object is good");
    let mut new = old.clone();
    change(&mut new);
    prepare_update(&kind, "resize", &old, &mut new, now());
    validate_update(&kind, "resize", &old, &new).into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
}

#[test]
fn a_resize_changes_cpu_and_memory_and_nothing_else() {
    let resources = |cpu: &str| json!({"requests": {"cpu": cpu, "memory": "64Mi"}, "limits": {"memory": "128Mi"}});
    let old = pod(json!({
        "containers": [{"name": "c", "image": "nginx", "resources": resources("100m")}],
        "initContainers": [
            {"name": "i", "image": "nginx", "resources": resources("100m")},
            {"name": "s", "image": "nginx", "restartPolicy": "Always", "resources": resources("100m")},
        ],
    }));
    let refused = |path: &str, value: Value| {
        problems_of_resize(old.clone(), |pod| {
            let (parent, field) = path.rsplit_once('/').expect("a path");
            match value {
                Value::Null => {
                    drop(pod.pointer_mut(parent).expect("there").as_object_mut().expect("fields").remove(field))
                }
                value => pod.pointer_mut(parent).expect("there")[field] = value,
            }
        })
    };
    let none: [&str; 0] = [];
    assert_eq!(refused("/spec/containers/0/resources", resources("200m")), none);
    assert_eq!(refused("/spec/initContainers/1/resources", resources("200m")), none);
    assert_eq!(refused("/spec/containers/0/image", json!("other")), none, "what is no resource is left as it was");
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    assert_eq!(refused("/spec/containers/0/resizePolicy", policy.clone()), none);
    assert_eq!(refused("/spec/initContainers/0/resources", resources("200m")), none);
    assert_eq!(
        refused("/spec/initContainers/0/resizePolicy", policy),
        [
            "spec.initContainers[0]: Forbidden: non-sidecar init containers with a resize policy of RestartContainer cannot be resized"
        ]
    );
    assert_eq!(
        refused("/spec/initContainers/0/resources/requests/ephemeral-storage", json!("1Gi")),
        ["spec: Forbidden: only cpu and memory resources for init containers are mutable"]
    );
    assert_eq!(
        refused("/spec/containers/0/resources/requests/ephemeral-storage", json!("1Gi")),
        ["spec: Forbidden: only cpu and memory resources are mutable"]
    );
    assert_eq!(
        refused("/spec/containers/0/resources/requests/cpu", Value::Null),
        ["spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed"]
    );
    assert_eq!(
        refused("/spec/containers/0/name", json!("d")),
        ["spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize"]
    );
    let small = pod(
        json!({"containers": [{"name": "c", "image": "nginx", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}]}),
    );
    let guaranteed = problems_of_resize(small, |pod| {
        pod["spec"]["containers"][0]["resources"]["limits"] = json!({"cpu": "1", "memory": "1Gi"});
    });
    assert_eq!(
        guaranteed,
        ["spec: Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing"]
    );
}

#[test]
fn a_pod_with_the_qos_class_of_an_earlier_version_can_be_resized() {
    let resources = json!({"requests": {"cpu": "0"}, "limits": {"cpu": "1", "memory": "1Gi"}});
    let (kind, mut old) = create(pod(json!({"containers": [{"name": "c", "image": "nginx", "resources": resources}]})));
    old["status"]["qosClass"] = "Guaranteed".into();

    let mut new = old.clone();
    new["spec"]["containers"][0]["resources"]["limits"]["cpu"] = "2".into();
    prepare_update(&kind, "resize", &old, &mut new, now());
    assert_eq!(validate_update(&kind, "resize", &old, &new), []);
}

#[test]
fn a_resize_can_change_pod_level_resources() {
    let whole = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"memory": "1Gi"}});
    let mut old = pod(json!({"containers": [{"name": "c", "image": "nginx"}]}));
    old["spec"]["resources"] = whole("1");
    let refused = |to: Value| problems_of_resize(old.clone(), |pod| pod["spec"]["resources"] = to);
    assert_eq!(refused(whole("2")), [""; 0]);
    let without = json!({"requests": {"cpu": "1", "memory": "1Gi"}});
    assert_eq!(refused(without), ["spec.resources.limits: Forbidden: resource limits cannot be removed"]);
}

#[test]
fn resize_policy_must_name_cpu_or_memory_and_fit_the_restart_policy() {
    let policy = |resource: &str, restart: &str| {
        let mut pod = container_with("resizePolicy", json!([{"resourceName": resource, "restartPolicy": restart}]));
        pod["spec"]["restartPolicy"] = "Never".into();
        problems(pod)
    };
    assert_eq!(policy("cpu", "NotRequired"), [""; 0]);
    assert_eq!(
        policy("gpu", "NotRequired"),
        ["spec.containers[0].resizePolicy: Unsupported value: \"gpu\": supported values: \"cpu\", \"memory\""]
    );
    assert_eq!(
        policy("cpu", "RestartContainer"),
        [
            "spec.containers[0].resizePolicy: Invalid value: \"RestartContainer\": must be 'NotRequired' when `restartPolicy` is 'Never'"
        ]
    );
}

#[test]
fn an_nfs_volume_requires_a_server_and_an_absolute_path() {
    let of = |nfs: Value| {
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"}, "spec": {
            "accessModes": ["ReadWriteMany"], "capacity": {"storage": "1Gi"}, "nfs": nfs.clone(),
            "mountOptions": ["nfsvers=4.1", "hard"],
        }});
        (problems(volume), problems(pod_with("volumes", json!([{"name": "v", "nfs": nfs}]))))
    };
    assert_eq!(of(json!({"server": "s", "path": "/exports", "readOnly": true})), (vec![], vec![]));
    let both = |field: &str, why: &str| {
        (vec![format!("spec.nfs.{field}: {why}")], vec![format!("spec.volumes[0].nfs.{field}: {why}")])
    };
    assert_eq!(of(json!({"server": "", "path": "/exports"})), both("server", "Required value"));
    assert_eq!(
        of(json!({"server": "s", "path": "exports"})),
        both("path", "Invalid value: \"exports\": must be an absolute path")
    );
    assert_eq!(
        of(json!({"server": "s", "path": ""})).0,
        ["spec.nfs.path: Required value", "spec.nfs.path: Invalid value: \"\": must be an absolute path"]
    );
}
