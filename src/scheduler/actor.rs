//! The scheduler's actor: feeds core and queue from watches, and writes what they decide.
//!
//! ```text
//!   pods, nodes --events--> Snapshot, Queue --place--> bind_many (up to BINDINGS_IN_FLIGHT batches under way)
//!                               ^               |          |
//!                               |               +--nowhere--> preempt --> evict (up to EVICTIONS_IN_FLIGHT)
//!                               +------ refused: forget ---+
//! ```
//!
//! What it hears is in `feeds`. Must never decide where a pod goes; must never wait in a handler. A pod that fits nowhere gets a
//! FailedScheduling event and the condition PodScheduled=False, both only when the reason is new.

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
use super::preemption::{Fruitless, Preemption, Victim};
pub use super::profiles::SCHEDULER_NAME;
use super::profiles::{Profile, Profiles};
use super::queue::Queue;
use super::reports::{Outcome, Reports, Word};
use super::requests::PodInfo;
use super::volumes::{SELECTED_NODE, VolumeView};
use phalanx_api::{Patch, Status};
use phalanx_objects::{Binding, EventType, InformerEvents, ObjectRef, Recorder, Registry, WriteOptions};

/// Pods that are placed in one turn and bound in one call.
const BATCH_PODS: usize = 1_024;
/// Batches whose bindings are under way; more wait in the queue.
const BINDINGS_IN_FLIGHT: usize = 4;
/// Pods that are bound and have not come by with their nodes: while there are as many, no others are bound. The store tells only what is not long
/// ago, and who falls too far behind has to read all pods anew.
const UNSEEN_MAX: usize = 8_192;
/// So many pods that are being bound are many: they come by soon, one after another.
const MANY_PODS: usize = 256;
/// Pods for which others are being evicted; more are tried again a little later.
const EVICTIONS_IN_FLIGHT: usize = 16;

/// What may be kept free for a pod.
const PROMISED: Causes = Causes::RESOURCES.with(Causes::PORTS).with(Causes::CLAIMS);

/// Makes the receivers of one kind: everything there is, `Resynced`, then changes.
pub type Subscribe<K> = Arc<dyn Fn() -> InformerEvents<K> + Send + Sync>;

/// The scheduler's access to pods and ResourceClaims. Implemented by [`Registry`].
pub trait Objects: Send + Sync {
    /// A pod as this server has it now.
    fn pod(&self, namespace: &str, name: &str) -> Option<Pod>;

    /// Writes the status of a pod.
    fn write_status(&self, pod: Pod) -> Writing<()>;

    /// Writes a claim, first what keeps it and then its status. Gives what is written.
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

/// An object on its way to the store.
pub type Writing<T> = Pin<Box<dyn Future<Output = Result<T, Status>>>>;

#[derive(Clone)]
pub struct SchedulerDeps {
    pub registry: Registry,
    pub objects: Arc<dyn Objects>,
    pub recorder: Recorder,
    /// Where bindings are written.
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
    /// Those that the program around the cluster brings along.
    pub profiles: Vec<Profile>,
}

/// The scheduler as a child of `control`.
pub fn scheduler_child(deps: SchedulerDeps) -> ChildSpec {
    ChildSpec::actor("scheduler", move || Scheduler::new(deps.clone()))
}

/// What came of one batch of pods.
struct Turn {
    began: Instant,
    /// Pods that are to be bound, each with its node.
    placed: Vec<(PodInfo, String)>,
}

/// The actor.
pub struct Scheduler {
    pub(super) deps: SchedulerDeps,
    pub(super) snapshot: Snapshot,
    pub(super) queue: Queue,
    /// Of the pods in the queue those with claims, in their newest version: what they need changes with these.
    pub(super) claimants: HashMap<Arc<str>, Arc<Pod>>,
    /// Pods that wait for a scheduler that is not known here, by their uids, with their namespaces and names: a profile for them may come.
    pub(super) strangers: HashMap<Arc<str>, (Arc<str>, Arc<str>)>,
    /// Pods for which a leader before this one has had others go, by their uids, each with the node. Taken up as soon as all is heard.
    pub(super) nominated: Vec<(Arc<str>, String)>,
    started: Instant,
    pub(super) volumes: VolumeView,
    pub(super) devices: DeviceView,
    /// Pods that wait have not been looked at since.
    pub(super) volumes_changed: bool,
    /// Pods, or gangs, whose claims are being written.
    pub(super) granting: usize,
    /// Feeds that have told everything there is.
    pub(super) synced: usize,
    in_flight: usize,
    /// In these batches.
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
            strangers: HashMap::new(),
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

