//! All containers of a pod begin anew, from its first init container on, when one ends in a way that asks for it (`RestartAllContainers`,
//! KEP-5532), which leaves what they share: sandbox, addresses, volumes. So they do, too, when their sandbox has ended and is a new one: what init
//! containers had prepared in there is gone (kubelet's `computePodActions`).
//!
//! ```text
//! one ends so ──▶ Ending: the others end, without hooks or grace ──▶ Clearing: their actors go, and a crash loop waits ──▶ No: all await their turn
//! ```
//! A single container begins anew when its image is changed. The condition `AllContainersRestarting` says so meanwhile; an agent that finds it in the pod's last status goes on here.
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use phalanx_actors::Ctx;

use super::{PodActor, first_reason};
use crate::container::{ContainerActor, Follows, GiveWay, Part, Replace, Slot, image_of};
use crate::control_plane::EventType;
use crate::disk::Assignment;
use crate::status::{ALL_RESTARTING, Holding};
use phalanx_runtime::signal::SIGTERM;

/// From the change of an image until the container ends for it. Who changes it twice has one new container, and who reads the status right behind his
/// change finds the one that runs, ready: with a kubelet the pod is ready all the while. On a busy machine that reader comes two seconds later.
const IMAGE_SETTLES: Duration = Duration::from_secs(3);

/// How far it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Anew {
    #[default]
    No,
    Ending,
    Clearing,
}

impl Anew {
    /// As an earlier agent left it.
    pub(super) fn of(status: Option<&PodStatus>) -> Self {
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        let under_way = conditions.any(|of| of.type_ == ALL_RESTARTING && of.status == "True");
        if under_way { Self::Ending } else { Self::No }
    }
}

impl PodActor {
    /// What the pod's conditions say beside what each pod has.
    pub(super) fn holding(&self, assignment: &Assignment) -> Vec<Holding> {
        let anew = (self.anew != Anew::No).then_some(Holding { kind: ALL_RESTARTING, reason: None, message: None });
        self.resize_conditions(assignment).into_iter().chain(anew).collect()
    }

    /// Has those containers begin anew whose image was changed while they run, and those at once that wait for something else with the one that they
    /// had: a kubelet backs off from the same image alone.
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

    /// Its image has settled, perhaps as it was.
    fn replace(&mut self, slot: &Slot, ctx: &mut Ctx<Self>) {
        self.changed.remove(slot.name());
        if self.assignment.as_ref().is_some_and(|known| runs_another_image(slot, &known.pod)) {
            let replace = Replace { why: "definition changed, will be restarted" };
            let _ = ctx.system().named::<ContainerActor>(&actor_of(slot, ctx)).tell(replace);
        }
    }

    /// Another actor takes the place of one that waits, or of its pause.
    fn begin_at_once(&mut self, slot: Arc<Slot>, ctx: &mut Ctx<Self>) {
        let name = slot.name().to_owned();
        let Some(supervisor) = self.supervisor.clone().filter(|_| self.replaced.insert(name.clone())) else { return };
        let gone = async move {
            // It may have ended by itself.
            let _ = supervisor.terminate_child(&name).await;
            let _ = supervisor.delete_child(&name).await;
            name
        };
        ctx.pipe(gone, move |actor, name, ctx| {
            slot.run.lock().forgives();
            actor.replaced.remove(&name);
            actor.supervised.remove(&name);
            actor.evaluate(ctx);
        });
    }

    /// Does the next step, if there is one.
    pub(super) fn begin_anew(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let caller = self.slots().find_map(|slot| Some((slot.name().to_owned(), slot.run.lock().calls_all()?)));
        if self.anew == Anew::No {
            let (reason, message) = match &caller {
                Some((name, _)) => (
                    "RestartingAllContainers",
                    format!("Container {name} ended so that all containers of the pod restart"),
                ),
                None if self.base.as_ref().is_some_and(|base| base.is_renewed()) => {
                    ("SandboxChanged", "Pod sandbox changed, all of its containers restart".to_owned())
                }
                None => return,
            };
            self.agent.recorder.pod(&assignment.pod, None, EventType::Normal, reason, message);
            self.anew = Anew::Ending;
        }
        if self.anew == Anew::Clearing {
            return;
        }
        // What has done its work is not done again for a new sandbox.
        for slot in self.slots().filter(|slot| caller.is_some() || !slot.run.lock().has_done_its_work()) {
            let was_held = {
                let mut run = slot.run.lock();
                let was_held = run.is_held();
                run.hold();
                was_held
            };
            if !was_held && !slot.is_idle() {
                // One that is just being started gives way when it has.
                let _ = ctx.system().named::<ContainerActor>(&actor_of(slot, ctx)).tell(GiveWay);
            }
        }
        let Some(supervisor) = self.supervisor.clone().filter(|_| self.slots().all(|slot| slot.is_idle())) else {
            return;
        };
        self.anew = Anew::Clearing;
        let names: Vec<String> = self.supervised.iter().cloned().collect();
        let pause = caller.map(|(_, pause)| pause).unwrap_or_default();
        ctx.pipe(
            async move {
                for name in names {
                    // Some have gone by themselves.
                    let _ = supervisor.terminate_child(&name).await;
                    let _ = supervisor.delete_child(&name).await;
                }
                tokio::time::sleep(pause).await;
            },
            |actor, (), ctx| {
                actor.anew = Anew::No;
                actor.supervised.clear();
                if let Some(base) = &actor.base {
                    base.renewal_seen();
                }
                let Some(assignment) = actor.assignment.clone().filter(|_| actor.stop.borrow().is_none()) else {
                    return;
                };
                for slot in actor.slots().filter(|slot| slot.run.lock().is_held()) {
                    slot.run.lock().begin_anew(first_reason(&assignment.pod));
                }
                actor.evaluate(ctx);
            },
        );
    }

    /// Whether nothing is to be started before all have ended.
    pub(super) fn is_held(&self) -> bool {
        self.anew != Anew::No
    }

    /// An earlier agent was about it: none of the pod's ends since counts.
    pub(super) fn hold_all(&self) {
        self.slots().filter(|_| self.is_held()).for_each(|slot| slot.run.lock().hold());
    }
}

/// Whether a container runs with another image than its pod has for it by now, and can begin anew.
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
