//! Raw block volumes (`volumeMode: Block`): finds local devices, and checks that containers use a volume in its mode.
//!
//! The messages are the kubelet's. Must never open a device. Called by sibling modules and by `summary`.
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, PersistentVolumeSpec};
use rustix::fs::{Dev, major, minor};

use super::{Cause, host_path, is_root};
use phalanx_api::cause::Cause::{BlockVolumeMounted, FilesystemAsDevice};

/// The unit in which the kernel reports sizes, regardless of the device's sector size.
const SECTOR_BYTES: u64 = 512;

/// Returns an error message if a container mounts a block volume or uses a file system volume as a device.
pub(super) fn misused<'a>(
    mut containers: impl Iterator<Item = &'a Container>,
    volume: &str,
    is_block: bool,
) -> Option<String> {
    let (mode, field, cause) = match is_block {
        true => ("Block", "volumeMounts", BlockVolumeMounted),
        false => ("Filesystem", "volumeDevices", FilesystemAsDevice),
    };
    let misuses = |container: &Container| match is_block {
        true => container.volume_mounts.iter().flatten().any(|mount| mount.name == volume),
        false => container.volume_devices.iter().flatten().any(|device| device.name == volume),
    };
    containers
        .any(misuses)
        .then(|| cause.mark(&format!("volume {volume} has volumeMode {mode}, but is specified in {field}")))
}

/// The host path of a volume that needs no driver.
pub(super) fn path(spec: &PersistentVolumeSpec) -> Option<&Path> {
    let local = spec.local.as_ref().map(|of| &of.path);
    local.or(spec.host_path.as_ref().map(|of| &of.path)).map(Path::new)
}

/// Like [`path`], and checks that it is a block device. Symlinks are resolved when the container is created, because
/// their target may change until then.
pub(super) fn find(spec: &PersistentVolumeSpec) -> Result<PathBuf, Cause> {
    if !is_root() {
        return Err(Cause::Mount("block volumes require a node that runs as root".to_owned()));
    }
    let path = path(spec).ok_or(Cause::Unsupported("of its PersistentVolume, as a block device"))?;
    host_path::check(path, "BlockDevice")?;
    Ok(path.to_owned())
}

/// The size of a block device: `None` if `path` is not one, 0 if the kernel does not know the size.
pub fn capacity_bytes(path: &Path) -> Option<u64> {
    let about = path.metadata().ok().filter(|about| about.file_type().is_block_device())?;
    let device = about.rdev() as Dev;
    let file = format!("/sys/dev/block/{}:{}/size", major(device), minor(device));
    let sectors = std::fs::read_to_string(file).ok().and_then(|text| text.trim().parse::<u64>().ok());
    Some(sectors.unwrap_or(0).saturating_mul(SECTOR_BYTES))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn block_device_and_directory_are_not_interchangeable() {
        let container: Container = serde_json::from_value(json!({"name": "c",
            "volumeMounts": [{"name": "files", "mountPath": "/files"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/dev/xvda"}]}))
        .unwrap();
        let why = |volume: &str, is_block| misused(std::iter::once(&container), volume, is_block);
        assert_eq!((why("files", false), why("disk", true), why("other", true)), (None, None, None));
        let expected = "volume files has volumeMode Block, but is specified in volumeMounts [BlockVolumeMounted]";
        assert_eq!(why("files", true).as_deref(), Some(expected));
        let expected = "volume disk has volumeMode Filesystem, but is specified in volumeDevices [FilesystemAsDevice]";
        assert_eq!(why("disk", false).as_deref(), Some(expected));
    }

    #[test]
    fn non_device_has_no_block_capacity() {
        assert_eq!((capacity_bytes(Path::new("/")), capacity_bytes(Path::new("/dev/null"))), (None, None));
    }
}
