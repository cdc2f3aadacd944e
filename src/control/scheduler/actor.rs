//! The scheduler's actor: feeds the core and the queue from watches, and writes their decisions.
//!
//! ```text
//!   pods, nodes --events--> Snapshot, Queue --place--> bind_many (up to BINDINGS_IN_FLIGHT batches under way)
//!                               ^               |          |
//!                               |               +--nowhere--> preempt --> evict (up to EVICTIONS_IN_FLIGHT)
//!                               +------ refused: forget ---+
//! ```
//!
//! Events are handled in `feeds`. Never decides where a pod goes, and must never block in a handler. A pod that fits
//! nowhere gets a FailedScheduling event and the condition PodScheduled=False, both only when the reason changes.

use std::collections::HashMap;
use std::mem;
use std::pin::Pin;
use std::slice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use phalanx_actors::{Actor, ChildSpec, Ctx, Exit, Step, TimerRef};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::attempts::Attempts;
use super::core::{NodeIndex, Snapshot};
use super::devices::DeviceView;
use super::evictions::evict;
use super::fit::{Causes, Unschedulable};
use super::gangs::{GangId, GangWaits};
use super::preemption::{Fruitless, Preemption, Victim, is_critical};
pub use super::profiles::SCHEDULER_NAME;
use super::profiles::{Profile, Profiles};
use super::queue::Queue;
use super::reports::{Outcome, Report, Reports};
use super::requests::PodInfo;
use super::volumes::{SELECTED_NODE, VolumeView};
use phalanx_api::{Patch, Status};
use phalanx_objects::{Binding, EventType, InformerEvents, ObjectRef, Recorder, Registry, WriteOptions};
use phalanx_pods::unschedulable::AVAILABLE;

/// The maximum number of pods that are placed in one turn and bound in one call.
const BATCH_PODS: usize = 1_024;
/// The maximum number of concurrent binding batches; further pods wait in the queue.
const BINDINGS_IN_FLIGHT: usize = 4;
/// The maximum number of bound pods whose binding the watch has not reported yet. At the limit, binding pauses: the
/// store's history is limited, and a watch that falls too far behind must relist all pods.
const UNSEEN_MAX: usize = 8_192;
/// With this many bindings in flight, their events are about to arrive in quick succession.
const MANY_PODS: usize = 256;
/// The maximum number of concurrent preemptions; further ones are retried shortly.
const EVICTIONS_IN_FLIGHT: usize = 16;

/// The kinds of capacity that can be reserved for a nominated pod.
const PROMISED: Causes = Causes::RESOURCES.with(Causes::PORTS).with(Causes::CLAIMS);

/// Subscribes to one kind: all existing objects, `Resynced`, then changes.
pub type Subscribe<K> = Arc<dyn Fn() -> InformerEvents<K> + Send + Sync>;

/// The scheduler's access to pods and ResourceClaims. Implemented by [`Registry`].
pub trait Objects: Send + Sync {
    /// Reads a pod from this server's replica.
    fn pod(&self, namespace: &str, name: &str) -> Option<Pod>;

    /// Writes the status of a pod.
    fn write_status(&self, pod: Pod) -> Writing<()>;

    /// Writes a claim's finalizer and then its status. Returns the written claim.
    fn write_claim(&self, claim: &ResourceClaim) -> Writing<ResourceClaim>;
}

impl Objects for Registry {
    fn pod(&self, namespace: &str, name: &str) -> Option<Pod> {
        self.api::<Pod>().get_at_once(Some(namespace), name)
    }

    fn write_status(&self, pod: Pod) -> Writing<()> {
        let pods = self.api::<Pod>();
        Box::pin(async move { pods.write_status(&pod, &as_scheduler()).await })
    }

    fn write_claim(&self, claim: &ResourceClaim) -> Writing<ResourceClaim> {
        let (claims, claim) = (self.api::<ResourceClaim>(), claim.clone());
        Box::pin(async move {
            let options = as_scheduler();
            let kept = claims.update(&claim, &options).await?;
            claims.update_status(&ResourceClaim { status: claim.status, ..kept }, &options).await
        })
    }
}

