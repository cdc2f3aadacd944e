//! The verdicts on a release, what returns after a failure, and who can cause that.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use phalanx_api::release::{Change, Membership, RELEASE, RETIRED, Record, Stamp, State, stamp};
use phalanx_api::rollback::AUTO_ROLLBACK;
use phalanx_api::{Patch, meta};
use phalanx_objects::WriteOptions;
use serde_json::{Value, json};

use super::core::{Plan, View, plan};
use super::member::named;
use super::{PROJECT, REVISION, SERVICE};
use crate::tests::Cluster;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn membership() -> Membership {
    Membership { id: "a".to_owned(), replaces: false }
}

fn record(state: State) -> Record {
    Record { id: "a".to_owned(), command: "a".to_owned(), heartbeat: 0, state }
}

fn failed() -> State {
    State::Failed { why: "no".to_owned(), blames_unready: false }
}

/// Only `web` asks for rollback.
fn workload(kind: &str, name: &str, image: &str) -> Value {
    let annotations = json!({REVISION: image, AUTO_ROLLBACK: (name == "web").to_string()});
    let template = json!({"metadata": {"annotations": {REVISION: image}}, "spec": {"containers": [{"image": image}]}});
    let metadata = json!({"name": name, "labels": {SERVICE: name}, "annotations": annotations});
    json!({"kind": kind, "metadata": metadata, "spec": {"replicas": 1, "template": template}})
}

fn written(old: &Value, mut new: Value) -> Value {
    stamp(Some(&membership()), old, &mut new);
    new
}

fn upgraded(kind: &str, name: &str, image: &str) -> Value {
    written(&workload(kind, name, &format!("{image}:1")), workload(kind, name, &format!("{image}:2")))
}

fn migration(id: &str) -> Value {
    let mut job = workload("Job", "migrate", "site:2");
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    Stamp { id: id.to_owned(), change: Change::Added }.write_to(&mut job);
    job
}

fn crashing(service: &str, image: &str) -> Pod {
    let exit = json!({"exitCode": 3, "reason": "Error", "startedAt": NOW, "finishedAt": NOW});
    let status = json!({"name": "c", "restartCount": 2, "state": {"waiting": {}}, "lastState": {"terminated": exit}});
    let metadata = json!({"name": "p", "labels": {SERVICE: service}, "annotations": {REVISION: image}});
    serde_json::from_value(json!({"metadata": metadata, "status": {"containerStatuses": [status]}})).unwrap()
}

fn pass(state: State, objects: &[Value], pods: &[Pod], quiet_s: u64) -> Plan {
    plan(&View { record: Some(&record(state)), objects, pods, quiet: Duration::from_secs(quiet_s), now: NOW })
}

fn names(objects: &[Value]) -> Vec<String> {
    objects.iter().map(named).collect()
}

#[test]
fn a_crash_returns_everything_but_the_database_and_the_migration() {
    let objects = [
        upgraded("Deployment", "web", "site"),
        upgraded("StatefulSet", "worker", "site"),
        upgraded("StatefulSet", "db", "sql"),
        upgraded("Deployment", "backup", "sql"),
        written(&Value::Null, workload("Deployment", "mail", "mail:1")),
        migration("a"),
    ];

    let state = pass(State::Applied, &objects, &[crashing("web", "site:2")], 0).state;
    let Some(State::Returning(outcome)) = state else { panic!("{state:?}") };
    assert_eq!(
        outcome.report,
        "deployment/web keeps crashing (container c of pod p: Error, exit code 3). Rolled back: deployment/web, \
         statefulset/worker, deployment/backup. Removed again: deployment/mail. statefulset/worker is downgraded to \
         site:1, but the data in its volumes is not. statefulset/db stays on sql:2, which may have upgraded its data. \
         job/migrate has run, and is not undone."
    );

    let plan = pass(State::Returning(outcome), &objects, &[], 0);
    assert_eq!(names(&plan.restore), ["deployment/web", "statefulset/worker", "deployment/backup"]);
    assert_eq!(plan.restore[0]["spec"], workload("Deployment", "web", "site:1")["spec"]);
    assert_eq!(names(&plan.delete), ["deployment/mail"]);
}

#[test]
fn an_unchanged_service_keeps_the_address_that_a_failed_release_gave_it() {
    let added = |name: &str, service: &str, address: &str| {
        let metadata = json!({"name": name, "labels": {SERVICE: service}});
        let spec = json!({"type": "ClusterIP", "clusterIP": address});
        written(&Value::Null, json!({"kind": "Service", "metadata": metadata, "spec": spec}))
    };
    let objects =
        [added("db-vip", "db", "10.96.0.8"), added("mail", "mail", "None"), added("mail-vip", "mail", "10.96.0.9")];

    let returning = pass(failed(), &objects, &[], 0).state.unwrap();
    assert_eq!(names(&pass(returning, &objects, &[], 0).delete), ["service/mail", "service/mail-vip"]);
}

#[test]
fn success_is_final_after_a_migration_of_any_attempt() {
    let web = || upgraded("Deployment", "web", "site");
    let pods = [crashing("web", "site:2")];

    for id in ["a", "earlier"] {
        assert_eq!(pass(State::Succeeded, &[web(), migration(id)], &pods, 0).state, Some(State::Final));
    }
    assert_eq!(pass(State::Succeeded, &[web()], &[], 0).state, Some(State::Probation { until: 60 }));
    assert!(matches!(pass(State::Probation { until: 60 }, &[web()], &pods, 0).state, Some(State::Returning(_))));
}

