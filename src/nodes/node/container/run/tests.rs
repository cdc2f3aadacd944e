use super::*;
use crate::status::RestartPolicy;
use k8s_openapi::api::core::v1::ContainerStatus;
use serde_json::json;

const TIMES: CrashLoopTimes = CrashLoopTimes {
    step: Duration::from_secs(10),
    max: Duration::from_secs(300),
    reset_after: Duration::from_secs(600),
};
const SHORT: Duration = Duration::from_secs(1);

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

fn id(attempt: u32) -> String {
    format!("sim://{attempt}")
}

fn restarts(part: Part, pod: RestartPolicy) -> Restarts {
    Restarts::of(part, &Container::default(), pod)
}

/// The container handles are the run numbers.
fn new(part: Part, policy: RestartPolicy) -> Run<u32> {
    Run::found(part, restarts(part, policy), ContainerView::initial("ContainerCreating"), None, at(0))
}

/// The state as a later agent restores it.
fn again(part: Part, policy: RestartPolicy, status: serde_json::Value, on_disk: Option<u32>) -> Run<u32> {
    let mut known = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0});
    known.as_object_mut().unwrap().extend(status.as_object().unwrap().clone());
    let mut view = ContainerView::initial("ContainerCreating");
    view.recall(&serde_json::from_value::<ContainerStatus>(known).unwrap(), at(9));
    Run::found(part, restarts(part, policy), view, on_disk, at(9))
}

fn runs(run: &mut Run<u32>) {
    let attempt = run.begin(ResourceRequirements::default(), None);
    run.started(attempt, id(attempt), None);
    assert!(run.up(at(attempt.into()), false, false));
}

fn how(run: &Run<u32>, code: i32) -> Termination {
    Termination {
        exit_code: code,
        signal: None,
        reason: "Error".into(),
        message: None,
        started_at: None,
        finished_at: at(1),
        container_id: Some(id(run.attempt())),
        memory_peak_bytes: None,
    }
}

fn ends(run: &mut Run<u32>, code: i32) -> Option<u64> {
    run.ended(how(run, code), false, SHORT, TIMES, "container=c").pause.map(|pause| pause.as_secs())
}

fn reason(run: &Run<u32>) -> &str {
    match &run.view().state {
        RunState::Waiting { reason, .. } => reason,
        RunState::Running { .. } => "runs",
        RunState::Terminated(_) => "ended",
    }
}

#[test]
fn failing_container_restarts_immediately_then_backs_off() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    let mut pauses = Vec::new();
    for attempt in 0..4 {
        runs(&mut run);
        assert_eq!((run.view().restart_count, run.view().ready, run.is_idle()), (attempt, true, false));
        pauses.push(ends(&mut run, 1));
        assert!(run.is_idle() && run.wants_actor() && !run.view().ready);
    }
    assert_eq!(pauses, [None, Some(10), Some(20), Some(40)]);
    let waiting = RunState::Waiting {
        reason: "CrashLoopBackOff".into(),
        message: Some("back-off 40s restarting failed container=c".into()),
    };
    assert_eq!(run.view().state, waiting);
    assert_eq!(run.view().last.as_ref().unwrap().container_id, Some(id(3)));
    runs(&mut run);
    assert_eq!(run.ended(how(&run, 1), false, TIMES.reset_after, TIMES, "c").pause, None, "it ran for long");
}

#[test]
fn finished_container_is_not_restarted() {
    let mut run = new(Part::Main, RestartPolicy::OnFailure);
    runs(&mut run);
    assert_eq!((ends(&mut run, 0), reason(&run), run.wants_actor()), (None, "ended", false));
    let mut run = new(Part::Main, RestartPolicy::Always);
    for _ in 0..3 {
        runs(&mut run);
        let after = After { follows: Follows::Nothing, pause: None, shown_for: None };
        assert_eq!(run.ended(how(&run, 1), true, SHORT, TIMES, "c"), after, "its pod is to stop");
        assert_eq!(reason(&run), "ended");
    }
}

