//! Tests of merging, through the JSON that nodes and users see.

mod versions;

use phalanx_security::join::MemberRecord;
use phalanx_transport::{PeerInfo, PeerState};
use serde_json::json;

use super::*;

const REPLACING: &str = "the CA is being replaced, and the old CA or the old token signing key is still valid: if `phalanx authority replace` is no longer running, run it again";

fn merge(cluster: &str, nodes: &[NodeAnswer], is_elsewhere: impl Fn(&str) -> bool) -> Value {
    ClusterStatus::merge(cluster, nodes, &is_elsewhere).to_json()
}

fn parse(status: &Value) -> ClusterStatus {
    ClusterStatus::deserialize(status).expect("a status")
}

fn advice(status: &Value) -> Vec<String> {
    parse(status).advice()
}

fn unencrypted(nodes: &[NodeAnswer]) -> Vec<String> {
    ClusterStatus::merge("c", nodes, &|_| false).encryption
}

#[test]
fn link_status_covers_only_members_and_names_the_slowest_and_missing() {
    let member = |name: &str| MemberRecord { name: name.to_owned(), agent: true, ..MemberRecord::default() };
    let peer = |name: &str, rtt_ms: Option<f64>| PeerInfo {
        node: name.into(),
        addr: None,
        state: rtt_ms.map_or(PeerState::Connecting, |_| PeerState::Connected),
        incarnation: None,
        rtt_ms,
        sent_messages: 0,
        received_messages: 0,
        sent_bytes: 0,
        received_bytes: 0,
        dropped_messages: 0,
    };
    let members = ["n1", "n2", "n3", "n4", "n5"].map(member);
    let peers = [peer("n2", Some(0.26)), peer("n3", Some(101.0)), peer("n4", None), peer("removed", Some(900.0))];
    let slowest = json!({"node": "n3", "rttMs": 101.0});
    let each = json!({"n2": 0.3, "n3": 101.0});
    let some = json!({"up": 2, "down": 2, "downTo": ["n4", "n5"], "slowest": slowest, "rttMs": each});
    assert_eq!(json!(Links::of("n1", &members, &peers)), some);
    let none = json!({"up": 0, "down": 0, "downTo": [], "slowest": null, "rttMs": {}});
    assert_eq!(json!(Links::of("n1", &members[..1], &peers)), none);
}

#[test]
fn an_unresponsive_witness_is_still_shown_as_a_witness() {
    let members =
        json!([{"name": "n1", "serverId": 1}, {"name": "w", "witnessId": 3}, {"name": "a", "witnessId": null}]);
    let node = |name: &str, answer| NodeAnswer {
        name: name.to_owned(),
        server: name == "n1",
        running: None,
        pid: None,
        answer,
    };
    let answer = Some(json!({"name": "n1", "members": members}));
    let merged = merge("c", &[node("w", None), node("n1", answer), node("a", None)], |_| false);
    let roles: Vec<&Value> = (0..3).map(|row| &merged["nodes"][row]["roles"]).collect();
    assert_eq!(roles, [&json!(["witness"]), &json!(["server", "agent"]), &json!(["agent"])]);
}

#[test]
fn remote_members_are_shown_as_the_leader_reports_them() {
    let members = json!([{"name": "n1", "serverId": 1}, {"name": "w", "witnessId": 3}, {"name": "removed"}]);
    let leases = json!([{"node": "n1", "state": "Ready"}, {"node": "w", "state": "Lost", "leaseAgeMs": 9_000}]);
    let store = json!({"term": 2, "votes": ["n1", "n2", "w"]});
    let answer = json!({"name": "n1", "members": members, "leases": leases, "store": store, "castOut": ["w"]});
    let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: Some(5), answer: Some(answer) };
    let merged = merge("c", &[node], |name| name == "w");
    let rows = [&merged["nodes"], &merged["elsewhere"]].map(|rows| rows.as_array().expect("rows").as_slice());
    let [[_], [witness]] = rows else { panic!("{merged:#}") };
    assert_eq!((&witness["name"], &witness["roles"]), (&json!("w"), &json!(["witness"])));
    assert_eq!((&witness["state"], &witness["leaseAgeMs"]), (&json!("Lost"), &json!(9_000)));
    assert!(witness["answers"].is_null() && silent(&merged).is_empty(), "nobody has asked it");
    assert_eq!((&merged["nodes"][0]["castOut"], &witness["castOut"]), (&json!(false), &json!(true)));
    let stand = &merged["servers"];
    assert_eq!((&stand["silent"], &stand["spare"]), (&json!(["w"]), &json!(0)), "but it is lost");
}

