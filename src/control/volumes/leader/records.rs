//! Reads a volume with its claim, and changes them. Each write is conditional on a fresh read.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    Arrival, DATA_STATUS, DataState, DataStatus, Lineage, PAUSED, Phase, Place, Purpose, RESTORE, RESTORE_NODE,
    Transfer, annotate, annotation,
};
use phalanx_node_control::volumes::{node_of, refers_to};
use phalanx_objects::{ApiObject, EventType};
use phalanx_pods::volumes::is_replicated;
use tokio::time::Instant;

use super::error::Failure;
use super::{TICK, VolumeData, core, replicated};
use crate::jobs::{Job, Report};
use crate::vault::Repository;

const WRITE_TRIES: usize = 8;

/// A volume, and its claim unless that is gone or being deleted.
#[derive(Clone)]
pub(super) struct Subject {
    pub volume: Arc<PersistentVolume>,
    pub claim: Option<Arc<PersistentVolumeClaim>>,
    /// The claim while it is being deleted. Its pods keep writing, so it is still saved.
    terminating: Option<Arc<PersistentVolumeClaim>>,
}

impl Subject {
    fn new(volume: Arc<PersistentVolume>, claim: Option<Arc<PersistentVolumeClaim>>) -> Self {
        let is_own = |claim: &PersistentVolumeClaim| {
            // A volume can be reserved by name for a claim that has another one.
            let bound =
                claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).filter(|name| !name.is_empty());
            refers_to(&volume, claim) && bound.is_none_or(|bound| bound == name(&*volume))
        };
        let mut claim = claim.filter(|claim| is_own(claim));
        let terminating = claim.take_if(|claim| claim.metadata.deletion_timestamp.is_some());
        Self { volume, claim, terminating }
    }

    /// The claim, even if it is being deleted.
    pub fn any_claim(&self) -> Option<&PersistentVolumeClaim> {
        self.claim.as_deref().or(self.terminating.as_deref())
    }

    /// Whether the claim belongs to a pod.
    pub fn is_ephemeral(&self) -> bool {
        let owners = self.claim.as_ref().and_then(|claim| claim.metadata.owner_references.as_ref());
        owners.into_iter().flatten().any(|owner| owner.kind == "Pod")
    }

    pub fn name(&self) -> &str {
        name(&*self.volume)
    }

    pub fn place(&self) -> Result<Place, Failure> {
        core::place_of(&self.volume).ok_or(Failure::NotLocal)
    }
}

pub(super) fn name(object: &impl ApiObject) -> &str {
    object.metadata().name.as_deref().unwrap_or_default()
}

pub(super) fn namespace(object: &impl ApiObject) -> &str {
    object.metadata().namespace.as_deref().unwrap_or_default()
}

pub(super) fn repository_of(claim: &PersistentVolumeClaim) -> Repository {
    Repository { namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() }
}

fn claim_name(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    reference.namespace.as_deref().zip(reference.name.as_deref())
}

impl VolumeData {
    pub(super) fn cached(&self, volume: &str) -> Option<Subject> {
        let volume = self.watches.volumes.informer().get(volume)?;
        let claim = claim_name(&volume).and_then(|(namespace, name)| self.cached_claim(namespace, name));
        Some(Subject::new(volume, claim))
    }

