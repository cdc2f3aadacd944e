//! The `oci` runtime: runs kernel-isolated containers from image layers, with no daemon and nothing to install.
//!
//! ```text
//! agent: OciRuntime, OciContainer ──shim.sock──> shim, one for each pod (see [`shim`]): namespaces, mounts, output, exits
//!                                                  └── launch ──> libcontainer ──> the container
//! ```
//! Every one of these processes is this same binary, started with a different subcommand. The agent may die at any
//! time, and adopts its pods when it restarts. If a shim is killed, its containers are killed too: the kernel kills the
//! main processes immediately, and the agent kills the rest through the pod's cgroup.
//!
//! The shim keeps the pod's namespaces alive by being in them, and has its own mount namespace. No namespace is pinned
//! by a mount or a file. So if all processes are killed at once, only directories and cgroups remain, and the next
//! agent removes them. The runtime never changes the host's network, mounts or cgroups, except those assigned to it.
mod apparmor;
mod certain_kill;
pub mod cgroup;
mod cgroup_counters;
mod client;
mod config;
mod container;
mod copy;
mod core_link;
mod creation_lock;
mod delegation;
mod devices;
mod diagnosis;
mod error;
mod exec;
mod fill;
mod held;
mod hidden_check;
mod interpreter;
mod kernel;
mod landlock;
mod late;
mod launch;
mod nfs;
mod privileges;
mod root;
mod sandbox;
mod seccomp;
mod shared;
mod shim;
mod start;
mod stdio;
mod streams;
mod syscalls;
mod ulimits;
mod user;
mod wire;
mod working_dir;

use std::ffi::OsString;
use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;

pub(crate) use self::apparmor::leave_own_profile;
pub use self::certain_kill::{kill_all_for_certain, kill_for_certain};
use self::cgroup::Cgroup;
use self::client::Link;
use self::container::OciContainer;
pub use self::kernel::{Verdict as KernelVerdict, check_kernel, try_kernel};
pub use self::seccomp::check_profile as check_seccomp_profile;
use self::wire::*;
#[doc(hidden)]
pub use self::{
    config::{MASKED, READ_ONLY},
    sandbox::mount_volume,
};
use super::blocking::{Ordered, blocking};
use super::shim::{prepare_in, start_shim};
use super::{Container, ContainerSpec, Resources, Runtime, RuntimeError, Sandbox, SandboxSpec, proc, signal};
pub use crate::WRITABLE_LAYER;
pub use crate::privileges::{Feature, Privileges};
use crate::shim::running::POD_SHIM_COMMAND as SHIM_COMMAND;
use phalanx_rootless::PodHost;

/// Prepares the kernel for a cgroup migration while the process to be migrated is still starting.
fn expect_moves() {
    drop(phalanx_sys::spawn_blocking(cgroup::expect_moves));
}

/// Logs, once per agent, that the kernel did not let the container process `pid` have its OOM score adjustment.
fn check_oom_score(pid: i32, wanted: i32) {
    static LOGGED: Once = Once::new();
    let found = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok();
    if let Some(found) = found.and_then(|text| text.trim().parse::<i32>().ok()).filter(|found| *found > wanted) {
        LOGGED.call_once(|| {
            tracing::warn!(wanted, found, "cannot lower the oom_score_adj of containers, which needs CAP_SYS_RESOURCE");
        });
    }
}

