//! Client-side apply against a server: applying A and then B equals applying B alone, and applying B again changes
//! nothing.

use serde_json::{Value, json};

use crate::patch::{Patch, apply_patch, three_way};
use crate::{
    FieldValidation, Kind, Kinds, NewObject, Object, conform_object, prepare_create, prepare_update, validate_create,
    validate_update,
};

fn now() -> jiff::Timestamp {
    jiff::Timestamp::UNIX_EPOCH
}

fn stored(kind: &Kind, object: Object) -> Object {
    conform_object(kind, object, FieldValidation::Strict).expect("of its type").object
}

fn applied(live: Option<&Object>, manifest: &Value) -> Object {
    let kinds = Kinds::builtin();
    let kind = kinds.of(manifest).expect("served");
    let wanted = three_way::with_last_applied(manifest);
    let Some(live) = live else {
        let mut new = stored(kind, wanted);
        prepare_create(kind, &mut new, &NewObject { now: now(), uid: "u", namespace: "default" });
        assert_eq!(validate_create(kind, &new), [], "{manifest}");
        return new;
    };
    let last = three_way::last_applied(live);
    let Some(change) = three_way::strategic(last.as_ref(), &wanted, live) else { return live.clone() };
    let next = apply_patch(kind, live, &Patch::Strategic(change.clone())).expect("a good patch");
    let mut next = stored(kind, next);
    prepare_update(kind, "", live, &mut next, now());
    assert_eq!(validate_update(kind, "", live, &next), [], "{change}");
    next
}

/// The object without the fields that record its history.
fn content(mut object: Object) -> Object {
    let metadata = object["metadata"].as_object_mut().expect("metadata");
    metadata.remove("generation");
    metadata["annotations"].as_object_mut().expect("that of apply").remove(three_way::LAST_APPLIED);
    object
}

/// Applies every manifest on top of every other one.
fn all_ways(manifests: &[Value]) {
    for first in manifests {
        let created = applied(None, first);
        assert_eq!(applied(Some(&created), first), created, "the second time changes something: {first}");
        for second in manifests {
            let changed = applied(Some(&created), second);
            let alone = content(applied(None, second));
            assert_eq!(content(changed.clone()), alone, "from\n{first}\nto\n{second}");
            assert_eq!(applied(Some(&changed), second), changed, "from\n{first}\nto\n{second}, twice");
        }
    }
}

fn deployment(pod: Value) -> Value {
    let mut spec = json!({"containers": [{"name": "c", "image": "i"}]});
    spec.as_object_mut().unwrap().extend(pod.as_object().unwrap().clone());
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {
        "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": spec}}})
}

fn of_container(field: &str, values: &[Value]) -> Vec<Value> {
    let with = |value: &Value| {
        deployment(
            json!({"containers": [{"name": "c", "image": "i", (field): value}], "volumes": [{"name": "v"}, {"name": "w"}]}),
        )
    };
    values.iter().map(with).collect()
}

fn of_pod(field: &str, values: &[Value]) -> Vec<Value> {
    values.iter().map(|value| deployment(json!({(field): value}))).collect()
}

