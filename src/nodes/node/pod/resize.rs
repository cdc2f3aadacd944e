//! Applies an in-place resize: changes the limits of running containers, or restarts them if `resizePolicy` requires
//! it.
//!
//! A container's actual resources are in its status, which is on disk, so a later agent can continue a resize. The
//! pod's cgroup grows before its containers grow, and shrinks after they have shrunk.
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ContainerV1, Pod, PodSpec, PodStatus, ResourceRequirements};
use phalanx_actors::{Backoff, Ctx, TimerRef};
use serde_json::json;

use super::{PodActor, Slot, Wake};
use crate::container::{ContainerActor, Part, Replace};
use crate::control_plane::EventType;
use crate::disk::Assignment;
use crate::limits::{container_resources, pod_resources};
use crate::resize::{self, Effective, needs_restart};
use crate::resource_totals;
use crate::status::{Holding, RESIZE_IN_PROGRESS, RESIZE_PENDING};
use phalanx_pods::pod_level;
use phalanx_runtime::{Container, Resources, RuntimeError};
use phalanx_sys::errors::in_one_line;

/// The backoff for retrying rejected limits. Polling is needed because memory usage changes without notice.
const REFUSED_RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(5));

/// The progress of the current resize.
#[derive(Default)]
pub(super) struct Resizing {
    /// Whether any actual resources differ from the allocated ones.
    under_way: bool,
    /// Whether a limit change is in flight.
    active: bool,
    /// Why the last try failed.
    error: Option<String>,
    /// The number of consecutive failures.
    failures: u32,
    /// The limits last applied to the pod's cgroup.
    group: Option<Resources>,
    /// The actual pod-level resources, if they have changed since this agent took over the pod.
    shared: Option<ResourceRequirements>,
    retry: Option<TimerRef>,
}

/// The pod-level settings that a step of a resize has applied.
struct Applied {
    group: Resources,
    /// The pod-level resources, if they changed.
    shared: Option<ResourceRequirements>,
}

/// A running container whose resources differ from the allocated ones.
struct Due {
    slot: Arc<Slot>,
    container: Arc<dyn Container>,
    held: Effective,
    granted: Effective,
}

impl PodActor {
    /// The pod's resize conditions.
    pub(super) fn resize_conditions(&self, assignment: &Assignment) -> Vec<Holding> {
        let pending = assignment.resize.as_ref().and_then(|resize| resize.pending.as_ref());
        let pending = pending.map(|pending| Holding {
            kind: RESIZE_PENDING,
            reason: Some(pending.reason.clone()),
            message: Some(pending.message.clone()),
        });
        let progress = self.resizing.under_way.then(|| Holding {
            kind: RESIZE_IN_PROGRESS,
            reason: self.resizing.error.as_ref().map(|_| "Error".to_owned()),
            message: self.resizing.error.clone(),
        });
        pending.into_iter().chain(progress).collect()
    }

    /// The actual pod-level resources, if the pod has any. `spec` has the allocated ones.
    fn shared(&self, spec: &PodSpec) -> Option<ResourceRequirements> {
        let granted = pod_level::resources(spec)?;
        let reported = || Some(resource_totals::pod_level_part(self.status.as_ref()?.resources.as_ref()?, granted));
        Some(self.resizing.shared.clone().or_else(reported).unwrap_or_else(|| granted.clone()))
    }

    /// Adds the resources of the whole pod to the status.
    pub(super) fn with_shared(&self, status: PodStatus, assignment: &Assignment) -> PodStatus {
        let pod = assignment.allocated_pod();
        match &pod.spec {
            Some(spec) => resource_totals::added_to(status, spec, self.shared(spec)),
            None => status,
        }
    }

