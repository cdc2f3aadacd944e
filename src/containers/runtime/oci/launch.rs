//! Starts one container. This runs in a separate short-lived process, because libcontainer changes the calling process
//! (its working directory, OOM score and memory) and the shim must stay small.
//!
//! ```text
//! shim ──spawns──> launch ── root, volumes, cgroup, config.json ──> libcontainer ──> the container's main process
//!   └──────────────── becomes its parent when launch exits ──────────────────────────┘
//! ```
//! The process exits once the container runs, and is killed if the shim dies. The container inherits its stdio. The
//! outcome is written to [`RESULT_FILE`].
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oci_spec::runtime::Spec;
use phalanx_api::cause::Cause;
use phalanx_sys::errors::{in_one_line, root_cause};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::cgroup::Cgroup;
use super::config::{Place, Processes, binds, config};
use super::diagnosis::ErrorLog;
use super::error::{Context, OciError};
use super::root::{OPEN_DIR, Users};
use super::sandbox::CGROUPS;
use super::seccomp::{self, Filter};
use super::wire::{SANDBOX_FILE, SHIM_FILE, Shim, TERMINATION_LOG_FILE, read_json, read_spec, write_json};
use super::{SHM_DIR, core_link, exec, landlock, late, root, start, stdio, ulimits, user, working_dir};
use crate::capabilities::{self, Capabilities};
use crate::{ContainerSpec, Isolation, Mount, Resources, SandboxSpec, Seccomp, proc};

/// The outcome of the launch, read by the shim.
pub const RESULT_FILE: &str = "launch.json";
/// The terminal of the main process is sent here.
pub const CONSOLE_FILE: &str = "console.sock";
/// libcontainer's own state.
const STATE_DIR: &str = "state";
const BUNDLE_DIR: &str = "bundle";
/// The container ID for libcontainer. Phalanx identifies a container by its directory.
const ID: &str = "c";
/// The prefixes that libcontainer's processes add to each other's errors, outermost first.
const ERROR_PREFIXES: [&str; 3] =
    ["failed to create container: ", "intermediate process error ", "exec process failed with error "];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Launched {
    Running {
        pid: i32,
    },
    /// The container's configuration is invalid.
    Refused(String),
    Failed(String),
    /// The container cannot be created, because its image or this machine lacks something that it needs.
    Unmade(String),
}

enum Failure {
    Refused(OciError),
    Failed(OciError),
    Unmade(OciError),
}

impl<E: Into<OciError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

fn refused(error: impl Into<OciError>) -> Failure {
    Failure::Refused(error.into())
}

fn unmade(error: impl Into<OciError>) -> Failure {
    Failure::Unmade(error.into())
}

/// Starts the container whose state is in `dir`.
pub fn launch(dir: &Path) -> std::io::Result<()> {
    // Every child keeps the creation locks (see `creation_lock`) until it execs or exits. Otherwise libcontainer's
    // processes could recreate and join a cgroup that was just removed.
    phalanx_sys::keep_files();
    let result = match run(dir) {
        Ok(pid) => Launched::Running { pid },
        Err(Failure::Refused(error)) => Launched::Refused(in_one_line(&error)),
        Err(Failure::Unmade(error)) => Launched::Unmade(in_one_line(&error)),
        Err(Failure::Failed(error)) => {
            // The directory of a failed start is kept, and each retry would add another copy of the image's files.
            let _ = fs::remove_dir_all(dir.join(crate::IMAGE_VOLUMES));
            Launched::Failed(plain(&in_one_line(&error)))
        }
    };
    write_json(&dir.join(RESULT_FILE), &result).map(drop)
}

/// Strips libcontainer's prefixes from a start error. runc-style messages such as `exec: "web": executable file not
/// found in $PATH` get no prefix at all.
fn plain(why: &str) -> String {
    let why = ERROR_PREFIXES.iter().fold(why, |why, wrapping| why.strip_prefix(wrapping).unwrap_or(why));
    if why.starts_with("exec: ") { why.to_owned() } else { format!("failed to start container: {why}") }
}

/// The pod that a container belongs to, from the files of its sandbox.
pub struct Pod {
    pub spec: SandboxSpec,
    pub shim: Shim,
}

impl Pod {
    /// Checks that the shim is alive. It may have been killed before this helper set its parent-death signal.
    ///
    /// # Errors
    /// The shim is dead, so the new process would be unmanaged.
    pub fn check_shim(&self) -> Result<(), OciError> {
        let lives = nix::unistd::getppid().as_raw() == self.shim.pid;
        if lives { Ok(()) } else { Err("the pod's shim is dead".into()) }
    }
}

