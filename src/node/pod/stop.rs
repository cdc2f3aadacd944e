//! The end of a pod: its containers are told to stop, sidecars last; what they shared goes; the control plane is told when drivers have taken back
//! their part; and with the pod's object goes all else.
//!
//! Called by the Pod actor alone, which decides that it is time.
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use phalanx_actors::{Ctx, Exit};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::PodActor;
use crate::container::{Part, Time};
use crate::disk::Assignment;
use crate::eviction::EVICTED;
use crate::status::first_reason;
use crate::sync::{Finished, GRACE_SECONDS, SyncActor, is_exclusive, own_grace};
use crate::{Agent, Retry};
use phalanx_pods::has_ended;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::seconds;

/// The shortest grace of a pod, whatever was ordered (kubelet), in seconds. Only who must never run twice ends without any.
const GRACE_SECONDS_MIN: u64 = 1;
/// Whoever has not heard by then that the object of an ended pod is gone asks for it.
const GONE_TOLD: Duration = Duration::from_secs(1);

/// For how long a pod stays that has ended in less time than it was given. With a kubelet each does, and who asks for more than a pod has by itself
/// wants to see how it ends; nobody else is to wait for a successor.
const LOOKED_AT: Duration = Duration::from_secs(1);

/// How many seconds a pod has for its end, if it is to: by the order to its node, or by its deletion.
pub(crate) fn ordered_grace(assignment: &Assignment) -> Option<u64> {
    let meta = &assignment.pod.metadata;
    let deleted = meta
        .deletion_timestamp
        .is_some()
        .then(|| meta.deletion_grace_period_seconds.map_or(GRACE_SECONDS, |given| seconds(given).as_secs()));
    let ordered = assignment.stop.map(|stop| stop.grace_seconds);
    ordered.into_iter().chain(deleted).min()
}

/// For how long the object of a pod stays when nothing of it runs any more.
fn stays_for(pod: &Pod) -> Duration {
    let given = pod.metadata.deletion_grace_period_seconds.map_or(0, |given| seconds(given).as_secs());
    if given > own_grace(pod) { LOOKED_AT } else { Duration::ZERO }
}

impl PodActor {
    /// Sidecars end when all that they serve has ended, the last one first (KEP-753); when the pod's time is over, all of them. Their preStop
    /// hooks wait for nobody.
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

    /// Tells the containers to stop, if the pod is to; sooner, if it is now to stop sooner.
    pub(super) fn order_stop(&mut self, assignment: &Assignment) {
        let halt = &self.agent.halt;
        // Who mounts volumes for others ends after them, while there is time.
        let is_due = halt.is_at_once() || halt.is_ordered() && !self.agent.volumes.drivers.need(&assignment.pod);
        let halted = is_due.then(|| own_grace(&assignment.pod));
        let Some(grace) = ordered_grace(assignment).into_iter().chain(halted).min() else { return };
        if halt.is_at_once() || grace == 0 && is_exclusive(&assignment.pod) {
            if !std::mem::replace(&mut self.at_once, true) {
                // Whoever is patient with a container looks anew, also when its time was over already.
                self.stop.send_replace(Some(Instant::now()));
            }
            return;
        }
        self.stop_within(grace);
    }

    /// Has the containers stop within this many seconds; never later than they were told before.
    pub(super) fn stop_within(&mut self, grace: u64) {
        bring_forward(&self.stop, Instant::now() + seconds(grace.max(GRACE_SECONDS_MIN)), false);
    }

    /// Looks again when the pod's time is over.
    pub(super) fn watch_time(&mut self, ctx: &mut Ctx<Self>) {
        if !std::mem::replace(&mut self.watches_time, true) {
            ctx.pipe(passed(self.stop.subscribe()), |actor, (), ctx| actor.evaluate(ctx));
        }
    }

    /// The pod has done its work: what its containers shared goes, its logs and its status stay until it is deleted. Of one that was
    /// evicted only the status stays: the node needs the room.
    pub(super) fn release(&mut self, assignment: &Assignment) {
        if std::mem::replace(&mut self.released, true) {
            return;
        }
        let shared = self.base.clone().zip(self.runtime.clone());
        let evicted = self.failed.as_ref().is_some_and(|of| of.reason == EVICTED);
        let (agent, of, status) = (self.agent.clone(), assignment.clone(), self.status.clone().unwrap_or_default());
        tokio::spawn(async move {
            if let Some((base, runtime)) = shared
                && let Err(error) = base.release(&*runtime).await
            {
                tracing::warn!(
                    error = %in_one_line(&error),
                    "cannot take back the sandbox of a pod that has ended; tried again when it is deleted"
                );
            }
            if evicted {
                let remove = move || {
                    agent.remove_content(&of);
                    // There may have been no room for it before. One whose object is gone by now is just being cleared away.
                    if !was_removed(&agent, of.uid()) {
                        agent.layout.write_status(of.uid(), &status);
                    }
                };
                let _ = tokio::task::spawn_blocking(remove).await;
            }
        });
    }

