//! How many pods one metric of an autoscaler asks for that nodes measure. Those of others are in [`adapters`](super::adapters).
//!
//! Pure. Follows Kubernetes' replica calculator: pods that are not ready, or of which nothing is known, never make it scale further than the others
//! justify.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use phalanx_agent_api::usage::{ContainerUsage, NodeUsage};

use crate::pods::{self, pod_level, requests::milli};

/// A pod that started less long ago counts only while it is ready: its start costs more than its work.
const STARTING: SignedDuration = SignedDuration::from_mins(5);
/// A pod that is not ready, and has not been since so shortly after its start, never was.
const NEVER_READY: SignedDuration = SignedDuration::from_secs(30);

/// How far use may be off its target before anything happens, as a share of the target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerance {
    pub up: f64,
    pub down: f64,
}

impl Tolerance {
    pub(super) fn covers(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// What the pods use, by uid.
#[derive(Clone, Debug, Default)]
pub struct Usages(HashMap<String, Measured>);

#[derive(Clone, Debug)]
struct Measured {
    /// When the measurement began: what a pod used before it was ready is not its work.
    since: Timestamp,
    containers: Vec<ContainerUsage>,
}

impl Usages {
    pub fn of(nodes: impl IntoIterator<Item = NodeUsage>) -> Usages {
        let mut usages: HashMap<String, Measured> = HashMap::new();
        for node in nodes {
            let window = SignedDuration::from_millis(i64::try_from(node.window_ms).unwrap_or(i64::MAX));
            let since = node.at.checked_sub(window).unwrap_or(node.at);
            for container in node.containers {
                let new = || Measured { since, containers: Vec::new() };
                usages.entry(container.pod_uid.clone()).or_insert_with(new).containers.push(container);
            }
        }
        Usages(usages)
    }
}

/// What one metric says.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    pub replicas: i32,
    /// In words.
    pub metric: String,
    pub status: MetricStatus,
}

/// Why a metric says nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    pub reason: &'static str,
    pub message: String,
}

/// What is measured of each pod.
struct Meant<'a> {
    resource: &'a str,
    /// All of them without it.
    container: Option<&'a str>,
    target: &'a MetricTarget,
}

/// One pod: what it uses, and what it asked for, in thousandths.
pub(super) type Share = (i64, i64);

/// `replicas`: as many as the target has now.
///
/// # Errors
/// When nothing is known of any pod, a request is missing that the use would be compared with, or the metric is none of the nodes'.
pub fn propose(
    metric: &MetricSpec,
    all: &[Arc<Pod>],
    usages: &Usages,
    (replicas, tolerance, now): (i32, Tolerance, Timestamp),
) -> Result<Proposal, Unknown> {
    let meant = meant(metric)?;
    let fail = |message: String| {
        let reason =
            if meant.container.is_some() { "FailedGetContainerResourceMetric" } else { "FailedGetResourceMetric" };
        Unknown { reason, message: format!("failed to get {} utilization: {message}", meant.resource) }
    };
    let mut known = Known::default();
    for pod in all.iter().filter(|pod| counts(pod)) {
        let request = if meant.target.average_value.is_some() { 0 } else { requested(pod, &meant).map_err(&fail)? };
        let measured = pod.metadata.uid.as_ref().and_then(|uid| usages.0.get(uid));
        let amount = measured.and_then(|measured| amount(measured, &meant));
        let is_starting = amount.is_some() && meant.resource == "cpu" && !works(pod, measured, now);
        known.add(pod, amount, request, is_starting);
    }
    let status = status(&meant, &known.used);
    let replicas = known.wanted(meant.target, replicas, tolerance).map_err(fail)?;
    let metric = match (meant.container, meant.target.average_value.is_some()) {
        (None, false) => format!("{} resource utilization (percentage of request)", meant.resource),
        (None, true) => format!("{} resource", meant.resource),
        (Some(container), _) => format!("{} container resource of container {container}", meant.resource),
    };
    Ok(Proposal { replicas, metric, status })
}

/// Whether a pod is one of those that do the work, or are to.
pub(super) fn counts(pod: &Pod) -> bool {
    !pods::is_terminating(pod) && !pods::is_finished(pod)
}

/// What is known of the pods of a target.
#[derive(Default)]
pub(super) struct Known {
    pub used: Vec<Share>,
    /// They do not work yet.
    unready: Vec<Share>,
    missing: Vec<Share>,
}

impl Known {
    /// `amount`: what it uses, if anybody knows. `is_starting`: that is no work yet.
    pub fn add(&mut self, pod: &Pod, amount: Option<i64>, request: i64, is_starting: bool) {
        match amount {
            _ if pods::phase(pod) == "Pending" || is_starting => self.unready.push((0, request)),
            None => self.missing.push((0, request)),
            Some(amount) => self.used.push((amount, request)),
        }
    }

    /// How many pods there should be in place of `replicas`.
    ///
    /// # Errors
    /// When nothing is known of any of them.
    pub fn wanted(self, target: &MetricTarget, replicas: i32, tolerance: Tolerance) -> Result<i32, String> {
        let Known { mut used, unready, missing } = self;
        if used.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
        }
        let ratio = ratio(target, &used).ok_or_else(|| "the pods request none of it".to_owned())?;
        if missing.is_empty() && (unready.is_empty() || ratio <= 1.0) {
            return Ok(if tolerance.covers(ratio) { replicas } else { times(ratio, used.len()) });
        }
        // As if the others did the least that speaks against it.
        if ratio < 1.0 {
            used.extend(missing.into_iter().map(|(_, request)| (full(target, request), request)));
        } else {
            used.extend(missing.into_iter().chain(unready));
        }
        let careful = self::ratio(target, &used).unwrap_or(1.0);
        if tolerance.covers(careful) || (ratio < 1.0) != (careful < 1.0) {
            return Ok(replicas);
        }
        let wanted = times(careful, used.len());
        let is_contrary = if careful < 1.0 { wanted > replicas } else { wanted < replicas };
        Ok(if is_contrary { replicas } else { wanted })
    }
}

