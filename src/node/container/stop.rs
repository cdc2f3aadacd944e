//! The end of a container that is told to end: its hook, its signal, patience, SIGKILL.
//!
//! Called by the Container actor; the Pod actor runs the hooks of sidecars, which must not wait until it is their turn. The rules are the
//! kubelet's (`killContainer`).
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Ctx, Handler, Message, Reply, Step};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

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

/// From its signal on a container has at least this, however short its grace is or whatever its hook left of it (kubelet's
/// `minimumGracePeriodInSeconds`).
pub(crate) const AFTER_SIGNAL_MIN: Duration = Duration::from_secs(2);
const KILL_RETRY_MS: u64 = 500;

/// The container ends, and begins anew whatever its pod's restartPolicy is.
pub(crate) struct Replace {
    /// As an event tells it, behind the container's name.
    pub why: &'static str,
}
impl Message for Replace {
    type Reply = ();
}

impl Handler<Replace> for ContainerActor {
    fn handle(&mut self, Replace { why }: Replace, ctx: &mut Ctx<Self>) -> Reply<()> {
        // One that is told to end already begins anew, or is not to.
        if self.probes.is_some() && !self.must_stop() {
            self.slot.event(EventType::Normal, "Killing", format!("Container {} {why}", self.slot.name()));
            self.end_within(self.slot.grace(), Ending::Replaced, ctx);
        }
        ().into()
    }
}

impl ContainerActor {
    /// Has the container end within this time, or sooner if its pod is to.
    pub(super) fn end_within(&mut self, grace: Duration, how: Ending, ctx: &mut Ctx<Self>) {
        self.probes = None;
        let Some(container) = self.update(|run| run.end(how)) else { return };
        let mut time = Time::of(&self.slot, Some(Instant::now() + grace.min(seconds(u64::MAX))));
        ctx.spawn(async move {
            time.run_hook(&container).await;
            time.end(container).await;
        });
    }

    /// The pod is to stop. Whatever is being started is stopped once it has started.
    pub(super) fn stop_now(&mut self, ctx: &mut Ctx<Self>) {
        let how = if self.slot.is_deleted() { Ending::Deleted } else { Ending::Stopped };
        if how == Ending::Stopped {
            self.probes = None;
        }
        let Some(container) = self.update(|run| run.end(how)) else { return };
        self.slot.event(EventType::Normal, "Killing", format!("Stopping container {}", self.slot.name()));
        let mut time = Time::of(&self.slot, None);
        ctx.spawn(async move {
            // The Pod actor has seen to the hook of a sidecar.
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

    /// Whether its pod is being deleted, and not ended by its node.
    fn is_deleted(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| known.pod.metadata.deletion_timestamp.is_some())
    }

    /// The pod's fencing as it is now: a default one can be lifted while it runs.
    pub(super) fn fencing(&self) -> Fencing {
        self.agent.assignments.find(self.uid()).map_or_else(|| fencing(&self.pod), |known| fencing(&known.pod))
    }

    fn is_fenced(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| known.is_fenced())
    }

    fn has_no_grace(&self) -> bool {
        self.agent.assignments.find(self.uid()).is_some_and(|known| ordered_grace(&known) == Some(0))
    }

    /// The end of a run, with the reason for it where the run was killed for want of a lease: by this agent, or by a shim, which looks at the lease
    /// itself and may be quicker. Of shims people need not know.
    pub(super) fn explain(&self, exit: ExitStatus) -> ExitStatus {
        let was_killed = exit.code == SIGKILL_EXIT_CODE && exit.reason.is_none();
        // Not one that is found dead: it may have ended with an earlier agent.
        let was_watched = self.run.lock().running().is_some();
        if exit.message.as_deref() == Some(SHIM_KILLED) {
            return ExitStatus { message: Some(KILLED_WITH[usize::from(was_watched)].to_owned()), ..exit };
        }
        let is_cut_off = || match self.fencing() {
            Fencing::Off => false,
            Fencing::NodeLease => self.agent.leases.node.is_over() || self.is_fenced(),
            Fencing::Lease(_) => self.agent.leases.left(self.uid()).is_zero() || self.is_fenced(),
        };
        if was_killed && was_watched && !self.agent.halt.is_ordered() && is_cut_off() {
            self.event(EventType::Warning, NODE_STOPPED, format!("Container {} was stopped: {CUT_OFF}", self.name()));
            return exit.because(NODE_STOPPED, CUT_OFF);
        }
        exit
    }

    /// Whether nothing of it is to be started. An agent that stood still hears at once that its lease has lapsed and that it is held again. So the
    /// assignment counts, too: the Pod actor may hear of the order when a start is allowed already.
    pub(super) fn must_stop(&self) -> bool {
        self.stop.borrow().is_some() || self.run.lock().is_held() || self.must_end_at_once()
    }

    /// Who must never run twice may be running elsewhere already.
    fn must_end_at_once(&self) -> bool {
        self.agent.halt.is_at_once() || self.fencing() != Fencing::Off && self.has_no_grace()
    }
}

/// The time that a container has for its end: until its own deadline or that of its pod, whichever is earlier. The latter may be brought
/// forward at any time.
pub(crate) struct Time {
    slot: Arc<Slot>,
    own: Option<Instant>,
    order: watch::Receiver<Option<Instant>>,
}

impl Time {
    fn of(slot: &Arc<Slot>, own: Option<Instant>) -> Self {
        Self { slot: slot.clone(), own, order: slot.stop.clone() }
    }

