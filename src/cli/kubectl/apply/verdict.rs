//! Decides whether an applied object is up, still starting, or has failed.
//!
//! ```text
//!   Observation, Moment ──▶ Judge ──▶ Verdict
//!       crashes? ─▶ blocked? ─▶ rolled out? ─▶ listens? ─▶ has stayed up?
//! ```
//! Pure. A problem fails the command once it has lasted for its grace period. What may be only slow has none, and is
//! left to the caller's timeout.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::cause::{self, BLOCKING_EVENTS};
use phalanx_api::meta;
use phalanx_api::reports::{Protocol, Socket};
use phalanx_api::rollback::{MONITOR, monitor_seconds};
use phalanx_cli_base::text::{int_at, list_at, str_at};
use phalanx_compose::live;
use phalanx_pods::exits::{Cause, Exit};
use phalanx_why::Reachability;
use phalanx_why::text::parse_time;
use serde_json::Value;

use crate::rollout::pods::{Pods, Trouble, containers, restarts, typed};
use crate::rollout::status::{condition, is_unseen, status_of};

/// How long new containers must run.
const STAY_UP: Duration = Duration::from_secs(5);
/// The grace period of a container that cannot start. Its status may be older than the fix that was just applied.
const START_GRACE: Duration = Duration::from_secs(5);
/// The grace period of a problem that is usually a mistake, but can also be a phase of a slow start.
const SUSPECT_GRACE: Duration = Duration::from_secs(15);
/// The exit that fails a release. With the nodes' back-off, it comes at least 10 s after the first.
const EXITS_MAX: i64 = 3;
/// How long a program that listens on no port is taken for a server that is starting, rather than for a worker.
const WARM_UP: Duration = Duration::from_secs(25);
/// The same for a StatefulSet, which may be initializing a database.
const WARM_UP_STATEFUL: Duration = Duration::from_secs(60);
/// How long a Compose Job is awaited. A service with `restart: "no"` need not ever finish.
const COMPOSE_JOB_WAIT: Duration = Duration::from_secs(30);

/// What the cluster reports about an applied object.
pub struct Observation {
    pub object: Value,
    pub pods: Pods,
    /// The latest event of a pending pod, or of a workload without pods.
    pub event: Value,
    /// The sockets of a pod that stays unready until it listens on its [`required_ports`].
    pub sockets: Vec<Socket>,
    pub reachability: Reachability,
}

/// The circumstances of an observation.
#[derive(Clone, Copy)]
pub struct Moment {
    /// The time since the wait began.
    pub elapsed: Duration,
    pub now: Timestamp,
    /// Whether another workload of the release is starting, which excuses crashes.
    pub is_other_starting: bool,
}

/// The state of an applied object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Up,
    /// There is nothing more to wait for, but the user should know this.
    Settled(String),
    Starting(String),
    /// A container has crashed, and gets another try.
    Retrying(String),
    Failed(String),
}

/// Judges the successive observations of one object.
pub struct Judge {
    /// Whether the object's rollout was incomplete when it was applied.
    is_new: bool,
    /// Whether the user has chosen the timeout, which then replaces [`SUSPECT_GRACE`].
    has_timeout: bool,
    start_grace: Duration,
    /// The UIDs and restart counts of the running pods, and since when they have been the same.
    running: Option<(Vec<(String, i64)>, Duration)>,
    /// The grace period of the present problem, and when it began.
    problem: Option<(Duration, Duration)>,
    /// The number of exits that another workload's start explains.
    excused_exits: i64,
}

/// A verdict, or a problem with its grace period.
enum Finding {
    Verdict(Verdict),
    Problem(String, Duration),
}

