//! Unmounts what a killed agent left on the host: CSI volumes, and mounts that privileged containers made in volumes
//! with `mountPropagation: Bidirectional`. The latter are also unmounted when their pod's volumes are removed.
//!
//! An agent that stops cleanly has drivers unmount their volumes. After a kill they stay mounted, and removing the
//! agent's directory would delete their data. They are therefore detached, as a reboot would do; a later agent has the
//! drivers undo the rest. Must never unmount what an administrator mounted for the agent, such as a disk for all
//! volumes.
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::{csi, kernel, tree};
use crate::Layout;

/// Unmounts the leftovers of an agent whose processes have all ended. Blocks.
///
/// # Errors
/// The first unmount that failed. The others are still attempted.
pub fn unmount(agent: &Path) -> Result<(), String> {
    detach_mounts(agent, Path::new(csi::KUBELET), &kernel::mount_points())
}

/// Removes the directory of a pod whose containers have ended. What is mounted inside is detached and keeps its files.
pub(super) fn remove(pod: &Path) -> io::Result<()> {
    remove_with(pod, kernel::mount_points)
}

/// The mounts are listed only after a failure, since few pods leave any.
fn remove_with(pod: &Path, mounted: impl FnOnce() -> Vec<PathBuf>) -> io::Result<()> {
    tree::remove(pod).or_else(|error| {
        let real = pod.canonicalize().map_err(|_| error)?;
        let mut inside = mounted();
        inside.retain(|at| at.starts_with(&real) && *at != real);
        // Parents first, each with its submounts. A path is listed once for each mount that is stacked on it.
        inside.sort();
        for place in &inside {
            // Otherwise unmounting the copy of a host's directory would also unmount the original's submounts.
            if kernel::make_private(place).is_ok() {
                let _ = kernel::detach(place);
            }
        }
        tree::remove(pod)
    })
}

/// `mounted` lists all mount points, each after those that it is stacked on.
fn detach_mounts(agent: &Path, kubelet: &Path, mounted: &[PathBuf]) -> Result<(), String> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let volumes = real(&Layout::new(agent.to_owned()).volumes());
    let driven = csi::places(agent, &real(kubelet));
    let is_left = |place: &Path| {
        let below = place.strip_prefix(&volumes).map_or(0, |below| below.components().count());
        // In a volume of a pod: `POD/VOLUME`.
        below > 1 || driven.iter().any(|own| place.starts_with(own))
    };
    let mut done = Ok(());
    for place in mounted.iter().rev().filter(|place| is_left(place)) {
        match kernel::detach(place) {
            // It was unmounted together with another one.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(errno) => done = done.and(Err(format!("cannot unmount {}: {}", place.display(), errno.desc()))),
        }
    }
    done
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    use phalanx_test_support::skip;
    use serde_json::json;

    use super::*;

    /// The mount points below a directory, as the calling thread sees them.
    fn mounted(root: &Path) -> Vec<PathBuf> {
        let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let places = mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
        places.filter(|place| place.starts_with(root)).collect()
    }

    /// In a mount namespace that ends with its thread.
    #[test]
    fn only_leftover_pod_mounts_of_a_killed_node_are_removed() {
        if !nix::unistd::geteuid().is_root() {
            return skip("root");
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (agent, kubelet, elsewhere) = (root.join("agent"), root.join("kubelet"), root.join("elsewhere"));
        let (volumes, noted) = (agent.join("volumes"), agent.join("storage/u1"));
        std::fs::create_dir_all(&noted).unwrap();
        let of = json!({"namespace": "n", "pod": "p", "uid": "u1", "volume": "data"});
        let kept = json!({"of": of, "driver": "d", "handle": "h", "name": "pv", "is_staged": true, "is_mounted": true});
        std::fs::write(noted.join("data"), kept.to_string()).unwrap();
        let work = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
            let put = |place: &Path| {
                std::fs::create_dir_all(place).unwrap();
                mount(Some("tmpfs"), place, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            };
            // An administrator's disk for all volumes, and one to which a container has created a symlink.
            put(&volumes);
            put(&elsewhere);
            let shared = volumes.join("u1/shared");
            put(&shared.join("inside"));
            put(&shared.join("inside"));
            symlink(&elsewhere, shared.join("out")).unwrap();
            let driven = csi::places(&agent, &kubelet);
            driven.iter().for_each(|place| put(place));
            assert_eq!((driven.len(), mounted(&root).len()), (2, 6));
            detach_mounts(&agent, &kubelet, &mounted(&root)).unwrap();
            mounted(&root)
        };
        let left = std::thread::scope(|scope| scope.spawn(work).join());
        assert_eq!(left.unwrap(), [volumes, elsewhere]);
    }

    #[test]
    fn mounts_in_a_removed_volume_are_detached_and_their_sources_are_kept() {
        if !nix::unistd::geteuid().is_root() {
            return skip("root");
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (pod, host, disk) = (root.join("pod"), root.join("host"), root.join("host/disk"));
        let (copy, log) = (pod.join("volume/copy"), pod.join("volume/log"));
        let work = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let set = |at: &Path, flags| mount(None::<&str>, at, None::<&str>, flags, None::<&str>).unwrap();
            set(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_PRIVATE);
            for place in [&host, &disk] {
                std::fs::create_dir(place).unwrap();
                mount(Some("tmpfs"), place, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
                set(place, MsFlags::MS_SHARED);
            }
            let data = disk.join("data");
            std::fs::create_dir_all(&copy).unwrap();
            for file in [&data, &log] {
                std::fs::write(file, "kept").unwrap();
            }
            for (from, to) in [(&host, &copy), (&data, &log)] {
                mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>).unwrap();
            }
            // A restarted container mounts on top of what it mounted before.
            mount(Some("tmpfs"), &copy, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            remove_with(&pod, || mounted(&root)).unwrap();
            assert!(!pod.exists() && data.exists());
            mounted(&root)
        };
        let left = std::thread::scope(|scope| scope.spawn(work).join());
        assert_eq!(left.unwrap(), [host, disk]);
    }
}