    /// That of a sidecar whose turn has not come: it has what `pod` says.
    pub(crate) fn of_sidecar(slot: &Arc<Slot>, pod: watch::Receiver<Option<Instant>>) -> Self {
        Self { slot: slot.clone(), own: None, order: pod }
    }

    fn deadline(&self) -> Instant {
        match (self.own, *self.order.borrow()) {
            (Some(own), Some(ordered)) => own.min(ordered),
            (one, other) => one.or(other).unwrap_or_else(Instant::now),
        }
    }

    /// Resolves when it is over. `signalled`: when the container was asked to end.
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

    /// Nobody is to be sent to a container that has been told to go.
    pub(crate) async fn withdrawn(&mut self, container: &Arc<dyn Container>) {
        let slot = self.slot.clone();
        if slot.has_no_grace() || slot.is_fenced() {
            return;
        }
        tokio::select! {
            biased;
            () = self.over(None) => {}
            _ = container.wait() => {}
            () = withdrawn(&slot.agent, slot.uid()) => {}
        }
    }

    /// Runs the preStop hook, if there is one and time for it.
    pub(crate) async fn run_hook(&mut self, container: &Arc<dyn Container>) {
        let slot = self.slot.clone();
        let Some(hook) = slot.pre_stop().filter(|_| self.deadline() > Instant::now()) else { return };
        let _step = Step::of_uuid(slot.uid(), "preStop hook", slot.name());
        let pods = slot.agent.config.pod_reach.clone();
        tokio::select! {
            result = hook.run(container, HOOK_MAX, &pods) => if let Err(error) = result {
                // As a kubelet: what a hook says may be a secret, and whoever reads events may not read logs of the node.
                tracing::info!(pod = slot.of_pod(), container = slot.name(), %error, "a preStop hook failed");
                slot.event(EventType::Warning, "FailedPreStopHook", "PreStopHook failed".to_owned());
            },
            () = self.over(None) => {}
            _ = container.wait() => {}
        }
    }

    /// The signal, patience, SIGKILL. Resolves when the container has ended.
    async fn end(mut self, container: Arc<dyn Container>) {
        let _step = Step::of_uuid(self.slot.uid(), "stop container", self.slot.name());
        if !self.slot.must_end_at_once() {
            let signalled = Instant::now();
            if let Err(error) = container.ask_to_end().await {
                tracing::warn!(error = %in_one_line(&error), container = container.id(), "cannot ask a container to stop");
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
    async fn nothing_begins_of_a_pod_that_was_just_fenced_though_its_actor_has_not_heard_of_it() {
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
        // What the Pod actor orders.
        let (_order, stop) = watch::channel(None);
        let slot = Slot {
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
    }
}
