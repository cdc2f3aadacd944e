//! How one container is run: the trait [`Runtime`] and its implementations `oci`, `process`, `task` and `sim`. A program may bring another
//! one (`added`).
//!
//! A runtime starts, finds again, signals and reaps containers. It never decides whether or when a container
//! should run, and knows nothing of pods, probes or restart policies: that is `node`, its only caller.
//!
//! ```text
//! isolation, mount_source         what a container has of its machine, and how that is bound safely
//! shim                            the small processes that hold containers, so that these outlive the agent
//! container_log, stats            what it writes, and what it uses
//! session, attach, spdy, terminal streams into it
//! proc, signal, reap              the machine's processes, read, signalled, and heard of when they end
//! ```
// Allowed in three modules, whose headers say why: `signal`, `reap` and `oci::seccomp::install`.
#![deny(unsafe_code)]

#[doc(hidden)]
pub mod added;
#[cfg(unix)]
pub mod attach;
pub mod container_log;
pub mod env_text;
#[cfg(target_os = "linux")]
mod exec_output;
mod isolation;
#[cfg(target_os = "linux")]
mod mount_source;
#[cfg(target_os = "linux")]
pub mod oci;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod proc;
#[cfg(target_os = "linux")]
pub mod process;
#[cfg(target_os = "linux")]
mod reap;
mod session;
#[cfg(target_os = "linux")]
pub mod shim;
pub mod signal;
pub mod sim;
pub mod spdy;
mod stats;
pub mod task;
#[cfg(target_os = "linux")]
pub mod terminal;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use phalanx_image::{Collected, ImageError, PullRequest, ReadyImage};

pub use isolation::{
    AppArmor, BlockVolume, DeviceNode, IdRange, ImageFiles, Isolation, Mount, NfsMount, Privileges, Propagation,
    Resources, Sandbox, SandboxSpec, Seccomp, Tmpfs, User,
};
pub use session::{ExecRequest, Input, Output, Session, SessionControl, TerminalSize};
pub use stats::Stats;

/// The exit code of a container that could not be started, as containerd reports it.
pub const START_ERROR_EXIT_CODE: i32 = 128;
/// The exit code of a container whose end nobody saw (kubelet: `ContainerStatusUnknown`), and of one killed by SIGKILL.
pub const SIGKILL_EXIT_CODE: i32 = 137;
/// The message of an end that no shim has told, for it was killed, too.
pub const SHIM_KILLED: &str = "the shim that held the container was killed, and the container with it";

/// Everything a runtime must know to run one attempt of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Unique on the node: pod uid, container name and attempt.
    pub id: String,
    pub namespace: String,
    pub pod: String,
    pub pod_uid: String,
    pub container: String,
    /// 0 for the first run; equals the restart count.
    pub attempt: u32,
    /// `command` of the container; what an image's entry point would be where empty.
    pub command: Vec<String>,
    pub args: Vec<String>,
    /// The whole environment that the pod asks for, in order. A runtime may add to it, never override it.
    pub env: Vec<(String, String)>,
    pub working_dir: Option<PathBuf>,
    /// State of this attempt; owned by the runtime, removed by [`Container::cleanup`].
    pub dir: PathBuf,
    /// Where stdout and stderr go, in CRI format.
    pub log_path: PathBuf,
    pub image: String,
    /// The pod's address, which the container should listen on.
    pub pod_ip: Option<IpAddr>,
    /// The first declared `containerPort`.
    pub port: Option<u16>,
    /// A file on which the agent holds a shared lock (flock(2)). The container is killed as soon as nobody holds one: it must
    /// not run on without its agent, which alone knows whether it still may.
    #[serde(default)]
    pub bound_to: Option<PathBuf>,
    /// A file that says until when the node holds its lease, see `shim::bound`. The container is killed as soon as that is over, also if the agent
    /// stands still and cannot say so.
    #[serde(default)]
    pub lease: Option<PathBuf>,
    /// The main process has a terminal.
    #[serde(default)]
    pub tty: bool,
    /// Its stdin is open, for `attach`.
    #[serde(default)]
    pub stdin: bool,
    /// Its stdin ends with the first client that attaches.
    #[serde(default)]
    pub stdin_once: bool,
    /// What asks it to end; SIGTERM where neither pod nor image say.
    #[serde(default)]
    pub stop_signal: Option<i32>,
    /// For the runtimes that isolate; the others ignore it.
    #[serde(default)]
    pub isolation: Option<Isolation>,
    /// Where command line and environment are kept if they must not lie on a disk: a directory in memory, which whoever names it removes. `None`:
    /// beside everything else, in `dir`.
    #[serde(default)]
    pub private_dir: Option<PathBuf>,
}

