//! Shows the node's own logs and volumes at the kubelet's paths, inside pods that mount those paths with `hostPath`.
//!
//! ```text
//! /var/log/pods            <agent>/logs
//! /var/log/containers      <agent>/log/containers, see `log_links`
//! /var/lib/kubelet/pods    <agent>/kubelet-pods
//!     <uid>/volumes/<plugin>/<volume> -> ../../../.host/<the volume's path on the machine>
//!     .host/...            mount points for the directories that hold volumes
//! ```
//! Several nodes and a kubelet may share a machine, so nothing is mounted or written at those paths on the machine,
//! except that missing directories are created as mount points. Nothing is added to a `Bidirectional` mount, because
//! it would propagate to the machine. One of a log directory itself gets the node's, which needs no added mount.
use std::collections::BTreeSet;
use std::io;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};

use super::mounts::Made;
use super::{Cause, Places, csi, directory, discard, host_path, in_memory, is_root, memory, uid_of};
use crate::disk::{Layout, is_name_safe};
use crate::log_links::{self, ensure_link};
use phalanx_api::volume_data::DEFAULT_DIRECTORY as CLAIMS;
use phalanx_runtime::{Mount, Propagation};

const LOG: &str = "/var/log";
const PODS: &str = "/var/lib/kubelet/pods";
const HOST: &str = ".host";
const CSI_PLUGIN: &str = "kubernetes.io~csi";

/// Directories of the node that appear in a volume, parents first: the path in the volume, and the directory.
pub(super) type Shown = Vec<(PathBuf, PathBuf)>;

impl Places {
    /// Sets up a `hostPath` volume.
    pub(super) fn host_volume(&self, path: &Path, type_: &str) -> Result<Made, Cause> {
        if path.components().any(|part| part == Component::ParentDir) {
            return machine(path, type_);
        }
        if let Some(volume) = self.linked_volume(path) {
            return machine(&volume, type_);
        }
        if [csi::KUBELET, PODS].iter().any(|own| path == Path::new(own)) {
            return self.with_volumes(path, type_);
        }
        let is_above = path.is_absolute() && Path::new(LOG).starts_with(path);
        if is_above || ["pods", "containers"].iter().any(|name| path.starts_with(Path::new(LOG).join(name))) {
            return self.with_logs(path, type_);
        }
        machine(path, type_)
    }

    fn with_logs(&self, path: &Path, type_: &str) -> Result<Made, Cause> {
        let layout = Layout::new(self.agent.clone());
        log_links::prepare(&layout).map_err(Cause::io(&self.agent))?;
        let logs = [("pods", layout.logs()), ("containers", log_links::directory(&layout))];
        for (name, own) in &logs {
            if let Ok(rest) = path.strip_prefix(Path::new(LOG).join(name)) {
                // Any other name is the user's own directory, which the node's garbage collection must not see.
                let own = own.join(rest);
                return machine(if own.exists() { &own } else { path }, type_);
            }
        }
        let mut made = machine(path, type_)?;
        let log = Path::new(LOG).strip_prefix(path).unwrap_or(Path::new(""));
        if !logs.iter().all(|(name, _)| is_mount_point_ready(&made.path.join(log).join(name))) {
            if path != Path::new(LOG) {
                return Ok(made);
            }
            // The machine's directory cannot have the mount points, so the pod gets one that links to its entries.
            let substitute = self.agent.join("log/.mounts");
            mirror(&made.path, &substitute).map_err(Cause::io(&substitute))?;
            made.shown.extend([(PathBuf::new(), substitute), (HOST.into(), made.path.clone())]);
        }
        made.shown.extend(logs.map(|(name, own)| (log.join(name), own)));
        Ok(made)
    }

    fn with_volumes(&self, path: &Path, type_: &str) -> Result<Made, Cause> {
        let view = self.view();
        std::fs::create_dir_all(&view).map_err(Cause::io(&view))?;
        let pods = Path::new(PODS).strip_prefix(path).unwrap_or(Path::new(""));
        let mut made = match machine(path, type_) {
            Err(Cause::HostPathIo { .. }) if path == Path::new(PODS) && !is_root() => machine(&view, type_)?,
            made => made?,
        };
        if path != Path::new(PODS) && !is_mount_point_ready(&made.path.join(pods)) {
            return Ok(made);
        }
        memory::make(self.secret(), &self.agent).map_err(Cause::io(self.secret()))?;
        if is_root() {
            // It must be mounted now for claims that are provisioned later. Its mode is all that keeps the machine's
            // users out of them, because each claim is writable by all.
            let _ = directory(Path::new(CLAIMS), 0o700, None);
        }
        made.shown.push((pods.to_owned(), view.clone()));
        let claims = self.claim_roots();
        let roots = [self.disk.as_path(), self.secret().as_path(), Path::new(PODS)];
        for root in roots.into_iter().chain(claims.iter().map(PathBuf::as_path)).filter(|root| root.is_dir()) {
            let point = view.join(below_host(root));
            std::fs::create_dir_all(&point).map_err(Cause::io(&point))?;
            made.shown.push((pods.join(below_host(root)), root.to_owned()));
        }
        Ok(made)
    }

