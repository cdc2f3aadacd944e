//! Receives assignments from the control plane, saves them, and runs a Pod actor for each.
//!
//! It never touches a container. At startup it uses only the disk, so that a node without a control plane keeps running
//! its pods; the first snapshot then shows which to stop. Pods of which a second copy could do harm wait for that
//! snapshot, unless they are still running.
mod fencing;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use phalanx_actors::{
    Actor, Backoff, ChildError, ChildSpec, Ctx, Exit, Handler, Message, Reply, Restart, Retry, System, TimerRef,
};
use tokio::sync::Notify;

use self::fencing::Renewals;
use super::admission::{Place, Refusal, admit};
use super::control_plane::{AssignmentEvent, EventType, PodReport};
use super::disk::{Assignment, StopOrder, UNWRITTEN_RETRY, is_path_safe};
use super::housekeeping::has_running_processes;
use super::isolation::Machine;
use super::manifests::Manifests;
use super::manifests::core::MIRROR;
use super::pod::{PodActor, Wake, WhichUid};
use super::status::lost_pod_status;
use super::{Agent, RETRY_BACKOFF, manifests, resize};
use phalanx_pods::class::starts_offline;
use phalanx_pods::failover::awaits_report;
pub use phalanx_pods::is_exclusive;
use phalanx_pods::{has_ended, must_run_once};
use phalanx_runtime::shim::bound::Deadline;

/// Kubernetes' default `terminationGracePeriodSeconds`.
pub(crate) const GRACE_SECONDS: u64 = phalanx_runtime::DEFAULT_GRACE_S;
/// The retry interval for a deferred resize, because a pod may have finished. It is also retried whenever a pod is
/// removed.
const DEFERRED_RETRY_MS: u64 = 10_000;

/// The control plane does not know this pod.
pub struct Gone {
    pub uid: String,
}
impl Message for Gone {
    type Reply = ();
}

/// Stops the pods that are fenced by the node's lease at once, because the node may have been declared dead. Replies
/// with the number that were running.
pub struct Fence;
impl Message for Fence {
    type Reply = usize;
}

/// The node has acquired or regained its lease. Exclusive pods may run if the control plane still assigns them here.
pub struct Unfence;
impl Message for Unfence {
    type Reply = ();
}

/// The machine is shutting down: reject new pods.
pub(super) struct Close;
impl Message for Close {
    type Reply = ();
}

/// A pod's last container has stopped and its cleanup is done.
pub(crate) struct Finished {
    pub uid: String,
    /// Whether the pod was fenced, so that its data was kept.
    pub is_kept: bool,
}
impl Message for Finished {
    type Reply = ();
}

/// Retries deferred resizes.
struct SettleResizes;
impl Message for SettleResizes {
    type Reply = ();
}

struct Assign {
    /// [`Resync::round`] when its session began.
    round: u64,
    event: AssignmentEvent,
}
impl Message for Assign {
    type Reply = ();
}

/// The actor `sync`.
pub struct SyncActor {
    agent: Arc<Agent>,
    /// New pods that wait for an old pod of the same name to stop, by key. Static pods include their manifest file.
    held_back: HashMap<String, (Arc<Pod>, Option<String>)>,
    /// New pods whose admission waits for the node's current labels, by UID.
    unjudged: HashMap<String, Arc<Pod>>,
    /// The last known labels of the Node.
    labels: BTreeMap<String, String>,
    /// Whether the node holds its lease.
    lease_held: bool,
    /// Whether a session that began after the lease was acquired has sent its snapshot. Until then no exclusive pod is
    /// launched, regardless of the disk or earlier sessions.
    trusted: bool,
    /// Whether the current session began before the lease was held.
    is_stale: bool,
    /// Whether any session has sent its snapshot.
    is_synced: bool,
    /// The uids of fenced pods that have stopped.
    parked: HashSet<String>,
    /// The UIDs of the pods that may have no actor, because they wait for the first snapshot.
    unconfirmed: HashSet<String>,
    renewals: Renewals,
    resync: Arc<Resync>,
    /// The timer for retrying deferred resizes.
    resizes: Option<TimerRef>,
}