fn as_scheduler() -> WriteOptions {
    WriteOptions { field_manager: Some(SCHEDULER_NAME.to_owned()), ..WriteOptions::default() }
}

/// A write in progress.
pub type Writing<T> = Pin<Box<dyn Future<Output = Result<T, Status>>>>;

#[derive(Clone)]
pub struct SchedulerDeps {
    pub registry: Registry,
    pub objects: Arc<dyn Objects>,
    pub recorder: Recorder,
    /// The runtime on which bindings are written.
    pub runtime: Handle,
    pub pods: Subscribe<Pod>,
    pub nodes: Subscribe<Node>,
    pub claims: Subscribe<PersistentVolumeClaim>,
    pub volumes: Subscribe<PersistentVolume>,
    pub classes: Subscribe<StorageClass>,
    pub csi_drivers: Subscribe<CSIDriver>,
    pub csi_nodes: Subscribe<CSINode>,
    pub csi_capacities: Subscribe<CSIStorageCapacity>,
    pub device_claims: Subscribe<ResourceClaim>,
    pub device_classes: Subscribe<DeviceClass>,
    pub device_slices: Subscribe<ResourceSlice>,
    pub namespaces: Subscribe<Namespace>,
    pub budgets: Subscribe<PodDisruptionBudget>,
    /// The ConfigMap with the profiles.
    pub configs: Subscribe<ConfigMap>,
    /// The profiles of the embedding program.
    pub profiles: Vec<Profile>,
}

/// The scheduler as a child of `control`.
pub fn scheduler_child(deps: SchedulerDeps) -> ChildSpec {
    ChildSpec::actor("scheduler", move || Scheduler::new(deps.clone()))
}

/// The result of one batch of pods.
struct Turn {
    began: Instant,
    /// Pods that are to be bound, each with its node.
    placed: Vec<(PodInfo, String)>,
}

/// The scheduler's actor.
pub struct Scheduler {
    pub(super) deps: SchedulerDeps,
    pub(super) snapshot: Snapshot,
    pub(super) queue: Queue,
    /// The newest version of the queued pods that use claims. Their requirements change with the claims.
    pub(super) claimants: HashMap<Arc<str>, Arc<Pod>>,
    /// The namespace and name of pods with an unknown `schedulerName`, by UID. A profile for them may be added later.
    pub(super) unknown_scheduler: HashMap<Arc<str>, (Arc<str>, Arc<str>)>,
    /// The pods for which an earlier leader preempted others, by UID, with their nominated node. Restored once the
    /// feeds are synced.
    pub(super) nominated: Vec<(Arc<str>, String)>,
    started: Instant,
    pub(super) volumes: VolumeView,
    pub(super) devices: DeviceView,
    /// Volumes have changed since the pending pods were last read.
    pub(super) volumes_changed: bool,
    /// The number of pods or gangs whose claims are being written.
    pub(super) granting: usize,
    /// The number of feeds that have delivered their initial list.
    pub(super) synced: usize,
    in_flight: usize,
    /// The number of pods in those batches.
    pods_in_flight: usize,
    evicting: usize,
    reports: Reports,
    attempts: Attempts,
    timer: Option<TimerRef>,
}

