//! Converts a container's volume mounts to the runtime's mounts.
//!
//! Pure: it does not access the file system. A `subPath` may be resolved only by the code that mounts it; see
//! [`Mount`].
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice, VolumeMount};

use super::node_paths::{self, Shown};
use super::{AUTOMATIC, VolumeError, block, used};
use crate::env::expand;
use phalanx_runtime::{BlockVolume, Mount, NfsMount, Propagation, Tmpfs};

/// A volume that has been set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Made {
    pub(super) path: PathBuf,
    pub(super) read_only: bool,
    /// The file system that the sandbox mounts on `path` in its own mount namespace.
    pub(super) inside: Option<Inside>,
    pub(super) is_empty_dir: bool,
    /// The image whose files are mounted instead of `path`.
    pub(super) image: Option<WantedImage>,
    /// Whether the volume has a size that is not enforced.
    pub(super) is_unlimited: bool,
    /// Whether `path` is a block device or a symlink to one.
    pub(super) is_block: bool,
    /// Whether `path` exists independently of the pod. It can disappear while the pod runs, if its disk does.
    pub(super) is_persistent: bool,
    pub(super) shown: Shown,
}

impl Made {
    pub(super) fn at(path: PathBuf, read_only: bool) -> Self {
        Self {
            path,
            read_only,
            inside: None,
            is_empty_dir: false,
            image: None,
            is_unlimited: false,
            is_block: false,
            is_persistent: false,
            shown: Shown::new(),
        }
    }
}

/// An image volume, as specified in the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedImage {
    pub name: String,
    /// `pullPolicy`.
    pub policy: Option<String>,
}

/// A file system that only the pod's containers see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Inside {
    Memory(Tmpfs),
    Nfs(NfsMount),
    /// An export that only an ephemeral container wants. The running sandbox cannot mount it.
    LateNfs,
}

/// The prepared volumes of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodVolumes {
    volumes: BTreeMap<String, Made>,
    /// The pod's `/etc` files: their host and container paths.
    files: Vec<(PathBuf, &'static str)>,
}

/// Whether this is the service account token mount that the control plane adds automatically.
pub fn is_automatic(mount: &VolumeMount) -> bool {
    mount.name.starts_with(AUTOMATIC) && mount.mount_path == "/var/run/secrets/kubernetes.io/serviceaccount"
}

