//! Tests of placement: filters, scores, accounting and failure messages.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::plugins::{Event, PLUGINS, Plugin, node_resources};
use super::super::requests::{Operator, Requirement, Term, milli};
use super::super::state::ZONE_LABEL;
use super::super::volumes::VolumeNeeds;
use super::*;

pub(crate) fn node(name: &str, cpu: &str, pods: u32) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {
            "allocatable": {"cpu": cpu, "memory": "8Gi", "pods": pods.to_string()},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

pub(crate) fn pod(name: &str, spec: Value) -> Value {
    let mut spec = spec;
    if spec.get("containers").is_none() {
        spec["containers"] = json!([{"name": "c"}]);
    }
    json!({"metadata": {"name": name, "namespace": "default", "uid": name}, "spec": spec})
}

pub(crate) fn asking(name: &str, cpu: &str) -> Value {
    pod(name, json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}))
}

fn owned(name: &str, owner: &str) -> Value {
    let mut pod = pod(name, json!({}));
    pod["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true}]);
    pod
}

/// A pod with everything that the plugins read from it.
pub(crate) fn info(pod: &Value) -> PodInfo {
    Snapshot::new().read(&serde_json::from_value(pod.clone()).unwrap())
}

pub(crate) fn cluster(nodes: &[Value]) -> Snapshot {
    let mut snapshot = Snapshot::new();
    for node in nodes {
        snapshot.upsert_node(&serde_json::from_value(node.clone()).unwrap());
    }
    snapshot
}

pub(crate) fn place(snapshot: &mut Snapshot, pod: &Value) -> String {
    let pod = snapshot.read(&serde_json::from_value(pod.clone()).unwrap());
    match snapshot.place(&pod) {
        Ok(node) => {
            snapshot.assume(&pod, node);
            snapshot.node_name(node).to_string()
        }
        Err(why) => why.to_string(),
    }
}

pub(crate) fn with(mut node: Value, path: &str, value: Value) -> Value {
    let (parent, key) = path.rsplit_once('/').unwrap();
    node.pointer_mut(parent).unwrap()[key] = value;
    node
}

#[test]
fn message_reports_no_nodes_available() {
    assert_eq!(place(&mut cluster(&[]), &asking("a", "1")), "no nodes available to schedule pods");
}

#[test]
fn rejections_are_counted_by_kubernetes_reason() {
    let tainted =
        |name| with(node(name, "4", 9), "/spec/taints", json!([{"key": "k", "value": "v", "effect": "NoSchedule"}]));
    let mut snapshot = cluster(&[node("a", "1", 9), node("b", "1", 9), tainted("c"), tainted("d"), tainted("e")]);
    assert_eq!(
        place(&mut snapshot, &asking("p", "2")),
        "0/5 nodes are available: 2 Insufficient cpu, 3 node(s) had untolerated taint {k: v}."
    );
}

#[test]
fn rejection_suggests_a_remedy() {
    let taint = json!([{"key": "dedicated", "value": "db", "effect": "NoSchedule"}]);
    let mut snapshot = cluster(&[node("a", "2", 9), with(node("b", "4", 9), "/spec/taints", taint)]);
    assert_eq!(place(&mut snapshot, &asking("p", "1500m")), "a");
    let why = snapshot.place(&info(&asking("q", "1"))).unwrap_err();
    assert_eq!(why.advice(), " What would help: tolerate the taint dedicated=db, or free 500m of cpu on a.");
    let why = cluster(&[node("a", "2", 9)]).place(&info(&asking("q", "3"))).unwrap_err();
    assert_eq!(why.advice(), " What would help: add a node with 3 of cpu.");
}

#[test]
fn remedy_never_suggests_setting_what_only_the_node_can_report() {
    let arm = json!({"kubernetes.io/arch": "arm64"});
    let mut snapshot = cluster(&[node("a", "2", 9), with(node("b", "2", 9), "/metadata/labels", arm)]);
    for (selector, help) in [
        (json!({"disk": "ssd"}), "label one of 2 nodes disk=ssd"),
        (json!({"disk": "ssd", "kubernetes.io/arch": "arm64"}), "label b disk=ssd"),
        (
            json!({"disk": "ssd", "kubernetes.io/arch": "s390x"}),
            "add a node with disk=ssd and kubernetes.io/arch=s390x",
        ),
        (json!({"runtime.phalanx.dev/oci": "true"}), "add a node with the runtime oci"),
    ] {
        let why = snapshot.place(&info(&pod("p", json!({"nodeSelector": selector})))).unwrap_err();
        assert_eq!(why.advice(), format!(" What would help: {help}."));
    }
}

#[test]
fn node_with_unbounded_capacity_is_scheduled_like_others() {
    let mut snapshot = cluster(&[with(node("a", "1", 9), "/status/allocatable/memory", json!("7Ei"))]);
    assert_eq!(place(&mut snapshot, &asking("p", "1")), "a");
}

#[test]
fn each_filter_has_its_own_rejection_message() {
    let mut snapshot = cluster(&[node("a", "1", 0)]);
    assert_eq!(place(&mut snapshot, &pod("p", json!({}))), "0/1 nodes are available: 1 Too many pods.");
    let mut snapshot = cluster(&[with(node("a", "1", 9), "/spec/unschedulable", json!(true))]);
    assert_eq!(place(&mut snapshot, &pod("p", json!({}))), "0/1 nodes are available: 1 node(s) were unschedulable.");
    let mut snapshot = cluster(&[with(node("a", "1", 9), "/status/conditions/0/status", json!("Unknown"))]);
    assert_eq!(place(&mut snapshot, &pod("p", json!({}))), "0/1 nodes are available: 1 node(s) were not ready.");
    let mut snapshot = cluster(&[node("a", "1", 9)]);
    assert_eq!(
        place(&mut snapshot, &pod("p", json!({"nodeSelector": {"no": "where"}}))),
        "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector."
    );
    let gpu =
        json!({"containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": "1", "memory": "9Gi"}}}]});
    assert_eq!(
        place(&mut snapshot, &pod("p", gpu)),
        "0/1 nodes are available: 1 Insufficient example.com/gpu, 1 Insufficient memory."
    );
}