/// This binary. The path works even if the file was replaced or is not visible in the mount namespace.
const EXECUTABLE: &str = "/proc/self/exe";
/// The pod's shared memory, in the sandbox's directory.
const SHM_DIR: &str = "shm";
/// The umask of containers, as in runc. It does not depend on the agent's umask.
const CONTAINER_UMASK: u32 = 0o022;
/// The timeout for a new shim's first message.
const SHIM_START_MS_MAX: u64 = 30_000;
const SHIM_POLL_MS: u64 = 5;
/// How many times to retry a shim that closes the connection but still appears to be alive.
const HANG_UPS_MAX: usize = 400;
/// The timeout for starting a container. The image is already unpacked, but the machine may be busy. A restarted agent
/// uses the same timeout to wait for a shim.
const START_MS_MAX: u64 = 120_000;
/// How long to wait for a killed shim to exit. After that it is assumed to be stuck in the kernel.
const SHIM_END_MS_MAX: u64 = 5_000;
/// How long to wait for all processes of a pod to die.
const END_MS_MAX: u64 = 15_000;
/// The poll interval while waiting for processes to exit.
const END_POLL_MS: u64 = 2;
/// The initial poll interval for a shim, which is usually about to exit anyway.
const SHIM_END_POLL_US_MIN: u64 = 100;
/// The maximum depth at which sandboxes are searched below the pods directory.
const DEPTH_MAX: usize = 4;

/// The roles in which this runtime starts its own binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Shim,
    Launch,
    Hold,
    First,
    Nfs,
}

impl Role {
    const ALL: [Self; 5] = [Self::Shim, Self::Launch, Self::Hold, Self::First, Self::Nfs];

    /// The subcommand.
    fn name(self) -> &'static str {
        match self {
            Self::Shim => SHIM_COMMAND,
            Self::Launch => "pod-launch",
            Self::Hold => "pod-hold",
            Self::First => "pod-first",
            Self::Nfs => "pod-nfs",
        }
    }
}

/// If `role` names a helper of this runtime, runs it and does not return. See
/// [`run_shim_if_invoked`](super::shim::run_shim_if_invoked), its only caller.
pub(crate) fn run_if_invoked(role: &OsString, args: impl Iterator<Item = OsString>) {
    let Some(role) = Role::ALL.into_iter().find(|known| role == known.name()) else { return };
    let args: Vec<String> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();
    // The shim blocks signals to read them from a signalfd. Its children must not inherit that mask.
    let _ = SigSet::empty().thread_set_mask();
    signal::hear_all();
    // A container may run as a non-root user, who needs access to the files created for it, such as mount points. The
    // shim keeps the agent's umask for the logs that it writes.
    if role != Role::Shim {
        umask(Mode::from_bits_truncate(CONTAINER_UMASK));
    }
    if role == Role::Launch {
        crate::huge_pages::allow();
    }
    let path = |n: usize| Path::new(args.get(n).map_or("", String::as_str));
    let text = |n: usize| args.get(n).map_or("", String::as_str);
    // Helpers die with the shim. If the shim died before this call, they detect that themselves.
    let end_with_shim = || nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(io::Error::from);
    let done = match role {
        Role::Shim => shim::run(path(0), args.get(1).map(Path::new)),
        Role::Launch => end_with_shim().and_then(|()| launch::launch(path(0))),
        Role::Hold => sandbox::helper(&args),
        Role::First => sandbox::first(),
        Role::Nfs => nfs::helper(text(0), text(1)),
    };
    if let Err(error) = &done {
        eprintln!("phalanx {}: {}: {error}", role.name(), text(0));
    }
    std::process::exit(i32::from(done.is_err()));
}

/// Runs containers from images.
pub struct OciRuntime {
    /// The binary that is started as the shim.
    binary: PathBuf,
    /// The lock file that shims hold to keep the rootless namespaces in use.
    users: Option<PathBuf>,
    owner: Option<String>,
    files: Ordered,
    /// Completes once the default AppArmor profile is known to be this version's.
    profile_renewed: Arc<Once>,
}

impl OciRuntime {
    /// Uses the current binary as the shim. Its `main` must call
    /// [`run_shim_if_invoked`](super::shim::run_shim_if_invoked) first.
    pub fn new() -> io::Result<Self> {
        Ok(Self::with_binary(std::env::current_exe()?))
    }

    /// Uses another binary as the shim. The same requirement applies to its `main`.
    pub fn with_binary(binary: PathBuf) -> Self {
        Self { binary, users: None, owner: None, files: Ordered::default(), profile_renewed: Arc::new(Once::new()) }
    }

