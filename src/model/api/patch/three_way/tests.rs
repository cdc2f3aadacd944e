use serde_json::json;

use super::*;
use crate::patch::strategic as server;
use crate::{FieldValidation, Kinds, conform_object};

fn deployment(image: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "spec": {"replicas": 2, "template": {"spec": {"containers": [
            {"name": "c", "image": image, "ports": [{"containerPort": 80}]}]}}}})
}

/// The object with the server's defaults.
fn defaulted(image: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"uid": "u"},
        "spec": {"replicas": 2, "revisionHistoryLimit": 10, "template": {"spec": {
            "restartPolicy": "Always", "containers": [{"name": "c", "image": image, "imagePullPolicy": "Always",
                "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}}}, "status": {"replicas": 2}})
}

fn pod(spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "spec": spec})
}

fn service(ports: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "spec": {"ports": ports}})
}

fn config_map(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data})
}

/// The live object after applying `wanted`. Asserts that a second apply changes nothing.
fn applied(last: Option<&Value>, wanted: &Value, live: &Value) -> Value {
    let kinds = Kinds::builtin();
    let kind = kinds.of(wanted).expect("served");
    let stored = |object| conform_object(kind, object, FieldValidation::Strict).expect("of its type").object;
    let patched = |live: &Value, last| match strategic(last, wanted, live) {
        Some(patch) => stored(server::merge(kind.schema, live, &patch).expect("a good patch")),
        None => live.clone(),
    };
    let next = patched(&stored(live.clone()), last);
    assert_eq!(patched(&next, Some(wanted)), next, "the second time changes something");
    next
}

#[test]
fn server_added_fields_produce_no_patch() {
    let wanted = deployment("nginx:1");
    assert_eq!(strategic(Some(&wanted), &wanted, &defaulted("nginx:1")), None);
}

#[test]
fn a_changed_field_of_a_list_element_is_sent_with_its_key() {
    let patch = strategic(Some(&deployment("nginx:1")), &deployment("nginx:2"), &defaulted("nginx:1"));
    assert_eq!(
        patch,
        Some(json!({"spec": {"template": {"spec": {
            "$setElementOrder/containers": [{"name": "c"}],
            "containers": [{"name": "c", "image": "nginx:2"}]}}}}))
    );
}

#[test]
fn removed_fields_are_deleted_and_fields_of_others_are_kept() {
    let last = config_map(json!({"a": "1", "b": "2"}));
    let wanted = config_map(json!({"a": "1"}));
    let live = config_map(json!({"a": "1", "b": "2", "others": "3"}));
    assert_eq!(strategic(Some(&last), &wanted, &live), Some(json!({"data": {"b": null}})));
    assert_eq!(merge(Some(&last), &wanted, &live), Some(json!({"data": {"b": null}})));
    assert_eq!(strategic(Some(&last), &wanted, &wanted), None, "what is gone already needs no deletion");
}

#[test]
fn a_value_that_someone_else_changed_is_set_back() {
    let (wanted, live) = (json!({"spec": {"replicas": 2}}), json!({"spec": {"replicas": 5}}));
    assert_eq!(strategic(Some(&wanted), &wanted, &live), Some(wanted));
}

#[test]
fn a_removed_list_element_is_deleted_by_key_and_a_foreign_one_stays() {
    let c = |names: &[&str]| {
        pod(json!({"containers": names.iter().map(|n| json!({"name": n, "image": "i"})).collect::<Vec<_>>()}))
    };
    let patch = strategic(Some(&c(&["a", "b"])), &c(&["a"]), &c(&["a", "b", "sidecar"]));
    assert_eq!(
        patch,
        Some(json!({"spec": {"$setElementOrder/containers": [{"name": "a"}],
            "containers": [{"$patch": "delete", "name": "b"}]}}))
    );
}