#[test]
fn lists_of_containers() {
    let from = |path: &str| json!({"name": "A", "valueFrom": {"fieldRef": {"fieldPath": path}}});
    all_ways(&of_container(
        "env",
        &[
            Value::Null,
            json!([]),
            json!([{"name": "A", "value": "1"}]),
            json!([{"name": "A", "value": null}]),
            json!([{"name": "A", "value": ""}, {"name": "B", "value": "$(A)"}]),
            json!([{"name": "B", "value": "2"}, {"name": "A", "value": "1"}]),
            json!([{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)"}, {"name": "A", "value": "2"}]),
            json!([{"name": "A", "value": "2"}, {"name": "A", "value": "1"}]),
            json!([from("metadata.name")]),
            json!([from("spec.nodeName"), {"name": "A", "value": "3"}]),
        ],
    ));
    all_ways(&of_container(
        "ports",
        &[
            Value::Null,
            json!([{"containerPort": 53}]),
            json!([{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53}]),
            json!([{"containerPort": 53, "name": "dns"}, {"containerPort": 53, "protocol": "UDP"}]),
            json!([{"containerPort": 80, "name": "http"}, {"containerPort": 53, "protocol": "UDP", "name": "dns"}]),
            json!([{"containerPort": 53, "hostPort": 53, "hostIP": "10.0.0.1"}, {"containerPort": 53, "hostPort": 53, "hostIP": "10.0.0.2"}]),
        ],
    ));
    all_ways(&of_container(
        "volumeMounts",
        &[
            json!([]),
            json!([{"name": "v", "mountPath": "/a"}]),
            json!([{"name": "w", "mountPath": "/a", "readOnly": true}, {"name": "w", "mountPath": "/b"}]),
            json!([{"name": "v", "mountPath": "/b", "subPath": "x", "readOnly": false}, {"name": "v", "mountPath": "/a"}]),
        ],
    ));
    all_ways(&of_container("args", &[Value::Null, json!([]), json!(["a", "a"]), json!(["a"]), json!(["b", "a"])]));
    all_ways(&of_container(
        "envFrom",
        &[json!([]), json!([{"configMapRef": {"name": "a"}}, {"configMapRef": {"name": "a"}, "prefix": "P"}])],
    ));
}

#[test]
fn parts_of_containers() {
    all_ways(&of_container(
        "livenessProbe",
        &[
            Value::Null,
            json!({"httpGet": {"port": 80}}),
            json!({"httpGet": {"port": "http", "path": "/x"}, "periodSeconds": 3}),
            json!({"exec": {"command": ["a"]}, "timeoutSeconds": 0}),
            json!({"tcpSocket": {"port": "80a"}, "initialDelaySeconds": 0}),
        ],
    ));
    all_ways(&of_container(
        "resources",
        &[
            Value::Null,
            json!({}),
            json!({"limits": {"cpu": 0.5, "memory": "1024Mi"}}),
            json!({"limits": {"cpu": "500m", "memory": "1Gi"}, "requests": {"cpu": "1e-1"}}),
            json!({"limits": null, "requests": {"memory": 1_073_741_824}}),
        ],
    ));
    all_ways(&of_container(
        "securityContext",
        &[
            Value::Null,
            json!({}),
            json!({"runAsNonRoot": false, "capabilities": {"drop": ["ALL"]}}),
            json!({"runAsUser": 0, "capabilities": {"add": ["NET_ADMIN"], "drop": null}}),
        ],
    ));
}

#[test]
fn lists_of_pods() {
    let selector = json!({"matchLabels": {"a": "b"}});
    let spread = |when: &str, skew: i64| json!({"topologyKey": "zone", "whenUnsatisfiable": when, "maxSkew": skew, "labelSelector": selector});
    for (field, values) in [
        (
            "tolerations",
            vec![
                json!([]),
                json!([{"operator": "Exists"}]),
                json!([{"key": "a", "operator": "Exists"}, {"key": "a", "value": "b", "effect": "NoExecute"}]),
            ],
        ),
        (
            "hostAliases",
            vec![
                Value::Null,
                json!([{"ip": "10.0.0.1", "hostnames": ["a"]}]),
                json!([{"ip": "10.0.0.1", "hostnames": ["b"]}, {"ip": "10.0.0.1", "hostnames": ["a"]}]),
                json!([{"ip": "10.0.0.2", "hostnames": ["a"]}, {"ip": "10.0.0.1"}]),
            ],
        ),
        (
            "imagePullSecrets",
            vec![
                json!([]),
                json!([{"name": "a"}]),
                json!([{"name": "a"}, {"name": "a"}]),
                json!([{"name": "b"}, {"name": "a"}]),
                json!([{"name": "b"}, {}]),
            ],
        ),
        (
            "topologySpreadConstraints",
            vec![
                json!([]),
                json!([spread("DoNotSchedule", 1)]),
                json!([spread("ScheduleAnyway", 1), spread("DoNotSchedule", 2)]),
                json!([spread("DoNotSchedule", 1), spread("ScheduleAnyway", 1)]),
            ],
        ),
        (
            "volumes",
            vec![
                json!([]),
                json!([{"name": "v"}]),
                json!([{"name": "v", "configMap": {"name": "a", "items": [{"key": "a", "path": "b"}]}}, {"name": "w", "emptyDir": {}}]),
                json!([{"name": "w", "emptyDir": {"sizeLimit": "1024Mi"}}, {"name": "v", "secret": {"secretName": "s", "defaultMode": 256}}]),
                json!([{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]),
            ],
        ),
        (
            "initContainers",
            vec![
                Value::Null,
                json!([{"name": "a", "image": "i"}, {"name": "b", "image": "i:1"}]),
                json!([{"name": "b", "image": "i:2", "restartPolicy": "Always"}, {"name": "x", "image": "i"}, {"name": "a", "image": "i"}]),
            ],
        ),
        (
            "nodeSelector",
            vec![Value::Null, json!({}), json!({"a": "b"}), json!({"a": null}), json!({"a": "", "c": "d"})],
        ),
        (
            "dnsConfig",
            vec![
                Value::Null,
                json!({"options": [{"name": "ndots", "value": "2"}], "searches": ["a", "b"]}),
                json!({"nameservers": ["10.0.0.1"], "searches": ["b"]}),
            ],
        ),
        ("terminationGracePeriodSeconds", vec![Value::Null, json!(0), json!(5)]),
        ("serviceAccountName", vec![Value::Null, json!(""), json!("a"), json!("b")]),
        ("hostNetwork", vec![Value::Null, json!(false), json!(true)]),
    ] {
        all_ways(&of_pod(field, &values));
    }
}

#[test]
fn other_kinds() {
    let of = |kind: &str, fields: Value| {
        let (api_version, kind) = kind.rsplit_once('/').expect("version and kind");
        let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}});
        object.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        object
    };
    let dns = |name: &str, protocol: &str| json!({"name": name, "port": 53, "protocol": protocol});
    let path = |path: &str, port: Value| json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": "s", "port": port}}});
    for (kind, field, values) in [
        (
            "v1/Service",
            "spec",
            vec![
                json!({"ports": [{"port": 80}], "selector": {"a": "b"}}),
                json!({"ports": [{"port": 80, "targetPort": "http", "name": "x"}, {"port": 81, "name": "y"}]}),
                json!({"ports": [dns("u", "UDP"), dns("t", "TCP")], "sessionAffinity": "ClientIP"}),
                json!({"ports": [dns("t", "TCP"), dns("u", "UDP")], "selector": null}),
                json!({"ports": [{"port": 53, "protocol": "UDP", "targetPort": 5353}], "publishNotReadyAddresses": true}),
            ],
        ),
        (
            "networking.k8s.io/v1/Ingress",
            "spec",
            vec![
                json!({"rules": [{"host": "a.com", "http": {"paths": [path("/", json!({"number": 80}))]}}]}),
                json!({"rules": [{"host": "a.com", "http": {"paths": [path("/a", json!({"name": "x"}))]}}, {"host": "a.com", "http": {"paths": [path("/b", json!({"number": 80}))]}}]}),
                json!({"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}, "tls": [{"hosts": ["a.com"]}, {"hosts": ["a.com"]}]}),
            ],
        ),
        (
            "networking.k8s.io/v1/NetworkPolicy",
            "spec",
            vec![
                json!({"podSelector": {}}),
                json!({"podSelector": {"matchLabels": {"a": "b"}}, "ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": 80}, {"port": 80}]}]}),
                json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}),
                json!({"podSelector": {}, "policyTypes": ["Egress", "Ingress"], "egress": []}),
            ],
        ),
        (
            "v1/ConfigMap",
            "data",
            vec![Value::Null, json!({}), json!({"a": null}), json!({"a": "1", "b": "x  \n"}), json!({"b": "2"})],
        ),
        (
            "v1/ServiceAccount",
            "imagePullSecrets",
            vec![Value::Null, json!([{"name": "a"}]), json!([{"name": "b"}, {"name": "a"}])],
        ),
        (
            "v1/ServiceAccount",
            "secrets",
            vec![json!([]), json!([{"name": "a"}, {"name": "a", "namespace": "b"}]), json!([{"name": "b"}])],
        ),
        (
            "v1/Endpoints",
            "subsets",
            vec![
                Value::Null,
                json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 80}]}]),
                json!([{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 53, "name": "a", "protocol": "UDP"}, {"port": 53, "name": "b"}]}]),
            ],
        ),
        (
            "v1/PersistentVolume",
            "spec",
            vec![
                json!({"capacity": {"storage": "1024Mi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}}),
                json!({"capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteMany", "ReadWriteOnce"], "hostPath": {"path": "/a"}, "mountOptions": ["ro"]}),
            ],
        ),
        (
            "v1/Node",
            "spec",
            vec![
                json!({"taints": [{"key": "a", "effect": "NoSchedule"}]}),
                json!({"taints": [{"key": "a", "effect": "NoExecute"}, {"key": "a", "effect": "NoSchedule"}], "unschedulable": true}),
                json!({}),
            ],
        ),
        (
            "apps/v1/Deployment",
            "spec",
            [
                json!({}),
                json!({"replicas": 0, "strategy": {"type": "Recreate"}}),
                json!({"replicas": 3, "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": "0%"}}, "paused": true}),
                json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": null}, "paused": false, "minReadySeconds": 0}),
            ]
            .into_iter()
            .map(|fields| {
                let mut spec = deployment(json!({}))["spec"].take();
                spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
                spec
            })
            .collect(),
        ),
    ] {
        all_ways(&values.into_iter().map(|value| of(kind, json!({(field): value}))).collect::<Vec<_>>());
    }
}

#[test]
fn metadata() {
    let of = |metadata: Value| {
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}});
        object["metadata"].as_object_mut().unwrap().extend(metadata.as_object().unwrap().clone());
        object
    };
    all_ways(&[
        of(json!({})),
        of(json!({"labels": null, "annotations": null, "creationTimestamp": null})),
        of(json!({"labels": {"a": "b", "c": ""}, "annotations": {"x": "y"}})),
        of(json!({"labels": {"a": null}, "finalizers": ["a.com/b", "a.com/c"]})),
        of(json!({"labels": {}, "finalizers": ["a.com/c"]})),
    ]);
}