impl PodVolumes {
    pub(super) fn new(volumes: BTreeMap<String, Made>, files: Vec<(PathBuf, &'static str)>) -> Self {
        Self { volumes, files }
    }

    /// The tmpfs mounts that the sandbox makes in its mount namespace before any container starts.
    pub fn tmpfs(&self) -> Vec<Tmpfs> {
        let inside = self.volumes.values().filter_map(|volume| volume.inside.as_ref());
        inside.filter_map(|inside| if let Inside::Memory(of) = inside { Some(of.clone()) } else { None }).collect()
    }

    /// The NFS mounts that the sandbox makes in its mount namespace before any container starts.
    pub fn nfs(&self) -> Vec<NfsMount> {
        let inside = self.volumes.values().filter_map(|volume| volume.inside.as_ref());
        inside.filter_map(|inside| if let Inside::Nfs(of) = inside { Some(of.clone()) } else { None }).collect()
    }

    /// The names and paths of the volumes whose size is not enforced.
    pub fn unlimited(&self) -> impl Iterator<Item = (&str, &Path)> {
        let unlimited = self.volumes.iter().filter(|(_, volume)| volume.is_unlimited);
        unlimited.map(|(name, volume)| (name.as_str(), volume.path.as_path()))
    }

    /// Whether these include all that a container uses. An ephemeral container may be the first to use a volume.
    pub(crate) fn suffice_for(&self, container: &Container) -> bool {
        used::by(container).all(|name| self.volumes.contains_key(name))
    }

    /// The path of an `emptyDir`, and whether its content is visible only in the sandbox.
    pub fn empty_dir(&self, name: &str) -> Option<(PathBuf, bool)> {
        let volume = self.volumes.get(name).filter(|volume| volume.is_empty_dir)?;
        Some((volume.path.clone(), volume.inside.is_some()))
    }

    /// The image volumes that a container mounts, each with the placeholder path that is its mount's source.
    pub fn images(&self, container: &Container) -> impl Iterator<Item = (&Path, &WantedImage)> {
        self.mounted(container).filter_map(|volume| Some((volume.path.as_path(), volume.image.as_ref()?)))
    }

    /// The host paths that a container mounts and that can disappear while the pod runs.
    pub fn persistent_paths(&self, container: &Container) -> Vec<PathBuf> {
        self.mounted(container).filter(|volume| volume.is_persistent).map(|volume| volume.path.clone()).collect()
    }

    fn mounted(&self, container: &Container) -> impl Iterator<Item = &Made> {
        let mounts = |name: &String| container.volume_mounts.iter().flatten().any(|mount| mount.name == *name);
        self.volumes.iter().filter(move |(name, _)| mounts(name)).map(|(_, volume)| volume)
    }

    /// A container's mounts in mount order, parents first. `env` is the container's environment, for `subPathExpr`.
    pub fn mounts(&self, container: &Container, env: &[(String, String)]) -> Result<Vec<Mount>, VolumeError> {
        let mut mounts = Vec::new();
        for wanted in container.volume_mounts.iter().flatten() {
            mounts.push(self.mount(container, wanted, env).map_err(|why| refused(container, &wanted.mount_path, why))?);
        }
        let volumes = container.volume_mounts.iter().flatten().filter_map(|wanted| self.volumes.get(&wanted.name));
        node_paths::show(&mut mounts, &volumes.map(|volume| &volume.shown).collect::<Vec<_>>());
        for (source, inside) in &self.files {
            let inside = Path::new(inside);
            // No mount point can be created inside one of the pod's read-only volumes.
            let taken = |mount: &Mount| {
                mount.destination == inside || (mount.read_only && inside.starts_with(&mount.destination))
            };
            if !mounts.iter().any(taken) {
                mounts.push(Mount { source: source.clone(), destination: inside.to_owned(), ..Mount::default() });
            }
        }
        mounts.sort_by_key(|mount| mount.destination.components().count());
        Ok(mounts)
    }

    /// The volumes that a container uses as block devices.
    pub fn block_volumes(&self, container: &Container) -> Result<Vec<BlockVolume>, VolumeError> {
        let one = |wanted: &VolumeDevice| -> Result<BlockVolume, String> {
            let volume = self.wanted(container, &wanted.name)?;
            let path = PathBuf::from(&wanted.device_path);
            match path.is_absolute() {
                true => Ok(BlockVolume { source: volume.path.clone(), path, read_only: volume.read_only }),
                false => Err("it must be an absolute path".to_owned()),
            }
        };
        let wanted = container.volume_devices.iter().flatten();
        wanted.map(|wanted| one(wanted).map_err(|why| refused(container, &wanted.device_path, why))).collect()
    }

    /// Returns the named volume, if the container uses it in the right mode.
    fn wanted(&self, container: &Container, name: &str) -> Result<&Made, String> {
        let volume = self.volumes.get(name).ok_or_else(|| format!("the pod has no volume {name:?}"))?;
        if volume.inside == Some(Inside::LateNfs) {
            return Err(format!("an ephemeral container cannot be the first to mount the NFS volume {name:?}"));
        }
        // An ephemeral container is added after the pod's volumes were checked.
        let misused = block::misused(std::iter::once(container), name, volume.is_block);
        misused.map_or(Ok(volume), Err)
    }

    fn mount(&self, container: &Container, wanted: &VolumeMount, env: &[(String, String)]) -> Result<Mount, String> {
        let volume = self.wanted(container, &wanted.name)?;
        let sub_path = match (&wanted.sub_path_expr, &wanted.sub_path) {
            (Some(text), _) if !text.is_empty() => Some(expand_known(text, env)?),
            (_, Some(text)) if !text.is_empty() => Some(text.clone()),
            _ => None,
        };
        if let Some(path) = &sub_path
            && Path::new(path).components().any(|part| !matches!(part, Component::Normal(_) | Component::CurDir))
        {
            return Err(format!("subPath {path:?} must be relative and without '..'"));
        }
        let destination = destination(wanted);
        if destination == Path::new("/") {
            return Err("it must be a path below /".to_owned());
        }
        let read_only = volume.read_only || wanted.read_only == Some(true);
        let propagation = match wanted.mount_propagation.as_deref() {
            None | Some("" | "None") => Propagation::None,
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") if is_privileged(container) => Propagation::Bidirectional,
            Some("Bidirectional") => return Err("only privileged containers propagate mounts to the host".to_owned()),
            Some(other) => return Err(format!("{other:?} is not a valid mountPropagation")),
        };
        Ok(Mount {
            source: volume.path.clone(),
            image: None,
            sub_path: sub_path.map(PathBuf::from),
            // As with the kubelet, even in a read-only volume such as a missing optional ConfigMap.
            create_sub_path: true,
            destination,
            read_only,
            recursive_read_only: read_only
                && matches!(wanted.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible")),
            propagation,
        })
    }
}

/// Returns a mount's absolute path in the container. As with a kubelet, `mountPath` may be relative or contain `..`.
fn destination(mount: &VolumeMount) -> PathBuf {
    let mut path = PathBuf::from("/");
    for part in Path::new(&mount.mount_path).components() {
        if part == Component::ParentDir {
            path.pop();
        } else if let Component::Normal(name) = part {
            path.push(name);
        }
    }
    path
}

/// Returns the paths inside `volume` at which one of the pod's containers mounts another volume.
pub(super) fn nested(pod: &Pod, volume: &str) -> Vec<PathBuf> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|of| &of.volume_mounts);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|of| &of.volume_mounts);
    // In most images `/var/run` is a link to `/run`, which puts the token inside a volume at `/run/secrets`.
    let paths = |mount: &VolumeMount| {
        let path = destination(mount);
        match path.strip_prefix("/var/run") {
            Ok(below) => vec![Path::new("/run").join(below), path.clone()],
            Err(_) => vec![path.clone()],
        }
    };
    let is_whole = |mount: &VolumeMount| mount.sub_path.iter().chain(&mount.sub_path_expr).all(String::is_empty);
    let mut points = Vec::new();
    for mounts in regular.chain(ephemeral).flatten() {
        for outer in mounts.iter().filter(|mount| mount.name == volume && is_whole(mount)).map(destination) {
            let inner = mounts.iter().flat_map(paths);
            points.extend(inner.filter_map(|inner| Some(inner.strip_prefix(&outer).ok()?.to_owned())));
        }
    }
    // Names that begin with `..` leave the volume, or belong to its updates.
    points.retain(|point| point.iter().all(|part| !part.as_encoded_bytes().starts_with(b"..")));
    points
}

