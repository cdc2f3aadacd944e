//! Jobs on a simulated cluster: pods run as soon as they are created, and finish on request. A pass may be interrupted
//! before any of its writes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::facts::TRACKING;
use super::super::template::new_pod;
use super::*;

mod recorded;

struct Sim {
    job: Job,
    pods: BTreeMap<String, Pod>,
    now: Timestamp,
    made: usize,
    /// The numbers of succeeded and of failed pods whose finalizer was removed.
    let_go: [i32; 2],
}

impl Sim {
    fn new(spec: Value) -> Sim {
        let mut value = json!({
            "metadata": {"name": "j", "namespace": "default", "uid": "j"},
            "spec": {"parallelism": 1, "completions": 1, "backoffLimit": 6, "template": {"spec": {"containers": []}}},
        });
        for (key, field) in spec.as_object().unwrap() {
            value["spec"][key] = field.clone();
        }
        let job = serde_json::from_value(value).unwrap();
        Sim { job, pods: BTreeMap::new(), now: "2026-01-01T00:00:00Z".parse().unwrap(), made: 0, let_go: [0, 0] }
    }

    fn spec(&mut self) -> &mut JobSpec {
        self.job.spec.as_mut().unwrap()
    }

    fn status(&self) -> JobStatus {
        self.job.status.clone().unwrap_or_default()
    }

    /// Runs one pass in which the controller crashes after `writes` writes. Returns its requeue time.
    fn pass(&mut self, mut writes: usize) -> Option<Timestamp> {
        if over(&self.job).is_some() {
            return None;
        }
        let owned: Vec<Arc<Pod>> = self.pods.values().cloned().map(Arc::new).collect();
        let plan = plan(&self.job, &owned, None, self.now);
        let mut may_write = || {
            let may = writes > 0;
            writes = writes.saturating_sub(1);
            may
        };
        if self.job.status.as_ref() != Some(&plan.status) {
            if !may_write() {
                return None;
            }
            self.job.status = Some(plan.status);
        }
        for pod in plan.untrack.iter().chain(&plan.withdraw) {
            if !may_write() {
                return None;
            }
            self.untrack(pod.metadata.uid.as_deref().unwrap());
        }
        for pod in plan.stop.iter().chain(&plan.withdraw) {
            if !may_write() {
                return None;
            }
            self.delete(pod.metadata.uid.as_deref().unwrap(), 30);
        }
        for attempt in plan.create {
            if !may_write() {
                return None;
            }
            let mut pod = new_pod(&self.job, attempt);
            let uid = format!("p{}", self.made);
            self.made += 1;
            pod.metadata.uid = Some(uid.clone());
            pod.metadata.name = Some(uid.clone());
            pod.metadata.creation_timestamp = Some(Time(self.now));
            self.pods.insert(uid, pod);
        }
        plan.again_at
    }

    fn untrack(&mut self, uid: &str) {
        let Some(pod) = self.pods.get_mut(uid).filter(|pod| is_tracked(pod)) else { return };
        pod.metadata.finalizers.as_mut().unwrap().retain(|finalizer| finalizer != TRACKING);
        if !pods::is_active(pod) {
            self.let_go[usize::from(pods::phase(pod) != "Succeeded")] += 1;
        }
        self.sweep();
    }

    fn delete(&mut self, uid: &str, grace_seconds: i64) {
        let Some(pod) = self.pods.get_mut(uid) else { return };
        let grace_seconds = if pods::is_finished(pod) { 0 } else { grace_seconds };
        pod.metadata.deletion_timestamp = Some(Time(self.now));
        pod.metadata.deletion_grace_period_seconds = Some(grace_seconds);
        self.sweep();
    }

    fn sweep(&mut self) {
        self.pods.retain(|_, pod| is_tracked(pod) || pod.metadata.deletion_grace_period_seconds != Some(0));
    }

    fn end(&mut self, uid: &str, phase: &str) {
        let Some(pod) = self.pods.get_mut(uid) else { return };
        pod.status.get_or_insert_default().phase = Some(phase.to_owned());
        if pods::is_terminating(pod) {
            self.delete(uid, 0);
        }
    }

