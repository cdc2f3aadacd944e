//! Plays a recovery through on the scheduler's snapshot, from one timer to the next, and then undoes it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_api::webhook::Operation;
use phalanx_failover::verdict::Action;
use phalanx_pods::class::{classify, is_replica};
use phalanx_pods::devices::device_claims;
use phalanx_pods::failover::{REPLACES, replaces};
use phalanx_pods::requests::{PodInfo, Term};
use phalanx_pods::volumes::VolumeView;
use phalanx_scheduler::core::{NodeIndex, Snapshot};
use phalanx_scheduler::fit::Unschedulable;
use phalanx_scheduler::profiles::{self, CONFIG_KEY, Profiles};

use crate::cluster::{Replica, ReplicaId, key, label};
use crate::scenario::Scenario;
use crate::timing::probe_delay;
use crate::webhooks::{self, LostHook};
use crate::{Facts, images, replication, volumes};

/// What becomes of each replica that is lost or preempted.
#[derive(Default)]
pub struct Recovery {
    pub fates: BTreeMap<ReplicaId, Fate>,
    /// Whether a replacement was rejected only because of others, so that their order matters.
    pub is_contested: bool,
}

#[derive(Clone, Default)]
pub struct Fate {
    /// When its replacement is Ready and gets the traffic.
    pub ready_at: Option<Duration>,
    /// What last delayed or prevented that, apart from its class.
    pub obstacle: Option<Obstacle>,
    /// When it was preempted, and for which replica.
    pub preempted: Option<(Duration, ReplicaId)>,
}

#[derive(Clone)]
pub enum Obstacle {
    /// Its template names the node.
    Pinned,
    Rejected(Unschedulable),
    /// The name of a webhook, and one of its pods.
    Webhook(String, Option<ReplicaId>),
    /// The next node lacks this image, and may not pull it.
    MissingImage(String),
    /// No other node has this image, but a registry might.
    RareImage(String),
    Attachment,
    /// The reason why the placement cannot be predicted.
    Unpredictable(String),
}

/// The scheduler's view of the cluster.
pub struct Planner {
    snapshot: Snapshot,
    volumes: VolumeView,
    /// What the scheduler reads from the replacement of each replica.
    replacements: BTreeMap<ReplicaId, Result<PodInfo, Obstacle>>,
}

impl Planner {
    pub fn new(facts: &Facts) -> Self {
        let mut snapshot = Snapshot::new();
        let configured = facts.profiles["data"][CONFIG_KEY].as_str().and_then(|text| profiles::read(text).ok());
        snapshot.set_profiles(Profiles::of(configured.unwrap_or_default()));

        for namespace in &facts.namespaces {
            snapshot.set_namespace(key(&namespace.metadata).1, namespace.metadata.labels.as_ref());
        }
        for node in &facts.nodes {
            snapshot.upsert_node(node);
        }
        for pod in &facts.pods {
            snapshot.upsert_pod(pod);
        }

        let mut volumes = VolumeView::default();
        for claim in &facts.claims {
            volumes.upsert_claim(claim);
        }
        for volume in &facts.volumes {
            volumes.upsert_volume(volume);
        }

        let mut planner = Self { snapshot, volumes, replacements: BTreeMap::new() };
        planner.reset_budgets(facts);
        planner
    }

    /// Replacements that are due at the same time reach the scheduler in this order.
    pub fn recover(&mut self, scenario: &Scenario<'_>, order: &[ReplicaId]) -> Recovery {
        let mut run = Run {
            hooks: webhooks::lost(scenario),
            waiting: order.iter().map(|id| Vacancy::of_lost(scenario, *id)).collect(),
            fates: order.iter().map(|id| (*id, Fate::default())).collect(),
            times: BTreeSet::from([Duration::ZERO, scenario.timing.not_ready_after]),
            assumed: Vec::new(),
            deleted: Vec::new(),
            planner: self,
            scenario,
        };

        run.play();
        run.undo()
    }

