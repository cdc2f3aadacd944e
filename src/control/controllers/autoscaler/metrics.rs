//! The replica count that a resource metric (CPU or memory) proposes. Other metrics are in
//! [`adapters`](super::adapters).
//!
//! Pure. Follows Kubernetes' replica calculator: pods that are unready or have no metrics never cause more scaling than
//! the other pods justify.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use phalanx_agent_api::usage::{ContainerUsage, NodeUsage};
use phalanx_api::cause::Cause;

use crate::pods::clock::is_ahead;
use crate::pods::{self, pod_level, requests::milli};

/// Within this time of its start, a pod counts only while it is ready, because startup usage is not representative.
const STARTING: SignedDuration = SignedDuration::from_mins(5);
/// A pod that has been unready since within this time of its start has never been ready.
const NEVER_READY: SignedDuration = SignedDuration::from_secs(30);

/// How far usage may deviate from its target before the autoscaler acts, as a fraction of the target.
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

/// The usage of pods, by UID.
#[derive(Clone, Debug, Default)]
pub struct Usages(HashMap<String, Measured>);

#[derive(Clone, Debug)]
struct Measured {
    /// The start of the measurement window. Usage from before the pod was ready does not count.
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

/// The result of one metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    pub replicas: i32,
    /// A description of the metric.
    pub metric: String,
    pub status: MetricStatus,
}

/// Why a metric is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    pub reason: &'static str,
    pub message: String,
}

/// The resource and the containers that a metric measures.
struct Meant<'a> {
    resource: &'a str,
    /// `None` for all containers.
    container: Option<&'a str>,
    target: &'a MetricTarget,
}

/// One pod's usage and request, in thousandths.
pub(super) type Share = (i64, i64);

/// The replica count that a resource metric proposes for a target that has `replicas` now.
///
/// # Errors
/// If no pod has metrics, a required resource request is missing, or the metric is not a resource metric.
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

/// Whether a pod is one of those that serve the load, or will.
pub(super) fn counts(pod: &Pod) -> bool {
    !pods::is_terminating(pod) && !pods::is_finished(pod)
}

/// The metrics of a target's pods.
#[derive(Default)]
pub(super) struct Known {
    pub used: Vec<Share>,
    /// The pods that do not serve yet.
    unready: Vec<Share>,
    missing: Vec<Share>,
}

impl Known {
    /// Adds a pod. `amount` is its usage, if known; `is_starting` is whether that is startup usage.
    pub fn add(&mut self, pod: &Pod, amount: Option<i64>, request: i64, is_starting: bool) {
        match amount {
            _ if pods::phase(pod) == "Pending" || is_starting => self.unready.push((0, request)),
            None => self.missing.push((0, request)),
            Some(amount) => self.used.push((amount, request)),
        }
    }

    /// The desired replica count, given the current `replicas`.
    ///
    /// # Errors
    /// If no pod has metrics.
    pub fn wanted(self, target: &MetricTarget, replicas: i32, tolerance: Tolerance) -> Result<i32, String> {
        let Known { mut used, unready, missing } = self;
        if used.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
        }
        let ratio = ratio(target, &used)
            .ok_or_else(|| Cause::MissingRequest.mark("the pods have no request for this resource"))?;
        if missing.is_empty() && (unready.is_empty() || ratio <= 1.0) {
            return Ok(if tolerance.covers(ratio) { replicas } else { times(ratio, used.len()) });
        }
        // Assume the most conservative usage for the other pods.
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

/// The requests of the selected containers. Fails if one has none.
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
            let why = format!("missing request for {} in container {} of Pod {pod}", meant.resource, container.name);
            return Err(Cause::MissingRequest.mark(&why));
        };
        sum = sum.saturating_add(milli(request));
    }
    Ok(sum)
}

/// The usage of the selected containers; `None` if one has no metrics.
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

/// Whether a pod's usage reflects its load, and not its startup.
fn works(pod: &Pod, measured: Option<&Measured>, now: Timestamp) -> bool {
    let start = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let start = start.or(pod.metadata.creation_timestamp.as_ref()).map(|at| at.0);
    let Some((ready, start)) = pods::condition(pod, "Ready").zip(start) else { return false };
    let is_ready = ready.status == "True";
    let changed = ready.last_transition_time.as_ref().map_or(start, |at| at.0);
    if now.duration_since(start) < STARTING && !is_ahead(start, now) {
        return is_ready && measured.is_some_and(|measured| measured.since >= changed);
    }
    is_ready || changed.duration_since(start) > NEVER_READY
}

/// The ratio of usage to target; `None` if the target is zero.
fn ratio(target: &MetricTarget, used: &[Share]) -> Option<f64> {
    let sum = |of: fn(&Share) -> i64| used.iter().map(|share| of(share) as f64).sum::<f64>();
    let (amount, request) = (sum(|share| share.0), sum(|share| share.1));
    let wanted = match &target.average_value {
        Some(average) => milli(average) as f64 * used.len() as f64,
        None => request * f64::from(target.average_utilization?) / 100.0,
    };
    (wanted > 0.0).then(|| amount / wanted)
}

/// The usage that is assumed for a pod without metrics when scaling down: all that it may use.
fn full(target: &MetricTarget, request: i64) -> i64 {
    match &target.average_value {
        Some(average) => milli(average),
        None => {
            let percent = i64::from(target.average_utilization.unwrap_or(100).max(100));
            request.saturating_mul(percent) / 100
        }
    }
}

/// `ratio * pods`, rounded up. A rounding error above a whole number is ignored.
pub(super) fn times(ratio: f64, pods: usize) -> i32 {
    // The cast saturates.
    (ratio * pods as f64 - 1e-9).ceil().max(0.0) as i32
}

/// A quantity from thousandths.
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
