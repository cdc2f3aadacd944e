//! Inter-pod affinity and topology spread: Kubernetes' messages, and a comparison with a model that iterates over all
//! pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::state::{Snapshot, ZONE_LABEL};
use crate::core::tests::{cluster, info, node, place, pod, with};

const HOST: &str = "kubernetes.io/hostname";

fn zoned(name: &str, zone: &str) -> Value {
    with(node(name, "64", 99), "/metadata/labels", json!({(ZONE_LABEL): zone, (HOST): name}))
}

fn of_app(name: &str, app: &str, spec: Value) -> Value {
    with(pod(name, spec), "/metadata/labels", json!({"app": app}))
}

fn term(app: &str, key: &str) -> Value {
    json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}})
}

fn required(kind: &str, term: Value) -> Value {
    json!({"affinity": {(kind): {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

fn preferred(kind: &str, term: Value) -> Value {
    let term = json!({"weight": 50, "podAffinityTerm": term});
    json!({"affinity": {(kind): {"preferredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

fn evenly(key: &str, skew: u32, more: Value) -> Value {
    let mut constraint = json!({
        "maxSkew": skew, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}},
    });
    constraint.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"topologySpreadConstraints": [constraint]})
}

#[test]
fn first_pod_of_affinity_group_goes_anywhere_and_others_follow() {
    let mut snapshot = cluster(&[zoned("a1", "a"), zoned("b1", "b"), zoned("b2", "b")]);
    assert_eq!(place(&mut snapshot, &pod("x", json!({}))), "a1");
    assert_eq!(place(&mut snapshot, &of_app("y", "db", json!({}))), "b1");
    let near_db = |name: &str| of_app(name, "web", required("podAffinity", term("db", ZONE_LABEL)));
    assert_eq!(place(&mut snapshot, &near_db("1")), "b2");
    let of_a_kind = |name: &str| of_app(name, "cache", required("podAffinity", term("cache", ZONE_LABEL)));
    let first = place(&mut snapshot, &of_a_kind("2"));
    for name in ["3", "4", "5"] {
        assert_eq!(place(&mut snapshot, &of_a_kind(name))[..1], first[..1]);
    }
    let refused = place(&mut snapshot, &pod("z", required("podAffinity", term("nobody", HOST))));
    assert_eq!(refused, "0/3 nodes are available: 3 node(s) didn't match pod affinity rules.");
}

#[test]
fn anti_affinity_is_symmetric() {
    let mut snapshot = cluster(&[zoned("a", "a"), zoned("b", "b")]);
    let alone = |name: &str| of_app(name, "web", required("podAntiAffinity", term("web", HOST)));
    assert_eq!([place(&mut snapshot, &alone("1")), place(&mut snapshot, &alone("2"))], ["a", "b"]);
    assert_eq!(
        place(&mut snapshot, &alone("3")),
        "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules."
    );
    let plain = of_app("4", "web", json!({}));
    assert_eq!(
        place(&mut snapshot, &plain),
        "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules."
    );
    assert!(!snapshot.remove_pod("2").is_empty());
    assert_eq!(place(&mut snapshot, &plain), "b");
    assert!(place(&mut snapshot, &alone("5")).contains("2 node(s) didn't match pod anti-affinity rules"));
}

#[test]
fn preferred_affinity_scores_nodes_including_terms_of_running_pods() {
    let nodes = [zoned("a", "a"), zoned("b", "b"), zoned("c", "c")];
    let mut snapshot = cluster(&nodes);
    for name in ["1", "2"] {
        place(&mut snapshot, &pod(name, json!({})));
    }
    assert_eq!(place(&mut snapshot, &of_app("db", "db", json!({}))), "c");
    assert_eq!(place(&mut snapshot, &pod("near", preferred("podAffinity", term("db", HOST)))), "c");
    let mut snapshot = cluster(&nodes);
    assert_eq!(place(&mut snapshot, &pod("shy", preferred("podAntiAffinity", term("web", HOST)))), "a");
    place(&mut snapshot, &pod("1", json!({})));
    place(&mut snapshot, &pod("2", json!({})));
    assert_eq!(place(&mut snapshot, &of_app("3", "web", json!({}))), "b");
}

#[test]
fn namespaces_are_selected_by_labels() {
    let mut snapshot = cluster(&[zoned("a", "a")]);
    assert_eq!(place(&mut snapshot, &of_app("db", "db", json!({}))), "a");
    let mut others = term("db", HOST);
    others["namespaceSelector"] = json!({"matchLabels": {"team": "x"}});
    let apart = pod("p", required("podAntiAffinity", others));
    let labels = BTreeMap::from([("team".to_owned(), "x".to_owned())]);
    snapshot.set_namespace("default", Some(&labels));
    assert!(place(&mut snapshot, &apart).contains("didn't match pod anti-affinity rules"));
    assert!(snapshot.set_namespace("default", Some(&labels)).is_empty(), "nothing is new");
    assert!(!snapshot.set_namespace("default", None).is_empty());
    assert_eq!(place(&mut snapshot, &apart), "a");
}

#[test]
fn spread_constraints_reject_skew_and_unlabeled_nodes() {
    let mut snapshot =
        cluster(&[zoned("a", "a"), with(zoned("b", "b"), "/spec/unschedulable", json!(true)), node("c", "4", 9)]);
    let web = |name: &str| of_app(name, "web", evenly(ZONE_LABEL, 1, json!({})));
    assert_eq!(place(&mut snapshot, &web("1")), "a");
    assert_eq!(
        place(&mut snapshot, &web("2")),
        "0/3 nodes are available: 1 node(s) didn't match pod topology spread constraints, \
         1 node(s) didn't match pod topology spread constraints (missing required label), 1 node(s) were unschedulable."
    );
    snapshot.upsert_node(&serde_json::from_value(zoned("b", "b")).unwrap());
    assert_eq!(place(&mut snapshot, &web("2")), "b");
}

#[test]
fn too_few_domains_count_as_empty_and_ineligible_nodes_are_ignored() {
    let mut snapshot = cluster(&[zoned("a", "a"), zoned("b", "b")]);
    let three = |name: &str| of_app(name, "web", evenly(ZONE_LABEL, 1, json!({"minDomains": 3})));
    assert_eq!([place(&mut snapshot, &three("1")), place(&mut snapshot, &three("2"))], ["a", "b"]);
    assert!(place(&mut snapshot, &three("3")).contains("2 node(s) didn't match pod topology spread constraints"));
    let mut bound = evenly(ZONE_LABEL, 1, json!({}));
    bound["nodeSelector"] = json!({(HOST): "a"});
    assert_eq!(place(&mut snapshot, &of_app("4", "web", bound.clone())), "a", "zone b is none of its own");
    bound["topologySpreadConstraints"][0]["nodeAffinityPolicy"] = json!("Ignore");
    assert!(place(&mut snapshot, &of_app("5", "web", bound)).contains("1 node(s) didn't match pod topology spread"));
}

#[test]
fn soft_constraints_prefer_empty_domains() {
    let mut snapshot = cluster(&[zoned("a1", "a"), zoned("a2", "a"), zoned("a3", "a"), zoned("b1", "b")]);
    let anyway = json!({"whenUnsatisfiable": "ScheduleAnyway"});
    let web = |n: usize| of_app(&format!("p{n}"), "web", evenly(ZONE_LABEL, 1, anyway.clone()));
    let placed: Vec<String> = (0..6).map(|n| place(&mut snapshot, &web(n))).collect();
    assert_eq!(placed.iter().filter(|node| *node == "b1").count(), 3, "{placed:?}");
}

#[test]
fn terminating_pod_does_not_count_for_spread() {
    let mut snapshot = cluster(&[zoned("a", "a"), zoned("b", "b")]);
    let web = |name: &str| of_app(name, "web", evenly(ZONE_LABEL, 1, json!({})));
    let mut first = with(web("1"), "/spec/nodeName", json!("a"));
    snapshot.upsert_pod(&serde_json::from_value(first.clone()).unwrap());
    let bound = |name: &str| with(web(name), "/spec/nodeSelector", json!({(ZONE_LABEL): "a"}));
    let everywhere =
        |name: &str| with(bound(name), "/spec/topologySpreadConstraints/0/nodeAffinityPolicy", json!("Ignore"));
    assert_ne!(place(&mut snapshot, &everywhere("2")), "a");
    first["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    snapshot.upsert_pod(&serde_json::from_value(first).unwrap());
    assert_eq!(place(&mut snapshot, &everywhere("2")), "a");
}

/// The model: each pod's node and application, by name.
type Model = BTreeMap<String, (usize, usize)>;

/// The number of an application's pods in each zone, by brute force.
fn counts(model: &Model, zones: &[usize], app: usize) -> [usize; 3] {
    let mut counts = [0; 3];
    for (node, _) in model.values().filter(|(_, of)| *of == app) {
        counts[zones[*node]] += 1;
    }
    counts
}

proptest! {
    /// However pods and nodes are added and removed, a pod is placed exactly where its constraints allow: the skew is
    /// never exceeded and anti-affinity never violated. When all are removed, no state is left.
    #[test]
    fn spread_never_exceeds_its_skew(steps in prop::collection::vec((0usize..30, 0usize..4, 0usize..6), 1..150)) {
        let mut zones = [0, 0, 1, 1, 2, 2];
        let named = |at: usize, zone: usize| zoned(&format!("n{at}"), &format!("z{zone}"));
        let nodes: Vec<Value> = (0..6).map(|at| named(at, zones[at])).collect();
        let mut snapshot: Snapshot = cluster(&nodes);
        let mut model = Model::new();
        for (id, what, other) in steps {
            let name = format!("p{id}");
            if model.remove(&name).is_some() {
                snapshot.remove_pod(&name);
                continue;
            }
            // Applications 0 and 1 are spread, and 2 allows one pod per zone. Step 3 moves a node to another zone,
            // leaving each zone at least one.
            if what == 3 {
                if zones.iter().filter(|zone| **zone == zones[other]).count() > 1 {
                    zones[other] = id % 3;
                    snapshot.upsert_node(&serde_json::from_value(named(other, zones[other])).unwrap());
                }
                continue;
            }
            let mut spec = match what {
                2 => required("podAntiAffinity", term("app2", ZONE_LABEL)),
                _ => evenly(ZONE_LABEL, what as u32 + 1, json!({})),
            };
            if what != 2 {
                spec["topologySpreadConstraints"][0]["labelSelector"] = json!({"matchLabels": {"app": format!("app{what}")}});
            }
            let pod = info(&of_app(&name, &format!("app{what}"), spec));
            let before = counts(&model, &zones, what);
            let least = before.into_iter().min().unwrap_or(0);
            let allowed = |zone: usize| match what {
                2 => before[zone] == 0,
                _ => before[zone] <= least + what,
            };
            match snapshot.place(&pod) {
                Ok(node) => {
                    snapshot.assume(&pod, node);
                    let node = node as usize;
                    prop_assert!(allowed(zones[node]), "{name} on n{node}, with {before:?} in {zones:?}");
                    model.insert(name, (node, what));
                }
                Err(why) => prop_assert!(!(0..3).any(allowed), "{name} fits with {before:?} in {zones:?}: {why}"),
            }
        }
        for name in model.keys() {
            snapshot.remove_pod(name);
        }
        prop_assert!(snapshot.crowd.is_empty());
    }

    /// The scheduler may crash between any two bindings, and the next one starts from the store. Both respect the skew.
    #[test]
    fn spread_survives_scheduler_restart(steps in prop::collection::vec(0usize..10, 1..80), skew in 1u32..3) {
        let zones = [0, 0, 1, 1, 2, 2];
        let nodes: Vec<Value> = (0..6).map(|at| zoned(&format!("n{at}"), &format!("z{}", zones[at]))).collect();
        let web = |name: &str| of_app(name, "web", evenly(ZONE_LABEL, skew, json!({})));
        let bound = |name: &str, node: usize| {
            serde_json::from_value::<Pod>(with(web(name), "/spec/nodeName", json!(format!("n{node}")))).unwrap()
        };
        let mut snapshot = cluster(&nodes);
        // The bound pods, and the placed pods whose bindings are not written yet.
        let (mut written, mut waiting) = (Model::new(), Vec::<(String, (usize, usize))>::new());
        for (at, step) in steps.into_iter().enumerate() {
            match step {
                0..5 => {
                    let (name, mut all) = (format!("p{at}"), written.clone());
                    all.extend(waiting.iter().cloned());
                    let before = counts(&all, &zones, 0);
                    let pod = info(&web(&name));
                    let node = snapshot.place(&pod).expect("the emptiest zone takes it");
                    snapshot.assume(&pod, node);
                    let (node, least) = (node as usize, before.into_iter().min().unwrap_or(0));
                    prop_assert!(before[zones[node]] < least + skew as usize, "{name} on n{node}, with {before:?}");
                    waiting.push((name, (node, 0)));
                }
                5..8 if !waiting.is_empty() => {
                    let (name, place) = waiting.remove(step % waiting.len());
                    snapshot.upsert_pod(&bound(&name, place.0));
                    written.insert(name, place);
                }
                8 => {
                    snapshot = cluster(&nodes);
                    for (name, (node, _)) in &written {
                        snapshot.upsert_pod(&bound(name, *node));
                    }
                    waiting.clear();
                }
                _ => {
                    if let Some((name, _)) = written.pop_first() {
                        snapshot.remove_pod(&name);
                    }
                }
            }
        }
    }
}