    /// What would stop a replica's replacement even if it were the only one, with the scheduler's advice.
    pub fn obstacle(&mut self, scenario: &Scenario<'_>, id: ReplicaId) -> Option<Obstacle> {
        let pod = scenario.cluster.replicas[id].pod;
        let replacement = match self.replacement(scenario, id) {
            Ok(replacement) => replacement,
            Err(obstacle) => return Some(obstacle),
        };

        // Otherwise the advice would be to repair the node.
        self.snapshot.remove_node(scenario.name);
        self.snapshot.remove_pod(uid(pod));
        let placed = self.snapshot.place(&replacement);
        self.restore_node(scenario);
        self.snapshot.upsert_pod(pod);

        match placed {
            Ok(node) => images::obstacle(scenario, pod, self.snapshot.node_name(node)),
            Err(why) => Some(Obstacle::Rejected(why)),
        }
    }

    fn replacement(&mut self, scenario: &Scenario<'_>, id: ReplicaId) -> Result<PodInfo, Obstacle> {
        if scenario.cluster.nodes.is_empty() {
            return Err(Obstacle::Unpredictable("it has no replica on another node".to_owned()));
        }

        let replica = &scenario.cluster.replicas[id];
        if let Some(Ok(takeover)) = replication::takeover(scenario, replica.pod) {
            // It is not cached, because the volumes are there only in this scenario.
            return read_replacement(replica, &self.snapshot, &self.volumes, Some(takeover.to));
        }

        let read = || read_replacement(replica, &self.snapshot, &self.volumes, None);
        self.replacements.entry(id).or_insert_with(read).clone()
    }

    fn restore_node(&mut self, scenario: &Scenario<'_>) {
        match scenario.cluster.nodes.get(scenario.name) {
            Some(node) => self.snapshot.upsert_node(node),
            None => self.snapshot.remove_node(scenario.name),
        };
    }

    fn reset_budgets(&mut self, facts: &Facts) {
        for budget in &facts.budgets {
            self.snapshot.remove_budget(budget);
            self.snapshot.upsert_budget(budget);
        }
    }
}

/// A replica whose replacement has no node yet.
struct Vacancy {
    id: ReplicaId,
    /// When its controller creates an extra replica, which preempts nothing.
    extra_at: Option<Duration>,
    /// When its controller creates an ordinary pod.
    successor_at: Option<Duration>,
}

impl Vacancy {
    fn of_lost(scenario: &Scenario<'_>, id: ReplicaId) -> Self {
        let Replica { pod, template, .. } = scenario.cluster.replicas[id];
        // An evicted pod keeps its name until its node returns, and a StatefulSet waits for that name.
        let is_succeeded = |action: Action| template.is_some() && (is_replica(pod) || action == Action::Remove);

        // An extra replica could not start before a takeover either.
        let extra_at = scenario.timing.extra(pod, classify(pod, scenario.cluster).class());

        Self {
            id,
            extra_at: extra_at.filter(|_| replication::takeover(scenario, pod).is_none()),
            successor_at: scenario.deletion(pod).filter(|(_, action)| is_succeeded(*action)).map(|(at, _)| at),
        }
    }
}

struct Run<'a> {
    planner: &'a mut Planner,
    scenario: &'a Scenario<'a>,
    hooks: Vec<LostHook<'a>>,
    waiting: Vec<Vacancy>,
    fates: BTreeMap<ReplicaId, Fate>,
    /// The moments at which something changes.
    times: BTreeSet<Duration>,
    /// The replacements in the snapshot, by UID.
    assumed: Vec<(Arc<str>, ReplicaId)>,
    deleted: Vec<&'a Pod>,
}

impl<'a> Run<'a> {
    fn play(&mut self) {
        let scenario = self.scenario;
        let pods = scenario.lost.iter().map(|id| scenario.cluster.replicas[*id].pod);
        let mut deletions: Vec<_> = pods.filter_map(|pod| Some((pod, scenario.deletion(pod)?))).collect();

        self.waiting.retain(|vacancy| vacancy.extra_at.or(vacancy.successor_at).is_some());
        self.times.extend(self.waiting.iter().filter_map(|vacancy| vacancy.extra_at));
        self.times.extend(deletions.iter().map(|(_, (at, _))| *at));

        while !self.waiting.is_empty()
            && let Some(now) = self.times.pop_first()
        {
            let is_suspect = now < scenario.timing.not_ready_after;
            self.planner.snapshot.upsert_node(if is_suspect { &scenario.suspect } else { &scenario.not_ready });

            for (pod, (_, action)) in deletions.extract_if(.., |(_, (at, _))| *at <= now) {
                self.delete(pod, action);
            }
            for vacancy in std::mem::take(&mut self.waiting) {
                self.try_to_fill(vacancy, now);
            }
        }
    }