/// Ends the current session with the control plane, so that the next one starts with a full snapshot.
#[derive(Default)]
struct Resync {
    round: AtomicU64,
    ended: Notify,
    /// Cuts short the backoff after a failed session.
    retry: Notify,
}

impl Resync {
    fn restart(&self) {
        self.round.fetch_add(1, Ordering::SeqCst);
        self.ended.notify_one();
    }
}

impl SyncActor {
    pub fn new(agent: Arc<Agent>) -> Self {
        let labels = agent.node.object().metadata.labels.unwrap_or_default();
        Self {
            agent,
            held_back: HashMap::new(),
            unjudged: HashMap::new(),
            labels,
            lease_held: false,
            trusted: false,
            is_stale: false,
            is_synced: false,
            parked: HashSet::new(),
            unconfirmed: HashSet::new(),
            renewals: Renewals::default(),
            resync: Arc::default(),
            resizes: None,
        }
    }

    fn pods_path(ctx: &Ctx<Self>) -> String {
        let parent = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        format!("{parent}/pods")
    }

    fn apply(&mut self, event: AssignmentEvent, ctx: &mut Ctx<Self>) {
        match event {
            AssignmentEvent::Snapshot(pods) => {
                let assigned: HashSet<&str> = pods.iter().filter_map(|pod| pod.metadata.uid.as_deref()).collect();
                for known in self.agent.assignments.all() {
                    if !assigned.contains(known.uid()) && known.manifest.is_none() {
                        self.stop(known, 0, ctx);
                    }
                }
                for uid in self.agent.layout.statuses() {
                    // Remove the statuses of rejected or fenced pods that no longer exist.
                    if !assigned.contains(&*uid) && self.agent.assignments.find(&uid).is_none() {
                        self.forget_refused(&uid);
                    }
                }
                self.held_back.retain(|_, (_, manifest)| manifest.is_some());
                self.agent.mirrors.forget();
                self.unjudged.clear();
                (self.trusted, self.is_synced) = (self.lease_held && !self.is_stale, true);
                for pod in pods {
                    self.accept(pod, ctx);
                }
                self.agent.mirrors.request_update();
            }
            AssignmentEvent::Applied(pod) => self.accept(pod, ctx),
            AssignmentEvent::Removed { uid, grace_seconds, .. } => {
                self.held_back.retain(|_, (pod, _)| pod.metadata.uid.as_deref() != Some(&uid));
                self.unjudged.remove(&uid);
                self.agent.mirrors.gone(&uid);
                if let Some(known) = self.agent.assignments.find(&uid) {
                    let grace = grace_seconds.unwrap_or_else(|| grace_of_gone(&known.pod));
                    self.stop(known, grace, ctx);
                } else {
                    self.forget_refused(&uid);
                }
            }
        }
    }