#[test]
fn a_host_port_is_given_once_on_each_node() {
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
    assert_eq!(place(&mut snapshot, &pod("p", port.clone())), "a");
    assert_eq!(place(&mut snapshot, &pod("q", port.clone())), "b");
    assert_eq!(
        place(&mut snapshot, &pod("r", port.clone())),
        "0/2 nodes are available: 2 node(s) didn't have free ports for the requested pod ports."
    );
    assert!(snapshot.remove_pod("p").meets(Causes::PORTS));
    assert_eq!(place(&mut snapshot, &pod("r", port)), "a");
}

#[test]
fn memory_pressure_rejects_best_effort_and_disk_pressure_rejects_all() {
    let short = |of: &str| {
        let taint = json!([{"key": format!("node.kubernetes.io/{of}-pressure"), "effect": "NoSchedule"}]);
        cluster(&[with(node("a", "4", 9), "/spec/taints", taint)])
    };
    let mut memory = short("memory");
    assert_eq!(place(&mut memory, &asking("burstable", "1")), "a");
    let refused = place(&mut memory, &pod("best-effort", json!({})));
    assert!(refused.contains("untolerated taint {node.kubernetes.io/memory-pressure: }"), "{refused}");
    assert_ne!(place(&mut short("disk"), &asking("burstable", "1")), "a");
}

#[test]
fn a_node_with_recent_pressure_is_the_last_choice() {
    let recent = json!({"type": "MemoryPressure", "status": "False", "reason": "RecentPressure"});
    let pressed = with(node("a", "4", 9), "/status/conditions", json!([{"type": "Ready", "status": "True"}, recent]));
    let mut snapshot = cluster(&[pressed, node("b", "4", 2)]);

    assert_eq!(["p", "q", "r"].map(|name| place(&mut snapshot, &pod(name, json!({})))), ["b", "b", "a"]);
}

