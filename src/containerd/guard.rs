//! The end of exclusive pods when their agent dies: containerd would let them run on.
//!
//! ```text
//! agent ──spawns──> guard, one for each exclusive pod: the agent's end of its stdin, and the agent's lock, say that the agent lives
//!   ✗ dies, or stands still until its lease is over
//!     ────────────> the guard has the kernel refuse new processes in the pod's control group, and kills all that are in it
//! ```
//! It needs no containerd for that, which may hang or be about to start a container. A guard that is killed is replaced at once by the agent, so
//! that only the death of both within that moment leaves a pod unguarded. Must never touch another group than the pod's.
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
/// What a guard says once it watches.
const WATCHES: &str = "watches";
/// The pause between two looks at a group that is being emptied, in milliseconds.
const END_LOOK_MS: u64 = 2;
/// The same where the lease is over, and the agent has yet to take the empty group away.
const CLOSED_LOOK: Duration = Duration::from_millis(50);
/// A guard that says nothing for this long has failed to start.
const START: Duration = Duration::from_secs(10);

/// Becomes a guard, and does not return, if this process was started as one. See
/// [`run_shim_if_invoked`](phalanx_runtime::shim::run_shim_if_invoked).
pub fn run_if_invoked(role: &OsStr, args: &mut dyn Iterator<Item = OsString>) {
    if role != COMMAND {
        return;
    }
    let (Some(lock), Some(group)) = (args.next(), args.next()) else { std::process::exit(2) };
    let _ = nix::unistd::setsid(); // fails only for a session leader, which is what we want to be
    let _ = writeln!(std::io::stdout(), "{WATCHES}");
    let lease = args.next();
    let bound = Bound { lock: Some(Path::new(&lock)), lease: lease.as_ref().map(Path::new) };
    guard(bound, &Cgroup::at(Path::new(&group)));
    std::process::exit(0);
}

/// Returns when the group is gone, or emptied because the agent is. When the lease is over it is emptied, too, and stays so until the agent has taken
/// the pod away: a guard that ended would be replaced again and again meanwhile.
fn guard(bound: Bound<'_>, group: &Cgroup) {
    let stdin = std::io::stdin();
    while group.exists() {
        let mut agent = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
        let patience = bound.next_look_ms().map_or(PollTimeout::NONE, PollTimeout::from);
        // Nobody writes: whatever wakes it is the end.
        let hung_up = poll(&mut agent, patience).is_ok_and(|ready| ready > 0);
        if hung_up || (Bound { lease: None, ..bound }).is_over() {
            return close(group);
        }
        if bound.is_over() {
            close(group);
            std::thread::sleep(CLOSED_LOOK);
        }
    }
}

/// Ends everything in a group, and whatever is about to start in it: the next pod there begins with a new group. Blocks.
pub fn close(group: &Cgroup) {
    let _ = group.limit(&Resources { pids_max: Some(0), ..Resources::default() });
    while group.kill() {
        std::thread::sleep(Duration::from_millis(END_LOOK_MS));
    }
}

/// The guards of an agent's pods.
#[derive(Default)]
pub struct Guards {
    /// The control groups that have one.
    guarded: tokio::sync::Mutex<BTreeSet<PathBuf>>,
}

impl Guards {
    /// Whether this very agent has a guard for a pod.
    pub async fn has(&self, group: &Path) -> bool {
        self.guarded.lock().await.contains(group)
    }

    /// Has a pod end with this agent from now on. `lock`: what the agent holds while it lives; `lease`: see
    /// [`ContainerSpec::lease`](phalanx_runtime::ContainerSpec::lease).
    ///
    /// # Errors
    /// There is no guard: nothing exclusive may start.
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
        tokio::spawn(self.clone().keep(guard, program.to_owned(), command, group.to_owned()));
        Ok(())
    }

    /// Replaces the guard of a pod for as long as there is something to guard.
    async fn keep(self: Arc<Self>, mut guard: Child, program: PathBuf, command: Vec<OsString>, group: PathBuf) {
        loop {
            // Waiting would close it.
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
                    tracing::warn!(error = %in_one_line(&error), "an exclusive pod is ended, for it would outlive this agent");
                    guarded.remove(&group);
                    drop(guarded);
                    let _ = blocking("end a pod", move || {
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

/// `what`: the lock, the group, and the file of the lease if there is one.
async fn spawn(program: &Path, what: &[OsString]) -> Result<Child, RuntimeError> {
    let mut command = Command::new(program);
    command.arg(COMMAND).args(what).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut guard = command.spawn().map_err(RuntimeError::io("cannot start the guard", program))?;
    let mut said = String::new();
    if let Some(stdout) = guard.stdout.take() {
        let _ = tokio::time::timeout(START, BufReader::new(stdout).read_line(&mut said)).await;
    }
    match said.trim_end() {
        WATCHES => Ok(guard),
        _ => {
            let _ = guard.start_kill();
            let why = "an exclusive pod must end with its agent, and the guard that sees to it under containerd does not start";
            Err(RuntimeError::Config(why.to_owned()))
        }
    }
}
