//! The Pod actor: starts one pod's containers in order, computes its status, and stops it when it is deleted.
//!
//! It supervises the Container actors (`one_for_one`; their restart types and backoff implement the restart policy) and
//! never starts a process itself. If the actor exits for any reason other than the pod's end, the containers keep
//! running. All its state comes from the assignment, the disk and the containers' slots, so a restarted Pod actor
//! continues where the last one stopped.
mod deadline;
mod resize;
mod restart_all;
mod stop;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerV1, ContainerStatus, Pod, PodStatus};
use phalanx_actors::{
    Actor, ChildSpec, Ctx, Exit, Handler, Message, Reply, Restart, Shutdown, Strategy, SupervisorRef, SupervisorSpec,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::deadline::Deadline;
use self::resize::Resizing;
use self::restart_all::RestartStage;
pub(crate) use self::stop::ordered_grace;
use self::stop::{Hook, Phase};
use super::container::{ContainerActor, Part, Restarts, Run, Slot};
use super::control_plane::{EventType, PodReport};
use super::disk::Assignment;
use super::pod_setup::Base;
use super::status::{
    ContainerView, Facts, Failure, RestartPolicy, RunState, ephemeral_container, first_reason, last_pod_status, plan,
    pod_status,
};
use super::sync::own_grace;
use super::{Agent, container_id, crash_loop, handler};
use phalanx_pods::completion::{has_completed, may_complete, single_runs, tasks};
use phalanx_pods::has_ended;
use phalanx_runtime::Runtime;
use phalanx_sys::errors::in_one_line;

/// The retry interval for a pod that found no free address.
const ADDRESS_RETRY_MS: u64 = 1_000;
/// The grace period of a pod that had failed before the agent started.
const FAILED_GRACE_SECONDS: u64 = 1;

/// Notifies the actor that its assignment or one of its containers has changed.
pub struct Wake;
impl Message for Wake {
    type Reply = ();
}

/// Fails a pod and stops its containers within the given grace period. The pod stays `Failed`, and its controller
/// replaces it.
pub(crate) struct Fail {
    pub uid: String,
    pub failure: Failure,
    pub grace_seconds: u64,
}
impl Message for Fail {
    type Reply = ();
}

/// Asks the pod's ReplicaSet, through the pod's status, to replace the pod and then delete it.
pub(crate) struct AwaitReplacement {
    pub uid: String,
}
impl Message for AwaitReplacement {
    type Reply = ();
}

/// A container failed to start. Its status shows the reason for a while, and then the back-off until run `attempt`.
pub(crate) struct BacksOff {
    pub container: String,
    pub attempt: u32,
    pub after: Duration,
}
impl Message for BacksOff {
    type Reply = ();
}

/// Asks for the UID of the pod that the actor runs. The reply is `None` once the actor is cleaning up: a fenced pod
/// restarts with the same UID, but under another actor.
pub(crate) struct WhichUid;
impl Message for WhichUid {
    type Reply = String;
}

/// Asks whether the pod was ordered to stop and has done so. Its status is then up to date.
pub(crate) struct HasStopped;
impl Message for HasStopped {
    type Reply = bool;
}

/// Runs one pod.
pub struct PodActor {
    agent: Arc<Agent>,
    uid: String,
    assignment: Option<Assignment>,
    init: Vec<Arc<Slot>>,
    containers: Vec<Arc<Slot>>,
    ephemeral: Vec<Arc<Slot>>,
    setup: Setup,
    phase: Phase,
    /// The containers that have been added to the supervisor.
    supervised: HashSet<String>,
    /// The containers whose actor is being replaced.
    replaced: HashSet<String>,
    /// The containers whose image has just changed.
    changed: HashSet<String>,
    stop: watch::Sender<Option<Instant>>,
    /// The deadlines of the sidecars, by name. Sidecars stop after the other containers.
    sidecar_stops: HashMap<String, watch::Sender<Option<Instant>>>,
    /// The sidecars' preStop hooks that have been started.
    hooks: HashMap<String, Hook>,
    /// Whether the pod stops without a grace period.
    at_once: bool,
    /// Whether the main containers have finished. The pod can no longer fail, although sidecars may still run.
    done: bool,
    status: Option<PodStatus>,
    /// Set if the pod was failed from outside, regardless of its containers.
    failed: Option<Failure>,
    /// See [`AwaitReplacement`].
    awaits_replacement: bool,
    resizing: Resizing,
    restart_stage: RestartStage,
    deadline: Deadline,
}

/// Whether the pod's containers can be started on this node. `Ready` is final.
enum Setup {
    /// The actor has not read the pod's spec.
    Pending,
    /// No container can be started, for this reason.
    Blocked(String),
    Ready(Host),
}

/// What runs the pod's containers.
struct Host {
    runtime: Arc<dyn Runtime>,
    /// Set if the runtime isolates pods.
    base: Option<Arc<Base>>,
    supervisor: SupervisorRef,
}

impl Setup {
    fn blocked(&self) -> Option<&str> {
        match self {
            Self::Blocked(why) => Some(why),
            Self::Pending | Self::Ready(_) => None,
        }
    }

    fn host(&self) -> Option<&Host> {
        match self {
            Self::Ready(host) => Some(host),
            Self::Pending | Self::Blocked(_) => None,
        }
    }

    fn runtime(&self) -> Option<Arc<dyn Runtime>> {
        Some(self.host()?.runtime.clone())
    }

    fn base(&self) -> Option<Arc<Base>> {
        self.host()?.base.clone()
    }

    fn supervisor(&self) -> Option<SupervisorRef> {
        Some(self.host()?.supervisor.clone())
    }
}

impl PodActor {
    pub(crate) fn new(agent: Arc<Agent>, uid: String) -> Self {
        Self {
            agent,
            uid,
            assignment: None,
            init: Vec::new(),
            containers: Vec::new(),
            ephemeral: Vec::new(),
            setup: Setup::Pending,
            phase: Phase::Running,
            supervised: HashSet::new(),
            replaced: HashSet::new(),
            changed: HashSet::new(),
            stop: watch::Sender::new(None),
            sidecar_stops: HashMap::new(),
            hooks: HashMap::new(),
            at_once: false,
            done: false,
            status: None,
            failed: None,
            awaits_replacement: false,
            resizing: Resizing::default(),
            restart_stage: RestartStage::No,
            deadline: Deadline::default(),
        }
    }

    /// Initializes the actor from the assignment and the state on disk.
    fn take_up(&mut self, assignment: Assignment, ctx: &mut Ctx<Self>) {
        let Some(spec) = assignment.pod.spec.clone() else { return };
        let host_network = spec.host_network == Some(true);
        let mut assignment = assignment;
        if assignment.ip.is_none() && !host_network {
            assignment.ip = self.agent.assign_address(&assignment.pod);
            if assignment.ip.is_some() {
                self.agent.assignments.put(assignment.clone());
            }
        }
        let runtime = self.agent.runtime_of(&assignment.pod);
        let blocked = match (&runtime, assignment.ip) {
            (None, _) => Some(format!(
                "Failed to create pod sandbox: no runtime for {:?} is configured on node {}; it has: {}",
                handler(&assignment.pod).unwrap_or_default(),
                self.agent.config.node,
                self.agent.runtimes.names().collect::<Vec<_>>().join(", ")
            )),
            (Some(runtime), None) if !host_network => {
                let refused = self.agent.config.not_isolated.as_deref().filter(|_| runtime.isolates());
                if refused.is_none() {
                    ctx.send_after(Duration::from_millis(ADDRESS_RETRY_MS), Wake);
                }
                let why = refused.unwrap_or("no free pod address on this node");
                Some(format!("Failed to create pod sandbox: {why}"))
            }
            _ => None,
        };
        if let Some(message) = &blocked {
            self.agent.recorder.pod(
                &assignment.pod,
                None,
                EventType::Warning,
                "FailedCreatePodSandBox",
                message.clone(),
            );
        }
        self.status = self.status.take().or_else(|| self.agent.layout.read_status(&self.uid));
        if let Some(known) = &self.status {
            // An earlier agent or reporter may have exited before sending this. Sending it twice is harmless.
            self.agent.board.request(&self.uid);
            self.restart_stage = RestartStage::of(self.status.as_ref());
            self.failed = self.failed.take().or_else(|| Failure::of(known).filter(|_| assignment.manifest.is_none()));
        }
        if let (None, Some(known)) = (&self.failed, &mut self.status)
            && known.reason.is_some()
        {
            // No controller replaces a static pod that its node has failed, so it restarts.
            known.phase = None;
        }
        if self.failed.is_some() {
            // The containers may have outlived the agent that was stopping them.
            self.stop_within(FAILED_GRACE_SECONDS);
        }
        self.assignment = Some(assignment);
        if let Some(why) = blocked {
            self.setup = Setup::Blocked(why);
            return;
        }

        let Some(runtime) = runtime else { return };
        let pod = self.assignment.as_ref().map(|of| of.pod.clone()).unwrap_or_default();
        let base = runtime.isolates().then(|| Base::new(self.agent.clone(), pod));
        let supervisor = ctx.supervise(SupervisorSpec::new("containers", Strategy::OneForOne).unlimited());
        self.setup = Setup::Ready(Host { runtime: runtime.clone(), base, supervisor });

        let init = spec.init_containers.into_iter().flatten().map(|of| (Part::of_init(&of), of));
        self.init = init.map(|(part, of)| self.slot(of, part, &runtime)).collect();
        self.containers = spec.containers.into_iter().map(|of| self.slot(of, Part::Main, &runtime)).collect();
        self.hold_all();
    }

    fn slot(&mut self, container: ContainerV1, part: Part, runtime: &Arc<dyn Runtime>) -> Arc<Slot> {
        let pod = self.assignment.as_ref().map(|of| of.pod.clone()).unwrap_or_default();
        let policy = if may_complete(&pod) { RestartPolicy::OnFailure } else { self.policy() };
        let is_once = single_runs(&pod).any(|task| task == container.name);
        let restarts = Restarts::of(part, &container, policy).once(is_once);
        let stop = match part {
            Part::Sidecar => self.sidecar_stops.entry(container.name.clone()).or_default().subscribe(),
            _ => self.stop.subscribe(),
        };
        let (mut view, now) = (ContainerView::initial(first_reason(&pod)), Timestamp::now());
        if let Some(known) = self.known_status(&container.name, part) {
            view.recall(known, now);
        }
        let mut on_disk = self.agent.layout.attempts(&self.uid, &container.name).last().copied();

        if tasks(&pod).any(|task| task == container.name) {
            if on_disk.is_none() && !view.has_succeeded() && has_completed(&pod, &container.name) {
                let id = container_id::of(&self.uid, &container.name, view.restart_count);
                view.inherit_completion(format!("{}://{id}", runtime.name()), now);
            }
            // The status of a completed task is flushed, but the state of its runs is not.
            on_disk = on_disk.filter(|last| !view.is_over(&restarts) || *last > view.restart_count);
        }

        let slot = Arc::new(Slot {
            agent: self.agent.clone(),
            pod,
            spec: container,
            part,
            restarts: restarts.clone(),
            runtime: runtime.clone(),
            base: self.setup.base(),
            stop,
            volume_changed: Notify::new(),
            run: Run::found(part, restarts, view, on_disk, now).into(),
        });
        self.agent.pauses.register(&slot);
        slot
    }

    fn known_status(&self, name: &str, part: Part) -> Option<&ContainerStatus> {
        let status = self.status.as_ref()?;
        let list = match part {
            Part::Init | Part::Sidecar => &status.init_container_statuses,
            Part::Main => &status.container_statuses,
            Part::Ephemeral => &status.ephemeral_container_statuses,
        };
        list.as_ref()?.iter().find(|of| of.name == name)
    }

    /// Reconciles the pod: reads the current state and takes the next steps.
    fn evaluate(&mut self, ctx: &mut Ctx<Self>) {
        if self.phase == Phase::Finishing {
            return;
        }
        let Some(mut assignment) = self.agent.assignments.find(&self.uid) else {
            return ctx.stop(Exit::Normal);
        };
        if self.setup.blocked().is_some() && assignment.ip.is_none() {
            self.take_up(assignment.clone(), ctx);
            assignment = self.assignment.clone().unwrap_or(assignment);
        }
        self.assignment = Some(assignment.clone());
        self.order_stop(&assignment);
        self.watch_deadline(&assignment, ctx);
        self.take_up_ephemeral(&assignment.pod);
        let mut stopping = self.stop.borrow().is_some();
        if !stopping && self.is_done(&assignment) {
            // Sidecars and ephemeral containers have nothing left to serve.
            (self.done, stopping) = (true, true);
            self.stop_within(own_grace(&assignment.pod));
        }
        match stopping {
            true => {
                self.watch_time(ctx);
                self.stop_sidecars(ctx);
            }
            false => {
                self.resize(&assignment, ctx);
                self.replace_changed(&assignment, ctx);
                self.restart_all(&assignment, ctx);
            }
        }

        for slot in self.due(stopping) {
            self.supervise(slot, ctx);
        }
        let removed = assignment.stop.is_some_and(|stop| stop.removed);
        if !removed {
            self.report(&assignment);
        }
        let idle = self.is_idle();
        if stopping && idle && removed {
            return self.finish(assignment, ctx);
        }
        if stopping && idle {
            self.release(&assignment);
        }
        if stopping && idle && assignment.pod.metadata.deletion_timestamp.is_some() {
            self.report_termination(&assignment, ctx);
        }
    }

    fn is_idle(&self) -> bool {
        self.slots().all(|slot| slot.is_idle())
    }

    fn slots(&self) -> impl Iterator<Item = &Arc<Slot>> {
        self.init.iter().chain(&self.containers).chain(&self.ephemeral)
    }

    /// Adds the ephemeral containers that are new in the spec.
    fn take_up_ephemeral(&mut self, pod: &Pod) {
        let Some(runtime) = self.setup.runtime() else { return };
        let all = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let new = all.filter(|of| !self.ephemeral.iter().any(|slot| slot.name() == of.name));
        for container in new.filter_map(ephemeral_container).collect::<Vec<_>>() {
            let slot = self.slot(container, Part::Ephemeral, &runtime);
            self.ephemeral.push(slot);
        }
    }

    /// The containers that need an actor and have none. With `over`, or before a restart of all containers, only those
    /// that are already running, so that they can be stopped.
    fn due(&self, over: bool) -> Vec<Arc<Slot>> {
        let wanted = |slot: &&Arc<Slot>| !self.supervised.contains(slot.name()) && slot.run.lock().wants_actor();
        if over || self.is_held() {
            return self.slots().filter(|slot| slot.run.lock().is_open()).filter(wanted).cloned().collect();
        }
        let views = |slots: &[Arc<Slot>]| slots.iter().map(|slot| slot.view()).collect::<Vec<_>>();
        let hooks: Vec<bool> = self.containers.iter().map(|slot| slot.has_post_start()).collect();
        let plan = plan(&views(&self.init), &views(&self.containers), &hooks);
        let init = plan.init.into_iter().filter_map(|index| self.init.get(index));
        let containers = plan.containers.into_iter().filter_map(|index| self.containers.get(index));
        // Ephemeral containers do not wait for init containers, so that a stuck pod can be debugged.
        init.chain(containers).chain(&self.ephemeral).filter(wanted).cloned().collect()
    }

    fn policy(&self) -> RestartPolicy {
        let spec = self.assignment.as_ref().and_then(|of| of.pod.spec.as_ref());
        spec.map_or(RestartPolicy::Always, RestartPolicy::of)
    }

    fn supervise(&mut self, slot: Arc<Slot>, ctx: &mut Ctx<Self>) {
        let Some(supervisor) = self.setup.supervisor() else { return };
        self.supervised.insert(slot.name().to_owned());
        slot.run.lock().take_up();
        let (me, of) = (ctx.self_ref(), slot.clone());
        let child = ChildSpec::actor(slot.name(), move || ContainerActor::new(of.clone(), me.clone()))
            .restart(slot.restarts.restart())
            .shutdown(Shutdown::Brutal) // the actor needs no cleanup, and the container keeps running
            .backoff(crash_loop::backoff(self.agent.config.crash_loop));
        ctx.pipe(async move { supervisor.start_child(child).await }, move |actor, started, ctx| match started {
            // The supervisor never restarts this actor. If the actor crashes, its container still needs one, or its exit would go unnoticed.
            Ok(pid) if slot.restarts.restart() == Restart::Temporary => {
                ctx.pipe(async move { pid.exited().await }, move |actor, exit, ctx| {
                    // This pod actor also kills container actors, but only idle ones.
                    if matches!(exit, Exit::Panic { .. }) || exit == Exit::Killed && slot.run.lock().is_open() {
                        actor.supervise_later(&slot, ctx);
                    }
                });
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    error = %in_one_line(&error),
                    container = slot.name(),
                    "cannot start the actor of a container"
                );
                actor.supervise_later(&slot, ctx);
            }
        });
    }

    fn supervise_later(&mut self, slot: &Slot, ctx: &mut Ctx<Self>) {
        slot.run.lock().let_go();
        self.supervised.remove(slot.name());
        ctx.send_after(Duration::from_millis(ADDRESS_RETRY_MS), Wake);
    }

    fn report(&mut self, assignment: &Assignment) {
        let status = self.current_status(assignment);
        if self.status.as_ref() != Some(&status) {
            let phase_before = self.status.as_ref().and_then(|known| known.phase.as_deref());
            if (phase_before, status.phase.as_deref()) == (Some("Pending"), Some("Running")) {
                let took = Timestamp::now().duration_since(assignment.accepted_at);
                self.agent.counts.pod_started.record(took.as_secs_f64().max(0.0));
            }
            self.agent.layout.queue_status(&self.uid, &status);
            self.agent.board.request(&self.uid);
            self.status = Some(status.clone());
        }

        let is_ready = status.conditions.iter().flatten().any(|of| of.type_ == "Ready" && of.status == "True");
        let is_presumed = is_ready && self.slots().any(|slot| slot.run.lock().is_presumed_ready());
        if !is_presumed && self.agent.board.is_requested(&self.uid) {
            self.agent.board.put(self.report_of(assignment, status));
        }
    }

    fn report_of(&self, assignment: &Assignment, status: PodStatus) -> PodReport {
        let slots = self.init.iter().chain(&self.containers);
        let peak = |slot: &Arc<Slot>| Some((slot.name().to_owned(), slot.view().last?.memory_peak_bytes?));
        PodReport {
            namespace: assignment.namespace().to_owned(),
            name: assignment.name().to_owned(),
            uid: self.uid.clone(),
            status,
            memory_peaks: slots.filter_map(peak).collect(),
        }
    }

    /// Whether the main containers have succeeded or failed permanently, ignoring sidecars.
    fn is_done(&self, assignment: &Assignment) -> bool {
        self.status_while(false, assignment).phase.as_deref().is_some_and(has_ended)
    }

    fn current_status(&self, assignment: &Assignment) -> PodStatus {
        self.status_while(!self.is_idle(), assignment)
    }

    /// Computes the status. `runs` is whether any container is or may be running.
    fn status_while(&self, runs: bool, assignment: &Assignment) -> PodStatus {
        let pod = &assignment.pod;
        let spec = pod.spec.as_ref();
        let count = |of: Option<&Vec<ContainerV1>>| of.map_or(0, Vec::len);
        let waiting = || {
            let reason = first_reason(pod);
            let state =
                RunState::Waiting { reason: reason.to_owned(), message: self.setup.blocked().map(str::to_owned) };
            ContainerView { state, ..ContainerView::initial(reason) }
        };
        // A later agent learns the containers' exits one at a time.
        let known = self.status.as_ref().and_then(|status| status.phase.as_deref());
        let (is_idle, is_over) = (self.is_idle(), known.is_some_and(has_ended));
        // A halting node starts nothing more.
        let halts = self.agent.halt.includes(&self.uid) && self.stop.borrow().is_some() && is_idle && !is_over;
        let stays = |view: ContainerView| if halts { view.with_its_node() } else { view };
        let views = |slots: &[Arc<Slot>], specs: usize| -> Vec<ContainerView> {
            if slots.is_empty() {
                return vec![stays(waiting()); specs];
            }
            let view =
                |slot: &Arc<Slot>| ContainerView { allocated: Some(assignment.allocated(&slot.spec)), ..slot.view() };
            slots.iter().map(view).map(stays).collect()
        };
        // New ephemeral containers may be listed before existing ones.
        let added = spec.into_iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let ephemeral = added.map(|of| {
            let slot = self.ephemeral.iter().find(|slot| slot.name() == of.name);
            slot.map_or_else(waiting, |slot| slot.view())
        });
        let host_ip = self.agent.config.node_ip().to_string();
        let pod_ips = if self.setup.blocked().is_some() { Vec::new() } else { self.agent.pod_ips(&self.uid) };
        let make = match pod.metadata.deletion_timestamp.is_some() && (is_idle || is_over) {
            true => last_pod_status,
            false => pod_status,
        };
        let mut status = make(&Facts {
            pod,
            init: &views(&self.init, count(spec.and_then(|spec| spec.init_containers.as_ref()))),
            containers: &views(&self.containers, count(spec.map(|spec| &spec.containers))),
            ephemeral: &ephemeral.collect::<Vec<_>>(),
            host_ip: &host_ip,
            pod_ips: &pod_ips,
            start_time: assignment.accepted_at,
            runs,
            failed: self.failed.as_ref(),
            holding: &self.holding(assignment),
            previous: self.status.as_ref(),
            now: Timestamp::now(),
        });
        Base::report_image_volumes(self.setup.base().as_deref(), &mut status, self.status.as_ref());
        self.with_shared(status, assignment)
    }
}