#[test]
fn a_new_list_element_is_sent_whole_and_order_is_kept() {
    let c = |names: &[&str]| {
        pod(json!({"containers": names.iter().map(|n| json!({"name": n, "image": "i"})).collect::<Vec<_>>()}))
    };
    assert_eq!(
        strategic(None, &c(&["b", "a"]), &c(&["a"])),
        Some(json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}],
            "containers": [{"name": "b", "image": "i"}]}}))
    );
    assert_eq!(
        strategic(None, &c(&["b", "a"]), &c(&["a", "b"])),
        Some(json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}})),
        "a new order alone is a change"
    );
    assert_eq!(applied(None, &c(&["b", "a"]), &c(&["a", "x"]))["spec"], c(&["b", "a", "x"])["spec"]);
}

#[test]
fn ports_of_containers_and_of_services_have_different_keys() {
    let last = service(json!([{"port": 80}, {"port": 81}]));
    let wanted = service(json!([{"port": 80}]));
    let live = service(json!([{"port": 80, "nodePort": 3}, {"port": 81, "nodePort": 4}]));
    assert_eq!(
        strategic(Some(&last), &wanted, &live),
        Some(json!({"spec": {"$setElementOrder/ports": [{"port": 80}], "ports": [{"$patch": "delete", "port": 81}]}}))
    );
}

#[test]
fn ports_that_differ_only_in_protocol_stay_distinct() {
    let udp = json!({"name": "dns", "port": 53, "protocol": "UDP"});
    let tcp = json!({"name": "dns-tcp", "port": 53});
    let live = |ports: &[&Value]| {
        let complete = |port: &&Value| {
            let mut port = (*port).clone();
            port["nodePort"] = json!(if port["name"] == "dns" { 30053 } else { 30054 });
            port["targetPort"] = json!(53);
            port["protocol"] = port["protocol"].as_str().unwrap_or("TCP").into();
            port
        };
        service(ports.iter().map(complete).collect())
    };
    let both = service(json!([udp, tcp]));
    assert_eq!(strategic(Some(&both), &both, &live(&[&udp, &tcp])), None);
    // Change a label, change a port, remove one, add one, and reverse the order.
    let mut labelled = both.clone();
    labelled["metadata"] = json!({"labels": {"v": "2"}});
    let patch = strategic(Some(&both), &labelled, &live(&[&udp, &tcp]));
    assert_eq!(patch, Some(json!({"metadata": {"labels": {"v": "2"}}})));
    let mut moved = both.clone();
    moved["spec"]["ports"][1]["targetPort"] = json!(5353);
    let mut as_moved = live(&[&udp, &tcp]);
    as_moved["spec"]["ports"][1]["targetPort"] = json!(5353);
    assert_eq!(applied(Some(&both), &moved, &live(&[&udp, &tcp])), as_moved);
    assert_eq!(applied(Some(&both), &service(json!([tcp])), &live(&[&udp, &tcp])), live(&[&tcp]));
    let more = applied(Some(&service(json!([udp]))), &both, &live(&[&udp]));
    assert_eq!(more["spec"]["ports"], json!([live(&[&udp])["spec"]["ports"][0], tcp]));
    assert_eq!(applied(Some(&both), &service(json!([tcp, udp])), &live(&[&udp, &tcp])), live(&[&tcp, &udp]));
    // Other clients' additions stay.
    let extra = json!({"name": "web", "port": 80});
    assert_eq!(applied(Some(&both), &both, &live(&[&udp, &tcp, &extra])), live(&[&udp, &tcp, &extra]));
    assert_eq!(applied(Some(&both), &service(json!([udp])), &live(&[&udp, &tcp, &extra])), live(&[&udp, &extra]));
}

#[test]
fn variables_may_repeat() {
    let env = |env: Value| pod(json!({"containers": [{"name": "c", "image": "i", "env": env}]}));
    let twice = env(json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]));
    assert_eq!(strategic(Some(&twice), &twice, &twice), None);
    let changed = env(json!([{"name": "A", "value": "1"}, {"name": "A", "value": "3"}]));
    assert_eq!(applied(Some(&twice), &changed, &twice), changed);
}

