//! Runs a command in a running container: joins its cgroup and namespaces, then executes the command.
//!
//! This takes two processes, because joining a PID namespace affects only children. The shim starts [`exec`], which
//! starts [`join`] and leaves it to be reparented to the shim. libcontainer's own exec is not used, because it would
//! neither join a user namespace nor install a seccomp filter. The container must not be able to access these processes
//! until they have dropped to its privileges.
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

use super::error::{Context, OciError};
use super::launch::{Launched, cgroup, config_file, confinement, load, set_oom_score};
use super::wire::{self, MAIN_FILE, Main, read_json, write_json};
use super::{EXECUTABLE, Role, start, stdio};

/// The shell exit code for a program that was not found.
const NOT_FOUND_EXIT_CODE: i32 = 127;
/// The shell exit code for a program that cannot be executed.
const NOT_EXECUTABLE_EXIT_CODE: i32 = 126;

/// Returns the PID of the container's main process, as recorded by the shim.
pub fn main_of(dir: &Path) -> Result<i32, OciError> {
    let main: Option<Main> = read_json(&dir.join(MAIN_FILE))?;
    main.map(|main| main.pid).ok_or_else(|| "the container is not running".into())
}

fn namespace(pid: i32, name: &str) -> Result<File, OciError> {
    File::open(format!("/proc/{pid}/ns/{name}")).context(|| format!("cannot join the container's {name}"))
}

fn enter(namespace: &File, kind: CloneFlags) -> Result<(), OciError> {
    setns(namespace, kind).context(|| format!("cannot join {kind:?} of the container"))
}

/// Starts `exec` (JSON) in the container whose state is in `dir`, and writes its PID to `result`.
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

/// Returns the file in which the command recorded in `result` reports a failure to start. The exit code alone would be
/// ambiguous.
pub fn refusal_of(result: &Path) -> PathBuf {
    result.with_extension("refusal")
}

/// Executes the command `exec` (JSON). If that fails, writes the reason to `refusal` and returns an exit code.
pub fn join(dir: &Path, exec: &str, refusal: &Path) -> i32 {
    // The command must not inherit the creation locks (see `creation_lock`).
    phalanx_sys::keep_files();
    // Opened before joining the container, which cannot reach the path. Closed on exec.
    let refusal = File::create(refusal);
    let Err(error) = become_command(dir, exec);
    let why = in_one_line(&error);
    if let Ok(mut file) = refusal {
        let _ = file.write_all(why.as_bytes());
    }
    // Also report it in the command's output.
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
        .context(|| "the container's configuration cannot be read")?
        .process()
        .clone()
        .unwrap_or_default();
    describe(&mut process, &exec);
    let console = exec.console.as_deref().map(connect).transpose()?;

    // This is no longer possible after entering the pod's user namespace.
    stdio::give("self", process.user().uid(), pod.spec.user_ids);
    let (group, files) = (namespace(main, "cgroup")?, namespace(main, "mnt")?);
    let users = pod.shim.user_namespace.is_some().then(|| namespace(main, "user")).transpose()?;
    let _ = nix::unistd::setsid();
    enter(&group, CloneFlags::CLONE_NEWCGROUP)?;
    enter(&files, CloneFlags::CLONE_NEWNS)?;
    if let Some(users) = users {
        enter(&users, CloneFlags::CLONE_NEWUSER)?;
    }
    std::env::set_current_dir(process.cwd()).context(|| format!("chdir {}", process.cwd().display()))?;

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
    // Changing the user has made this process dumpable again.
    nix::sys::prctl::set_dumpable(false)?;
    if let Some(console) = console {
        take_terminal(&console, exec.size).context(|| "cannot get a terminal")?;
    }
    let syscall = create_syscall();
    let what = || "cannot apply the container's capabilities";
    reset_effective(&*syscall).context(what)?;
    if let Some(capabilities) = process.capabilities() {
        drop_privileges(capabilities, &*syscall).context(what)?;
    }
    if let Some(profile) = process.apparmor_profile() {
        libcontainer::apparmor::apply_profile(profile)
            .context(|| format!("cannot enter the AppArmor profile {profile}"))?;
    }
    if process.no_new_privileges() == Some(true) {
        nix::sys::prctl::set_no_new_privs()?;
    }
    start::take_over(&process, filter.as_ref(), isolation.privileges.landlock.as_ref())
}

/// Adapts the container's process configuration to the exec's command.
fn describe(process: &mut Process, exec: &wire::Exec) {
    process.set_args(Some(exec.command.clone()));
    let mut env = process.env().clone().unwrap_or_default();
    if exec.console.is_some() && !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    process.set_env(Some(env));
}

/// Connects to a Unix socket, even if its path exceeds the socket address limit.
fn connect(path: &Path) -> io::Result<UnixStream> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    std::env::set_current_dir(dir)?;
    UnixStream::connect(PathBuf::from(name))
}

/// Opens a terminal in the container for this process and sends the master side over `console`.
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