impl Scheduler {
    fn new(deps: SchedulerDeps) -> Scheduler {
        let mut snapshot = Snapshot::new();
        snapshot.set_profiles(Profiles::of(deps.profiles.iter().cloned()));
        Scheduler {
            attempts: Attempts::of(deps.registry.metrics()),
            deps,
            snapshot,
            queue: Queue::new(),
            claimants: HashMap::new(),
            unknown_scheduler: HashMap::new(),
            nominated: Vec::new(),
            started: Instant::now(),
            volumes: VolumeView::default(),
            devices: DeviceView::default(),
            volumes_changed: false,
            granting: 0,
            synced: 0,
            in_flight: 0,
            pods_in_flight: 0,
            evicting: 0,
            reports: Reports::default(),
            timer: None,
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Removes a pod that is no longer pending. Returns the causes that this eases, since capacity may have been
    /// reserved for it.
    pub(super) fn leave(&mut self, uid: &str) -> Causes {
        self.claimants.remove(uid);
        self.unknown_scheduler.remove(uid);
        self.queue.remove(uid);
        self.reports.forget(uid);
        if self.snapshot.renounce(uid) { PROMISED } else { Causes::NONE }
    }

    /// Places and binds as many queued pods as possible.
    pub(super) fn work(&mut self, ctx: &mut Ctx<Self>) {
        if !self.is_synced() {
            return;
        }
        for (uid, node) in mem::take(&mut self.nominated) {
            if let Some(pod) = self.queue.get(&uid) {
                self.snapshot.promise_as_told(pod, &node);
            }
        }
        self.snapshot.next_turn();
        while self.may_bind() {
            let batch = self.queue.pop(BATCH_PODS, self.now_ms());
            if batch.is_empty() {
                break;
            }
            let mut turn = Turn { began: Instant::now(), placed: Vec::with_capacity(batch.len()) };
            let mut batch = batch.into_iter().peekable();
            while let Some(pod) = batch.next() {
                let Some(gang) = GangId::of(&pod.peer) else {
                    self.place(pod, &mut turn, ctx);
                    continue;
                };
                let mut gang_pods = vec![pod];
                while let Some(mate) = batch.next_if(|next| GangId::of(&next.peer).as_ref() == Some(&gang)) {
                    gang_pods.push(mate);
                }
                self.place_gang(gang_pods, &mut turn, ctx);
            }
            if !turn.placed.is_empty() {
                self.bind(turn, ctx);
            }
        }
        self.attempts.pending(&self.queue);
        self.report(ctx);
        self.set_timer(ctx);
    }

    /// Whether another batch may be bound. If not, a response or a watch event is due, which resumes the scheduler.
    fn may_bind(&self) -> bool {
        self.in_flight < BINDINGS_IN_FLIGHT && self.snapshot.unseen() < UNSEEN_MAX
    }

    pub(super) fn binds_many(&self) -> bool {
        self.pods_in_flight >= MANY_PODS
    }

    fn place(&mut self, pod: PodInfo, turn: &mut Turn, ctx: &mut Ctx<Self>) {
        if self.has_to_queue(&pod) {
            return self.queue.again(&pod.uid, self.now_ms());
        }
        let pod = self.read_again(pod);
        if pod.volumes.waits.is_some() {
            return self.wait_for_claims(&pod, turn);
        }
        // Its capacity was reserved while its volumes were provisioned.
        let kept = self.snapshot.forget(&pod.uid);
        match self.snapshot.try_place(&pod) {
            Ok(node) => {
                self.snapshot.assume(&pod, node);
                self.give(pod, node, turn, ctx);
            }
            Err(why) => {
                self.attempts.unschedulable.count(turn.began);
                self.queue.eased(kept, self.now_ms());
                self.unplaced(pod, &why, ctx);
            }
        }
    }

    /// Places all pods of a gang, or none.
    fn place_gang(&mut self, pods: Vec<PodInfo>, turn: &mut Turn, ctx: &mut Ctx<Self>) {
        if pods.iter().any(|pod| self.has_to_queue(pod)) {
            let now_ms = self.now_ms();
            return pods.iter().for_each(|pod| self.queue.again(&pod.uid, now_ms));
        }
        let pods: Vec<PodInfo> = pods.into_iter().map(|pod| self.read_again(pod)).collect();
        let (held, pods): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| pod.volumes.waits.is_some());
        for pod in &held {
            self.wait_for_claims(pod, turn);
        }
        let kept = pods.iter().fold(Causes::NONE, |kept, pod| kept.with(self.snapshot.forget(&pod.uid)));
        let (placed, claims) = self.place_together(&pods);
        let now_ms = self.now_ms();
        if !placed.as_ref().is_ok_and(|places| places.iter().all(Result::is_ok)) {
            self.queue.eased(kept, now_ms);
        }
        match placed {
            Ok(places) => {
                let mut waiting = Vec::new();
                for (pod, place) in pods.into_iter().zip(places) {
                    match place {
                        Ok(_) if !claims.is_empty() => waiting.push(pod.uid),
                        Ok(node) => self.give(pod, node, turn, ctx),
                        Err(why) => {
                            self.attempts.unschedulable.count(turn.began);
                            self.unplaced(pod, &why, ctx);
                        }
                    }
                }
                if !claims.is_empty() {
                    self.write_claims(waiting, claims, ctx);
                }
            }
            Err(waits) => self.gang_waits(pods, &waits, turn, ctx),
        }
    }

    /// Tries preemption for the whole gang. Otherwise the gang waits and releases its reservations.
    fn gang_waits(&mut self, pods: Vec<PodInfo>, waits: &GangWaits, turn: &Turn, ctx: &mut Ctx<Self>) {
        if self.give_back(&pods, ctx) {
            return;
        }
        let now_ms = self.now_ms();
        // Prefer the pods that have already preempted others, since another choice would need more victims.
        let (mut pods, others): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| self.snapshot.nominated(&pod.uid).is_some());
        pods.extend(others);
        let plans = match waits.needs {
            0 => Err(Fruitless::Nowhere),
            // Devices are not freed by preemption.
            _ if waits.causes == Causes::DEVICES => Err(Fruitless::Nowhere),
            _ if pods.iter().any(|pod| self.snapshot.waits_for_victims(&pod.uid)) => Err(Fruitless::Nowhere),
            _ if self.evicting >= EVICTIONS_IN_FLIGHT => Err(Fruitless::Busy),
            needed => self.snapshot.preempt_for_all(&pods[..needed]),
        };
        if waits.needs == 0 {
            let renounced = pods.iter().filter(|pod| self.snapshot.renounce(&pod.uid)).count();
            self.queue.eased(if renounced > 0 { PROMISED } else { Causes::NONE }, now_ms);
        }
        for pod in &pods {
            self.attempts.unschedulable.count(turn.began);
            self.report_status(pod, waits.reasons.clone(), waits.advice.clone());
        }
        let causes = waits.causes.with(if waits.needs > 0 { Causes::BUDGETS } else { Causes::NONE });
        match plans {
            Ok(plans) if plans.iter().any(|plan| !plan.victims.is_empty()) => {
                let others = pods.split_off(plans.len());
                others.iter().for_each(|pod| self.queue.failed(&pod.uid, causes, now_ms));
                self.make_room(pods.into_iter().zip(plans).collect(), causes, ctx);
            }
            // Retrying the first pod brings the others along.
            Err(Fruitless::Unfinished | Fruitless::Busy) => {
                pods.iter().for_each(|pod| self.queue.refused(&pod.uid, now_ms));
            }
            Ok(_) | Err(Fruitless::Nowhere) => {
                pods.iter().for_each(|pod| self.queue.failed(&pod.uid, causes, now_ms));
            }
        }
    }