    pub(super) fn cached_claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.watches.claims.informer().get(&format!("{namespace}/{name}"))
    }

    /// The cached volume of a bound claim.
    pub(super) fn volume_of(&self, namespace: &str, claim: &str) -> Option<Subject> {
        let claim = self.cached_claim(namespace, claim)?;
        let subject = self.cached(claim.spec.as_ref()?.volume_name.as_deref()?)?;
        // A claim can name any volume, also one of another namespace.
        refers_to(&subject.volume, &claim).then_some(subject)
    }

    /// Like [`Self::volume_of`], but also for a new claim that waits for its data.
    pub(super) fn reserved_volume_of(&self, namespace: &str, claim: &str) -> Option<Subject> {
        let claim = self.cached_claim(namespace, claim)?;
        let subject = self.cached(&core::volume_names(&claim).next()?)?;
        refers_to(&subject.volume, &claim).then_some(subject)
    }

    pub(super) async fn read(&self, volume: &str) -> Result<Option<Subject>, Status> {
        let registry = self.writer.registry();
        let Some(volume) = Status::found(registry.api::<PersistentVolume>().get(None, volume).await)? else {
            return Ok(None);
        };

        let claim = match claim_name(&volume) {
            Some((namespace, name)) => Status::found(registry.api().get(Some(namespace), name).await)?,
            None => None,
        };
        Ok(Some(Subject::new(Arc::new(volume), claim.map(Arc::new))))
    }

    /// Fails unless a volume that was read from is still in its place. Otherwise its files were being removed.
    pub(super) async fn confirm(&self, source: &Subject) -> Result<(), Failure> {
        let current = self.read(source.name()).await?.filter(|current| current.any_claim().is_some());
        match current.is_some_and(|current| core::place_of(&current.volume) == core::place_of(&source.volume)) {
            true => Ok(()),
            false => Err(Failure::Canceled),
        }
    }

    /// Changes an object. Returns false if it is gone, or `change` has returned false.
    pub(super) async fn change<K: ApiObject + PartialEq + Clone>(
        &self,
        namespace: Option<&str>,
        name: &str,
        mut change: impl FnMut(&mut K) -> bool,
    ) -> Result<bool, Status> {
        let api = self.writer.registry().api::<K>();
        for _ in 0..WRITE_TRIES {
            let Some(stored) = Status::found(api.get(namespace, name).await)? else { return Ok(false) };
            let mut next = stored.clone();
            if !change(&mut next) {
                return Ok(false);
            }
            if next == stored {
                return Ok(true);
            }

            match self.writer.update(&next).await {
                Err(status) if status.http_code() == 409 => {}
                written => return written.map(|_| true),
            }
        }
        Err(Status::conflict(api.kind()?, name, Status::MODIFIED))
    }

    pub(super) async fn change_claim(
        &self,
        claim: &PersistentVolumeClaim,
        mut change: impl FnMut(&mut PersistentVolumeClaim),
    ) -> Result<(), Status> {
        let changed = self.change(Some(namespace(claim)), name(claim), |stored: &mut PersistentVolumeClaim| {
            change(stored);
            stored.metadata.uid == claim.metadata.uid
        });
        changed.await.map(drop)
    }

    pub(super) async fn change_transfer(
        &self,
        volume: &str,
        change: impl Fn(Transfer) -> Transfer,
    ) -> Result<(), Status> {
        let changed = self.change(None, volume, |stored: &mut PersistentVolume| {
            Transfer::of(stored).map(|transfer| change(transfer).write_to(stored)).is_some()
        });
        changed.await.map(drop)
    }

    /// Records a copy to `node`, and returns its directory.
    pub(super) async fn begin(
        &self,
        volume: &str,
        claim: &PersistentVolumeClaim,
        purpose: Purpose,
        node: &str,
    ) -> Result<Place, Failure> {
        let of_node = self.nodes.directory(node)?;
        let parent = self.class_path(claim).unwrap_or(of_node);
        let suffix = format!("{:08x}", uuid::Uuid::new_v4().as_fields().0);

        let mut to = None;
        let begun = self.change(None, volume, |stored: &mut PersistentVolume| {
            let own = replicated::file_system(stored);
            if own.is_some() && node_of(stored) != Some(node) {
                return false;
            }

            let transfer = core::begun(stored, purpose, node, own.as_ref().unwrap_or(&parent), &suffix);
            transfer.write_to(stored);
            to = Some(transfer.to);
            stored.metadata.deletion_timestamp.is_none()
        });
        let is_begun = begun.await?;
        to.filter(|_| is_begun).ok_or(Failure::Terminating)
    }

    /// The directory that a claim's class prescribes.
    pub(super) fn class_path(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        self.class_of(claim)?.parameters.as_ref()?.get("path").cloned()
    }

    pub(super) async fn enter(&self, volume: &str, phase: Phase) -> Result<(), Status> {
        self.change_transfer(volume, |transfer| Transfer { phase, ..transfer }).await
    }

    /// Makes the volume use its complete copy.
    pub(super) async fn switch(&self, volume: &str, to: &Place, arrival: &Arrival) -> Result<(), Failure> {
        let switched = self.change(None, volume, |stored: &mut PersistentVolume| {
            core::switched(stored, to, arrival).map(|next| *stored = next).is_some()
        });
        if !switched.await? {
            return Err(Failure::Canceled);
        }

        self.remember(volume, |memory| *memory = super::Memory::default());
        // If this fails, the next backup does it.
        let _ = self.confirm_lineage(volume, to).await;
        Ok(())
    }

    /// Returns the ID of a volume's lineage. A directory that something else has put in its place begins a new one.
    pub(super) async fn confirm_lineage(&self, volume: &str, place: &Place) -> Result<String, Failure> {
        let directory = match self.nodes.ask(&place.node, &Job::Identify { path: place.path.clone().into() }).await? {
            Report::Identity(found) => Some(found),
            _ => None,
        };

        let mut lineage = Lineage::default();
        let confirmed = self.change(None, volume, |stored: &mut PersistentVolume| {
            lineage = Lineage::of(stored);
            if let Some(directory) = directory.clone().filter(|directory| *directory != lineage.directory) {
                let id = if lineage.directory.is_empty() { lineage.id.clone() } else { core::new_lineage() };
                lineage = Lineage { id, directory };
                lineage.write_to(stored);
            }
            core::place_of(stored).as_ref() == Some(place)
        });
        if confirmed.await? { Ok(lineage.id) } else { Err(Failure::Canceled) }
    }

    /// Gives up the complete copy `to`, unless the volume has switched to it.
    pub(super) async fn discard_copy(&self, volume: &str, to: &Place) -> Result<(), Status> {
        let discarded = self.change_transfer(volume, |mut transfer| {
            if transfer.to == *to && transfer.phase != Phase::Finished {
                transfer.leftovers.push(to.clone());
            }
            core::discarded(transfer, true)
        });
        discarded.await
    }

    /// Gives up a copy that got its final name just before its job ended. Pods may have changed the source since.
    pub(super) async fn discard_unswitched(&self, subject: &Subject) -> Result<(), Failure> {
        let is_open = |earlier: &Transfer| !matches!(earlier.phase, Phase::Waiting | Phase::Finished);
        let Some(earlier) = Transfer::of(&subject.volume).filter(is_open) else { return Ok(()) };

        // After a restore, the switch may have happened, and the copy be the current data.
        let is_restored = self.restore().await.is_some_and(|restore| restore.is_recent);
        if is_restored || !self.nodes.has(&earlier.to).await.unwrap_or(false) {
            return Ok(());
        }
        if self.nodes.has(&subject.place()?).await? {
            self.discard_copy(subject.name(), &earlier.to).await?;
        }
        Ok(())
    }

    pub(super) async fn abandon(&self, volume: &str, is_resumable: bool) -> Result<(), Status> {
        self.remember(volume, |memory| memory.next_removal = None);

        // A failed copy would take the space of a replicated claim. In a restored cluster, it may be the current data.
        let is_inside = self.cached(volume).is_some_and(|subject| is_replicated(&subject.volume));
        if is_inside && !self.restore().await.is_some_and(|restore| restore.is_recent) {
            return self.change_transfer(volume, core::dropped).await;
        }
        self.change_transfer(volume, |transfer| core::abandoned(transfer, is_resumable, self.now_s())).await
    }

    /// Keeps pods from starting with the volume. `activity` is as for [`PAUSED`].
    pub(super) async fn pause(&self, volume: &str, activity: &str) -> Result<(), Status> {
        self.annotate_volume(volume, PAUSED, Some(activity)).await
    }

    pub(super) async fn annotate_volume(&self, volume: &str, key: &str, value: Option<&str>) -> Result<(), Status> {
        let changed = self.change(None, volume, |stored: &mut PersistentVolume| {
            annotate(&mut stored.metadata, key, value.map(str::to_owned));
            true
        });
        changed.await.map(drop)
    }

    /// Writes a claim's [`DataStatus`]. Results are also events.
    pub(super) async fn report(
        &self,
        claim: &PersistentVolumeClaim,
        state: DataState,
        message: String,
    ) -> Result<(), Status> {
        self.write_status(claim, DataStatus::new(state, message)).await
    }

    pub(super) async fn write_status(&self, claim: &PersistentVolumeClaim, status: DataStatus) -> Result<(), Status> {
        let status = self.noted(claim, &status);
        self.change_claim(claim, |stored| annotate(&mut stored.metadata, DATA_STATUS, Some(status.clone()))).await
    }

    /// Writes the result of a request for a restore and removes that request at once, so that it is never repeated.
    pub(super) async fn answer_restore(
        &self,
        volume: &str,
        claim: &PersistentVolumeClaim,
        status: DataStatus,
    ) -> Result<(), Status> {
        // The probe replaces a failure by `Missing` again. Until then, the client can read it.
        self.remember(volume, |memory| memory.next_probe = Some(Instant::now() + TICK));

        let status = self.noted(claim, &status);
        let answered = self.change_claim(claim, |stored| {
            annotate(&mut stored.metadata, DATA_STATUS, Some(status.clone()));
            close_request(stored, claim);
        });
        answered.await
    }

    /// Records the event for a status, and returns its annotation.
    fn noted(&self, claim: &PersistentVolumeClaim, status: &DataStatus) -> String {
        let message = &status.message;
        match status.state {
            DataState::Done => self.writer.note(claim, EventType::Normal, "VolumeCopied", message),
            DataState::Failed => self.writer.note(claim, EventType::Warning, "VolumeCopyFailed", message),
            DataState::Missing => self.writer.note(claim, EventType::Warning, "VolumeDataMissing", message),
            DataState::Copying | DataState::Present => {}
        }

        serde_json::json!(status).to_string()
    }
}

/// Removes the request for a restore from `stored`, unless a user has changed it since `answered` was read.
pub(super) fn close_request(stored: &mut PersistentVolumeClaim, answered: &PersistentVolumeClaim) {
    let keys = [RESTORE, RESTORE_NODE];
    if keys.iter().all(|key| annotation(&stored.metadata, key) == annotation(&answered.metadata, key)) {
        keys.iter().for_each(|key| annotate(&mut stored.metadata, key, None));
    }
}