    /// The pod waits no more. Returns what that eases for others: room may have been kept free for it.
    pub(super) fn leave(&mut self, uid: &str) -> Causes {
        self.claimants.remove(uid);
        self.strangers.remove(uid);
        self.queue.remove(uid);
        self.reports.forget(uid);
        if self.snapshot.renounce(uid) { PROMISED } else { Causes::NONE }
    }

    /// Places what can be placed and has it bound.
    pub(super) fn work(&mut self, ctx: &mut Ctx<Self>) {
        if !self.has_heard_all() {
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

    /// Whether another batch may be on its way. If not, something is about to come that has the scheduler go on: an answer, or pods with their nodes.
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
        // Its place was kept while its volumes were made.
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

    /// All of them get a node, or none does.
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

    /// Others may have to go for all of the gang. Else it waits, and leaves to others what was kept for it.
    fn gang_waits(&mut self, pods: Vec<PodInfo>, waits: &GangWaits, turn: &Turn, ctx: &mut Ctx<Self>) {
        if self.give_back(&pods, ctx) {
            return;
        }
        let now_ms = self.now_ms();
        // Those first for whom others have gone, in whatever order they came: for another choice of them still more would have to go.
        let (mut pods, others): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| self.snapshot.nominated(&pod.uid).is_some());
        pods.extend(others);
        let plans = match waits.needs {
            0 => Err(Fruitless::Nowhere),
            // Nobody has to go for another's device.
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
            self.say(pod, waits.reasons.clone(), waits.advice.clone());
        }
        let causes = waits.causes.with(if waits.needs > 0 { Causes::BUDGETS } else { Causes::NONE });
        match plans {
            Ok(plans) if plans.iter().any(|plan| !plan.victims.is_empty()) => {
                let others = pods.split_off(plans.len());
                others.iter().for_each(|pod| self.queue.failed(&pod.uid, causes, now_ms));
                self.make_room(pods.into_iter().zip(plans).collect(), causes, ctx);
            }
            // The first that is tried again brings the others along.
            Err(Fruitless::Unfinished | Fruitless::Busy) => {
                pods.iter().for_each(|pod| self.queue.refused(&pod.uid, now_ms));
            }
            Ok(_) | Err(Fruitless::Nowhere) => {
                pods.iter().for_each(|pod| self.queue.failed(&pod.uid, causes, now_ms));
            }
        }
    }

    /// The pod has its place, and is bound there. Where its volumes have to be made first, or its claims get their devices, it keeps the room
    /// meanwhile: they do not move.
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

    /// No node will do before its claims change, and then it comes back.
    fn wait_for_claims(&mut self, pod: &PodInfo, turn: &Turn) {
        self.attempts.unschedulable.count(turn.began);
        self.queue.failed(&pod.uid, Causes::NONE, self.now_ms());
        let why = pod.volumes.waits.as_deref().unwrap_or_default();
        let reasons = format!("0/{} nodes are available: {why}.", self.snapshot.node_count());
        self.say(pod, reasons, String::new());
    }

    /// A pod fits nowhere. Others may have to go for it; else it waits for a change that helps.
    fn unplaced(&mut self, pod: PodInfo, why: &Unschedulable, ctx: &mut Ctx<Self>) {
        if self.give_back(slice::from_ref(&pod), ctx) {
            return;
        }
        let now_ms = self.now_ms();
        if self.evicting >= EVICTIONS_IN_FLIGHT && self.snapshot.may_preempt(&pod) {
            self.queue.refused(&pod.uid, now_ms);
            return self.say_refused(&pod, why);
        }
        let plan = self.snapshot.preempt(&pod);
        self.say_refused(&pod, why);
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

    /// Has pods go that are worth less than one pod, or than a gang. It is tried again when they are gone, and soon if one of them may not go.
    fn make_room(&mut self, plans: Vec<(PodInfo, Preemption)>, causes: Causes, ctx: &mut Ctx<Self>) {
        self.evicting += 1;
        let victims: Vec<Victim> = plans.iter().flat_map(|(_, plan)| plan.victims.iter().cloned()).collect();
        self.attempts.preempts(victims.len());
        let registry = self.deps.registry.clone();
        let evicted = async move { evict(&registry, &victims, SCHEDULER_NAME).await };
        ctx.pipe(evicted, move |scheduler, evicted, ctx| {
            scheduler.evicting -= 1;
            let now_ms = scheduler.now_ms();
            match &evicted {
                Ok(()) => plans.iter().for_each(|(pod, plan)| scheduler.tell_victims(pod, plan)),
                Err((victim, status)) => {
                    tracing::debug!(victim = &*victim.name, %status, "a pod may not go for another one");
                    if status.http_code() == 429 {
                        scheduler.snapshot.spare(&victim.uid);
                    }
                    for (pod, _) in &plans {
                        scheduler.snapshot.renounce(&pod.uid);
                    }
                }
            }
            // They may have gone so fast that nothing will come that wakes the pod.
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

    fn tell_victims(&self, pod: &PodInfo, plan: &Preemption) {
        let message = format!("Preempted by pod {} on node {}", pod.uid, self.snapshot.node_name(plan.node));
        for victim in &plan.victims {
            let about = refer(&victim.namespace, &victim.name, &victim.uid);
            self.deps.recorder.record(&about, EventType::Normal, "Preempted", &message, SCHEDULER_NAME);
        }
    }

    /// Writes on the pod's claims where their volumes are needed. The pod keeps its place there, and is placed again when they are bound. What was said
    /// of it before, such as that a claim is missing, is true no more.
    fn select(&mut self, pod: PodInfo, node: String, ctx: &mut Ctx<Self>) {
        self.say(&pod, String::new(), String::new());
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
        // Pods that share claims are placed at the same time, and have to meet on one node.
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
                    tracing::debug!(pod = &*pod.name, %status, "the node of a claim was not written; trying again");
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
        // Beside this actor, which places the next ones meanwhile. It ends with the actor: a set that is dropped ends its tasks.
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
            // Gone, going, or somebody else's by now: the watch tells which.
            tracing::debug!(pod = &*pod.name, node, %status, "a binding was refused");
            let eased = self.snapshot.forget(&pod.uid);
            self.queue.eased(eased, now_ms);
        } else {
            // It may have been written all the same: nobody else gets the room before the pod is tried again.
            tracing::warn!(pod = &*pod.name, node, %status, "a binding failed; the pod is tried again");
        }
    }

    /// Notes why a pod waits, or, without reasons, that no node refuses it any more; written when that is news.
    fn say(&mut self, pod: &PodInfo, reasons: String, advice: String) {
        let nominated = self.snapshot.nominated(&pod.uid).cloned();
        self.reports.say(&pod.uid, Word { reasons, advice, nominated });
    }

    /// Notes why no node takes a pod. What would help is sought only where that is told.
    fn say_refused(&mut self, pod: &PodInfo, why: &Unschedulable) {
        let nominated = self.snapshot.nominated(&pod.uid).cloned();
        let mut word = Word { reasons: why.to_string(), advice: String::new(), nominated };
        if self.reports.is_news(&pod.uid, &word) {
            word.advice = self.snapshot.advice(pod);
            self.reports.say(&pod.uid, word);
        }
    }

    fn report(&mut self, ctx: &mut Ctx<Self>) {
        while let Some((uid, word)) = self.reports.take_next() {
            let Some(pod) = self.waiting(&uid) else { continue };
            let (recorder, about, why) = (self.deps.recorder.clone(), ObjectRef::of_typed(&pod), word.message());
            let warn = move || {
                if !why.is_empty() {
                    recorder.record(&about, EventType::Warning, "FailedScheduling", &why, SCHEDULER_NAME);
                }
            };
            let Some(update) = word.on(pod, Timestamp::now()) else {
                warn();
                continue;
            };
            self.reports.begin(&uid);
            let tried = update.metadata.resource_version.clone();
            let write = self.deps.objects.write_status(update);
            ctx.pipe(write, move |scheduler, written, ctx| {
                // A webhook may say so, too, and would again.
                let has_changed = || scheduler.waiting(&uid).is_some_and(|pod| pod.metadata.resource_version != tried);
                let outcome = match &written {
                    Ok(()) => Outcome::Written,
                    Err(status) if status.http_code() == 409 && has_changed() => Outcome::Outrun,
                    Err(_) => Outcome::Refused,
                };
                if outcome != Outcome::Outrun {
                    // Only now: who sees the event looks at the pod, and finds the same there.
                    warn();
                }
                scheduler.reports.end(&uid, word, outcome);
                if let Err(status) = written {
                    tracing::debug!(%status, "the condition of an unschedulable pod was not written");
                }
                scheduler.report(ctx);
            });
        }
    }

    /// Wakes up for backoffs and flushes; everything else comes as an event.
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