    /// Binds a placed pod. If its volumes must be provisioned or its devices allocated first, its capacity stays
    /// reserved meanwhile, because those cannot move.
    fn give(&mut self, pod: PodInfo, node: NodeIndex, turn: &mut Turn, ctx: &mut Ctx<Self>) {
        if self.grant(&pod, node, ctx) {
            return;
        }
        let node = self.snapshot.node_name(node).to_string();
        match pod.volumes.unbound.is_empty() {
            true => turn.placed.push((pod, node)),
            false => self.select(pod, node, ctx),
        }
    }

    /// Parks a pod that cannot be scheduled until its claims change.
    fn wait_for_claims(&mut self, pod: &PodInfo, turn: &Turn) {
        self.attempts.unschedulable.count(turn.began);
        self.queue.failed(&pod.uid, Causes::NONE, self.now_ms());
        let why = pod.volumes.waits.as_deref().unwrap_or_default();
        let reasons = format!("0/{}{AVAILABLE}{why}.", self.snapshot.node_count());
        self.report_status(pod, reasons, String::new());
    }

    /// Handles a pod that fits nowhere: tries preemption, or else waits for a change that may help.
    fn unplaced(&mut self, pod: PodInfo, why: &Unschedulable, ctx: &mut Ctx<Self>) {
        if self.give_back(slice::from_ref(&pod), ctx) {
            return;
        }
        let now_ms = self.now_ms();
        if self.evicting >= EVICTIONS_IN_FLIGHT && self.snapshot.may_preempt(&pod) {
            self.queue.refused(&pod.uid, now_ms);
            return self.report_unschedulable(&pod, why);
        }
        let plan = self.snapshot.preempt(&pod);
        self.report_unschedulable(&pod, why);
        match plan {
            Ok(plan) if !plan.victims.is_empty() => self.make_room(vec![(pod, plan)], why.causes, ctx),
            Err(Fruitless::Unfinished) => self.queue.again(&pod.uid, now_ms),
            Err(Fruitless::Busy) => self.queue.refused(&pod.uid, now_ms),
            Ok(_) | Err(Fruitless::Nowhere) => {
                let budgets = if self.snapshot.may_preempt(&pod) { Causes::BUDGETS } else { Causes::NONE };
                self.queue.failed(&pod.uid, why.causes.with(budgets), now_ms);
            }
        }
    }

