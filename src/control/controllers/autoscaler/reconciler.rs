//! Carries out what [`core`](super::core) decides for one HorizontalPodAutoscaler.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join, join_all};
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus, MetricSpec,
};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_agent_api::usage::NodeUsage;
use serde_json::json;
use tokio::sync::{Notify, OnceCell};

use super::adapters::{self, Adapters, Answer};
use super::core::{self, Finding, History};
use super::metrics::{Usages, propose};
use super::pairs::counted_once;
use crate::index::Index;
use crate::labels::LabelledPods;
use crate::ownership::key_of;
use crate::pods;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::patch::JSON_PATCH;
use phalanx_api::{Kind, LabelSelector, Object, Patch, parse_patch};
use phalanx_objects::{EventType, InformerEvent};

/// The interval between two passes over an autoscaler. Kubernetes uses 15 s, with metrics that are up to a minute old.
const INTERVAL: Duration = Duration::from_secs(5);
/// The interval for custom and external metrics, whose queries may be slow or billed. The same as in Kubernetes.
const ADAPTER_INTERVAL: Duration = Duration::from_secs(15);
/// The reason for an autoscaler that is inactive because another one selects the same pods.
const AMBIGUOUS: &str = "AmbiguousSelector";

/// Queries a node, by name, for its usage and that of its containers; `None` if it does not answer.
pub type Meter = Arc<dyn Fn(String) -> BoxFuture<'static, Option<NodeUsage>> + Send + Sync>;

/// The controller of HorizontalPodAutoscalers.
pub struct Autoscalers {
    writer: Writer,
    watches: Watches,
    meter: Meter,
    adapters: Adapters,
    autoscalers: Mutex<Index<HorizontalPodAutoscaler>>,
    pods: Mutex<LabelledPods>,
    /// Notified when there is an autoscaler.
    begun: Notify,
    histories: Mutex<HashMap<Key, History>>,
    /// Each autoscaler's pod selector, as of its last pass.
    selectors: Mutex<BTreeMap<Key, LabelSelector>>,
    /// Set once the selectors of all autoscalers that existed at the start have been loaded.
    met: OnceCell<()>,
    synced: Synced,
}

/// The workload that an autoscaler scales.
struct Target {
    kind: Arc<Kind>,
    replicas: i32,
    /// The selector of its pods, as a query string.
    selector: String,
    pods: Vec<Arc<Pod>>,
}

impl Autoscalers {
    pub fn new(writer: Writer, watches: Watches, meter: Meter, adapters: Adapters) -> Autoscalers {
        Autoscalers {
            writer,
            watches,
            meter,
            adapters,
            autoscalers: Mutex::default(),
            pods: Mutex::default(),
            begun: Notify::new(),
            histories: Mutex::default(),
            selectors: Mutex::default(),
            met: OnceCell::new(),
            synced: Synced::of(2),
        }
    }

    /// The feed of pods, which starts with the first autoscaler. It only updates the index, since passes are periodic.
    fn of_pods(self: &Arc<Self>) -> Feed {
        let this = Arc::clone(self);
        let begin = async move {
            this.begun.notified().await;
            let pods = this.watches.pods.subscribe();
            feed(pods, move |event, _| match event {
                InformerEvent::Applied { new, .. } => {
                    this.pods.lock().applied(new);
                }
                InformerEvent::Deleted(old) => this.pods.lock().deleted(old),
                InformerEvent::Resynced => this.synced.mark(1),
            })
        };
        begin.flatten_stream().boxed_local()
    }

