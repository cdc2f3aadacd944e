//! Terminates a pod: stops its containers (sidecars last), releases the sandbox, and reports to the control plane once
//! drivers have released its volumes and devices. The remaining files are removed when the pod object is gone.
//!
//! Called only by the Pod actor, which decides when.
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use phalanx_actors::{Ctx, Exit, Retry};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::PodActor;
use crate::container::{Part, Time};
use crate::disk::Assignment;
use crate::eviction::EVICTED;
use crate::status::first_reason;
use crate::sync::{Finished, GRACE_SECONDS, SyncActor, is_exclusive, own_grace};
use crate::{Agent, RETRY_BACKOFF};
use phalanx_pods::has_ended;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::seconds;

/// The kubelet's minimum grace period. Only an exclusive pod can be stopped without any.
const GRACE_SECONDS_MIN: u64 = 1;
/// How long to wait for the notification that a terminated pod's object is gone, before asking again.
const REMOVAL_WAIT: Duration = Duration::from_secs(1);

/// How long the object of a terminated pod stays if it was deleted with a longer grace period than its own. Such a
/// client wants to observe the termination, which a kubelet is slow enough to allow. Other pods go at once, so that
/// their replacements do not wait.
const LINGER: Duration = Duration::from_secs(1);

/// The grace period in seconds, from the stop order or from the pod's deletion. `None` if the pod need not stop.
pub(crate) fn ordered_grace(assignment: &Assignment) -> Option<u64> {
    let meta = &assignment.pod.metadata;
    let deleted = meta
        .deletion_timestamp
        .is_some()
        .then(|| meta.deletion_grace_period_seconds.map_or(GRACE_SECONDS, |given| seconds(given).as_secs()));
    let ordered = assignment.stop.map(|stop| stop.grace_seconds);
    ordered.into_iter().chain(deleted).min()
}

/// How long a pod's object stays after its last container has exited.
fn stays_for(pod: &Pod) -> Duration {
    let given = pod.metadata.deletion_grace_period_seconds.map_or(0, |given| seconds(given).as_secs());
    if given > own_grace(pod) { LINGER } else { Duration::ZERO }
}

impl PodActor {
    /// Stops the sidecars in reverse order after all other containers have exited (KEP-753), or all at once at the
    /// pod's deadline. Their preStop hooks start immediately.
    pub(super) fn stop_sidecars(&mut self, ctx: &mut Ctx<Self>) {
        let Some(until) = *self.stop.borrow() else { return };
        let is_late = self.at_once || until <= Instant::now();
        if !is_late {
            self.run_hooks(ctx);
        }
        let mut is_its_turn = self.slots().filter(|slot| slot.part != Part::Sidecar).all(|slot| slot.is_idle());
        for slot in self.init.iter().rev().filter(|slot| slot.part == Part::Sidecar) {
            if !is_late && (!is_its_turn || self.hooks.get(slot.name()) == Some(&Hook::Running)) {
                return;
            }
            if let Some(stop) = self.sidecar_stops.get(slot.name()) {
                bring_forward(stop, until, self.at_once);
            }
            is_its_turn = slot.is_idle();
        }
    }

    /// Runs the preStop hooks of the sidecars that run, each once.
    fn run_hooks(&mut self, ctx: &mut Ctx<Self>) {
        let sidecars = self.init.iter().filter(|slot| slot.part == Part::Sidecar);
        let new = sidecars.filter(|slot| !self.hooks.contains_key(slot.name()));
        let new = new.filter_map(|slot| Some((slot.clone(), slot.run.lock().running().cloned()?)));
        for (slot, container) in new.collect::<Vec<_>>() {
            let name = slot.name().to_owned();
            self.hooks.insert(name.clone(), Hook::Running);
            let mut time = Time::of_sidecar(&slot, self.stop.subscribe());
            let hook = async move {
                time.withdrawn(&container).await;
                time.run_hook(&container).await;
            };
            ctx.pipe(hook, move |actor, (), ctx| {
                actor.hooks.insert(name, Hook::Done);
                actor.evaluate(ctx);
            });
        }
    }

    /// Orders the containers to stop if the pod must, or brings their deadline forward.
    pub(super) fn order_stop(&mut self, assignment: &Assignment) {
        let halt = &self.agent.halt;
        // A CSI driver's pod stops after the pods that use its volumes, as long as time remains.
        let is_due = halt.is_at_once() || halt.is_ordered() && !self.agent.volumes.drivers.need(&assignment.pod);
        let halted = is_due.then(|| own_grace(&assignment.pod));
        let Some(grace) = ordered_grace(assignment).into_iter().chain(halted).chain(halt.grace_of(&self.uid)).min()
        else {
            return;
        };
        if halt.is_at_once() || grace == 0 && is_exclusive(&assignment.pod) {
            if !std::mem::replace(&mut self.at_once, true) {
                // Wake every task that waits for a container, even if its deadline had already passed.
                self.stop.send_replace(Some(Instant::now()));
            }
            return;
        }
        self.stop_within(grace);
    }

