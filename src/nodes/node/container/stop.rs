//! Stops a container: preStop hook, stop signal, grace period, SIGKILL. The rules are the kubelet's (`killContainer`).
//!
//! Called by the Container actor. The Pod actor runs the hooks of sidecars, because those must not wait for the
//! sidecar's turn to stop.
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Ctx, Handler, Message, Reply, Step};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::freeze::Hold;
use super::run::{Ending, Part};
use super::{ContainerActor, HOOK_MAX, Slot};
use crate::control_plane::EventType;
use crate::pod::ordered_grace;
use crate::prober::ProbeAction;
use crate::services::withdrawn;
use phalanx_api::kinds::{CUT_OFF, KILLED_WITH, NODE_STOPPED};
use phalanx_pods::failover::{Fencing, fencing};
use phalanx_runtime::{Container, ExitStatus, SHIM_KILLED, SIGKILL_EXIT_CODE};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::seconds;

/// The minimum time between the stop signal and SIGKILL, however little of the grace period is left (the kubelet's
/// `minimumGracePeriodInSeconds`).
pub(crate) const AFTER_SIGNAL_MIN: Duration = Duration::from_secs(2);
const KILL_RETRY_MS: u64 = 500;
/// How much of its grace period a container waits for its stop order to be saved. If the agent dies before that, the
/// next one may restart the container until it has reached the control plane.
pub(super) const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Stops the container and restarts it, regardless of the pod's `restartPolicy`.
pub(crate) struct Replace {
    /// The reason, which follows the container's name in the event.
    pub why: &'static str,
}
impl Message for Replace {
    type Reply = ();
}

impl Handler<Replace> for ContainerActor {
    fn handle(&mut self, Replace { why }: Replace, ctx: &mut Ctx<Self>) -> Reply<()> {
        // A container that is already stopping either restarts anyway or must not restart.
        if self.probes.is_some() && !self.must_stop() {
            self.slot.event(EventType::Normal, "Killing", format!("Container {} {why}", self.slot.name()));
            self.end_within(self.slot.grace(), Ending::Replaced, ctx);
        }
        ().into()
    }
}

impl ContainerActor {
    /// Stops the container within `grace`, or by the pod's deadline if that is earlier.
    pub(super) fn end_within(&mut self, grace: Duration, how: Ending, ctx: &mut Ctx<Self>) {
        self.probes = None;
        let Some(container) = self.update(|run| run.end(how)) else { return };
        let mut time = Time::of(&self.slot, Some(Instant::now() + grace.min(seconds(u64::MAX))));
        ctx.spawn(async move {
            time.run_hook(&container).await;
            time.end(container).await;
        });
    }

    /// Stops the container because its pod must stop. A container that is starting is stopped once it has started.
    pub(super) fn stop_now(&mut self, ctx: &mut Ctx<Self>) {
        let how = if self.slot.is_deleted() { Ending::Deleted } else { Ending::Stopped };
        if how == Ending::Stopped {
            self.probes = None;
        }
        let Some(container) = self.update(|run| run.end(how)) else { return };
        self.slot.event(EventType::Normal, "Killing", format!("Stopping container {}", self.slot.name()));
        let mut time = Time::of(&self.slot, None);
        ctx.spawn(async move {
            // The Pod actor runs the hook of a sidecar.
            if time.slot.part != Part::Sidecar {
                time.withdrawn(&container).await;
                time.run_hook(&container).await;
            }
            time.end(container).await;
        });
    }
}

impl Slot {
    fn pre_stop(&self) -> Option<ProbeAction> {
        let hook = self.spec.lifecycle.as_ref()?.pre_stop.as_ref()?;
        Some(ProbeAction::of_hook(hook, &self.spec, self.pod_ip()))
    }

