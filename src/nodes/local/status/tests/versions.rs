//! Tests of reading the status of older and newer versions.

use phalanx_api::reports::Writers;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::status::{ClusterStatus, Kind, NodeAnswer, NodeStatus, RaisedProblems, Severity};

/// The answers of two servers with invalid files and of an agent after `phalanx shutdown`, and their `status -o json`.
fn released() -> Value {
    serde_json::from_str(include_str!("441a0afe.json")).expect("JSON")
}

/// Merges the answers, and reads the result as a client does.
fn merged(answers: &Value) -> ClusterStatus {
    let node = |at: usize| NodeAnswer {
        name: format!("n{}", at + 1),
        server: at < 2,
        running: Some(true),
        pid: answers[at]["pid"].as_i64(),
        answer: Some(answers[at].clone()),
    };
    ClusterStatus::read(&ClusterStatus::merge("phalanx", &[0, 1, 2].map(node), &|_| false).to_json()).expect("a status")
}

/// Asserts that `new` only adds to `old`, apart from the `ignored` fields.
fn assert_keeps(new: &Value, old: &Value, ignored: &[&str]) {
    for (name, value) in old.as_object().expect("an object") {
        assert!(ignored.contains(&name.as_str()) || new.get(name) == Some(value), "{name}: {new:#}");
    }
}

#[test]
fn the_fields_of_a_released_node_become_the_list_and_are_written_from_it() {
    let released = released();
    let answers = &released["nodes"];
    assert!(NodeStatus::read(&answers[0]).problems.has(&Kind::InvalidFile));
    assert!(NodeStatus::read(&answers[2]).problems.has(&Kind::ShutDown));

    for answer in answers.as_array().expect("a list") {
        let mut status = NodeStatus::read(answer);
        let problems = std::mem::take(&mut status.problems);
        status.add_problems(problems.iter().cloned().collect());
        assert_keeps(&json!(status), answer, &[]);
    }
}

#[test]
fn released_nodes_merge_into_the_released_status() {
    let released = released();
    let old = &released["merged"];
    let status = merged(&released["nodes"]);
    assert!(status.nodes.iter().all(|node| status.is_healthy(node)));
    assert_eq!(status.problems(), ClusterStatus::read(old).expect("a status").problems());

    let new = status.to_json();
    assert_keeps(&new, old, &["nodes", "volumes"]);
    for (at, row) in old["nodes"].as_array().expect("rows").iter().enumerate() {
        // The times were measured at different moments.
        assert_keeps(&new["nodes"][at], row, &["leaseAgeMs", "timeoutMs", "links"]);
    }
    Writers::deserialize(&new["servers"]).expect("what `why` reads");
}

#[test]
fn an_unknown_kind_is_shown_once_with_its_own_severity() {
    for (name, severity) in [("warning", Severity::Warning), ("fatal", Severity::Error)] {
        let mut answers = released()["nodes"].take();
        let problem = json!({"kind": "Overheating", "severity": name, "cause": "it is hot", "remedy": "cool it"});
        answers[0]["problems"] = json!([problem]);
        answers[2]["problems"] = json!([problem]);

        let status = merged(&answers);
        let lines = status.messages(|one| one.kind.to_string() == "Overheating" && one.severity == severity);
        assert_eq!(lines, ["n1, n3: it is hot; cool it"]);
        assert!(status.advice().contains(&lines[0]));
    }
}

#[test]
fn a_missing_or_malformed_field_is_never_healthy() {
    let is_rejected = |status: ClusterStatus| {
        !status.is_healthy(&status.nodes[1]) && status.problems().iter().any(|one| one.kind == Kind::UnreadableStatus)
    };
    let without = |object: &str, field: &str| {
        let mut all = released();
        all.pointer_mut(object).and_then(Value::as_object_mut).expect("an object").remove(field);
        all
    };

    for (object, field) in [("/nodes/1", "fenced"), ("/nodes/1", "keptOut"), ("/nodes/1/store", "stuck")] {
        assert!(is_rejected(merged(&without(object, field)["nodes"])), "{field}");
    }
    for (object, field) in [("/merged/nodes/1", "fenced"), ("/merged", "servers"), ("/merged/servers", "behind")] {
        assert!(is_rejected(ClusterStatus::read(&without(object, field)["merged"]).expect("a status")), "{field}");
    }
    for field in ["fenced", "keptOut", "problems"] {
        let mut answers = released()["nodes"].take();
        answers[1][field] = json!(7);
        assert!(is_rejected(merged(&answers)), "{field}");
    }
    assert!(ClusterStatus::read(&without("/merged", "nodes")["merged"]).is_err());
}

#[test]
fn the_status_of_the_first_release_is_readable() {
    let store = json!({"role": "leader", "term": 1, "revision": 9, "readOnly": null, "voters": 1});
    let own = json!({"name": "n1", "leader": "n1", "fenced": false, "store": store, "leases": [], "members": []});
    assert_eq!(NodeStatus::read(&own).problems.iter().count(), 0);

    let status = json!({"leader": "n1", "nodes": [{"name": "n1", "state": "Ready", "fenced": false}]});
    assert!(ClusterStatus::read(&status).expect("a status").problems().is_empty());
}

#[test]
fn a_raised_problem_lasts_until_it_is_cleared() {
    let raised = RaisedProblems::default();
    raised.set(Kind::Backup, Some("it failed".to_owned()));
    let mut status = NodeStatus::default();
    status.add_problems(raised.list());
    assert_eq!(json!(status)["backups"], "it failed");

    assert_eq!(raised.set(Kind::Backup, None), ["it failed"]);
    assert!(raised.list().is_empty());
}

#[test]
fn a_listed_error_counts_although_its_field_was_renamed() {
    let mut status =
        ClusterStatus::read(&json!({"leader": "n1", "nodes": [], "backups": "no space"})).unwrap().to_json();
    assert_eq!(ClusterStatus::read(&status).unwrap().advice(), ["backups: no space"]);

    status["backupError"] = status.as_object_mut().unwrap().remove("backups").unwrap();
    assert_eq!(ClusterStatus::read(&status).unwrap().advice(), ["backups: no space"]);
}