#[test]
fn toleration_applies_only_to_its_taint() {
    let taint = json!([{"key": "k", "value": "v", "effect": "NoSchedule"}]);
    let mut snapshot = cluster(&[with(node("a", "4", 9), "/spec/taints", taint)]);
    let tolerating = |toleration: Value| pod("p", json!({"tolerations": [toleration]}));
    for accepted in [
        json!({"operator": "Exists"}),
        json!({"key": "k", "operator": "Exists"}),
        json!({"key": "k", "value": "v"}),
        json!({"key": "k", "operator": "Equal", "value": "v", "effect": "NoSchedule"}),
    ] {
        assert_eq!(place(&mut snapshot, &tolerating(accepted.clone())), "a", "{accepted}");
    }
    for refused in [
        json!({"key": "k", "value": "w"}),
        json!({"key": "other", "operator": "Exists"}),
        json!({"key": "k", "value": "v", "effect": "NoExecute"}),
    ] {
        assert_ne!(place(&mut snapshot, &tolerating(refused.clone())), "a", "{refused}");
    }
}

#[test]
fn required_affinity_supports_all_operators() {
    let mut snapshot = cluster(&[with(node("a", "4", 99), "/metadata/labels", json!({"disk": "ssd", "size": "7"}))]);
    let mut fits = |terms: Value| {
        let affinity =
            json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
        place(&mut snapshot, &pod("p", json!({"affinity": affinity}))) == "a"
    };
    let label = |operator: &str, key: &str, values: &[&str]| json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]);
    assert!(fits(label("In", "disk", &["hdd", "ssd"])));
    assert!(!fits(label("In", "disk", &["hdd"])));
    assert!(fits(label("NotIn", "disk", &["hdd"])));
    assert!(fits(label("NotIn", "absent", &["hdd"])));
    assert!(!fits(label("NotIn", "disk", &["ssd"])));
    assert!(fits(label("Exists", "disk", &[])));
    assert!(!fits(label("Exists", "absent", &[])));
    assert!(fits(label("DoesNotExist", "absent", &[])));
    assert!(!fits(label("DoesNotExist", "disk", &[])));
    assert!(fits(label("Gt", "size", &["6"])));
    assert!(!fits(label("Gt", "size", &["7"])));
    assert!(fits(label("Lt", "size", &["8"])));
    assert!(!fits(label("Lt", "disk", &["8"])));
    assert!(fits(json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]}])));
    assert!(!fits(json!([{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["a"]}]}])));
    assert!(!fits(json!([{}])), "an empty term matches nothing");
    assert!(!fits(json!([])));
}

#[test]
fn preferences_decide_between_nodes_that_fit() {
    let ssd = |name, value: &str| with(node(name, "4", 99), "/metadata/labels", json!({"disk": value}));
    let mut snapshot = cluster(&[ssd("a", "hdd"), ssd("b", "ssd")]);
    let prefers = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 5, "preference": {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}},
    ]}}});
    assert_eq!(place(&mut snapshot, &pod("p", prefers)), "b");
    let disliked = json!([{"key": "k", "effect": "PreferNoSchedule"}]);
    let mut snapshot = cluster(&[with(node("a", "4", 99), "/spec/taints", disliked), node("b", "4", 99)]);
    assert_eq!(place(&mut snapshot, &pod("p", json!({}))), "b");
    assert_eq!(place(&mut snapshot, &pod("q", json!({"tolerations": [{"operator": "Exists"}]}))), "a");
}

#[test]
fn pods_of_one_owner_are_spread_evenly() {
    let mut snapshot = cluster(&[node("a", "64", 99), node("b", "8", 99), node("c", "8", 99)]);
    for n in 0..12 {
        place(&mut snapshot, &owned(&format!("p{n}"), "rs"));
    }
    assert_eq!(["a", "b", "c"].map(|name| snapshot.pods_on(name)), [4, 4, 4]);
}