#[test]
fn start_failure_is_reported_before_backoff() {
    let fails = |run: &mut Run<u32>| {
        run.begin(ResourceRequirements::default(), None);
        run.fails_to_start("RunContainerError", "exec: \"nope\": executable file not found in $PATH".into());
        run.ended(how(run, 128), false, SHORT, TIMES, "container=c").shown_for.map(|of| of.as_secs())
    };
    let mut run = new(Part::Main, RestartPolicy::Always);
    assert_eq!((fails(&mut run), reason(&run)), (None, "RunContainerError"), "it is restarted at once");
    assert_eq!((fails(&mut run), reason(&run)), (Some(5), "RunContainerError"));
    assert_eq!((run.view().last.as_ref().unwrap().exit_code, run.attempt()), (128, 2));
    run.backs_off(1);
    assert_eq!(reason(&run), "RunContainerError", "that was the run before");
    run.backs_off(2);
    assert_eq!(reason(&run), "CrashLoopBackOff");
    assert_eq!((fails(&mut run), fails(&mut run)), (Some(10), Some(10)));
    runs(&mut run);
    run.backs_off(4);
    assert_eq!(reason(&run), "runs");
    assert_eq!(ends(&mut run, 1), Some(80));
    assert_eq!(reason(&run), "CrashLoopBackOff", "it had started");

    let mut once = new(Part::Main, RestartPolicy::Never);
    assert_eq!((fails(&mut once), reason(&once)), (None, "ended"), "nothing follows");
}

#[test]
fn waiting_container_starts_immediately_when_its_image_changes() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    let (old, other) = (Some("web:1".to_owned()), Some("web:2".to_owned()));
    assert!(!run.waits_for_other_image(other.as_ref()), "its turn has not come");
    run.begin(ResourceRequirements::default(), old.clone());
    run.waits("ImagePullBackOff", "no such image".into());
    assert!(run.waits_for_other_image(other.as_ref()) && !run.waits_for_other_image(old.as_ref()));
    assert!(!run.waits_for_other_image(None), "an ephemeral container keeps its image, and its pauses");
    for _ in 0..3 {
        run.begin(ResourceRequirements::default(), old.clone());
        run.started(0, id(0), None);
        run.up(at(0), false, false);
        assert!(!run.waits_for_other_image(other.as_ref()), "it runs");
        ends(&mut run, 1);
    }
    assert!(run.waits_for_other_image(other.as_ref()), "it is in a crash loop");
    run.clear_back_off();
    run.begin(ResourceRequirements::default(), other);
    run.started(0, id(0), None);
    assert_eq!(ends(&mut run, 1), None);
}

#[test]
fn create_failure_retries_the_same_run_and_keeps_last_termination() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    run.take_up();
    assert!(!run.is_idle(), "an actor is about to begin");
    assert_eq!(run.begin(ResourceRequirements::default(), None), 0);
    run.waits("ErrImagePull", "no such image".into());
    assert_eq!((run.is_idle(), reason(&run), run.attempt()), (true, "ErrImagePull", 0));
    runs(&mut run);
    ends(&mut run, 7);
    assert_eq!(run.begin(ResourceRequirements::default(), None), 1);
    run.waits("CreateContainerConfigError", "no such ConfigMap".into());
    assert_eq!((run.attempt(), run.view().restart_count), (1, 0));
    assert_eq!(run.view().last.as_ref().unwrap().exit_code, 7);
}

#[test]
fn container_is_stopped_once_and_becomes_unready() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    run.begin(ResourceRequirements::default(), None);
    assert_eq!(run.end(Ending::Stopped), None, "it is just being started");
    run.started(0, id(0), None);
    assert_eq!(run.end(Ending::Stopped), Some(0));
    assert_eq!(run.end(Ending::Replaced), None);
    assert!(!run.up(at(0), false, false), "it is not probed");
    run.set_ready(true);
    assert_eq!((reason(&run), run.view().started, run.view().ready), ("runs", true, false));
}

#[test]
fn exited_container_stays_exited_when_post_start_hook_finishes() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    run.begin(ResourceRequirements::default(), None);
    run.started(0, id(0), None);
    // The pod must stop, so the actor stays alive.
    run.ended(how(&run, 137), true, SHORT, TIMES, "c");
    assert!(!run.up(at(0), false, false), "it is not probed");
    assert_eq!((reason(&run), run.view().started, run.view().ready), ("ended", false, false));
}

