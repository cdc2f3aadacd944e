//! Custom metrics (`custom.metrics.k8s.io`) and external metrics (`external.metrics.k8s.io`). Extension API servers
//! such as KEDA or the Prometheus adapter serve them.
//!
//! Pure: builds the requests, and computes replica counts from the responses. Follows Kubernetes' metrics client and
//! replica calculator.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::quantity::Quantity;
pub use phalanx_objects::adapters::{Adapters, Answer, Question};
use phalanx_objects::selector_text;
use phalanx_sys::percent;
use serde_json::Value;

use super::metrics::{Known, Proposal, Tolerance, Unknown, counts, quantity, times};
use crate::pods::{is_ready, requests::milli};

fn custom_question(path: String) -> Question {
    Question { group: "custom.metrics.k8s.io", versions: &["v1beta2", "v1beta1"], path }
}

/// The request for a metric; `None` for a metric that nodes measure. `selector` selects the target's pods.
/// `resource_of` returns the `plural.group` of a referenced object's kind.
///
/// # Errors
/// If the referenced object's kind does not exist.
pub fn question(
    metric: &MetricSpec,
    (namespace, selector): (&str, &str),
    resource_of: impl FnOnce(&CrossVersionObjectReference) -> Option<String>,
) -> Option<Result<Question, String>> {
    let pods = metric.pods.as_ref().map(|of| &of.metric);
    let object = metric.object.as_ref().map(|of| &of.metric);
    let external = metric.external.as_ref().map(|of| &of.metric);
    let asked = pods.or(object).or(external)?;
    let (name, labels) = (asked.name.as_str(), selected(asked));
    let labels = labels.as_str();
    if pods.is_some() {
        let query = [("labelSelector", selector), ("metricLabelSelector", labels)];
        return Some(Ok(custom_question(path(&[namespace, "pods", "*", name], &query))));
    }
    let Some(object) = metric.object.as_ref().map(|of| &of.described_object) else {
        let path = path(&[namespace, name], &[("labelSelector", labels)]);
        return Some(Ok(Question { group: "external.metrics.k8s.io", versions: &["v1beta1"], path }));
    };
    let query = [("metricLabelSelector", labels)];
    let is_core = !object.api_version.as_deref().unwrap_or_default().contains('/');
    if object.kind == "Namespace" && is_core {
        // Always the autoscaler's own namespace, whatever the reference names.
        return Some(Ok(custom_question(path(&[namespace, "metrics", name], &query))));
    }
    Some(match resource_of(object) {
        Some(resource) => Ok(custom_question(path(&[namespace, &resource, &object.name, name], &query))),
        None => Err(format!("no matches for kind {:?}", object.kind)),
    })
}

/// A path below the namespace `parts[0]`. `*` stands for all objects.
fn path(parts: &[&str], query: &[(&str, &str)]) -> String {
    let part = |part: &&str| if *part == "*" { "*".to_owned() } else { percent::encode(part) };
    let parts: Vec<String> = parts.iter().map(part).collect();
    let query = query.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<String> = query.map(|(name, value)| format!("{name}={}", percent::encode(value))).collect();
    let mark = if query.is_empty() { "" } else { "?" };
    format!("namespaces/{}{mark}{}", parts.join("/"), query.join("&"))
}

/// The selector of the metric's series; empty for all.
fn selected(metric: &MetricIdentifier) -> String {
    let selector = metric.selector.as_ref().and_then(|selector| serde_json::to_value(selector).ok());
    selector.map(|selector| selector_text(&selector)).unwrap_or_default()
}

/// The replica count that a metric proposes, given the response to its [`question`]. `state` holds the target's current
/// replica count and the tolerance.
///
/// # Errors
/// If the metric is not available.
pub fn propose(
    metric: &MetricSpec,
    answer: Answer,
    pods: &[Arc<Pod>],
    state: (i32, Tolerance),
) -> Result<Proposal, Unknown> {
    if metric.pods.is_some() {
        of_pods(metric, answer, pods, state)
    } else if metric.object.is_some() {
        of_object(metric, answer, pods, state)
    } else {
        of_others(metric, answer, pods, state)
    }
}

fn none_of(metric: &MetricSpec) -> Unknown {
    let message = format!("unknown metric source type {:?}", metric.type_);
    Unknown { reason: "InvalidMetricSourceType", message }
}

fn of_pods(
    metric: &MetricSpec,
    answer: Answer,
    all: &[Arc<Pod>],
    (replicas, tolerance): (i32, Tolerance),
) -> Result<Proposal, Unknown> {
    let of = metric.pods.as_ref().ok_or_else(|| none_of(metric))?;
    let name = &of.metric.name;
    let fail = |why: String| {
        let message = format!("unable to get metric {name}: {why}");
        Unknown { reason: "FailedGetPodsMetric", message }
    };
    let amounts: HashMap<String, i64> = custom(answer).map_err(fail)?.into_iter().collect();
    let mut known = Known::default();
    for pod in all.iter().filter(|pod| counts(pod)) {
        let amount = pod.metadata.name.as_ref().and_then(|name| amounts.get(name)).copied();
        known.add(pod, amount, 0, false);
    }
    let sum = known.used.iter().fold(0i64, |sum, (amount, _)| sum.saturating_add(*amount));
    let average = sum / i64::try_from(known.used.len().max(1)).unwrap_or(i64::MAX);
    let replicas = known.wanted(&of.target, replicas, tolerance).map_err(fail)?;
    let current = MetricValueStatus { average_value: Some(quantity(average)), ..MetricValueStatus::default() };
    let pods = Some(PodsMetricStatus { current, metric: of.metric.clone() });
    let status = MetricStatus { type_: "Pods".to_owned(), pods, ..MetricStatus::default() };
    Ok(Proposal { replicas, metric: format!("pods metric {name}"), status })
}