#[test]
fn zones_are_spread_before_nodes_of_one_zone_are_filled() {
    let zoned = |name: &str, zone: &str| with(node(name, "8", 99), "/metadata/labels", json!({(ZONE_LABEL): zone}));
    let mut snapshot = cluster(&[zoned("a1", "a"), zoned("a2", "a"), zoned("a3", "a"), zoned("b1", "b")]);
    let placed: Vec<String> = (0..2).map(|n| place(&mut snapshot, &owned(&format!("p{n}"), "rs"))).collect();
    assert!(placed.contains(&"b1".to_owned()), "{placed:?}");
}

#[test]
fn an_init_container_counts_only_where_it_is_the_largest() {
    let spec = json!({
        "containers": [{"name": "c", "resources": {"requests": {"cpu": "300m"}}}],
        "initContainers": [
            {"name": "side", "restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
            {"name": "init", "resources": {"requests": {"cpu": "1"}}},
        ],
        "overhead": {"cpu": "10m"},
    });
    assert_eq!(info(&pod("p", spec)).requests.cpu_milli, 1110);
    let spec = json!({
        "containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}],
        "initContainers": [{"name": "init", "resources": {"requests": {"cpu": "1"}}}],
    });
    assert_eq!(info(&pod("p", spec)).requests.cpu_milli, 2000);
}

#[test]
fn pod_level_requests_replace_container_requests() {
    let shared = |name: &str, resources: Value| {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "500m"}}}, {"name": "d"}]);
        pod(name, json!({"resources": resources, "containers": containers, "overhead": {"cpu": "1"}}))
    };
    let mut snapshot = cluster(&[node("a", "4", 9)]);
    assert_eq!(place(&mut snapshot, &shared("p", json!({"requests": {"cpu": "2"}}))), "a");
    let limited = shared("q", json!({"limits": {"cpu": "3", "memory": "9Gi"}}));
    assert_eq!(place(&mut snapshot, &limited), "0/1 nodes are available: 1 Insufficient cpu, 1 Insufficient memory.");
    assert_eq!(place(&mut snapshot, &asking("r", "1")), "a");
    assert_eq!(place(&mut snapshot, &asking("s", "1m")), "0/1 nodes are available: 1 Insufficient cpu.");
}