impl Judge {
    /// `pull_grace` is how long pods may still report that an image is missing which was just loaded.
    pub fn new(applied: &Value, has_timeout: bool, pull_grace: Duration) -> Self {
        let is_new = match meta::kind(applied) {
            "Pod" => condition(applied, "Ready", "True").is_none(),
            "Job" => applied["status"]["startTime"].is_null(),
            _ => !is_rolled_out(applied),
        };
        let start_grace = START_GRACE.max(pull_grace);
        Self { is_new, has_timeout, start_grace, running: None, problem: None, excused_exits: 0 }
    }

    pub fn decide(&mut self, seen: &Observation, moment: Moment) -> Verdict {
        let finding = match is_workload(&seen.object) {
            true => self.workload(seen, moment),
            false => self.reachability(seen),
        };

        let earlier = self.problem.take();
        match finding {
            Finding::Verdict(verdict) => verdict,
            Finding::Problem(why, grace) => {
                let since = earlier.filter(|(same, _)| *same == grace).map_or(moment.elapsed, |(_, since)| since);
                self.problem = Some((grace, since));
                if moment.elapsed - since < grace { Verdict::Starting(why) } else { Verdict::Failed(why) }
            }
        }
    }

    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether a problem is within its grace period, or beyond it.
    pub fn has_problem(&self) -> bool {
        self.problem.is_some()
    }

    /// Whether the pods started so recently that they may yet begin to listen.
    pub fn may_warm_up(&self, workload: &Value, elapsed: Duration) -> bool {
        let limit = if self.has_timeout || workload["kind"] == "StatefulSet" { WARM_UP_STATEFUL } else { WARM_UP };
        self.is_new && self.running.as_ref().is_some_and(|(_, since)| elapsed - *since < limit)
    }

    fn workload(&mut self, seen: &Observation, moment: Moment) -> Finding {
        let object = &seen.object;
        let uptime = self.uptime(&seen.pods.new, moment);
        if let Some(verdict) = outcome(object) {
            return Finding::Verdict(verdict);
        }

        let pods: Vec<Pod> = seen.pods.new.iter().map(typed).collect();
        let exits = || pods.iter().flat_map(Exit::all_of);
        if let Some(exit) = exits().find(|exit| exit.cause == Cause::Quit) {
            return Finding::Verdict(Verdict::Failed(format!(
                "container {} exited with code 0 and stays stopped; keep a server in the foreground, and give a task \
                 no ports or health check",
                exit.container.name
            )));
        }

        let monitor = SignedDuration::from_secs(monitor_seconds(meta::annotation(object, MONITOR)).into());
        let crashes = || exits().filter(move |exit| exit.is_crash(monitor));
        let failed_pods = int_at(object, "/status/failed");
        let attempt = seen.pods.new.iter().map(restarts).max().unwrap_or(0) + failed_pods.max(1);
        if moment.is_other_starting {
            self.excused_exits = attempt;
        }
        if let Some(trouble) = seen.pods.trouble() {
            // A Job keeps its failed pods while another one tries again.
            let is_retried = failed_pods > 0 && int_at(object, "/status/active") > 0;
            let is_last = attempt >= EXITS_MAX && attempt > self.excused_exits && !is_retried;
            let stays_stopped = seen.pods.new.iter().any(live::is_stopped);
            return self.trouble(trouble, stays_stopped || is_last && crashes().next().is_some());
        }
        if let Some(why) = obstacle(seen) {
            return self.suspect(why);
        }

        if listens_elsewhere(seen) {
            return self.suspect("it listens on another address or port".to_owned());
        }

        if object["kind"] == "Job" {
            let is_service = live::project(object).is_some() && !self.has_timeout && uptime >= COMPOSE_JOB_WAIT;
            let verdict = if is_service { Verdict::Settled } else { Verdict::Starting };
            return Finding::Verdict(verdict("it has not finished yet".to_owned()));
        }

        // A container that has crashed must outlive that run, or it may crash at the same point again.
        let runs = crashes().filter(|exit| self.is_new && exit.cause != Cause::NotStarted);
        let stay_up = STAY_UP + runs.filter_map(|exit| Duration::try_from(exit.ran()).ok()).max().unwrap_or_default();
        // Two workloads that both crash must not excuse each other.
        let waiting = if attempt > 1 && uptime < stay_up { Verdict::Retrying } else { Verdict::Starting };
        let ready = seen.pods.new.iter().filter(|pod| condition(pod, "Ready", "True").is_some()).count();
        if ready < seen.pods.new.len() || object["kind"] != "Pod" && !is_rolled_out(object) {
            return Finding::Verdict(waiting(format!("{ready} of {} new pods are ready", replicas(object))));
        }
        if replicas(object) == 0 {
            return Finding::Verdict(Verdict::Settled("it has no pods to run".to_owned()));
        }

        if seen.pods.have_completed() {
            return Finding::Verdict(Verdict::Up);
        }

        let is_young = uptime < stay_up && !seen.pods.new.is_empty();
        let old = usize::try_from(replicas(object)).unwrap_or(0).saturating_sub(seen.pods.new.len());
        match self.reachability(seen) {
            Finding::Verdict(_) if is_young => Finding::Verdict(waiting("checking that its pods stay up".to_owned())),
            Finding::Verdict(Verdict::Up) if old > 0 && keeps_old_pods(object) => {
                Finding::Verdict(Verdict::Settled(format!("its updateStrategy leaves {old} of its pods as they were")))
            }
            finding => finding,
        }
    }