    /// Stops the containers within `grace` seconds. Never extends an earlier deadline.
    pub(super) fn stop_within(&mut self, grace: u64) {
        bring_forward(&self.stop, Instant::now() + seconds(grace.max(GRACE_SECONDS_MIN)), false);
    }

    /// Schedules an evaluation at the pod's deadline.
    pub(super) fn watch_time(&mut self, ctx: &mut Ctx<Self>) {
        if self.phase.advance(Phase::Stopping) {
            ctx.pipe(passed(self.stop.subscribe()), |actor, (), ctx| actor.evaluate(ctx));
        }
    }

    /// Releases the sandbox of a finished pod. Its logs and status stay until it is deleted. Of an evicted pod only the
    /// status stays, because the node needs the space.
    pub(super) fn release(&mut self, assignment: &Assignment) {
        if !self.phase.advance(Phase::Released) {
            return;
        }
        let shared = self.setup.base().zip(self.setup.runtime());
        let evicted = self.failed.as_ref().is_some_and(|of| of.reason == EVICTED);
        let agent = self.agent.clone();
        let of = assignment.clone();
        phalanx_sys::spawn(async move {
            agent.layout.saved(of.uid()).await;
            if let Some((base, runtime)) = shared
                && let Err(error) = base.release(&*runtime).await
            {
                tracing::warn!(
                    error = %in_one_line(&error),
                    "cannot remove the sandbox of a finished pod; will retry when the pod is deleted"
                );
            }
            if evicted {
                let remove = move || {
                    agent.remove_content(&of);
                    // The disk may have been too full for the status before.
                    agent.layout.write_again();
                };
                let _ = phalanx_sys::spawn_blocking(remove).await;
            }
        });
    }

    /// Reports to the control plane that a deleted pod has terminated, and retries until that succeeds. The logs stay
    /// readable while finalizers keep the object.
    pub(super) fn report_termination(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        if !self.phase.advance(Phase::Reporting) {
            return;
        }
        let last = self.report_of(assignment, self.current_status(assignment));
        let agent = self.agent.clone();
        let assignment = assignment.clone();
        let base = self.setup.base();
        ctx.spawn(async move {
            let (namespace, name, uid) = (assignment.namespace(), assignment.name(), assignment.uid());

            // The status comes first, so that watchers see the exit codes.
            agent.board.deliver(last.clone()).await;
            tokio::time::sleep(stays_for(&assignment.pod)).await;
            if let Some(base) = &base {
                // As with a kubelet, wait for the drivers: once the object is gone, its volumes may be used elsewhere.
                base.wait_for_release().await;
            }

            let mut retry = Retry::new(&RETRY_BACKOFF);
            while !was_removed(&agent, uid) {
                let Err(error) = agent.control.pod_terminated(namespace, name, uid).await else { break };
                tracing::debug!(error = %in_one_line(&error), %namespace, %name, "cannot report the termination of a pod");
                tokio::time::sleep(retry.next_delay()).await;
            }
            tokio::time::sleep(REMOVAL_WAIT).await;
            if !was_removed(&agent, uid) {
                // Unless a finalizer keeps the object, the reply confirms that it is gone.
                agent.board.put(last);
            }
        });
    }

    /// The status from which a fenced pod's next launch continues: all containers restart, keeping their restart counts
    /// and last exits. A pod that had finished stays finished, because that may already have been reported and the pod
    /// replaced.
    fn status_for_relaunch(&self, assignment: &Assignment) -> PodStatus {
        let last_phase = self.status.as_ref().and_then(|status| status.phase.as_deref());
        if !self.done && !last_phase.is_some_and(has_ended) {
            let first = first_reason(&assignment.pod);
            self.slots().filter(|slot| !slot.has_completed()).for_each(|slot| slot.run.lock().reset(first));
        }
        self.current_status(assignment)
    }