    /// Evicts the victims of a pod or gang. It is retried when they are gone, or soon if an eviction is rejected.
    fn make_room(&mut self, plans: Vec<(PodInfo, Preemption)>, causes: Causes, ctx: &mut Ctx<Self>) {
        self.evicting += 1;
        let victims: Vec<(Victim, bool)> = plans
            .iter()
            .flat_map(|(pod, plan)| plan.victims.iter().map(move |victim| (victim.clone(), is_critical(pod))))
            .collect();
        self.attempts.preempts(victims.len());
        let registry = self.deps.registry.clone();
        let evicted = async move { evict(&registry, &victims, SCHEDULER_NAME).await };
        ctx.pipe(evicted, move |scheduler, evicted, ctx| {
            scheduler.evicting -= 1;
            let now_ms = scheduler.now_ms();
            match &evicted {
                Ok(()) => plans.iter().for_each(|(pod, plan)| scheduler.record_victim_events(pod, plan)),
                Err((victim, status)) => {
                    tracing::debug!(victim = &*victim.name, %status, "the eviction of a preemption victim was rejected");
                    if status.http_code() == 429 {
                        scheduler.snapshot.spare(&victim.uid);
                    }
                    for (pod, _) in &plans {
                        scheduler.snapshot.renounce(&pod.uid);
                    }
                }
            }
            // The victims may already be gone, and then no event would wake the pod.
            let waits = plans.iter().any(|(pod, _)| scheduler.snapshot.waits_for_victims(&pod.uid));
            for (pod, _) in &plans {
                match waits {
                    true => scheduler.queue.failed(&pod.uid, causes, now_ms),
                    false => scheduler.queue.refused(&pod.uid, now_ms),
                }
            }
            if evicted.is_err() {
                scheduler.queue.eased(PROMISED, now_ms);
            }
            scheduler.work(ctx);
        });
    }

    fn record_victim_events(&self, pod: &PodInfo, plan: &Preemption) {
        let message = format!("Preempted by pod {} on node {}", pod.uid, self.snapshot.node_name(plan.node));
        for victim in &plan.victims {
            let about = refer(&victim.namespace, &victim.name, &victim.uid);
            self.deps.recorder.record(&about, EventType::Normal, "Preempted", &message, SCHEDULER_NAME);
        }
    }