    /// Tags the shims with the node that owns them; see [`running`](crate::shim::running).
    #[must_use]
    pub fn owned_by(self, owner: String) -> Self {
        Self { owner: Some(owner), ..self }
    }

    /// For rootless nodes: keeps the namespaces of `host` alive for as long as any pod runs.
    #[must_use]
    pub fn kept_by_pods(self, host: &PodHost) -> Self {
        Self { users: Some(host.users_file()), ..self }
    }

    async fn renew_profile(&self) {
        if !self.profile_renewed.is_completed() {
            let once = self.profile_renewed.clone();
            blocking(move || once.call_once(apparmor::renew_default)).await;
        }
    }

    async fn read_sandbox(&self, dir: &Path) -> Option<SandboxSpec> {
        let file = dir.join(SANDBOX_FILE);
        self.files.run(move || read_json(&file).ok().flatten()).await
    }

    async fn spawn_shim(&self, dir: &Path) -> Result<(), RuntimeError> {
        let timeout = Duration::from_millis(SHIM_START_MS_MAX);
        let failed = |why| Err(RuntimeError::Start(why));
        let (users, owner) = (self.users.as_deref(), self.owner.as_deref());
        match start_shim(&self.binary, SHIM_COMMAND, dir, users, owner, timeout).await? {
            Ok(Ready::Serving(_)) => Ok(()),
            Ok(Ready::Failed(why)) => failed(why),
            Ok(Ready::NoVolume { volume, why }) => Err(RuntimeError::Volume { volume, why }),
            Err(why) => failed(format!("the shim {}: {why}", self.binary.display())),
        }
    }
}