#[test]
fn a_worker_may_crash_until_its_database_is_up() {
    let objects = [upgraded("Deployment", "worker", "site"), upgraded("StatefulSet", "db", "sql")];
    let returns = |state, pods: &[Pod]| matches!(pass(state, &objects, pods, 0).state, Some(State::Returning(_)));
    let worker = || crashing("worker", "site:2");
    let db = |ready_at: i64| {
        let since = Timestamp::from_second(ready_at).unwrap();
        let status = json!({"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": since}]});
        Pod { status: serde_json::from_value(status).unwrap(), ..crashing("db", "sql:2") }
    };

    assert!(!returns(State::Applied, &[worker()]));
    assert!(!returns(State::Applied, &[worker(), db(-60)]));
    assert!(returns(State::Applied, &[worker(), db(-61)]));
    assert!(returns(State::Applied, &[worker(), crashing("db", "sql:2")]));

    let mut recovered = json!(worker());
    recovered["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
    recovered["status"]["containerStatuses"][0]["restartCount"] = 3.into();
    assert!(!returns(State::Probation { until: 60 }, &[serde_json::from_value(recovered).unwrap()]));
    assert!(returns(State::Probation { until: 60 }, &[worker()]));
}

#[test]
fn a_release_fails_if_it_stalls_or_its_command_ends_halfway() {
    let after = |state, quiet_s| pass(state, &[upgraded("Deployment", "web", "site")], &[], quiet_s).state;

    assert_eq!(after(State::Applying, 19), None);
    assert!(matches!(after(State::Applying, 20), Some(State::Failed { .. })));
    assert_eq!(after(State::Watched, 20), Some(State::Applied));
    assert_eq!(after(State::Applied, 604), None);
    assert!(matches!(after(State::Applied, 605), Some(State::Failed { .. })));
}

#[test]
fn a_workload_of_another_kind_returns_only_when_its_successor_is_gone() {
    let old = workload("Deployment", "web", "site:1");
    let mut retired = old.clone();
    retired["metadata"]["labels"][RELEASE] = RETIRED.into();
    retired["spec"]["replicas"] = 0.into();
    let objects = [written(&old, retired), written(&Value::Null, workload("StatefulSet", "web", "site:2"))];

    let returning = pass(failed(), &objects, &[], 0).state.unwrap();
    let first = pass(returning.clone(), &objects, &[], 0);
    assert_eq!(names(&first.delete), ["statefulset/web"]);
    assert!(first.restore.is_empty());
    assert_eq!(pass(returning, &objects[..1], &[], 0).restore[0]["spec"], old["spec"]);

    assert_eq!(names(&pass(State::Final, &objects, &[], 0).delete), ["deployment/web"]);
}

#[test]
fn the_stored_formats_stay_readable() {
    let text = r#"{"id":"a","command":"a","heartbeat":0,"state":{"Failed":{"why":"no","blamesUnready":false}}}"#;
    assert_eq!(Record::of(&json!({"data": {"release": text}})), Some(record(failed())));

    let text = r#"{"id":"a","change":{"Updated":{"spec":{"replicas":1},"labels":{},"annotations":{}}}}"#;
    let scaled = written(&json!({"spec": {"replicas": 1}}), json!({"spec": {"replicas": 2}}));
    assert_eq!(Stamp::parse(text).unwrap(), Stamp::of(&scaled).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_what_a_release_has_really_written_returns() {
    let cluster = Cluster::start(1).await;
    let plain = cluster.registry.api::<Service>();
    let releasing = cluster.registry.in_release(membership()).api::<Service>();
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    let port = |port: u16| Patch::Merge(json!({"spec": {"ports": [{"port": port}]}}));

    for name in ["edited", "forged", "twice"] {
        let metadata = json!({"name": name, "labels": {PROJECT: "shop"}});
        cluster.create::<Service>(json!({"metadata": metadata, "spec": {"ports": [{"port": 1}]}})).await;
    }
    for (api, name, to) in
        [(&releasing, "twice", 2), (&releasing, "twice", 3), (&releasing, "edited", 2), (&plain, "edited", 4)]
    {
        api.patch(Some("default"), name, None, &port(to), &user).await.unwrap();
    }

    // No user can write a stamp, and the right to write a status does not make an object part of a release.
    let forged = written(&Value::Null, json!({}));
    assert!(meta::annotation(&forged, RELEASE).is_some());
    plain.patch(Some("default"), "forged", None, &Patch::Merge(forged), &user).await.unwrap();
    let note = Patch::Merge(json!({"metadata": {"annotations": {"a": "b"}}}));
    let noted = releasing.patch(Some("default"), "forged", Some("status"), &note, &user).await.unwrap();
    assert!(!noted.metadata.annotations.unwrap_or_default().contains_key(RELEASE));

    let mut stored = json!({"metadata": {"name": "shop.release"}});
    record(failed()).write_to(&mut stored);
    cluster.create::<ConfigMap>(stored).await;
    let is_over = |all: &[ConfigMap]| all.iter().all(|map| map.metadata.name.as_deref() != Some("shop.release"));
    cluster.until::<ConfigMap>("the end of a release without workloads", is_over).await;

    for (name, expected) in [("edited", 4), ("forged", 1), ("twice", 1)] {
        assert_eq!(cluster.get::<Service>(name).await.spec.unwrap().ports.unwrap()[0].port, expected, "{name}");
    }
    cluster.stop().await;
}