    /// The running pods that are, or are not, being deleted.
    fn running(&self, terminating: bool) -> Vec<String> {
        let of = |pod: &&Pod| !pods::is_finished(pod) && pods::is_terminating(pod) == terminating;
        self.pods.values().filter(of).filter_map(|pod| pod.metadata.uid.clone()).collect()
    }

    fn nth(&self, at: usize) -> Option<String> {
        let running = self.running(false);
        running.get(at % running.len().max(1)).cloned()
    }

    /// Runs without further faults until the Job settles.
    fn settle(&mut self) {
        self.spec().suspend = Some(false);
        for _ in 0..1_000 {
            let again_at = self.pass(usize::MAX);
            if over(&self.job).is_some() {
                return;
            }
            self.running(true).iter().for_each(|uid| self.end(uid, "Failed"));
            self.running(false).iter().for_each(|uid| self.end(uid, "Succeeded"));
            self.now = again_at.unwrap_or(self.now).max(self.now) + SignedDuration::from_secs(1);
        }
        panic!("never over: {:?}", self.status());
    }

    fn conditions(&self) -> Vec<String> {
        let conditions = self.status().conditions.unwrap_or_default();
        conditions
            .iter()
            .map(|c| format!("{}={} {}", c.type_, c.status, c.reason.clone().unwrap_or_default()))
            .collect()
    }
}

#[test]
fn a_job_is_complete_when_enough_pods_have_succeeded_and_are_counted() {
    let mut sim = Sim::new(json!({"parallelism": 2, "completions": 3}));
    sim.pass(usize::MAX);
    assert_eq!(sim.pods.len(), 2);
    sim.end("p0", "Succeeded");
    sim.pass(usize::MAX);
    assert_eq!(sim.status().uncounted_terminated_pods.unwrap().succeeded, Some(vec!["p0".to_owned()]));
    assert_eq!((sim.status().succeeded, sim.running(false).len()), (None, 2));
    sim.settle();
    let status = sim.status();
    assert_eq!((status.succeeded, status.failed, status.active), (Some(3), None, None));
    assert_eq!(sim.conditions(), ["SuccessCriteriaMet=True CompletionsReached", "Complete=True CompletionsReached"]);
    assert!(status.completion_time.is_some() && sim.made == 3);
}

#[test]
fn a_job_past_its_deadline_terminates_its_pods_and_counts_them_as_failed() {
    let mut sim = Sim::new(json!({"activeDeadlineSeconds": 2}));
    let deadline = sim.now + SignedDuration::from_secs(2);
    assert_eq!(sim.pass(usize::MAX), Some(deadline));
    sim.now = deadline;
    sim.pass(usize::MAX);
    assert_eq!(sim.conditions(), ["FailureTarget=True DeadlineExceeded"]);
    sim.end("p0", "Failed");
    sim.settle();
    assert_eq!(sim.conditions(), ["FailureTarget=True DeadlineExceeded", "Failed=True DeadlineExceeded"]);
    assert_eq!((sim.status().failed, sim.made), (Some(1), 1));
}

#[test]
fn a_failed_pod_is_replaced_after_backoff_and_a_lost_one_immediately() {
    let mut sim = Sim::new(json!({"backoffLimit": 2}));
    sim.pass(usize::MAX);
    sim.delete("p0", 0);
    sim.pass(usize::MAX);
    assert_eq!(sim.running(false), ["p1"]);
    sim.end("p1", "Failed");
    let after = sim.now + SignedDuration::from_secs(10);
    assert_eq!((sim.pass(usize::MAX), sim.made), (Some(after), 2));
    sim.now = after;
    sim.pass(usize::MAX);
    assert_eq!(sim.running(false), ["p2"]);
    sim.end("p2", "Failed");
    sim.settle();
    assert_eq!(sim.conditions()[1], "Failed=True BackoffLimitExceeded");
    assert_eq!((sim.status().failed, sim.made), (Some(3), 3));
}