    fn accept(&mut self, pod: Arc<Pod>, ctx: &mut Ctx<Self>) {
        if !is_path_safe(&pod) || pod.spec.is_none() {
            tracing::warn!(pod = ?pod.metadata.name, uid = ?pod.metadata.uid, "rejected a pod with invalid names");
            return;
        }
        if self.agent.mirrors.take(&pod) {
            return self.report_again(&pod);
        }
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        if let Some(mut known) = self.agent.assignments.find(&uid) {
            if awaits_report(&pod) {
                self.agent.board.request(&uid);
                self.wake(&known, ctx);
            }
            // A removed pod is never revived: its containers are stopped or stopping.
            if known.pod != pod && known.stop.is_none_or(|stop| !stop.removed || stop.fenced) {
                // Only the spec and the deletion affect what runs. A status change is not worth an fsync.
                let changed = known.pod.metadata.deletion_timestamp != pod.metadata.deletion_timestamp
                    || known.pod.metadata.deletion_grace_period_seconds != pod.metadata.deletion_grace_period_seconds
                    || known.pod.spec != pod.spec
                    || known.pod.metadata.labels != pod.metadata.labels
                    || known.pod.metadata.annotations != pod.metadata.annotations
                    || foreign_conditions(&known.pod) != foreign_conditions(&pod);
                if changed {
                    if is_exclusive(&known.pod) && !is_exclusive(&pod) {
                        self.agent.leases.extend(&uid, Deadline::NEVER);
                    }
                    known.renew(pod);
                    self.agent.assignments.put(known.clone());
                    self.settle_resizes(ctx);
                    self.wake(&known, ctx);
                }
            }
            if known.is_fenced() {
                self.resume(known, ctx);
            } else if self.may_lack_actor(&known) && known.stop.is_none() {
                // The pod may have been waiting for its lease or for this session.
                self.launch(&known, ctx);
            }
            return;
        }
        let over = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if pod.metadata.deletion_timestamp.is_some() {
            self.unjudged.remove(&uid);
            self.agent.layout.forget_status(&uid);
            return self.never_ran(pod, ctx);
        }
        if over.is_some_and(has_ended) {
            return; // the pod has already finished and must not run again
        }
        let refused =
            |status: &PodStatus| status.phase.as_deref() == Some("Failed") && status.container_statuses.is_none();
        if let Some(status) = self.agent.layout.read_status(&uid).filter(refused) {
            // The control plane does not have this status yet.
            return self.agent.board.put(report_of(&pod, status));
        }
        if let Some(waiting) = self.unjudged.get_mut(&uid) {
            *waiting = pod;
            return;
        }
        let key = format!("{}_{}", pod_namespace(&pod), pod_name(&pod));
        if self.agent.assignments.all().iter().any(|other| other.key() == key) {
            self.held_back.insert(key, (pod, None));
            return;
        }
        match self.check_admission(&pod) {
            Ok(()) => self.begin(pod, None, ctx),
            Err(refusal) if refusal.by_labels => self.recheck_with_labels(uid, pod, ctx),
            Err(refusal) => self.refuse(&pod, &refusal),
        }
    }

    /// Starts a new pod as soon as no older pod of the same name is left.
    fn begin(&mut self, pod: Arc<Pod>, manifest: Option<String>, ctx: &mut Ctx<Self>) {
        let accepted_at = Timestamp::now();
        let mut assignment = Assignment {
            plugin_ips: Vec::new(),
            pod: pod.clone(),
            ip: None,
            accepted_at,
            stop: None,
            resize: None,
            manifest: manifest.clone(),
        };
        let key = assignment.key();
        if self.agent.assignments.all().iter().any(|other| other.key() == key) {
            self.held_back.insert(key, (pod, manifest));
            return;
        }
        assignment.ip = self.agent.assign_address(&pod);
        self.agent.assignments.put(assignment.clone());
        self.launch(&assignment, ctx);
    }

    /// Runs the admission checks for a new pod.
    fn check_admission(&self, pod: &Pod) -> Result<(), Refusal> {
        if self.agent.node.is_shutting_down() {
            return Err(Refusal::shutting_down());
        }
        let mut allocatable = self.agent.node.allocatable();
        // Node pressure does not reject a pod that is only resuming: eviction chooses among the pods that are already
        // here.
        let was_here = pod.metadata.uid.as_ref().is_some_and(|uid| self.agent.layout.read_status(uid).is_some());
        let pressures = if was_here { BTreeSet::new() } else { self.agent.node.pressures() };
        // Like the existing pods, a new one waits for device plugins that have not registered again yet.
        let awaited = self.agent.device_plugins.awaited();
        allocatable.retain(|name, _| !awaited.contains(name));
        let devices = self.agent.device_plugins.amounts();
        let isolates = self.agent.runtime_of(pod).is_some_and(|runtime| runtime.isolates());
        let here = Place {
            name: &self.agent.config.node,
            labels: &self.labels,
            allocatable: &allocatable,
            devices: &devices.into_keys().collect(),
            pressures: &pressures,
            no_apparmor: Machine::detect().no_apparmor(isolates),
        };
        let mut others = self.agent.assignments.all();
        // The capacity of removed pods was released with their objects.
        others.retain(|other| other.stop.is_none_or(|stop| !stop.removed || stop.fenced));
        let check_admission = |others: &[Assignment]| {
            let others: Vec<Arc<Pod>> = others.iter().map(Assignment::allocated_pod).collect();
            admit(pod, &others.iter().map(|other| &**other).collect::<Vec<_>>(), &here)
        };
        check_admission(&others).or_else(|_| {
            // Finished pods use no capacity. Their status files are read only if that can change the result.
            others.retain(|other| !self.agent.layout.is_over(other.uid()));
            check_admission(&others)
        })
    }

