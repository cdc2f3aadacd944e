//! Compares each step with the recorded behavior of Kubernetes.

use super::*;

impl Sim {
    /// Lets the nodes act, and the controller see the result.
    fn catch_up(&mut self) {
        for _ in 0..4 {
            self.pass(usize::MAX);
            self.running(true).iter().for_each(|uid| self.end(uid, "Failed"));
            let runs = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            for pod in self.pods.values_mut().filter(|pod| pods::is_active(pod)) {
                pod.status = Some(serde_json::from_value(runs.clone()).unwrap());
            }
        }
    }

    /// The status as clients see it, with all timestamps replaced by one.
    fn seen(&self) -> Value {
        let mut status = serde_json::to_value(self.status()).unwrap();
        for time in ["startTime", "completionTime"] {
            if !status[time].is_null() {
                status[time] = json!("T");
            }
        }
        status["conditions"] = json!(self.conditions());
        status
    }
}

#[test]
fn succeeding_and_failing_jobs_match_the_kubernetes_recording() {
    let mut good = Sim::new(json!({"parallelism": 2, "completions": 2}));
    good.catch_up();
    let runs = json!({
        "startTime": "T", "active": 2, "terminating": 0, "uncountedTerminatedPods": {}, "ready": 2, "conditions": [],
    });
    assert_eq!(good.seen(), runs);
    good.end("p0", "Succeeded");
    good.end("p1", "Succeeded");
    good.catch_up();
    let complete = ["SuccessCriteriaMet=True CompletionsReached", "Complete=True CompletionsReached"];
    let done = json!({
        "startTime": "T", "completionTime": "T", "succeeded": 2, "terminating": 0, "uncountedTerminatedPods": {}, "ready": 0,
        "conditions": complete,
    });
    assert_eq!(good.seen(), done);

    let mut bad = Sim::new(json!({"backoffLimit": 1}));
    bad.catch_up();
    bad.end("p0", "Failed");
    bad.now += SignedDuration::from_secs(10);
    bad.catch_up();
    bad.end("p1", "Failed");
    bad.catch_up();
    let failed = ["FailureTarget=True BackoffLimitExceeded", "Failed=True BackoffLimitExceeded"];
    let done = json!({
        "startTime": "T", "failed": 2, "terminating": 0, "uncountedTerminatedPods": {}, "ready": 0, "conditions": failed,
    });
    assert_eq!(bad.seen(), done);
}

#[test]
fn suspended_indexed_and_timed_out_jobs_match_the_kubernetes_recording() {
    let mut indexed = Sim::new(json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed"}));
    indexed.catch_up();
    let of = |conditions: Value| {
        json!({
            "startTime": "T", "active": 3, "terminating": 0, "uncountedTerminatedPods": {}, "ready": 3,
            "conditions": conditions,
        })
    };
    assert_eq!(indexed.seen(), of(json!([])));
    indexed.spec().suspend = Some(true);
    indexed.catch_up();
    let rests = json!({
        "terminating": 0, "uncountedTerminatedPods": {}, "ready": 0, "conditions": ["Suspended=True JobSuspended"],
    });
    assert_eq!(indexed.seen(), rests);
    indexed.spec().suspend = Some(false);
    indexed.catch_up();
    assert_eq!(indexed.seen(), of(json!(["Suspended=False JobResumed"])));

    let mut late = Sim::new(json!({"activeDeadlineSeconds": 2}));
    late.catch_up();
    late.now += SignedDuration::from_secs(2);
    late.catch_up();
    let failed = ["FailureTarget=True DeadlineExceeded", "Failed=True DeadlineExceeded"];
    let done = json!({
        "startTime": "T", "failed": 1, "terminating": 0, "uncountedTerminatedPods": {}, "ready": 0, "conditions": failed,
    });
    assert_eq!(late.seen(), done);
}
