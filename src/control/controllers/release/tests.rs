//! The verdicts on a release, what returns after a failure, and who can cause that.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use phalanx_api::release::{Abort, Change, Membership, RELEASE, RETIRED, Record, Stamp, State, stamp};
use phalanx_api::reports::{PodPorts, Protocol, Socket};
use phalanx_api::rollback::AUTO_ROLLBACK;
use phalanx_api::{Patch, meta};
use phalanx_objects::WriteOptions;
use phalanx_pods::completion::{MAY_COMPLETE, RUN_ONCE};
use phalanx_pods::unschedulable::ClaimWait;
use serde_json::{Value, json};

use super::core::{Plan, View, plan};
use super::faults::{Fault, Ports, blocked};
use super::member::named;
use super::{PROJECT, REVISION, SERVICE};
use crate::tests::Cluster;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn membership() -> Membership {
    Membership { id: "a".to_owned(), replaces: false }
}

fn record(state: State) -> Record {
    Record { id: "a".to_owned(), command: "a".to_owned(), heartbeat: 0, state, timeout_seconds: None }
}

fn failed() -> State {
    State::Applying(Some(Abort { why: "no".to_owned(), blames_unready: false }))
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
    let quiet = Duration::from_secs(quiet_s);
    plan(&View { record: Some(&record(state)), objects, pods, quiet, fault: None, now: NOW })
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

    let state = pass(State::Watched, &objects, &[crashing("web", "site:2")], 0).state;
    let Some(State::RolledBack { outcome, .. }) = state else { panic!("{state:?}") };
    assert_eq!(
        outcome.report,
        "deployment/web keeps crashing (container c of pod p: Error, exit code 3). Rolled back: deployment/web, \
         statefulset/worker, deployment/backup. Removed again: deployment/mail. statefulset/worker is downgraded to \
         site:1, but the data in its volumes is not. statefulset/db stays on sql:2, which may have upgraded its data. \
         job/migrate has run, and is not undone."
    );

    let plan = pass(State::RolledBack { outcome, is_complete: false }, &objects, &[], 0);
    assert_eq!(names(&plan.restore), ["deployment/web", "statefulset/worker", "deployment/backup"]);
    assert_eq!(plan.restore[0]["spec"], workload("Deployment", "web", "site:1")["spec"]);
    assert_eq!(names(&plan.delete), ["deployment/mail"]);
}

#[test]
fn a_database_returns_if_only_the_record_of_its_digest_has_changed() {
    let returns = |before: &str, after: &str, started: Option<&str>| {
        let [old, new] = [before, after].map(|image| {
            let mut db = workload("StatefulSet", "db", image);
            db["spec"]["template"]["spec"]["containers"][0]["name"] = "db".into();
            db
        });
        let pods = Vec::from_iter(started.map(|digest| {
            let status = json!({"containerStatuses": [{"name": "db", "imageID": format!("sql@{digest}")}]});
            Pod { status: serde_json::from_value(status).unwrap(), ..crashing("db", after) }
        }));

        let state = pass(failed(), &[written(&old, new)], &pods, 0).state;
        let Some(State::RolledBack { outcome, .. }) = state else { panic!("{state:?}") };
        outcome.report == "no. Rolled back: statefulset/db."
    };

    assert!(returns("sql:1@sha256:aa", "sql:1", Some("sha256:aa")));
    assert!(returns("sql:1", "sql:1@sha256:aa", Some("sha256:aa")));

    assert!(!returns("sql:1@sha256:aa", "sql:1", Some("sha256:bb")));
    assert!(!returns("sql:1@sha256:aa", "sql:1", None));
    assert!(!returns("sql:1@sha256:aa", "sql:1@sha256:bb", Some("sha256:bb")));
    assert!(!returns("sql:1", "sql:2@sha256:bb", Some("sha256:bb")));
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

/// An observed `web`, and its new pod with this status.
fn web_with(status: Value) -> (Value, Pod) {
    let mut web = upgraded("Deployment", "web", "site");
    web["metadata"]["generation"] = 2.into();
    web["status"]["observedGeneration"] = 2.into();
    (web, Pod { status: serde_json::from_value(status).unwrap(), ..crashing("web", "site:2") })
}

fn ready_for(seconds: i64) -> Value {
    let since = Timestamp::from_second(-seconds).unwrap();
    json!({"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": since}]})
}