    /// Writes the selected node on the pod's claims. The pod keeps its capacity there, and is placed again once they
    /// are bound. Its earlier failure reason, such as a missing claim, is cleared.
    fn select(&mut self, pod: PodInfo, node: String, ctx: &mut Ctx<Self>) {
        self.report_status(&pod, String::new(), String::new());
        let claims: Vec<String> = pod
            .volumes
            .unbound
            .iter()
            .filter(|(_, known)| known.as_ref() != Some(&node))
            .map(|(name, _)| name.clone())
            .collect();
        if claims.is_empty() {
            return self.queue.failed(&pod.uid, Causes::NONE, self.now_ms());
        }
        // Pods that share claims may be placed at the same time, and must end up on one node.
        let is_elsewhere =
            |claim: &String| self.volumes.chosen_node(&pod.namespace, claim).is_some_and(|chosen| *chosen != *node);
        if claims.iter().any(is_elsewhere) {
            return self.queue.refused(&pod.uid, self.now_ms());
        }
        for claim in &claims {
            self.volumes.choose_node(&pod.namespace, claim, Some(&node));
        }
        self.volumes_changed = true;
        let (registry, namespace) = (self.deps.registry.clone(), Arc::clone(&pod.namespace));
        let write = async move {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
            let options = WriteOptions { field_manager: Some(SCHEDULER_NAME.to_owned()), ..WriteOptions::default() };
            for (at, claim) in claims.iter().enumerate() {
                let api = registry.api::<PersistentVolumeClaim>();
                if let Err(status) = api.write_patch(Some(&namespace), claim, None, &patch, &options).await {
                    return Err((status, claims[at..].to_vec()));
                }
            }
            Ok(())
        };
        ctx.pipe(write, move |scheduler, written, ctx| {
            let now_ms = scheduler.now_ms();
            match written {
                Ok(()) => scheduler.queue.failed(&pod.uid, Causes::NONE, now_ms),
                Err((status, unwritten)) => {
                    for claim in &unwritten {
                        scheduler.volumes.choose_node(&pod.namespace, claim, None);
                    }
                    scheduler.volumes_changed = true;
                    tracing::debug!(pod = &*pod.name, %status, "cannot write the selected node of a claim; retrying");
                    scheduler.queue.refused(&pod.uid, now_ms);
                }
            }
            scheduler.work(ctx);
        });
    }

    fn bind(&mut self, Turn { began, placed }: Turn, ctx: &mut Ctx<Self>) {
        self.in_flight += 1;
        let bindings = placed.iter().map(|(pod, node)| Binding {
            namespace: pod.namespace.to_string(),
            name: pod.name.to_string(),
            uid: pod.uid.to_string(),
            node: node.clone(),
            ..Binding::default()
        });
        let bindings = bindings.collect();
        let steps: Vec<Step> = placed.iter().filter_map(|(pod, node)| Step::of_uuid(&pod.uid, "bind", node)).collect();
        let (registry, count) = (self.deps.registry.clone(), placed.len());
        self.pods_in_flight += count;
        // In a separate task, so that the actor can place the next batch. Dropping the `JoinSet` with the actor aborts
        // it.
        let mut writing = JoinSet::new();
        writing.spawn_on(async move { registry.bind_many(bindings).await }, &self.deps.runtime);
        let written = async move {
            match writing.join_next().await {
                Some(Ok(results)) => results,
                _ => (0..count).map(|_| Err(Status::internal("the bindings were not written"))).collect(),
            }
        };
        ctx.pipe(written, move |scheduler, results, ctx| {
            drop(steps);
            scheduler.in_flight -= 1;
            scheduler.pods_in_flight -= count;
            let mut bound = Vec::with_capacity(placed.len());
            for ((pod, node), result) in placed.into_iter().zip(results) {
                match result {
                    Ok(()) => {
                        scheduler.attempts.scheduled.count(began);
                        let message = format!("Successfully assigned {}/{} to {node}", pod.namespace, pod.name);
                        bound.push((about(&pod), message));
                        scheduler.snapshot.note_bound(&pod.uid);
                        scheduler.leave(&pod.uid);
                    }
                    Err(status) => {
                        scheduler.attempts.error.count(began);
                        scheduler.not_bound(&pod, &node, &status);
                    }
                }
            }
            scheduler.deps.recorder.record_once(bound, EventType::Normal, "Scheduled", SCHEDULER_NAME);
            scheduler.work(ctx);
        });
    }

