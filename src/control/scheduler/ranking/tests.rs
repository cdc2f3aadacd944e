//! In tests, placement compares the ranking with a full scan for every pod, and fails if they differ.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::core::tests::{cluster, node, place, pod, with};
use crate::plugins::{Rules, balanced_allocation};
use crate::profiles::{self, Profiles};

const NODES: usize = 6;
const KINDS: usize = 9;

/// A pod of one of several templates, each of which exercises different plugins.
fn of_kind(kind: usize, name: &str) -> Value {
    let app = kind.to_string();
    let alike = json!({"matchLabels": {"app": app}});
    let near = |key: &str| json!({"topologyKey": key, "labelSelector": alike});
    let even = |key: &str, when: &str| json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": when, "labelSelector": alike});
    let (host, zone) = ("kubernetes.io/hostname", "topology.kubernetes.io/zone");
    let spec = match kind {
        0 => json!({}),
        1 => json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [near(host)]}}}),
        2 => json!({"topologySpreadConstraints": [even(zone, "DoNotSchedule")]}),
        3 => json!({"topologySpreadConstraints": [even(zone, "ScheduleAnyway"), even(host, "ScheduleAnyway")]}),
        4 => json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [near(zone)]}}}),
        5 => {
            let wish = json!([{"weight": 7, "podAffinityTerm": near(zone)}]);
            json!({"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": wish}}})
        }
        6 => json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}),
        7 => {
            let ssd = json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]});
            let wish = json!([{"weight": 5, "preference": ssd}]);
            json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": wish}}})
        }
        _ => json!({"containers": [{"name": "c", "image": "model:1", "resources": {"requests": {"cpu": "300m"}}}]}),
    };
    with(pod(name, spec), "/metadata/labels", json!({"app": app}))
}

/// A node in one of several states.
fn in_state(number: usize, state: usize) -> Value {
    let name = format!("n{number}");
    let disk = if number.is_multiple_of(2) { "ssd" } else { "hdd" };
    let zone = format!("z{}", number % 3);
    let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone, "disk": disk});
    let plain = with(node(&name, "4", 20), "/metadata/labels", labels);
    match state {
        0 => plain,
        1 => with(plain, "/spec/taints", json!([{"key": "spot", "effect": "PreferNoSchedule"}])),
        2 => with(plain, "/spec/unschedulable", json!(true)),
        3 => with(plain, "/status/allocatable/cpu", json!("2")),
        _ => {
            let image = json!([{"names": ["docker.io/library/model:1"], "sizeBytes": 900 << 20}]);
            with(plain, "/status/images", image)
        }
    }
}

fn nodes() -> Snapshot {
    cluster(&(0..NODES).map(|number| in_state(number, 0)).collect::<Vec<_>>())
}

#[test]
fn similar_pods_are_placed_using_cached_node_ranking() {
    for kind in 0..KINDS {
        let mut snapshot = nodes();
        for number in 0..STREAK {
            assert!(snapshot.ranking.view.is_none(), "it is not worth it yet");
            place(&mut snapshot, &of_kind(kind, &format!("p{number}")));
        }
        let is_in_order = snapshot.ranking.view.is_some() && !snapshot.ranking.sorts.is_empty();
        assert!(is_in_order, "kind {kind}: a rule has a `filter` or `score`, and no `bearing`");
        place(&mut snapshot, &of_kind((kind + 1) % KINDS, "other"));
        assert!(snapshot.ranking.view.is_none(), "another pod has another order");
    }
}

#[test]
fn zero_weight_score_needs_no_declared_dependency() {
    static RULES: [Plugin; 1] = [Plugin { bearing: Plugin::SILENT.bearing, ..balanced_allocation::PLUGIN }];
    let is_in_order = |config: &str| {
        let mut snapshot = nodes();
        snapshot.rules = Rules::only(&RULES);
        snapshot.set_profiles(Profiles::of(profiles::read(config).expect("read")));
        for number in 0..STREAK {
            place(&mut snapshot, &of_kind(0, &format!("p{number}")));
        }
        snapshot.ranking.view.is_some()
    };
    assert!(is_in_order("profiles: []"));
    let enabled = "profiles: [{plugins: {score: {enabled: [{name: NodeResourcesBalancedAllocation}]}}}]";
    assert!(!is_in_order(enabled), "the profile gives it a weight");
}

proptest! {
    /// Whatever happens in between, pods go where a full scan would send them.
    #[test]
    fn node_ranking_is_never_stale(
        steps in prop::collection::vec((0..KINDS, 1usize..9, 0..NODES, 0usize..12), 1..30),
    ) {
        let (mut snapshot, mut placed) = (nodes(), 0);
        // Parse once, because that takes longer than placing a pod.
        let read = |kind| snapshot.read(&serde_json::from_value(of_kind(kind, "")).unwrap());
        let kinds: Vec<PodInfo> = (0..KINDS).map(read).collect();
        for (kind, count, node, change) in steps {
            // The change happens in the middle of a run of equivalent pods.
            for number in 0..2 * count {
                if number == count {
                    match change {
                        0..5 => _ = snapshot.upsert_node(&serde_json::from_value(in_state(node, change)).unwrap()),
                        5 => _ = snapshot.remove_node(&format!("n{node}")),
                        6..9 => _ = snapshot.remove_pod(&format!("p{}", placed / 2 + node)),
                        _ => {}
                    }
                }
                placed += 1;
                let name: Arc<str> = format!("p{placed}").into();
                let pod = PodInfo { uid: name.clone(), name, ..kinds[kind].clone() };
                if let Ok(node) = snapshot.place(&pod) {
                    snapshot.assume(&pod, node);
                }
            }
        }
    }
}
