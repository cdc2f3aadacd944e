//! The paths that an image declares as a `VOLUME`: which of them count, and how a node reports those that a Compose pod
//! does not mount. It lists them in the container status's `volumeMounts`, under names that no volume can have.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

/// The name of a mount whose data is deleted with the pod.
pub const OF_POD: &str = "image.pod";
/// The name of a mount whose data is deleted with the container.
pub const OF_CONTAINER: &str = "image.container";

/// Each path costs a claim, or space in the pod's status.
const PATHS_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 512;

/// Normalizes an image's paths, which are untrusted, and omits those at which no volume may be mounted. Parents come
/// before their children.
pub fn usable<P: AsRef<Path>>(declared: &[P]) -> Vec<String> {
    let is_allowed = |path: &PathBuf| {
        path.parent().is_some()
            && !path.components().any(|part| part == Component::ParentDir)
            && !["/dev", "/proc", "/sys"].iter().any(|system| path.starts_with(system))
    };
    let is_plain = |path: &String| path.len() <= PATH_BYTES_MAX && !path.contains(|c: char| c.is_control() || c == ':');

    let paths = declared.iter().map(|path| Path::new("/").join(path).components().collect::<PathBuf>());
    let paths: BTreeSet<String> = paths.filter(is_allowed).map(|path| path.display().to_string()).collect();
    paths.into_iter().filter(is_plain).take(PATHS_MAX).collect()
}

/// Whether programs expect the files at a path to last. Some keep their data in a directory below `/tmp`.
pub fn holds_data(path: &str) -> bool {
    !["/tmp", "/var/tmp"].contains(&path) && !["/run", "/var/run"].iter().any(|run| Path::new(path).starts_with(run))
}

/// The paths with data that a container's status reports under this name.
pub fn reported(status: &Value, name: &str) -> Vec<String> {
    let mounts = status["volumeMounts"].as_array().into_iter().flatten().filter(|mount| mount["name"] == name);
    let paths: Vec<&str> = mounts.filter_map(|mount| mount["mountPath"].as_str()).collect();
    usable(&paths).into_iter().filter(|path| holds_data(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_and_bounded() {
        let long = "x".repeat(PATH_BYTES_MAX);
        let declared = ["data/", "/data/./a", "//data", "/", "", "/a/../b", "/sys/fs", "/a\nb", "/a:b", long.as_str()];
        assert_eq!(usable(&declared), ["/data", "/data/a"]);

        let many = Vec::from_iter((0..1000).map(|number| format!("/{number}")));
        assert_eq!(usable(&many).len(), PATHS_MAX);
    }

    #[test]
    fn temporary_directories_hold_no_data() {
        assert_eq!(["/tmp", "/run/lock", "/tmp/kafka-logs", "/runner"].map(holds_data), [false, false, true, true]);
    }
}
