//! Starts and stops the containers of all nodes, by the rules that a node's session applies to volumes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BackupStatus, DataState, DataStatus, Place, RESTORE, StoppedPods, annotation, awaits_screening,
};
use phalanx_node_control::volumes::{DIRECTORY, held, is_doomed, refers_to, released};
use phalanx_objects::{DeleteOptions, WriteOptions};
use phalanx_pods::volumes::{claims_of, is_made, pause_of};
use phalanx_pods::{is_ready, node_name};
use rand::RngExt;
use serde_json::json;
use tokio::time::Instant;

use super::control::{Control, NAMESPACE};
use super::world::{CLAIMS, Container, Data, Defect, Invariant, claims_with, key};
use crate::leader::core::place_of;
use crate::leader::edge::Workers;
use crate::leader::records::name;

/// How long a stopped pod may be absent before `status` must name it. A move may keep it stopped for most of this.
const UNREPORTED_MAX: Duration = Duration::from_secs(1_300);

impl Control {
    /// A write that loses a race is repeated in the next round.
    pub async fn sync_nodes(&self) {
        for pod in self.watches.pods.informer().objects() {
            if node_name(&pod).is_some_and(|node| self.world.is_connected(node)) {
                let _ = self.sync_pod(&pod).await;
            }
        }
        for volume in self.watches.volumes.informer().objects() {
            let _ = self.remove_if_doomed(&volume).await;
        }
        for claim in CLAIMS {
            self.check_results(claim);
            self.check_return(claim);
        }
    }

    async fn sync_pod(&self, pod: &Pod) -> Result<(), Status> {
        let uid = pod.metadata.uid.clone().unwrap();
        let claims = claims_with(&claims_of(pod).next().unwrap());
        let is_paused = self.is_paused(claims);
        let is_evicted = is_paused && self.world.lock().defect == Some(Defect::EvictsForBackups);

        if is_paused || pod.metadata.deletion_timestamp.is_some() {
            self.stop_container(&uid);
        }
        if is_evicted || pod.metadata.deletion_timestamp.is_some() {
            let options = DeleteOptions { grace_period_seconds: Some(0), uid: Some(uid), ..DeleteOptions::default() };
            return self.registry.api::<Pod>().delete(NAMESPACE, name(pod), &options).await.map(drop);
        }

        let is_running = |uid: &str| self.world.lock().containers.get(uid).is_some_and(|known| known.is_running);
        if !is_running(&uid) && !is_paused && !self.world.lock().claim(claims[0]).is_blocked {
            self.start_container(pod, &uid, claims).await?;
        }
        self.report(pod, is_running(&uid)).await
    }

    fn is_paused(&self, claims: &[&str]) -> bool {
        claims.iter().any(|claim| self.world.lock().claim(claim).pauses > 0)
    }

    fn stop_container(&self, uid: &str) {
        let mut world = self.world.lock();
        let Some(container) = world.containers.get_mut(uid).filter(|known| known.is_running) else { return };
        container.is_running = false;

        let claim = container.claims[0];
        world.note(format!("{claim} stops"));
        world.claim(claim).stopped = Some(Instant::now());
    }