#[test]
fn a_release_is_kept_once_it_has_stayed_up_and_outlived_a_crash() {
    let is_kept = |status: Value| {
        let (web, pod) = web_with(status);
        pass(State::Watched, &[web], &[pod], 0).state == Some(State::Kept { probation_until: Some(60) })
    };
    assert_eq!([3, 6].map(|seconds| is_kept(ready_for(seconds))), [false, true]);

    let restarted = |seconds: i64| {
        let [started, finished] = [-20, -16].map(|second| Timestamp::from_second(second).unwrap());
        let exit = json!({"exitCode": 3, "reason": "Error", "startedAt": started, "finishedAt": finished});
        let mut status = ready_for(seconds);
        status["containerStatuses"] =
            json!([{"name": "c", "restartCount": 1, "state": {"running": {}}, "lastState": {"terminated": exit}}]);
        is_kept(status)
    };
    assert_eq!([6, 10].map(restarted), [false, true]);

    let (web, _) = web_with(Value::Null);
    let later = pass(State::FINAL, &[web], &[crashing("web", "site:2")], 0);
    assert!(later.state.is_none() && later.restore.is_empty());
}

#[test]
fn a_crash_in_the_minute_after_a_success_rolls_back_unless_a_migration_has_run() {
    let (web, pod) = web_with(ready_for(6));
    let up = [pod];
    let crashed = [crashing("web", "site:2")];
    let kept = |until: i64| State::Kept { probation_until: Some(until) };

    for id in ["a", "earlier"] {
        let objects = [web.clone(), migration(id)];
        assert_eq!(pass(State::Watched, &objects, &up, 0).state, Some(State::FINAL));
        assert_eq!(pass(kept(1), &objects, &crashed, 0).state, Some(State::FINAL));
    }

    let objects = [web];
    assert!(matches!(pass(kept(1), &objects, &crashed, 0).state, Some(State::RolledBack { .. })));
    assert_eq!(pass(kept(1), &objects, &up, 0), Plan::default());
    assert_eq!(pass(kept(0), &objects, &up, 0).state, Some(State::FINAL));
}

#[test]
fn a_fault_delays_the_verdict_and_fails_the_release_if_it_lasts() {
    let (web, pod) = web_with(ready_for(6));
    let objects = [web];
    let pods = [pod];
    let next = |record: &Record, fault: &Fault, age_s: u64| {
        let quiet = Duration::from_secs(age_s);
        let fault = Some((fault.clone(), quiet));
        plan(&View { record: Some(record), objects: &objects, pods: &pods, quiet, fault, now: NOW }).state
    };
    let [mistake, delay] = [Fault::Mistake, Fault::Delay].map(|kind| kind("no".to_owned()));

    for (fault, timeout_seconds, grace_s) in
        [(&mistake, None, 20), (&mistake, Some(0), 20), (&mistake, Some(90), 90), (&delay, Some(0), 300)]
    {
        let watched = Record { timeout_seconds, ..record(State::Watched) };
        assert_eq!(next(&watched, fault, grace_s - 1), None, "{fault:?}");
        assert!(matches!(next(&watched, fault, grace_s), Some(State::RolledBack { .. })), "{fault:?}");
    }

    assert!(matches!(next(&record(State::Watched), &delay, 0), Some(State::Kept { .. })));
}