    /// Where local-path volumes are, unless their class has a path: the default, and the node's own directory.
    fn claim_roots(&self) -> BTreeSet<PathBuf> {
        let own = self.agent.with_file_name("volumes");
        [CLAIMS.into(), std::path::absolute(&own).unwrap_or(own)].into()
    }

    fn view(&self) -> PathBuf {
        self.agent.join("kubelet-pods")
    }

    /// The location of a path in a linked volume. Backup tools mount single volumes by the kubelet's path.
    fn linked_volume(&self, path: &Path) -> Option<PathBuf> {
        let mut parts = path.strip_prefix(PODS).ok()?.components();
        let link: PathBuf = parts.by_ref().take(4).collect();
        let target = std::fs::read_link(self.view().join(link)).ok()?;
        let volume = target.strip_prefix(Path::new("../../..").join(HOST)).ok()?;
        Some(Path::new("/").join(volume).components().chain(parts).collect())
    }

    pub(super) fn is_linked(&self, uid: &str) -> bool {
        self.view().join(uid).exists()
    }

    /// Links a pod's volumes. `paths` may name any volumes; those that are local-path claims are linked too. A failure
    /// does not affect the pod.
    pub(super) fn link<'a>(&self, pod: &Pod, paths: impl Iterator<Item = &'a Path>) {
        let uid = uid_of(pod);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let own = volumes.filter(|volume| is_name_safe(&volume.name)).filter_map(|volume| {
            let homes = [&self.disk, self.secret()];
            let path = homes.iter().map(|home| home.join(uid).join(&volume.name)).find(|path| path.is_dir())?;
            Some((plugin(volume)?, volume.name.clone(), path))
        });
        let roots = self.claim_roots();
        let claims =
            paths.filter(|path| path.parent().is_some_and(|parent| roots.contains(parent))).filter_map(|path| {
                // The directory is named `<PersistentVolume>_<namespace>_<claim>`.
                let name = path.file_name()?.to_str()?.split_once('_')?.0;
                Some(("kubernetes.io~local-volume", name.to_owned(), path.to_owned()))
            });
        let home = self.view().join(uid).join("volumes");
        let link_all = || -> io::Result<()> {
            std::fs::create_dir_all(&home)?;
            let driven = below_host(&Path::new(PODS).join(uid).join("volumes").join(CSI_PLUGIN));
            if pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(may_have_driver) {
                ensure_link(&Path::new("../..").join(driven), &home.join(CSI_PLUGIN))?;
            }
            for (plugin, name, path) in own.chain(claims) {
                std::fs::create_dir_all(home.join(plugin))?;
                ensure_link(&Path::new("../../..").join(below_host(&path)), &home.join(plugin).join(name))?;
            }
            Ok(())
        };
        if let Err(error) = link_all() {
            tracing::warn!(dir = %home.display(), %error, "cannot link a pod's volumes for backup tools");
        }
    }

    pub(super) fn unlink(&self, uid: &str) {
        discard(&self.view().join(uid));
    }
}

/// A path of the machine, as it is.
pub(super) fn machine(path: &Path, type_: &str) -> Result<Made, Cause> {
    host_path::check(path, type_)?;
    // Resolve the host's own symlinks (`/var/run`) once, here.
    let path = path.canonicalize().map_err(Cause::io(path))?;
    Ok(Made { is_persistent: true, ..Made::at(path, false) })
}

/// Creates a mount point if it is missing. A path with a symlink is unusable: it leads elsewhere in a container.
fn is_mount_point_ready(path: &Path) -> bool {
    host_path::check(path, "DirectoryOrCreate").is_ok() && path.canonicalize().is_ok_and(|real| real == path)
}

