//! The advice would be sufficient, and contains nothing else.

use std::slice;

use serde_json::{Value, json};

use super::super::core::Verdicts;
use super::super::state::ZONE_LABEL;
use super::super::volumes::VolumeNeeds;
use super::*;
use crate::core::tests::{asking, cluster, info, node, place, pod, with};

/// Two plain nodes, a cordoned one, and a tainted one.
fn nodes() -> [Value; 4] {
    let taint = json!([{"key": "dedicated", "value": "db", "effect": "NoSchedule"}]);
    [
        node("n1", "2", 9),
        node("n2", "2", 9),
        with(node("n3", "2", 9), "/spec/unschedulable", json!(true)),
        with(node("n4", "2", 9), "/spec/taints", taint),
    ]
}

fn on_node(pod: Value, name: &str) -> Value {
    let named = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
    let affinity =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [named]}}});
    with(pod, "/spec/affinity", affinity)
}

fn large(name: &str) -> Value {
    pod(name, json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "900Gi"}}}]}))
}

fn advice(snapshot: &mut Snapshot, pod: &Value) -> String {
    snapshot.place(&info(pod)).expect_err("refused").advice()
}

#[test]
fn insufficient_remedy_is_not_suggested() {
    let mut snapshot = cluster(&nodes());
    assert_eq!(advice(&mut snapshot, &large("p")), " What would help: add a node with 921600Mi of memory.");
    for name in ["n1", "n2"] {
        assert_eq!(place(&mut snapshot, &asking(name, "2")), name);
    }
    let help = " What would help: uncordon n3, or tolerate the taint dedicated=db, or free 1 of cpu on n1.";
    assert_eq!(advice(&mut snapshot, &asking("p", "1")), help);
}

#[test]
fn remedies_are_computed_only_on_request() {
    let mut snapshot = cluster(&nodes());
    let pod = info(&large("p"));
    assert_eq!(snapshot.try_place(&pod).expect_err("refused").advice(), "");
    assert!(snapshot.promises.advised.is_empty());
    // As if the cache had been cleared.
    snapshot.verdicts = Verdicts::default();
    assert_eq!(snapshot.advice(&pod), " What would help: add a node with 921600Mi of memory.");
    let larger = with(node("n5", "2", 9), "/status/allocatable/memory", json!("1Ti"));
    snapshot.upsert_node(&serde_json::from_value(larger).unwrap());
    assert_eq!(snapshot.advice(&pod), "", "it has a place by now");
}

#[test]
fn pod_limited_to_one_node_names_it_and_its_blocker() {
    let mut snapshot = cluster(&nodes());
    let taint = "node(s) had untolerated taint {dedicated: db}";
    let tolerate = "What would help: tolerate the taint dedicated=db";
    let on_n4 = on_node(asking("p", "1"), "n4");
    assert_eq!(advice(&mut snapshot, &on_n4), format!(" It is tied to n4: {taint}. {tolerate}."));
    let large_on = |host: &str| with(large("p"), "/spec/nodeSelector", json!({(HOSTNAME): host}));
    for pod in [on_node(large("p"), "n4"), large_on("n4")] {
        assert_eq!(advice(&mut snapshot, &pod), format!(" It is tied to n4: {taint}; Insufficient memory."));
    }
    assert_eq!(advice(&mut snapshot, &large_on("n1")), " It is tied to n1: Insufficient memory.");
    assert_eq!(advice(&mut snapshot, &large_on("n9")), " It is tied to n9, which is not in the cluster.");
    let on_n3 = VolumeNeeds { affinity: vec![vec![Term::of_node("n3")]], ..VolumeNeeds::default() };
    let why = snapshot.place(&info(&asking("p", "1")).with_volumes(on_n3)).unwrap_err();
    assert_eq!(why.advice(), " It is tied to n3: node(s) were unschedulable. What would help: uncordon n3.");
    let gone = |has: &str, delete: &str| {
        format!(
            " It is tied to n9, which has {has} and is not in the cluster. What would help: join a machine with \
             that disk as n9, or delete {delete}."
        )
    };
    for (claims, expected) in [
        ("a", gone("its volume", "the claim a and the pod to begin with an empty volume")),
        ("a b", gone("its volumes", "the claims a and b and the pod to begin with empty volumes")),
        ("a b c", gone("its volumes", "the claims a, b and c and the pod to begin with empty volumes")),
    ] {
        let placed: Vec<String> = claims.split(' ').map(str::to_owned).collect();
        let affinity = placed.iter().map(|_| vec![Term::of_node("n9")]).collect();
        let on_n9 = VolumeNeeds { affinity, placed, ..VolumeNeeds::default() };
        let why = snapshot.place(&info(&asking("p", "1")).with_volumes(on_n9)).unwrap_err();
        assert_eq!(why.advice(), expected);
    }

    let running = with(asking("db", "1500m"), "/spec/nodeName", json!("n4"));
    snapshot.upsert_pod(&serde_json::from_value(running).unwrap());
    let both = format!(" It is tied to n4: {taint}; Insufficient cpu. {tolerate} and free 500m of cpu on n4.");
    assert_eq!(advice(&mut snapshot, &on_n4), both);
}

