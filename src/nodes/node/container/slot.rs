//! The state of a container that outlives its actor: its manifest, its role in the pod, and its [`Run`]. Shared by the
//! Pod actor and the incarnations of the Container actor. The decisions are in `run`.
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerV1, Pod, ResourceRequirements};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::restarts::{Follows, Restarts};
use super::run::{Part, Run};
use crate::control_plane::EventType;
use crate::pod_setup::Base;
use crate::status::{ContainerView, Termination};
use crate::sync::own_grace;
use crate::{Agent, container_id, termination};
use phalanx_api::kinds::NODE_STOPPED;
use phalanx_runtime::{Container, ExitStatus, Runtime};

pub(crate) struct Slot {
    pub(crate) agent: Arc<Agent>,
    pub(crate) pod: Arc<Pod>,
    pub(crate) spec: ContainerV1,
    pub(crate) part: Part,
    pub(crate) restarts: Restarts,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// Set if the runtime isolates pods.
    pub(crate) base: Option<Arc<Base>>,
    /// The deadline by which the pod must stop, if any.
    pub(crate) stop: watch::Receiver<Option<Instant>>,
    /// Notified when a replicated volume of the pod may have become usable.
    pub(crate) volume_changed: Notify,
    pub(crate) run: Mutex<Run<Arc<dyn Container>>>,
}

impl Slot {
    pub(crate) fn name(&self) -> &str {
        &self.spec.name
    }

    pub(crate) fn view(&self) -> ContainerView {
        self.run.lock().view().clone()
    }

    /// Whether the container is neither running nor about to start.
    pub(crate) fn is_idle(&self) -> bool {
        self.run.lock().is_idle()
    }

    pub(crate) fn has_post_start(&self) -> bool {
        self.spec.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.post_start.is_some())
    }

    pub(super) fn pod_ip(&self) -> Option<IpAddr> {
        self.agent.pod_ips(self.uid()).first().copied()
    }

    pub(super) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    pub(super) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn pod_name(&self) -> &str {
        self.pod.metadata.name.as_deref().unwrap_or_default()
    }

    pub(super) fn dir(&self, attempt: u32) -> PathBuf {
        self.agent.layout.attempt(self.uid(), self.name(), attempt)
    }

    pub(super) fn log_path(&self, attempt: u32) -> PathBuf {
        let logs = self.agent.layout.pod_logs(self.namespace(), self.pod_name(), self.uid());
        logs.join(self.name()).join(format!("{attempt}.log"))
    }

    /// The pod, as messages about restarts name it.
    pub(super) fn of_pod(&self) -> String {
        format!("{}_{}({})", self.pod_name(), self.namespace(), self.uid())
    }

    /// The container's field path in the pod, for events.
    pub(super) fn field(&self) -> String {
        format!("spec.{}{{{}}}", self.part.list(), self.name())
    }

    pub(super) fn event(&self, kind: EventType, reason: &'static str, message: String) {
        self.agent.recorder.pod(&self.pod, Some(self.field()), kind, reason, message);
    }

    pub(super) fn grace(&self) -> Duration {
        Duration::from_secs(own_grace(&self.pod))
    }

    /// The current manifest. The image and resources can change while the pod runs.
    pub(super) fn manifest(&self) -> ContainerV1 {
        let Some(known) = self.agent.assignments.find(self.uid()) else { return self.spec.clone() };
        let image = image_of(&known.pod, self.name()).or_else(|| self.spec.image.clone());
        ContainerV1 { image, resources: Some(known.allocated(&self.spec)), ..self.spec.clone() }
    }

    /// The pod-level resources with which a new run starts.
    pub(super) fn allocated_to_pod(&self) -> Option<ResourceRequirements> {
        self.agent.assignments.find(self.uid()).map(|known| crate::resize::shared(&known.allocated_pod()))
    }

    /// How a run ended, in Kubernetes' terms.
    pub(super) fn termination(&self, attempt: u32, started_at: Option<Timestamp>, exit: &ExitStatus) -> Termination {
        // A container that was stopped with its node has not failed, and has not completed if it would be restarted.
        let is_done = exit.code == 0 && self.restarts.after(0) == Follows::Nothing;
        let by_code = match exit.code {
            _ if self.agent.halt.includes(self.uid()) && !is_done => NODE_STOPPED,
            0 => "Completed",
            _ => "Error",
        };
        let containers = self
            .pod
            .spec
            .as_ref()
            .map_or(1, |spec| spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len));
        let from_file = termination::message(&self.dir(attempt).join("termination-log"), containers);
        let fallback = self.spec.termination_message_policy.as_deref() == Some("FallbackToLogsOnError");
        let from_log = || (fallback && exit.code != 0).then(|| termination::log_end(&self.log_path(attempt))).flatten();
        Termination {
            exit_code: exit.code,
            signal: exit.signal,
            reason: exit.reason.clone().unwrap_or_else(|| by_code.to_owned()),
            message: from_file.or_else(|| exit.message.clone()).or_else(from_log),
            started_at,
            finished_at: exit.finished_at,
            container_id: Some(self.container_id(attempt)),
            memory_peak_bytes: exit.memory_peak_bytes,
        }
    }

    pub(super) fn container_id(&self, attempt: u32) -> String {
        format!("{}://{}", self.runtime.name(), container_id::of(self.uid(), self.name(), attempt))
    }
}

/// The image that the pod currently specifies for a container.
pub(crate) fn image_of(pod: &Pod, container: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    all.find(|of| of.name == container)?.image.clone()
}
