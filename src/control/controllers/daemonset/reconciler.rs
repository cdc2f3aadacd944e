//! Carries out what [`core`](super::core) decides for one DaemonSet.
//!
//! Reads from the indexes that the feeds maintain, writes through the registry, and adds its writes to the indexes at
//! once. Makes no decisions itself.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;

use super::core::{self, Plan, View};
use super::placement::new_pod;
use super::rollback;
use crate::completions::carry_over;
use crate::index::{Index, concerned};
use crate::members::{AHEAD_CHECK, Members};
use crate::ownership::{claimed, key_of, selects};
use crate::pauses::Pauses;
use crate::pods::tasks::NodeTasks;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::revisions::Revisions;
use crate::revisions::core::{POD_REVISION, name};
use crate::revisions::probation::Probation;
use crate::revisions::rollback::may_return_alone;
use crate::revisions::rollback::waits_since;
use crate::starts::{Starts, wall_time};
use crate::watches::{Synced, Watches, feed};
use crate::writer::{Writer, until};
use phalanx_api::Status;
use phalanx_objects::{EventType, InformerEvent};

const KIND: &str = "DaemonSet";

/// The controller of DaemonSets.
pub struct DaemonSets {
    writer: Writer,
    watches: Watches,
    sets: Mutex<Index<DaemonSet>>,
    nodes: Mutex<Index<Node>>,
    pods: Members,
    revisions: Revisions,
    pauses: Mutex<Pauses>,
    /// When the controller started.
    since: Instant,
    starts: Starts,
    synced: Synced,
}

impl DaemonSets {
    pub fn new(writer: Writer, watches: Watches) -> DaemonSets {
        DaemonSets {
            pods: Members::new(writer.clone(), KIND),
            revisions: Revisions::new(writer.clone()),
            writer,
            watches,
            sets: Mutex::default(),
            nodes: Mutex::default(),
            pauses: Mutex::default(),
            since: Instant::now(),
            starts: Starts::default(),
            synced: Synced::of(4),
        }
    }

    fn on_set(&self, event: &InformerEvent<DaemonSet>, keys: &mut Vec<Key>) {
        if self.sets.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        self.pods.shown(event, |pod| self.concerned(pod, keys));
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(1);
        }
    }

    fn on_revision(&self, event: &InformerEvent<ControllerRevision>, keys: &mut Vec<Key>) {
        self.revisions.shown(event, KIND, keys);
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(2);
        }
    }

    /// Only a node's creation, its deletion, and changes of its labels, spec or tasks matter. Most events change only
    /// its status.
    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
        let is_news = match event {
            InformerEvent::Applied { new, old } => {
                self.nodes.lock().applied(new);
                let is_same = |old: &Arc<Node>| {
                    old.metadata.labels == new.metadata.labels
                        && old.spec == new.spec
                        && NodeTasks::of(old) == NodeTasks::of(new)
                };
                !old.as_ref().is_some_and(is_same)
            }
            InformerEvent::Deleted(old) => {
                self.nodes.lock().deleted(old);
                true
            }
            InformerEvent::Resynced => {
                self.synced.mark(3);
                false
            }
        };
        if is_news {
            keys.extend(self.sets.lock().all().map(|set| Key::from(key_of(&set.metadata))));
        }
    }

    /// Adds the key of the set that controls the pod, or of the sets that may adopt it.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        let labels = pod.metadata.labels.as_ref();
        let wants = |set: &DaemonSet| set.spec.as_ref().is_some_and(|spec| selects(&spec.selector, labels));
        concerned(&self.sets, KIND, &pod.metadata, wants, keys);
    }

    /// Returns the plan, and the revision hash for new pods.
    async fn plan(&self, set: &DaemonSet, spec: &DaemonSetSpec) -> Result<(Plan, String), Status> {
        let candidates = self.pods.candidates(&set.metadata);
        let claimed = claimed(&set.metadata, &spec.selector, &candidates, |_| true);
        self.pods.claim(set, &claimed.adopt, &claimed.release).await?;
        let known = self.revisions.of(set, &spec.selector).await?;
        let mut collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        let newest = self.revisions.current(set, &spec.template, POD_REVISION, &known, &mut collisions).await?;
        let hash = hash_of(&newest).to_owned();
        let in_use = |revision: &ControllerRevision| {
            let own = hash_of(revision);
            own == hash || claimed.own.iter().any(|pod| core::is_of(pod, own))
        };
        self.revisions.prune(&known, spec.revision_history_limit, in_use).await?;
        let nodes: Vec<Arc<Node>> = self.nodes.lock().all().cloned().collect();
        let (way, now) = (rollback::way(set, &newest, &known), Timestamp::now());
        let (pods, way) = (claimed.own.as_slice(), way.as_ref());
        let restarted = self.starts.replacement(&key_of(&set.metadata).into(), waits_since(pods), now);
        let since = restarted.unwrap_or_else(|| wall_time(self.since, now));
        let mut plan = core::plan(&View { set, hash: &hash, pods, nodes: &nodes, way, collisions, since, now });

        if let Some(probation) = Probation::of(&set.metadata).filter(|_| plan.rollback.is_none())
            && let Some(revision) = rolled_out(set, &newest, &known, pods, &plan.status)
        {
            let own = pods.iter().filter(|pod| core::is_of(pod, hash_of(revision)));
            let due = probation.completes_at(revision, &newest, &known, own, now);
            let later = self.revisions.complete_at(revision, due).await?;
            plan.again_at = plan.again_at.into_iter().chain(later).min();
        }

        Ok((plan, hash))
    }

    /// The finished pods that may be replaced now, and when the next may be.
    fn due(&self, key: &Key, set: &DaemonSet, ended: &[(String, Arc<Pod>)]) -> (Vec<Arc<Pod>>, Option<Timestamp>) {
        let (mut due, mut later) = (Vec::new(), None::<Timestamp>);
        for (node, pod) in ended {
            if let Some(at) = self.pauses.lock().replace(key, node, Timestamp::now()) {
                later = Some(later.map_or(at, |soonest| soonest.min(at)));
                continue;
            }
            let (event, reason, how) = match crate::pods::phase(pod) {
                "Failed" => (EventType::Warning, "FailedDaemonPod", "failed"),
                _ => (EventType::Normal, "SucceededDaemonPod", "succeeded"),
            };
            let message =
                format!("Found {how} daemon pod {} on node {node}, will try to kill it", key_of(&pod.metadata));
            self.writer.note(set, event, reason, &message);
            due.push(Arc::clone(pod));
        }
        (due, later)
    }
}

