//! The directories of the `phalanx.dev/local-path` provisioner, on the node of each claim's first pod.
//!
//! A directory is created when a pod first needs it, and limited to the claim's current size if the file system
//! supports quotas. When the control plane reports that the volume is being deleted, [`deleted`] takes it over.
//!
//! The volume is marked as created before a container can write to it. If the directory of a marked volume is missing,
//! its data is elsewhere or lost, so pods wait instead of getting an empty one. Must never remove a directory that is
//! not named after its volume.
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

use super::{Cause, EMPTY_DIR_MODE, SET_GID, Volumes, blocking, bytes, deleted, directory, fs_group, quota, used};
use crate::{ControlPlane, ControlPlaneError};
use phalanx_api::volume_data::DeletedClaim;
use phalanx_pods::volumes::{claim_of, is_made, is_replicated, local_directory};
use phalanx_sys::files::sync_directory;

/// A file in the agent's directory that exists once this node has provisioned a volume.
const MARK: &str = "provisioned";

/// The directory of a volume.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    size_bytes: Option<u64>,
    /// Whether the control plane has marked the directory as created.
    pub(super) is_made: bool,
}

impl Directory {
    /// Returns `None` if this provisioner did not create the volume.
    pub(super) fn of(volume: &PersistentVolume) -> Option<Self> {
        let path = PathBuf::from(local_directory(volume).filter(|_| !is_replicated(volume))?);
        let size = volume.spec.as_ref()?.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
        Some(Self { path, size_bytes: size.and_then(|size| bytes(&size.0)), is_made: is_made(volume) })
    }

    /// Whether the directory was created before and is now missing.
    pub(super) fn is_missing(&self) -> io::Result<bool> {
        Ok(self.is_made && !self.path.try_exists()?)
    }

    /// Creates the directory if necessary. Returns whether its size is enforced.
    pub(super) fn make(&self, group: Option<u32>) -> io::Result<bool> {
        // Any user of any container may write, as to an `emptyDir`.
        directory(&self.path, EMPTY_DIR_MODE | group.map_or(0, |_| SET_GID), group)?;
        if let Some(above) = self.path.parent().filter(|_| !self.is_made) {
            // The volume is about to be marked as created, so the directory must survive a power failure.
            sync_directory(above)?;
        }
        match self.size_bytes {
            Some(bytes) => quota::hold(&self.path, bytes),
            None => Ok(true),
        }
    }
}

impl Volumes {
    /// Creates the directories of a pod's claims that no container uses. They tie the pod to this node too, and could
    /// not move with its other volumes if they did not exist. A failure does not concern the pod.
    pub(super) async fn provision_unused(&self, pod: &Pod) {
        for claim in used::unneeded(pod).filter_map(|volume| claim_of(pod, volume)) {
            if let Err(error) = self.provision(pod, &claim).await {
                tracing::debug!(%error, claim, "cannot create the directory of an unused claim");
            }
        }
    }

    async fn provision(&self, pod: &Pod, claim: &str) -> Result<(), Cause> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let found = self.control.claimed_volume(namespace, claim).await?;
        let Some(new) = found.as_ref().and_then(Directory::of).filter(|found| !found.is_made) else { return Ok(()) };

        let agent = self.places.agent.clone();
        let group = fs_group(pod);
        blocking(move || mark(&agent).and_then(|()| new.make(group)).map_err(Cause::io(&new.path))).await?;
        Ok(self.control.volume_made(namespace, claim).await?)
    }
}

/// Records that this node has provisioned volumes. From then on it polls for those to delete.
pub(crate) fn mark(agent: &Path) -> io::Result<()> {
    std::fs::File::options().append(true).create(true).open(agent.join(MARK))?;
    sync_directory(agent)
}

/// Removes a volume's directory durably, because nothing would remove it again after a power failure.
pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    quota::remove(directory)?;
    directory.parent().filter(|above| above.exists()).map_or(Ok(()), sync_directory)
}

async fn is_marked(agent: &Path) -> bool {
    tokio::fs::try_exists(agent.join(MARK)).await.unwrap_or(false)
}

/// Keeps or removes the directories of volumes that are being deleted, and reports that. Failures are retried in the next
/// round.
pub(super) async fn clear(agent: &Path, control: &dyn ControlPlane) -> Result<(), ControlPlaneError> {
    if !is_marked(agent).await {
        return Ok(());
    }
    for volume in control.doomed_volumes().await? {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let Some(Directory { path, .. }) = Directory::of(&volume) else { continue };
        let removed = path.clone();
        let agent = agent.to_owned();
        // Without the feature, nothing could restore the data.
        let claim = DeletedClaim::of(&volume, Timestamp::now().as_second()).filter(|_| cfg!(feature = "containers"));
        let cleared = blocking(move || match claim {
            Some(claim) => deleted::keep(&agent, &removed, claim),
            None => remove(&removed),
        });

        match cleared.await {
            Ok(()) => control.volume_removed(&name).await?,
            Err(error) => {
                tracing::warn!(volume = name, dir = %path.display(), %error, "cannot remove the directory of a volume");
            }
        }
    }
    Ok(())
}

/// The quota that this agent has applied to each volume, by name.
pub(super) type Sizes = HashMap<String, u64>;

/// Updates quotas to the volumes' current sizes. Also marks existing directories as created, which earlier versions did
/// not do.
pub(super) async fn resize(
    agent: &Path,
    control: &dyn ControlPlane,
    known: &mut Sizes,
) -> Result<(), ControlPlaneError> {
    if !is_marked(agent).await {
        return Ok(());
    }

    let volumes = control.made_volumes().await?;
    let used: BTreeSet<PathBuf> = volumes.iter().filter_map(local_directory).map(PathBuf::from).collect();
    let own = agent.to_owned();
    if let Err(error) = blocking(move || deleted::settle(&own, &used)).await {
        tracing::warn!(%error, "cannot remove the record of a deleted claim that was restored");
    }

    let mut sizes = Sizes::new();
    for volume in volumes {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let Some(Directory { path, size_bytes: Some(bytes), is_made }) = Directory::of(&volume) else { continue };
        if known.get(&name) != Some(&bytes) {
            let there = path.clone();
            match blocking(move || quota::hold(&there, bytes)).await {
                Ok(_) => {}
                // No pod has used the volume yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    tracing::warn!(volume = name, dir = %path.display(), %error, "cannot change the size of a volume");
                    continue;
                }
            }
        }
        let is_bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).filter(|_| is_bound && !is_made);
        if let Some((namespace, claim)) = claim.and_then(|of| of.namespace.as_deref().zip(of.name.as_deref())) {
            control.volume_made(namespace, claim).await?;
        }
        sizes.insert(name, bytes);
    }
    *known = sizes;
    Ok(())
}