#[test]
fn a_job_resumes_immediately_without_failures_after_all_nodes_were_stopped() {
    let status = |phase: &str, restarts: i32, states: Value| {
        let mut container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": restarts});
        container.as_object_mut().unwrap().extend(states.as_object().unwrap().clone());
        let target = json!([{"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}]);
        let conditions = if phase == "Failed" { target } else { json!([]) };
        let status = json!({"phase": phase, "conditions": conditions, "containerStatuses": [container]});
        Some(serde_json::from_value(status).unwrap())
    };
    let stopped = json!({"terminated": {"exitCode": 143, "reason": "NodeStopped"}});
    let mut sim = Sim::new(json!({"parallelism": 8, "completions": 8, "backoffLimit": 0}));
    sim.pass(usize::MAX);
    for pod in sim.pods.values_mut() {
        pod.status = status("Failed", 0, json!({"state": stopped}));
    }
    sim.pass(usize::MAX);
    assert_eq!((sim.running(false).len(), sim.made), (8, 16));

    // Containers that restart within their pods.
    sim.spec().template.spec.as_mut().unwrap().restart_policy = Some("OnFailure".to_owned());
    for pod in sim.pods.values_mut().filter(|pod| !pods::is_finished(pod)) {
        pod.status = status("Running", 1, json!({"state": {"running": {}}, "lastState": stopped}));
    }
    sim.pass(usize::MAX);
    assert_eq!((sim.running(false).len(), sim.status().conditions), (8, None));
    let crashed = json!({"state": {"running": {}}, "lastState": {"terminated": {"exitCode": 1, "reason": "Error"}}});
    let one = sim.nth(0).unwrap();
    sim.pods.get_mut(&one).unwrap().status = status("Running", 2, crashed);
    sim.pass(usize::MAX);
    assert_eq!(sim.conditions(), ["FailureTarget=True BackoffLimitExceeded"]);
}

#[test]
fn a_pod_lost_before_its_node_started_it_is_not_a_failure() {
    let mut sim = Sim::new(json!({"backoffLimit": 0}));
    sim.pass(usize::MAX);
    let state = json!({"waiting": {"reason": "NodeStopped"}});
    let container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
    let status = json!({"phase": "Pending", "containerStatuses": [container]});
    sim.pods.get_mut("p0").unwrap().status = serde_json::from_value(status).unwrap();
    sim.delete("p0", 0);
    sim.pass(usize::MAX);
    assert_eq!((sim.running(false), sim.status().conditions), (vec!["p1".to_owned()], None));
}

#[test]
fn suspending_a_job_terminates_its_pods_without_counting_them() {
    let mut sim = Sim::new(json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed"}));
    sim.pass(usize::MAX);
    sim.spec().suspend = Some(true);
    sim.pass(usize::MAX);
    assert_eq!((sim.running(false).len(), sim.status().start_time), (0, None));
    assert_eq!(sim.conditions(), ["Suspended=True JobSuspended"]);
    sim.settle();
    assert_eq!((sim.status().failed, sim.status().completed_indexes.as_deref()), (None, Some("0-2")));
    assert_eq!(sim.conditions()[0], "Suspended=False JobResumed");
}

#[test]
fn each_index_has_its_own_backoff_limit_and_others_continue() {
    let spec = json!({"parallelism": 2, "completions": 2, "completionMode": "Indexed", "backoffLimit": i32::MAX,
        "backoffLimitPerIndex": 1});
    let mut sim = Sim::new(spec);
    sim.pass(usize::MAX);
    sim.end("p0", "Failed");
    let again_at = sim.pass(usize::MAX).unwrap();
    assert!(is_tracked(&sim.pods["p0"]), "it stays until another takes over how often it failed");
    sim.now = again_at;
    sim.pass(usize::MAX);
    assert_eq!(failures_before(&sim.pods["p2"]), (1, 0));
    sim.end("p2", "Failed");
    sim.pass(usize::MAX);
    assert_eq!((sim.status().failed_indexes.as_deref(), over(&sim.job)), (Some("0"), None));
    sim.settle();
    assert_eq!(sim.conditions()[1], "Failed=True FailedIndexes");
    assert_eq!((sim.status().failed, sim.status().completed_indexes.as_deref()), (Some(2), Some("1")));
}

#[test]
fn meeting_the_success_policy_terminates_the_remaining_pods() {
    let policy = json!({"rules": [{"succeededIndexes": "0"}]});
    let spec = json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed", "successPolicy": policy});
    let mut sim = Sim::new(spec);
    sim.pass(usize::MAX);
    sim.end("p0", "Succeeded");
    sim.pass(usize::MAX);
    assert_eq!((sim.running(false).len(), sim.running(true).len()), (0, 2));
    sim.settle();
    assert_eq!(sim.conditions(), ["SuccessCriteriaMet=True SuccessPolicy", "Complete=True SuccessPolicy"]);
}

#[derive(Clone, Debug)]
enum Step {
    /// A pass that crashes after this many writes.
    Pass(usize),
    End(usize, &'static str),
    /// A pod is lost with its node.
    Lose(usize),
    Delete(usize),
    Suspend(bool),
    Parallelism(i32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0usize..12).prop_map(Step::Pass),
        3 => (0usize..4).prop_map(|at| Step::End(at, "Succeeded")),
        3 => (0usize..4).prop_map(|at| Step::End(at, "Failed")),
        1 => (0usize..4).prop_map(Step::Lose),
        1 => (0usize..4).prop_map(Step::Delete),
        1 => any::<bool>().prop_map(Step::Suspend),
        1 => (0i32..5).prop_map(Step::Parallelism),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    /// Whatever the pods do and wherever the controller crashes, each pod is counted exactly once, with its true
    /// outcome.
    #[test]
    fn no_pod_is_counted_twice_or_lost(
        completions in 1i32..6, is_indexed: bool, per_index: bool, waits: bool, steps in steps(),
    ) {
        let mut spec = json!({"parallelism": 3, "completions": completions, "backoffLimit": i32::MAX});
        if is_indexed {
            spec["completionMode"] = json!("Indexed");
            spec["backoffLimitPerIndex"] = if per_index { json!(1) } else { Value::Null };
        }
        if waits {
            spec["podReplacementPolicy"] = json!("Failed");
        }
        let mut sim = Sim::new(spec);
        for step in steps {
            match step {
                Step::Pass(writes) => { sim.pass(writes); }
                Step::End(at, phase) => if let Some(uid) = sim.nth(at) { sim.end(&uid, phase) },
                Step::Lose(at) => if let Some(uid) = sim.nth(at) { sim.delete(&uid, 0) },
                Step::Delete(at) => if let Some(uid) = sim.nth(at) { sim.delete(&uid, 30) },
                Step::Suspend(suspend) => sim.spec().suspend = Some(suspend),
                Step::Parallelism(parallelism) => sim.spec().parallelism = Some(parallelism),
            }
            sim.now += SignedDuration::from_secs(7);
        }
        sim.spec().parallelism = Some(2);
        sim.settle();
        let status = sim.status();
        let [succeeded, failed] = sim.let_go;
        prop_assert_eq!(status.failed.unwrap_or(0), failed);
        let completed = Indexes::parse(status.completed_indexes.as_deref().unwrap_or_default(), completions);
        let counted = if is_indexed { completed.count() } else { succeeded };
        prop_assert_eq!(status.succeeded.unwrap_or(0), counted);
        let failed_indexes = Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions);
        prop_assert!(counted + failed_indexes.count() >= completions);
        prop_assert_eq!(failed_indexes.shared(&completed), 0);
        prop_assert!(sim.pods.values().all(|pod| !is_tracked(pod) && !pods::is_active(pod)));
    }
}

#[test]
fn a_clock_that_was_set_back_ends_the_backoff_and_restarts_the_deadline_and_the_ttl() {
    let minute = SignedDuration::from_mins(1);
    let mut sim = Sim::new(json!({"activeDeadlineSeconds": 60, "ttlSecondsAfterFinished": 60}));
    sim.pass(usize::MAX);
    sim.end("p0", "Failed");
    assert_eq!(waits_since(&sim.job), Some(sim.now));

    let now = sim.now - SignedDuration::from_hours(9);
    let plan = super::plan(&sim.job, &[Arc::new(sim.pods["p0"].clone())], Some(now), now);
    assert_eq!((plan.create.len(), plan.again_at), (1, Some(now + minute)));

    sim.settle();
    assert_eq!(waits_since(&sim.job), Some(sim.now));
    assert_eq!(expires_at(&sim.job, Some(now)), Some(now + minute));
}