    /// Repeats admission with the node's current labels, which may have changed. If the control plane is unreachable
    /// the pod is admitted, because the scheduler knew the labels.
    fn recheck_with_labels(&mut self, uid: String, pod: Arc<Pod>, ctx: &mut Ctx<Self>) {
        self.unjudged.insert(uid.clone(), pod);
        let agent = self.agent.clone();
        ctx.pipe(async move { agent.control.node_labels().await }, move |actor, labels, ctx| {
            let Some(pod) = actor.unjudged.remove(&uid) else { return };
            let admitted = match labels {
                Ok(labels) => {
                    actor.labels = labels;
                    actor.check_admission(&pod)
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot fetch the node's labels");
                    Ok(())
                }
            };
            match admitted {
                Ok(()) => actor.begin(pod, None, ctx),
                Err(refusal) => actor.refuse(&pod, &refusal),
            }
        });
    }

    /// Fails a pod that was not admitted. The status is kept until the control plane has it.
    fn refuse(&self, pod: &Pod, refusal: &Refusal) {
        let (uid, message) = (pod.metadata.uid.as_deref().unwrap_or_default(), refusal.message.clone());
        tracing::info!(pod = pod_name(pod), reason = refusal.reason, why = message, "rejected a pod");
        let status = refusal.status(pod, Timestamp::now());
        self.agent.layout.queue_status(uid, &status);
        self.agent.recorder.pod(pod, None, EventType::Warning, refusal.reason.clone(), message);
        self.agent.board.put(report_of(pod, status));
    }

    fn forget_refused(&self, uid: &str) {
        self.agent.board.forget(uid);
        self.agent.layout.forget_status(uid);
    }

    /// Reports a static pod's status again, for its new mirror pod.
    fn report_again(&self, mirror: &Pod) {
        let hash = mirror.metadata.annotations.as_ref().and_then(|all| all.get(MIRROR));
        let known = hash.and_then(|uid| self.agent.assignments.find(uid));
        if let Some(known) = known
            && let Some(status) = self.agent.layout.read_status(known.uid())
        {
            self.agent.board.put(report_of(&known.pod, status));
        }
    }

    fn stop(&mut self, known: Assignment, grace_seconds: u64, ctx: &mut Ctx<Self>) {
        self.parked.remove(known.uid());
        let known = stopped(known, grace_seconds, false);
        match known.pod.metadata.deletion_timestamp {
            // The stop order is already on disk, and the next agent learns again that the pod is gone.
            Some(_) => self.agent.assignments.stage(known.clone()),
            None => self.agent.assignments.put(known.clone()),
        }
        self.ensure_cleanup(&known, ctx);
    }

    /// Ensures that a pod with a stop order gets cleaned up. A pod that waits for the lease has no actor, so nothing
    /// else would stop its leftover containers or free its name.
    fn ensure_cleanup(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        self.wake(assignment, ctx);
        if self.may_lack_actor(assignment) {
            self.launch(assignment, ctx);
        }
    }