    fn undo(self) -> Recovery {
        let Self { planner, scenario, fates, assumed, deleted, .. } = self;

        for (uid, _) in assumed {
            planner.snapshot.forget(&uid);
        }
        if deleted.iter().any(|pod| phalanx_pods::node_name(pod) != Some(scenario.name)) {
            planner.reset_budgets(scenario.cluster.facts);
        }
        for pod in deleted {
            planner.snapshot.upsert_pod(pod);
        }

        let mut rejected = fates.iter().filter(|(_, fate)| matches!(fate.obstacle, Some(Obstacle::Rejected(_))));
        let is_contested = rejected.any(|(id, _)| {
            planner.replacement(scenario, *id).is_ok_and(|pod| planner.snapshot.try_place(&pod).is_ok())
        });

        planner.restore_node(scenario);
        Recovery { fates, is_contested }
    }

    fn delete(&mut self, pod: &'a Pod, action: Action) {
        self.deleted.push(pod);

        if action == Action::Remove {
            self.planner.snapshot.remove_pod(uid(pod));
        } else {
            let mut terminating = pod.clone();
            terminating.metadata.deletion_timestamp = Some(Time(self.scenario.cluster.facts.now));
            self.planner.snapshot.upsert_pod(&terminating);
        }
    }

    fn try_to_fill(&mut self, vacancy: Vacancy, now: Duration) {
        let is_due = |at: Option<Duration>| at.is_some_and(|at| at <= now);

        if is_due(vacancy.extra_at) || is_due(vacancy.successor_at) {
            match self.fill(vacancy.id, is_due(vacancy.successor_at), now) {
                Ok(()) => return,
                Err(obstacle) => self.fate(vacancy.id).obstacle = Some(obstacle),
            }
        }
        self.waiting.push(vacancy);
    }

    fn fill(&mut self, id: ReplicaId, may_preempt: bool, now: Duration) -> Result<(), Obstacle> {
        let pod = self.scenario.cluster.replicas[id].pod;
        let mut replacement = self.planner.replacement(self.scenario, id)?;
        replacement.preempts &= may_preempt;

        if self.has_newer_template(id) {
            return Err(Obstacle::Unpredictable(
                "its replacement gets a newer template, which may not work".to_owned(),
            ));
        }

        let created_at = self.admit(id, now)?;
        let node = self.place(id, &replacement, now)?;
        // The pod stays on that node, although it cannot start.
        if let Some(obstacle) = images::obstacle(self.scenario, pod, self.planner.snapshot.node_name(node)) {
            self.fate(id).obstacle = Some(obstacle);
            return Ok(());
        }

        let detached_at = volumes::detached_at(self.scenario, pod);
        if detached_at > created_at {
            self.fate(id).obstacle = Some(Obstacle::Attachment);
        }

        let ready_at = created_at.max(detached_at) + probe_delay(pod);
        // Only an extra replica may not preempt.
        let ready_at = if may_preempt { ready_at } else { self.takeover(id, created_at, ready_at) };
        self.fate(id).ready_at = Some(ready_at);
        // Others may wait for this pod, as their webhook or by an affinity.
        self.times.extend([now, ready_at]);
        Ok(())
    }

    /// When an extra replica gets the traffic.
    fn takeover(&self, id: ReplicaId, created_at: Duration, ready_at: Duration) -> Duration {
        let scenario = self.scenario;
        let pod = scenario.cluster.replicas[id].pod;
        let at = scenario.timing.takeover(pod, scenario.cluster, ready_at);

        if scenario.withholds_extra(id) { at.max(scenario.timing.standby_end(pod, created_at)) } else { at }
    }

    fn has_newer_template(&self, id: ReplicaId) -> bool {
        let Replica { pod, workload, .. } = &self.scenario.cluster.replicas[id];
        let set = self.scenario.cluster.stateful_set(workload);
        let newest = set.and_then(|set| set.status.as_ref()?.update_revision.as_deref());

        newest.is_some() && newest != label(&pod.metadata, "controller-revision-hash")
    }

