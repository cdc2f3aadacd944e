//! The leader's requests, for the volume `v` on the nodes `a` and `b`.

use phalanx_api::replication::State;
use serde_json::{Value, from_value, json};

use super::*;
use crate::{desk, record};

struct Case {
    record: Record,
    pods: Vec<Pod>,
    other_volume: Option<PersistentVolume>,
    /// The specs of `a` and `b`.
    specs: [Value; 2],
    lost_s: Option<u64>,
}

impl Case {
    fn new(pod: Option<Pod>) -> Self {
        let specs = [json!({}), json!({})];
        Self { record: paired("a", "b"), pods: pod.into_iter().collect(), other_volume: None, specs, lost_s: None }
    }

    fn lost(mut self, seconds: u64) -> Self {
        self.specs[0] = lost();
        Self { lost_s: Some(seconds), ..self }
    }

    fn ask<T>(&self, question: impl Fn(&Situation<'_>) -> T) -> T {
        let volumes: Vec<_> =
            [volume(&self.record)].into_iter().chain(self.other_volume.clone()).map(Arc::new).collect();
        let users: Vec<_> =
            self.pods.iter().map(|pod| User { pod: Arc::new(pod.clone()), volumes: volumes.clone() }).collect();
        let node = |(name, spec)| {
            let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
            Arc::new(from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
        };
        let nodes: Vec<_> = ["a", "b"].into_iter().zip(&self.specs).map(node).collect();

        let lost_for = self.lost_s.map(Duration::from_secs);
        question(&Situation { record: &self.record, users: &users, nodes: &nodes, lost_for, room: &|_, _| Room::Free })
    }

    fn request(&self) -> Option<Request> {
        self.ask(|situation| situation.request())
    }
}

fn lost() -> Value {
    json!({"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "PreferNoSchedule", "value": "lost"}]})
}

fn paired(primary: &str, standby: &str) -> Record {
    Record { state: State::Paired, bytes: 1, ..record::first(0, 0, primary.to_owned(), standby.to_owned()) }
}

fn volume(record: &Record) -> PersistentVolume {
    let mut volume = PersistentVolume::default();
    desk::store(&mut volume, record);
    volume
}

/// A StatefulSet's pod, which runs if it has a node.
fn pod(node: Option<&str>, exclusive: &str, tolerations: Value) -> Pod {
    let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "1", "controller": true});
    let metadata = json!({"ownerReferences": [owner], "annotations": {"phalanx.dev/exclusive": exclusive}});
    let status = node.map(|_| json!({"containerStatuses": [{"name": "c", "state": {"running": {}}}]}));
    from_value(json!({"metadata": metadata, "spec": {"nodeName": node, "tolerations": tolerations}, "status": status}))
        .unwrap()
}

fn plain(node: Option<&str>) -> Pod {
    pod(node, "false", json!([]))
}

#[test]
fn a_takeover_waits_five_seconds_or_as_long_as_the_pod_asks() {
    let tolerant = |seconds: Value| {
        let toleration =
            json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": seconds});
        pod(Some("a"), "false", json!([toleration]))
    };
    let due_s = |pod: &Pod| (0..100).find(|seconds| Case::new(Some(pod.clone())).lost(*seconds).request().is_some());
    let mut bare = plain(Some("a"));
    bare.metadata.owner_references = None;

    assert_eq!(due_s(&plain(Some("a"))), Some(5));
    assert_eq!(due_s(&tolerant(json!(30))), Some(30));
    assert_eq!(due_s(&pod(Some("a"), "20s", json!([]))), Some(20));
    assert_eq!(due_s(&tolerant(Value::Null)), None);
    assert_eq!(due_s(&bare), None);
}

#[test]
fn no_takeover_is_requested_without_a_majority_or_unless_the_whole_pod_can_move() {
    let case = || Case::new(Some(plain(Some("a")))).lost(9);
    let alone = Record { state: State::Alone, ..paired("a", "b") };

    assert_eq!(Case { other_volume: Some(volume(&paired("a", "b"))), ..case() }.request(), Some(Request::Takeover));
    assert_eq!(Case { other_volume: Some(volume(&alone)), ..case() }.request(), None);
    assert_eq!(Case { record: alone, ..case() }.request(), None);
    assert_eq!(Case { specs: [lost(), json!({"unschedulable": true})], ..case() }.request(), None);
    assert_eq!(Case { lost_s: None, ..case() }.request(), None);
}

#[test]
fn a_request_ends_when_the_node_is_back_but_a_failure_is_never_forgotten() {
    let with = |request| Case { record: Record { request: Some(request), ..paired("a", "b") }, ..Case::new(None) };

    assert_eq!(with(Request::Takeover).request(), None);
    assert_eq!(with(Request::Takeover).lost(0).request(), Some(Request::Takeover));
    assert_eq!(Case { specs: [json!({}), lost()], ..with(Request::Failed) }.request(), Some(Request::Failed));
}

#[test]
fn a_cordoned_node_hands_over_once_its_pod_is_gone() {
    let cordoned = |pod| Case { specs: [json!({"unschedulable": true}), json!({})], ..Case::new(pod) }.request();

    assert_eq!(cordoned(Some(plain(Some("a")))), None);
    assert_eq!(cordoned(Some(plain(None))), Some(Request::Handover));
    assert_eq!(cordoned(None), Some(Request::Handover));
    assert_eq!(Case::new(Some(plain(None))).request(), None);
}

#[test]
fn a_pods_first_volume_stays_while_the_other_can_join_it() {
    let beside = |other: Record| Case { other_volume: Some(volume(&other)), ..Case::new(Some(plain(None))) }.request();

    assert_eq!(beside(paired("b", "a")), None);
    assert_eq!(beside(Record { state: State::Alone, ..paired("b", "a") }), Some(Request::Handover));
}

#[test]
fn a_stranded_pod_is_removed_at_once_only_from_a_lost_node_and_without_a_lease() {
    let moved = || Case { record: paired("b", "a"), ..Case::new(None) };
    let removal = |case: Case, pod: Pod| case.ask(|situation| situation.removal(&pod));

    assert_eq!(removal(moved().lost(0), plain(Some("a"))), Some(Removal::AtOnce));
    assert_eq!(removal(moved().lost(0), pod(Some("a"), "20s", json!([]))), Some(Removal::Graceful));
    assert_eq!(removal(moved(), plain(Some("a"))), Some(Removal::Graceful));
    assert_eq!(removal(moved(), plain(Some("b"))), None);
    assert_eq!(removal(moved().lost(0), Pod { status: None, ..plain(Some("a")) }), None);
}

#[test]
fn a_person_may_choose_a_copy_only_when_none_is_known_to_work() {
    let alone = || Case { record: Record { state: State::Alone, ..paired("a", "b") }, ..Case::new(None) };
    let may = |case: Case, node| case.ask(|situation| situation.refuse_choice(node).is_none());

    assert!(may(alone().lost(0), "b"));
    assert!(!may(alone().lost(0), "a") && !may(alone().lost(0), "c"));
    assert!(!may(alone(), "b") && !may(alone(), "a"));
    let chosen = || Case { record: record::chosen(&alone().record, "b"), ..alone() };
    assert_eq!((chosen().lost(0).request().is_some(), chosen().request()), (true, None));
    assert!(!may(Case::new(None).lost(0), "b"));
    assert!(alone().ask(|situation| situation.can_spare_standby()));
    assert!(!alone().lost(0).ask(|situation| situation.can_spare_standby()));
}