#[test]
fn terminated_pod_uses_no_capacity() {
    let mut snapshot = cluster(&[node("a", "1", 1)]);
    let mut kept = with(asking("kept", "1"), "/spec/nodeName", json!("a"));
    kept["metadata"]["finalizers"] = json!(["example.org/hold"]);
    kept["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    snapshot.upsert_pod(&serde_json::from_value(kept.clone()).unwrap());
    assert_ne!(place(&mut snapshot, &asking("next", "1")), "a", "it runs still");
    kept["status"] = json!({"phase": "Failed"});
    snapshot.upsert_pod(&serde_json::from_value(kept).unwrap());
    assert_eq!(place(&mut snapshot, &asking("next", "1")), "a");
}

#[test]
fn no_request_quantity_can_increase_free_capacity() {
    let mut snapshot = cluster(&[node("a", "1", 999)]);
    for number in 0..300 {
        let most = json!({"cpu": "9223372036854775807", "memory": "9223372036854775807", "example.com/x": "9223372036854775807"});
        let containers = json!([{"name": "c", "resources": {"requests": most}}]);
        let greedy = pod(&format!("p{number}"), json!({"nodeName": "a", "containers": containers}));
        snapshot.upsert_pod(&serde_json::from_value(greedy).unwrap());
    }
    assert_eq!(place(&mut snapshot, &asking("p", "1m")), "0/1 nodes are available: 1 Insufficient cpu.");
}

#[test]
fn quantities_are_read_as_kubernetes_writes_them() {
    let cases = [
        ("1", 1000),
        ("100m", 100),
        ("1.5", 1500),
        ("0.1m", 1),
        ("2k", 2_000_000),
        ("1Ki", 1_024_000),
        ("1.5Gi", 1_610_612_736_000),
        ("12e3", 12_000_000),
        ("1E", i64::MAX),
        ("-1", -1000),
        ("x", 0),
        ("", 0),
    ];
    for (text, expected) in cases {
        let quantity = k8s_openapi::apimachinery::pkg::api::resource::Quantity(text.to_owned());
        assert_eq!(milli(&quantity), expected, "{text}");
    }
}

#[test]
fn assumed_pod_holds_capacity_until_confirmed_or_forgotten() {
    let mut snapshot = cluster(&[node("a", "1", 9)]);
    let mut manifest = asking("p", "1");
    assert_eq!(place(&mut snapshot, &manifest), "a");
    assert_eq!(snapshot.unseen(), 0, "its binding is not written");
    snapshot.note_bound("p");
    // An older version of the pod arrives, still without its node.
    snapshot.upsert_pod(&serde_json::from_value(manifest.clone()).unwrap());
    assert_eq!((snapshot.pods_on("a"), snapshot.unseen()), (1, 1));
    manifest["spec"]["nodeName"] = json!("a");
    snapshot.upsert_pod(&serde_json::from_value(manifest.clone()).unwrap());
    snapshot.note_bound("p");
    assert_eq!(snapshot.unseen(), 0, "it was seen before");
    assert!(snapshot.forget("p").is_empty(), "what the store has shown is not an assumption");
    assert_eq!(snapshot.pods_on("a"), 1);
    manifest["status"] = json!({"phase": "Succeeded"});
    assert!(snapshot.upsert_pod(&serde_json::from_value(manifest).unwrap()).meets(Causes::RESOURCES));
    assert_eq!(snapshot.pods_on("a"), 0);
    assert_eq!(place(&mut snapshot, &asking("q", "1")), "a");
    snapshot.note_bound("q");
    assert!(!snapshot.forget("q").is_empty());
    assert_eq!((snapshot.pods_on("a"), snapshot.unseen()), (0, 0));
}

#[test]
fn node_updates_report_which_constraints_they_relax() {
    let mut snapshot = cluster(&[]);
    let mut upsert = |node: Value| snapshot.upsert_node(&serde_json::from_value(node).unwrap());
    let plain = node("a", "1", 9);
    assert_eq!(upsert(plain.clone()), Causes::ALL);
    assert_eq!(upsert(plain.clone()), Causes::NONE, "a heartbeat eases nothing");
    let cordoned = with(plain.clone(), "/spec/unschedulable", json!(true));
    assert_eq!(upsert(cordoned), Causes::NONE);
    assert_eq!(upsert(plain.clone()), Causes::UNSCHEDULABLE);
    assert!(upsert(node("a", "2", 9)).meets(Causes::RESOURCES));
    let dead = with(plain.clone(), "/status/conditions/0/status", json!("Unknown"));
    upsert(dead);
    assert!(upsert(plain).meets(Causes::NOT_READY));
}

#[test]
fn pods_of_an_unknown_node_count_once_the_node_is_known() {
    let mut snapshot = cluster(&[]);
    let mut manifest = asking("p", "1");
    manifest["spec"]["nodeName"] = json!("late");
    snapshot.upsert_pod(&serde_json::from_value(manifest).unwrap());
    assert_eq!(place(&mut snapshot, &asking("q", "1")), "no nodes available to schedule pods");
    snapshot.upsert_node(&serde_json::from_value(node("late", "1", 9)).unwrap());
    assert_eq!(place(&mut snapshot, &asking("q", "1")), "0/1 nodes are available: 1 Insufficient cpu.");
}

proptest! {
    /// However pods are added and removed, no node is overcommitted, and removing all leaves no state.
    #[test]
    fn no_node_is_ever_overcommitted(steps in prop::collection::vec((0u8..40, 1u32..1500, any::<bool>()), 1..200)) {
        let nodes: Vec<Value> = (0..4).map(|n| node(&format!("n{n}"), "2", 5)).collect();
        let mut snapshot = cluster(&nodes);
        for (id, cpu, add) in steps {
            let manifest = asking(&format!("p{id}"), &format!("{cpu}m"));
            if add && !snapshot.is_accounted(&format!("p{id}")) {
                place(&mut snapshot, &manifest);
            } else {
                snapshot.remove_pod(&format!("p{id}"));
            }
            for room in &snapshot.room {
                prop_assert!(room.cpu_used_milli >= 0 && room.cpu_used_milli <= room.cpu_milli);
                prop_assert!(room.pods <= room.pods_max);
            }
        }
        let left: Vec<_> = snapshot.accounted().cloned().collect();
        for uid in left {
            snapshot.remove_pod(&uid);
        }
        prop_assert!(snapshot.groups.is_empty() && snapshot.crowd.is_empty());
        for room in &snapshot.room {
            prop_assert_eq!((room.cpu_used_milli, room.pods, room.scored_cpu_used_milli), (0, 0, 0));
        }
    }
}

#[test]
fn resizing_pod_uses_max_of_desired_and_allocated() {
    let running = |wants: &str, allocated: &str, enacted: &str, pending: &str| {
        let mut pod = asking("a", wants);
        pod["spec"]["nodeName"] = "n".into();
        pod["status"] = json!({
            "phase": "Running",
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": pending}],
            "containerStatuses": [{
                "name": "c", "image": "i", "imageID": "i", "ready": true, "restartCount": 0,
                "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": enacted}},
            }],
        });
        pod
    };
    let fits = |pod: Value, cpu: &str| {
        let mut snapshot = cluster(&[node("n", "4", 9)]);
        snapshot.upsert_pod(&serde_json::from_value(pod).unwrap());
        place(&mut snapshot, &asking("b", cpu)) == "n"
    };
    for (pod, free) in [
        (running("1", "1", "1", ""), 3),
        (running("3", "1", "1", "Deferred"), 1),
        (running("1", "1", "3", ""), 1),
        (running("9", "1", "1", "Infeasible"), 3),
    ] {
        assert!(fits(pod.clone(), &free.to_string()), "{pod}");
        assert!(!fits(pod.clone(), &(free + 1).to_string()), "{pod}");
    }
}

