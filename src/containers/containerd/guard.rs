//! Guard processes that kill exclusive pods when their agent dies. containerd itself would keep them running.
//!
//! ```text
//! agent ──spawns──> one guard per exclusive pod, which watches its stdin and the agent's lock
//!   ✗ dies, or is frozen until its lease expires
//!     ────────────> the guard blocks new processes in the pod's cgroup and kills all that are in it
//! ```
//! The guard does not use containerd, which may hang or be about to start a container. The agent immediately replaces a
//! killed guard, so a pod is unguarded only if both die at the same moment. A guard only ever changes its own pod's
//! cgroup.
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use phalanx_runtime::oci::cgroup::Cgroup;
use phalanx_runtime::shim::bound::Bound;
use phalanx_runtime::{Resources, RuntimeError};
use phalanx_sys::errors::in_one_line;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::blocking;

/// The subcommand that makes this binary a guard.
const COMMAND: &str = "pod-guard";
/// The line that a guard prints when it is ready.
const READY: &str = "watches";
/// The poll interval while a cgroup is being emptied, in milliseconds.
const END_POLL_MS: u64 = 2;
/// The poll interval after the lease has expired, until the agent removes the empty cgroup.
const CLOSED_POLL: Duration = Duration::from_millis(50);
/// The timeout for a new guard to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// If this process was started as a guard, runs it and does not return. See
/// [`run_shim_if_invoked`](phalanx_runtime::shim::run_shim_if_invoked).
pub fn run_if_invoked(role: &OsStr, args: &mut dyn Iterator<Item = OsString>) {
    if role != COMMAND {
        return;
    }
    let (Some(lock), Some(group)) = (args.next(), args.next()) else { std::process::exit(2) };
    let _ = nix::unistd::setsid(); // fails only for a session leader, which is what we want to be
    let _ = writeln!(std::io::stdout(), "{READY}");
    let lease = args.next();
    let bound = Bound { lock: Some(Path::new(&lock)), lease: lease.as_ref().map(Path::new) };
    guard(bound, &Cgroup::at(Path::new(&group)));
    std::process::exit(0);
}

/// Returns when the cgroup is gone, or after emptying it because the agent died. When the lease expires, the guard
/// empties the cgroup and keeps it empty until the agent removes the pod. If it exited instead, the agent would keep
/// replacing it.
fn guard(bound: Bound<'_>, group: &Cgroup) {
    let stdin = std::io::stdin();
    while group.exists() {
        let mut agent = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
        let timeout = bound.next_look_ms().map_or(PollTimeout::NONE, PollTimeout::from);
        // The agent never writes to the pipe, so any event means that it has exited.
        let hung_up = poll(&mut agent, timeout).is_ok_and(|ready| ready > 0);
        if hung_up || (Bound { lease: None, ..bound }).is_over() {
            return close(group);
        }
        if bound.is_over() {
            close(group);
            std::thread::sleep(CLOSED_POLL);
        }
    }
}

/// Kills all processes in a cgroup and blocks new ones. The next pod at this path gets a new cgroup. Blocks.
pub fn close(group: &Cgroup) {
    let _ = group.limit(&Resources { pids_max: Some(0), ..Resources::default() });
    while group.kill() {
        std::thread::sleep(Duration::from_millis(END_POLL_MS));
    }
}

/// The guards of an agent's pods.
#[derive(Default)]
pub struct Guards {
    /// The cgroups that have a guard.
    guarded: tokio::sync::Mutex<BTreeSet<PathBuf>>,
}

impl Guards {
    /// Whether this agent process has a guard for the pod.
    pub async fn has(&self, group: &Path) -> bool {
        self.guarded.lock().await.contains(group)
    }

    /// Starts a guard, so that the pod dies with this agent. `lock` is the file that the agent holds while it lives.
    /// For `lease`, see
    /// [`ContainerSpec::lease`](phalanx_runtime::ContainerSpec::lease).
    ///
    /// # Errors
    /// The guard cannot start, so the exclusive pod must not start either.
    pub async fn watch(
        self: &Arc<Self>,
        program: &Path,
        lock: &Path,
        lease: Option<&Path>,
        group: &Path,
    ) -> Result<(), RuntimeError> {
        let mut guarded = self.guarded.lock().await;
        if guarded.contains(group) {
            return Ok(());
        }
        let mut command = vec![lock.as_os_str().to_owned(), group.as_os_str().to_owned()];
        command.extend(lease.map(|lease| lease.as_os_str().to_owned()));
        let guard = spawn(program, &command).await?;
        guarded.insert(group.to_owned());
        phalanx_sys::spawn(self.clone().keep(guard, program.to_owned(), command, group.to_owned()));
        Ok(())
    }

    /// Restarts a pod's guard for as long as the pod exists.
    async fn keep(self: Arc<Self>, mut guard: Child, program: PathBuf, command: Vec<OsString>, group: PathBuf) {
        loop {
            // `wait` would close stdin.
            let stdin = guard.stdin.take();
            let _ = guard.wait().await;
            drop(stdin);
            let mut guarded = self.guarded.lock().await;
            if !Cgroup::at(&group).exists() {
                guarded.remove(&group);
                return;
            }
            guard = match spawn(&program, &command).await {
                Ok(next) => next,
                Err(error) => {
                    tracing::warn!(error = %in_one_line(&error), "killing an exclusive pod, because its guard cannot restart");
                    guarded.remove(&group);
                    drop(guarded);
                    let _ = blocking("kill a pod", move || {
                        close(&Cgroup::at(&group));
                        Ok(())
                    })
                    .await;
                    return;
                }
            };
        }
    }
}

/// `what` holds the guard's arguments: the lock, the cgroup and the optional lease file.
async fn spawn(program: &Path, what: &[OsString]) -> Result<Child, RuntimeError> {
    let mut command = Command::new(program);
    command.arg(COMMAND).args(what).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut guard = command.spawn().map_err(RuntimeError::io("cannot start the guard", program))?;
    let mut first_line = String::new();
    if let Some(stdout) = guard.stdout.take() {
        let _ = tokio::time::timeout(START_TIMEOUT, BufReader::new(stdout).read_line(&mut first_line)).await;
    }
    match first_line.trim_end() {
        READY => Ok(guard),
        _ => {
            let _ = guard.start_kill();
            let why = "the guard that stops an exclusive pod under containerd when its agent dies did not start";
            Err(RuntimeError::Config(why.to_owned()))
        }
    }
}
