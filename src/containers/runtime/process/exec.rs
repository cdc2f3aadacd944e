//! Runs commands with live streams next to a container's main process, as for `exec -it`.
//!
//! ```text
//! agent ──spawns──> phalanx shim-exec [--tty] -- COMMAND   (new session, recorded on disk; takes the terminal)
//!                       └─exec─> COMMAND
//! ```
//! A command runs until its [`Session`] is dropped or its container exits. Then all processes in its Unix session are
//! killed.
use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use phalanx_sys::open_files;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::survivors::{CONTAINER_DIR_ENV, session_file};
use crate::proc::{self, Stat};
use crate::{
    ContainerSpec, ExecRequest, ExitStatus, Input, Output, RuntimeError, SIGKILL_EXIT_CODE, Session, SessionControl,
    TerminalSize, env_text, terminal,
};

/// The subcommand that runs a command in a new Unix session.
pub const EXEC_COMMAND: &str = "shim-exec";
const TTY_FLAG: &str = "--tty";
/// The shell exit code for a command that cannot be executed.
const CANNOT_RUN: i32 = 126;
/// How many times to search for and kill the remaining processes of a command.
const KILL_ROUNDS: usize = 50;
const KILL_PAUSE: Duration = Duration::from_millis(2);

/// Returns the arguments that make this binary run `command` in a new session. With `tty`, stdin must be a terminal.
pub fn in_own_session<'a>(tty: bool, command: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let flag = tty.then_some(TTY_FLAG);
    [EXEC_COMMAND].into_iter().chain(flag).chain(["--"]).chain(command).collect()
}

/// Executes the command in `args`. Returns an exit code only on failure.
pub fn exec_main(args: impl Iterator<Item = std::ffi::OsString>) -> i32 {
    let mut args = args.peekable();
    let tty = args.next_if(|arg| arg == TTY_FLAG).is_some();
    let mut words = args.skip(1);
    let Some(program) = words.next() else {
        eprintln!("phalanx {EXEC_COMMAND}: the command is missing");
        return CANNOT_RUN;
    };
    let _ = nix::unistd::setsid(); // fails only if this process is already a session leader
    note();
    if tty {
        // The first terminal that a session leader opens becomes its controlling terminal.
        let opened = std::fs::File::options().read(true).write(true).open("/proc/self/fd/0");
        if let Err(error) = opened {
            eprintln!("phalanx {EXEC_COMMAND}: cannot open the terminal: {error}");
        }
    }
    crate::huge_pages::allow();
    let error = std::process::Command::new(&program).args(words).env_remove(open_files::POD_LIMIT_ENV).exec();
    eprintln!("exec: {program:?}: {error}");
    CANNOT_RUN
}

/// Records this process on disk, so that it can be killed after its agent or shim has died.
fn note() {
    let me = proc::stat(std::process::id().cast_signed());
    if let (Some(dir), Some(me)) = (std::env::var_os(CONTAINER_DIR_ENV), me) {
        // If this fails, the process is still found by its environment, unless the program changes that.
        let _ = File::create(Path::new(&dir).join(session_file(&me)));
    }
}

/// Checks that execvp(3) would find the program in the container.
pub fn find(program: &str, spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let dir = spec.working_dir.as_deref().unwrap_or(Path::new("/"));
    let missing = |what: &str| Err(RuntimeError::Start(format!("exec: {program:?}: {what}")));
    if program.contains('/') {
        return match dir.join(program).exists() {
            true => Ok(()),
            false => missing(&format!("stat {program}: no such file or directory")),
        };
    }
    let path = spec.env.iter().rev().find(|(name, _)| name == "PATH").map_or("/usr/bin:/bin", |(_, path)| path);
    match std::env::split_paths(path).any(|folder| dir.join(folder).join(program).is_file()) {
        true => Ok(()),
        false => missing("executable file not found in $PATH"),
    }
}

