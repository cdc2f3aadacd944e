//! Finds the directory of a node's local-path volumes, as the node itself does.

use std::path::{Path, PathBuf};

use phalanx_api::volume_data::DEFAULT_DIRECTORY;
use phalanx_cluster::layout::entries::{VOLUME_DIRECTORY as RECORD, VOLUMES};

/// The directory of the volumes of a node that has been started.
pub(crate) fn of_existing(node_dir: &Path) -> PathBuf {
    let record = std::fs::read_to_string(node_dir.join(RECORD)).unwrap_or_default();
    if record.trim() == "true" { of_new(node_dir) } else { PathBuf::from(DEFAULT_DIRECTORY) }
}

/// The directory that a node chooses at its first start.
pub(crate) fn of_new(node_dir: &Path) -> PathBuf {
    node_dir.join(VOLUMES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_record_makes_a_subdirectory_hold_volumes() {
        let place = tempfile::tempdir().expect("a directory");
        assert_eq!(of_existing(place.path()), Path::new(DEFAULT_DIRECTORY));

        std::fs::write(place.path().join(RECORD), "false").expect("written");
        assert_eq!(of_existing(place.path()), Path::new(DEFAULT_DIRECTORY));

        std::fs::write(place.path().join(RECORD), "true\n").expect("written");
        assert_eq!(of_existing(place.path()), place.path().join("volumes"));
    }
}
