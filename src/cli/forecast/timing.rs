//! When the control plane acts on the pods of a node that has fallen silent. Pure.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Node, Pod};
use phalanx_api::failover::{self, NOT_READY_AFTER_DEFAULT, REPLACE_AFTER_DEFAULT, Settings};
use phalanx_api::volume_data::annotation;
use phalanx_failover::outage::{Contact, Outages};
use phalanx_failover::surge::STANDBY;
use phalanx_failover::verdict::{Action, verdict};
use phalanx_pods::class::{Class, Objects, classify, min_ready};
use phalanx_pods::failover::{replace_after, unreachable_toleration};
use phalanx_why::majority;

use crate::Facts;
use crate::cluster::key;

/// The timers of one node. All times count from its suspicion.
pub struct Timing {
    pub settings: Settings,
    pub not_ready_after: Duration,
    pub is_mass_failure: bool,
    /// Whether a majority of all machines remains in touch with the leader.
    pub has_majority: bool,
    replace_after: Duration,
    contact: Contact,
    start: Instant,
}

impl Timing {
    /// Takes a node that is marked as suspect, and that `outages` has observed.
    pub fn new(facts: &Facts, node: &Node, outages: &Outages) -> Self {
        let (_, name) = key(&node.metadata);
        let setting = |key: &str| facts.settings["data"][key].as_str();

        Self {
            settings: settings(facts).for_node(|key| annotation(&node.metadata, key)),
            not_ready_after: setting("notReadyAfter")
                .and_then(failover::not_ready_after)
                .unwrap_or(NOT_READY_AFTER_DEFAULT),
            is_mass_failure: outages.is_in_mass_failure(name),
            has_majority: majority::survives(&facts.status, &facts.nodes, name),
            replace_after: setting("replaceAfter").and_then(failover::replace_after).unwrap_or(REPLACE_AFTER_DEFAULT),
            contact: outages.contact(name),
            start: facts.instant,
        }
    }

    /// When a pod gets an extra replica.
    pub fn extra(&self, pod: &Pod, class: Class) -> Option<Duration> {
        match class {
            Class::Single if !self.has_majority => None,
            Class::Interchangeable => Some(Duration::ZERO),
            Class::Single if !self.is_mass_failure => Some(replace_after(pod, self.replace_after)),
            Class::Single | Class::Stationary => None,
        }
    }

    /// Names the settings of a single replica that delay its failover, if any do.
    pub fn own_waits(&self, pod: &Pod, objects: &dyn Objects) -> Option<&'static str> {
        let tolerates = replace_after(pod, self.replace_after) > self.replace_after;
        let has_min_ready = !min_ready(pod, objects).is_zero();

        match (tolerates, has_min_ready) {
            (true, true) => Some("tolerationSeconds and minReadySeconds"),
            (true, false) => Some("tolerationSeconds"),
            (false, true) => Some("minReadySeconds"),
            (false, false) => None,
        }
    }

    /// Whether nothing but its toleration delays the deletion of a pod.
    pub fn waits_for_toleration(&self, pod: &Pod) -> bool {
        let tolerated = unreachable_toleration(pod).flatten().filter(|wait| !wait.is_zero());
        tolerated.zip(self.deletion(pod)).is_some_and(|(wait, (at, _))| at <= wait)
    }

    /// When a pod's extra replica gets the traffic. That of a single replica must wait until the pod is deleted.
    pub fn takeover(&self, pod: &Pod, objects: &dyn Objects, ready_at: Duration) -> Duration {
        if classify(pod, objects).class() != Class::Single {
            return ready_at;
        }

        let available_at = ready_at + min_ready(pod, objects);
        self.deletion(pod).map_or(available_at, |(evicted_at, _)| evicted_at.clamp(ready_at, available_at))
    }

    /// When Services stop withholding a pod's extra replica: once that is no longer new, or the pod no longer suspect.
    pub fn standby_end(&self, pod: &Pod, created_at: Duration) -> Duration {
        let end = (created_at + STANDBY).min(self.settings.keep_endpoints_for);
        self.deletion(pod).map_or(end, |(deleted_at, _)| end.min(deleted_at))
    }

    /// When and how a pod is deleted.
    pub fn deletion(&self, pod: &Pod) -> Option<(Duration, Action)> {
        let mut now = self.start;
        loop {
            let verdict = verdict(pod, &self.contact, &self.settings, self.not_ready_after, now);
            match verdict.action {
                Action::Keep => now = verdict.until?,
                action => return Some((now - self.start, action)),
            }
        }
    }
}

/// The leader's view of the nodes before any failure.
pub fn outages(facts: &Facts) -> Outages {
    let mut outages = Outages::new(facts.instant);
    outages.set_brake_percent(settings(facts).brake_percent, facts.instant);

    for node in &facts.nodes {
        outages.observe(node, facts.instant);
    }
    outages
}

/// How long the probes of a new pod wait before they can make it Ready.
pub fn probe_delay(pod: &Pod) -> Duration {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let probes = containers.flat_map(|container| container.startup_probe.iter().chain(&container.readiness_probe));

    let number = |field: Option<i32>| u64::from(field.unwrap_or(0).unsigned_abs());
    let delays = probes.map(|probe| {
        let repetitions = number(probe.success_threshold).saturating_sub(1);
        number(probe.initial_delay_seconds) + repetitions * number(probe.period_seconds)
    });

    Duration::from_secs(delays.max().unwrap_or(0))
}

/// How many seconds a pod's probes may take to notice that a dependency is back, after an outage of that length.
pub fn probe_lag(pod: &Pod, outage_seconds: u64, is_new: bool) -> u64 {
    let number = |field: Option<i32>, default: u32| u64::from(field.map_or(default, i32::unsigned_abs));
    let lag = |container: &Container| {
        let probe = container.startup_probe.as_ref().filter(|_| is_new).or(container.readiness_probe.as_ref())?;
        let period = number(probe.period_seconds, 10);
        let has_failed = is_new || outage_seconds > number(probe.failure_threshold, 3).saturating_sub(1) * period;

        has_failed.then(|| number(probe.success_threshold, 1) * period)
    };

    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    containers.filter_map(lag).max().unwrap_or(0)
}

fn settings(facts: &Facts) -> Settings {
    Settings::default().with_config_map(&facts.settings)
}