    /// Ignores the controller's own status writes, or each pass would trigger the next.
    fn on_autoscaler(&self, event: &InformerEvent<HorizontalPodAutoscaler>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, old } => {
                self.autoscalers.lock().applied(new);
                self.begun.notify_one();
                if old.as_ref().is_none_or(|old| old.spec != new.spec || old.metadata.uid != new.metadata.uid) {
                    keys.push(key_of(&new.metadata).into());
                }
            }
            InformerEvent::Deleted(old) => {
                self.autoscalers.lock().deleted(old);
                keys.push(key_of(&old.metadata).into());
            }
            InformerEvent::Resynced => self.synced.mark(0),
        }
    }

    /// Loads the selectors of all autoscalers before any acts. A new leader starts them all at once, and the first
    /// would not see that it overlaps with others.
    async fn load_selectors(&self) {
        let all: Vec<Arc<HorizontalPodAutoscaler>> = self.autoscalers.lock().all().cloned().collect();
        let scales = join_all(all.iter().map(|autoscaler| self.scale_of(autoscaler))).await;
        let mut selectors = self.selectors.lock();
        for (autoscaler, scale) in all.iter().zip(scales) {
            let (key, Ok((_, _, label))) = (Key::from(key_of(&autoscaler.metadata)), scale) else { continue };
            // The selector of an autoscaler that was deleted meanwhile would block others forever.
            let stays = |now: &Arc<HorizontalPodAutoscaler>| now.metadata.deletion_timestamp.is_none();
            if self.autoscalers.lock().get(&key).is_some_and(stays) {
                selectors.insert(key, label);
            }
        }
    }

    /// The Scale of the autoscaler's target, and its selector.
    async fn scale_of(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Result<(Arc<Kind>, Object, LabelSelector), Finding> {
        let (reference, namespace) = (&autoscaler.spec.scale_target_ref, autoscaler.metadata.namespace.as_deref());
        let registry = self.writer.registry();
        let no_scale = |why: &str| {
            let message = format!("the HPA controller was unable to get the target's current scale: {why}");
            Finding::new("AbleToScale", false, "FailedGetScale", message)
        };
        let missing = || format!("no matches for kind {:?} in {}", reference.kind, version_of(reference));
        let kind = self.kind_of(reference).ok_or_else(|| no_scale(&missing()))?;
        let scale = registry.scale(&kind, namespace, &reference.name).await.map_err(|why| no_scale(&why.message))?;
        let no_pods = |message: String| Finding::new("ScalingActive", false, "InvalidSelector", message);
        let selector = scale["status"]["selector"].as_str().unwrap_or_default();
        if selector.is_empty() {
            return Err(no_pods("the HPA target's scale is missing a selector".to_owned()));
        }
        let label = LabelSelector::parse(selector).map_err(|why| no_pods(why.message))?;
        Ok((kind, scale, label))
    }

    /// The autoscaler's target, or why it is unavailable.
    async fn target(&self, key: &Key, autoscaler: &HorizontalPodAutoscaler) -> Result<Target, Finding> {
        let (kind, scale, label) = self.scale_of(autoscaler).await?;
        let selector = scale["status"]["selector"].as_str().unwrap_or_default();
        let unlabelled = BTreeMap::new();
        let mut pods = self.pods.lock().candidates(&autoscaler.metadata, Some(&label.required()));
        pods.retain(|pod| label.matches_map(pod.metadata.labels.as_ref().unwrap_or(&unlabelled)));
        let overlapping = self.overlapping(key, label, &pods);
        if overlapping.len() > 1 {
            let message = format!(
                "the HPA was unable to compute the replica count: pods by selector {selector} are controlled by multiple HPAs: [{}]",
                overlapping.join(" ")
            );
            return Err(Finding::new("ScalingActive", false, AMBIGUOUS, message));
        }
        let replicas = scale["spec"]["replicas"].as_i64().and_then(|replicas| i32::try_from(replicas).ok());
        Ok(Target { kind, replicas: replicas.unwrap_or(0), selector: selector.to_owned(), pods })
    }

    /// The autoscalers that select some of these pods, all of which match `label`. Overlapping autoscalers would undo
    /// each other's changes.
    fn overlapping(&self, key: &Key, label: LabelSelector, pods: &[Arc<Pod>]) -> Vec<Key> {
        let (namespace, _) = key.split_once('/').unwrap_or_default();
        let is_near = |other: &Key| other.split_once('/').is_some_and(|(near, _)| near == namespace);
        let unlabelled = BTreeMap::new();
        let counts = |own: &LabelSelector| {
            pods.iter().any(|pod| own.matches_map(pod.metadata.labels.as_ref().unwrap_or(&unlabelled)))
        };
        let mut selectors = self.selectors.lock();
        selectors.insert(Arc::clone(key), label);
        let overlapping = selectors.iter().filter(|(other, own)| is_near(other) && counts(own));
        overlapping.map(|(other, _)| Arc::clone(other)).collect()
    }

    fn kind_of(&self, reference: &CrossVersionObjectReference) -> Option<Arc<Kind>> {
        self.writer.registry().kind_of(&json!({"apiVersion": version_of(reference), "kind": reference.kind}))
    }

    /// Queries a custom or external metric; `None` for a resource metric.
    async fn ask(&self, namespace: &str, metric: &MetricSpec, selector: &str) -> Option<Answer> {
        let resource_of = |object: &CrossVersionObjectReference| {
            let kind = self.kind_of(object)?;
            let dot = if kind.group.is_empty() { "" } else { "." };
            Some(format!("{}{dot}{}", kind.plural, kind.group))
        };
        match adapters::question(metric, (namespace, selector), resource_of)? {
            Ok(question) => Some((self.adapters)(question).await),
            Err(why) => Some(Err(why)),
        }
    }

    async fn measure(&self, pods: &[Arc<Pod>]) -> Usages {
        let nodes: BTreeSet<&str> = pods.iter().filter_map(|pod| pods::node_name(pod)).collect();
        let asked = nodes.into_iter().map(|node| (self.meter)(node.to_owned()));
        Usages::of(join_all(asked).await.into_iter().flatten())
    }

    async fn scale(&self, autoscaler: &HorizontalPodAutoscaler, target: &Target, wanted: i32, reason: &str) -> Finding {
        let (namespace, name) = (autoscaler.metadata.namespace.as_deref(), &autoscaler.spec.scale_target_ref.name);
        let patch = rescale(target.replicas, wanted);
        let options = self.writer.options();
        let written =
            self.writer.registry().patch(&target.kind, namespace, name, Some("scale"), &patch, &options).await;
        if let Err(why) = written {
            let message = format!("New size: {wanted}; reason: {reason}; error: {}", why.message);
            self.writer.note(autoscaler, EventType::Warning, "FailedRescale", &message);
            let message = format!("the HPA controller was unable to update the target scale: {}", why.message);
            return Finding::new("AbleToScale", false, "FailedUpdateScale", message);
        }
        let message = format!("New size: {wanted}; reason: {reason}");
        self.writer.note(autoscaler, EventType::Normal, "SuccessfulRescale", &message);
        let message = format!("the HPA controller was able to update the target scale to {wanted}");
        Finding::new("AbleToScale", true, "SucceededRescale", message)
    }

    /// Records an event when an autoscaler cannot compute a count, once per reason.
    fn warn(&self, autoscaler: &HorizontalPodAutoscaler, findings: &[Finding]) {
        let before = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let known: Vec<&str> = before.filter_map(|condition| condition.reason.as_deref()).collect();
        let needs_event = |reason: &str| reason.starts_with("FailedGet") || reason == AMBIGUOUS;
        let unknown = findings.iter().filter(|finding| !finding.holds && needs_event(finding.reason));
        for finding in unknown.filter(|finding| !known.contains(&finding.reason)) {
            self.writer.note(autoscaler, EventType::Warning, finding.reason, &finding.message);
        }
    }

    /// Runs one pass, and returns the resulting status.
    async fn evaluate(&self, key: &Key, autoscaler: &HorizontalPodAutoscaler) -> HorizontalPodAutoscalerStatus {
        let spec = &autoscaler.spec;
        let target = match self.target(key, autoscaler).await {
            Ok(target) => target,
            Err(finding) => {
                if finding.reason != AMBIGUOUS {
                    self.selectors.lock().remove(key);
                }
                let mut findings = vec![finding];
                core::drop_early_failures(autoscaler, &mut findings, Timestamp::now());
                self.warn(autoscaler, &findings);

                let mut status = autoscaler.status.clone().unwrap_or_default();
                if !findings.is_empty() {
                    let known = status.conditions.take().unwrap_or_default();
                    status.conditions = Some(core::conditions(known, &findings, Timestamp::now()));
                }
                return status;
            }
        };
        let metrics: Vec<&MetricSpec> = spec.metrics.iter().flatten().collect();
        let measured = if metrics.iter().any(|metric| is_measured(metric)) { target.pods.as_slice() } else { &[] };
        let namespace = autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let answers = metrics.iter().map(|metric| self.ask(namespace, metric, &target.selector));
        let (usages, answers) = join(self.measure(measured), join_all(answers)).await;
        let now = Timestamp::now();
        let tolerance = core::tolerance(spec);
        let proposals = metrics.into_iter().zip(answers).map(|(metric, answer)| {
            counted_once(&target.pods, target.replicas, |pods| match answer {
                Some(answer) => adapters::propose(metric, answer, pods, (target.replicas, tolerance)),
                None => propose(metric, pods, &usages, (target.replicas, tolerance, now)),
            })
        });
        let proposals: Vec<_> = proposals.collect();
        let mut decision = {
            let mut histories = self.histories.lock();
            core::decide(spec, target.replicas, &proposals, histories.entry(Arc::clone(key)).or_default(), now)
        };
        let mut has_scaled = false;
        if decision.replicas != target.replicas {
            let finding = self.scale(autoscaler, &target, decision.replicas, &decision.reason).await;
            has_scaled = finding.holds;
            decision.findings.retain(|other| other.type_ != finding.type_);
            decision.findings.push(finding);
        }
        if has_scaled && let Some(history) = self.histories.lock().get_mut(key) {
            history.note(now, decision.replicas - target.replicas);
        }

        core::drop_early_failures(autoscaler, &mut decision.findings, now);
        self.warn(autoscaler, &decision.findings);
        core::status(autoscaler, (target.replicas, &decision, has_scaled), &proposals, now)
    }
}