    fn not_bound(&mut self, pod: &PodInfo, node: &str, status: &Status) {
        let now_ms = self.now_ms();
        self.queue.refused(&pod.uid, now_ms);
        if matches!(status.http_code(), 404 | 409) {
            // The pod is gone, terminating or already bound; the watch will report which.
            tracing::debug!(pod = &*pod.name, node, %status, "a binding was rejected");
            let eased = self.snapshot.forget(&pod.uid);
            self.queue.eased(eased, now_ms);
        } else {
            // The binding may have been written anyway, so keep the capacity reserved until the retry.
            tracing::warn!(pod = &*pod.name, node, %status, "a binding failed; retrying the pod");
        }
    }

    /// Records why a pod is pending; empty `reasons` mean that no node rejects it any more. Written only if it has
    /// changed.
    fn report_status(&mut self, pod: &PodInfo, reasons: String, advice: String) {
        let nominated = self.snapshot.nominated(&pod.uid).cloned();
        self.reports.submit(&pod.uid, Report { reasons, advice, nominated });
    }

    /// Records why no node accepts a pod. The advice is computed only if the report will be written.
    fn report_unschedulable(&mut self, pod: &PodInfo, why: &Unschedulable) {
        let nominated = self.snapshot.nominated(&pod.uid).cloned();
        let mut report = Report { reasons: why.to_string(), advice: String::new(), nominated };
        if self.reports.is_news(&pod.uid, &report) {
            report.advice = self.snapshot.advice(pod);
            self.reports.submit(&pod.uid, report);
        }
    }

    fn report(&mut self, ctx: &mut Ctx<Self>) {
        while let Some((uid, report)) = self.reports.take_next() {
            let Some(pod) = self.waiting(&uid) else { continue };
            let (recorder, about, why) = (self.deps.recorder.clone(), ObjectRef::of_typed(&pod), report.message());
            let warn = move || {
                if !why.is_empty() {
                    recorder.record(&about, EventType::Warning, "FailedScheduling", &why, SCHEDULER_NAME);
                }
            };
            let Some(update) = report.on(pod, Timestamp::now()) else {
                warn();
                continue;
            };
            self.reports.begin(&uid);
            let tried = update.metadata.resource_version.clone();
            let write = self.deps.objects.write_status(update);
            ctx.pipe(write, move |scheduler, written, ctx| {
                // A webhook may return a conflict too, and would do so again.
                let has_changed = || scheduler.waiting(&uid).is_some_and(|pod| pod.metadata.resource_version != tried);
                let outcome = match &written {
                    Ok(()) => Outcome::Written,
                    Err(status) if status.http_code() == 409 && has_changed() => Outcome::Outrun,
                    Err(_) => Outcome::Refused,
                };
                if outcome != Outcome::Outrun {
                    // Only now, so that a user who sees the event finds the same message on the pod.
                    warn();
                }
                scheduler.reports.end(&uid, report, outcome);
                if let Err(status) = written {
                    tracing::debug!(%status, "cannot write the condition of an unschedulable pod");
                }
                scheduler.report(ctx);
            });
        }
    }

    /// Sets the timer for backoffs and flushes; everything else is triggered by events.
    fn set_timer(&mut self, ctx: &mut Ctx<Self>) {
        if let Some(timer) = self.timer.take() {
            timer.cancel();
        }
        if !self.may_bind() {
            return;
        }
        let Some(at_ms) = self.queue.next_ms() else { return };
        let delay = Duration::from_millis(at_ms.saturating_sub(self.now_ms()));
        self.timer =
            Some(ctx.pipe(tokio::time::sleep(delay), |scheduler: &mut Scheduler, (), ctx| scheduler.work(ctx)));
    }
}

impl Actor for Scheduler {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.listen(ctx);
        Ok(())
    }
}

fn about(pod: &PodInfo) -> ObjectRef {
    refer(&pod.namespace, &pod.name, &pod.uid)
}

fn refer(namespace: &str, name: &str, uid: &str) -> ObjectRef {
    ObjectRef {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
        ..ObjectRef::default()
    }
}