/// Runs a command next to the container of `spec`. `container` reports the container's exit.
pub async fn open(
    spec: &ContainerSpec,
    request: ExecRequest,
    container: watch::Receiver<Option<ExitStatus>>,
) -> Result<Session, RuntimeError> {
    let Some((program, rest)) = request.command.split_first() else {
        return Err(RuntimeError::Config("you must specify at least one command for the container".to_owned()));
    };
    let own = spec.env.iter().find(|(name, _)| name == "PHALANX_BIN").map(|(_, value)| value.as_str());
    let binary = own.map(PathBuf::from).unwrap_or_default();
    let program: &str = if program == "phalanx" { own.unwrap_or(program) } else { program };
    find(program, spec)?;
    let failed = |error: io::Error| RuntimeError::Start(format!("exec: {program:?}: {error}"));

    let mut command = Command::new(&binary);
    command
        .args(in_own_session(request.tty, [program].into_iter().chain(rest.iter().map(String::as_str))))
        .env_clear()
        .envs(spec.env.iter().map(|(name, value)| (name, env_text::os(value))))
        .envs(open_files::pod_env())
        .kill_on_drop(true);
    if request.tty && !spec.env.iter().any(|(name, _)| name == "TERM") {
        command.env("TERM", "xterm");
    }
    if let Some(dir) = &spec.working_dir {
        command.current_dir(dir);
    }
    let terminal = match request.tty {
        true => {
            let (master, process) = terminal::open(request.size).map_err(failed)?;
            command.stdin(process.try_clone().map_err(failed)?).stdout(process.try_clone().map_err(failed)?);
            command.stderr(process);
            Some(master)
        }
        false => {
            command.stdin(if request.stdin { Stdio::piped() } else { Stdio::null() });
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
            None
        }
    };
    // Spawning blocks until the program is loaded. The closure drops `command`, which closes our copy of the process's
    // side of the terminal.
    let spawned = phalanx_sys::spawn_blocking(move || command.spawn()).await;
    let mut child = spawned.map_err(|error| failed(error.into()))?.map_err(failed)?;

    let (stdin, stdout, stderr) = match &terminal {
        Some(terminal) => {
            let (screen, keys) = terminal::streams(terminal).map_err(failed)?;
            (request.stdin.then(|| Box::pin(keys) as Input), Some(Box::pin(screen) as Output), None)
        }
        None => (
            child.stdin.take().map(|stdin| Box::pin(stdin) as Input),
            child.stdout.take().map(|stdout| Box::pin(stdout) as Output),
            child.stderr.take().map(|stderr| Box::pin(stderr) as Output),
        ),
    };
    let (exited, exit) = watch::channel(None);
    let over = CancellationToken::new();
    phalanx_sys::spawn(hold(child, spec.dir.clone(), over.clone(), container, exited));
    let terminal = Mutex::new(terminal);
    Ok(Session { stdin, stdout, stderr, control: Arc::new(Control { exit, terminal, _over: over.drop_guard() }) })
}

/// Waits until the command exits, its session is dropped or its container exits. Then kills all of the command's
/// processes.
async fn hold(
    mut child: Child,
    dir: PathBuf,
    over: CancellationToken,
    mut container: watch::Receiver<Option<ExitStatus>>,
    exited: watch::Sender<Option<ExitStatus>>,
) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    let begun = pid.and_then(proc::stat);
    let status = tokio::select! {
        status = child.wait() => status.ok(),
        () = over.cancelled() => None,
        // An error means that the agent is exiting and can no longer manage the command.
        _ = container.wait_for(Option::is_some) => None,
    };
    let status = match status {
        Some(status) => match status.signal() {
            Some(signal) => ExitStatus::signalled(signal),
            None => ExitStatus::exited(status.code().unwrap_or(SIGKILL_EXIT_CODE)),
        },
        None => ExitStatus::signalled(Signal::SIGKILL as i32),
    };
    if let Some(leader) = begun {
        // Clean up before reporting the exit.
        let ended = phalanx_sys::spawn_blocking(move || {
            kill_session(&leader);
            std::fs::remove_file(dir.join(session_file(&leader)))
        });
        // An exited container's directory may already be gone.
        let _ = ended.await;
    }
    let _ = child.wait().await;
    exited.send_replace(Some(status));
}

/// Sends SIGKILL to all processes in the session of `leader`, in whichever process group they are.
fn kill_session(leader: &Stat) {
    for _ in 0..KILL_ROUNDS {
        // A session ID cannot be reused while any process is in that session.
        if proc::stat(leader.pid).is_some_and(|now| now.start_ticks != leader.start_ticks) {
            return;
        }
        let mut found = false;
        for process in proc::processes() {
            let ours = process.session == leader.pid || process.pid == leader.pid;
            if ours && process.lives() && process.start_ticks >= leader.start_ticks {
                found = true;
                let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
            }
        }
        if !found {
            return;
        }
        std::thread::sleep(KILL_PAUSE);
    }
}

struct Control {
    exit: watch::Receiver<Option<ExitStatus>>,
    terminal: Mutex<Option<File>>,
    /// Kills the command when the session is dropped.
    _over: DropGuard,
}

#[async_trait]
impl SessionControl for Control {
    async fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        match &*self.terminal.lock() {
            Some(terminal) => terminal::resize(terminal, size).map_err(|_| RuntimeError::NotRunning),
            None => Ok(()),
        }
    }

    fn hang_up(&self) {
        *self.terminal.lock() = None;
    }

    async fn wait(&self) -> ExitStatus {
        let mut exit = self.exit.clone();
        let known = exit.wait_for(Option::is_some).await.ok().and_then(|status| status.clone());
        known.unwrap_or_else(|| ExitStatus::signalled(Signal::SIGKILL as i32))
    }
}
