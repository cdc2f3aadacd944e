//! Code shared by the shims of all runtimes. A shim is a small parent process that lets containers outlive the agent.
//!
//! ```text
//! agent ──start_shim──> this same binary ──invoked──> the shim of `process` or `oci`, or the guard of `containerd`
//!   └─────connect, files───── the shim's state directory ──────────┘
//! ```
//! A shim has one thread and no async runtime, and exits when all its containers are dead. Apart from `invoked`, this
//! module is independent of the individual runtimes.
pub mod bound;
#[doc(hidden)]
pub mod files;
pub(crate) mod grace;
mod invoked;
pub mod running;

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;

use self::files::{EXIT_FILE, SHIM_ERROR_FILE, SOCKET_FILE, write_json, write_spec};
use super::blocking::Ordered;
use super::{ContainerSpec, ExitStatus, RuntimeError};
pub use invoked::{has_missed_call, run_shim_if_invoked};

// ---- the agent's side -----------------------------------------------------------------------------------------------------------

/// How long a shim gets to kill a container before the agent does it directly. The shim may be frozen while the pod
/// already runs elsewhere.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_millis(50);

/// Creates a container's directory and writes its spec there.
#[doc(hidden)]
pub fn prepare(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let dir = &spec.dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(RuntimeError::io("cannot create", dir))?;
    if let Some(logs) = spec.log_path.parent() {
        std::fs::create_dir_all(logs).map_err(RuntimeError::io("cannot create", logs))?;
    }
    write_spec(spec).map_err(RuntimeError::io("cannot write the spec in", dir))
}

/// Runs [`prepare`] off the actors' thread.
pub(crate) async fn prepare_in(files: &Ordered, spec: ContainerSpec) -> Result<ContainerSpec, RuntimeError> {
    files.run(move || prepare(&spec).map(|()| spec)).await
}

/// Records the exit of a container whose shim was killed, and returns it.
pub(crate) async fn record_exit(files: &Ordered, dir: &Path, exit: ExitStatus) -> ExitStatus {
    let dir = dir.to_owned();
    let write = move || {
        if let Err(error) = write_json(&dir.join(EXIT_FILE), &exit) {
            tracing::warn!(dir = %dir.display(), %error, "cannot record the exit of a container whose shim was killed");
        }
        exit
    };
    files.run(write).await
}

/// Starts `program` as the shim `role` for `dir`, with any extra arguments, and reads its first message. The inner
/// error explains why no message arrived.
pub(crate) async fn start_shim<T: DeserializeOwned>(
    program: &Path,
    role: &str,
    dir: &Path,
    more: Option<&Path>,
    owner: Option<&str>,
    timeout: Duration,
) -> Result<Result<T, String>, RuntimeError> {
    let mut command = Command::new(program);
    command.arg(role).arg(dir).args(more).env_clear().envs(phalanx_sys::open_files::pod_env());
    command.envs(owner.map(|owner| (running::OWNER_ENV, owner)));
    command.stdin(Stdio::null()).stdout(Stdio::piped());

    // Spawning blocks until the program is loaded, so keep it off the actors' thread.
    let own_dir = dir.to_owned();
    let program = program.to_owned();
    let spawned = phalanx_sys::spawn_blocking(move || {
        let errors = File::create(own_dir.join(SHIM_ERROR_FILE)).map_err(RuntimeError::io("cannot write", &own_dir))?;
        command.stderr(errors).spawn().map_err(RuntimeError::io("cannot start the shim", &program))
    });
    let mut shim =
        spawned.await.map_err(|error| RuntimeError::Start(format!("starting the shim panicked: {error}")))??;

    let stdout = shim.stdout.take();
    // Reaps the shim. The containers do not depend on this task.
    tokio::spawn(async move { shim.wait().await });
    let mut line = String::new();
    let first_message = async {
        let Some(stdout) = stdout else { return Ok(0) };
        BufReader::new(stdout).read_line(&mut line).await
    };
    let outcome = tokio::time::timeout(timeout, first_message).await;
    Ok(serde_json::from_str(&line).map_err(|_| match outcome {
        Err(_) => format!("it did not answer within {} ms", timeout.as_millis()),
        Ok(_) => std::fs::read_to_string(dir.join(SHIM_ERROR_FILE)).unwrap_or_default().trim().to_owned(),
    }))
}

/// Connects to the shim that listens in `dir`, even if the path exceeds the socket address limit (unix(7)).
pub(crate) async fn connect(dir: &Path) -> io::Result<UnixStream> {
    let dir = File::open(dir)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd())).await
}

// ---- the shim's side ------------------------------------------------------------------------------------------------------------

/// Blocks the signals that a shim handles, and returns them with a signalfd for them. Children inherit the mask.
pub(crate) fn signals() -> io::Result<(SigSet, SignalFd)> {
    let watched = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    watched.thread_block()?;
    let signals = SignalFd::with_flags(&watched, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    Ok((watched, signals))
}

/// Reports the outcome of startup to the agent, ignoring write errors, and then releases stdout.
pub(crate) fn report_startup(message: &impl Serialize) {
    if let Ok(mut line) = serde_json::to_vec(message) {
        line.push(b'\n');
        let _ = io::stdout().write_all(&line).and_then(|()| io::stdout().flush());
    }
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = nix::unistd::dup2_stdout(null);
    }
}