#[test]
fn container_of_deleted_pod_stays_ready_while_probes_pass() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    runs(&mut run);
    assert_eq!((run.end(Ending::Deleted), run.end(Ending::Deleted)), (Some(0), None), "it is asked to stop only once");
    assert!(run.view().ready);
    run.set_ready(false);
    assert!(!run.view().ready);
    run.set_ready(true);
    assert!(run.view().ready);
    ends(&mut run, 0);
    assert!(!run.view().ready);
}

#[test]
fn a_replaced_container_restarts_whatever_its_exit_code() {
    let exit = |run: &Run<u32>| run.counted(ExitStatus::exited(0)).code;
    let mut run = new(Part::Main, RestartPolicy::OnFailure);
    runs(&mut run);
    assert_eq!(exit(&run), 0);
    run.end(Ending::Replaced);
    assert_eq!(exit(&run), 128 + SIGTERM);
    let mut run = new(Part::Main, RestartPolicy::Always);
    runs(&mut run);
    run.end(Ending::Replaced);
    assert_eq!(exit(&run), 0, "it is restarted anyway");
}

#[test]
fn probes_determine_started_and_ready() {
    let mut run = new(Part::Main, RestartPolicy::Always);
    run.begin(ResourceRequirements::default(), None);
    run.started(0, id(0), None);
    let mut told = vec![run.up(at(0), true, true)];
    let is = |run: &Run<u32>| (run.view().started, run.view().ready);
    assert_eq!(is(&run), (false, false));
    run.started_up(true);
    assert_eq!(is(&run), (true, false));
    run.set_ready(true);
    assert_eq!(is(&run), (true, true));
    // The actor fails. The next incarnation watches the same container, and no state is lost.
    assert_eq!(run.next(), Next::Watch(0));
    run.started(0, id(0), None);
    told.push(run.up(at(0), true, true));
    assert_eq!((is(&run), told), ((true, true), vec![true; 2]));
    let mut init = new(Part::Init, RestartPolicy::Always);
    runs(&mut init);
    assert_eq!(is(&init), (true, false));
    ends(&mut init, 0);
    assert_eq!(is(&init), (false, true), "it has done its work");
}

#[test]
fn restarted_agent_queries_runtime_for_run_outcome() {
    let status = json!({"containerID": id(2), "restartCount": 2, "ready": true, "started": true,
        "resources": {"limits": {"cpu": "1"}}, "state": {"running": {"startedAt": "2027-01-15T08:00:00Z"}}});
    let mut run = again(Part::Main, RestartPolicy::Always, status.clone(), Some(2));
    assert!(run.is_open() && run.wants_actor() && run.view().resources.is_some());
    assert_eq!(run.next(), Next::Adopt { attempt: 2, ran: true });
    run.started(2, id(2), None);
    run.up(at(0), true, true);
    assert_eq!((run.view().restart_count, run.view().started, run.view().ready), (2, true, true));

    // The status describes the previous run, so it is unknown whether this one started.
    let mut run = again(Part::Main, RestartPolicy::Always, status, Some(3));
    assert_eq!(run.next(), Next::Adopt { attempt: 3, ran: false });
    assert_eq!((run.view().resources.is_none(), run.view().ready), (true, false));
    // It did not start, and meanwhile the pod must stop.
    run.stays_idle();
    assert_eq!((run.is_idle(), run.next(), run.attempt()), (true, Next::Begin, 3));
}

#[test]
fn run_keeps_the_id_that_an_earlier_version_reported() {
    let status = json!({"containerID": "sim://u_c_2", "restartCount": 2, "state": {"running": {}}});
    let mut run = again(Part::Main, RestartPolicy::Always, status, Some(2));
    run.started(2, id(2), None);
    assert_eq!(run.view().container_id.as_deref(), Some("sim://u_c_2"));
    ends(&mut run, 1);
    assert_eq!(run.view().end().unwrap().container_id.as_deref(), Some("sim://u_c_2"));
    runs(&mut run);
    assert_eq!(run.view().container_id, Some(id(3)));
}

