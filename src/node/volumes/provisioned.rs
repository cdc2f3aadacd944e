//! Directories that were made for claims (StorageClasses of the provisioner `phalanx.dev/local-path`), on the node that the claim's first pod
//! came to.
//!
//! Made when a pod first needs them, held to the claim's size where their file system can do that, also when that grows, and removed, with all that is
//! in them, once the control plane says that their volume goes. Before a container can write there, the volume is marked as made. Where the directory
//! of such a volume is missing, its data is elsewhere or lost, and pods wait: an empty one would pass for it. Must never remove a directory that is not
//! named after its volume.
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;

use super::{EMPTY_DIR_MODE, SET_GID, blocking, bytes, directory, quota};
use crate::{ControlPlane, ControlPlaneError};
use phalanx_pods::volumes::{is_made, is_provisioned};
use phalanx_sys::files::sync_directory;

/// In the agent's directory: this node has, or had, such directories.
const MARK: &str = "provisioned";

/// The directory of a volume.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    size_bytes: Option<u64>,
    /// It is there, or was, and the control plane knows.
    pub(super) is_made: bool,
}

impl Directory {
    /// `None`: the volume was not made for a claim by this cluster.
    pub(super) fn of(volume: &PersistentVolume) -> Option<Self> {
        let (spec, name) = (volume.spec.as_ref()?, volume.metadata.name.as_deref()?);
        let path = PathBuf::from(&spec.host_path.as_ref()?.path);
        let own = path.file_name()?.to_str()?.strip_prefix(name)?.starts_with('_');
        let plain = path.is_absolute() && !path.components().any(|part| part == std::path::Component::ParentDir);
        let size = spec.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
        let found = Self { path, size_bytes: size.and_then(|size| bytes(&size.0)), is_made: is_made(volume) };
        (is_provisioned(volume) && own && plain).then_some(found)
    }

    /// Whether it was made, and is not here.
    pub(super) fn is_missing(&self) -> io::Result<bool> {
        Ok(self.is_made && !self.path.try_exists()?)
    }

    /// Makes it, or finds it as it was. False: its size is not enforced.
    pub(super) fn make(&self, group: Option<u32>) -> io::Result<bool> {
        // Any user of any container may write, as to an `emptyDir`.
        directory(&self.path, EMPTY_DIR_MODE | group.map_or(0, |_| SET_GID), group)?;
        if let Some(above) = self.path.parent().filter(|_| !self.is_made) {
            // It is about to be called made, which a power cut must not undo.
            sync_directory(above)?;
        }
        match self.size_bytes {
            Some(bytes) => quota::hold(&self.path, bytes),
            None => Ok(true),
        }
    }
}

/// From here on the control plane is asked which of them have to go.
pub(super) fn mark(agent: &Path) -> io::Result<()> {
    std::fs::File::options().append(true).create(true).open(agent.join(MARK)).map(drop)
}

/// Removes the directories of volumes that are being deleted, and says so. What cannot be removed is tried again at the next look.
pub(super) async fn clear(agent: &Path, control: &dyn ControlPlane) -> Result<(), ControlPlaneError> {
    if !agent.join(MARK).exists() {
        return Ok(());
    }
    for volume in control.doomed_volumes().await? {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let Some(Directory { path, .. }) = Directory::of(&volume) else { continue };
        let removed = path.clone();
        match blocking(move || quota::remove(&removed)).await {
            Ok(()) => control.volume_removed(&name).await?,
            Err(error) => {
                tracing::warn!(volume = name, dir = %path.display(), %error, "cannot remove the directory of a volume");
            }
        }
    }
    Ok(())
}

/// To how many bytes the directory of each volume is held, by the volume's name, as far as an agent knows.
pub(super) type Sizes = HashMap<String, u64>;

/// Holds directories to what their volumes have by now, and tells of those that are there and not marked as made: earlier versions marked none.
pub(super) async fn resize(
    agent: &Path,
    control: &dyn ControlPlane,
    known: &mut Sizes,
) -> Result<(), ControlPlaneError> {
    if !agent.join(MARK).exists() {
        return Ok(());
    }
    let mut sizes = Sizes::new();
    for volume in control.made_volumes().await? {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let Some(Directory { path, size_bytes: Some(bytes), is_made }) = Directory::of(&volume) else { continue };
        if known.get(&name) != Some(&bytes) {
            let there = path.clone();
            match blocking(move || quota::hold(&there, bytes)).await {
                Ok(_) => {}
                // No pod has come for it yet.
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
