//! Stops the containers that mount some claims, for their backup, and starts them again in the same pod.
//!
//! ```text
//! check that each can start again ──▶ stop the others ──▶ stop the sidecars ──▶ [`Pause`] is dropped ──▶ start
//! ```
//! Sidecars keep their order, as in a pod that is deleted and created again.
//!
//! A pause exists only in this process, and only for as long as its guard does. So nothing but the guard's owner can
//! keep a container stopped: after a crash of the agent, the restart policy starts it again.
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::Ctx;
use phalanx_api::volume_data::STOPPED_FOR_BACKUP;
use phalanx_pods::volumes::{claim_of, claims_of};
use phalanx_sys::errors::in_one_line;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::bar::Bars;
use super::freeze::Thaws;
use super::run::{Ending, Part};
use super::{ContainerActor, Run, Slot, Time};
use crate::Agent;
use crate::control_plane::EventType;
use crate::services::withdrawn;
use crate::status::{ContainerView, RestartPolicy, RunState};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why the containers of a claim were not stopped.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error("container {container} of pod {pod} would not restart, so it was not stopped; wait until it has finished")]
    RunsOnce { pod: String, container: String },
    #[error("container {container} of pod {pod} could not start again, so it was not stopped: {cause}")]
    CannotStart { pod: String, container: String, cause: String },
    #[error("the containers could not be checked, so they were not stopped: {0}")]
    Unchecked(#[from] tokio::task::JoinError),
}

/// The pauses of a node, and the containers that they may concern.
#[derive(Default)]
pub(crate) struct Pauses {
    orders: watch::Sender<Vec<Order>>,
    count: AtomicU64,
    /// The containers of all pods with claims.
    slots: Mutex<Vec<Weak<Slot>>>,
    pub(super) thaws: Thaws,
    pub(super) bars: Bars,
}

#[derive(Clone)]
struct Order {
    id: u64,
    namespace: String,
    claims: Vec<String>,
    /// Sidecars stop last, as they do in a pod that is deleted.
    has_sidecars: bool,
}

/// Keeps the containers of some claims stopped until it is dropped.
pub struct Pause {
    agent: Arc<Agent>,
    id: u64,
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.agent.pauses.orders.send_modify(|orders| orders.retain(|order| order.id != self.id));
    }
}

impl Pauses {
    pub(crate) fn register(&self, slot: &Arc<Slot>) {
        if claims_of(&slot.pod).next().is_some() {
            let mut slots = self.slots.lock();
            slots.retain(|slot| slot.strong_count() > 0);
            slots.push(Arc::downgrade(slot));
        }
    }

