//! Starts one container: a short-lived process of its own, because libcontainer changes the process that it is called in (its directory,
//! its out-of-memory score, its memory), and the shim is to stay small.
//!
//! ```text
//! shim ──spawns──> launch ── root, volumes, control group, config.json ──> libcontainer ──> the container's main process,
//!   └──────────────── parent of ────────────────────────────────────────────────────────────┘ which launch leaves to the shim
//! ```
//! It must end when the container runs, and with the shim. Its stdio is the container's. What came of it is in [`RESULT_FILE`].
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use oci_spec::runtime::Spec;
use phalanx_sys::errors::{in_one_line, root_cause};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::capabilities::{self, Capabilities};
use super::cgroup::Cgroup;
use super::config::{Place, Processes, config};
use super::error::{Doing, OciError};
use super::root::{OPEN_DIR, Users};
use super::sandbox::CGROUPS;
use super::seccomp::{self, Filter};
use super::wire::{SANDBOX_FILE, SHIM_FILE, Shim, TERMINATION_LOG_FILE, read_json, read_spec, write_json};
use super::{SHM_DIR, exec, landlock, root, start, stdio, user};
use crate::{ContainerSpec, Isolation, Mount, Resources, SandboxSpec, Seccomp, proc};

/// What came of it, for the shim.
pub const RESULT_FILE: &str = "launch.json";
/// The terminal of the main process is sent here.
pub const CONSOLE_FILE: &str = "console.sock";
/// libcontainer's own state.
const STATE_DIR: &str = "state";
const BUNDLE_DIR: &str = "bundle";
/// libcontainer's name for it; ours is the directory.
const ID: &str = "c";
/// What libcontainer's processes put before the words of each other, from the outermost on.
const WRAPPINGS: [&str; 4] = [
    "failed to create container: ",
    "intermediate process error ",
    "exec process failed with error ",
    "error in executing process : ",
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Launched {
    Running {
        pid: i32,
    },
    /// It cannot run as it is written.
    Refused(String),
    Failed(String),
    /// It cannot be made: its image, or this machine, does not have what it asks for.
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
    // Each process that this one makes has what says so, too (see `making`), until it becomes the container's program or ends: libcontainer's would
    // else enter, and make again, a control group that was just removed.
    phalanx_sys::keep_files();
    let result = match run(dir) {
        Ok(pid) => Launched::Running { pid },
        Err(Failure::Refused(error)) => Launched::Refused(in_one_line(&error)),
        Err(Failure::Unmade(error)) => Launched::Unmade(in_one_line(&error)),
        Err(Failure::Failed(error)) => Launched::Failed(plain(&in_one_line(&error))),
    };
    write_json(&dir.join(RESULT_FILE), &result).map(drop)
}

/// Why it did not start, with the cause first. Of a program runc's own words say all: `exec: "web": executable file not found in $PATH`.
fn plain(why: &str) -> String {
    let why = WRAPPINGS.iter().fold(why, |why, wrapping| why.strip_prefix(wrapping).unwrap_or(why));
    if why.starts_with("exec: ") { why.to_owned() } else { format!("failed to start container: {why}") }
}

/// The pod that a container belongs to, from the files of its sandbox.
pub struct Pod {
    pub spec: SandboxSpec,
    pub shim: Shim,
}

impl Pod {
    /// For what the shim has started: it may have been killed before that could bind itself to it.
    ///
    /// # Errors
    /// The shim is dead, and nobody would hold what is made.
    pub fn check_shim(&self) -> Result<(), OciError> {
        let lives = nix::unistd::getppid().as_raw() == self.shim.pid;
        if lives { Ok(()) } else { Err("the pod's shim is dead".into()) }
    }
}

/// The spec of the container in `dir`, and its pod.
pub fn load(dir: &Path) -> Result<(ContainerSpec, Isolation, Pod), OciError> {
    let spec = read_spec(dir).doing(|| format!("cannot read the spec in {}", dir.display()))?;
    let spec = spec.ok_or_else(|| format!("the spec in {} is missing", dir.display()))?;
    let isolation = spec.isolation.clone().ok_or("the container has no sandbox")?;
    let sandbox = &isolation.sandbox;
    let pod = Pod { spec: read(&sandbox.join(SANDBOX_FILE))?, shim: read(&sandbox.join(SHIM_FILE))? };
    Ok((spec, isolation, pod))
}

fn read<T: DeserializeOwned>(file: &Path) -> Result<T, OciError> {
    let found = read_json(file).doing(|| format!("cannot read {}", file.display()))?;
    found.ok_or_else(|| format!("{} is missing", file.display()).into())
}

/// What the container may do, and the filter that holds it to that.
pub fn confinement(isolation: &Isolation) -> Result<(Capabilities, Option<Filter>), OciError> {
    let privileges = &isolation.privileges;
    let held = capabilities::of_mask(proc::bounding_set().doing(|| "cannot find this node's own capabilities")?);
    let mut capabilities = capabilities::choose(privileges, &held)?;
    // Nothing else keeps a container there from the devices that it could make itself.
    if !privileges.privileged && Cgroup::at(Path::new("")).is_unified() && capabilities.remove("MKNOD") {
        let asked = |name: &String| name.to_ascii_uppercase().trim_start_matches("CAP_") == "MKNOD";
        if privileges.add_capabilities.iter().any(asked) {
            return Err(
                "the capability MKNOD cannot be given: control groups of version 2 do not limit devices here".into()
            );
        }
    }
    let wanted = if privileges.privileged { &Seccomp::Unconfined } else { &privileges.seccomp };
    let filter = seccomp::filter(wanted, &capabilities)?;
    privileges.landlock.as_ref().map_or(Ok(()), landlock::check)?;
    Ok((capabilities, filter))
}

/// The control group of a container.
pub fn cgroup(pod: &SandboxSpec, spec: &ContainerSpec) -> Cgroup {
    Cgroup::at(&pod.cgroup).child(&format!("{}-{}", spec.container, spec.attempt))
}

/// Sets how soon the kernel ends this process, and its children, when memory is short: as wished, or left as it is where that is refused.
pub fn set_oom_score(resources: &Resources) {
    let _ = fs::write("/proc/self/oom_score_adj", resources.oom_score_adj.clamp(-1000, 1000).to_string());
}

/// The namespace of processes of the container whose state is in `dir`.
fn processes_of(dir: &Path, shim: &Shim) -> Result<PathBuf, OciError> {
    let main = exec::main_of(dir)?;
    // It may have ended, and its number be somebody else's: the shim is the parent of main processes, and of nobody's else.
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
    let root = root::mount_root(dir, &isolation.layers, &pod.shim, privileges.privileged, users.as_ref())?;
    let (passwd, group) = (user::read_in(&root, "etc/passwd"), user::read_in(&root, "etc/group"));
    let identity = user::identify(&isolation.user, &passwd, &group).map_err(unmade)?;
    let whose = format!("(pod: \"{}_{}({})\", container: {})", spec.pod, spec.namespace, spec.pod_uid, spec.container);
    user::check(&isolation.user, &identity).map_err(|why| refused(format!("{why} {whose}")))?;
    if pod.shim.alone && (identity.uid, identity.gid) != (0, 0) {
        let why = "the agent of this node does not run as root: its containers have no user but 0";
        return Err(refused(why));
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
    let words = Mount { source: dir.join(TERMINATION_LOG_FILE), ..Mount::default() };
    let termination_log = hold((volumes.len(), &words))?;
    let own = isolation.image_volumes.iter().zip(volumes.len() + 1..);
    let own = own.map(|(inside, number)| root::hold_own(dir, number, &root, inside, users.as_ref()));
    let own = own.collect::<Result<Vec<_>, _>>()?;
    let owner = users.as_ref().map_or(0, |users| users.ids.first);
    for (volume, source) in isolation.mounts.iter().zip(&volumes) {
        // libcontainer makes nothing behind a link that leads nowhere. What cannot be made here fails there, and it says why.
        let _ = root::make(&root, &volume.destination, source.is_dir(), owner);
    }
    if let Some(cwd) = &spec.working_dir {
        root::make_dir(&root, cwd, owner).doing(|| format!("cannot make the working directory {}", cwd.display()))?;
    }
    let group = cgroup(&pod.spec, &spec);
    if pod.shim.limited {
        group.create()?;
        group.limit(&isolation.resources)?;
        group.end_together();
    }
    set_oom_score(&isolation.resources);
    let mut devices: Vec<_> = match privileges.privileged {
        true => root::devices(),
        false => isolation.devices.iter().map(root::device).collect::<Result<_, _>>().map_err(refused)?,
    };
    let mut disks = root::disks(dir, &isolation.block_volumes, users.as_ref()).map_err(refused)?;
    let writable = disks.iter().find(|disk| disk.read_only && !root::is_read_only(&disk.device));
    if let Some(disk) = writable.filter(|_| !privileges.privileged && group.is_unified()) {
        let path = disk.device.path.display();
        let why =
            "control groups of version 2 do not limit devices here, and it is not so by itself (blockdev --setro)";
        return Err(refused(format!("the block device {path} cannot be read-only: {why}")));
    }
    // Of two at one place the volume is meant.
    devices.retain(|device| disks.iter().all(|disk| disk.device.path != device.path));
    if let Some(isolation) = &mut spec.isolation {
        root::follow_links(&root, isolation, &mut disks)?;
    }
    let place = Place {
        root,
        cgroup: pod.shim.limited.then(|| group.path().to_owned()),
        hierarchies: [Path::new(CGROUPS).to_owned()].into_iter().chain(group.roots()).collect(),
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
    let config = config(&spec, &identity, &capabilities, &place).map_err(unmade)?;
    let (bundle, state) = (bundle_dir(dir, &spec), dir.join(STATE_DIR));
    fs::create_dir_all(&bundle)?;
    fs::create_dir_all(&state)?;
    let file = config_file(dir, &spec);
    write_json(&file, &config)?;
    // As libcontainer will read it. The hooks are not of our making, and may be wrong.
    let read = Spec::load(&file).map_err(|error| root_cause(&error).to_string());
    read.doing(|| "the container cannot be described to the kernel").map_err(unmade)?;

    let (mut failure, hears) = std::io::pipe()?;
    let main =
        start::Main { filter: filter.map(Arc::new), landlock: privileges.landlock.clone(), failure: Arc::new(hears) };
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
    let mut container = built.map_err(|error| in_one_line(&error))?;
    let pid = container.pid().ok_or("it ended before it began")?.as_raw();
    // For an ordinary user libcontainer goes on where it may not enter the group.
    if pod.shim.limited && !group.processes().contains(&pid) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        return Err(format!("it is not in its control group {}", group.path().display()).into());
    }
    // This process has the container's own pipes; a terminal is the main process's alone, which waits for its start.
    let whose = if spec.tty { pid.to_string() } else { "self".to_owned() };
    stdio::give(&whose, identity.uid, users.as_ref().map(|users| users.ids));
    container.start().map_err(|error| in_one_line(&error))?;
    // Ends when the program has taken over.
    let mut why = String::new();
    failure.read_to_string(&mut why)?;
    if why.is_empty() { Ok(pid) } else { Err(why.into()) }
}

/// The configuration that the container in `dir` runs with.
pub fn config_file(dir: &Path, spec: &ContainerSpec) -> PathBuf {
    bundle_dir(dir, spec).join("config.json")
}

/// It has the whole environment.
fn bundle_dir(dir: &Path, spec: &ContainerSpec) -> PathBuf {
    spec.private_dir.as_deref().unwrap_or(dir).join(BUNDLE_DIR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_cannot_run_is_told_of_without_what_wraps_it() {
        let missing = "exec: \"web\": executable file not found in $PATH";
        let wrapped = "failed to create container: exec process failed with error error in executing process : ";
        assert_eq!([plain(&format!("{wrapped}{missing}")), plain(missing)], [missing, missing]);
        let unmounted = "failed to start container: failed to prepare rootfs";
        assert_eq!(plain(&format!("{wrapped}failed to prepare rootfs")), unmounted);
    }
}