#[test]
fn a_closed_port_is_a_mistake_if_the_program_listens_elsewhere() {
    let socket = |address: &str| Socket { protocol: Protocol::Tcp, address: address.parse().unwrap() };
    let ports = |published: &[u16]| Ports {
        published: published.iter().map(|number| (Protocol::Tcp, *number)).collect(),
        declared: [(Protocol::Tcp, 80)].into(),
        is_awaited: true,
        may_initialize: false,
    };
    let fault = |ports: Ports, is_ready: bool, listeners: &[&str]| {
        let listening = Vec::from_iter(listeners.iter().map(|address| socket(address)));
        let (open, closed) =
            [socket("0.0.0.0:80"), socket("0.0.0.0:443")].into_iter().partition(|it| listening.contains(it));
        let report = PodPorts { open, closed, listening, is_complete: true, ..PodPorts::default() };
        ports.fault("web", is_ready, &report)
    };

    assert_eq!(fault(ports(&[80, 443]), true, &["0.0.0.0:443"]), None);
    assert_eq!(fault(ports(&[80]), false, &[]), None);
    assert_eq!(fault(ports(&[]), true, &["0.0.0.0:81"]), None);
    assert_eq!(fault(ports(&[8080]), true, &[]), None, "the node could not check it");

    for found in [
        fault(ports(&[80]), false, &["0.0.0.0:79"]),
        fault(ports(&[80]), false, &["127.0.0.1:80"]),
        fault(ports(&[]), true, &["127.0.0.1:80"]),
    ] {
        assert!(matches!(found, Some(Fault::Mistake(_))), "{found:?}");
    }

    for found in [
        fault(ports(&[80]), true, &[]),
        fault(Ports { is_awaited: false, ..ports(&[80]) }, false, &["0.0.0.0:9100"]),
        fault(ports(&[80, 443]), false, &["127.0.0.1:443"]),
        fault(ports(&[80]), true, &["127.0.0.1:80", "0.0.0.0:81"]),
        fault(Ports { may_initialize: true, ..ports(&[80]) }, false, &["127.0.0.1:80"]),
    ] {
        assert!(matches!(found, Some(Fault::Delay(_))), "{found:?}");
    }
}

#[test]
fn a_volume_gets_time_to_be_attached_or_restored() {
    let mount = |message: &str| blocked("web", "FailedMount", message);

    assert!(matches!(mount("not attached yet"), Some(Fault::Delay(_))));
    assert!(matches!(mount("not here [VolumeDataMissing]"), Some(Fault::Delay(_))));
    assert!(matches!(mount("no such Secret [MissingObject]"), Some(Fault::Mistake(_))));
    assert_eq!(blocked("web", "Pulling", ""), None);
}

#[test]
fn a_running_job_holds_up_the_verdict_for_a_while() {
    let mut running = migration("a");
    running["status"] = Value::Null;
    let after = |job: &Value, quiet_s| pass(State::Watched, std::slice::from_ref(job), &[], quiet_s).state;

    assert_eq!(after(&running, 29), None);
    assert_eq!(after(&running, 30), Some(State::Kept { probation_until: Some(60) }));
    assert_eq!(after(&migration("a"), 0), Some(State::FINAL));
}

