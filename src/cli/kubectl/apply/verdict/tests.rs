//! Plays releases to the judge, second by second.

use serde_json::json;

use super::*;

/// The nodes' clock is far behind the client's.
const STARTED: &str = "2026-01-01T00:00:00Z";
const NOW: &str = "2026-01-01T01:00:00Z";

fn web(state: Value, restarts: u64) -> Observation {
    let status = json!({"name": "c", "state": state, "restartCount": restarts});
    let pod = json!({"metadata": {"name": "p", "uid": "p"}, "status": {
        "phase": "Running", "conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": [status]}});
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"generation": 1}, "status": {
        "observedGeneration": 1, "replicas": 1, "updatedReplicas": 1, "availableReplicas": 1, "readyReplicas": 1}});

    let pods = Pods { new: vec![pod], is_one_terminating: false };
    Observation { object, pods, event: Value::Null, sockets: Vec::new(), reachability: Reachability::Answers }
}

fn running(restarts: u64) -> Observation {
    web(json!({"running": {"startedAt": STARTED}}), restarts)
}

fn waiting(reason: &str) -> Observation {
    web(json!({"waiting": {"reason": reason}}), 0)
}

/// A container that exits 2 s after each start, with the nodes' back-off.
fn crashing(second: u64) -> Observation {
    let starts = (0..).zip([0, 2, 14, 36, 78]);
    let (restarts, start) = starts.filter(|(_, start)| *start <= second).last().expect("started");
    if second < start + 2 { running(restarts) } else { web(json!({"terminated": {"exitCode": 1}}), restarts) }
}

fn new_judge(has_timeout: bool) -> Judge {
    Judge::new(&json!({"kind": "Deployment", "metadata": {"generation": 1}}), has_timeout, Duration::ZERO)
}

/// Returns when and how the wait ends. Another workload is starting for `other_s`.
fn play(mut judge: Judge, other_s: u64, at: impl Fn(u64) -> Observation) -> Option<(u64, &'static str)> {
    (0..300).find_map(|second| {
        let now = NOW.parse().expect("a time");
        let moment = Moment { elapsed: Duration::from_secs(second), now, is_other_starting: second < other_s };
        match judge.decide(&at(second), moment) {
            Verdict::Up => Some((second, "up")),
            Verdict::Settled(_) => Some((second, "settled")),
            Verdict::Failed(_) => Some((second, "failed")),
            Verdict::Starting(_) | Verdict::Retrying(_) => None,
        }
    })
}

fn alone(at: impl Fn(u64) -> Observation) -> Option<(u64, &'static str)> {
    play(new_judge(false), 0, at)
}

#[test]
fn new_pods_must_stay_up_and_unchanged_ones_pass_at_once() {
    assert_eq!(alone(|_| running(0)), Some((5, "up")));
    assert_eq!(alone(crashing), Some((16, "failed")));

    let unchanged = || Judge::new(&running(0).object, false, Duration::ZERO);
    assert_eq!(play(unchanged(), 0, |_| running(7)), Some((0, "up")));
    assert_eq!(play(unchanged(), 0, |_| web(json!({"running": {"startedAt": NOW}}), 7)), Some((5, "up")));
}

#[test]
fn a_restarted_container_must_outlive_its_last_run() {
    let restarted = |_| {
        let mut seen = running(1);
        let exit = json!({"exitCode": 1, "startedAt": STARTED, "finishedAt": "2026-01-01T00:00:10Z"});
        seen.pods.new[0]["status"]["containerStatuses"][0]["lastState"]["terminated"] = exit;
        seen
    };
    assert_eq!(alone(restarted), Some((15, "up")));
}

#[test]
fn a_final_exit_completes_a_task_and_fails_a_server() {
    for (ports, expected) in [(json!([]), "up"), (json!([{"containerPort": 80}]), "failed")] {
        let stopped = |_| {
            let mut seen = web(json!({"terminated": {"exitCode": 0, "reason": "Completed", "finishedAt": STARTED}}), 0);
            seen.pods.new[0]["metadata"]["annotations"]["phalanx.dev/may-complete"] = "true".into();
            seen.pods.new[0]["spec"]["containers"] = json!([{"name": "c", "ports": ports}]);
            seen
        };
        assert_eq!(alone(stopped), Some((0, expected)));
    }
}