/// Fills `substitute` with the mount points for logs, and with a link to each other entry of `machine`, which is
/// mounted at [`HOST`]. Unlike mounts of single files, links follow a log's rotation.
fn mirror(machine: &Path, substitute: &Path) -> io::Result<()> {
    for name in ["pods", "containers", HOST] {
        std::fs::create_dir_all(substitute.join(name))?;
    }
    for entry in std::fs::read_dir(substitute)?.flatten() {
        let is_ours = std::fs::read_link(entry.path()).is_ok_and(|target| target.starts_with(HOST));
        if is_ours && machine.join(entry.file_name()).symlink_metadata().is_err() {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    for name in std::fs::read_dir(machine).into_iter().flatten().flatten().map(|entry| entry.file_name()) {
        ensure_link(&Path::new(HOST).join(&name), &substitute.join(&name))?;
    }
    Ok(())
}

fn below_host(path: &Path) -> PathBuf {
    Path::new(HOST).join(path.strip_prefix("/").unwrap_or(path))
}

fn may_have_driver(volume: &Volume) -> bool {
    volume.csi.is_some() || volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

/// The kubelet's directory for a volume type. Volumes that are mounted only in their sandbox have none, because a
/// backup of the empty mount point would appear to succeed.
fn plugin(volume: &Volume) -> Option<&'static str> {
    let known = [
        (volume.empty_dir.as_ref().is_some_and(|of| !in_memory(of)), "kubernetes.io~empty-dir"),
        (volume.config_map.is_some(), "kubernetes.io~configmap"),
        (volume.secret.is_some(), "kubernetes.io~secret"),
        (volume.projected.is_some(), "kubernetes.io~projected"),
        (volume.downward_api.is_some(), "kubernetes.io~downward-api"),
    ];
    known.into_iter().find_map(|(is, name)| is.then_some(name))
}

/// Whether the entry of `shown` at `at` was made by [`mirror`].
fn is_substitute(at: &Path, shown: &Shown) -> bool {
    at.as_os_str().is_empty() && shown.iter().any(|(other, _)| other == Path::new(HOST))
}

/// Adds the node's directories to a container's mounts. `shown` has an entry for each mount.
pub(super) fn show(mounts: &mut Vec<Mount>, shown: &[&Shown]) {
    let asked: Vec<PathBuf> = mounts.iter().map(|mount| mount.destination.clone()).collect();
    let shared = mounts.iter().filter(|mount| mount.propagation == Propagation::Bidirectional);
    let shared: Vec<PathBuf> = shared.map(|mount| mount.destination.clone()).collect();
    let mut added = Vec::new();
    for (mount, shown) in mounts.iter_mut().zip(shown) {
        // A mount inside a shared one propagates too, and would hide the machine's directory.
        if shared.iter().any(|outer| mount.destination.starts_with(outer)) {
            continue;
        }
        let parts = mount.sub_path.iter().flat_map(|path| path.components());
        let sub_path: PathBuf = parts.filter(|part| *part != Component::CurDir).collect();
        // A `subPath` is resolved on the machine, where a substitute's links lead nowhere. Any other name stays in the
        // substitute, because the node may be unable to create it in the machine's directory.
        let is_linked = |source: &Path| sub_path.iter().next().is_some_and(|name| source.join(name).is_symlink());
        for (at, source) in shown.iter().filter(|(at, source)| !(is_substitute(at, shown) && is_linked(source))) {
            if let Ok(rest) = sub_path.strip_prefix(at) {
                mount.source.clone_from(source);
                mount.sub_path = (!rest.as_os_str().is_empty()).then(|| rest.to_owned());
            } else if let Ok(rest) = at.strip_prefix(&sub_path) {
                let destination = mount.destination.join(rest);
                let covers = |own: &PathBuf| destination.starts_with(own) && !mount.destination.starts_with(own);
                if !asked.iter().any(covers) {
                    added.push(Mount { source: source.clone(), sub_path: None, destination, ..mount.clone() });
                }
            }
        }
    }
    mounts.extend(added);
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::OnceLock;

    use serde_json::json;

    use super::*;

    fn places(agent: &Path) -> Places {
        let secret = OnceLock::from(agent.join("secrets"));
        Places { agent: agent.to_owned(), disk: agent.join("volumes"), secret, locks: Default::default() }
    }

    #[test]
    fn node_directories_appear_below_a_mount_unless_it_propagates_or_is_covered() {
        let shown: Shown = vec![("log/pods".into(), "/n/logs".into())];
        let var = Mount { source: "/var".into(), destination: "/v".into(), read_only: true, ..Mount::default() };
        let of = |mut mounts: Vec<Mount>| {
            show(&mut mounts, &[&shown, &Shown::new()]);
            mounts
        };
        let logs = |at: &str| Mount { source: "/n/logs".into(), destination: at.into(), ..var.clone() };
        let part = |path: &str| Mount { sub_path: Some(path.into()), ..var.clone() };
        assert_eq!(of(vec![var.clone()]), [var.clone(), logs("/v/log/pods")]);
        assert_eq!(of(vec![part("./log")]), [part("./log"), logs("/v/pods")]);
        assert_eq!(of(vec![part("log/pods/a")]), [Mount { sub_path: Some("a".into()), ..logs("/v") }]);
        let shared = Mount { propagation: Propagation::Bidirectional, ..var.clone() };
        let own = Mount { destination: "/v/log".into(), ..Mount::default() };
        let inside_shared = vec![var.clone(), Mount { destination: "/".into(), ..shared.clone() }];
        for unchanged in [vec![part("lib")], vec![shared], inside_shared, vec![var.clone(), own]] {
            assert_eq!(of(unchanged.clone()), unchanged);
        }
    }

    #[test]
    fn substitute_for_var_log_keeps_the_machines_files() {
        let dir = tempfile::tempdir().unwrap();
        let (machine, substitute) = (dir.path().join("log"), dir.path().join("mounts"));
        fs::create_dir(&machine).unwrap();
        ensure_link(Path::new("/elsewhere"), &machine.join("pods")).unwrap();
        for name in ["syslog", "old"] {
            fs::write(machine.join(name), "").unwrap();
        }
        mirror(&machine, &substitute).unwrap();
        fs::remove_file(machine.join("old")).unwrap();
        mirror(&machine, &substitute).unwrap();
        assert_eq!(fs::read_link(substitute.join("syslog")).unwrap(), Path::new(".host/syslog"));
        assert!(substitute.join("pods").is_dir() && !substitute.join("old").is_symlink());

        let shown: Shown = vec![("".into(), substitute.clone()), (HOST.into(), machine.clone())];
        let whole = Mount { source: machine, destination: "/l".into(), ..Mount::default() };
        let part = Mount { sub_path: Some("syslog".into()), destination: "/s".into(), ..whole.clone() };
        let new = Mount { sub_path: Some("app".into()), destination: "/a".into(), ..whole.clone() };
        let mut mounts = vec![whole.clone(), part.clone(), new.clone()];
        show(&mut mounts, &[&shown, &shown, &shown]);
        let new = Mount { source: substitute.clone(), ..new };
        let host = Mount { destination: "/l/.host".into(), ..whole.clone() };
        assert_eq!(mounts, [Mount { source: substitute, ..whole }, part, new, host]);
    }

    #[test]
    fn bidirectional_mount_of_pod_logs_gets_the_nodes_logs() {
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().canonicalize().unwrap();
        let made = places(&agent).host_volume(Path::new("/var/log/pods"), "").unwrap();
        let mut mounts = vec![Mount { source: made.path, propagation: Propagation::Bidirectional, ..Mount::default() }];
        show(&mut mounts, &[&made.shown]);
        assert_eq!(mounts.into_iter().map(|mount| mount.source).collect::<Vec<_>>(), [agent.join("logs")]);
    }

    #[test]
    fn kubelet_paths_lead_to_the_nodes_logs_and_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().canonicalize().unwrap();
        let places = places(&agent);
        let source = |path: &str| places.host_volume(Path::new(path), "Directory").unwrap().path;
        assert_eq!(source("/var/log/pods/"), agent.join("logs"));
        assert_eq!(source("/var/log/containers"), agent.join("log/containers"));
        assert!(places.host_volume(Path::new("/var/log/pods/../secrets"), "").is_err());

        let volumes = json!([{"name": "data", "emptyDir": {}}, {"name": "fast", "emptyDir": {"medium": "Memory"}}]);
        let pod = json!({"metadata": {"uid": "u1"}, "spec": {"containers": [], "volumes": volumes}});
        for name in ["data", "fast"] {
            fs::create_dir_all(agent.join("volumes/u1").join(name)).unwrap();
        }
        let claim = Path::new(CLAIMS).join("pvc-1_shop_db");
        places.link(&serde_json::from_value(pod).unwrap(), [claim.as_path()].into_iter());
        let linked = |path: &str| places.linked_volume(&Path::new(PODS).join("u1/volumes").join(path));
        assert_eq!(linked("kubernetes.io~empty-dir/data/a"), Some(agent.join("volumes/u1/data/a")));
        assert_eq!(linked("kubernetes.io~local-volume/pvc-1"), Some(claim));
        assert_eq!(linked("kubernetes.io~empty-dir/fast"), None);
        places.remove("u1");
        assert!(!places.is_linked("u1"));
    }
}
