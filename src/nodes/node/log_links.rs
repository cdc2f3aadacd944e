//! The node's equivalent of `/var/log/containers`: a link to the log of each container run, named as log collectors
//! expect.
//!
//! ```text
//! <agent>/log/containers/<pod>_<namespace>_<container>-<container ID>.log
//!                         -> ../pods/<pod's directory>/<container>/<attempt>.log
//!            /pods -> ../logs
//! ```
//! The links are relative, so they resolve on the machine and wherever a pod mounts `/var/log`. A missing link never
//! keeps a container from running. All functions block.
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::container_id;
use super::disk::Layout;

/// A file name has at most 255 bytes, including `.log`. The kubelet truncates longer names too.
const STEM_BYTES_MAX: usize = 251;

/// The directory of the links.
pub(crate) fn directory(layout: &Layout) -> PathBuf {
    layout.root().join("log/containers")
}

/// Creates the directories of logs and links.
pub(crate) fn prepare(layout: &Layout) -> io::Result<()> {
    std::fs::create_dir_all(layout.logs())?;
    std::fs::create_dir_all(directory(layout))?;
    ensure_link(Path::new("../logs"), &layout.root().join("log/pods"))
}

/// Creates a symbolic link unless it exists.
pub(crate) fn ensure_link(target: &Path, link: &Path) -> io::Result<()> {
    match symlink(target, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

/// Links a log file. Idempotent.
pub(crate) fn add(layout: &Layout, log: &Path) {
    let Some((link, target)) = link_of(layout, log).filter(|(link, _)| !link.is_symlink()) else { return };
    if let Err(error) = prepare(layout).and_then(|()| ensure_link(&target, &link)) {
        tracing::debug!(link = %link.display(), %error, "cannot link a container's log; will retry");
    }
}

/// Removes the link to a log file.
pub(crate) fn remove(layout: &Layout, log: &Path) {
    if let Some((link, _)) = link_of(layout, log) {
        let _ = std::fs::remove_file(link);
    }
}

/// Removes the links of pods whose logs are gone.
pub(crate) fn prune(layout: &Layout) {
    let links = directory(layout);
    for link in std::fs::read_dir(&links).into_iter().flatten().flatten().map(|entry| entry.path()) {
        // Check the directory, because the file is missing for a moment during rotation.
        let is_gone = |dir: &Path| matches!(links.join(dir).try_exists(), Ok(false));
        if std::fs::read_link(&link).is_ok_and(|target| target.parent().is_some_and(is_gone)) {
            let _ = std::fs::remove_file(link);
        }
    }
}

/// The path and the target of the link to a log file.
fn link_of(layout: &Layout, log: &Path) -> Option<(PathBuf, PathBuf)> {
    let relative = log.strip_prefix(layout.logs()).ok()?.to_str()?;
    let (namespace, rest) = relative.split_once('_')?;
    let (pod, rest) = rest.split_once('_')?;
    let (uid, rest) = rest.split_once('/')?;
    let (container, file) = rest.split_once('/')?;
    let id = container_id::of(uid, container, file.strip_suffix(".log")?.parse().ok()?);
    let stem: String = format!("{pod}_{namespace}_{container}-{id}").chars().take(STEM_BYTES_MAX).collect();
    Some((directory(layout).join(format!("{stem}.log")), Path::new("../pods").join(relative)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn log_link_has_the_kubelets_name_survives_rotation_and_goes_with_its_pod() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        let links = || fs::read_dir(directory(&layout)).unwrap().map(|of| of.unwrap().path()).collect::<Vec<_>>();
        let logs = layout.pod_logs("shop", "web-1", "u1").join("app");
        fs::create_dir_all(&logs).unwrap();
        let (first, second) = (logs.join("0.log"), logs.join("1.log"));
        fs::write(&second, "hello").unwrap();
        for log in [&first, &second, &second] {
            add(&layout, log);
        }
        assert_eq!(links().len(), 2);
        remove(&layout, &first);
        let link = links().remove(0);
        let name = link.file_name().unwrap().to_str().unwrap();
        assert_eq!(name, format!("web-1_shop_app-{}.log", container_id::of("u1", "app", 1)));
        assert_eq!(fs::read_to_string(&link).unwrap(), "hello");
        fs::rename(&second, logs.join("1.log.1")).unwrap();
        prune(&layout);
        assert_eq!(links(), [link]);
        layout.remove_pod("shop", "web-1", "u1");
        assert!(links().is_empty());
    }
}
