//! Explains problems with a pod's containers: failed starts, crashes and probes.
//!
//! Pure. Reads the same reasons and events that the kubelet writes.

use jiff::Timestamp;
use phalanx_api::cause::Cause;
use phalanx_api::kinds::{CUT_OFF, KILLED_WITH, NODE_STOPPED};
use phalanx_api::meta;
use phalanx_api::quantity::{age, human_duration};
use phalanx_api::volume_data::STOPPED_FOR_BACKUP;
use phalanx_pods::probes::{POST_START_FAILED, ProbeKind};
use serde_json::Value;

use crate::facts::{Facts, Finding, flag, named};
use crate::source::Source;
use crate::text::{self, because, int_at, list_at, parse_time, str_at};
use crate::{advice, completion, events, image, pod};

/// Exit codes after SIGTERM and after SIGKILL.
const TERMINATED: i64 = 143;
const KILLED: i64 = 137;
/// The longest expected delay before an event is recorded, in seconds.
const EVENT_LATE_S: i64 = 5;
/// A run that fails sooner is part of a crash loop, in seconds.
const SHORT_RUN_S: i64 = 60;
/// How much longer than its previous run a container must last to have left that loop, in seconds.
const RECOVERY_S: i64 = 2;
const WILL_RESTART: &str = " It will be restarted.";
const HAS_RESTARTED: &str = " It has been restarted ";
/// The ports on which a pod without probes must listen to become ready.
const AWAIT_PORTS: &str = "phalanx.dev/await-ports";
/// A process terminated by signal N has the exit code 128 + N.
const BY_SIGNAL: i64 = 128;
/// Fatal signals and their usual meaning.
const SIGNALS: [(i64, &str); 13] = [
    (1, "SIGHUP: hangup"),
    (2, "SIGINT: interrupted"),
    (3, "SIGQUIT: quit requested"),
    (4, "SIGILL: illegal CPU instruction"),
    (6, "SIGABRT: aborted"),
    (7, "SIGBUS: bus error"),
    (8, "SIGFPE: arithmetic error, such as division by zero"),
    (11, "SIGSEGV: segmentation fault"),
    (13, "SIGPIPE: broken pipe"),
    (15, "SIGTERM: termination requested"),
    (24, "SIGXCPU: CPU time limit exceeded"),
    (25, "SIGXFSZ: file size limit exceeded"),
    (31, "SIGSYS: forbidden system call"),
];

/// The statuses of a pod's init containers and containers.
pub fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    list_at(pod, "/status/initContainerStatuses").iter().chain(list_at(pod, "/status/containerStatuses"))
}

/// Whether a container is running only between two crashes.
pub fn is_relapsing(pod: &Value, now: Timestamp) -> bool {
    statuses(pod).any(|status| relapses(status, now))
}

fn relapses(status: &Value, now: Timestamp) -> bool {
    let last = &status["lastState"]["terminated"];
    let times = [&last["startedAt"], &last["finishedAt"], &status["state"]["running"]["startedAt"]];
    let [Some(began), Some(ended), Some(again)] = times.map(parse_time) else { return false };

    let lasted_s = ended.duration_since(began).as_secs();
    let [killed_with_node, _] = KILLED_WITH;
    let has_crashed = failed(last) && last["message"] != killed_with_node;
    let is_looping = has_crashed && int_at(status, "/restartCount") > 1 && lasted_s < SHORT_RUN_S;
    is_looping && now.duration_since(again).as_secs() <= lasted_s + RECOVERY_S
}

/// An obstacle without its sentence about restarts.
pub fn without_restarts(obstacle: &str) -> &str {
    obstacle.split_once(HAS_RESTARTED).map_or(obstacle, |(cause, _)| cause).trim_end_matches(WILL_RESTART)
}

