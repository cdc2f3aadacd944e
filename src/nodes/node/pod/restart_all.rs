//! Restarts all containers of a pod, beginning with the first init container.
//!
//! This happens when a container's exit matches a `RestartAllContainers` rule (KEP-5532); the sandbox, addresses and
//! volumes are kept. It also happens when the sandbox was recreated, because the setup that the init containers did in
//! the old sandbox is lost. The kubelet does the same in `computePodActions`.
//!
//! ```text
//! trigger ──▶ Ending: kill the others, no hooks or grace ──▶ Clearing: remove the actors, back off ──▶ No: start in order
//! ```
//! The `AllContainersRestarting` condition is set during the restart. If a restarted agent finds it in the pod's last
//! status, the agent resumes the restart. This module also restarts a single container whose image has changed.
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use phalanx_actors::Ctx;

use super::{PodActor, first_reason};
use crate::container::{ContainerActor, Follows, KillForRestart, Part, Replace, Slot, image_of};
use crate::control_plane::EventType;
use crate::disk::Assignment;
use crate::status::{ALL_RESTARTING, Holding};
use phalanx_runtime::signal::SIGTERM;

/// The delay between an image change and the container's restart. The delay merges two changes in quick succession into
/// one restart. It also lets a client that reads the status right after changing the image see a ready container, as it
/// would with a kubelet. On a busy machine, that read can come two seconds after the change.
const IMAGE_SETTLES: Duration = Duration::from_secs(3);

/// The stage of a restart of all containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RestartStage {
    #[default]
    No,
    Ending,
    Clearing,
}

impl RestartStage {
    /// Restores the stage from an earlier agent's last status.
    pub(super) fn of(status: Option<&PodStatus>) -> Self {
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        let under_way = conditions.any(|of| of.type_ == ALL_RESTARTING && of.status == "True");
        if under_way { Self::Ending } else { Self::No }
    }
}

impl PodActor {
    /// The pod's conditions in addition to the standard ones.
    pub(super) fn holding(&self, assignment: &Assignment) -> Vec<Holding> {
        let restarting = (self.restart_stage != RestartStage::No).then_some(Holding {
            kind: ALL_RESTARTING,
            reason: None,
            message: None,
        });
        let leaving = self.awaits_replacement.then(|| Holding {
            kind: phalanx_pods::DISRUPTION_TARGET,
            reason: Some("TerminationByKubelet".to_owned()),
            message: Some(phalanx_pods::AWAITS_REPLACEMENT.to_owned()),
        });
        self.resize_conditions(assignment).into_iter().chain(restarting).chain(leaving).collect()
    }

    /// Restarts running containers whose image has changed. A waiting container with a changed image starts at once,
    /// because the kubelet's back-off applies only to the same image.
    pub(super) fn replace_changed(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let waits = |slot: &&Arc<Slot>| {
            let image = image_of(&assignment.pod, slot.name());
            self.supervised.contains(slot.name()) && slot.run.lock().waits_for_other_image(image.as_ref())
        };
        for slot in self.slots().filter(waits).cloned().collect::<Vec<_>>() {
            self.begin_at_once(slot, ctx);
        }
        let others = self.slots().filter(|slot| runs_another_image(slot, &assignment.pod));
        for slot in others.cloned().collect::<Vec<_>>() {
            if self.changed.insert(slot.name().to_owned()) {
                ctx.pipe(tokio::time::sleep(IMAGE_SETTLES), move |actor, (), ctx| actor.replace(&slot, ctx));
            }
        }
    }

    /// Restarts a container after the delay, unless its image was changed back.
    fn replace(&mut self, slot: &Slot, ctx: &mut Ctx<Self>) {
        self.changed.remove(slot.name());
        if self.assignment.as_ref().is_some_and(|known| runs_another_image(slot, &known.pod)) {
            let replace = Replace { why: "definition changed, will be restarted" };
            let _ = ctx.system().named::<ContainerActor>(&actor_of(slot, ctx)).tell(replace);
        }
    }

