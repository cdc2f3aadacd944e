use serde_json::{Value, json};

use super::{WARNINGS_MAX, warnings};
use crate::{Kinds, NewObject, Object, prepare_create, set_defaults, validate_create};

/// The warnings for creating a valid object, and for then updating it with another annotation.
fn said(mut object: Object) -> (Vec<String>, Vec<String>) {
    let kinds = Kinds::builtin();
    let kind = kinds.of(&object).expect("served");
    let new = NewObject { now: jiff::Timestamp::UNIX_EPOCH, uid: "u", namespace: "default" };
    prepare_create(kind, &mut object, &new);
    set_defaults(kind, &mut object);
    assert_eq!(validate_create(kind, &object), [], "{object}");
    assert_eq!(warnings(kind, Some(&object), &object), [""; 0], "nothing has changed");
    let mut changed = object.clone();
    changed["metadata"]["annotations"]["example.org/by"] = "ann".into();
    (warnings(kind, None, &object), warnings(kind, Some(&object), &changed))
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Object {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// The warnings for a pod with these additional spec fields.
fn of_pod(fields: Value) -> Vec<String> {
    let mut spec = json!({"containers": [{"name": "c", "image": "i"}]});
    spec.as_object_mut().expect("fields").extend(fields.as_object().expect("fields").clone());
    let (at_first, later) = said(object("v1", "Pod", "p", spec));
    assert_eq!(later, [""; 0], "a pod is warned of when it is made");
    at_first
}

/// The warnings for a pod with these containers.
fn of_containers(containers: Value) -> Vec<String> {
    of_pod(json!({"containers": containers}))
}

#[test]
fn a_tls_secret_without_pem_produces_a_warning() {
    let of = |certificate: &str, key: &str| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"},
            "type": "kubernetes.io/tls", "stringData": {"tls.crt": certificate, "tls.key": key}});
        said(secret).0
    };
    let pem = "-----BEGIN CERTIFICATE-----";
    assert_eq!(of(pem, pem), [""; 0]);
    assert_eq!(of("LS0t", pem), ["tls: failed to find any PEM data in certificate input"]);
    assert_eq!(of(pem, ""), ["tls: failed to find any PEM data in key input"]);
}

#[test]
fn duplicate_definitions_produce_warnings() {
    let env = json!([
        {"name": "PATH", "value": "/bin"}, {"name": "PATH", "value": "$(PATH):/more"}, {"name": "A", "value": "1"},
        {"name": "A", "value": "2"},
    ]);
    assert_eq!(
        of_containers(json!([{"name": "c", "image": "i", "env": env}])),
        ["spec.containers[0].env[3]: hides previous definition of \"A\", which may be dropped when using apply"]
    );
    let ports = |ports: Value| json!({"name": "c", "image": "i", "ports": ports});
    let mut second = ports(json!([{"containerPort": 80, "name": "web"}, {"containerPort": 80, "protocol": "UDP"}]));
    second["name"] = "d".into();
    assert_eq!(
        of_containers(json!([ports(json!([{"containerPort": 80, "name": "web"}])), second])),
        [
            "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
            "spec.containers[1].ports[0]: duplicate port name \"web\" with spec.containers[0].ports[0], services and probes that \
             select ports by name will use spec.containers[0].ports[0]",
        ]
    );
    let items = json!([{"key": "a", "path": "x"}, {"key": "b", "path": "x/y"}, {"key": "c", "path": "xy"}]);
    let volumes = json!([{"name": "v", "configMap": {"name": "m", "items": items}}]);
    let told = "volume \"v\" (ConfigMap \"m\"): overlapping paths: \"x/y\" with \"x\"";
    assert_eq!(of_pod(json!({"volumes": volumes})), [told]);
}

#[test]
fn ineffective_or_misleading_values_produce_warnings() {
    let limits = json!({"limits": {"memory": "100m", "cpu": "100m"}});
    assert_eq!(
        of_containers(json!([{"name": "c", "image": "i", "resources": limits}])),
        [
            "spec.containers[0].resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer",
            "spec.containers[0].resources.requests[memory]: fractional byte value \"100m\" is invalid, must be an integer",
        ]
    );
    let term = json!({"topologyKey": "kubernetes.io/hostname"});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    assert_eq!(
        of_pod(json!({"affinity": affinity, "nodeSelector": {"beta.kubernetes.io/os": "linux"}})),
        [
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector: a null labelSelector \
             results in matching no pod",
        ]
    );
    assert_eq!(of_pod(json!({})), [""; 0], "most pods are as they should be");
}

#[test]
fn template_warnings_include_the_field_path_and_repeat_on_each_change() {
    let env = json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i", "env": env}]});
    let jobs = json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": spec}}}});
    let told = "env[1]: hides previous definition of \"A\", which may be dropped when using apply";
    let env = format!("spec.jobTemplate.spec.template.spec.containers[0].{told}");
    let name = "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is \
                recommended: [must not contain dots]";
    let (at_first, later) = said(object("batch/v1", "CronJob", "tidy.v1", jobs));
    assert_eq!((at_first, later), (vec![name.to_owned(), env.clone()], vec![env]));
}

#[test]
fn changing_the_image_of_a_plain_process_pod_warns_that_it_is_ignored() {
    let kinds = Kinds::builtin();
    let web = |class: &str, image: &str| {
        let pod = json!({"runtimeClassName": class, "containers": [{"name": "c", "image": image}]});
        object("apps/v1", "Deployment", "web", json!({"template": {"spec": pod}}))
    };
    let told = |old: Object, new: Object| warnings(kinds.of(&new).expect("served"), Some(&old), &new);
    let said = told(web("process", "web:1"), web("process", "web:2"));
    assert!(said.len() == 1 && said[0].starts_with("spec.template.spec.containers[0].image: ignored: "), "{said:?}");
    assert_eq!(told(web("oci", "web:1"), web("oci", "web:2")), [""; 0]);
    let scaled = json!({"replicas": 2, "template": web("process", "web:1")["spec"]["template"]});
    assert_eq!(told(web("process", "web:1"), object("apps/v1", "Deployment", "web", scaled)), [""; 0]);
}

#[test]
fn ignored_service_and_volume_fields_produce_warnings() {
    let ports = json!([{"port": 80}]);
    let headless = json!({"clusterIP": "None", "ports": ports, "sessionAffinity": "ClientIP"});
    let (at_first, later) = said(object("v1", "Service", "s", headless));
    assert_eq!(at_first, ["spec.SessionAffinity is ignored for headless services"]);
    assert_eq!(at_first, later);
    let plain = json!({"clusterIP": "None", "ports": ports});
    assert_eq!(said(object("v1", "Service", "s", plain)).0, [""; 0]);
    let volume = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/x"},
        "persistentVolumeReclaimPolicy": "Recycle"});
    let (told, _) = said(object("v1", "PersistentVolume", "v", volume));
    assert!(told.len() == 1 && told[0].starts_with("spec.persistentVolumeReclaimPolicy: The Recycle"), "{told:?}");
}

#[test]
fn the_number_of_warnings_is_capped() {
    let env: Vec<Value> = (0..1000).map(|_| json!({"name": "A", "value": "1"})).collect();
    assert_eq!(of_containers(json!([{"name": "c", "image": "i", "env": env}])).len(), WARNINGS_MAX);
}
