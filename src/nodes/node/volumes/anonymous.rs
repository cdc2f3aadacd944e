//! The directories for the `VOLUME` paths of a pod's images. They are counted and removed like an `emptyDir`.

use std::path::PathBuf;

use phalanx_runtime::Mount;
use phalanx_runtime::blocking::blocking;

use super::{Cause, DiskUse, EMPTY_DIR_MODE, Volumes, directory, tree};

/// Their parent in the pod's directory. No volume's name has a dot.
const PARENT: &str = ".image-volumes";

impl Volumes {
    /// Creates or finds the directory for a path in a container, and returns its mount.
    pub(crate) async fn anonymous(&self, uid: &str, container: &str, path: &str) -> Result<Mount, Cause> {
        let source = self.places.disk.join(uid).join(PARENT).join(directory_name(container, path));
        let destination = PathBuf::from(path);

        let places = self.places.clone();
        let uid = uid.to_owned();
        blocking(move || {
            let _lock = places.lock(&uid);
            if !places.is_prepared(&uid) {
                return Err(Cause::Invalid("the pod's volumes have been removed".to_owned()));
            }

            directory(&source, EMPTY_DIR_MODE, None).map_err(Cause::io(&source))?;
            Ok(Mount { source, destination, ..Mount::default() })
        })
        .await
    }

    /// Their disk usage under one name, if the pod has any. Blocks.
    pub(super) fn anonymous_usage(&self, uid: &str) -> Option<(String, DiskUse)> {
        let parent = Some(self.places.disk.join(uid).join(PARENT)).filter(|parent| parent.is_dir())?;
        Some((PARENT.to_owned(), tree::usage(&parent).ok()?))
    }
}

/// The image chooses the path, so it is never part of one on this machine.
fn directory_name(container: &str, path: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, format!("{container}{path}").as_bytes());
    hex::encode(&hash.as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With another name, a restarted container would lose its data.
    #[test]
    fn the_name_of_a_directory_never_changes() {
        assert_eq!(directory_name("db", "/var/lib/data"), "178a51f0db0736d27cb9a23981f46df5");
    }
}