#[async_trait]
impl Runtime for OciRuntime {
    fn name(&self) -> &'static str {
        "oci"
    }

    fn isolates(&self) -> bool {
        true
    }

    async fn create_sandbox(&self, mut spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let dir = absolute(&spec.dir)?;
        spec.dir.clone_from(&dir);
        let host_network = spec.host_network;
        let mut created = false;
        if find_shim(&dir).await.is_none() {
            expect_moves();
            // Clean up after a killed shim.
            end_pod(&dir, &spec.cgroup).await?;
            self.files.run(move || write_sandbox(&spec)).await?;
            self.spawn_shim(&dir).await?;
            created = true;
        }
        let shim = running_shim(&dir)
            .ok_or_else(|| RuntimeError::Start("the pod's shim exited right after it started".to_owned()))?;
        let network_namespace = (!host_network).then(|| format!("/proc/{}/ns/net", shim.pid).into());
        Ok(Sandbox { network_namespace, created })
    }

    async fn find_sandbox(&self, dir: &Path) -> Option<Sandbox> {
        let shim = running_shim(&absolute(dir).ok()?)?;
        Some(Sandbox { network_namespace: Some(format!("/proc/{}/ns/net", shim.pid).into()), created: false })
    }

    async fn update_sandbox(&self, dir: &Path, resources: &Resources) -> Result<(), RuntimeError> {
        let spec = self.read_sandbox(&absolute(dir)?).await.ok_or(RuntimeError::NotRunning)?;
        let group = Cgroup::at(&spec.cgroup);
        limit(group.clone(), resources.clone()).await?;
        group.weigh_class();
        Ok(())
    }

    async fn remove_sandbox(&self, dir: &Path) -> Result<(), RuntimeError> {
        let dir = absolute(dir)?;
        if let Some(shim) = find_shim(&dir).await {
            let asked = async {
                let mut link = Link::connect(&dir).await?;
                link.send(&Request::Shutdown, &[]).await?;
                // The shim sends no answer. It closes the connection when all processes are dead.
                link.answer().await
            };
            let _ = tokio::time::timeout(Duration::from_millis(END_MS_MAX), asked).await;
            // This fails only on a panic, which has already been logged.
            let _ = phalanx_sys::spawn_blocking(move || kill_shim(&shim)).await;
        }
        // This also waits for the writes of a canceled start, which would otherwise recreate the pod's directories.
        if let Some(spec) = self.read_sandbox(&dir).await {
            end_pod(&dir, &spec.cgroup).await?;
        }
        remove_dir(&dir).await
    }

    async fn start(&self, mut spec: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError> {
        let Some(isolation) = spec.isolation.as_mut() else {
            return Err(RuntimeError::Config("the runtime oci needs an image and a sandbox".to_owned()));
        };
        expect_moves();
        isolation.sandbox = absolute(&isolation.sandbox)?;
        let (sandbox, oom_score_adj) = (isolation.sandbox.clone(), isolation.resources.oom_score_adj);
        let own = sandbox.clone();
        let shim = blocking(move || running_shim(&own)).await;
        self.renew_profile().await;
        let shim_has_apparmor = shim.as_ref().map(|shim| shim.apparmor);
        if let Some(profile) = apparmor::profile(&isolation.privileges).map(str::to_owned) {
            if shim_has_apparmor == Some(false) {
                let why =
                    "the pod's shim is from an earlier version without AppArmor support: delete and recreate the pod";
                return Err(RuntimeError::not_created(why));
            }
            let loaded = phalanx_sys::spawn_blocking(move || apparmor::require(&profile));
            let loaded = loaded.await.unwrap_or_else(|error| Err(error.to_string()));
            loaded.map_err(RuntimeError::not_created)?;
        } else if apparmor::wants_default(&isolation.privileges, shim_has_apparmor, phalanx_rootless::is_rootless())
            && phalanx_sys::spawn_blocking(apparmor::has_default).await.unwrap_or(false)
        {
            isolation.privileges.apparmor = crate::AppArmor::RuntimeDefault;
        }
        if !isolation.block_volumes.is_empty() && shim.as_ref().is_some_and(|shim| !shim.block_volumes) {
            let why = "the pod's shim is from an earlier version without support for block devices: delete and recreate the pod";
            return Err(RuntimeError::not_created(why));
        }
        if shim.as_ref().is_some_and(|shim| !shim.private_specs) {
            // An older shim would see a spec without a command, and could never restart the pod's containers.
            spec.private_dir = None;
        }
        if let Some(shim) = shim.filter(|shim| !shim.device_rules) {
            let spec = spec.clone();
            blocking(move || restrict_devices_for(&shim, &spec)).await?;
        }
        spec.dir = absolute(&spec.dir)?;
        spec.log_path = absolute(&spec.log_path)?;
        let spec = prepare_in(&self.files, spec).await?;
        let dir = spec.dir.clone();
        let request = Request::Start { dir: dir.clone() };
        match client::ask(&sandbox, &request, Duration::from_millis(START_MS_MAX)).await? {
            Answer::Running(main) => {
                check_oom_score(main.pid, oom_score_adj);
                Ok(OciContainer::watch(spec, sandbox, main, self.files.clone()))
            }
            // The container never started, so its directory can be reused once the pod spec or image is fixed.
            Answer::Refused(why) => {
                remove_dir(&dir).await?;
                Err(RuntimeError::Config(why))
            }
            Answer::Unmade(why) => {
                remove_dir(&dir).await?;
                Err(RuntimeError::not_created(why))
            }
            Answer::Exited(exit) => {
                Err(RuntimeError::Start(exit.message.unwrap_or_else(|| "the container has already exited".to_owned())))
            }
            Answer::Failed(why) => Err(RuntimeError::Start(why)),
            Answer::Done | Answer::Unknown => {
                Err(RuntimeError::Start("the pod's shim has no record of the container".to_owned()))
            }
        }
    }

    async fn adopt(&self, dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        let dir = absolute(dir)?;
        let file = dir.join(SPEC_FILE);
        let own = dir.clone();
        let spec = self.files.run(move || read_spec(&own)).await.map_err(RuntimeError::io("cannot read", &file))?;
        let Some((spec, sandbox)) = spec.and_then(|spec| {
            let sandbox = spec.isolation.as_ref()?.sandbox.clone();
            Some((spec, sandbox))
        }) else {
            return Ok(None);
        };
        if running_shim(&sandbox).is_some() {
            self.renew_profile().await;
            match tokio::time::timeout(Duration::from_millis(START_MS_MAX), find(&sandbox, &dir)).await {
                Ok(Ok(Answer::Running(main))) => {
                    return Ok(Some(OciContainer::watch(spec, sandbox, main, self.files.clone())));
                }
                Ok(Ok(Answer::Exited(exit))) => return Ok(Some(OciContainer::ended(spec, sandbox, exit))),
                // A new shim does not know its predecessor's containers.
                Ok(Ok(_)) => {}
                Ok(Err(error)) if running_shim(&sandbox).is_some() => return Err(error),
                Ok(Err(_)) => {}
                // A shim answers immediately for a started container, so this one is frozen. Kill it with its pod, or
                // the container would keep running next to its replacement.
                Err(_) if dir.join(MAIN_FILE).exists() => {
                    tracing::warn!(dir = %sandbox.display(), "killing an unresponsive shim and its pod");
                    if let Some(shim) = running_shim(&sandbox) {
                        let _ = phalanx_sys::spawn_blocking(move || kill_shim(&shim)).await;
                    }
                }
                // The shim may still be creating this container while the pod's other containers run.
                Err(_) => {
                    let late = io::ErrorKind::TimedOut.into();
                    return Err(RuntimeError::io("no answer from the pod's shim in", &sandbox)(late));
                }
            }
        }
        if let Some(exit) = read_json(&dir.join(EXIT_FILE)).ok().flatten() {
            return Ok(Some(OciContainer::ended(spec, sandbox, exit)));
        }
        let began = dir.join(MAIN_FILE).exists();
        let exit = container::clean_up_after_shim(&spec, &sandbox, &self.files).await;
        if !began {
            // The container never started. Remove its directory, or the next shim would treat the exit file as its
            // exit.
            remove_dir(&dir).await?;
            return Ok(None);
        }
        Ok(Some(OciContainer::ended(spec, sandbox, exit)))
    }
}