    /// Returns for how long all running pods have been running without a restart.
    fn uptime(&mut self, pods: &[Value], moment: Moment) -> Duration {
        let running: Vec<&Value> = pods.iter().filter(|pod| pod["status"]["phase"] == "Running").collect();
        let statuses = || running.iter().flat_map(|pod| containers(pod));
        let earlier = self.running.take();
        if running.is_empty() || statuses().any(|status| status["state"]["waiting"].is_object()) {
            return Duration::ZERO;
        }

        let run = |pod: &&Value| {
            (meta::uid(pod).to_owned(), containers(pod).map(|status| int_at(status, "/restartCount")).sum())
        };
        let runs: Vec<(String, i64)> = running.iter().map(run).collect();
        let since = earlier.filter(|(same, _)| *same == runs).map_or(moment.elapsed, |(_, since)| since);
        self.running = Some((runs, since));

        // The nodes' clocks may differ from ours, so new pods are timed here.
        let observed = moment.elapsed - since;
        if self.is_new {
            return observed;
        }
        let started = statuses().filter_map(|status| parse_time(&status["state"]["running"]["startedAt"])).max();
        let age = moment.now.duration_since(started.unwrap_or(Timestamp::UNIX_EPOCH));
        observed.max(Duration::try_from(age).unwrap_or_default())
    }

    fn trouble(&self, trouble: Trouble<'_>, is_last_exit: bool) -> Finding {
        match trouble.start_error {
            // An operator may be about to create the missing Secret.
            Some("CreateContainerConfigError") => Finding::Problem(trouble.message, START_GRACE * 2),
            Some(_) => Finding::Problem(trouble.message, self.start_grace),
            None if is_last_exit => Finding::Verdict(Verdict::Failed(trouble.message)),
            None => Finding::Verdict(Verdict::Retrying(trouble.message)),
        }
    }

    fn reachability(&self, seen: &Observation) -> Finding {
        Finding::Verdict(match &seen.reachability {
            Reachability::Answers => Verdict::Up,
            Reachability::Unknown(why) => Verdict::Settled(format!("its ports were not checked: {why}")),
            Reachability::Partly(why) => Verdict::Settled(why.join(" ")),
            Reachability::Silent(_) => Verdict::Starting("it does not listen yet".to_owned()),
            Reachability::Fails(_) => return self.suspect("requests would not reach it".to_owned()),
        })
    }

    fn suspect(&self, why: String) -> Finding {
        Finding::Problem(why, if self.has_timeout { Duration::MAX } else { SUSPECT_GRACE })
    }
}