    /// Does the next step of a resize, if there is one.
    pub(super) fn resize(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let (Some(runtime), false, true) = (self.setup.runtime(), self.resizing.active, assignment.resize.is_some())
        else {
            return;
        };
        let pod = assignment.allocated_pod();
        let Some(spec) = &pod.spec else { return };
        let mut before = pod.clone();
        if let Some(spec) = &mut Arc::make_mut(&mut before).spec {
            spec.resources = self.shared(spec);
        }
        let whole_pod = |pod: &Pod| pod.spec.as_ref().and_then(pod_level::resources).cloned();
        let mut shared = whole_pod(&pod).filter(|granted| whole_pod(&before).as_ref() != Some(granted));
        let slots = self.slots().filter(|slot| slot.part != Part::Ephemeral);
        let due: Vec<Due> = slots.filter_map(|slot| due(slot, assignment, &before, &pod)).collect();
        let wanted = Resources { pids_max: self.agent.pod_pids_max, ..pod_resources(spec) };
        if !runtime.isolates() && shared.is_some() {
            // The pod has no cgroup to change.
            self.resizing.shared = shared.take();
        }

        let is_under_way = !due.is_empty() || shared.is_some();
        if is_under_way && !self.resizing.under_way {
            self.record_event(assignment, EventType::Normal, "ResizeStarted", "Pod resize started", None);
        }
        let finished = !is_under_way && self.resizing.under_way;
        self.resizing.under_way = is_under_way;
        if finished {
            (self.resizing.error, self.resizing.failures) = (None, 0);
            self.record_event(assignment, EventType::Normal, "ResizeCompleted", "Pod resize completed", None);
        }
        if !is_under_way && (!runtime.isolates() || self.resizing.group.as_ref() == Some(&wanted)) {
            return;
        }
        let (restart, mut change): (Vec<Due>, Vec<Due>) =
            due.into_iter().partition(|due| needs_restart(&due.slot.spec, &due.held, &due.granted));
        // Pod-level resources change last, after all containers have theirs.
        change.retain(|due| restart.is_empty() || due.held.own != due.granted.own);
        for due in &restart {
            let path = format!("{}/containers/{}", ctx.path(), due.slot.name());
            let _ = ctx.system().named::<ContainerActor>(&path).tell(Replace { why: "resize requires restart" });
        }
        if !runtime.isolates() {
            // The runtime enforces no limits, so there is nothing to apply.
            change.iter().for_each(Due::holds);
            if !change.is_empty() {
                let _ = ctx.self_ref().tell(Wake);
            }
            return;
        }
        let settled = restart.is_empty();
        let wide = widest(&pod_resources(&self.held(before.spec.as_ref().unwrap_or(spec))), &wanted);
        if change.is_empty() && !settled && self.resizing.group.as_ref() == Some(&wide) {
            // A restarted container gets its allocated resources. The next evaluation continues from there.
            return;
        }
        let capacity = self.agent.memory_capacity_bytes();
        let limits = |pod: &Pod, container: &ContainerV1, resources: &ResourceRequirements| {
            let container = ContainerV1 { resources: Some(resources.clone()), ..container.clone() };
            container_resources(pod, &container, capacity)
        };
        let change: Vec<(Due, Resources, Resources)> = change
            .into_iter()
            .map(|due| {
                let held = limits(&before, &due.slot.spec, &due.held.own);
                let granted = limits(&pod, &due.slot.spec, &due.granted.own);
                (due, held, granted)
            })
            .collect();
        let dir = self.agent.layout.sandbox(&self.uid);
        let layout = self.agent.layout.clone();
        let uid = self.uid.clone();
        self.resizing.active = true;
        ctx.pipe(
            async move {
                layout.saved(&uid).await;
                let group = async |limits: &Resources| match runtime.update_sandbox(&dir, limits).await {
                    // A sandbox that does not exist yet is created with the new limits.
                    Err(RuntimeError::NotRunning) => Ok(()),
                    changed => changed.map_err(|error| in_one_line(&error)),
                };
                if !change.is_empty() || !settled {
                    group(&wide).await?;
                }
                for (due, held, granted) in &change {
                    due.change(held, granted).await?;
                }
                if !settled {
                    return Ok(Applied { group: wide, shared: None });
                }
                group(&wanted).await?;
                Ok(Applied { group: wanted, shared })
            },
            |actor, done, ctx| actor.resized(done, ctx),
        );
    }

