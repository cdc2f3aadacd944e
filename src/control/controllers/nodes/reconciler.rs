//! Carries out the verdicts on pods of silent nodes, evicts pods by NoExecute taints, and taints nodes that report
//! pressure.
//!
//! Writes that concern a silent node skip webhooks, which may run on that node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Taint};
use parking_lot::Mutex;
use serde_json::json;

use super::bound::Bound;
use super::core::{self, Seen};
use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::class::{Class, Reason, classify, is_replica};
use crate::pods::failover::{Doubt, is_displaced, tolerates_loss};
use crate::pods::{is_terminating, node_name};
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::{Writer, until};
use phalanx_api::failover::Settings;
use phalanx_api::{Patch, Status};
use phalanx_failover::outage::{Contact, Outages};
use phalanx_failover::verdict::{Action, Marks, verdict};
use phalanx_node_control::liveness::{Part, evict_from, is_store_full, node_not_ready, remember_loss, write};
use phalanx_objects::{DeleteOptions, EventType, InformerEvent, lean_pod, replace_pod_statuses};

/// How often a pod without an extra replica is checked again, because its workload may have opted in.
const OPT_IN_POLL: Duration = Duration::from_secs(5);
/// How often the results of probing single replicas are read.
const SINGLES_POLL: Duration = Duration::from_millis(250);

/// The node lifecycle controller.
pub struct Nodes {
    writer: Writer,
    watches: Watches,
    nodes: Mutex<Index<Node>>,
    pods: Mutex<Bound>,
    /// Since when each node's taints count, which determines when tolerations expire.
    first_seen: Mutex<HashMap<Key, Seen>>,
    outages: Mutex<Outages>,
    synced: Synced,
}

/// One pass over the pods of a node.
struct Pass<'a> {
    node: &'a Node,
    name: &'a str,
    contact: &'a Contact,
    surge_interval: Duration,
    replace_after: Duration,
    now: Instant,
    /// The pods to probe.
    singles: Vec<Arc<Pod>>,
}