fn of_object(
    metric: &MetricSpec,
    answer: Answer,
    pods: &[Arc<Pod>],
    state: (i32, Tolerance),
) -> Result<Proposal, Unknown> {
    let of = metric.object.as_ref().ok_or_else(|| none_of(metric))?;
    let (name, described) = (&of.metric.name, &of.described_object);
    let fail = |why: String| {
        let message = format!("unable to get metric {name}: {why} on {} {}", described.kind, described.name);
        Unknown { reason: "FailedGetObjectMetric", message }
    };
    let amounts = custom(answer).map_err(fail)?;
    let [(_, amount)] = amounts.as_slice() else {
        let many = amounts.len();
        return Err(fail(format!(
            "the custom metrics API server returned {many} results when we asked for exactly one"
        )));
    };
    let (replicas, current) = asked_for(&of.target, *amount, pods, state).map_err(fail)?;
    let (described_object, metric) = (described.clone(), of.metric.clone());
    let object = Some(ObjectMetricStatus { current, described_object, metric });
    let status = MetricStatus { type_: "Object".to_owned(), object, ..MetricStatus::default() };
    Ok(Proposal { replicas, metric: format!("{} metric {name}", described.kind), status })
}

fn of_others(
    metric: &MetricSpec,
    answer: Answer,
    pods: &[Arc<Pod>],
    state: (i32, Tolerance),
) -> Result<Proposal, Unknown> {
    let of = metric.external.as_ref().ok_or_else(|| none_of(metric))?;
    let name = &of.metric.name;
    let fail = |why: String| {
        let message = format!("unable to get external metric {name}: {why}");
        Unknown { reason: "FailedGetExternalMetric", message }
    };
    let unserved = format!("the server could not find the requested resource (get {name}.external.metrics.k8s.io)");
    let amounts = read(answer, "external", unserved).map_err(fail)?;
    let amount = amounts.iter().fold(0i64, |sum, (_, amount)| sum.saturating_add(*amount));
    let (replicas, current) = asked_for(&of.target, amount, pods, state).map_err(fail)?;
    let external = Some(ExternalMetricStatus { current, metric: of.metric.clone() });
    let status = MetricStatus { type_: "External".to_owned(), external, ..MetricStatus::default() };
    let labels = selected(&of.metric);
    let series = if labels.is_empty() { labels } else { format!("({labels})") };
    Ok(Proposal { replicas, metric: format!("external metric {name}{series}"), status })
}

fn custom(answer: Answer) -> Result<Vec<(String, i64)>, String> {
    read(answer, "custom", "no custom metrics API (custom.metrics.k8s.io) registered".to_owned())
}

/// The object names and values (in thousandths) of a response. `of` names the API; `unserved` is the error if it is not
/// served.
fn read(answer: Answer, of: &str, unserved: String) -> Result<Vec<(String, i64)>, String> {
    let answer = answer.and_then(|answer| answer.ok_or(unserved));
    let answer = answer.map_err(|why| format!("unable to fetch metrics from {of} metrics API: {why}"))?;
    let amount = |item: &Value| {
        let amount = Quantity::from_value(&item["value"]).ok()?.milli();
        Some((item["describedObject"]["name"].as_str().unwrap_or_default().to_owned(), amount))
    };
    let amounts: Vec<(String, i64)> = answer["items"].as_array().into_iter().flatten().filter_map(amount).collect();
    if amounts.is_empty() { Err(format!("no metrics returned from {of} metrics API")) } else { Ok(amounts) }
}

/// The replica count that one value proposes, and its representation in the status.
fn asked_for(
    target: &MetricTarget,
    amount: i64,
    pods: &[Arc<Pod>],
    (replicas, tolerance): (i32, Tolerance),
) -> Result<(i32, MetricValueStatus), String> {
    let is_whole = target.value.is_some() && (target.type_ == "Value" || target.average_value.is_none());
    let wanted = if is_whole { target.value.as_ref() } else { target.average_value.as_ref() };
    let wanted = wanted.map(milli).filter(|wanted| *wanted > 0);
    let wanted = wanted.ok_or_else(|| "neither a value target nor an average value target was set".to_owned())?;
    let ratio = amount as f64 / wanted as f64;
    if is_whole {
        let current = MetricValueStatus { value: Some(quantity(amount)), ..MetricValueStatus::default() };
        let replicas = match replicas {
            // There are no pods to average over yet.
            0 => times(ratio, 1),
            _ if tolerance.covers(ratio) => replicas,
            _ if pods.is_empty() => {
                return Err("no pods returned by selector while calculating replica count".to_owned());
            }
            _ => times(ratio, pods.iter().filter(|pod| counts(pod) && is_ready(pod)).count()),
        };
        return Ok((replicas, current));
    }
    let sharing = f64::from(replicas.max(1));
    let average = (amount as f64 / sharing).ceil() as i64;
    let current = MetricValueStatus { average_value: Some(quantity(average)), ..MetricValueStatus::default() };
    let is_close = replicas > 0 && tolerance.covers(ratio / sharing);
    Ok((if is_close { replicas } else { times(ratio, 1) }, current))
}

#[cfg(test)]
mod tests;