/// Whether an object runs pods now, or is one.
pub fn is_workload(object: &Value) -> bool {
    matches!(
        (meta::api_version(object), meta::kind(object)),
        ("apps/v1", "Deployment" | "StatefulSet" | "DaemonSet") | ("batch/v1", "Job") | ("v1", "Pod")
    )
}

/// The verdict on a workload that has finished or is on hold.
fn outcome(object: &Value) -> Option<Verdict> {
    let phase = str_at(object, "/status/phase");
    if phase == "Succeeded" || condition(object, "Complete", "True").is_some() {
        return Some(Verdict::Up);
    }
    if phase == "Failed" || condition(object, "Failed", "True").is_some() {
        return Some(Verdict::Failed("it ended with an error".to_owned()));
    }

    let hold = ["paused", "suspend"].into_iter().find(|field| object["spec"][*field] == true)?;
    Some(Verdict::Settled(format!("spec.{hold} is set, so nothing is rolled out")))
}

/// What keeps pods from being created, scheduled or set up.
fn obstacle(seen: &Observation) -> Option<String> {
    if seen.pods.is_one_terminating {
        return None;
    }

    let unscheduled = seen.pods.new.iter().find_map(|pod| condition(pod, "PodScheduled", "False"));
    let event = Some(&seen.event).filter(|event| BLOCKING_EVENTS.contains(&str_at(event, "/reason")));
    let refused = condition(&seen.object, "ReplicaFailure", "True");
    let late = condition(&seen.object, "Progressing", "False");
    unscheduled
        .or(event)
        .or(refused)
        .or(late)
        .map(|report| cause::Cause::split(str_at(report, "/message")).0.to_owned())
}

/// The ports, separated by commas, on one of which a running pod must yet listen to become ready.
pub fn required_ports(pod: &Value) -> Option<&str> {
    let is_waiting = pod["status"]["phase"] == "Running" && condition(pod, "Ready", "True").is_none();
    meta::annotation(pod, "phalanx.dev/await-ports").filter(|_| is_waiting)?.strip_prefix("required:")
}

/// Whether such a pod listens only on loopback or on other ports.
fn listens_elsewhere(seen: &Observation) -> bool {
    let Some(ports) = seen.pods.new.iter().find_map(required_ports) else { return false };
    let is_required = |port: u16| ports.split(',').any(|required| required == port.to_string());

    let mut tcp = seen.sockets.iter().filter(|socket| socket.protocol == Protocol::Tcp).peekable();
    tcp.peek().is_some() && tcp.all(|socket| socket.address.ip().is_loopback() || !is_required(socket.address.port()))
}

fn is_rolled_out(workload: &Value) -> bool {
    if workload["spec"]["updateStrategy"]["type"] != "OnDelete" {
        return matches!(status_of(workload), Ok((_, true)));
    }
    let ready = int_at(workload, "/status/readyReplicas").max(int_at(workload, "/status/numberReady"));
    !is_unseen(workload) && ready >= replicas(workload)
}

fn keeps_old_pods(workload: &Value) -> bool {
    let strategy = &workload["spec"]["updateStrategy"];
    strategy["type"] == "OnDelete" || int_at(strategy, "/rollingUpdate/partition") > 0
}

/// The number of pods that a workload should have.
pub fn replicas(workload: &Value) -> i64 {
    workload["spec"]["replicas"].as_i64().or(workload["status"]["desiredNumberScheduled"].as_i64()).unwrap_or(1)
}

/// Whether a Service selects the pods of a workload.
pub fn selects(service: &Value, workload: &Value) -> bool {
    let labels = &workload.pointer("/spec/template").unwrap_or(workload)["metadata"]["labels"];
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
    meta::namespace(service) == meta::namespace(workload)
        && selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels[key] == *value))
}

/// Whether an Ingress or a load balancer has an address.
pub fn has_address(object: &Value) -> bool {
    !list_at(object, "/status/loadBalancer/ingress").is_empty()
}

#[cfg(test)]
mod tests;