/// Prepares a container's cgroup for a shim from an earlier version, which would not restrict its devices. Blocks.
fn restrict_devices_for(shim: &Shim, spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let Some(isolation) = &spec.isolation else { return Ok(()) };
    let file = isolation.sandbox.join(SANDBOX_FILE);
    let pod = read_json(&file).map_err(RuntimeError::io("cannot read", &file))?.ok_or(RuntimeError::NotRunning)?;

    let restricted = devices::restrict(&launch::cgroup(&pod, spec), isolation, shim);
    restricted.map_err(|error| RuntimeError::not_created(phalanx_sys::errors::in_one_line(&error)))
}

/// Creates a sandbox's directory and writes its spec there. Blocks.
fn write_sandbox(spec: &SandboxSpec) -> Result<(), RuntimeError> {
    let dir = &spec.dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(RuntimeError::io("cannot create", dir))?;

    let file = dir.join(SANDBOX_FILE);
    write_json(&file, spec).map(drop).map_err(RuntimeError::io("cannot write", &file))
}

/// Changes the limits of a running pod or container.
async fn limit(group: Cgroup, resources: Resources) -> Result<(), RuntimeError> {
    // This can block while the kernel reclaims memory.
    let limited = phalanx_sys::spawn_blocking(move || match group.exists() {
        true => group.limit(&resources),
        false => Ok(()), // rootless containers without a cgroup have no limits
    });
    let to_error = |error: &dyn std::fmt::Display| RuntimeError::Config(error.to_string());
    limited.await.map_err(|error| to_error(&error))?.map_err(|error| to_error(&error))
}

/// Returns the shim of the sandbox in `dir`, if it is alive.
fn running_shim(dir: &Path) -> Option<Shim> {
    let shim: Shim = read_json(&dir.join(SHIM_FILE)).ok()??;
    (shim.boot_id == proc::boot_id() && proc::is_alive(shim.pid, shim.start_ticks)).then_some(shim)
}