impl Nodes {
    pub fn new(writer: Writer, watches: Watches) -> Nodes {
        Nodes {
            writer,
            watches,
            nodes: Mutex::default(),
            pods: Mutex::default(),
            first_seen: Mutex::default(),
            outages: Mutex::new(Outages::new(Instant::now())),
            synced: Synced::of(3),
        }
    }

    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, old } => {
                // In this order, see `reconcile`.
                keys.extend(self.outages.lock().observe(new, Instant::now()).into_iter().map(Key::from));
                self.nodes.lock().applied(new);
                // A node without such taints needs no actor; one that had them is reconciled once more.
                let (key, now): (Key, _) = (key_of(&new.metadata).into(), Timestamp::now());
                let marked = core::marked_short(new, now).is_none();
                let had = self.first_seen.lock().contains_key(&key);
                self.note_taints(&key, new, old.is_some(), now);
                // The node may have returned while there was no leader.
                let is_new = old.is_none();
                let has_marks = || self.pods.lock().on(&key).iter().any(|pod| core::is_marked(pod));
                if drives_away(new) || core::is_silent(new) || !marked || had || (is_new && has_marks()) {
                    keys.push(key);
                }
            }
            InformerEvent::Deleted(old) => {
                self.nodes.lock().deleted(old);
                let key = key_of(&old.metadata);
                self.watches.singles.watch(&key, Vec::new());
                keys.extend(self.outages.lock().forget(&key, Instant::now()).into_iter().map(Key::from));
                keys.push(key.into());
            }
            InformerEvent::Resynced => self.synced.mark(0),
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                let Some(node) = node_name(new) else { return };
                let fresh = self.pods.lock().applied(new, node) || is_terminating(new);
                let on = self.nodes.lock().get(node).cloned();
                if on.is_some_and(|on| (fresh && drives_away(&on)) || core::is_silent(&on) || core::is_marked(new)) {
                    keys.push(node.into());
                }
            }
            InformerEvent::Deleted(old) => self.pods.lock().deleted(old),
            InformerEvent::Resynced => self.synced.mark(1),
        }
    }

    fn on_settings(&self, event: &InformerEvent<ConfigMap>, keys: &mut Vec<Key>) {
        let settings = match event {
            InformerEvent::Applied { new, .. } => Settings::default().with_config_map(&json!({"data": new.data})),
            InformerEvent::Deleted(_) => Settings::default(),
            InformerEvent::Resynced => return self.synced.mark(2),
        };
        let silent = self.outages.lock().set_brake_percent(settings.brake_percent, Instant::now());
        keys.extend(silent.into_iter().map(Key::from));
    }

    /// Applies the verdict on each pod of a node. Returns the earliest time at which a verdict changes.
    async fn apply_verdicts(
        &self,
        node: &Node,
        contact: &Contact,
        pods: &[Arc<Pod>],
    ) -> Result<Option<Instant>, Status> {
        let (name, annotations) = (key_of(&node.metadata), node.metadata.annotations.as_ref());
        let settings = self.writer.registry().failover_settings().await?;
        let settings = settings.for_node(|key| annotations?.get(key).map(String::as_str));
        let not_ready_after = self.writer.registry().not_ready_after().await?;
        let (now, time) = (Instant::now(), Timestamp::now());
        let (mut removed, mut evicted, mut marked, mut deadlines) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut pass = Pass {
            node,
            name: &name,
            contact,
            surge_interval: settings.surge_interval,
            replace_after: self.writer.registry().replace_after().await?,
            now,
            singles: Vec::new(),
        };
        for pod in pods {
            let verdict = verdict(pod, contact, &settings, not_ready_after, now);
            deadlines.extend(verdict.until);
            let turn = (verdict.action == Action::Evict).then(|| self.outages.lock().claim_eviction(&name, now));
            let deferred_until = turn.and_then(Result::err);
            deadlines.extend(deferred_until);

            match verdict.action {
                Action::Remove => removed.push(Arc::clone(pod)),
                Action::Evict if deferred_until.is_none() => evicted.push(pod),
                Action::Evict | Action::Keep => {
                    let mut marks = verdict.marks;
                    deadlines.extend(self.apply_class(pod, &mut marks, &mut pass));
                    marks.answers = self.watches.answers.contains(&name, pod);
                    marked.extend(phalanx_failover::taints::judged(pod, marks, time));
                }
            }
        }
        self.watches.singles.watch(&name, pass.singles);

        let marking = self.mark(&marked);
        let unasked = self.writer.unasked();
        let evicting = join_all(evicted.iter().map(|pod| self.evict(pod, &unasked, time)));
        let (marked, evicted, gone) =
            futures::join!(marking, evicting, evict_from(self.writer.registry(), node, &removed));
        remember_loss(self.writer.registry(), self.writer.recorder(), &removed).await;
        [marked].into_iter().chain(evicted).chain([gone]).collect::<Result<(), _>>()?;
        Ok(deadlines.into_iter().min())
    }

    /// Writes the marks of a node's pods together, so that their workloads and Services react in one pass each.
    async fn mark(&self, pods: &[Pod]) -> Result<(), Status> {
        let outcomes = replace_pod_statuses(self.writer.registry(), pods, self.writer.options().field_manager).await?;

        let mut result = Ok(());
        for outcome in outcomes {
            match outcome {
                Ok(pod) => self.pods.lock().wrote(lean_pod(pod), Instant::now()),
                Err(status) => result = result.and(Err(status)),
            }
        }
        result
    }

    /// Limits a verdict's marks to what the pod's class allows. Returns when that may change.
    fn apply_class(&self, pod: &Arc<Pod>, marks: &mut Marks, pass: &mut Pass<'_>) -> Option<Instant> {
        let was_displaced = is_displaced(pod);
        if !marks.is_displaced && !was_displaced {
            return None;
        }

        let reason = classify(pod, &self.watches);
        if !marks.is_displaced {
            // The mark keeps a replaced pod out of its Services while it terminates.
            marks.is_displaced = is_terminating(pod) && reason.class() == Class::Single;
            return None;
        }

        let (displaces, until) = match reason.class() {
            Class::Single if pass.contact.silent_since.is_none() => (false, None),
            Class::Single if self.outages.lock().is_in_mass_failure(pass.name) => (false, Some(pass.now + OPT_IN_POLL)),
            Class::Single => {
                pass.singles.push(Arc::clone(pod));
                let silence = self.watches.singles.silence(pass.name, pod);
                let displaces = |since: Instant| silence.displaces(was_displaced, pass.now - since, pass.replace_after);
                // A toleration within `replaceAfter` delays nothing, so a new leader must not wait for it again.
                let is_tolerated = |since: Instant| tolerates_loss(pod, (pass.now - since).max(pass.replace_after));
                let displaces = pass.contact.lost_since.is_some_and(|since| !is_tolerated(since) && displaces(since));

                // It gets no replacement while it may be serving, so it keeps its traffic beyond `keepEndpointsFor`.
                if !displaces {
                    marks.doubt = Some(Doubt::NodeSuspect);
                }
                (displaces, Some(pass.now + SINGLES_POLL))
            }
            _ if was_displaced && reason != Reason::OptedOut => (true, None),
            Class::Interchangeable => {
                let turn = self.outages.lock().claim_surge(pass.name, pass.surge_interval, pass.now);
                (turn.is_ok(), turn.err())
            }
            Class::Stationary => (false, Some(pass.now + OPT_IN_POLL)),
        };
        if displaces != was_displaced {
            tracing::debug!(pod = key_of(&pod.metadata), displaces, %reason, "decided on a pod of a silent node");
        }

        marks.is_displaced = displaces;
        let is_pinned_replica = reason == Reason::Pinned && is_replica(pod);
        marks.is_not_ready |= (displaces || is_pinned_replica) && core::is_not_ready_at_once(pass.node);
        until
    }

    /// Makes a node not Ready if it is dead or has been silent for long enough. Otherwise returns when it will have.
    async fn escalate(&self, node: &Node, contact: &Contact) -> Result<Option<Instant>, Status> {
        let Some(since) = contact.silent_since else { return Ok(None) };
        let due = since + self.writer.registry().not_ready_after().await?;
        if Instant::now() < due && !contact.is_dead && !core::is_not_ready(node) {
            return Ok(Some(due));
        }

        let name = key_of(&node.metadata);
        let is_unmarked = core::marked_not_ready(node, Timestamp::now()).is_some();
        if is_unmarked && node_not_ready(self.writer.registry(), &name).await? {
            let message = format!("Node {name} status is now: NodeNotReady");
            self.writer.note(node, EventType::Normal, "NodeNotReady", &message);
        }
        Ok(None)
    }

    /// Records the reason on a pod, and deletes it with its grace period.
    async fn evict(&self, pod: &Pod, writer: &Writer, now: Timestamp) -> Result<(), Status> {
        let message = format!("Marking for deletion Pod {}", key_of(&pod.metadata));
        self.writer.note(pod, EventType::Normal, "TaintManagerEviction", &message);
        let mut change = core::driven_away(now);
        change["metadata"] = json!({"uid": pod.metadata.uid});
        let api = self.writer.registry().unasked().api::<Pod>();
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
        let patched =
            api.patch(namespace, name, Some("status"), &Patch::Strategic(change), &self.writer.options()).await;
        if let Err(status) = patched {
            tracing::debug!(pod = name, %status, "cannot record why a pod is evicted");
        }
        writer.delete(pod, DeleteOptions::default()).await.map(drop)
    }

    /// Remembers since when taints count, and forgets those that are gone.
    fn note_taints(&self, key: &Key, node: &Node, is_known: bool, now: Timestamp) {
        let mut all = self.first_seen.lock();
        let seen = all.entry(Arc::clone(key)).or_default();
        seen.note(node, is_known, now);
        if seen.is_empty() {
            all.remove(key);
        }
    }
}