/// The containers whose logs are worth reading, each with whether to read the log of the previous run.
pub fn speakers(pod: &Value) -> Vec<(&str, bool)> {
    let speaks = |status: &Value, is_init: bool| match state(status) {
        State::Ended(ended) => failed(ended).then_some(false),
        State::Waits(reason, _) => (reason == "CrashLoopBackOff").then_some(false),
        State::Runs if is_init => Some(false),
        State::Runs => failed(&status["lastState"]["terminated"]).then_some(true),
    };
    let mut all = Vec::new();
    for (field, is_init) in [("/status/initContainerStatuses", true), ("/status/containerStatuses", false)] {
        for status in list_at(pod, field) {
            all.extend(speaks(status, is_init).map(|before| (str_at(status, "/name"), before)));
        }
    }
    all
}

/// Whether the container ran and failed on its own. A container that never started has no log.
fn failed(ended: &Value) -> bool {
    int_at(ended, "/exitCode") != 0
        && !["StartError", NODE_STOPPED, STOPPED_FOR_BACKUP].contains(&str_at(ended, "/reason"))
}

/// A container's state.
enum State<'a> {
    /// Waiting, with the reason and message.
    Waits(&'a str, &'a str),
    Ended(&'a Value),
    Runs,
}

fn state(status: &Value) -> State<'_> {
    let state = &status["state"];
    match (&state["terminated"], &state["waiting"]) {
        (ended, _) if ended.is_object() => State::Ended(ended),
        (_, waits) if waits.is_object() => State::Waits(str_at(waits, "/reason"), str_at(waits, "/message")),
        _ => State::Runs,
    }
}

fn times(count: i64) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}

/// The findings for each container. While an init container has a finding, the regular containers are ignored.
pub fn findings(pod: &Value, facts: &Facts) -> Vec<Finding> {
    let of = |statuses: &str, specs: &str, is_init: bool| -> Vec<Finding> {
        let each = list_at(pod, statuses).iter();
        let found = each.filter_map(|status| {
            let name = str_at(status, "/name");
            let spec = list_at(pod, specs).iter().find(|spec| spec["name"] == name).unwrap_or(&Value::Null);
            Container { pod, facts, spec, status, name, is_init }.finding()
        });
        found.collect()
    };
    let first = of("/status/initContainerStatuses", "/spec/initContainers", true);
    let mut found = if first.is_empty() { of("/status/containerStatuses", "/spec/containers", false) } else { first };
    if !found.is_empty() {
        found.extend(thread_limit(pod, facts));
    }
    found
}

/// Returns a finding if the node has reported that the pod reached its limit of processes and threads.
pub(crate) fn thread_limit(pod: &Value, facts: &Facts) -> Option<Finding> {
    let event = facts.events_of(pod).filter(|event| event["reason"] == "PIDLimitReached").last()?;
    Some(Finding::new(text::sentence(str_at(event, "/message"))).by([events::describe(event, facts.now)]))
}

/// The restart count and the cause of the last restart, for the first container that has restarted.
pub fn restarted(pod: &Value, facts: &Facts) -> Option<(i64, Finding)> {
    let mut statuses = list_at(pod, "/status/containerStatuses").iter();
    let status = statuses.find(|of| int_at(of, "/restartCount") > 0 && of["lastState"]["terminated"].is_object())?;
    let name = str_at(status, "/name");
    let spec = list_at(pod, "/spec/containers").iter().find(|spec| spec["name"] == name).unwrap_or(&Value::Null);
    let container = Container { pod, facts, spec, status, name, is_init: false };
    Some((int_at(status, "/restartCount"), container.ended(&status["lastState"]["terminated"])))
}

struct Container<'a> {
    pod: &'a Value,
    facts: &'a Facts,
    spec: &'a Value,
    status: &'a Value,
    name: &'a str,
    is_init: bool,
}

