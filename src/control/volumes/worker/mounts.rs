//! Confines jobs on a replicated volume to its mounted file system. All functions but [`mount_point`] block.
//!
//! Without that mount, a directory would seem to be missing, and a new one would be in the node's memory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use phalanx_api::replication::MOUNTS;

use super::JobError;

/// Keeps file systems busy, so that they are not unmounted under a job.
pub(super) struct Pins(Vec<(PathBuf, File)>);

impl Pins {
    pub fn new(mount_points: BTreeSet<PathBuf>) -> Result<Self, JobError> {
        let open = |path: PathBuf| File::open(&path).map(|root| (path, root)).map_err(|_| JobError::NotMounted);
        let pins = Self(mount_points.into_iter().map(open).collect::<Result<_, _>>()?);
        pins.check()?;
        Ok(pins)
    }

    /// Fails unless all are mounted. Being busy does not prevent a lazy unmount.
    pub fn check(&self) -> Result<(), JobError> {
        let device = |path: &Path| fs::metadata(path).map(|status| status.dev()).ok();
        let is_mounted = |(path, root): &(PathBuf, File)| {
            let own = root.metadata().map(|status| status.dev()).ok();
            own.is_some() && own == device(path) && own != path.parent().and_then(device)
        };
        if self.0.iter().all(is_mounted) { Ok(()) } else { Err(JobError::NotMounted) }
    }
}

/// The mount point of the replicated volume that has this path, if any.
pub(super) fn mount_point(path: &Path) -> Option<PathBuf> {
    let volume = path.strip_prefix(MOUNTS).ok()?.components().next()?;
    Some(Path::new(MOUNTS).join(volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_in_a_replicated_volume_has_a_mount_point() {
        let own = Path::new(MOUNTS).join("pvc-1");
        assert_eq!(mount_point(&own.join(".pvc-1_shop_db_0a.partial")).as_ref(), Some(&own));
        assert_eq!(mount_point(&own).as_ref(), Some(&own));
        assert_eq!(mount_point(Path::new(&format!("{MOUNTS}2/pvc-1_shop_db"))), None);
    }

    #[test]
    fn an_absent_or_bare_mount_point_is_not_mounted() {
        let mounts = tempfile::tempdir().unwrap();
        fs::create_dir(mounts.path().join("bare")).unwrap();

        for name in ["absent", "bare"] {
            assert!(matches!(Pins::new([mounts.path().join(name)].into()), Err(JobError::NotMounted)), "{name}");
        }
        assert!(Pins::new([PathBuf::from("/proc")].into()).is_ok());
    }
}