    /// Nothing of a deleted pod runs any more: tells the control plane, for as long as it takes. While others hold on to its object, people
    /// can read its logs.
    pub(super) fn tell_end(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        if std::mem::replace(&mut self.told, true) {
            return;
        }
        self.agent.board.forget(&self.uid);
        let last = self.report_of(assignment, self.current_status(assignment));
        let (agent, assignment, base) = (self.agent.clone(), assignment.clone(), self.base.clone());
        ctx.spawn(async move {
            let (namespace, name, uid) = (assignment.namespace(), assignment.name(), assignment.uid());
            let (mut retry, mut stays) = (Retry::default(), stays_for(&assignment.pod));
            while !was_removed(&agent, uid) {
                // The exit codes first: who watches the pod should see them.
                let told = match agent.control.report(vec![last.clone()]).await {
                    Ok(_) => {
                        tokio::time::sleep(std::mem::take(&mut stays)).await;
                        if let Some(base) = &base {
                            // As with a kubelet: who waits for the object to go may use its volumes on another node.
                            base.taken_back().await;
                        }
                        agent.control.pod_terminated(namespace, name, uid).await
                    }
                    Err(error) => Err(error),
                };
                let Err(error) = told else { break };
                tracing::debug!(error = %in_one_line(&error), %namespace, %name, "the end of a pod could not be told");
                tokio::time::sleep(retry.next()).await;
            }
            tokio::time::sleep(GONE_TOLD).await;
            if !was_removed(&agent, uid) {
                // Either somebody holds on to it, and an older report may have come after the last one, or the answer is that it is gone.
                agent.board.put(last);
            }
        });
    }

    /// What the next launch of a fenced pod goes on from: all of its containers begin anew, and it is known how often they had and how they ended.
    /// One that was over stays so: that may be on its way to the control plane, and another takes its place then.
    fn status_to_go_on_from(&self, assignment: &Assignment) -> PodStatus {
        let told = self.status.as_ref().and_then(|status| status.phase.as_deref());
        if !self.done && !told.is_some_and(has_ended) {
            let first = first_reason(&assignment.pod);
            self.slots().for_each(|slot| slot.run.lock().begin_anew(first));
        }
        self.current_status(assignment)
    }

    /// The pod is none of this node's any more, or was fenced, and nothing of it runs. Clears the disk, except of a fenced pod: that still exists.
    pub(super) fn finish(&mut self, assignment: Assignment, ctx: &mut Ctx<Self>) {
        self.finishing = true;
        self.agent.board.forget(&self.uid);
        let agent = self.agent.clone();
        let pods = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        let parent = pods.rsplit_once('/').map_or("", |(parent, _)| parent);
        let sync = ctx.system().named::<SyncActor>(&format!("{parent}/sync"));
        let (uid, base, runtime) = (self.uid.clone(), self.base.clone(), self.runtime.clone());
        let kept = assignment.is_fenced().then(|| self.status_to_go_on_from(&assignment));
        if let Some(status) = &kept {
            // It must be in no Service from the moment that the control plane hears of this node again.
            self.agent.board.put(self.report_of(&assignment, status.clone()));
        }
        let is_kept = kept.is_some();
        let clear = async move {
            // Its address may be given away only when its sandbox is gone.
            if let (Some(base), Some(runtime)) = (base, runtime) {
                let mut retry = Retry::default();
                while let Err(error) = base.release(&*runtime).await {
                    tracing::warn!(error = %in_one_line(&error), "cannot take back what a pod's containers shared");
                    tokio::time::sleep(retry.next()).await;
                }
            }
            let remove = move || match &kept {
                Some(status) => {
                    // First, for an agent that dies meanwhile. The sync actor removes the status of any other pod.
                    agent.layout.write_status(assignment.uid(), status);
                    agent.layout.remove_containers(assignment.uid());
                }
                None => agent.remove_content(&assignment),
            };
            let _ = tokio::task::spawn_blocking(remove).await;
            // A sync actor that is just being restarted finds the assignment and starts a Pod actor that ends as this one.
            let _ = sync.ask(Finished { uid, is_kept }).await;
        };
        ctx.pipe(clear, |_, (), ctx| ctx.stop(Exit::Normal));
    }
}

/// How far the preStop hook of a sidecar is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Running,
    Done,
}

/// Sets a deadline, never a later one than before. `always`: says so also where nothing changes.
fn bring_forward(stop: &watch::Sender<Option<Instant>>, deadline: Instant, always: bool) {
    stop.send_if_modified(|stop| match stop {
        Some(before) if *before <= deadline => always,
        _ => {
            *stop = Some(deadline);
            true
        }
    });
}

/// Waits for a deadline, also when it is moved.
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

/// The control plane has said that the pod is none of ours.
fn was_removed(agent: &Agent, uid: &str) -> bool {
    agent.assignments.find(uid).is_none_or(|known| known.stop.is_some_and(|stop| stop.removed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_was_given_more_time_than_it_has_by_itself_can_be_looked_at() {
        let stays = |own: Option<i64>, given: i64| {
            let pod = json!({"metadata": {"deletionGracePeriodSeconds": given},
                "spec": {"containers": [], "terminationGracePeriodSeconds": own}});
            stays_for(&serde_json::from_value(pod).unwrap())
        };
        for (own, given) in [(None, 60), (Some(0), 60), (Some(0), 1), (Some(5), i64::MAX)] {
            assert_eq!(stays(own, given), LOOKED_AT, "{own:?} {given}");
        }
        // As it says itself, or less: its successor may wait for its name.
        for (own, given) in [(None, 30), (None, 0), (Some(0), 0), (Some(5), 5), (Some(i64::MAX), i64::MAX)] {
            assert_eq!(stays(own, given), Duration::ZERO, "{own:?} {given}");
        }
    }
}