    fn resized(&mut self, done: Result<Applied, String>, ctx: &mut Ctx<Self>) {
        self.resizing.active = false;
        match done {
            Ok(Applied { group, shared }) => {
                self.resizing.group = Some(group);
                self.resizing.shared = shared.or(self.resizing.shared.take());
                (self.resizing.error, self.resizing.failures) = (None, 0);
            }
            Err(error) => {
                if self.resizing.error.as_ref() != Some(&error)
                    && let Some(assignment) = self.assignment.clone()
                {
                    self.record_event(&assignment, EventType::Warning, "ResizeError", "Pod resize error", Some(&error));
                }
                self.resizing.error = Some(error);
                let again = ctx.send_after(REFUSED_RETRY.delay(self.resizing.failures, 0.0), Wake);
                self.resizing.failures = self.resizing.failures.saturating_add(1);
                if let Some(before) = self.resizing.retry.replace(again) {
                    before.cancel();
                }
                if let Some(assignment) = self.assignment.clone() {
                    self.report(&assignment);
                }
                return;
            }
        }
        self.evaluate(ctx);
    }

    /// The pod spec with the containers' actual resources.
    fn held(&self, spec: &PodSpec) -> PodSpec {
        let mut spec = spec.clone();
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            let slot = self.slots().find(|slot| slot.name() == container.name);
            if let Some(held) = slot.and_then(|slot| slot.view().resources) {
                container.resources = Some(held);
            }
        }
        spec
    }

    fn record_event(&self, of: &Assignment, kind: EventType, reason: &'static str, text: &str, error: Option<&str>) {
        let containers: Vec<_> = self
            .slots()
            .filter(|slot| slot.part != Part::Ephemeral)
            .map(|slot| json!({"name": slot.name(), "resources": of.allocated(&slot.spec)}))
            .collect();
        let mut details = json!({"containers": containers, "generation": of.pod.metadata.generation});
        if let Some(error) = error {
            details["error"] = error.into();
        }
        self.agent.recorder.pod(&of.pod, None, kind, reason, format!("{text}: {details}"));
    }
}

/// `before` has the actual pod-level resources, and `allocated` the allocated ones.
fn due(slot: &Arc<Slot>, assignment: &Assignment, before: &Pod, allocated: &Pod) -> Option<Due> {
    let container = slot.run.lock().running()?.clone();
    let own = slot.view().resources.or_else(|| slot.spec.resources.clone()).unwrap_or_default();
    let shared = slot.run.lock().shared_mut().get_or_insert_with(|| resize::shared(before)).clone();

    let held = Effective { own, shared };
    let granted = Effective { own: assignment.allocated(&slot.spec), shared: resize::shared(allocated) };
    held.differs(&granted).then(|| Due { slot: slot.clone(), container, held, granted })
}

impl Due {
    fn holds(&self) {
        let mut run = self.slot.run.lock();
        run.holds(self.granted.own.clone());
        *run.shared_mut() = Some(self.granted.shared.clone());
    }

    async fn change(&self, held: &Resources, granted: &Resources) -> Result<(), String> {
        if let Some(limit) = granted.memory_limit_bytes
            && held.memory_limit_bytes.is_none_or(|held| limit < held)
        {
            // The kernel would kill processes or reject the limit. Reclaimable page cache does not count.
            let stats = self.container.stats().await.map_err(|error| in_one_line(&error))?;
            if let Some(used) = stats.memory_working_set_bytes.filter(|used| *used >= limit) {
                let name = self.slot.name();
                return Err(format!(
                    "cannot decrease memory limits: attempting to set container {name:?} memory limit ({limit}) below current usage ({used})"
                ));
            }
        }
        self.container.update(granted).await.map_err(|error| in_one_line(&error))?;
        self.holds();
        Ok(())
    }
}

/// The larger of each limit.
fn widest(one: &Resources, other: &Resources) -> Resources {
    fn of<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
        Some(one?.max(other?))
    }
    Resources {
        cpu_shares: one.cpu_shares.max(other.cpu_shares),
        cpu_quota_us: of(one.cpu_quota_us, other.cpu_quota_us),
        memory_limit_bytes: of(one.memory_limit_bytes, other.memory_limit_bytes),
        ..other.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_limits_cover_containers_before_and_after_resize() {
        let limits = |cpu: i64, memory: Option<u64>| Resources {
            cpu_quota_us: Some(cpu),
            memory_limit_bytes: memory,
            ..Resources::default()
        };
        assert_eq!(widest(&limits(1, Some(9)), &limits(2, Some(3))), limits(2, Some(9)));
        assert_eq!(widest(&limits(1, None), &limits(2, Some(3))), limits(2, None));
    }
}