    /// Whether the pod is being deleted, as opposed to being stopped by its node.
    fn is_deleted(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| known.pod.metadata.deletion_timestamp.is_some())
    }

    /// The pod's current fencing mode. A default mode can be lifted while the pod runs.
    pub(super) fn fencing(&self) -> Fencing {
        self.agent.assignments.find(self.uid()).map_or_else(|| fencing(&self.pod), |known| fencing(&known.pod))
    }

    fn is_fenced(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| known.is_fenced())
    }

    fn has_no_grace(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| ordered_grace(&known) == Some(0))
    }

    /// Adds the reason to an exit if the run was killed because the node lost its lease. The killer is either this
    /// agent or the shim, which checks the lease itself and may be faster. The message does not mention the shim.
    pub(super) fn explain(&self, exit: ExitStatus) -> ExitStatus {
        let exit = super::restarts::after_oom_kill(self.part, exit);
        let was_killed = exit.code == SIGKILL_EXIT_CODE && exit.reason.is_none();
        // This does not apply to a container that was found dead: it may have ended with an earlier agent.
        let was_watched = self.run.lock().running().is_some();
        if exit.message.as_deref() == Some(SHIM_KILLED) {
            return ExitStatus { message: Some(KILLED_WITH[usize::from(was_watched)].to_owned()), ..exit };
        }
        let is_cut_off = || match self.fencing() {
            Fencing::Off => false,
            Fencing::NodeLease => self.agent.leases.node.is_over() || self.is_fenced(),
            Fencing::Lease(_) => self.agent.leases.left(self.uid()).is_zero() || self.is_fenced(),
        };
        if was_killed && was_watched && !self.agent.halt.includes(self.uid()) && is_cut_off() {
            self.event(EventType::Warning, NODE_STOPPED, format!("Container {} was stopped: {CUT_OFF}", self.name()));
            return exit.because(NODE_STOPPED, CUT_OFF);
        }
        exit
    }

    /// Whether the container must not be started.
    ///
    /// An agent that was stalled learns at the same moment that its lease expired and that it is renewed. The Pod actor
    /// may then receive the stop order after starts are allowed again, so the assignment is checked too.
    pub(super) fn must_stop(&self) -> bool {
        self.is_paused() || self.must_stay_stopped()
    }

    /// Like [`Self::must_stop`], but not because of a pause.
    pub(super) fn must_stay_stopped(&self) -> bool {
        self.stop.borrow().is_some() || self.run.lock().is_held() || self.must_end_at_once()
    }

    /// Waits until the next agent would know the pod, and returns whether the container may still be started.
    pub(super) async fn may_start(&self) -> bool {
        let mut stop = self.stop.clone();
        tokio::select! {
            () = self.agent.layout.saved(self.uid()) => !self.must_stop(),
            Ok(_) = stop.wait_for(Option::is_some) => false,
        }
    }

    /// Whether the pod is exclusive and may already be running on another node.
    fn must_end_at_once(&self) -> bool {
        self.agent.halt.is_at_once() || self.fencing() != Fencing::Off && self.has_no_grace()
    }
}

/// The time that a container has to stop: until its own deadline or its pod's, whichever is earlier. The pod's deadline
/// can be brought forward at any time. No backup freezes the pod in this time.
pub(crate) struct Time {
    slot: Arc<Slot>,
    own: Option<Instant>,
    order: watch::Receiver<Option<Instant>>,
    _hold: Hold,
}

impl Time {
    pub(super) fn of(slot: &Arc<Slot>, own: Option<Instant>) -> Self {
        Self { slot: slot.clone(), own, order: slot.stop.clone(), _hold: slot.interrupt_freeze() }
    }

    /// The time of a sidecar that is waiting for its turn to stop. `pod` is the deadline.
    pub(crate) fn of_sidecar(slot: &Arc<Slot>, pod: watch::Receiver<Option<Instant>>) -> Self {
        Self { slot: slot.clone(), own: None, order: pod, _hold: slot.interrupt_freeze() }
    }

    fn deadline(&self) -> Instant {
        match (self.own, *self.order.borrow()) {
            (Some(own), Some(ordered)) => own.min(ordered),
            (one, other) => one.or(other).unwrap_or_else(Instant::now),
        }
    }

    /// Resolves when the time is up. `signalled` is when the container received its stop signal.
    async fn over(&mut self, signalled: Option<Instant>) {
        loop {
            let least = signalled.filter(|_| !self.slot.must_end_at_once()).map(|at| at + AFTER_SIGNAL_MIN);
            let deadline = least.map_or(self.deadline(), |least| self.deadline().max(least));
            tokio::select! {
                () = sleep_until(deadline) => return,
                changed = self.order.changed() => if changed.is_err() {
                    return sleep_until(deadline).await;
                }
            }
        }
    }

    /// Waits until traffic is no longer routed to the stopping container, and its stop order is saved.
    pub(crate) async fn withdrawn(&mut self, container: &Arc<dyn Container>) {
        let slot = self.slot.clone();
        if slot.has_no_grace() || slot.is_fenced() {
            return;
        }
        let saved = tokio::time::timeout(SAVE_TIMEOUT, slot.agent.layout.saved(slot.uid()));
        tokio::select! {
            biased;
            () = self.over(None) => {}
            _ = container.wait() => {}
            _ = futures::future::join(withdrawn(&slot.agent, slot.uid()), saved) => {}
        }
    }