    /// Replaces the actor of a waiting container, so that the container starts without waiting for its back-off.
    fn begin_at_once(&mut self, slot: Arc<Slot>, ctx: &mut Ctx<Self>) {
        let name = slot.name().to_owned();
        let Some(supervisor) = self.setup.supervisor().filter(|_| self.replaced.insert(name.clone())) else { return };
        let gone = async move {
            // The actor may have exited already.
            let _ = supervisor.terminate_child(&name).await;
            let _ = supervisor.delete_child(&name).await;
            name
        };
        ctx.pipe(gone, move |actor, name, ctx| {
            slot.run.lock().clear_back_off();
            actor.replaced.remove(&name);
            actor.supervised.remove(&name);
            actor.evaluate(ctx);
        });
    }

    /// Takes the next step of a restart of all containers, if there is one.
    pub(super) fn restart_all(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let caller = self.slots().find_map(|slot| Some((slot.name().to_owned(), slot.run.lock().restart_all_delay()?)));
        if self.restart_stage == RestartStage::No {
            let (reason, message) = match &caller {
                Some((name, _)) => (
                    "RestartingAllContainers",
                    format!("Container {name} exited and triggered a restart of all containers of the pod"),
                ),
                None if self.setup.base().is_some_and(|base| base.is_renewed()) => {
                    ("SandboxChanged", "Pod sandbox changed, all of its containers restart".to_owned())
                }
                None => return,
            };
            self.agent.recorder.pod(&assignment.pod, None, EventType::Normal, reason, message);
            self.restart_stage = RestartStage::Ending;
        }
        if self.restart_stage == RestartStage::Clearing {
            return;
        }
        // If the restart is caused only by a new sandbox, completed containers do not run again.
        for slot in self.slots().filter(|slot| caller.is_some() || !slot.run.lock().has_ended_permanently()) {
            let was_held = {
                let mut run = slot.run.lock();
                let was_held = run.is_held();
                run.hold();
                was_held
            };
            if !was_held && !slot.is_idle() {
                // A container that is starting is killed once it has started.
                let _ = ctx.system().named::<ContainerActor>(&actor_of(slot, ctx)).tell(KillForRestart);
            }
        }
        let Some(supervisor) = self.setup.supervisor().filter(|_| self.slots().all(|slot| slot.is_idle())) else {
            return;
        };
        self.restart_stage = RestartStage::Clearing;
        let names: Vec<String> = self.supervised.iter().cloned().collect();
        let pause = caller.map(|(_, pause)| pause).unwrap_or_default();
        ctx.pipe(
            async move {
                for name in names {
                    // Some actors have exited already.
                    let _ = supervisor.terminate_child(&name).await;
                    let _ = supervisor.delete_child(&name).await;
                }
                tokio::time::sleep(pause).await;
            },
            |actor, (), ctx| {
                actor.restart_stage = RestartStage::No;
                actor.supervised.clear();
                if let Some(base) = actor.setup.base() {
                    base.renewal_seen();
                }
                let Some(assignment) = actor.assignment.clone().filter(|_| actor.stop.borrow().is_none()) else {
                    return;
                };
                for slot in actor.slots().filter(|slot| slot.run.lock().is_held()) {
                    slot.run.lock().reset(first_reason(&assignment.pod));
                }
                actor.evaluate(ctx);
            },
        );
    }

    /// Whether a restart of all containers is in progress. If so, no container may start until all have exited.
    pub(super) fn is_held(&self) -> bool {
        self.restart_stage != RestartStage::No
    }

    /// Resumes a restart that an earlier agent began. Containers that have exited since then start again, regardless of
    /// their exit codes, except for completed tasks.
    pub(super) fn hold_all(&self) {
        self.slots().filter(|slot| self.is_held() && !slot.has_completed()).for_each(|slot| slot.run.lock().hold());
    }
}

/// Whether a container runs an outdated image and can be restarted.
fn runs_another_image(slot: &Slot, pod: &Pod) -> bool {
    let image = image_of(pod, slot.name());
    let is_other = {
        let run = slot.run.lock();
        run.running().is_some() && run.view().image.is_some() && run.view().image != image
    };
    let can = matches!(slot.part, Part::Main | Part::Sidecar) && slot.restarts.after(128 + SIGTERM) != Follows::Nothing;
    is_other && can
}

fn actor_of(slot: &Slot, ctx: &Ctx<PodActor>) -> String {
    format!("{}/containers/{}", ctx.path(), slot.name())
}