    async fn start_container(&self, pod: &Pod, uid: &str, claims: &'static [&'static str]) -> Result<(), Status> {
        // A pod keeps the directories that it has first mounted.
        let known = self.world.lock().containers.get(uid).map(|known| (known.places.clone(), known.starts));
        let (mut places, starts) = known.unwrap_or_default();

        let mut has_request = false;
        for name in claims {
            let claim = self.registry.api::<PersistentVolumeClaim>().get(NAMESPACE, name).await?;
            has_request |= annotation(&claim.metadata, RESTORE).is_some();
            if starts == 0 {
                let Some(place) = self.mount(pod, &claim).await? else { return Ok(()) };
                places.push(place);
            }
        }
        if self.is_paused(claims) {
            return Ok(());
        }

        let mut world = self.world.lock();
        let Some(state) = world.read(&places) else { return Ok(()) };
        world.check_mix(claims, &state);
        for (name, data) in claims.iter().zip(state) {
            world.start(name, data);
            if !has_request {
                world.claim(name).choices.clear();
            }
        }
        world.containers.insert(uid.to_owned(), Container { claims, places, is_running: true, starts: starts + 1 });

        // Most databases write when they start.
        if claims.len() > 1 && world.random.random_bool(0.75) {
            world.commit(claims);
        }
        Ok(())
    }

    async fn mount(&self, pod: &Pod, claim: &PersistentVolumeClaim) -> Result<Option<Place>, Status> {
        let volumes = self.registry.api::<PersistentVolume>();
        let bound = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let volume = volumes.get(None, bound.unwrap_or("none")).await?;
        let place = place_of(&volume).unwrap();
        if !refers_to(&volume, claim) || pause_of(&volume).is_some() || node_name(pod) != Some(&place.node) {
            return Ok(None);
        }
        if is_made(&volume) {
            return Ok(self.world.lock().directories.contains_key(&key(&place)).then_some(place));
        }

        let system = self.registry.api::<Namespace>().get(None, "kube-system").await?;
        if awaits_screening(&volume, &system.metadata) && self.world.lock().defect != Some(Defect::TrustsItsRecord) {
            return Ok(None);
        }

        volumes.update(&held(&volume, true).unwrap_or(volume), &WriteOptions::default()).await?;
        let mut world = self.world.lock();
        if !world.directories.contains_key(&key(&place)) {
            world.create(&place, Data::default());
        }
        Ok(Some(place))
    }

    async fn report(&self, pod: &Pod, is_running: bool) -> Result<(), Status> {
        let uid = pod.metadata.uid.as_deref().unwrap();
        let Some(starts) = self.world.lock().containers.get(uid).map(|known| known.starts) else { return Ok(()) };
        let reported = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref()?.first());
        if is_ready(pod) == is_running && reported.is_some_and(|status| status.restart_count == starts - 1) {
            return Ok(());
        }

        let state = if is_running { json!({"running": {}}) } else { json!({"waiting": {"reason": "Stopped"}}) };
        let container = json!({
            "name": "main", "image": "db", "imageID": "", "ready": is_running, "restartCount": starts - 1, "state": state,
        });
        let mut status = json!(pod.status);
        status["phase"] = json!("Running");
        status["conditions"] = json!([{"type": "Ready", "status": if is_running { "True" } else { "False" }}]);
        status["containerStatuses"] = json!([container]);

        let pod = Pod { status: serde_json::from_value(status).unwrap(), ..pod.clone() };
        self.registry.api::<Pod>().write_status(&pod, &WriteOptions::default()).await
    }

    async fn remove_if_doomed(&self, volume: &PersistentVolume) -> Result<(), Status> {
        let place = place_of(volume).unwrap();
        if !is_doomed(volume, &place.node) || !self.world.is_connected(&place.node) {
            return Ok(());
        }

        let next = PersistentVolume { metadata: released(&volume.metadata, DIRECTORY), ..volume.clone() };
        self.registry.api::<PersistentVolume>().update(&next, &WriteOptions::default()).await?;
        self.world.lock().remove(&place);
        Ok(())
    }

    /// A claim, unless its user has deleted it.
    pub fn live_claim(&self, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        let claim = self.watches.claims.informer().get(&format!("default/{name}"));
        claim.filter(|claim| claim.metadata.deletion_timestamp.is_none())
    }

    /// Adds what a claim reports to the history, and has its last backup judged.
    fn check_results(&self, name: &str) {
        let Some(claim) = self.live_claim(name) else { return };
        let status = BackupStatus::of(&claim);
        let data = DataStatus::of(&claim).map(|status| (status.state, status.message));
        let results = format!("{name} reports {:?} {:?} {data:?}", status.snapshot, status.failure);

        let mut world = self.world.lock();
        if world.results.insert(name.to_owned(), results.clone()).as_ref() != Some(&results) {
            world.note(results);
        }
        if !status.snapshot.is_empty() && status.failure.is_empty() {
            world.check_saved(name, &status.snapshot);
        }
    }

    /// Checks [`Invariant::PodsReturn`]. `phalanx status` fails for an overdue record, and for a claim without its data.
    fn check_return(&self, name: &str) {
        let claims: Option<Vec<_>> = claims_with(name).iter().map(|claim| self.live_claim(claim)).collect();
        let mut world = self.world.lock();
        let Some(claims) = claims else {
            world.claim(name).stopped = None;
            return;
        };

        let is_named = claims.iter().any(|claim| {
            let record = StoppedPods::of(claim).filter(|_| world.defect != Some(Defect::EvictsForBackups));
            record.is_some_and(|record| record.overdue("default", world.now_s()).is_some())
                || DataStatus::of(claim).is_some_and(|status| status.state == DataState::Missing)
        });

        let stopped = &mut world.claim(name).stopped;
        if is_named {
            *stopped = None;
        } else if stopped.take_if(|since| since.elapsed() > UNREPORTED_MAX).is_some() {
            let annotations: Vec<_> = claims.iter().map(|claim| &claim.metadata.annotations).collect();
            world.violate(Invariant::PodsReturn, format!("{name} has not returned: {annotations:?}"));
        }
    }
}
