//! Runs the backup commands of a set.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use phalanx_pods::volumes::claim_of;
use tokio::time::{Instant, sleep};

use super::VolumeData;
use super::error::Failure;
use super::members::is_job;
use super::records::{name, namespace};
use crate::jobs::{Execution, Job};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a command waits for its container to become ready. Then it runs in one that is only running.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(250);

impl VolumeData {
    /// Runs the claim's command, unless the same one is among those that are `done`, as it may be from a shared class.
    pub(super) async fn run_command(
        &self,
        claim: &PersistentVolumeClaim,
        node: &str,
        done: &mut Vec<Execution>,
    ) -> Result<(), Failure> {
        let Some(command) = self.backup_settings(claim).command else { return Ok(()) };

        if let Some(execution) = self.execution(claim, command).await?.filter(|execution| !done.contains(execution)) {
            self.nodes.run(node, &Job::Execute(execution.clone()), COMMAND_TIMEOUT).await?;
            done.push(execution);
        }
        Ok(())
    }

    /// Waits for a container that mounts the claim. Without a pod, the files are at rest and need no command.
    async fn execution(&self, claim: &PersistentVolumeClaim, command: String) -> Result<Option<Execution>, Failure> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let mut pods = self.pods_of(claim);
            if pods.is_empty() {
                return Ok(None);
            }

            pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
            // The container of a Job on the same claim is unlikely to have the command's programs.
            pods.sort_by_cached_key(|pod| (is_job(pod), name(&**pod).to_owned()));

            let is_late = Instant::now() >= deadline;
            let found = pods.iter().find_map(|pod| Some((pod, container_for(pod, name(claim), !is_late)?)));
            if let Some((pod, container)) = found {
                return Ok(Some(Execution {
                    namespace: namespace(claim).to_owned(),
                    pod: name(&**pod).to_owned(),
                    uid: pod.metadata.uid.clone().unwrap_or_default(),
                    container: container.to_owned(),
                    command,
                }));
            }

            if is_late {
                return Err(Failure::NoContainer);
            }
            sleep(READY_POLL).await;
        }
    }
}

/// The first container that mounts a claim, if it runs. Another one would lack the command's programs.
fn container_for<'a>(pod: &'a Pod, claim: &str, must_be_ready: bool) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let is_claimed = |mounted: &str| {
        let mut volumes = spec.volumes.iter().flatten();
        volumes.any(|volume| volume.name == mounted && claim_of(pod, volume).as_deref() == Some(claim))
    };
    let container = spec
        .containers
        .iter()
        .find(|container| container.volume_mounts.iter().flatten().any(|mount| is_claimed(&mount.name)))?;

    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = statuses.iter().find(|status| status.name == container.name)?;
    let is_running = status.state.as_ref().is_some_and(|state| state.running.is_some());
    (is_running && (status.ready || !must_be_ready)).then_some(container.name.as_str())
}