/// How a container ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    /// The exit code; 128 + signal where a signal ended it.
    pub code: i32,
    pub signal: Option<i32>,
    #[serde(with = "rfc3339")]
    pub finished_at: Timestamp,
    /// Kubernetes' reason, where the runtime knows better than the code (`StartError`, `OOMKilled`).
    pub reason: Option<String>,
    pub message: Option<String>,
    /// The most memory that it had used at once. Its control group tells, and then it is with what the kernel kept for it; where there is none that
    /// does, it is what its largest process had.
    #[serde(default)]
    pub memory_peak_bytes: Option<u64>,
}

impl ExitStatus {
    pub fn exited(code: i32) -> Self {
        Self { code, signal: None, finished_at: Timestamp::now(), reason: None, message: None, memory_peak_bytes: None }
    }

    pub fn signalled(signal: i32) -> Self {
        Self { code: 128 + signal, signal: Some(signal), ..Self::exited(0) }
    }

    pub fn because(mut self, reason: &str, message: impl Into<String>) -> Self {
        self.reason = Some(reason.to_owned());
        self.message = Some(message.into());
        self
    }

    pub fn success(&self) -> bool {
        self.code == 0
    }
}

/// What a command run inside a container gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecResult {
    pub code: i32,
    /// stdout and stderr in the order they came, at most [`EXEC_OUTPUT_BYTES_MAX`]; the rest is dropped.
    pub output: Vec<u8>,
}

/// Whom the main process of a container began as, by the container's own ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessUser {
    pub uid: u32,
    pub gid: u32,
    /// All of its groups.
    pub groups: Vec<u32>,
}