    /// Cleans up after a stopped pod that is no longer assigned here or was fenced. The files of a fenced pod are kept,
    /// because it still exists.
    pub(super) fn finish(&mut self, assignment: Assignment, ctx: &mut Ctx<Self>) {
        self.phase = Phase::Finishing;
        self.agent.board.forget(&self.uid);
        let agent = self.agent.clone();
        let pods = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        let parent = pods.rsplit_once('/').map_or("", |(parent, _)| parent);
        let sync = ctx.system().named::<SyncActor>(&format!("{parent}/sync"));
        let uid = self.uid.clone();
        let base = self.setup.base();
        let runtime = self.setup.runtime();
        let kept = assignment.is_fenced().then(|| self.status_for_relaunch(&assignment));
        if let Some(status) = &kept {
            // The pod must be out of all Services as soon as the control plane hears from this node again.
            self.agent.board.put(self.report_of(&assignment, status.clone()));
        }
        let is_kept = kept.is_some();
        let clear = async move {
            // The address may be reassigned only after the sandbox is gone.
            if let (Some(base), Some(runtime)) = (base, runtime) {
                let mut retry = Retry::new(&RETRY_BACKOFF);
                while let Err(error) = base.release(&*runtime).await {
                    tracing::warn!(error = %in_one_line(&error), "cannot remove the sandbox of a pod");
                    tokio::time::sleep(retry.next_delay()).await;
                }
            }
            agent.layout.saved(&uid).await;
            let remove = move || match &kept {
                Some(status) => {
                    // Save the status first, in case the agent crashes. The `sync` actor removes the status of other
                    // pods.
                    agent.layout.write_status(assignment.uid(), status);
                    agent.layout.remove_containers(assignment.uid());
                }
                None => agent.remove_content(&assignment),
            };
            let _ = phalanx_sys::spawn_blocking(remove).await;
            // If `sync` is restarting, it finds the assignment and starts a Pod actor that repeats this cleanup.
            let _ = sync.ask(Finished { uid, is_kept }).await;
        };
        ctx.pipe(clear, |_, (), ctx| ctx.stop(Exit::Normal));
    }
}

/// How far the pod's termination has progressed. It only moves forward, and `Finishing` can follow any phase from
/// `Stopping` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Running,
    /// The containers must stop, and a task waits for their deadline.
    Stopping,
    /// All containers have exited, and the sandbox is being released or gone.
    Released,
    /// The pod was deleted, and its termination is being reported to the control plane.
    Reporting,
    /// The pod is no longer assigned here, or was fenced. The actor cleans up and exits.
    Finishing,
}

impl Phase {
    /// Moves on to `next`. Returns false if that phase was reached before, so that its work starts only once.
    fn advance(&mut self, next: Self) -> bool {
        let is_new = *self < next;
        *self = next.max(*self);
        is_new
    }
}

/// The progress of a sidecar's preStop hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Running,
    Done,
}

/// Sets a deadline, but never a later one. With `always`, notifies receivers even if nothing changed.
fn bring_forward(stop: &watch::Sender<Option<Instant>>, deadline: Instant, always: bool) {
    stop.send_if_modified(|stop| match stop {
        Some(before) if *before <= deadline => always,
        _ => {
            *stop = Some(deadline);
            true
        }
    });
}

/// Waits until a deadline has passed, following any changes to it.
async fn passed(mut stop: watch::Receiver<Option<Instant>>) {
    loop {
        let deadline = *stop.borrow_and_update();
        let deadline = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = deadline => return,
            changed = stop.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

/// Whether the control plane has unassigned the pod from this node.
fn was_removed(agent: &Agent, uid: &str) -> bool {
    agent.assignments.find(uid).is_none_or(|known| known.stop.is_some_and(|stop| stop.removed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_phase_is_entered_once_although_every_evaluation_requests_it() {
        let mut phase = Phase::Running;
        let mut evaluate = || [Phase::Stopping, Phase::Released, Phase::Reporting].map(|next| phase.advance(next));

        assert_eq!(evaluate(), [true; 3]);
        assert_eq!(evaluate(), [false; 3]);
        assert_eq!(phase, Phase::Reporting);
    }

    #[test]
    fn pod_with_extended_grace_period_stays_visible_after_stopping() {
        let stays = |own: Option<i64>, given: i64| {
            let pod = json!({"metadata": {"deletionGracePeriodSeconds": given},
                "spec": {"containers": [], "terminationGracePeriodSeconds": own}});
            stays_for(&serde_json::from_value(pod).unwrap())
        };
        for (own, given) in [(None, 60), (Some(0), 60), (Some(0), 1), (Some(5), i64::MAX)] {
            assert_eq!(stays(own, given), LINGER, "{own:?} {given}");
        }
        // With the pod's own grace period or less, a replacement may be waiting for the name.
        for (own, given) in [(None, 30), (None, 0), (Some(0), 0), (Some(5), 5), (Some(i64::MAX), i64::MAX)] {
            assert_eq!(stays(own, given), Duration::ZERO, "{own:?} {given}");
        }
    }
}
