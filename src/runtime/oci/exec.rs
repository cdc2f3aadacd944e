//! Runs a command in a container that runs: joins its control group and namespaces, and becomes the command.
//!
//! Two processes, for the first one's children alone are in the container's namespace of processes: [`exec`] is what the shim starts, [`join`]
//! is its child, which it leaves to the shim. Nothing of libcontainer's own exec: it would join no user namespace and know no filter.
//! Must be out of reach for the container until it has the container's own rights.
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use libcontainer::capabilities::{drop_privileges, reset_effective};
use libcontainer::syscall::syscall::create_syscall;
use nix::sched::{CloneFlags, setns};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use oci_spec::runtime::{Process, Spec};
use phalanx_sys::errors::in_one_line;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::error::{Doing, OciError};
use super::launch::{Launched, cgroup, config_file, confinement, load, set_oom_score};
use super::wire::{self, MAIN_FILE, Main, read_json, write_json};
use super::{EXECUTABLE, Role, start, stdio};

/// What shells exit with when there is no such program.
const NOT_FOUND_EXIT_CODE: i32 = 127;
/// What they exit with when it is there, and cannot be executed.
const NOT_EXECUTABLE_EXIT_CODE: i32 = 126;

/// The container's main process, by what the shim noted.
pub fn main_of(dir: &Path) -> Result<i32, OciError> {
    let main: Option<Main> = read_json(&dir.join(MAIN_FILE))?;
    main.map(|main| main.pid).ok_or_else(|| "the container is not running".into())
}

fn namespace(pid: i32, name: &str) -> Result<File, OciError> {
    File::open(format!("/proc/{pid}/ns/{name}")).doing(|| format!("cannot join the container's {name}"))
}

fn enter(namespace: &File, kind: CloneFlags) -> Result<(), OciError> {
    setns(namespace, kind).doing(|| format!("cannot join {kind:?} of the container"))
}

/// Starts `exec` (JSON) in the container whose state is in `dir`, and writes to `result` which process it is.
pub fn exec(dir: &Path, result: &Path, exec: &str) -> io::Result<()> {
    let started = (|| -> Result<i32, OciError> {
        let (spec, isolation, pod) = load(dir)?;
        pod.check_shim()?;
        let main = main_of(dir)?;
        if pod.shim.limited {
            cgroup(&pod.spec, &spec).enter(std::process::id())?;
        }
        set_oom_score(&isolation.resources);
        enter(&namespace(main, "pid")?, CloneFlags::CLONE_NEWPID)?;
        let mut command = Command::new(EXECUTABLE);
        command.arg(Role::Join.name()).arg(dir).arg(exec).arg(refusal_of(result)).env_clear();
        Ok(command.spawn()?.id() as i32)
    })();
    let result_is = match started {
        Ok(pid) => Launched::Running { pid },
        Err(error) => Launched::Failed(format!("exec failed: {}", in_one_line(&error))),
    };
    write_json(result, &result_is).map(drop)
}

/// Where a command whose launch is told of in `result` says why it could not begin. Its exit code may be any command's.
pub fn refusal_of(result: &Path) -> PathBuf {
    result.with_extension("refusal")
}

/// Becomes the command `exec` (JSON). Returns the exit code of a command that could not begin, and says why in `refusal`.
pub fn join(dir: &Path, exec: &str, refusal: &Path) -> i32 {
    // What says that a command is being started (see `making`) is not for the command.
    phalanx_sys::keep_files();
    // Opened out here, where the container cannot reach it, and closed as this process becomes the command.
    let refusal = File::create(refusal);
    let Err(error) = become_command(dir, exec);
    let why = in_one_line(&error);
    if let Ok(mut file) = refusal {
        let _ = file.write_all(why.as_bytes());
    }
    // To whoever reads the command's output.
    eprintln!("phalanx: {why}");
    if matches!(error, OciError::NotExecutable(_)) { NOT_EXECUTABLE_EXIT_CODE } else { NOT_FOUND_EXIT_CODE }
}