#[test]
fn a_remote_leader_is_queried_through_a_lease_holder_and_is_authoritative() {
    let node = |name: &str, answer| NodeAnswer {
        name: name.to_owned(),
        server: true,
        running: Some(true),
        pid: None,
        answer: Some(answer),
    };
    let follows = |fenced: bool, leader: &str| json!({"fenced": fenced, "leader": leader, "leases": []});
    // A partitioned former leader that does not know about the new one yet.
    let lost = json!([{"node": "n2", "state": "Lost"}]);
    let deposed = json!({"name": "n1", "fenced": true, "leader": "n1", "leases": lost});
    let here = |leader: &str| [node("n1", deposed.clone()), node("n2", follows(false, leader))];
    assert_eq!(led_from_elsewhere(&here("far")), Some("n2"));
    assert_eq!(led_from_elsewhere(&here("n2")), None, "it was asked already");
    assert_eq!(led_from_elsewhere(&[node("n1", follows(true, "far"))]), None, "it may be another by now");

    let leases = json!([{"node": "n2", "state": "Ready"}, {"node": "far", "state": "Ready"}]);
    let members = json!([{"name": "n1"}, {"name": "n2"}, {"name": "far", "serverId": 3}, {"name": "w"}]);
    let far = json!({"name": "far", "leases": leases, "members": members, "store": {"term": 2}, "api": "a:1"});
    let [n1, n2] = here("far");
    let merged = merge("c", &[n1, n2, node("far", far)], |name| matches!(name, "far" | "w"));
    assert_eq!((&merged["leader"], &merged["nodes"][1]["state"]), (&json!("far"), &json!("Ready")));
    let names = |rows: &str| {
        let rows = merged[rows].as_array().expect("rows");
        rows.iter().map(|row| row["name"].as_str().expect("a name")).collect::<Vec<_>>()
    };
    assert_eq!((names("nodes"), names("elsewhere")), (vec!["n1", "n2"], vec!["far", "w"]));
    let far = &merged["elsewhere"][0];
    assert_eq!((&far["leader"], &far["api"], &far["answers"]), (&json!(true), &json!("a:1"), &json!(true)));
}

#[test]
fn a_leader_without_quorum_is_not_shown_as_leader_nor_stopped_nodes_as_ready() {
    let seen = |fenced: bool| {
        let leases = json!([{"node": "n1", "state": "Ready"}, {"node": "n2", "state": "Ready"}]);
        let own = json!({"name": "n1", "store": {"term": 2}, "leases": leases, "fenced": fenced});
        let node = |name: &str, answer: Option<Value>| NodeAnswer {
            name: name.to_owned(),
            server: true,
            running: Some(answer.is_some()),
            pid: None,
            answer,
        };
        let merged = merge("c", &[node("n1", Some(own)), node("n2", None)], |_| false);
        let rows = &merged["nodes"];
        json!([merged["leader"], rows[0]["leader"], rows[1]["state"]])
    };
    assert_eq!(seen(true), json!([null, false, "Stopped"]));
    // The loss has not been detected yet, and the status shows that.
    assert_eq!(seen(false), json!(["n1", true, "Ready"]));
}

#[test]
fn servers_that_lack_the_key_are_named_with_one_that_has_it() {
    let node = |name: &str, lacks: Value, why: Option<&str>| NodeAnswer {
        name: name.to_owned(),
        server: true,
        running: None,
        pid: None,
        answer: Some(json!({"name": name, "lacksKey": lacks, "encryption": why})),
    };
    let lacks = |with: &str| json!({"id": "aa", "with": [with]});
    let line = "Secrets cannot be read or written through n2 until the key aa is available: \
                copy encryption.yaml and the key that it refers to from n1";
    assert_eq!(unencrypted(&[node("n1", Value::Null, None), node("n2", lacks("n1"), None)]), [line]);
    let gone = Some("/c/encryption.yaml: /key: No such file");
    let line = "Secrets cannot be read or written through n1, n2 until the key aa is available: \
                /c/encryption.yaml: /key: No such file";
    assert_eq!(unencrypted(&[node("n1", lacks("n2"), gone), node("n2", lacks("n1"), gone)]), [line]);
}

#[test]
fn ca_rotation_is_reported_even_when_the_leader_is_remote() {
    let answer = Some(json!({"name": "n1", "replacingAuthority": true}));
    let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: Some(5), answer };
    let merged = merge("c", &[node], |_| false);
    assert!(advice(&merged).iter().any(|line| line == REPLACING), "{merged:#}");
}