    /// Returns when the webhooks have let a replacement pass.
    fn admit(&mut self, id: ReplicaId, now: Duration) -> Result<Duration, Obstacle> {
        let cluster = self.scenario.cluster;
        // A webhook's own pods bypass it once its Service has no endpoints.
        let emptied_at = self.scenario.timing.settings.keep_endpoints_for;
        let mut admitted_at = now;

        for LostHook { hook, replicas } in &self.hooks {
            let is_back = replicas.iter().filter_map(|id| self.fates.get(id)?.ready_at).any(|at| at <= now);
            if is_back || !cluster.webhooks.is_called(hook, Operation::Create, cluster.replicas[id].pod) {
                continue;
            }

            let obstacle = Obstacle::Webhook(hook.name.clone(), replicas.first().copied());
            let hangs = now < emptied_at && !replicas.is_empty();
            // Later calls fail quickly, because the server knows that the pod does not answer.
            if hook.is_optional && hangs && now.is_zero() {
                admitted_at += hook.timeout;
                self.fates.entry(id).or_default().obstacle = Some(obstacle);
            } else if !hook.is_optional && (hangs || !replicas.contains(&id)) {
                self.times.extend(hangs.then_some(emptied_at));
                return Err(obstacle);
            }
        }
        Ok(admitted_at)
    }

    fn place(&mut self, id: ReplicaId, pod: &PodInfo, now: Duration) -> Result<NodeIndex, Obstacle> {
        let node = match self.planner.snapshot.try_place(pod) {
            Ok(node) => node,
            Err(why) => {
                let plan = self.planner.snapshot.preempt_in_one_call(pod).ok_or(Obstacle::Rejected(why))?;
                for victim in &plan.victims {
                    self.evict(&victim.uid, id, now);
                }
                plan.node
            }
        };

        self.planner.snapshot.assume(pod, node);
        self.assumed.push((pod.uid.clone(), id));
        Ok(node)
    }

    /// The victim is a running pod, or an earlier replacement.
    fn evict(&mut self, victim: &str, by: ReplicaId, now: Duration) {
        let cluster = self.scenario.cluster;
        self.planner.snapshot.remove_pod(victim);
        self.deleted.extend(cluster.facts.pods.iter().map(Arc::as_ref).find(|pod| uid(pod) == victim));

        let replaced = self.assumed.iter().find(|(uid, _)| **uid == *victim).map(|(_, id)| id);
        let Some(&id) = cluster.by_uid.get(victim).or(replaced) else { return };

        self.fates.insert(id, Fate { preempted: Some((now, by)), ..Fate::default() });
        if cluster.replicas[id].template.is_some() {
            self.waiting.push(Vacancy { id, extra_at: None, successor_at: Some(now) });
            self.times.insert(now);
        }
    }

    fn fate(&mut self, id: ReplicaId) -> &mut Fate {
        self.fates.entry(id).or_default()
    }
}

/// Starts from the running pod instead of its template, to keep what admission has added. A `refuge` has taken over
/// its volumes.
fn read_replacement(
    replica: &Replica<'_>,
    snapshot: &Snapshot,
    volumes: &VolumeView,
    refuge: Option<&str>,
) -> Result<PodInfo, Obstacle> {
    let original = replica.pod;
    let template = replica.template.filter(|template| template.node_name.as_deref().is_none_or(str::is_empty));
    let template = template.ok_or(Obstacle::Pinned)?;

    if !snapshot.is_for(original) {
        return Err(Obstacle::Unpredictable("another scheduler places it".to_owned()));
    }
    if device_claims(original).next().is_some() {
        return Err(Obstacle::Unpredictable("it needs a device on another node".to_owned()));
    }

    let mut pod = Pod { metadata: original.metadata.clone(), spec: original.spec.clone(), status: None };
    pod.metadata.uid = Some(format!("{}-replacement", uid(original)));

    let spec = pod.spec.get_or_insert_default();
    spec.node_name = None;
    spec.volumes.get_or_insert_default().retain(|volume| volume.ephemeral.is_none());
    // A former extra replica avoids the node of an earlier failure.
    if replaces(original).is_some() {
        spec.affinity.clone_from(&template.affinity);
        pod.metadata.annotations.get_or_insert_default().remove(REPLACES);
    }

    let mut needs = volumes.needs(&pod);
    if let Some(node) = refuge {
        needs.affinity.fill(vec![Term::of_node(node)]);
    }
    match needs.waits {
        Some(reason) => Err(Obstacle::Unpredictable(reason)),
        None => Ok(snapshot.read(&pod).with_volumes(needs)),
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