fn refused(container: &Container, path: &str, why: impl Into<String>) -> VolumeError {
    VolumeError::Mount { container: container.name.clone(), path: path.to_owned(), why: why.into() }
}

fn is_privileged(container: &Container) -> bool {
    container.security_context.as_ref().and_then(|context| context.privileged) == Some(true)
}

/// Expands `$(NAME)`. Unlike in a command, an unknown name is an error.
fn expand_known(text: &str, env: &[(String, String)]) -> Result<String, String> {
    let missing = std::cell::RefCell::new(Vec::new());
    let expanded = expand(text, |name| {
        let found = env.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
        if found.is_none() {
            missing.borrow_mut().push(name.to_owned());
        }
        found
    });
    match missing.into_inner() {
        missing if missing.is_empty() => Ok(expanded),
        missing => {
            Err(format!("subPathExpr {text:?} needs {}, which the container's environment lacks", missing.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn volumes() -> PodVolumes {
        let made = |path: &str, read_only| Made::at(path.into(), read_only);
        let volumes = [("data", made("/v/data", false)), ("conf", made("/v/conf", true))];
        let files = vec![("/v/.etc/hosts".into(), "/etc/hosts"), ("/v/.etc/resolv.conf".into(), "/etc/resolv.conf")];
        PodVolumes::new(volumes.into_iter().map(|(name, made)| (name.to_owned(), made)).collect(), files)
    }

    fn mounts(mounts: Value) -> Result<Vec<Mount>, String> {
        let container = serde_json::from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
        let env = [("POD".to_owned(), "web-1".to_owned()), ("UP".to_owned(), "../..".to_owned())];
        volumes().mounts(&container, &env).map_err(|error| error.to_string())
    }

    fn places(mounts: &[Mount]) -> Vec<(&str, &str)> {
        mounts.iter().map(|of| (of.source.to_str().unwrap(), of.destination.to_str().unwrap())).collect()
    }

    #[test]
    fn mounts_are_ordered_by_depth_and_pod_mounts_override_default_files() {
        let found =
            mounts(json!([{"name": "data", "mountPath": "/srv/data/deep/"}, {"name": "conf", "mountPath": "/srv"}]));
        assert_eq!(
            places(&found.unwrap()),
            [
                ("/v/conf", "/srv"),
                ("/v/.etc/hosts", "/etc/hosts"),
                ("/v/.etc/resolv.conf", "/etc/resolv.conf"),
                ("/v/data", "/srv/data/deep")
            ]
        );
        let own = mounts(json!([{"name": "conf", "mountPath": "/etc/hosts", "subPath": "hosts"}])).unwrap();
        assert_eq!(places(&own), [("/v/conf", "/etc/hosts"), ("/v/.etc/resolv.conf", "/etc/resolv.conf")]);
        assert_eq!(places(&mounts(json!([{"name": "conf", "mountPath": "/etc"}])).unwrap()), [("/v/conf", "/etc")]);
    }

    #[test]
    fn mount_is_read_only_if_requested_or_the_volume_is() {
        let one = |mount: Value| mounts(json!([mount])).unwrap().remove(0);
        let found = one(json!({"name": "data", "mountPath": "/d", "subPathExpr": "logs/$(POD)", "readOnly": true,
                               "recursiveReadOnly": "IfPossible", "mountPropagation": "HostToContainer"}));
        let wanted = Mount {
            source: "/v/data".into(),
            image: None,
            sub_path: Some("logs/web-1".into()),
            create_sub_path: true,
            destination: "/d".into(),
            read_only: true,
            recursive_read_only: true,
            propagation: Propagation::HostToContainer,
        };
        assert_eq!(found, wanted);
        let files = one(json!({"name": "conf", "mountPath": "c"}));
        assert!(files.read_only && files.create_sub_path && files.destination == Path::new("/c"));
        assert!(!one(json!({"name": "data", "mountPath": "/d"})).read_only);
    }

    #[test]
    fn mount_path_is_normalized() {
        for path in ["a/b", "//a/./b/", "/x/../a/b", "../../a/b"] {
            let found = mounts(json!([{"name": "data", "mountPath": path}])).unwrap();
            assert_eq!(places(&found)[0], ("/v/data", "/a/b"), "{path}");
        }
    }

    #[test]
    fn volume_at_run_secrets_has_a_mount_point_for_the_token() {
        let mounts = json!([{"name": "own", "mountPath": "/run/secrets"},
                            {"name": "token", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]);
        let pod = json!({"spec": {"containers": [{"name": "c", "volumeMounts": mounts}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        assert!(nested(&pod, "own").contains(&PathBuf::from("kubernetes.io/serviceaccount")));
    }

    #[test]
    fn device_appears_at_the_requested_path() {
        let disk = Made { is_block: true, ..Made::at("/dev/sdb".into(), true) };
        let volumes = PodVolumes::new([("disk".to_owned(), disk)].into(), Vec::new());
        let devices = |name: &str, path: &str| {
            let devices = json!([{"name": name, "devicePath": path}]);
            let container = serde_json::from_value(json!({"name": "c", "volumeDevices": devices})).unwrap();
            volumes.block_volumes(&container).map_err(|error| error.to_string())
        };
        let disk = BlockVolume { source: "/dev/sdb".into(), path: "/dev/xvda".into(), read_only: true };
        assert_eq!(devices("disk", "/dev/xvda"), Ok(vec![disk]));
        let why = "container \"c\" cannot mount xvda: it must be an absolute path";
        assert_eq!(devices("disk", "xvda").unwrap_err(), why);
        assert!(devices("no", "/dev/xvda").unwrap_err().ends_with("the pod has no volume \"no\""));
        let mounts = json!([{"name": "disk", "mountPath": "/data"}]);
        let container = serde_json::from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
        let refused = volumes.mounts(&container, &[]).unwrap_err().to_string();
        assert!(
            refused
                .ends_with("volume disk has volumeMode Block, but is specified in volumeMounts [BlockVolumeMounted]"),
            "{refused}"
        );
    }

    #[test]
    fn mount_failure_reports_the_reason() {
        for (mount, why) in [
            (json!({"name": "no", "mountPath": "/d"}), "the pod has no volume \"no\""),
            (
                json!({"name": "data", "mountPath": "/d", "subPath": "../x"}),
                "subPath \"../x\" must be relative and without '..'",
            ),
            (
                json!({"name": "data", "mountPath": "/d", "subPath": "/x"}),
                "subPath \"/x\" must be relative and without '..'",
            ),
            (
                json!({"name": "data", "mountPath": "/d", "subPathExpr": "a/$(UP)"}),
                "subPath \"a/../..\" must be relative and without '..'",
            ),
            (
                json!({"name": "data", "mountPath": "/d", "subPathExpr": "$(NO)"}),
                "subPathExpr \"$(NO)\" needs NO, which the container's environment lacks",
            ),
            (json!({"name": "data", "mountPath": "/d/.."}), "it must be a path below /"),
            (
                json!({"name": "data", "mountPath": "/d", "mountPropagation": "Bidirectional"}),
                "only privileged containers propagate mounts to the host",
            ),
        ] {
            let path = mount["mountPath"].as_str().unwrap().to_owned();
            assert_eq!(mounts(json!([mount])).unwrap_err(), format!("container \"c\" cannot mount {path}: {why}"));
        }
    }
}
