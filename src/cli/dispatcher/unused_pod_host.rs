//! Removes the directories that a rootless command has created before it was refused.
//!
//! Such a command must enter its user namespace before it starts a thread, which is before it checks its arguments.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The entries that show that a node has run here. Its pods may still need the namespaces.
const NODE_ENTRIES: [&str; 2] = ["agent", "nodes"];

/// The surroundings of a pod host's directory before it was created.
pub struct Before {
    pod_host: PathBuf,
    /// Children first.
    missing_parents: Vec<PathBuf>,
    siblings: BTreeSet<PathBuf>,
}

impl Before {
    /// Returns `None` if the directory must stay in any case.
    pub fn record(pod_host: &Path) -> Option<Self> {
        if pod_host.exists() || NODE_ENTRIES.iter().any(|name| pod_host.with_file_name(name).exists()) {
            return None;
        }

        let missing = pod_host.ancestors().skip(1).take_while(|parent| !parent.exists());
        let missing_parents = missing.map(Path::to_owned).collect();
        Some(Self { pod_host: pod_host.to_owned(), missing_parents, siblings: siblings(pod_host) })
    }

    /// Does nothing if this command or another one has begun to use the place.
    pub fn restore(self) {
        if siblings(&self.pod_host) != self.siblings || fs::remove_dir_all(&self.pod_host).is_err() {
            return;
        }

        for parent in self.missing_parents {
            let _ = fs::remove_dir(parent);
        }
    }
}

fn siblings(pod_host: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(pod_host.with_file_name(".")).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.file_name() != pod_host.file_name()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_no_node_has_used_is_removed() {
        let place = tempfile::tempdir().unwrap();
        let pod_host = place.path().join("a/b/pod-host");

        let before = Before::record(&pod_host).unwrap();
        fs::create_dir_all(&pod_host).unwrap();
        before.restore();
        assert_eq!(fs::read_dir(&place).unwrap().count(), 0);

        let before = Before::record(&pod_host).unwrap();
        fs::create_dir_all(&pod_host).unwrap();
        fs::create_dir(pod_host.with_file_name("agent")).unwrap();
        before.restore();
        assert!(pod_host.exists());

        fs::remove_dir(&pod_host).unwrap();
        assert!(Before::record(&pod_host).is_none());
    }
}
