//! Reads a volume with its claim, and changes them. Each write is conditional on a fresh read.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DATA_STATUS, DataState, DataStatus, PAUSED, Phase, Place, Purpose, Transfer, annotate, annotation,
};
use phalanx_node_control::volumes::refers_to;
use phalanx_objects::{ApiObject, EventType};

use super::error::Failure;
use super::{VolumeData, core, now_s};

const WRITE_TRIES: usize = 8;

/// A volume, and its claim unless that is gone or being deleted.
pub(super) struct Subject {
    pub volume: Arc<PersistentVolume>,
    pub claim: Option<Arc<PersistentVolumeClaim>>,
}

impl Subject {
    fn new(volume: Arc<PersistentVolume>, claim: Option<Arc<PersistentVolumeClaim>>) -> Self {
        let is_own = |claim: &PersistentVolumeClaim| {
            // A volume can be reserved by name for a claim that has another one.
            let bound =
                claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).filter(|name| !name.is_empty());
            refers_to(&volume, claim) && bound.is_none_or(|bound| bound == name(&*volume))
        };
        let claim = claim.filter(|claim| is_own(claim) && claim.metadata.deletion_timestamp.is_none());
        Self { volume, claim }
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
        let current = self.read(source.name()).await?.filter(|current| current.claim.is_some());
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
        change: impl Fn(&mut PersistentVolumeClaim),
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
            let transfer = core::begun(stored, purpose, node, &parent, &suffix);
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
    pub(super) async fn switch(&self, volume: &str, to: &Place) -> Result<(), Failure> {
        let switched = self.change(None, volume, |stored: &mut PersistentVolume| {
            core::switched(stored, to).map(|next| *stored = next).is_some()
        });
        if !switched.await? {
            return Err(Failure::Canceled);
        }

        self.remember(volume, |memory| *memory = super::Memory::default());
        Ok(())
    }

    pub(super) async fn abandon(&self, volume: &str, is_resumable: bool) -> Result<(), Status> {
        self.remember(volume, |memory| memory.next_removal = None);
        self.change_transfer(volume, |transfer| core::abandoned(transfer, is_resumable, now_s())).await
    }

    /// Keeps pods from starting with the volume. `activity` is as for [`PAUSED`].
    pub(super) async fn pause(&self, volume: &str, activity: &str) -> Result<(), Status> {
        self.annotate_volume(volume, PAUSED, Some(activity)).await
    }

    pub(super) async fn resume(&self, volume: &str) -> Result<(), Status> {
        self.annotate_volume(volume, PAUSED, None).await
    }

    async fn annotate_volume(&self, volume: &str, key: &str, value: Option<&str>) -> Result<(), Status> {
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
        match state {
            DataState::Done => self.writer.note(claim, EventType::Normal, "VolumeCopied", &message),
            DataState::Failed => self.writer.note(claim, EventType::Warning, "VolumeCopyFailed", &message),
            DataState::Missing => self.writer.note(claim, EventType::Warning, "VolumeDataMissing", &message),
            DataState::Copying | DataState::Present => {}
        }

        let status = serde_json::json!(DataStatus { state, message }).to_string();
        self.change_claim(claim, |stored| annotate(&mut stored.metadata, DATA_STATUS, Some(status.clone()))).await
    }

    /// Removes a request that has been answered, unless a user has changed it since `claim` was read.
    pub(super) async fn close_request(&self, claim: &PersistentVolumeClaim, keys: &[&str]) -> Result<(), Status> {
        let changed = self.change_claim(claim, |stored| {
            if keys.iter().all(|key| annotation(&stored.metadata, key) == annotation(&claim.metadata, key)) {
                keys.iter().for_each(|key| annotate(&mut stored.metadata, key, None));
            }
        });
        changed.await
    }
}