/// More output of an exec than this is read and thrown away (kubelet limits a probe's output to 10 KiB).
pub const EXEC_OUTPUT_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The container cannot run as it is written: reported as `CreateContainerConfigError`.
    #[error("{0}")]
    Config(String),
    /// The runtime was asked properly and the container did not start: an exit with code 128, reported as `RunContainerError`.
    #[error("{0}")]
    Start(String),
    /// What the container needs is not there, or not yet; tried again. `reason` is Kubernetes' word for why it waits.
    #[error("{message}")]
    Waiting { reason: &'static str, message: String },
    /// A volume that the sandbox mounts itself cannot be had now.
    #[error("cannot mount the volume {volume:?}: {why}")]
    Volume { volume: String, why: String },
    #[error("the runtime {runtime} cannot {what}")]
    Unsupported { runtime: &'static str, what: &'static str },
    #[error("command {command:?} timed out after {after:?}")]
    Timeout { command: Vec<String>, after: Duration },
    #[error("the container is not running")]
    NotRunning,
    #[error("{what} {path}")]
    Io { what: &'static str, path: PathBuf, source: std::io::Error },
}

impl RuntimeError {
    /// The runtime cannot make the container, and nothing of it has run: reported as `CreateContainerError`.
    pub fn not_created(message: impl Into<String>) -> Self {
        Self::Waiting { reason: "CreateContainerError", message: message.into() }
    }

    pub fn io(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { what, path, source }
    }
}

/// A way to run containers. One value serves all containers of a node.
#[async_trait]
pub trait Runtime: Send + Sync {
    /// The `handler` of the RuntimeClasses that select it.
    fn name(&self) -> &'static str;

    /// Whether its containers run images with files, limits and a network of their own: then they need a sandbox, and
    /// [`ContainerSpec::isolation`].
    fn isolates(&self) -> bool {
        false
    }

    /// Its own images, where it keeps them itself. `None`: it runs what the node's image service has unpacked.
    fn images(&self) -> Option<&dyn Images> {
        None
    }

    /// What keeps it from being asked anything, where it is somebody else's service; `None` in it while all is well.
    fn trouble(&self) -> Option<watch::Receiver<Option<String>>> {
        None
    }

    /// Makes what the containers of a pod share, or finds it where it exists already and lives. It outlives the agent.
    async fn create_sandbox(&self, _: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        Ok(Sandbox::default())
    }

    /// The sandbox whose state is in `dir`, if it lives.
    async fn find_sandbox(&self, _dir: &Path) -> Option<Sandbox> {
        None
    }

    /// Changes the limits of a pod as a whole while it runs.
    async fn update_sandbox(&self, _dir: &Path, _: &Resources) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Ends everything in the sandbox whose state is in `dir`, and removes all of it. Not an error where nothing is.
    async fn remove_sandbox(&self, _dir: &Path) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Starts a container and returns once it runs.
    async fn start(&self, spec: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError>;

    /// Finds the container whose state is in `dir` after the agent restarted: still running, or finished (then
    /// [`Container::wait`] answers at once). `None`: nothing ever started there, or nothing is known of it.
    ///
    /// # Errors
    /// It cannot be said now: the container may run, and whoever asks does so again.
    async fn adopt(&self, dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError>;
}

/// Images that a runtime keeps itself. It holds them against the policy of this machine.
#[async_trait]
pub trait Images: Send + Sync {
    /// The image that a pod asks for, fetched if its policy says so. Its digest is what [`ContainerSpec::image`] has to be.
    async fn ensure(&self, request: PullRequest) -> Result<ReadyImage, ImageError>;

    /// Removes images that nobody needs: when the disk is too full, or, with `all`, each of them.
    async fn collect(&self, all: bool) -> Result<Collected, ImageError>;
}

/// One attempt of a container. Dropping it does not stop the container.
#[async_trait]
pub trait Container: Send + Sync {
    fn id(&self) -> &str;
    /// The process id, where the container is a process.
    fn pid(&self) -> Option<u32>;
    fn started_at(&self) -> Timestamp;
    /// Resolves when the container has ended and nothing of it runs any more. May be called any number of times.
    async fn wait(&self) -> ExitStatus;
    /// Sends a signal to its main process; to the group of that where nothing isolates it. Not an error when it has ended already.
    async fn signal(&self, signal: i32) -> Result<(), RuntimeError>;
    /// Asks it to end, by the signal that it wants for that.
    async fn ask_to_end(&self) -> Result<(), RuntimeError> {
        self.signal(signal::SIGTERM).await
    }
    /// Ends everything in the container at once. Not an error when it has ended already.
    async fn kill(&self) -> Result<(), RuntimeError>;
    /// Runs a command with the environment and working directory of the container.
    async fn exec(&self, command: &[String], timeout: Duration) -> Result<ExecResult, RuntimeError>;
    /// Removes the state of an ended container (not its logs).
    async fn cleanup(&self) -> Result<(), RuntimeError>;

    /// Runs a command like [`Container::exec`], with live streams.
    async fn open_exec(&self, _: ExecRequest) -> Result<Session, RuntimeError> {
        Err(RuntimeError::Unsupported { runtime: self.runtime(), what: "run commands in its containers" })
    }

    /// Connects to the main process: its input where the spec opened it, and its output from now on. Dropping the session
    /// leaves the process running.
    async fn attach(&self) -> Result<Session, RuntimeError> {
        Err(RuntimeError::Unsupported { runtime: self.runtime(), what: "be attached to" })
    }

    /// Whom its main process began as, where the runtime has chosen that.
    async fn user(&self) -> Option<ProcessUser> {
        None
    }

    /// What it uses now.
    async fn stats(&self) -> Result<Stats, RuntimeError> {
        Err(RuntimeError::Unsupported { runtime: self.runtime(), what: "measure its containers" })
    }

    /// How many of its processes the kernel has killed for want of memory, where that is counted.
    async fn oom_kills(&self) -> Option<u64> {
        None
    }

    /// Changes its limits while it runs.
    async fn update(&self, _: &Resources) -> Result<(), RuntimeError> {
        Err(RuntimeError::Unsupported { runtime: self.runtime(), what: "change the limits of a container that runs" })
    }

    /// The name of its runtime.
    fn runtime(&self) -> &'static str;
}

/// Resolves when whoever watches a container has seen its end.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub async fn seen_end(exit: &watch::Receiver<Option<ExitStatus>>) -> ExitStatus {
    let mut exit = exit.clone();
    let known = exit.wait_for(Option::is_some).await.ok().and_then(|status| status.clone());
    match known {
        Some(status) => status,
        // The watcher went with its runtime: this agent is ending, the container is not.
        None => std::future::pending().await,
    }
}

/// The runtimes of a node by name, and which one a pod gets that names none.
#[derive(Clone)]
pub struct Runtimes {
    default: &'static str,
    by_name: BTreeMap<&'static str, Arc<dyn Runtime>>,
}

impl Runtimes {
    /// `default` serves the pods without `runtimeClassName`.
    pub fn new(default: Arc<dyn Runtime>) -> Self {
        Self { default: default.name(), by_name: [(default.name(), default)].into_iter().collect() }
    }

    pub fn with(mut self, runtime: Arc<dyn Runtime>) -> Self {
        self.by_name.insert(runtime.name(), runtime);
        self
    }

    pub fn default_name(&self) -> &'static str {
        self.default
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.by_name.keys().copied()
    }

    /// Each of them, by name.
    pub fn all(&self) -> impl Iterator<Item = &Arc<dyn Runtime>> {
        self.by_name.values()
    }

    /// The runtime that a RuntimeClass names as its handler, if this node has it; without a name the default.
    pub fn select(&self, handler: Option<&str>) -> Option<Arc<dyn Runtime>> {
        self.by_name.get(handler.filter(|handler| !handler.is_empty()).unwrap_or(self.default)).cloned()
    }
}

/// Timestamps in state files as RFC 3339 text.
pub mod rfc3339 {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(at: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(at)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