#[test]
fn the_newest_leader_is_authoritative_and_unresponsive_nodes_are_shown() {
    let answer = |name: &str, term: u64, state: &str| {
        let leases = json!([{"node": "n1", "state": state, "leaseAgeMs": 7, "pods": 3}]);
        let mut own = json!({"name": name, "store": {"term": term}, "leases": leases, "transport": "127.0.0.1:1"});
        own["cutOff"] = json!(true);
        own["replacingAuthority"] = json!(name == "n2");
        own["encryption"] = json!("/c/encryption.yaml: no");
        Some(own)
    };
    let node = |name: &str, running, answer| NodeAnswer {
        name: name.to_owned(),
        server: true,
        running: Some(running),
        pid: running.then_some(5),
        answer,
    };
    let merged = merge(
        "c",
        &[
            node("n1", true, answer("n1", 2, "Ready")),
            node("n2", true, answer("n2", 3, "Lost")),
            node("n3", false, None),
            node("n4", true, None),
        ],
        |_| false,
    );
    assert_eq!(merged["leader"], "n2", "n1 was cut off while it led");
    let rows = &merged["nodes"];
    assert_eq!((&rows[0]["state"], &rows[0]["pods"]), (&json!("Lost"), &json!(3)));
    assert_eq!((&rows[1]["state"], &rows[1]["leader"]), (&json!("Unknown"), &json!(true)));
    assert_eq!((&rows[2]["state"], &rows[2]["pid"]), (&json!("Stopped"), &Value::Null));
    let answers: Vec<&Value> = (0..4).map(|row| &rows[row]["answers"]).collect();
    assert_eq!(answers, [&json!(true), &json!(true), &Value::Null, &json!(false)]);
    assert_eq!(silent(&merged), ["n4"]);
    assert_eq!(merged["advice"], json!(advice(&merged)));
    let file = "encryption on n1, n2 is unchanged: /c/encryption.yaml: no";
    assert!([REPLACING, file].iter().all(|said| advice(&merged).iter().any(|line| line == said)), "{merged:#}");
    assert_eq!(advice(&json!({"backups": "the last backup failed"})), ["backups: the last backup failed"]);
    let node = |name: &str, why: Option<&str>| json!({"name": name, "state": "Ready", "podsWait": why});
    let idle = json!({"nodes": [node("n1", Some("refused")), node("n2", None), node("n3", Some("refused"))]});
    assert_eq!(advice(&idle), ["no new pods are scheduled on n1, n3: refused"]);
    let plain = json!({"nodes": [{"name": "n1", "podsPlain": "refused"}, {"name": "n2", "podsPlain": null}]});
    let line = "pods on n1 are plain processes: refused. If that is intended, pass --runtime process";
    assert_eq!(advice(&plain), [line]);
    let copy = json!({"nodes": [{"name": "n1", "keptOut": "an older copy"}, {"name": "n2", "keptOut": null}]});
    assert_eq!(advice(&copy), ["n1 is kept out of the cluster: an older copy"]);
    assert_eq!((&rows[0]["cutOff"], &rows[3]["cutOff"]), (&json!(true), &Value::Null));
}

#[test]
fn an_invalid_file_is_a_problem_and_two_voters_are_only_a_note() {
    let node = |name: &str| json!({"name": name, "invalidFiles": ["policy.yaml: line 1"]});
    let servers = json!({"voters": ["n1", "n2"], "spare": 0, "led": true});
    let status = json!({"nodes": [node("n1"), node("n2")], "servers": servers, "inheritsFencing": true});
    assert_eq!(
        parse(&status).messages(|problem| problem.severity == Severity::Error),
        ["invalid file on n1, n2: policy.yaml: line 1"]
    );
    assert_eq!(advice(&status).len(), 3);
}

#[test]
fn a_server_that_lacks_loaded_images_is_named() {
    let node = |name: &str, copies: Option<u64>| json!({"name": name, "imageCopies": copies});
    let lines = advice(&json!({"nodes": [node("n1", Some(2)), node("n2", Some(1)), node("w1", None)]}));
    assert!(matches!(&lines[..], [line] if line.starts_with("n2 has only 1 of 2 loaded images")), "{lines:?}");
}

#[test]
fn an_unreachable_member_gets_a_servers_address_before_the_advice_to_remove_it() {
    let status = parse(&json!({"nodes": [
        {"name": "s1", "roles": ["server"], "answers": true, "address": "192.0.2.1:7443", "api": "0.0.0.0:6443"},
        {"name": "a1", "roles": ["agent"], "answers": false},
    ]}));

    let line = status.absence(&status.nodes[1]).expect("a problem").message;
    let (before, _) = line.split_once("node remove").expect("the last resort");
    assert!(before.contains("`phalanx install agent --peer 192.0.2.1:7443`"), "{line}");
}

#[test]
fn absent_voters_are_listed_before_absent_agents() {
    let status = parse(&json!({"nodes": [
        {"name": "a1", "roles": ["agent"], "answers": false},
        {"name": "s1", "roles": ["server", "agent"], "answers": false},
        {"name": "w1", "roles": ["witness"], "answers": false},
    ]}));

    let lines = status.messages(|problem| problem.kind == Kind::NodeAbsent);
    let names: Vec<&str> = lines.iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, ["s1", "w1", "a1"]);
}

#[test]
fn a_lost_agent_is_told_to_name_its_server() {
    let mut status = parse(&json!({"nodes": [
        {"name": "s1", "roles": ["server"], "answers": false},
        {"name": "a1", "roles": ["agent"], "answers": true},
    ]}));
    status.seen_from = Some("a1".to_owned());

    let line = status.absence(&status.nodes[0]).expect("a problem").message;
    assert!(line.contains("`phalanx install agent --peer ADDRESS_OF_s1` on a1"), "{line}");
}
