//! What `why` says about replicated claims and their pods, through a mock of the API.

use jiff::Timestamp;
use phalanx_api::meta::OUT_OF_SERVICE;
use phalanx_api::replication::{PROVISIONER, RECORD, SITES};
use phalanx_api::volume_data::BACKUP_STATUS;
use phalanx_pods::volumes::PROVISIONED_BY;
use serde_json::{Value, json};

use crate::STATUS_PATH;
use crate::gather::tests::said;

const CLAIM: &str = "/api/v1/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/pv";
const NODES: &str = "/api/v1/nodes";

/// A StatefulSet's pod on the lost node n1, whose standby is on n2. `changes` are fields of the record.
fn cluster(changes: Value) -> Value {
    let mut record = json!({
        "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": "Paired", "needsComparison": false, "leftovers": [],
        "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"},
    });
    record.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());

    let node = |name: &str, ready: &str| json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
    let owner = json!({"kind": "StatefulSet", "name": "db", "controller": true});
    json!({
        "/own": {
            "kind": "Pod",
            "metadata": {"name": "db-0", "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]},
        },
        CLAIM: {
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data", "uid": "u"},
            "spec": {"volumeName": "pv"},
            "status": {"phase": "Bound"},
        },
        VOLUME: {
            "metadata": {"name": "pv", "annotations": {PROVISIONED_BY: PROVISIONER, RECORD: record.to_string()}},
            "spec": {"claimRef": {"name": "data", "uid": "u"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
        },
        NODES: {"items": [node("n1", "Unknown"), node("n2", "True"), node("n3", "True")]},
        STATUS_PATH: {"leader": "n2", "nodes": [], "servers": {"voters": ["n1", "n2", "n3"]}},
    })
}

fn about_claim(mut paths: Value) -> String {
    paths["/own"] = paths[CLAIM].clone();
    paths["/api/v1/pods"] = json!({"items": []});
    said(paths)
}

fn hours_ago(hours: i64) -> i64 {
    Timestamp::now().as_second() - hours * 3600
}

#[track_caller]
fn check(told: &str, words: &[&str], wrong: &[&str]) {
    assert!(words.iter().all(|words| told.contains(words)), "{told}");
    assert!(wrong.iter().all(|words| !told.contains(words)), "{told}");
}

#[test]
fn a_pod_on_a_silent_node_says_when_the_takeover_comes() {
    let mut paths = cluster(json!({}));
    let when = "It is replaced on n2, which takes over its volumes once n1 has been silent for";
    check(&said(paths.clone()), &[&format!("{when} 5 s, and their link is down too.")], &["What would help"]);

    paths["/own"]["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": 90}]);
    check(&said(paths.clone()), &[&format!("{when} 90 s")], &[]);

    paths["/own"]["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    check(&said(paths), &["so n2 does not take over its volumes", "`phalanx delete pod db-0`"], &[OUT_OF_SERVICE]);
}

#[test]
fn a_pod_on_a_silent_node_says_what_prevents_the_takeover() {
    let mut cordoned = cluster(json!({}));
    cordoned[NODES]["items"][1]["spec"] = json!({"unschedulable": true});
    check(&said(cordoned), &["cannot be taken over: n2, which has", "uncordon n2"], &[OUT_OF_SERVICE, "restore"]);

    let mut two = cluster(json!({}));
    two[STATUS_PATH]["servers"]["voters"] = json!(["n1", "n2"]);
    check(&said(two), &["while half of all machines are silent"], &[]);
}

#[test]
fn without_a_current_standby_each_choice_has_its_price() {
    let mut paths = cluster(json!({"state": "Alone", "aloneSinceS": hours_ago(20)}));
    let backup = json!({"madeS": hours_ago(30)}).to_string();
    paths[CLAIM]["metadata"]["annotations"] = json!({BACKUP_STATUS: backup});

    let choices = [
        "has no usable copy: n1 is not responding, and the copy on n2 is not current",
        "start n1 again, which loses nothing",
        "`phalanx annotate pv pv phalanx.dev/continue-on=n2`, which loses what was written in the last 20h and erases \
         the copy on n1",
        "the backup from 30h ago into a new claim with `phalanx volume restore data --into NEW`",
    ];
    let wrong = [OUT_OF_SERVICE, "--node", "node remove"];
    check(&said(paths.clone()), &choices, &wrong);
    check(&about_claim(paths.clone()), &choices, &wrong);

    paths[NODES]["items"].as_array_mut().unwrap().remove(0);
    paths["/own"]["spec"]["nodeName"] = Value::Null;
    paths["/own"]["status"] = json!({"phase": "Pending"});
    check(&said(paths), &["n1 is not in the cluster", choices[2], choices[3]], &wrong);
}

#[test]
fn only_a_copy_that_has_been_current_is_offered() {
    check(&said(cluster(json!({"state": "Alone"}))), &["The claim has no backup"], &["continue-on"]);

    let restored = about_claim(cluster(json!({"state": "Unknown"})));
    check(&restored, &["continue-on=n2`, which loses the writes that only the other copy has"], &["continue-on=n1"]);
}

#[test]
fn a_claim_with_one_current_copy_says_since_when_and_why() {
    let mut paths = cluster(json!({
        "state": "Alone", "aloneSinceS": hours_ago(20),
        "primary": {"node": "n2", "id": "b"}, "standby": {"node": "n1", "id": "a"},
    }));
    let words =
        "It has had only one current copy for 20h, on n2: n1 is not responding. What would help: start n1 again.";
    check(&about_claim(paths.clone()), &[words], &["continue-on"]);
    check(&said(paths.clone()), &["n2 has taken over its volumes"], &["continue-on"]);

    paths = cluster(json!({"primary": {"node": "n3", "id": "c"}}));
    check(&about_claim(paths), &["No known problems"], &[]);
}

#[test]
fn a_pending_claim_and_its_pod_name_what_is_missing() {
    let standby = json!({"node": "n2", "id": "b", "problem": "the module drbd is not installed"});
    let mut paths = cluster(json!({"state": "Alone", "bytes": 0, "standby": standby}));
    paths[CLAIM]["status"]["phase"] = json!("Pending");
    paths[CLAIM]["metadata"]["annotations"] = json!({SITES: r#"{"missing": "add a server or a witness"}"#});
    paths["/api/v1/persistentvolumeclaims"] = json!({"items": [paths[CLAIM]]});
    paths["/own"]["spec"]["nodeName"] = Value::Null;
    paths["/own"]["status"] = json!({"phase": "Pending"});

    check(&about_claim(paths.clone()), &["It cannot be replicated: add a server or a witness."], &[]);
    check(&said(paths.clone()), &["Its claim data cannot be replicated: add a server or a witness."], &[]);

    paths["/api/v1/persistentvolumes"] = json!({"items": [paths[VOLUME]]});
    check(&about_claim(paths), &["copies on n1 and n2: n2 reports: the module drbd is not installed."], &[]);
}
