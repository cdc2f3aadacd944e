//! Evicts the pods of a claim, for a move or a restore.
//!
//! The volume is paused first. From then on the scheduler holds new pods back, and the leader gives the volume to no
//! node, so a pod that is bound anyway cannot start. The node itself confirms the stop, because a pod that was deleted
//! by force has no object but may still run.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use phalanx_api::{Status, disruption, meta};
use phalanx_objects::{DeleteOptions, Registry, to_object};
use phalanx_pods::volumes::claims_of;
use phalanx_pods::{is_finished, is_ready, node_name};
use tokio::time::{Instant, sleep};

use super::VolumeData;
use super::error::Failure;
use super::nodes::QUESTION_TIMEOUT;
use super::records::{name, namespace};
use crate::jobs::{Job, Report};

const STOP_POLL: Duration = Duration::from_millis(25);
/// How long pods may take to stop, beyond their grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);
/// How long the rest of a move may keep the pods stopped before that is reported as a problem.
const SWITCH_TIME: Duration = Duration::from_secs(900);
/// How long to wait for a disruption budget, which another eviction may have used up.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(30);
const BUDGET_POLL: Duration = Duration::from_secs(1);

impl VolumeData {
    /// The pods that use a claim, or will.
    pub(super) fn pods_of(&self, claim: &PersistentVolumeClaim) -> Vec<Arc<Pod>> {
        self.watches.pods.informer().some(|pod| {
            namespace(pod) == namespace(claim) && !is_finished(pod) && claims_of(pod).any(|used| used == name(claim))
        })
    }

    /// The pods that have a node and are not stopping yet.
    pub(super) fn running(&self, claim: &PersistentVolumeClaim) -> Vec<Arc<Pod>> {
        let mut pods = self.pods_of(claim);
        pods.retain(|pod| node_name(pod).is_some() && pod.metadata.deletion_timestamp.is_none());
        pods
    }

    /// Fails if stopping the claim's pods would lose something.
    pub(super) async fn check_stoppable(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        if claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod") {
            return Err(Failure::Ephemeral);
        }
        self.watches.pods.informer().synced().await;

        self.running(claim).iter().try_for_each(|pod| require_replaceable(pod))?;
        self.check_budgets(claim, &self.evictions).await
    }

    /// Fails unless `registry` would evict the claim's pods.
    pub(super) async fn check_budgets(
        &self,
        claim: &PersistentVolumeClaim,
        registry: &Registry,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + BUDGET_TIMEOUT;
        for pod in self.running(claim) {
            while let Err(failure) = evict(registry, &pod, true).await {
                if !matches!(failure, Failure::Protected { .. }) || Instant::now() >= deadline {
                    return Err(failure);
                }
                sleep(BUDGET_POLL).await;
            }
        }
        self.check_shared_budgets(claim)
    }

    /// The pods of one claim stop together, so a budget must allow that for all of them.
    fn check_shared_budgets(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let mut pods = self.running(claim);
        pods.retain(|pod| is_ready(pod));
        let objects = pods.iter().map(|pod| to_object(&**pod)).collect::<Result<Vec<_>, _>>()?;

        for budget in self.watches.budgets.informer().some(|budget| namespace(budget) == namespace(claim)) {
            let object = to_object(&*budget)?;
            let covered: Vec<_> = objects.iter().filter(|pod| disruption::is_for(&object, pod)).collect();
            let allowed = budget.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0);

            if covered.len() > usize::try_from(allowed).unwrap_or(0).max(1) {
                let reason = format!(
                    "{} pods use the claim and must stop together, but the budget {} allows {allowed}.",
                    covered.len(),
                    name(&*budget)
                );
                return Err(Failure::Protected { pod: meta::name(covered[0]).to_owned(), reason });
            }
        }
        Ok(())
    }

    /// Pauses a volume, and waits until nothing on `node` writes to it. The caller must resume it, also after an error.
    pub(super) async fn stop_pods(
        &self,
        volume: &str,
        claim: &PersistentVolumeClaim,
        node: &str,
        activity: &str,
        purpose: &str,
    ) -> Result<(), Failure> {
        self.check_stoppable(claim).await?;
        let limit = self.stop_timeout(claim);
        self.begin_stop(claim, purpose, limit + SWITCH_TIME).await?;
        self.pause(volume, activity).await?;

        let started = Instant::now();

        let is_used = Job::IsUsed { namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
        let mut evicted = Vec::new();
        while started.elapsed() < limit {
            for pod in self.running(claim) {
                if !evicted.contains(&pod.metadata.uid) {
                    require_replaceable(&pod)?;
                    evict(&self.evictions, &pod, false).await?;
                    evicted.push(pod.metadata.uid.clone());
                }
            }

            let has_pods = self.pods_of(claim).iter().any(|pod| node_name(pod).is_some());
            if !has_pods && matches!(self.nodes.run(node, &is_used, QUESTION_TIMEOUT).await?, Report::Answer(false)) {
                return Ok(());
            }
            // Without its node, the pod would stay until the limit.
            self.nodes.directory(node)?;
            sleep(STOP_POLL).await;
        }
        Err(Failure::NotStopped)
    }

    /// How long the claim's pods may take to stop.
    pub(super) fn stop_timeout(&self, claim: &PersistentVolumeClaim) -> Duration {
        let graces =
            self.pods_of(claim).into_iter().filter_map(|pod| pod.spec.as_ref()?.termination_grace_period_seconds);
        phalanx_sys::seconds(graces.max().unwrap_or(0)) + STOP_MARGIN
    }

    /// Has the claim's pods recreated that cannot start as they are.
    pub(super) async fn replace_idle(
        &self,
        claim: &PersistentVolumeClaim,
        is_stuck: impl Fn(&Pod) -> bool,
    ) -> Result<(), Status> {
        for pod in self.running(claim).iter().filter(|pod| is_stuck(pod) && is_replaceable(pod)) {
            self.writer.delete(&**pod, DeleteOptions::default()).await?;
        }
        Ok(())
    }
}

async fn evict(registry: &Registry, pod: &Pod, dry_run: bool) -> Result<(), Failure> {
    let pods = registry.api::<Pod>();
    let options = DeleteOptions { uid: pod.metadata.uid.clone(), dry_run, ..DeleteOptions::default() };
    match registry.evict(pods.kind()?, namespace(pod), name(pod), &options).await {
        Ok(_) => Ok(()),
        // The pod is gone, or has been replaced.
        Err(status) if matches!(status.http_code(), 404 | 409) => Ok(()),
        Err(status) if status.http_code() == 429 => {
            Err(Failure::Protected { pod: name(pod).to_owned(), reason: status.message })
        }
        Err(status) => Err(status.into()),
    }
}

fn require_replaceable(pod: &Pod) -> Result<(), Failure> {
    if is_replaceable(pod) { Ok(()) } else { Err(Failure::Irreplaceable(name(pod).to_owned())) }
}

/// Whether a controller recreates the pod at no cost. A Job would count a failure, and start its work again.
fn is_replaceable(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && !matches!(owner.kind.as_str(), "Job" | "Node"))
}

pub(super) fn is_pending(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending")
}

pub(super) fn has_running_container(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    containers.any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}