/// Like [`running_shim`], but also waits for a shim that is still starting because the previous agent was killed
/// meanwhile.
async fn find_shim(dir: &Path) -> Option<Shim> {
    let polls = SHIM_START_MS_MAX / SHIM_POLL_MS;
    for _ in 0..polls {
        let living = running_shim(dir);
        if living.is_some() || File::open(dir.join(LOCK_FILE)).map_or(true, |lock| lock.try_lock().is_ok()) {
            return living;
        }
        tokio::time::sleep(Duration::from_millis(SHIM_POLL_MS)).await;
    }
    None
}

/// Queries a sandbox's running shim for the container whose state is in `dir`.
async fn find(sandbox: &Path, dir: &Path) -> Result<Answer, RuntimeError> {
    let (request, timeout) = (Request::Find { dir: dir.to_owned() }, Duration::from_millis(START_MS_MAX));
    let mut answer = client::ask(sandbox, &request, timeout).await;
    // A dying shim closes connections before its process is gone.
    for _ in 0..HANG_UPS_MAX {
        if answer.is_ok() || running_shim(sandbox).is_none() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(SHIM_POLL_MS)).await;
        answer = client::ask(sandbox, &request, timeout).await;
    }
    answer
}

/// Kills a shim and waits until it can no longer act. Otherwise it could start a process or write a file during
/// cleanup. Blocks.
fn kill_shim(shim: &Shim) {
    let give_up = Instant::now() + Duration::from_millis(SHIM_END_MS_MAX);
    let mut pause = Duration::from_micros(SHIM_END_POLL_US_MIN);
    // A shim that is stuck in the kernel is waiting for an unresponsive NFS server, and will not return to user space.
    while proc::may_act(shim.pid, shim.start_ticks) && Instant::now() < give_up {
        let _ = kill(Pid::from_raw(shim.pid), Signal::SIGKILL);
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(END_POLL_MS));
    }
}

fn absolute(path: &Path) -> Result<PathBuf, RuntimeError> {
    std::path::absolute(path).map_err(RuntimeError::io("cannot find", path))
}

/// Kills the remaining processes of the pod in `dir`, whose shim is dead.
async fn end_pod(dir: &Path, cgroup: &Path) -> Result<(), RuntimeError> {
    let (dir, group) = (dir.to_owned(), Cgroup::at(cgroup));
    let ended = phalanx_sys::spawn_blocking(move || end_group(&dir, &group, Duration::from_millis(END_MS_MAX))).await;
    let to_error =
        |error: String| RuntimeError::Start(format!("cannot kill the remaining processes of a pod: {error}"));
    ended.map_err(|error| to_error(error.to_string()))?.map_err(|error| to_error(error.to_string()))?;
    Cgroup::at(cgroup).weigh_class();
    Ok(())
}

/// Kills everything in a cgroup and removes it. Also waits for helpers that are still creating the pod or container in
/// `dir`, since they could join the cgroup later. Blocks for up to `timeout`.
fn end_group(dir: &Path, group: &Cgroup, timeout: Duration) -> io::Result<()> {
    let give_up = Instant::now() + timeout;
    loop {
        // Check this first: if no helper is running now, nothing can join the cgroup afterwards.
        let made = creation_lock::is_idle(dir);
        group.destroy(timeout)?;
        if made {
            return Ok(());
        }
        if Instant::now() > give_up {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "a container that was being created did not exit"));
        }
        std::thread::sleep(Duration::from_millis(END_POLL_MS));
    }
}

async fn remove_dir(dir: &Path) -> Result<(), RuntimeError> {
    let mut removed = tokio::fs::remove_dir_all(dir).await;
    if removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        // The kernel or a container may have created directories whose mode locks out even their non-root owner.
        let own = dir.to_owned();
        let _ = phalanx_sys::spawn_blocking(move || open_up(&own)).await;
        removed = tokio::fs::remove_dir_all(dir).await;
    }
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(RuntimeError::io("cannot remove", dir)(error)),
        _ => Ok(()),
    }
}