#[test]
fn a_pod_that_cannot_start_fails_its_release_and_a_slow_one_does_not() {
    let waiting =
        |reason: &str| json!({"containerStatuses": [{"name": "c", "state": {"waiting": {"reason": reason}}}]});
    let unscheduled = json!({"conditions": [{"type": "PodScheduled", "status": "False"}]});
    let returns = |status: &Value, quiet_s| {
        let (web, pod) = web_with(status.clone());
        matches!(pass(State::Watched, &[web], &[pod], quiet_s).state, Some(State::RolledBack { .. }))
    };

    for status in [waiting("ErrImagePull"), waiting("CreateContainerConfigError"), unscheduled] {
        assert!(!returns(&status, 19) && returns(&status, 20), "{status}");
    }
    assert!(!returns(&waiting("ContainerCreating"), 600));

    let message = ClaimWait::Unbound.to_string();
    assert!(!returns(&json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": message}]}), 600));
}

#[test]
fn a_worker_may_crash_until_its_database_is_up() {
    let objects = [upgraded("Deployment", "worker", "site"), upgraded("StatefulSet", "db", "sql")];
    let returns = |state, pods: &[Pod]| matches!(pass(state, &objects, pods, 0).state, Some(State::RolledBack { .. }));
    let worker = || crashing("worker", "site:2");
    let db = |ready_at: i64| {
        let since = Timestamp::from_second(ready_at).unwrap();
        let status = json!({"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": since}]});
        Pod { status: serde_json::from_value(status).unwrap(), ..crashing("db", "sql:2") }
    };

    assert!(!returns(State::Watched, &[worker()]));
    assert!(!returns(State::Watched, &[worker(), db(-60)]));
    assert!(returns(State::Watched, &[worker(), db(-61)]));
    assert!(returns(State::Watched, &[worker(), crashing("db", "sql:2")]));

    let mut recovered = json!(worker());
    recovered["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
    recovered["status"]["containerStatuses"][0]["restartCount"] = 3.into();
    assert!(!returns(State::Watched, &[serde_json::from_value(recovered).unwrap(), db(-61)]));
    assert!(!returns(State::Applying(None), &[worker(), db(-61)]));
}

#[test]
fn no_starting_service_excuses_a_task_that_gets_no_second_try() {
    let objects = [upgraded("Deployment", "worker", "site"), upgraded("StatefulSet", "db", "sql")];
    let exit = json!({"exitCode": 1, "reason": "Error", "startedAt": NOW, "finishedAt": NOW});
    let mut pod = json!(crashing("worker", "site:2"));
    pod["metadata"]["annotations"][MAY_COMPLETE] = "true".into();
    pod["metadata"]["annotations"][RUN_ONCE] = "c".into();
    pod["spec"] = json!({"containers": [{"name": "c"}]});
    pod["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": exit}}]);

    let state = pass(State::Watched, &objects, &[serde_json::from_value(pod).unwrap()], 0).state;
    assert!(matches!(state, Some(State::RolledBack { .. })), "{state:?}");
}

#[test]
fn a_release_fails_if_it_stalls_or_its_command_ends_halfway() {
    let after = |state, quiet_s| pass(state, &[upgraded("Deployment", "web", "site")], &[], quiet_s).state;

    assert_eq!(after(State::Applying(None), 19), None);
    assert!(matches!(after(State::Applying(None), 20), Some(State::RolledBack { .. })));
    assert_eq!(after(State::Watched, 604), None);
    assert!(matches!(after(State::Watched, 605), Some(State::RolledBack { .. })));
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

    assert_eq!(names(&pass(State::FINAL, &objects, &[], 0).delete), ["deployment/web"]);
}

#[test]
fn the_stored_formats_stay_readable() {
    let text = r#"{"id":"a","command":"a","heartbeat":0,"state":{"Failed":{"why":"no","blamesUnready":false}}}"#;
    assert_eq!(Record::of(&json!({"data": {"release": text}})), Some(record(failed())));
    assert_eq!(serde_json::to_string(&record(failed())).unwrap(), text);

    let waiting = Record { timeout_seconds: Some(90), ..record(failed()) };
    assert_eq!(json!(waiting)["timeoutSeconds"], 90);

    let outcome = json!({"staying": [], "report": "no"});
    for (stored, written) in [
        (json!("Applying"), json!("Applying")),
        (json!("Watched"), json!("Applied")),
        (json!("Applied"), json!("Applied")),
        (json!("Succeeded"), json!("Applied")),
        (json!({"Probation": {"until": 60}}), json!({"Probation": {"until": 60}})),
        (json!("Final"), json!("Final")),
        (json!({"Returning": outcome}), json!({"Returning": outcome})),
        (json!({"RolledBack": outcome}), json!({"RolledBack": outcome})),
    ] {
        assert_eq!(json!(serde_json::from_str::<State>(&stored.to_string()).unwrap()), written);
    }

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