impl Container<'_> {
    fn finding(&self) -> Option<Finding> {
        let name = self.name;
        match state(self.status) {
            State::Waits(reason, message) => self.waits(reason, message),
            State::Ended(ended) if int_at(ended, "/exitCode") != 0 => Some(self.ended(ended)),
            State::Ended(_) if completion::completed(self.pod).iter().any(|task| task == name) => None,
            State::Ended(ended) if !self.is_init && self.is_always_restarted() => {
                let stopped = completion::stopped_server(self.pod, self.spec, name);
                Some(stopped.map_or_else(|| self.ended(ended), |finding| finding.by([self.end(ended)])))
            }
            State::Ended(_) => None,
            State::Runs if relapses(self.status, self.facts.now) => self.waits("CrashLoopBackOff", ""),
            State::Runs if self.status["started"] == false && self.spec["startupProbe"].is_object() => {
                Some(self.probe(
                    ProbeKind::Startup,
                    &format!("Container {name} is running but has not passed its startup probe"),
                ))
            }
            State::Runs if self.is_init && self.spec["restartPolicy"] != "Always" => {
                let finding = Finding::new(format!("It is waiting for init container {name} to finish."));
                Some(finding.saying(self.last_words()))
            }
            State::Runs if self.status["ready"] == false && self.spec["readinessProbe"].is_object() => {
                Some(self.probe(ProbeKind::Readiness, &format!("Container {name} is running but not ready")))
            }
            State::Runs => self.awaited_ports(),
        }
    }

    /// Returns a finding if the container is not ready because it does not listen where its pod requires.
    fn awaited_ports(&self) -> Option<Finding> {
        let ports = meta::annotation(self.pod, AWAIT_PORTS).filter(|_| self.status["ready"] == false)?;
        let ports = ports.trim_start_matches("required:").replace(',', " or ");

        let what = format!("Container {} is not ready until it accepts connections on port {ports}", self.name);
        let finding = Finding::new(because(&what, &self.facts.observed.listeners(self.pod).unwrap_or_default()));
        Some(
            finding
                .helped_by("unless it is still starting, make it listen on that port of 0.0.0.0, or correct the port"),
        )
    }

    fn is_always_restarted(&self) -> bool {
        self.spec["restartPolicy"].as_str().unwrap_or(str_at(self.pod, "/spec/restartPolicy")) == "Always"
    }

    /// Advice for a memory limit in thousandths of a byte, such as `128m`.
    fn memory_help(&self) -> Option<String> {
        let number: u32 = str_at(self.spec, "/resources/limits/memory").strip_suffix('m')?.parse().ok()?;
        let advice = format!("write {number}Mi, because {number}m means thousandths of a byte");

        let is_settable = |owner: &String| ["deployment/", "daemonset/"].iter().any(|kind| owner.starts_with(kind));
        let Some(owner) = pod::owner(self.pod).filter(is_settable) else { return Some(advice) };

        // Only the workload records the field manager of the limit.
        let workload = &self.facts.object;
        let containers = list_at(workload, "/spec/template/spec/containers");
        let index = containers.iter().position(|container| container["name"] == self.name);
        let Some(index) = index.filter(|_| named(workload) == owner).map(|index| index.to_string()) else {
            return Some(advice);
        };
        let path = ["spec", "template", "spec", "containers", index.as_str(), "resources", "limits", "memory"];
        if let Some(source) = Source::of(workload, &path) {
            return Some(format!("{advice}; the limit is set in {source}"));
        }

        let owner = text::quoted(&owner) + &flag(self.pod);
        Some(format!("{advice}: `phalanx set resources {owner} -c {} --limits memory={number}Mi`", self.name))
    }

    /// Explains a failing probe. The cause is recorded only in events.
    fn probe(&self, kind: ProbeKind, what: &str) -> Finding {
        let failed = self.event(&["Unhealthy"], |message| ProbeKind::of_unhealthy(message) == Some(kind));
        let why = failed.map_or("", |failed| str_at(failed, "/message"));
        let field = format!("{}Probe", kind.title().to_lowercase());
        let asks = &self.spec[&field];
        let asked = [("httpGet", "path"), ("tcpSocket", "port"), ("grpc", "port")]
            .iter()
            .find(|(how, _)| asks[*how].is_object())
            .map_or_else(String::new, |(how, what)| format!(" ({how} {})", text::scalar(&asks[*how][*what])));
        Finding::new(because(what, why))
            .helped_by(format!("make the container pass its {field}{asked}, or correct the probe"))
            .by(self.describe_event(failed))
            .by(self.facts.observed.listeners(self.pod))
    }

    fn waits(&self, reason: &str, message: &str) -> Option<Finding> {
        let name = self.name;
        let why = if message.is_empty() { reason } else { message };
        Some(match reason {
            // These states are explained at the pod level.
            "" | "ContainerCreating" | "PodInitializing" => return None,
            STOPPED_FOR_BACKUP => {
                Finding::new(format!("Container {name} is stopped for a backup of its volumes.{WILL_RESTART}"))
            }
            "CrashLoopBackOff" => {
                let last = &self.status["lastState"]["terminated"];
                if !last.is_object() {
                    return Some(Finding::new(because(&format!("Container {name} keeps crashing"), why)));
                }
                let mut finding = self.ended(last);
                finding.obstacle.push_str(&match int_at(self.status, "/restartCount") {
                    0 => WILL_RESTART.to_owned(),
                    count => format!("{HAS_RESTARTED}{}, with increasing back-off.", times(count)),
                });
                finding
            }
            _ if image::REASONS.contains(&reason) => image::finding(self.pod, self.spec, reason, message, self.facts),
            "CreateContainerConfigError" => self.not_started("cannot be created", why),
            _ => self.not_started("cannot start", why),
        })
    }

    /// Explains a failure before the container's program ran.
    fn not_started(&self, what: &str, message: &str) -> Finding {
        let (why, cause) = Cause::split(message);
        let for_unit = self.memory_help().filter(|_| cause == Some(Cause::MemoryLimitTooLow));
        let help = for_unit.as_deref().or(cause.map(advice::of));
        Finding::new(because(&format!("Container {} {what}", self.name), why)).maybe_helped_by(help)
    }

    /// Explains a termination: how the container exited, its last output, and the likely fix.
    fn ended(&self, ended: &Value) -> Finding {
        let name = self.name;
        let (code, reason) = (int_at(ended, "/exitCode"), str_at(ended, "/reason"));
        let message = str_at(ended, "/message");
        if matches!(reason, "StartError" | "ContainerCannotRun") {
            return self.not_started("cannot start", message);
        }
        let killing = self.event(&["Killing"], |message| ProbeKind::of_killing(message).is_some());
        let probed = killing.filter(|killing| is_about(killing, ended));
        let hooked = self.event(&["Killing"], |message| message == POST_START_FAILED);
        let hooked = hooked.filter(|killing| is_about(killing, ended));
        let probe = probed.and_then(|killing| ProbeKind::of_killing(str_at(killing, "/message")));
        let failed =
            probe.and_then(|_| self.event(&["Unhealthy"], |message| ProbeKind::of_unhealthy(message) == probe));
        let for_unit = self.memory_help();
        let signal = SIGNALS.iter().find(|(signal, _)| code == BY_SIGNAL + signal);
        // In these cases the message comes from the node, not from the container.
        let is_cut_off = reason == NODE_STOPPED && message == CUT_OFF;
        let is_killed_with = KILLED_WITH.contains(&message);
        let (how, help) = match code {
            _ if reason == "OOMKilled" => {
                let limit = |spec: &Value| spec.pointer("/resources/limits/memory").map(text::scalar);
                let help = for_unit.as_deref().unwrap_or("raise its memory limit, or reduce its memory usage");
                match (limit(self.spec), limit(&self.pod["spec"])) {
                    (Some(own), _) => (format!("was killed because it exceeded its memory limit of {own}"), help),
                    (_, Some(all)) => (format!("was killed because its pod exceeded its memory limit of {all}"), help),
                    (None, None) => (
                        "was killed because its node ran out of memory".to_owned(),
                        "request the memory that it needs, reduce its memory usage, or add memory to the node",
                    ),
                }
            }
            _ if is_cut_off => (format!("was stopped: {CUT_OFF}"), ""),
            _ if reason == NODE_STOPPED => ("was stopped with its node".to_owned(), ""),
            KILLED if reason == STOPPED_FOR_BACKUP => (
                "was stopped for a backup of its volumes, and killed after its grace period".to_owned(),
                "make it exit on SIGTERM, or raise terminationGracePeriodSeconds",
            ),
            _ if reason == STOPPED_FOR_BACKUP => ("was stopped for a backup of its volumes".to_owned(), ""),
            _ if is_killed_with => (format!("was {message}"), ""),
            _ if probed.is_some() => {
                let why = because("was stopped because a probe failed", failed.map_or("", |of| str_at(of, "/message")));
                (why.trim_end_matches('.').to_owned(), "make the container pass the probe, or correct the probe")
            }
            _ if hooked.is_some() => ("was stopped because its postStart hook failed".to_owned(), "correct the hook"),
            0 => ("exited with code 0, but is expected to keep running".to_owned(), completion::loop_help(self.pod)),
            126 => ("exited with code 126: its command is not executable".to_owned(), "correct its command"),
            127 => ("exited with code 127: its command was not found".to_owned(), "correct its command"),
            KILLED => ("was killed (exit code 137)".to_owned(), ""),
            code => match signal {
                Some((_, meaning)) => (format!("exited with code {code} ({meaning})"), ""),
                None => (format!("exited with code {code}"), ""),
            },
        };
        let words = self.last_words().or_else(|| (!is_cut_off && !is_killed_with).then(|| message.to_owned()));
        let words = words.filter(|words| !words.trim().is_empty());
        let finding = Finding::new(format!("Container {name} {how}.")).saying(words);
        let finding =
            finding.by([self.end(ended)]).by(self.describe_event(failed)).by(self.describe_event(probed.or(hooked)));
        if help.is_empty() { finding } else { finding.helped_by(help) }
    }

    /// Formats a termination as evidence: `container c ended 2m ago after 5s: exit code 137, signal 9, OOMKilled`.
    fn end(&self, ended: &Value) -> String {
        let (began, over) = (parse_time(&ended["startedAt"]), parse_time(&ended["finishedAt"]));
        let when = over.map_or_else(String::new, |over| format!(" {} ago", age(Some(over), self.facts.now)));
        let after = began.zip(over).map_or_else(String::new, |(began, over)| {
            format!(" after {}", human_duration(over.as_second() - began.as_second()))
        });
        let signal = int_at(ended, "/signal");
        let signal = if signal == 0 { String::new() } else { format!(", signal {signal}") };
        let reason = str_at(ended, "/reason");
        let reason = if reason.is_empty() { String::new() } else { format!(", {reason}") };
        format!("container {} ended{when}{after}: exit code {}{signal}{reason}", self.name, int_at(ended, "/exitCode"))
    }

    fn last_words(&self) -> Option<String> {
        let words = self.facts.logs.get(&(text::name(self.pod).to_owned(), self.name.to_owned())).cloned();
        words.filter(|words| !words.trim().is_empty())
    }

    fn describe_event(&self, event: Option<&Value>) -> Option<String> {
        event.map(|event| events::describe(event, self.facts.now))
    }

    /// The container's newest event that has one of `reasons` and whose message satisfies the predicate.
    fn event(&self, reasons: &[&str], accepts: impl Fn(&str) -> bool) -> Option<&Value> {
        let own = format!("{{{}}}", self.name);
        let about = self.facts.events_of(self.pod).filter(|event| {
            let part = str_at(event, "/involvedObject/fieldPath");
            (part.is_empty() || part.ends_with(&own)) && reasons.contains(&str_at(event, "/reason"))
        });
        about.filter(|event| accepts(str_at(event, "/message"))).last()
    }
}

/// Whether the `Killing` event caused this termination. A program can exit with any code when it is stopped, but most
/// use 0, 137 or 143.
fn is_about(killing: &Value, ended: &Value) -> bool {
    let is_usual = matches!(int_at(ended, "/exitCode"), 0 | KILLED | TERMINATED);
    let second = |time: &Value| parse_time(time).map(|time| time.as_second());
    let times = (second(&ended["startedAt"]), second(&events::last_seen(killing)), second(&ended["finishedAt"]));
    let (Some(began), Some(event_at), Some(over)) = times else { return is_usual };
    // If a container crashes soon after a restart, do not blame the event that stopped its previous run.
    if is_usual { (began..=over + EVENT_LATE_S).contains(&event_at) } else { began < event_at && event_at <= over + 1 }
}