fn meant(metric: &MetricSpec) -> Result<Meant<'_>, Unknown> {
    if let Some(of) = &metric.resource {
        return Ok(Meant { resource: &of.name, container: None, target: &of.target });
    }
    if let Some(of) = &metric.container_resource {
        return Ok(Meant { resource: &of.name, container: Some(&of.container), target: &of.target });
    }
    let message = format!("metrics of type {} are not measured by nodes", metric.type_);
    Err(Unknown { reason: "InvalidMetricSourceType", message })
}

/// What the containers that are meant ask for; it is an error when one does not say.
fn requested(pod: &Pod, meant: &Meant<'_>) -> Result<i64, String> {
    let spec = pod.spec.as_ref();
    let as_a_whole = |spec| pod_level::requests(spec).get(meant.resource).map(|amount| milli(amount));
    if let Some(request) = spec.filter(|_| meant.container.is_none()).and_then(as_a_whole) {
        return Ok(request);
    }
    let always = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default().iter().filter(always);
    let main = spec.map(|spec| spec.containers.as_slice()).unwrap_or_default();
    let mut sum: i64 = 0;
    for container in main.iter().chain(sidecars).filter(|own| meant.container.is_none_or(|name| own.name == name)) {
        let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let Some(request) = requests.and_then(|requests| requests.get(meant.resource)) else {
            let pod = pod.metadata.name.as_deref().unwrap_or_default();
            return Err(format!("missing request for {} in container {} of Pod {pod}", meant.resource, container.name));
        };
        sum = sum.saturating_add(milli(request));
    }
    Ok(sum)
}

/// What they use; none where one of them is not measured.
fn amount(measured: &Measured, meant: &Meant<'_>) -> Option<i64> {
    let of = measured.containers.iter().filter(|own| meant.container.is_none_or(|name| own.container == name));
    let amounts: Vec<u64> = of
        .filter_map(|container| match meant.resource {
            "cpu" => Some(container.usage.cpu_nanocores.div_ceil(1_000_000)),
            "memory" => Some(container.usage.memory_bytes.saturating_mul(1_000)),
            _ => None,
        })
        .collect();
    (!amounts.is_empty()).then(|| i64::try_from(amounts.iter().sum::<u64>()).unwrap_or(i64::MAX))
}

/// Whether what the pod uses is its work, and not its start.
fn works(pod: &Pod, measured: Option<&Measured>, now: Timestamp) -> bool {
    let start = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let start = start.or(pod.metadata.creation_timestamp.as_ref()).map(|at| at.0);
    let Some((ready, start)) = pods::condition(pod, "Ready").zip(start) else { return false };
    let is_ready = ready.status == "True";
    let changed = ready.last_transition_time.as_ref().map_or(start, |at| at.0);
    if now.duration_since(start) < STARTING {
        return is_ready && measured.is_some_and(|measured| measured.since >= changed);
    }
    is_ready || changed.duration_since(start) > NEVER_READY
}

/// What is used for each that should be; none where nothing should.
fn ratio(target: &MetricTarget, used: &[Share]) -> Option<f64> {
    let sum = |of: fn(&Share) -> i64| used.iter().map(|share| of(share) as f64).sum::<f64>();
    let (amount, request) = (sum(|share| share.0), sum(|share| share.1));
    let wanted = match &target.average_value {
        Some(average) => milli(average) as f64 * used.len() as f64,
        None => request * f64::from(target.average_utilization?) / 100.0,
    };
    (wanted > 0.0).then(|| amount / wanted)
}

/// What a pod of which nothing is known counts for when pods are to go: all that it may use.
fn full(target: &MetricTarget, request: i64) -> i64 {
    match &target.average_value {
        Some(average) => milli(average),
        None => {
            let percent = i64::from(target.average_utilization.unwrap_or(100).max(100));
            request.saturating_mul(percent) / 100
        }
    }
}

/// So many pods for so many, rounded up. A hair above a whole number is that number.
pub(super) fn times(ratio: f64, pods: usize) -> i32 {
    // Casts between numbers end at the greatest one.
    (ratio * pods as f64 - 1e-9).ceil().max(0.0) as i32
}

/// Of so many thousandths.
pub(super) fn quantity(milli: i64) -> Quantity {
    Quantity(if milli % 1_000 == 0 { (milli / 1_000).to_string() } else { format!("{milli}m") })
}

fn status(meant: &Meant<'_>, used: &[Share]) -> MetricStatus {
    let (amount, request) = used.iter().fold((0i64, 0i64), |(amount, request), share| {
        (amount.saturating_add(share.0), request.saturating_add(share.1))
    });
    let average = amount / i64::try_from(used.len().max(1)).unwrap_or(i64::MAX);
    let percent = (request > 0).then(|| i32::try_from(amount.saturating_mul(100) / request).unwrap_or(i32::MAX));
    let current =
        MetricValueStatus { average_utilization: percent, average_value: Some(quantity(average)), value: None };
    let name = meant.resource.to_owned();
    match meant.container {
        None => MetricStatus {
            type_: "Resource".to_owned(),
            resource: Some(ResourceMetricStatus { current, name }),
            ..MetricStatus::default()
        },
        Some(container) => MetricStatus {
            type_: "ContainerResource".to_owned(),
            container_resource: Some(ContainerResourceMetricStatus { container: container.to_owned(), current, name }),
            ..MetricStatus::default()
        },
    }
}

#[cfg(test)]
mod tests;