fn drives_away(node: &Node) -> bool {
    core::driving(node).next().is_some()
}

impl Reconciler for Nodes {
    const NAME: &'static str = "nodes";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (nodes, pods, settings) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.nodes.subscribe(), move |event, keys| nodes.on_node(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.failover_settings.subscribe(), move |event, keys| settings.on_settings(event, keys)),
            self.watches.answers.feed(),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.nodes.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        self.watches.classes_synced().await;
        let now = Timestamp::now();
        let Some(node) = self.nodes.lock().get(&key).cloned() else {
            self.first_seen.lock().remove(&key);
            self.watches.singles.watch(&key, Vec::new());
            return Ok(Next::Gone);
        };
        // The clock may have been set back since the last event.
        self.note_taints(&key, &node, true, now);
        // Never older than the node, on whose revision removals are conditional.
        let contact = Contact {
            is_agentless: core::is_agentless(&node),
            is_store_full: is_store_full(self.writer.registry()),
            ..self.outages.lock().contact(&key)
        };
        if core::marked_short(&node, now).is_some() {
            let api = self.writer.registry().unasked().api();
            write(&api, &key, Part::Spec, |node| core::marked_short(node, now)).await.map_err(ReconcileError::from)?;
        }
        let seen = self.first_seen.lock().get(&key).cloned().unwrap_or_default();
        let on_node = self.pods.lock().on(&key);
        let recheck = self.apply_verdicts(&node, &contact, &on_node).await;
        // After the verdicts, because removals are conditional on the node's revision.
        let not_ready_at = self.escalate(&node, &contact).await;
        let evictions = core::evictions(&node, &on_node, |taint: &Taint| seen.since(taint).unwrap_or(now), now);
        let writer = if core::is_silent(&node) { self.writer.unasked() } else { self.writer.clone() };
        let mut refusal = None;
        for pod in &evictions.now {
            // A webhook that rejects one eviction must not block the others.
            refusal = self.evict(pod, &writer, now).await.err().or(refusal);
        }
        let recheck = refusal.map_or(recheck, Err)?.into_iter().chain(not_ready_at?);
        let recheck = recheck.map(|at| at.saturating_duration_since(Instant::now()));
        let next = evictions.next_at.map(|at| until(at, now)).into_iter().chain(recheck).min();
        Ok(next.map_or(Next::Settled, Next::After))
    }
}