impl Actor for PodActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let Some(assignment) = self.agent.assignments.find(&self.uid) else {
            ctx.stop(Exit::Normal);
            return Ok(());
        };
        self.order_stop(&assignment);
        self.take_up(assignment, ctx);
        self.evaluate(ctx);
        Ok(())
    }
}

impl Handler<Wake> for PodActor {
    fn handle(&mut self, _: Wake, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.evaluate(ctx);
        ().into()
    }
}

impl Handler<Fail> for PodActor {
    fn handle(&mut self, order: Fail, ctx: &mut Ctx<Self>) -> Reply<()> {
        let over = self.status.as_ref().and_then(|status| status.phase.as_deref());
        if order.uid == self.uid && !over.is_some_and(has_ended) {
            if !self.done {
                let Failure { reason, message, .. } = order.failure.clone();
                if let Some(known) = &self.assignment {
                    self.agent.recorder.pod(&known.pod, None, EventType::Warning, reason, message);
                }
                self.failed = Some(order.failure);
            }
            self.stop_within(order.grace_seconds);
            self.evaluate(ctx);
        }
        ().into()
    }
}

impl Handler<AwaitReplacement> for PodActor {
    fn handle(&mut self, AwaitReplacement { uid }: AwaitReplacement, ctx: &mut Ctx<Self>) -> Reply<()> {
        if uid == self.uid {
            self.awaits_replacement = true;
            self.evaluate(ctx);
        }
        ().into()
    }
}

impl Handler<BacksOff> for PodActor {
    fn handle(&mut self, BacksOff { container, attempt, after }: BacksOff, ctx: &mut Ctx<Self>) -> Reply<()> {
        // The container's actor exited with its run, so the timer runs here.
        ctx.pipe(tokio::time::sleep(after), move |actor, (), ctx| {
            if let Some(slot) = actor.slots().find(|slot| slot.name() == container) {
                slot.run.lock().backs_off(attempt);
            }
            actor.evaluate(ctx);
        });
        ().into()
    }
}

impl Handler<HasStopped> for PodActor {
    fn handle(&mut self, _: HasStopped, ctx: &mut Ctx<Self>) -> Reply<bool> {
        // Only an evaluation notices the order.
        if self.phase == Phase::Running {
            self.evaluate(ctx);
        }
        (self.phase >= Phase::Released).into()
    }
}

impl Handler<WhichUid> for PodActor {
    fn handle(&mut self, _: WhichUid, _: &mut Ctx<Self>) -> Reply<String> {
        let uid = if self.phase == Phase::Finishing { String::new() } else { self.uid.clone() };
        uid.into()
    }
}