    fn may_lack_actor(&self, assignment: &Assignment) -> bool {
        must_run_once(&assignment.pod) || self.unconfirmed.contains(assignment.uid())
    }

    /// Reports termination for a deleted pod that this node never ran or no longer knows, so that its object can be
    /// removed.
    fn never_ran(&self, pod: Arc<Pod>, ctx: &mut Ctx<Self>) {
        let agent = self.agent.clone();
        ctx.spawn(async move {
            let meta = &pod.metadata;
            let of = |text: &Option<String>| text.clone().unwrap_or_default();
            let (namespace, name, uid) = (of(&meta.namespace), of(&meta.name), of(&meta.uid));
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            // Finalizers may keep the object, and controllers rely on its phase.
            if !phase.is_some_and(has_ended) {
                agent.board.deliver(report_of(&pod, lost_pod_status(&pod, Timestamp::now()))).await;
            }

            let mut retry = Retry::new(&RETRY_BACKOFF);
            while let Err(error) = agent.control.pod_terminated(&namespace, &name, &uid).await {
                tracing::debug!(%error, %namespace, %name, "cannot report the termination of a pod");
                tokio::time::sleep(retry.next_delay()).await;
            }
        });
    }

    /// Grants the requested resizes that fit.
    fn settle_resizes(&mut self, ctx: &mut Ctx<Self>) {
        let mut running = self.agent.assignments.all();
        if running.iter().all(|known| known.resize.is_none()) {
            return;
        }
        running.retain(|known| !self.agent.layout.is_over(known.uid()));
        for known in resize::settle(&running, &self.agent.node.allocatable(), Timestamp::now()) {
            self.agent.assignments.put(known.clone());
            if let Some(pending) = known.resize.as_ref().and_then(|resize| resize.pending.as_ref()) {
                let reason = if pending.is_deferred() { "ResizeDeferred" } else { "ResizeInfeasible" };
                let message = format!("Pod resize {}: {}", pending.reason, pending.message);
                self.agent.recorder.pod(&known.pod, None, EventType::Warning, reason, message);
            }
            self.wake(&known, ctx);
        }
        let is_deferred =
            |known: &Assignment| known.resize.as_ref()?.pending.as_ref().map(resize::Pending::is_deferred);
        if self.agent.assignments.all().iter().any(|known| is_deferred(known) == Some(true)) {
            let again = ctx.send_after(Duration::from_millis(DEFERRED_RETRY_MS), SettleResizes);
            if let Some(before) = self.resizes.replace(again) {
                before.cancel();
            }
        }
    }

    /// Notifies the pod's actor that its assignment changed. An actor that is not running reads it when it starts.
    fn wake(&self, assignment: &Assignment, ctx: &Ctx<Self>) {
        let path = format!("{}/{}", Self::pods_path(ctx), assignment.key());
        let _ = ctx.system().named::<PodActor>(&path).tell(Wake);
    }

    fn launch(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let starts = assignment.stop.is_none();
        if starts && !self.is_unfenced(assignment, ctx) {
            return;
        }
        // The pod may have been replaced after this machine was proven dead. A kubelet also starts nothing without the
        // API.
        let is_safe = assignment.manifest.is_some() || is_exclusive(&assignment.pod) || starts_offline(&assignment.pod);
        let may_be_replaced = starts && !self.is_synced && !is_safe;
        if may_be_replaced {
            self.unconfirmed.insert(assignment.uid().to_owned());
        } else {
            self.unconfirmed.remove(assignment.uid());
        }

        let (agent, system, path) = (self.agent.clone(), ctx.system(), Self::pods_path(ctx));
        let assignment = assignment.clone();
        ctx.spawn(async move {
            if !may_be_replaced || has_running_processes(assignment.uid(), &agent.layout, &agent.runtimes).await {
                launch(agent, system, path, assignment).await;
            }
        });
    }
}

fn pod_name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

fn pod_namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