    pub(super) fn slots(&self) -> Vec<Arc<Slot>> {
        self.slots.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Agent {
    /// Stops the containers that mount any of the claims, each within its grace period, and lets no other start.
    ///
    /// # Errors
    /// A container could not be started again. None was stopped then.
    #[doc(hidden)]
    pub async fn pause_claims(self: &Arc<Self>, namespace: &str, claims: &[String]) -> Result<Pause, PauseError> {
        let mut slots = self.pauses.slots();
        slots.retain(|slot| slot.mounts(namespace, claims));
        for slot in slots {
            // The future that fetches an image cannot move between threads.
            let runtime = Handle::current();
            phalanx_sys::spawn_blocking(move || runtime.block_on(slot.check_pause())).await??;
        }

        let pause = Pause { agent: self.clone(), id: self.pauses.count.fetch_add(1, Ordering::Relaxed) };
        for has_sidecars in [false, true] {
            let order = Order { id: pause.id, namespace: namespace.to_owned(), claims: claims.to_vec(), has_sidecars };
            self.pauses.orders.send_modify(|orders| {
                orders.retain(|other| other.id != order.id);
                orders.push(order.clone());
            });

            while !self.is_obeyed(&order).await {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(pause)
    }

    async fn is_obeyed(self: &Arc<Self>, order: &Order) -> bool {
        let slots = self.pauses.slots();
        if slots.iter().any(|slot| order.concerns(slot) && slot.may_write()) {
            return false;
        }

        // Right after the agent's start, a pod may have running containers, but no actor yet.
        let mut unknown = self.assignments.all();
        unknown.retain(|known| {
            let uses =
                known.namespace() == order.namespace && claims_of(&known.pod).any(|used| order.claims.contains(&used));
            uses && slots.iter().all(|slot| slot.uid() != known.uid())
        });
        let layout = self.layout.clone();
        let are_idle = move || unknown.iter().all(|known| !layout.is_running(known.uid()));
        phalanx_sys::spawn_blocking(are_idle).await.unwrap_or(false)
    }
}

impl Order {
    fn concerns(&self, slot: &Slot) -> bool {
        (self.has_sidecars || slot.part != Part::Sidecar) && slot.mounts(&self.namespace, &self.claims)
    }
}

impl Slot {
    fn mounts(&self, namespace: &str, claims: &[String]) -> bool {
        let volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let is_mounted = |name: &str| self.spec.volume_mounts.iter().flatten().any(|mount| mount.name == name);
        let mounted = volumes.filter(|volume| is_mounted(&volume.name));
        let mut used = mounted.filter_map(|volume| claim_of(&self.pod, volume));
        self.namespace() == namespace && used.any(|used| claims.contains(&used))
    }

    /// Whether this is a sidecar that starts before `other`, and stops after it.
    fn serves(&self, other: &Self) -> bool {
        let init = self.pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let mut earlier = init.take_while(|container| container.name != other.name());
        self.part == Part::Sidecar
            && self.uid() == other.uid()
            && earlier.any(|container| container.name == self.name())
    }

    /// Whether the container was paused, and one of its sidecars has yet to return.
    pub(super) fn awaits_sidecar(&self) -> bool {
        let is_paused = is_returning(self.run.lock().view());
        let is_away = |sidecar: &Self| {
            let run = sidecar.run.lock();
            run.is_ending() || is_returning(run.view())
        };
        is_paused && self.agent.pauses.slots().iter().any(|other| other.serves(self) && is_away(other))
    }

    /// Whether a container that this sidecar serves has yet to stop.
    fn is_needed(&self) -> bool {
        self.agent.pauses.slots().iter().any(|other| self.serves(other) && other.is_paused() && other.may_write())
    }

    pub(super) fn may_write(&self) -> bool {
        let run = self.run.lock();
        // After a restart of the agent, no actor looks at the run of a finished init container again.
        let has_ended = run.view().terminated().is_some() && run.view().restart_count == run.attempt();
        run.running().is_some() || (run.is_open() && !(self.part == Part::Init && has_ended))
    }

    pub(super) fn is_paused(&self) -> bool {
        self.agent.pauses.orders.borrow().iter().any(|order| order.concerns(self))
    }

    /// Whether nothing but a pause keeps the container from running.
    pub(super) fn is_only_paused(&self) -> bool {
        self.is_paused() && !self.must_stay_stopped()
    }

    /// Whether the container would also restart after a crash of the agent during a pause. A Job would count a failure.
    fn can_pause(&self) -> bool {
        let policy = self.pod.spec.as_ref().map(RestartPolicy::of);
        policy == Some(RestartPolicy::Always) && self.restarts.survives_a_stop()
    }

    async fn check_pause(&self) -> Result<(), PauseError> {
        let is_running = self.run.lock().running().is_some();
        if !is_running || self.must_stay_stopped() {
            return Ok(());
        }

        let pod = self.pod_name().to_owned();
        let container = self.name().to_owned();
        if !self.can_pause() {
            return Err(PauseError::RunsOnce { pod, container });
        }
        self.prepare_restart().await.map_err(|error| PauseError::CannotStart {
            pod,
            container,
            cause: in_one_line(&error),
        })
    }
}

impl ContainerActor {
    /// Stops the container whenever a pause begins.
    pub(super) fn watch_pauses(&mut self, ctx: &mut Ctx<Self>) {
        if claims_of(&self.slot.pod).next().is_none() {
            return;
        }

        let mut orders = self.slot.agent.pauses.orders.subscribe();
        ctx.pipe(async move { orders.changed().await }, |actor, changed, ctx| {
            if changed.is_ok() {
                actor.watch_pauses(ctx);
            }
            if actor.slot.is_only_paused() {
                actor.pause(ctx);
            }
        });
    }

    /// Stops the container, if it runs and can be restarted. Otherwise the pause waits for its end.
    pub(super) fn pause(&mut self, ctx: &mut Ctx<Self>) {
        if !self.slot.can_pause() {
            return;
        }
        let Some(container) = self.update(|run| run.end(Ending::Replaced)) else { return };
        self.probes = None;
        self.is_paused = true;
        self.slot.event(EventType::Normal, "Killing", format!("Stopping container {} for a backup", self.slot.name()));

        let slot = self.slot.clone();
        let hold = slot.interrupt_freeze();
        ctx.spawn(async move {
            let _hold = hold;
            withdrawn(&slot.agent, slot.uid()).await;
            let deadline = Instant::now() + slot.grace();
            let mut time = Time::of(&slot, Some(deadline));
            time.run_hook(&container).await;

            while slot.is_needed() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
            time.end(container).await;
        });
    }

    /// Records that no run was begun.
    pub(super) fn stay_idle(&mut self, ctx: &mut Ctx<Self>) {
        self.update(Run::stays_idle);
        if !self.slot.must_stay_stopped() {
            self.resume_later(ctx);
        }
    }

    /// Starts the idle container after the pause and its sidecars. That is no crash, so there is no back-off.
    pub(super) fn resume_later(&mut self, ctx: &mut Ctx<Self>) {
        self.is_paused = false;
        if self.slot.must_stay_stopped() {
            return;
        }
        self.update(|run| run.waits(STOPPED_FOR_BACKUP, "a volume of the container is being saved".to_owned()));

        let slot = self.slot.clone();
        let mut orders = slot.agent.pauses.orders.subscribe();
        let ended = async move {
            // The slot keeps the sender alive.
            drop(orders.wait_for(|orders| !orders.iter().any(|order| order.concerns(&slot))).await);
            while slot.awaits_sidecar() && !slot.must_stop() {
                sleep(POLL_INTERVAL).await;
            }
        };
        ctx.pipe(ended, |actor, (), ctx| actor.begin(ctx));
    }
}

/// Whether a container has neither started nor failed since a pause. A sidecar that fails holds up no other container,
/// as it would not have without the backup.
fn is_returning(view: &ContainerView) -> bool {
    match &view.state {
        RunState::Waiting { reason, .. } => reason == STOPPED_FOR_BACKUP,
        RunState::Terminated(how) => how.reason == STOPPED_FOR_BACKUP,
        RunState::Running { .. } => {
            !view.started && view.last.as_ref().is_some_and(|how| how.reason == STOPPED_FOR_BACKUP)
        }
    }
}