fn become_command(dir: &Path, exec: &str) -> Result<std::convert::Infallible, OciError> {
    nix::sys::prctl::set_dumpable(false)?;
    let exec: wire::Exec = serde_json::from_str(exec).map_err(io::Error::from)?;
    let (spec, isolation, pod) = load(dir)?;
    let (_, filter) = confinement(&isolation)?;
    let main = main_of(dir)?;
    let mut process = Spec::load(config_file(dir, &spec))
        .doing(|| "the container's configuration cannot be read")?
        .process()
        .clone()
        .unwrap_or_default();
    describe(&mut process, &exec);
    let console = exec.console.as_deref().map(connect).transpose()?;

    // Before it enters the pod's own users, where it could no longer.
    stdio::give("self", process.user().uid(), pod.spec.user_ids);
    let (group, files) = (namespace(main, "cgroup")?, namespace(main, "mnt")?);
    let users = pod.shim.user_namespace.is_some().then(|| namespace(main, "user")).transpose()?;
    let _ = nix::unistd::setsid();
    enter(&group, CloneFlags::CLONE_NEWCGROUP)?;
    enter(&files, CloneFlags::CLONE_NEWNS)?;
    if let Some(users) = users {
        enter(&users, CloneFlags::CLONE_NEWUSER)?;
    }
    std::env::set_current_dir(process.cwd()).doing(|| format!("chdir {}", process.cwd().display()))?;

    let user = process.user();
    let groups = user.additional_gids().as_deref().unwrap_or_default().iter().copied().map(Gid::from_raw);
    let groups: Vec<Gid> = groups.collect();
    if !pod.shim.alone {
        setgroups(&groups)?;
    }
    nix::sys::prctl::set_keepcaps(true)?;
    let (uid, gid) = (Uid::from_raw(user.uid()), Gid::from_raw(user.gid()));
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    // The change of user has made this process accessible to it again.
    nix::sys::prctl::set_dumpable(false)?;
    if let Some(console) = console {
        take_terminal(&console, exec.size).doing(|| "cannot get a terminal")?;
    }
    let syscall = create_syscall();
    let what = || "cannot take the container's capabilities";
    reset_effective(&*syscall).doing(what)?;
    if let Some(capabilities) = process.capabilities() {
        drop_privileges(capabilities, &*syscall).doing(what)?;
    }
    if let Some(profile) = process.apparmor_profile() {
        libcontainer::apparmor::apply_profile(profile)
            .doing(|| format!("cannot enter the AppArmor profile {profile}"))?;
    }
    if process.no_new_privileges() == Some(true) {
        nix::sys::prctl::set_no_new_privs()?;
    }
    start::take_over(&process, filter.as_ref(), isolation.privileges.landlock.as_ref())
}

/// The container's own process, with another command.
fn describe(process: &mut Process, exec: &wire::Exec) {
    process.set_args(Some(exec.command.clone()));
    let mut env = process.env().clone().unwrap_or_default();
    if exec.console.is_some() && !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    process.set_env(Some(env));
}

/// Connects to a socket whose path may be longer than a socket's may be.
fn connect(path: &Path) -> io::Result<UnixStream> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    std::env::set_current_dir(dir)?;
    UnixStream::connect(PathBuf::from(name))
}

/// A terminal of the container's own for this process; its other end goes to whoever asked for it.
fn take_terminal(console: &UnixStream, size: Option<(u16, u16)>) -> io::Result<()> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags)?;
    unlockpt(&ours)?;
    let theirs = ioctl_tiocgptpeer(&ours, flags)?;
    if let Some((columns, rows)) = size {
        tcsetwinsize(&ours, Winsize { ws_col: columns, ws_row: rows, ws_xpixel: 0, ws_ypixel: 0 })?;
    }
    wire::send(console, b"t", &[ours.as_fd()])?;
    nix::unistd::dup2_stdin(&theirs)?;
    nix::unistd::dup2_stdout(&theirs)?;
    nix::unistd::dup2_stderr(&theirs)?;
    Ok(rustix::process::ioctl_tiocsctty(&theirs)?)
}