fn report_of(pod: &Pod, status: PodStatus) -> PodReport {
    PodReport {
        namespace: pod_namespace(pod).to_owned(),
        name: pod_name(pod).to_owned(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        status,
        memory_peaks: BTreeMap::new(),
    }
}

/// Starts a Pod actor for the assignment, and waits for an old actor of the same name to exit if necessary. A fenced
/// pod may be assigned again under the same UID meanwhile; this call does not decide whether that one may run.
async fn launch(agent: Arc<Agent>, system: System, pods: String, assignment: Assignment) {
    let mut retry = Retry::new(&RETRY_BACKOFF);
    let (key, uid) = (assignment.key(), assignment.uid().to_owned());
    let path = format!("{pods}/{key}");
    let is_same = |now: Assignment| now.accepted_at == assignment.accepted_at;
    while agent.assignments.find(&uid).is_some_and(is_same) {
        let Some(supervisor) = system.supervisor(&pods) else {
            tokio::time::sleep(retry.next_delay()).await;
            continue;
        };
        let (of, own) = (agent.clone(), uid.clone());
        let spec = ChildSpec::actor(key.clone(), move || PodActor::new(of.clone(), own.clone()))
            .restart(Restart::Transient)
            .backoff(Backoff::default());
        match supervisor.start_child(spec).await {
            Ok(_) => return,
            Err(ChildError::AlreadyStarted | ChildError::AlreadyPresent | ChildError::Restarting) => {
                let running = system.named::<PodActor>(&path).ask(WhichUid).await;
                if running.is_ok_and(|running| running == uid) {
                    return;
                }
            }
            Err(error) => tracing::warn!(%error, pod = %key, "cannot start the actor of a pod"),
        }
        tokio::time::sleep(retry.next_delay()).await;
    }
}

/// Adds a stop order to an assignment.
fn stopped(mut known: Assignment, grace_seconds: u64, fenced: bool) -> Assignment {
    let sooner = known.stop.map_or(grace_seconds, |stop| stop.grace_seconds.min(grace_seconds));
    // A permanent removal is never downgraded to fencing.
    let fenced = fenced && known.stop.is_none_or(|stop| stop.fenced || !stop.removed);
    known.stop = Some(StopOrder { grace_seconds: sooner, removed: true, fenced });
    known
}

pub(crate) fn own_grace(pod: &Pod) -> u64 {
    let spec = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    spec.map_or(GRACE_SECONDS, |given| phalanx_sys::seconds(given).as_secs())
}

/// The grace period of a pod whose object is gone. An exclusive pod may already be running elsewhere.
fn grace_of_gone(pod: &Pod) -> u64 {
    if is_exclusive(pod) { 0 } else { own_grace(pod) }
}

/// The conditions that other components set, on which readiness may depend.
fn foreign_conditions(pod: &Pod) -> Vec<(&str, &str)> {
    let gates = pod.spec.iter().flat_map(|spec| spec.readiness_gates.iter().flatten());
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let gates: HashSet<&str> = gates.map(|gate| &*gate.condition_type).collect();
    conditions.filter(|of| gates.contains(&*of.type_)).map(|of| (&*of.type_, &*of.status)).collect()
}

impl Actor for SyncActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        for known in self.agent.assignments.all() {
            self.launch(&known, ctx);
        }
        ctx.interval(UNWRITTEN_RETRY, |actor: &mut Self, _| actor.agent.layout.write_again());
        let (agent, me, resync) = (self.agent.clone(), ctx.self_ref(), self.resync.clone());
        ctx.spawn(async move {
            let mut retry = Retry::new(&RETRY_BACKOFF);
            loop {
                let ended = tokio::select! {
                    ended = session(&agent, &me, &mut retry, resync.round.load(Ordering::SeqCst)) => ended,
                    () = resync.ended.notified() => {
                        retry.reset();
                        continue;
                    }
                };
                match ended {
                    Ok(()) => tracing::debug!("the session with the control plane ended"),
                    Err(error) => tracing::debug!(%error, "no session with the control plane"),
                }
                // Skip the backoff when the lease or the leader returns, which can follow a long outage.
                tokio::select! {
                    () = tokio::time::sleep(retry.next_delay()) => {}
                    () = resync.ended.notified() => retry.reset(),
                    () = resync.retry.notified() => retry.reset(),
                    () = agent.control.leader_returned() => retry.reset(),
                }
            }
        });
        Ok(())
    }
}