fn open_up(dir: &Path) {
    let _ = std::fs::set_permissions(dir, Permissions::from_mode(0o700));
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            open_up(&entry.path());
        }
    }
}

/// The directories of sandboxes below `dir`.
fn sandboxes(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.join(SANDBOX_FILE).exists() {
            found.push(path);
        } else if depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            sandboxes(&path, depth - 1, found);
        }
    }
}

/// Kills and removes every cgroup of a node that does not belong to a running sandbox below `pods`, and returns those
/// cgroups. `node` is the node's cgroup (`phalanx/<node>`). Pod cgroups are its children, or children of its QoS class
/// cgroups. Called at agent startup. Blocks.
pub fn remove_leftovers(node: &Path, pods: &Path) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    sandboxes(pods, DEPTH_MAX, &mut dirs);
    let living = dirs.iter().filter(|dir| running_shim(dir).is_some());
    let held: Vec<PathBuf> = living
        .filter_map(|dir| Some(read_json::<SandboxSpec>(&dir.join(SANDBOX_FILE)).ok()??.cgroup))
        .map(|group| Cgroup::at(&group).path().to_owned())
        .collect();
    // Until it exits, a helper of a killed shim may still create or join the pod's cgroup.
    for dir in dirs.iter().filter(|dir| running_shim(dir).is_none() && !creation_lock::is_idle(dir)) {
        if let Some(spec) = read_json::<SandboxSpec>(&dir.join(SANDBOX_FILE)).ok().flatten() {
            let _ = end_group(dir, &Cgroup::at(&spec.cgroup), Duration::from_millis(END_MS_MAX));
        }
    }
    let mut removed = Vec::new();
    let mut groups = Cgroup::at(node).below();
    while let Some(group) = groups.pop() {
        if held.iter().any(|held| held == group.path()) {
            continue;
        }
        if held.iter().any(|held| held.starts_with(group.path())) {
            groups.extend(group.below());
        } else if group.destroy(Duration::from_millis(END_MS_MAX)).is_ok() {
            removed.push(group.path().to_owned());
        }
    }
    if held.is_empty() {
        // Remove the node's cgroup, and the parent that all nodes share if this node was the last.
        let shared = node.parent().filter(|path| !path.as_os_str().is_empty());
        for group in [Some(node), shared].into_iter().flatten() {
            Cgroup::at(group).remove_empty();
        }
    }
    removed
}