/// Whether nodes measure this metric.
fn is_measured(metric: &MetricSpec) -> bool {
    metric.resource.is_some() || metric.container_resource.is_some()
}

fn version_of(reference: &CrossVersionObjectReference) -> &str {
    reference.api_version.as_deref().filter(|version| !version.is_empty()).unwrap_or("v1")
}

/// A patch that changes a Scale only if it still has `from` replicas. Collecting metrics takes time, and a user who
/// scaled the target meanwhile takes precedence.
fn rescale(from: i32, to: i32) -> Patch {
    let spec = if from == 0 { json!({}) } else { json!({"replicas": from}) };
    let operations = json!([
        {"op": "test", "path": "/spec", "value": spec},
        {"op": "replace", "path": "/spec", "value": {"replicas": to}},
    ]);
    parse_patch(JSON_PATCH, operations.to_string().as_bytes()).expect("invariant: these are operations")
}

impl Reconciler for Autoscalers {
    const NAME: &'static str = "horizontalpodautoscalers";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let autoscalers = Arc::clone(self);
        vec![
            feed(self.watches.autoscalers.subscribe(), move |event, keys| autoscalers.on_autoscaler(event, keys)),
            self.of_pods(),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.autoscalers.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let autoscaler = self.autoscalers.lock().get(&key).cloned();
        let Some(autoscaler) = autoscaler else {
            self.histories.lock().remove(&key);
            self.selectors.lock().remove(&key);
            return Ok(Next::Gone);
        };
        if autoscaler.metadata.deletion_timestamp.is_some() {
            self.selectors.lock().remove(&key);
            return Ok(Next::Settled);
        }
        self.met.get_or_init(|| self.load_selectors()).await;
        let status = self.evaluate(&key, &autoscaler).await;
        if autoscaler.status.as_ref() != Some(&status) {
            let update = HorizontalPodAutoscaler { status: Some(status), ..(*autoscaler).clone() };
            let written = self.writer.update_status(&update).await?;
            self.autoscalers.lock().wrote(Arc::new(written), Instant::now());
        }
        let is_near = autoscaler.spec.metrics.iter().flatten().all(is_measured);
        Ok(Next::After(if is_near { INTERVAL } else { ADAPTER_INTERVAL }))
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::{Kinds, apply_patch};
    use serde_json::Value;

    use super::*;

    #[test]
    fn scaling_applies_only_if_the_observed_replica_count_is_unchanged() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("apps", "v1", "Deployment").unwrap();
        let after = |spec: Value, from, to| apply_patch(kind, &json!({"spec": spec}), &rescale(from, to)).ok();
        assert_eq!(after(json!({"replicas": 3}), 3, 5), Some(json!({"spec": {"replicas": 5}})));
        assert_eq!(after(json!({}), 0, 2), Some(json!({"spec": {"replicas": 2}})));
        assert_eq!(after(json!({}), 3, 5), None, "somebody has switched it off");
    }
}