/// The spec of the container in `dir`, and its pod.
pub fn load(dir: &Path) -> Result<(ContainerSpec, Isolation, Pod), OciError> {
    let spec = read_spec(dir).context(|| format!("cannot read the spec in {}", dir.display()))?;
    let spec = spec.ok_or_else(|| format!("the spec in {} is missing", dir.display()))?;
    let isolation = spec.isolation.clone().ok_or("the container has no sandbox")?;
    let sandbox = &isolation.sandbox;
    let pod = Pod { spec: read(&sandbox.join(SANDBOX_FILE))?, shim: read(&sandbox.join(SHIM_FILE))? };
    Ok((spec, isolation, pod))
}

fn read<T: DeserializeOwned>(file: &Path) -> Result<T, OciError> {
    let found = read_json(file).context(|| format!("cannot read {}", file.display()))?;
    found.ok_or_else(|| format!("{} is missing", file.display()).into())
}

/// Returns the container's capabilities and seccomp filter.
pub fn confinement(isolation: &Isolation) -> Result<(Capabilities, Option<Filter>), OciError> {
    let privileges = &isolation.privileges;
    let held = capabilities::of_mask(proc::bounding_set().context(|| "cannot find this node's own capabilities")?);
    let capabilities = capabilities::choose(privileges, &held)?;
    let wanted = if privileges.privileged { &Seccomp::Unconfined } else { &privileges.seccomp };
    let filter = seccomp::filter(wanted, &capabilities)?;
    privileges.landlock.as_ref().map_or(Ok(()), landlock::check)?;
    Ok((capabilities, filter))
}

/// Returns the cgroup of a container.
pub fn cgroup(pod: &SandboxSpec, spec: &ContainerSpec) -> Cgroup {
    Cgroup::at(&pod.cgroup).child(&format!("{}-{}", spec.container, spec.attempt))
}

/// Sets the OOM score adjustment of this process and its future children. Leaves it unchanged if that is not permitted.
pub fn set_oom_score(resources: &Resources) {
    let _ = fs::write("/proc/self/oom_score_adj", resources.oom_score_adj.clamp(-1000, 1000).to_string());
}

/// Returns the PID namespace of the container whose state is in `dir`.
fn processes_of(dir: &Path, shim: &Shim) -> Result<PathBuf, OciError> {
    let main = exec::main_of(dir)?;
    // The PID may have been reused, so check that the shim is the parent.
    let runs = proc::stat(main).is_some_and(|stat| stat.parent == shim.pid && stat.lives());
    runs.then(|| format!("/proc/{main}/ns/pid").into()).ok_or_else(|| "the target container is not running".into())
}