    /// Runs the preStop hook, if there is one and time for it.
    pub(crate) async fn run_hook(&mut self, container: &Arc<dyn Container>) {
        let slot = self.slot.clone();
        let Some(hook) = slot.pre_stop().filter(|_| self.deadline() > Instant::now()) else { return };
        // The hook may stop the container itself.
        slot.record_stop().await;
        let _step = Step::of_uuid(slot.uid(), "preStop hook", slot.name());
        let pods = slot.agent.config.pod_reach.clone();
        let run = async {
            let _hold = slot.agent.thawed(slot.uid()).await;
            hook.run(container, HOOK_MAX, &pods).await
        };
        tokio::select! {
            result = run => if let Err(error) = result {
                // Like the kubelet, keep the hook's output out of the event: it may contain secrets, and more people
                // can read events than node logs.
                tracing::info!(pod = slot.of_pod(), container = slot.name(), %error, "a preStop hook failed");
                slot.event(EventType::Warning, "FailedPreStopHook", "PreStopHook failed".to_owned());
            },
            () = self.over(None) => {}
            _ = container.wait() => {}
        }
    }

    /// Sends the stop signal, waits for the grace period, and sends SIGKILL. Resolves when the container has exited.
    pub(super) async fn end(mut self, container: Arc<dyn Container>) {
        let _step = Step::of_uuid(self.slot.uid(), "stop container", self.slot.name());
        if !self.slot.must_end_at_once() {
            self.slot.record_stop().await;
            let signalled = Instant::now();
            if let Err(error) = container.ask_to_end().await {
                tracing::warn!(error = %in_one_line(&error), container = container.id(), "cannot send the stop signal to a container");
            }
            tokio::select! {
                biased;
                _ = container.wait() => return,
                () = self.over(Some(signalled)) => {}
            }
        }
        loop {
            if let Err(error) = container.kill().await {
                tracing::warn!(error = %in_one_line(&error), container = container.id(), "cannot kill a container");
            }
            if tokio::time::timeout(Duration::from_millis(KILL_RETRY_MS), container.wait()).await.is_ok() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use phalanx_runtime::Runtimes;
    use phalanx_runtime::sim::SimRuntime;
    use serde_json::json;

    use super::*;
    use crate::container::{Restarts, Run};
    use crate::disk::{Assignment, StopOrder};
    use crate::status::{ContainerView, RestartPolicy};
    use crate::volumes::tests::Objects;
    use crate::{Agent, AgentConfig};

    #[tokio::test]
    async fn fenced_pod_starts_nothing_before_its_actor_is_notified() {
        let dir = tempfile::tempdir().unwrap();
        let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
        let runtime = runtimes.select(None).unwrap();
        let agent = Agent::new(AgentConfig::new("n1", dir.path()), runtimes, Arc::new(Objects::default())).unwrap();
        let annotations = json!({"phalanx.dev/exclusive": "true"});
        let metadata = json!({"name": "db", "namespace": "default", "uid": "u1", "annotations": annotations});
        let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}]}});
        let assigned = json!({"pod": pod, "ip": null, "accepted_at": "2026-01-01T00:00:00Z", "stop": null});
        let assigned: Assignment = serde_json::from_value(assigned).unwrap();
        let spec = assigned.pod.spec.as_ref().unwrap().containers[0].clone();
        let restarts = Restarts::of(Part::Main, &spec, RestartPolicy::Always);
        let view = ContainerView::initial("ContainerCreating");
        // The Pod actor's stop order.
        let (_order, stop) = watch::channel(None);
        let slot = Slot {
            volume_changed: tokio::sync::Notify::new(),
            agent: agent.clone(),
            pod: assigned.pod.clone(),
            spec,
            part: Part::Main,
            restarts: restarts.clone(),
            runtime,
            base: None,
            stop,
            run: Run::found(Part::Main, restarts, view, None, Timestamp::now()).into(),
        };
        agent.assignments.put(assigned.clone());
        assert!(!slot.must_stop());
        let order = StopOrder { grace_seconds: 0, removed: true, fenced: true };
        agent.assignments.stage(Assignment { stop: Some(order), ..assigned });
        assert!(slot.must_stop());

        // A later write would create the temporary directory again.
        agent.assignments.layout().flush();
    }
}
