use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use phalanx_api::meta::{DISPLACED, REPLACES, SILENT_REPLICAS, SUSPECT};
use phalanx_api::typed_of;
use serde_json::{Value, json};

use crate::endpoints::core::plan_with_zones;
use crate::endpoints::failover::Roles;
use crate::pods::class::Listed;

fn pod(number: u8) -> Value {
    let name = number.to_string();
    let owner = json!({"kind": "ReplicaSet", "name": "web", "controller": true});
    json!({
        "metadata": {"name": name, "uid": name, "creationTimestamp": "1970-01-01T00:00:00Z", "ownerReferences": [owner]},
        "spec": {},
        "status": {"podIP": format!("10.0.0.{number}"), "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn silent(number: u8) -> Value {
    let mut pod = pod(number);
    pod["metadata"]["annotations"][DISPLACED] = "true".into();
    pod["status"]["conditions"].as_array_mut().unwrap().push(json!({"type": SUSPECT, "reason": "NodeSuspect"}));
    pod
}

fn extra() -> Value {
    let mut pod = pod(9);
    pod["metadata"]["annotations"][REPLACES] = "1".into();
    pod
}

/// The pods that get new connections after this many seconds, and the addresses whose connections may end.
fn routes(replicas: i32, pods: &[Value], seconds: i64) -> [String; 2] {
    let set = typed_of(&json!({"metadata": {"name": "web"}, "spec": {"replicas": replicas}})).unwrap();
    let objects = Listed { replica_sets: vec![set], ..Listed::default() };
    let pods: Vec<_> = pods.iter().map(|pod| Arc::new(typed_of(pod).unwrap())).collect();
    let roles = Roles::new(&pods, &objects, Duration::from_secs(15), Timestamp::from_second(seconds).unwrap());

    let plan = plan_with_zones(&Default::default(), &pods, &|_| None, &[], &Default::default(), &roles);
    let slice = json!(plan.create[0]);
    let with = |condition: &str| -> String {
        let endpoints =
            slice["endpoints"].as_array().unwrap().iter().filter(|one| one["conditions"][condition] == true);
        endpoints.map(|one| one["targetRef"]["name"].as_str().unwrap()).collect()
    };

    let served = if with("ready").is_empty() { with("serving") } else { with("ready") };
    [served, slice["metadata"]["annotations"][SILENT_REPLICAS].as_str().unwrap_or_default().to_owned()]
}

#[test]
fn only_the_deletion_of_a_single_replica_moves_its_traffic_and_nothing_moves_it_back() {
    assert_eq!(routes(1, &[silent(1), extra()], 60), ["1", ""]);

    let mut old = silent(1);
    old["metadata"]["deletionTimestamp"] = "1970-01-01T00:01:00Z".into();
    assert_eq!(routes(1, &[old.clone(), extra()], 60), ["9", "10.0.0.1,replaced:10.0.0.1"]);

    old["status"] = pod(1)["status"].clone();
    assert_eq!(routes(1, &[old], 60), ["", ""]);
}

#[test]
fn a_new_extra_replica_waits_while_half_of_the_replicas_serve() {
    let pods = [silent(1), pod(2), extra(), silent(3)];

    assert_eq!(routes(2, &pods[..3], 14), ["2", "10.0.0.1"]);
    assert_eq!(routes(2, &pods[..3], 15), ["29", "10.0.0.1"]);
    assert_eq!(routes(3, &pods, 0), ["29", "10.0.0.1,10.0.0.3"]);
    assert_eq!(routes(2, &[pod(1), pod(2), extra()], 60), ["12", ""]);
}