fn run(dir: &Path) -> Result<i32, Failure> {
    let (mut spec, isolation, pod) = load(dir)?;
    pod.check_shim()?;
    let (capabilities, filter) = confinement(&isolation).map_err(unmade)?;
    let privileges = &isolation.privileges;
    if isolation.layers.is_empty() {
        return Err(unmade(format!("the image {:?} of container {:?} has no files", spec.image, spec.container)));
    }
    let users = match (&pod.shim.user_namespace, pod.spec.user_ids) {
        (Some(path), Some(ids)) => Some(Users { namespace: fs::File::open(path)?, ids }),
        _ => None,
    };
    let group = cgroup(&pod.spec, &spec);
    // Servers that use a chroot create their own nodes in it, for `/dev/urandom` and the like.
    let has_nodes = privileges.privileged || super::devices::are_restricted(&group, &pod.shim);
    let root = root::mount_root(dir, &isolation.layers, &pod.shim, has_nodes, users.as_ref())?;
    let passwd = user::read_in(&root, "etc/passwd");
    let identity = user::identify(&isolation.user, &passwd, &user::read_in(&root, "etc/group")).map_err(unmade)?;
    let whose = format!("(pod: \"{}_{}({})\", container: {})", spec.pod, spec.namespace, spec.pod_uid, spec.container);
    let as_root = if isolation.user.uid.is_some() { Cause::RunAsUserIsRoot } else { Cause::ImageRunsAsRoot };
    user::check(&isolation.user, &identity).map_err(|why| refused(as_root.mark(&format!("{why} {whose}"))))?;
    if pod.shim.alone && (identity.uid, identity.gid) != (0, 0) {
        let why = "this node's agent does not run as root, so its containers can only run as user 0";
        return Err(refused(why));
    }
    if !pod.shim.limited && isolation.mounts.iter().any(Mount::is_replicated) {
        return Err(refused("a replicated volume needs cgroups, to stop all of its writers before a takeover"));
    }
    let machine = pod.shim.machine_mounts.as_deref();
    let hold = |(number, volume): (usize, &Mount)| match &volume.image {
        Some(image) => {
            let source = root::lay(dir, number, &image.layers, &pod.shim, users.as_ref())?;
            root::hold(dir, number, &Mount { source, ..volume.clone() }, users.as_ref(), machine)
        }
        None => root::hold(dir, number, volume, users.as_ref(), machine),
    };
    let volumes = isolation.mounts.iter().enumerate().map(hold).collect::<Result<Vec<_>, _>>().map_err(refused)?;
    let filled: Option<Vec<PathBuf>> = read_json(&dir.join(crate::FILLED_MOUNTS_FILE))?;
    for (volume, at) in isolation.mounts.iter().zip(&volumes).filter(|_| users.is_none()) {
        if filled.iter().flatten().any(|path| *path == volume.destination) && !volume.read_only && at.is_dir() {
            super::fill::fill(&root, &volume.destination, at).context(|| {
                format!("cannot copy the image's files into the volume at {}", volume.destination.display())
            })?;
        }
    }
    let words = Mount { source: dir.join(TERMINATION_LOG_FILE), ..Mount::default() };
    let termination_log = hold((volumes.len(), &words))?;
    let owner = users.as_ref().map_or(0, |users| users.ids.first);
    for (volume, source) in isolation.mounts.iter().zip(&volumes) {
        // libcontainer does not create the target of a dangling link. If this fails, libcontainer fails too and reports
        // the error.
        let _ = root::make(&root, &volume.destination, source.is_dir(), owner);
    }
    let own = isolation.image_volumes.iter().zip(volumes.len() + 1..);
    let own = own.map(|(inside, number)| root::hold_own(dir, number, &root, inside, users.as_ref()));
    let own = own.collect::<Result<Vec<_>, _>>().map_err(unmade)?;
    if pod.shim.limited {
        group.create()?;
        group.limit(&isolation.resources)?;
        group.end_together();
        if users.is_some() && !group.is_unified() {
            // The pod's own root may have to mount these directories; see `config`.
            group.open_ancestors()?;
        }
    }
    set_oom_score(&isolation.resources);
    let mut assigned = isolation.devices.iter().map(root::device).collect::<Result<Vec<_>, _>>().map_err(refused)?;
    // As CDI specifies, assigned devices belong to the container's user and group, unless that is root.
    for device in &mut assigned {
        device.uid = if identity.uid == 0 { device.uid } else { identity.uid };
        device.gid = if identity.gid == 0 { device.gid } else { identity.gid };
    }
    let mut devices = if privileges.privileged { root::devices() } else { Vec::new() };
    devices.retain(|device| assigned.iter().all(|own| own.path != device.path));
    let (mounted, created): (Vec<_>, Vec<_>) =
        assigned.into_iter().partition(|device| root::needs_mount(&device.path, &isolation.mounts, &volumes));
    devices.extend(created);
    let mut disks = root::disks(dir, mounted, &isolation.block_volumes, users.as_ref()).map_err(refused)?;
    super::devices::restrict(&group, &isolation, &pod.shim).map_err(unmade)?;
    // A block volume overrides a device at the same path.
    devices.retain(|device| disks.iter().all(|disk| disk.device.path != device.path));
    if let Some(isolation) = &mut spec.isolation {
        root::follow_links(&root, isolation, &mut disks)?;
    }
    let place = Place {
        root,
        cgroup: pod.shim.limited.then(|| group.path().to_owned()),
        hierarchies: [Path::new(CGROUPS).to_owned()].into_iter().chain(group.roots()).collect(),
        own_cgroups: group.v1_dirs(),
        alone: pod.shim.alone,
        unified: group.is_unified(),
        processes: match (&pod.shim.pid_namespace, &isolation.processes_of) {
            (Some(path), _) => Processes::Of(path.clone()),
            (None, _) if pod.spec.host_pid => Processes::Host,
            (None, Some(target)) => Processes::Of(processes_of(target, &pod.shim)?),
            (None, None) => Processes::Own,
        },
        user_namespace: pod.shim.user_namespace,
        shm: if users.is_some() { Path::new(OPEN_DIR).join(SHM_DIR) } else { isolation.sandbox.join(SHM_DIR) },
        volumes,
        own,
        termination_log,
        devices,
        disks,
        hostname: pod.spec.hostname,
        confined: filter.is_some() || privileges.landlock.is_some(),
    };
    let mut config = config(&spec, &identity, &capabilities, &place).map_err(unmade)?;
    if !isolation.ulimits.is_empty() {
        config["process"]["rlimits"] = ulimits::for_config(&isolation.ulimits);
    }
    let binds = binds(spec.isolation.as_ref().unwrap_or(&isolation), &place).map_err(unmade)?;
    let cwd = spec.working_dir.as_deref().unwrap_or(Path::new("/"));
    working_dir::make(&place.root, &binds, cwd, owner)
        .context(|| format!("cannot create the working directory {}", cwd.display()))?;
    let (_, late) = late::split(binds);
    // The kernel would not lock the flags of such a mount against the pod's own root.
    if let Some(bind) = late.first().filter(|_| users.is_some()) {
        let path = bind.destination.display();
        return Err(refused(format!("cannot mount {path}: a pod with its own user namespace cannot replace it")));
    }
    let (bundle, state) = (bundle_dir(dir, &spec), dir.join(STATE_DIR));
    fs::create_dir_all(&bundle)?;
    fs::create_dir_all(&state)?;
    let file = config_file(dir, &spec);
    write_json(&file, &config)?;
    // Validate the file as libcontainer will read it. Hooks come from outside and may be invalid.
    let read = Spec::load(&file).map_err(|error| root_cause(&error).to_string());
    read.context(|| "the container's OCI configuration is invalid").map_err(unmade)?;

    let (mut failure, hears) = std::io::pipe()?;
    let main = start::Main {
        filter: filter.map(Arc::new),
        landlock: privileges.landlock.clone(),
        has_home: user::has_home(&spec.env),
        failure: Arc::new(hears),
    };
    // Until it execs, the container's process holds the host's files, which other processes must not reach through
    // `/proc`. libcontainer protects it only if it joins an existing namespace.
    nix::sys::prctl::set_dumpable(false).context(|| "cannot protect the container's process from tracing")?;
    let log = ErrorLog::new()?;
    let _logging = tracing::subscriber::set_default(log.clone());
    let built = ContainerBuilder::new(ID.to_owned(), SyscallType::default())
        .with_executor(main)
        .with_root_path(state)
        .map_err(|error| in_one_line(&error))?
        .with_console_socket(spec.tty.then(|| dir.join(CONSOLE_FILE)))
        .as_init(bundle)
        .with_systemd(false)
        .with_detach(true)
        .as_sibling(true)
        .build();
    let (mut container, _) = built.map_err(|error| log.explain(in_one_line(&error), cwd))?;
    let pid = container.pid().ok_or("the process exited before it was started")?.as_raw();
    // Limits and device rules depend on the cgroup, and libcontainer tolerates some failures to join one.
    if pod.shim.limited && !group.processes().contains(&pid) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        return Err(format!("the process is not in its cgroup {}", group.path().display()).into());
    }
    core_link::rename(pid, &late);
    if let Err(error) = late::mount(pid, &late) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        return Err(error.into());
    }
    // This process shares the container's pipes. Only the main process, which is waiting to be started, has the
    // terminal.
    let whose = if spec.tty { pid.to_string() } else { "self".to_owned() };
    stdio::give(&whose, identity.uid, users.as_ref().map(|users| users.ids));
    container.start().map_err(|error| log.explain(in_one_line(&error), cwd))?;
    // The pipe reaches EOF when the exec succeeds.
    let mut why = String::new();
    failure.read_to_string(&mut why)?;
    if why.is_empty() { Ok(pid) } else { Err(why.into()) }
}

/// The configuration that the container in `dir` runs with.
pub fn config_file(dir: &Path, spec: &ContainerSpec) -> PathBuf {
    bundle_dir(dir, spec).join("config.json")
}

/// The bundle contains the whole environment, so it goes into the private directory if there is one.
fn bundle_dir(dir: &Path, spec: &ContainerSpec) -> PathBuf {
    spec.private_dir.as_deref().unwrap_or(dir).join(BUNDLE_DIR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_failure_is_reported_without_its_wrapper() {
        let missing = "exec: \"web\": executable file not found in $PATH";
        let wrapped = "failed to create container: exec process failed with error ";
        assert_eq!([plain(&format!("{wrapped}{missing}")), plain(missing)], [missing, missing]);
        let unmounted = "failed to start container: failed to prepare rootfs";
        assert_eq!(plain(&format!("{wrapped}failed to prepare rootfs")), unmounted);
    }
}