#[test]
fn two_remedies_are_suggested_when_one_is_not_enough() {
    let [_, _, cordoned, tainted] = nodes();
    let on_ssd = pod("p", json!({"nodeSelector": {"disk": "ssd"}}));
    let mut snapshot = cluster(&[cordoned]);
    let help = " What would help: add a node with disk=ssd, or uncordon n3 and label n3 disk=ssd.";
    assert_eq!(advice(&mut snapshot, &on_ssd), help);
    snapshot.upsert_node(&serde_json::from_value(node("n3", "2", 9)).unwrap());
    assert_eq!(advice(&mut snapshot, &on_ssd), " What would help: label n3 disk=ssd.");

    let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
    let taints = json!([taint("a", "NoSchedule"), taint("b", "NoSchedule"), taint("a", "NoExecute")]);
    let mut snapshot = cluster(&[with(tainted, "/spec/taints", taints)]);
    assert_eq!(advice(&mut snapshot, &asking("p", "1")), " What would help: tolerate the taints a and b.");
}

#[test]
fn remedy_never_suggests_an_unschedulable_affinity_peer() {
    let term = json!({"topologyKey": ZONE_LABEL, "labelSelector": {"matchLabels": {"app": "db"}}});
    let near = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let web = pod("web", json!({"affinity": near}));
    let plain = node("n1", "2", 9);
    assert_eq!(advice(&mut cluster(slice::from_ref(&plain)), &web), "", "it is in no zone");
    let zoned = with(plain, "/metadata/labels", json!({(ZONE_LABEL): "a"}));
    assert_eq!(advice(&mut cluster(&[zoned]), &web), " What would help: start a pod that matches its pod affinity.");
}

#[test]
fn suggested_new_node_matches_the_pods_requirements() {
    let zoned =
        |name: &str| with(node(name, "2", 9), "/metadata/labels", json!({(ZONE_LABEL): name, (HOSTNAME): name}));
    let web = |spec: Value| with(pod("p", spec), "/metadata/labels", json!({"app": "web"}));
    let alike = json!({"matchLabels": {"app": "web"}});
    let mut even = json!([{"maxSkew": 1, "topologyKey": ZONE_LABEL, "whenUnsatisfiable": "DoNotSchedule"}]);
    even[0]["labelSelector"] = alike.clone();
    let mut snapshot = cluster(&[zoned("a"), zoned("b")]);
    // No node counts for the spread constraint yet, so it is no obstacle.
    let on_ssd = web(json!({"topologySpreadConstraints": even, "nodeSelector": {"disk": "ssd"}}));
    assert_eq!(advice(&mut snapshot, &on_ssd), " What would help: label one of 2 nodes disk=ssd.");
    let mut spread = web(json!({"topologySpreadConstraints": even}));
    spread["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3", "example.com/gpu": "1"}});
    let help = " What would help: add a node like a with 3 of cpu and 1 of example.com/gpu.";
    assert_eq!(advice(&mut snapshot, &spread), help);

    let term = json!({"topologyKey": HOSTNAME, "labelSelector": alike});
    let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let alone = web(json!({"affinity": apart}));
    for name in ["a", "b"] {
        assert_eq!(place(&mut snapshot, &with(alone.clone(), "/metadata/uid", json!(name))), name);
    }
    let help = " What would help: add a node that satisfies the pod anti-affinity rules.";
    assert_eq!(advice(&mut snapshot, &alone), help);
}