#[test]
fn an_exit_that_the_node_caused_fails_no_release() {
    let stopped = || web(json!({"terminated": {"exitCode": 143, "reason": "NodeStopped"}}), 5);
    assert_eq!(alone(|at| if at < 10 { stopped() } else { running(6) }), Some((15, "up")));
}

#[test]
fn a_crash_is_excused_until_the_database_has_started() {
    let recovering = |second| if second < 36 { crashing(second) } else { running(3) };
    assert_eq!(play(new_judge(false), 20, recovering), Some((41, "up")));
    assert_eq!(play(new_judge(false), 20, crashing), Some((38, "failed")));
}

#[test]
fn a_slow_pull_gets_its_time_and_a_failed_one_does_not() {
    assert_eq!(alone(|_| waiting("ContainerCreating")), None);
    assert_eq!(alone(|at| waiting(if at < 2 { "ErrImagePull" } else { "ImagePullBackOff" })), Some((5, "failed")));
    assert_eq!(alone(|at| if at < 2 { waiting("ErrImagePull") } else { running(0) }), Some((7, "up")));
}

#[test]
fn a_slow_listener_gets_its_time_and_a_wrong_port_only_on_request() {
    let with = |reachability| Observation { reachability, ..running(0) };
    assert_eq!(alone(|_| with(Reachability::Silent(Vec::new()))), None);
    assert_eq!(alone(|_| with(Reachability::Fails(Vec::new()))), Some((15, "failed")));
    assert_eq!(play(new_judge(true), 0, |_| with(Reachability::Fails(Vec::new()))), None);
    assert_eq!(alone(|_| with(Reachability::Unknown(String::new()))), Some((5, "settled")));
}

#[test]
fn a_pod_that_is_unready_because_it_listens_elsewhere_fails() {
    let failed = Some((15, "failed"));
    for (address, expected) in [("127.0.0.1:80", failed), ("0.0.0.0:81", failed), ("0.0.0.0:80", None), ("", None)] {
        let unready = |_| {
            let mut seen = running(0);
            seen.pods.new[0]["status"]["conditions"] = Value::Null;
            seen.pods.new[0]["metadata"]["annotations"]["phalanx.dev/await-ports"] = "required:80,443".into();
            seen.sockets.extend(address.parse().ok().map(|address| Socket { protocol: Protocol::Tcp, address }));
            seen
        };
        assert_eq!(alone(unready), expected, "{address}");
    }
}

#[test]
fn a_pod_may_be_unschedulable_while_its_predecessor_stops() {
    let unscheduled = |second| {
        let pod = json!({"status": {"conditions": [{"type": "PodScheduled", "status": "False"}]}});
        Observation { pods: Pods { new: vec![pod], is_one_terminating: second < 30 }, ..running(0) }
    };
    assert_eq!(alone(unscheduled), Some((45, "failed")));
}

#[test]
fn a_workload_that_replaces_no_pod_is_not_awaited() {
    for (kind, spec) in [
        ("Deployment", json!({"paused": true})),
        ("Deployment", json!({"replicas": 0})),
        ("StatefulSet", json!({"updateStrategy": {"type": "OnDelete"}})),
        ("StatefulSet", json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}})),
    ] {
        let held = |_| {
            let mut seen = Observation { pods: Pods::default(), ..running(0) };
            seen.object["kind"] = kind.into();
            seen.object["spec"] = spec.clone();
            seen
        };
        assert_eq!(alone(held), Some((0, "settled")), "{spec}");
    }
}

#[test]
fn a_job_is_awaited_until_it_ends() {
    for (end, expected) in [("Complete", "up"), ("Failed", "failed")] {
        let job = |second| {
            let conditions = json!([{"type": end, "status": if second < 90 { "False" } else { "True" }}]);
            let object = json!({"apiVersion": "batch/v1", "kind": "Job", "status": {"conditions": conditions}});
            Observation { object, ..running(0) }
        };
        assert_eq!(alone(job), Some((90, expected)));
    }
}
