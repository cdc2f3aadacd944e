//! What the shims of all runtimes have in common. A shim is a small process that holds what it runs, so that it outlives the agent.
//!
//! ```text
//! agent ──start_shim──> this very binary ──invoked──> the shim of `process`, of `oci`, the guard of `containerd`
//!   └─────connect, files───── the directory of what it holds ─────┘
//! ```
//! A shim has one thread and no async runtime, and ends when all that it held is dead. Must never know what a shim runs: only `invoked`
//! knows which there are.
pub mod bound;
#[doc(hidden)]
pub mod files;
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

use self::files::{SHIM_ERROR_FILE, SOCKET_FILE, write_spec};
use super::{ContainerSpec, RuntimeError};
pub use invoked::{has_missed_call, run_shim_if_invoked};

// ---- the agent's side -----------------------------------------------------------------------------------------------------------

/// How long a shim may take to kill a container. Then the agent does so itself: the shim may stand still, and the container run elsewhere by now.
pub(crate) const KILLS_WITHIN: Duration = Duration::from_millis(50);

/// Makes the directory of a container, with what its shim, or an agent that comes later, has to know.
#[doc(hidden)]
pub fn prepare(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let dir = &spec.dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(RuntimeError::io("cannot create", dir))?;
    if let Some(logs) = spec.log_path.parent() {
        std::fs::create_dir_all(logs).map_err(RuntimeError::io("cannot create", logs))?;
    }
    write_spec(spec).map_err(RuntimeError::io("cannot write the spec in", dir))
}

/// Starts `program` as the shim `role` of `dir`, with more arguments if it takes any, and hears what it says first. The inner error is why
/// it said nothing.
pub(crate) async fn start_shim<T: DeserializeOwned>(
    program: &Path,
    role: &str,
    dir: &Path,
    more: Option<&Path>,
    owner: Option<&str>,
    patience: Duration,
) -> Result<Result<T, String>, RuntimeError> {
    let errors = File::create(dir.join(SHIM_ERROR_FILE)).map_err(RuntimeError::io("cannot write", dir))?;
    let mut command = Command::new(program);
    command.arg(role).arg(dir).args(more).env_clear().envs(phalanx_sys::open_files::pod_env());
    command.envs(owner.map(|owner| (running::OWNER_ENV, owner)));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
    // Creating a process blocks until its program is loaded: not on the thread of the actors.
    let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
    let mut shim = spawned
        .map_err(|error| RuntimeError::Start(format!("starting the shim panicked: {error}")))?
        .map_err(RuntimeError::io("cannot start the shim", program))?;
    let stdout = shim.stdout.take();
    // Reaps the shim; what it holds does not depend on it.
    tokio::spawn(async move { shim.wait().await });
    let mut line = String::new();
    let said = async {
        let Some(stdout) = stdout else { return Ok(0) };
        BufReader::new(stdout).read_line(&mut line).await
    };
    let outcome = tokio::time::timeout(patience, said).await;
    Ok(serde_json::from_str(&line).map_err(|_| match outcome {
        Err(_) => format!("it did not answer within {} ms", patience.as_millis()),
        Ok(_) => std::fs::read_to_string(dir.join(SHIM_ERROR_FILE)).unwrap_or_default().trim().to_owned(),
    }))
}

/// Connects to the shim that listens in `dir`, whose path may be longer than a socket's may be (unix(7)).
pub(crate) async fn connect(dir: &Path) -> io::Result<UnixStream> {
    let dir = File::open(dir)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd())).await
}

// ---- the shim's side ------------------------------------------------------------------------------------------------------------

/// The signals that a shim hears through a file, and that file. They are blocked from here on, which children inherit.
pub(crate) fn signals() -> io::Result<(SigSet, SignalFd)> {
    let watched = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    watched.thread_block()?;
    let signals = SignalFd::with_flags(&watched, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    Ok((watched, signals))
}

/// Tells the agent how the start went; once, and whether or not it still listens. Then stdout is let go.
pub(crate) fn say(message: &impl Serialize) {
    if let Ok(mut line) = serde_json::to_vec(message) {
        line.push(b'\n');
        let _ = io::stdout().write_all(&line).and_then(|()| io::stdout().flush());
    }
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = nix::unistd::dup2_stdout(null);
    }
}