/// A plugin that exists only in this test: it restricts the nodes of a team.
const TEAMS: Plugin = Plugin {
    name: "Teams",
    admits: Some(|pod, node| node.notes.get("Teams").is_none_or(|team| pod.notes.get("Teams") == Some(team))),
    explain: |_, _, _, say| say("node(s) belonged to another team"),
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.notes != now.notes),
    pod_note: |pod| team(&pod.metadata),
    node_note: |node| team(&node.metadata),
    ..Plugin::SILENT
};

fn team(object: &ObjectMeta) -> Option<String> {
    object.annotations.as_ref()?.get("team").cloned()
}

#[test]
fn custom_plugin_is_self_contained() {
    static RULES: [Plugin; 2] = [TEAMS, node_resources::PLUGIN];
    let of = |object: Value, team: &str| with(object, "/metadata/annotations", json!({"team": team}));
    let place = |snapshot: &mut Snapshot, pod: Value| {
        let pod = snapshot.read(&serde_json::from_value(pod).unwrap());
        snapshot.place(&pod).map(|node| snapshot.node_name(node).to_string()).map_err(|why| why.to_string())
    };
    let mut snapshot = Snapshot::new();
    snapshot.rules = Rules::only(&RULES);
    snapshot.upsert_node(&serde_json::from_value(of(node("a", "1", 9), "red")).unwrap());
    assert_eq!(place(&mut snapshot, of(pod("p", json!({})), "red")), Ok("a".to_owned()));
    let refusal = "0/1 nodes are available: 1 node(s) belonged to another team.".to_owned();
    assert_eq!(place(&mut snapshot, of(pod("q", json!({})), "blue")), Err(refusal.clone()));
    assert_eq!(place(&mut snapshot, pod("r", json!({}))), Err(refusal));
    let eased = snapshot.upsert_node(&serde_json::from_value(node("a", "1", 9)).unwrap());
    assert_eq!(eased, Causes::by(0));
    assert_eq!(place(&mut snapshot, pod("r", json!({}))), Ok("a".to_owned()));
}