/// Kills every shim below a node's pods directory together with its containers, as a machine failure would: no exit is
/// recorded or reported. Used when a node no longer isolates its pods, and in tests. Returns the number of pods killed.
/// Blocks.
pub fn kill_node_sandboxes(pods: &Path) -> usize {
    let mut dirs = Vec::new();
    sandboxes(pods, DEPTH_MAX, &mut dirs);
    let mut hit = 0;
    for dir in dirs {
        let Some(shim) = running_shim(&dir) else { continue };
        kill_shim(&shim);
        if let Some(spec) = read_json::<SandboxSpec>(&dir.join(SANDBOX_FILE)).ok().flatten() {
            let _ = end_group(&dir, &Cgroup::at(&spec.cgroup), Duration::from_millis(END_MS_MAX));
        }
        hit += 1;
    }
    hit
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixListener;

    use jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::{Isolation, SHIM_KILLED};

    /// Records a process as the shim of a sandbox, with the feature flags of an old version.
    fn note_shim(sandbox: &Path, pid: u32) {
        let shim = proc::stat(pid.cast_signed()).unwrap();
        let earlier = json!({
            "pid": shim.pid, "start_ticks": shim.start_ticks, "boot_id": proc::boot_id(),
            "user_namespace": null, "pid_namespace": null,
        });
        std::fs::write(sandbox.join(SHIM_FILE), earlier.to_string()).unwrap();
    }

    /// Creates the sandbox and container directories as an agent leaves them right after requesting the container.
    fn asked_for(place: &Path) -> (PathBuf, PathBuf) {
        let (sandbox, dir) = (place.join("sandbox"), place.join("c"));
        std::fs::create_dir(&sandbox).unwrap();
        std::fs::create_dir(&dir).unwrap();
        // A cgroup that does not exist.
        let pod = SandboxSpec { cgroup: place.to_owned(), ..SandboxSpec::default() };
        write_json(&sandbox.join(SANDBOX_FILE), &pod).unwrap();
        let isolation = Some(Isolation { sandbox: sandbox.clone(), ..Isolation::default() });
        write_spec(&ContainerSpec { dir: dir.clone(), isolation, ..ContainerSpec::default() }).unwrap();
        (sandbox, dir)
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_shim_is_killed_with_its_containers_after_agent_timeout() {
        let place = tempfile::tempdir().unwrap();
        let (sandbox, dir) = asked_for(place.path());
        let mut shim = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        note_shim(&sandbox, shim.id());
        // Accepts connections but never answers.
        let _silent = UnixListener::bind(sandbox.join(SOCKET_FILE)).unwrap();
        let runtime = OciRuntime::with_binary("/bin/phalanx".into());
        assert!(runtime.adopt(&dir).await.is_err(), "it may be making the container");
        assert!(running_shim(&sandbox).is_some());

        let main = Main { pid: shim.id().cast_signed(), started_at: Timestamp::now() };
        write_json(&dir.join(MAIN_FILE), &main).unwrap();
        let ended = runtime.adopt(&dir).await.unwrap().expect("it ran");
        assert_eq!(ended.wait().await.message.as_deref(), Some(SHIM_KILLED));
        assert!(!shim.wait().unwrap().success(), "it slept to its end");
    }

    #[tokio::test]
    async fn container_whose_shim_was_killed_before_start_is_not_terminated() {
        let place = tempfile::tempdir().unwrap();
        let (_, dir) = asked_for(place.path());
        assert!(OciRuntime::with_binary("/bin/phalanx".into()).adopt(&dir).await.unwrap().is_none());
        assert!(!dir.join(EXIT_FILE).exists(), "it could not be started there");
    }

    #[tokio::test]
    async fn older_shim_finds_command_and_secrets_in_container_spec() {
        let place = tempfile::tempdir().unwrap();
        let (sandbox, dir) = (place.path().join("sandbox"), place.path().join("c"));
        std::fs::create_dir(&sandbox).unwrap();
        note_shim(&sandbox, std::process::id());
        write_json(&sandbox.join(SANDBOX_FILE), &SandboxSpec::default()).unwrap();
        // It then needs no cgroup for its devices.
        let privileges = crate::Privileges { privileged: true, ..Default::default() };
        let socket = UnixListener::bind(sandbox.join(SOCKET_FILE)).unwrap();
        let shim = std::thread::spawn(move || {
            let (mut agent, _) = socket.accept().unwrap();
            BufReader::new(&agent).read_line(&mut String::new()).unwrap();
            agent.write_all(&line(&Answer::Failed("this is a test".to_owned())).unwrap()).unwrap();
        });
        let spec = ContainerSpec {
            command: vec!["serve".to_owned()],
            env: vec![("KEY".to_owned(), "s3cr3t".to_owned())],
            dir: dir.clone(),
            log_path: place.path().join("logs/0.log"),
            isolation: Some(Isolation { sandbox, privileges, ..Isolation::default() }),
            private_dir: Some(place.path().join("memory")),
            ..ContainerSpec::default()
        };
        let (command, env) = (spec.command.clone(), spec.env.clone());
        assert!(OciRuntime::with_binary("/bin/phalanx".into()).start(spec).await.is_err(), "it was refused");
        // Read the spec as the old version does.
        let read: ContainerSpec = read_json(&dir.join(SPEC_FILE)).unwrap().unwrap();
        assert_eq!((read.command, read.env), (command, env));
        shim.join().unwrap();
    }
}