async fn session(
    agent: &Agent,
    me: &phalanx_actors::Ref<SyncActor>,
    retry: &mut Retry,
    round: u64,
) -> Result<(), super::ControlPlaneError> {
    agent.node.register(&*agent.control).await?;
    let mut assignments = agent.control.assignments().await?;
    while let Some(event) = assignments.recv().await {
        retry.reset();
        // `ask` provides backpressure: the next event waits in the bounded channel until this one is applied.
        if me.ask(Assign { round, event }).await.is_err() {
            break;
        }
    }
    Ok(())
}

impl Handler<Assign> for SyncActor {
    fn handle(&mut self, Assign { round, event }: Assign, ctx: &mut Ctx<Self>) -> Reply<()> {
        if round == self.resync.round.load(Ordering::SeqCst) {
            self.apply(event, ctx);
        }
        ().into()
    }
}

impl Handler<Gone> for SyncActor {
    fn handle(&mut self, Gone { uid }: Gone, ctx: &mut Ctx<Self>) -> Reply<()> {
        if let Some(known) = self.agent.assignments.find(&uid).filter(|known| known.stop.is_none()) {
            let grace = grace_of_gone(&known.pod);
            self.stop(known, grace, ctx);
        }
        ().into()
    }
}

impl Handler<SettleResizes> for SyncActor {
    fn handle(&mut self, _: SettleResizes, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.settle_resizes(ctx);
        ().into()
    }
}

impl Handler<Close> for SyncActor {
    fn handle(&mut self, _: Close, _: &mut Ctx<Self>) -> Reply<()> {
        self.agent.node.begin_shutdown();
        ().into()
    }
}

impl Handler<Manifests> for SyncActor {
    fn handle(&mut self, Manifests(files): Manifests, ctx: &mut Ctx<Self>) -> Reply<()> {
        let plan = manifests::core::plan(&self.agent.assignments.all(), &files);
        for uid in plan.stop {
            if let Some(known) = self.agent.assignments.find(&uid) {
                let grace = own_grace(&known.pod);
                self.stop(known, grace, ctx);
            }
        }
        // Drop waiting static pods; the new plan replaces them.
        self.held_back.retain(|_, (_, manifest)| manifest.is_none());
        for (file, pod) in plan.start.into_iter().filter(|_| !self.agent.node.is_shutting_down()).collect::<Vec<_>>() {
            self.begin(pod, Some(file), ctx);
        }
        self.agent.mirrors.request_update();
        ().into()
    }
}

impl Handler<Finished> for SyncActor {
    fn handle(&mut self, Finished { uid, is_kept }: Finished, ctx: &mut Ctx<Self>) -> Reply<()> {
        if let Some(known) = self.agent.assignments.find(&uid) {
            if known.is_fenced() {
                self.parked.insert(uid);
                self.resume(known, ctx);
                return ().into();
            }
            if is_kept {
                // The pod was removed while it was being parked. A new actor removes its data.
                self.launch(&known, ctx);
                return ().into();
            }
            self.agent.layout.forget_status(&uid);
            self.agent.leases.forget(&uid);
            self.agent.assignments.remove(&uid);
            self.agent.addresses.release(&uid);
            match self.held_back.remove(&known.key()) {
                Some((next, None)) => self.accept(next, ctx),
                Some((next, manifest)) => self.begin(next, manifest, ctx),
                None => {}
            }
            self.agent.mirrors.request_update();
            self.settle_resizes(ctx);
        }
        ().into()
    }
}

#[cfg(test)]
mod tests;