/// The revision that runs on all nodes: the newest, or the one that it is about to replace.
fn rolled_out<'a>(
    set: &DaemonSet,
    newest: &'a ControllerRevision,
    known: &'a [Arc<ControllerRevision>],
    pods: &[Arc<Pod>],
    status: &DaemonSetStatus,
) -> Option<&'a ControllerRevision> {
    if rollback::is_complete(set, newest, status) {
        return Some(newest);
    }

    let previous = known.iter().rfind(|revision| name(revision) != name(newest))?;
    let ready = pods.iter().filter(|pod| core::is_of(pod, hash_of(previous)) && crate::pods::is_ready(pod));

    (ready.count() >= status.desired_number_scheduled as usize).then_some(&**previous)
}

/// The hash label of a revision's pods.
fn hash_of(revision: &ControllerRevision) -> &str {
    let hash = revision.metadata.labels.as_ref().and_then(|labels| labels.get(POD_REVISION));
    hash.map_or_else(|| name(revision), String::as_str)
}

impl Reconciler for DaemonSets {
    const NAME: &'static str = "daemonsets";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (sets, pods) = (Arc::clone(self), Arc::clone(self));
        let (revisions, nodes) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.daemon_sets.subscribe(), move |event, keys| sets.on_set(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.revisions.subscribe(), move |event, keys| revisions.on_revision(event, keys)),
            feed(self.watches.nodes.subscribe(), move |event, keys| nodes.on_node(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.sets.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let Some(set) = self.sets.lock().get(&key).cloned() else {
            self.pauses.lock().forget(&key);
            self.starts.forget(&key);
            return Ok(Next::Gone);
        };
        let Some(spec) = set.spec.as_ref().filter(|_| set.metadata.deletion_timestamp.is_none()) else {
            return Ok(Next::Settled);
        };
        let (plan, hash) = self.plan(&set, spec).await?;
        let (mut delete, later) = self.due(&key, &set, &plan.ended);
        delete.extend(plan.delete);
        let mut create: Vec<Pod> = plan.create.iter().map(|node| new_pod(&set, &hash, node)).collect();

        let known = self.revisions.of(&*set, &spec.selector).await?;
        let owned = self.pods.owned_by(&set.metadata);
        let exists = |node: &str| self.nodes.lock().contains(node);
        carry_over(&self.writer, &self.revisions, &known, &owned, create.iter_mut().collect(), &exists).await?;

        let refused = self.pods.create_all(&*set, &create.iter().collect::<Vec<_>>()).await;
        let kept = self.pods.delete_all(&*set, &delete).await;
        if set.status.as_ref() != Some(&plan.status) {
            let update = DaemonSet { status: Some(plan.status), ..(*set).clone() };
            let written = self.writer.update_status(&update).await?;
            self.sets.lock().wrote(Arc::new(written), Instant::now());
        }
        if let Some(back) = &plan.rollback
            && set.spec.as_ref().is_some_and(|spec| may_return_alone(&set.metadata, &spec.template, &back.template))
        {
            let put = |set: &mut DaemonSet, template| set.spec.get_or_insert_default().template = template;
            self.revisions.go_back(&self.sets, &set, back, put).await?;
        }
        if let Some(failure) = refused.or(kept) {
            return Err(failure.into());
        }
        Ok(match plan.again_at.into_iter().chain(later).min() {
            Some(at) => Next::After(until(at, Timestamp::now())),
            None if self.pods.is_ahead() => Next::After(AHEAD_CHECK),
            None => Next::Settled,
        })
    }
}