#[test]
fn plugin_names_are_unique() {
    for (place, plugin) in PLUGINS.iter().enumerate() {
        let first = PLUGINS.iter().position(|other| other.name == plugin.name);
        assert!(!plugin.name.is_empty() && first == Some(place), "{}", plugin.name);
    }
}

/// A suitable node, except for the faults whose bits are set.
fn faulty(name: &str, faults: u32) -> Value {
    let sound = |fault: u32| faults >> fault & 1 == 0;
    let truth = |fault: u32| if sound(fault) { "True" } else { "False" };
    let mut node = node(name, if sound(0) { "2" } else { "500m" }, if sound(1) { 9 } else { 1 });
    node["metadata"]["labels"] = json!({"disk": if sound(2) { "ssd" } else { "hdd" }});
    node["spec"]["unschedulable"] = json!(!sound(3));
    if !sound(4) {
        node["spec"]["taints"] = json!([{"key": "k", "effect": "NoSchedule"}]);
    }
    node["status"]["conditions"] =
        json!([{"type": "Ready", "status": truth(5)}, {"type": "PodsHaveUsers", "status": truth(6)}]);
    node["status"]["allocatable"]["example.com/gpu"] = json!(if sound(7) { "1" } else { "0" });
    node
}

proptest! {
    /// An event that makes a rejected pod fit always eases the cause of the rejection. Otherwise the pod would wait for
    /// minutes beside free capacity.
    #[test]
    fn no_event_that_helps_a_refused_pod_is_missed(steps in prop::collection::vec((0usize..2, 0u32..12), 1..60)) {
        let container = |what: Value| json!({"containers": [what]});
        let gpu = container(json!({"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}}));
        let port = container(json!({"name": "c", "ports": [{"containerPort": 80, "hostPort": 8080}]}));
        let ssd = Requirement { key: "disk".to_owned(), operator: Operator::In, values: vec!["ssd".to_owned()] };
        let on_ssd = VolumeNeeds {
            affinity: vec![vec![Term { labels: vec![ssd], fields: Vec::new() }]],
            ..VolumeNeeds::default()
        };
        let waiting = [
            info(&asking("cpu", "1")),
            info(&pod("gpu", gpu.clone())),
            info(&pod("port", port.clone())),
            info(&pod("selector", json!({"nodeSelector": {"disk": "ssd"}}))),
            info(&pod("user", json!({"securityContext": {"runAsUser": 7}}))),
            info(&pod("volume", json!({}))).with_volumes(on_ssd),
        ];
        let running = [asking("r0", "1"), pod("r1", gpu), pod("r2", port)];
        let (mut snapshot, mut faults) = (Snapshot::new(), [0, 0]);
        let mut refused: Vec<Causes> = waiting.iter().map(|pod| snapshot.place(pod).unwrap_err().causes).collect();
        for (node, what) in steps {
            let name = format!("n{node}");
            let eased = match what {
                0..8 => {
                    faults[node] ^= 1 << what;
                    snapshot.upsert_node(&serde_json::from_value(faulty(&name, faults[node])).unwrap())
                }
                8 => {
                    snapshot.remove_node(&name);
                    Causes::NONE
                }
                _ => {
                    let mut pod = running[what as usize - 9].clone();
                    let uid = format!("{name}-{what}");
                    (pod["metadata"]["uid"], pod["spec"]["nodeName"]) = (json!(uid), json!(name));
                    match snapshot.is_accounted(&uid) {
                        true => snapshot.remove_pod(&uid),
                        false => snapshot.upsert_pod(&serde_json::from_value(pod).unwrap()),
                    }
                }
            };
            for (pod, causes) in waiting.iter().zip(&mut refused) {
                let tried = causes.is_empty() || causes.meets(eased);
                match snapshot.place(pod) {
                    Ok(_) => {
                        prop_assert!(tried, "{} fits by now, and nobody knows", pod.name);
                        *causes = Causes::NONE;
                    }
                    Err(why) if tried => *causes = why.causes,
                    Err(_) => {}
                }
            }
        }
    }
}