#[test]
fn a_null_map_value_is_always_treated_as_an_empty_string() {
    let wanted = config_map(json!({"PROXY": null, "MODE": "fast"}));
    let created = config_map(json!({"PROXY": "", "MODE": "fast"}));
    assert_eq!(strategic(Some(&wanted), &wanted, &created), None);
    let patch = strategic(Some(&config_map(json!({}))), &wanted, &config_map(json!({"MODE": "fast"})));
    assert_eq!(patch, Some(json!({"data": {"PROXY": ""}})));
    let gone = strategic(Some(&wanted), &config_map(json!({"MODE": "fast"})), &created);
    assert_eq!(gone, Some(json!({"data": {"PROXY": null}})));
}

#[test]
fn a_new_volume_source_or_strategy_replaces_the_previous_one() {
    let volume = |source: Value| pod(json!({"containers": [{"name": "c", "image": "i"}], "volumes": [source]}));
    let live = volume(json!({"name": "v", "configMap": {"name": "m", "defaultMode": 420}}));
    let wanted = volume(json!({"name": "v", "emptyDir": {}}));
    // Also if another client set the previous value.
    assert_eq!(applied(Some(&wanted), &wanted, &live), wanted);

    let strategy =
        |strategy: Value| json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"strategy": strategy}});
    let rolling = strategy(json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}}));
    assert_eq!(
        strategic(None, &strategy(json!({"type": "Recreate"})), &rolling),
        Some(json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}}))
    );
}

#[test]
fn lists_without_keys_are_replaced_whole() {
    let args = |args: Value| pod(json!({"containers": [{"name": "c", "image": "i", "args": args}]}));
    let (wanted, live) = (args(json!(["a", "b"])), args(json!(["a"])));
    let patch = strategic(None, &wanted, &live).expect("changed");
    assert_eq!(patch["spec"]["containers"], json!([{"name": "c", "args": ["a", "b"]}]));
    let wanted = deployment("nginx:2");
    let patch = merge(None, &wanted, &defaulted("nginx:1")).expect("changed");
    assert_eq!(patch["spec"]["template"]["spec"]["containers"], wanted["spec"]["template"]["spec"]["containers"]);
    // The merge keys of a kind that Kubernetes does not have are unknown.
    let own = |names: &[&str]| json!({"apiVersion": "x.org/v1", "kind": "Pod", "spec": {"containers": names}});
    assert_eq!(strategic(None, &own(&["a"]), &own(&["b"])), Some(json!({"spec": {"containers": ["a"]}})));
}

#[test]
fn finalizers_are_a_set() {
    let f = |names: &[&str]| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"finalizers": names}});
    assert_eq!(
        strategic(Some(&f(&["a", "b"])), &f(&["b", "c"]), &f(&["a", "b", "x"])),
        Some(json!({"metadata": {"finalizers": ["c"], "$deleteFromPrimitiveList/finalizers": ["a"],
            "$setElementOrder/finalizers": ["b", "c"]}}))
    );
    assert_eq!(applied(Some(&f(&["a", "b"])), &f(&["b", "c"]), &f(&["a", "b", "x"])), f(&["b", "c", "x"]));
}

#[test]
fn an_explicit_null_deletes_only_existing_fields() {
    let wanted = json!({"spec": {"a": null, "b": null}});
    assert_eq!(strategic(None, &wanted, &json!({"spec": {"a": 1}})), Some(json!({"spec": {"a": null}})));
    assert_eq!(strategic(None, &wanted, &json!({"spec": {}})), None);
}

#[test]
fn last_applied_matches_kubectl_and_never_nests() {
    let object = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "a"}, "data": {"x": "1"}});
    let once = with_last_applied(&object);
    let text = once["metadata"]["annotations"][LAST_APPLIED].as_str().expect("set").to_owned();
    assert_eq!(
        text,
        "{\"apiVersion\":\"v1\",\"data\":{\"x\":\"1\"},\"kind\":\"ConfigMap\",\"metadata\":{\"annotations\":{},\"name\":\"a\"}}\n"
    );
    let twice = with_last_applied(&once);
    assert_eq!(twice["metadata"]["annotations"][LAST_APPLIED].as_str(), Some(text.as_str()));
    assert_eq!(last_applied(&once), serde_json::from_str(&text).ok());
    assert_eq!(last_applied(&object), None);
}