#[test]
fn reported_termination_applies_only_to_that_run() {
    let status = json!({"containerID": id(2), "restartCount": 2,
        "state": {"terminated": {"exitCode": 0, "containerID": id(2)}}});
    let told = |on_disk| again(Part::Main, RestartPolicy::OnFailure, status.clone(), Some(on_disk)).reported_end();
    assert_eq!(told(2).map(|how| how.exit_code), Some(0));
    assert_eq!(told(3), None, "no end was reported for the following run");
    let mut run = new(Part::Main, RestartPolicy::Always);
    runs(&mut run);
    assert_eq!(run.reported_end(), None);
    ends(&mut run, 1);
    runs(&mut run);
    assert_eq!(run.reported_end(), None);
}

#[test]
fn run_without_state_on_disk_ended_with_its_agent() {
    let ran = json!({"containerID": id(0), "state": {"running": {}}, "ready": true, "started": true});
    let run = again(Part::Main, RestartPolicy::Always, ran.clone(), None);
    let lost = run.view().terminated().unwrap();
    assert_eq!((lost.exit_code, &*lost.reason), (137, "ContainerStatusUnknown"));
    assert!(run.is_idle() && run.wants_actor() && run.attempt() == 1 && !run.view().ready);
    assert!(!again(Part::Main, RestartPolicy::Never, ran, None).wants_actor());

    let done = json!({"containerID": id(0), "ready": true,
        "state": {"terminated": {"exitCode": 0, "containerID": id(0)}}});
    let run = again(Part::Init, RestartPolicy::Always, done, None);
    assert_eq!((run.view().terminated().unwrap().exit_code, run.view().ready, run.wants_actor()), (0, true, false));
    let ended = json!({"terminated": {"exitCode": 3, "containerID": id(0)}});
    let waits = json!({"containerID": id(0), "lastState": ended, "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    let run = again(Part::Main, RestartPolicy::Always, waits, None);
    assert_eq!((reason(&run), run.attempt(), run.wants_actor()), ("CrashLoopBackOff", 1, true));
    assert_eq!(again(Part::Main, RestartPolicy::Always, json!({}), None).next(), Next::Begin);
}

#[test]
fn all_containers_restart_when_an_exit_requires_it() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [88]}}]);
    let own = json!({"name": "c", "restartPolicy": "Never", "restartPolicyRules": rules});
    let own: Container = serde_json::from_value(own).unwrap();
    let view = ContainerView::initial("ContainerCreating");
    let restarts = Restarts::of(Part::Main, &own, RestartPolicy::Never);
    let mut caller = Run::<u32>::found(Part::Main, restarts, view, None, at(0));
    runs(&mut caller);
    assert_eq!((ends(&mut caller, 88), caller.restart_all_delay()), (None, Some(Duration::ZERO)));
    assert!(!caller.wants_actor() && caller.view().again, "its pod has not failed");
    // Another container is stopped for the restart, although its own policy is Never.
    let mut other = new(Part::Main, RestartPolicy::Never);
    runs(&mut other);
    other.hold();
    other.ended(how(&other, 137), true, SHORT, TIMES, "c");
    assert!(other.view().again && other.is_idle() && other.is_held());
    for run in [&mut caller, &mut other] {
        run.reset("ContainerCreating");
        assert_eq!((reason(run), run.attempt(), run.wants_actor()), ("ContainerCreating", 1, true));
        assert_eq!((run.restart_all_delay(), run.is_held()), (None, false));
        assert_eq!(run.view().last.as_ref().unwrap().container_id, Some(id(0)));
    }
    // An agent that starts just then finds what ran before, and begins with the next run.
    let status = json!({"containerID": id(0), "lastState": {"terminated": {"exitCode": 137, "containerID": id(0)}},
        "state": {"waiting": {"reason": "ContainerCreating"}}});
    let mut found = again(Part::Main, RestartPolicy::Never, status.clone(), Some(0));
    assert_eq!((found.next(), found.attempt(), found.wants_actor()), (Next::Begin, 1, true));
    runs(&mut found);
    assert_eq!(found.view().restart_count, 1);
    // Nothing is left of a fenced pod but its status.
    let fenced = again(Part::Main, RestartPolicy::Never, status.clone(), None);
    assert_eq!((fenced.next(), fenced.attempt(), fenced.wants_actor()), (Next::Begin, 1, true));
    let begun = again(Part::Main, RestartPolicy::Never, status, Some(1));
    assert_eq!(begun.next(), Next::Adopt { attempt: 1, ran: false });
}
