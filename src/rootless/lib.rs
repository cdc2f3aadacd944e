//! Rootless nodes: an ordinary user is root in a user namespace, where the pods have a machine's network for themselves.
//!
//! ```text
//! phalanx up, server, agent ──enter──▶ the user namespace, and still in the machine's network, like every program of this user
//!                                       └── a network namespace: interfaces of pods, their routes, services, policies
//! both are held by one small process ("pod-host"), which ends when no node and no pod needs them
//!
//! <dir>/start    held (flock) by the process that looks for the holder, or starts it
//!       users    held, shared, by nodes and pods; the holder waits until it is free
//!       holder   held by the living holder, and which process that is
//!       refused  why there is none
//! ```
//! So whatever dies first, the others keep what they share, and nothing is left of it when the last one is gone.
//!
//! All code for root's pods serves an ordinary user's, too. The machine that this code sees is that network namespace, which all nodes of one `up`
//! share; sockets that belong there are opened by threads that enter it.
//!
//! Must never change anything where the user is root on this machine. `enter` is called before a program has threads: the kernel demands that.
#![forbid(unsafe_code)]

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use libcontainer::network::link::LinkClient;
use libcontainer::network::wrapper::create_network_client;
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Uid, User, getegid, geteuid, setsid};

pub use phalanx_sys::{ids, is_rootless};

/// The subcommand of the holder.
const HOLDER_COMMAND: &str = "pod-host";
/// What the holder's own start, which leaves it to itself, tells it apart by.
const DETACHED: &str = "detached";
const EXECUTABLE: &str = "/proc/self/exe";
const START_FILE: &str = "start";
const USERS_FILE: &str = "users";
const HOLDER_FILE: &str = "holder";
const REFUSED_FILE: &str = "refused";
/// The interface `lo` of a new network namespace.
const LOOPBACK: u32 = 1;

/// What the nodes of one user and directory share.
#[derive(Clone, Debug)]
pub struct PodHost {
    holder: i32,
    dir: PathBuf,
}

impl PodHost {
    /// Finds what this process has entered from `dir`.
    ///
    /// # Errors
    /// Why there is nothing, in words for people.
    pub fn find(dir: &Path) -> Result<Self, String> {
        let none = || {
            let why = fs::read_to_string(dir.join(REFUSED_FILE)).unwrap_or_default();
            if why.is_empty() { "this process has no user namespace".to_owned() } else { why }
        };
        let holder = living(dir).ok_or_else(none)?;
        let of = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
        match (of("self"), of(&holder.to_string())) {
            (Some(own), Some(theirs)) if own == theirs => Ok(Self { holder, dir: dir.to_owned() }),
            _ => Err(none()),
        }
    }

    /// The network namespace that is the machine of its pods.
    pub fn network(&self) -> io::Result<File> {
        File::open(format!("/proc/{}/ns/net", self.holder))
    }

    /// Who holds a shared lock on this file keeps all of it.
    pub fn users_file(&self) -> PathBuf {
        self.dir.join(USERS_FILE)
    }
}

/// The holder, if it lives: only it has this lock for longer than a look takes.
fn living(dir: &Path) -> Option<i32> {
    let file = File::open(dir.join(HOLDER_FILE)).ok()?;
    if file.try_lock_shared().is_ok() {
        return None;
    }
    io::read_to_string(file).ok()?.trim().parse().ok()
}

/// Makes an ordinary user's process root where the other nodes of `dir` are, for as long as it lives. With `make` also as the first one.
/// For who is root already only what he shares with them is kept.
///
/// # Errors
/// Nothing has changed, and the line says what this machine does not allow.
pub fn enter(dir: &Path, make: bool) -> Result<(), String> {
    let is_root = geteuid().is_root();
    if (is_root || !make) && !dir.exists() {
        return Ok(());
    }
    let told = |error: io::Error| format!("cannot use {}: {error}", dir.display());
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(told)?;
    // First of all: from here on a living holder stays.
    let users = File::create(dir.join(USERS_FILE)).map_err(told)?;
    users.lock_shared().map_err(told)?;
    if is_root {
        if living(dir).is_some() {
            let _ = users.into_raw_fd();
        }
        return Ok(());
    }
    let start = File::create(dir.join(START_FILE)).map_err(told)?;
    start.lock().map_err(told)?;
    let entered = match living(dir) {
        Some(holder) => Ok(holder),
        None if !make => return Ok(()),
        None => start_holder(dir),
    }
    .and_then(|holder| {
        let namespace = File::open(format!("/proc/{holder}/ns/user")).map_err(|error| error.to_string())?;
        setns(namespace, CloneFlags::CLONE_NEWUSER)
            .map_err(|error| format!("he cannot enter that of his nodes: {}", error.desc()))
    });
    match &entered {
        // Closed by the kernel when this process ends.
        Ok(()) => {
            let _ = users.into_raw_fd();
        }
        Err(why) => fs::write(dir.join(REFUSED_FILE), why).map_err(told)?,
    }
    entered
}

/// Starts the holder and gives it its users, as only somebody outside of its namespace can.
fn start_holder(dir: &Path) -> Result<i32, String> {
    let told = |error: io::Error| format!("the process that makes a user namespace cannot start: {error}");
    let mut command = Command::new(EXECUTABLE);
    command.arg(HOLDER_COMMAND).arg(dir).env_clear().current_dir("/");
    let mut first = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().map_err(told)?;
    let (ask, answers) = (first.stdin.take(), first.stdout.take());
    first.wait().map_err(told)?;
    let (Some(mut ask), Some(answers)) = (ask, answers) else {
        return Err("the process that makes a user namespace cannot be reached".to_owned());
    };
    let mut answers = BufReader::new(answers).lines();
    let mut answer = || match answers.next() {
        Some(Ok(line)) => line.strip_prefix("ok ").map(str::to_owned).ok_or(line),
        _ => Err("the process that makes a user namespace has ended".to_owned()),
    };
    let holder = answer()?;
    if let Err(why) = give_ids(&holder) {
        tracing::info!(why, "containers have no user but 0");
    }
    ask.write_all(b"go on\n").map_err(told)?;
    answer()?.parse().map_err(|_| "the process that makes a user namespace talks nonsense".to_owned())
}

/// Gives a process that has just made its user namespace the ids that this user has beside his own (subuid(5)).
fn give_ids(process: &str) -> Result<(), String> {
    let (uid, gid) = (geteuid(), getegid());
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name);
    let range = |file: &str| {
        let text = fs::read_to_string(file).unwrap_or_default();
        range_of(&text, name.as_deref(), uid).ok_or_else(|| format!("{file} has no ids for this user"))
    };
    let maps = [("newuidmap", uid.as_raw(), range("/etc/subuid")?), ("newgidmap", gid.as_raw(), range("/etc/subgid")?)];
    for (program, own, (first, count)) in maps {
        let ids = ["0", &own.to_string(), "1", "1", &first.to_string(), &count.to_string()].map(str::to_owned);
        let output = Command::new(program).arg(process).args(ids).stdin(Stdio::null()).output();
        let output = output.map_err(|error| format!("cannot run {program} (package uidmap): {error}"))?;
        if !output.status.success() {
            return Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()));
        }
    }
    Ok(())
}

/// The first range of a user in a file of lines `user:first:count`.
fn range_of(text: &str, name: Option<&str>, uid: Uid) -> Option<(u32, u32)> {
    let uid = uid.to_string();
    text.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        fields.next().filter(|user| Some(*user) == name || *user == uid)?;
        let range = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        (range.1 > 0).then_some(range)
    })
}

/// Becomes the holder, and does not return, if this process was started as one. Called by the program's first function, with the shims of containers.
pub fn run_if_invoked(role: &OsStr, mut args: impl Iterator<Item = OsString>) {
    if role != HOLDER_COMMAND {
        return;
    }
    let dir = args.next().unwrap_or_default();
    let done = match args.next() {
        Some(_) => hold(Path::new(&dir)),
        // Left to itself, so that nobody who is killed with all that descends from him takes the holder along.
        None => {
            let again = Command::new(EXECUTABLE).arg(HOLDER_COMMAND).arg(&dir).arg(DETACHED).spawn();
            again.map(drop).map_err(|error| error.to_string())
        }
    };
    if let Err(why) = &done {
        println!("{why}");
    }
    std::process::exit(i32::from(done.is_err()));
}

/// Why there can be no user namespace, or none that is worth anything, and what to do about it.
fn refusal(errno: Errno) -> String {
    let why = match errno {
        Errno::ENOSPC => "the machine allows no more of them (sysctl user.max_user_namespaces)",
        Errno::EPERM | Errno::EACCES => {
            "the machine forbids it (on Ubuntu and Debian the sysctls kernel.apparmor_restrict_unprivileged_userns and \
             kernel.unprivileged_userns_clone)"
        }
        other => other.desc(),
    };
    format!("he cannot make user namespaces: {why}")
}

fn hold(dir: &Path) -> Result<(), String> {
    let told = |what: &str| {
        let what = what.to_owned();
        move |error: io::Error| format!("cannot {what}: {error}")
    };
    let say = || {
        let mut out = io::stdout();
        writeln!(out, "ok {}", std::process::id()).and_then(|()| out.flush()).map_err(told("answer"))
    };
    let _ = setsid(); // fails only for a session leader, which is what we want to be
    let (uid, gid) = (geteuid(), getegid());
    unshare(CloneFlags::CLONE_NEWUSER).map_err(refusal)?;
    say()?;
    if io::stdin().read_line(&mut String::new()).map_err(told("listen"))? == 0 {
        return Err("nobody needs it any more".to_owned());
    }
    for (map, own) in [("uid_map", uid.as_raw()), ("gid_map", gid.as_raw())] {
        let map = Path::new("/proc/self").join(map);
        if fs::read_to_string(&map).is_ok_and(|text| text.is_empty()) {
            if map.ends_with("gid_map") {
                fs::write("/proc/self/setgroups", "deny").map_err(told("do without other groups"))?;
            }
            fs::write(&map, format!("0 {own} 1")).map_err(told("become root in a user namespace"))?;
        }
    }
    unshare(CloneFlags::CLONE_NEWNET).map_err(refusal)?;
    let up = LinkClient::new(create_network_client()).and_then(|mut links| links.set_up(LOOPBACK));
    up.map_err(|error| format!("cannot bring up the loopback interface of the pods' network: {error}"))?;

    let users = File::open(dir.join(USERS_FILE)).map_err(told("find its users"))?;
    let mut holder = File::create(dir.join(HOLDER_FILE)).map_err(told("say who it is"))?;
    holder.lock().map_err(told("say who it is"))?;
    holder.write_all(std::process::id().to_string().as_bytes()).map_err(told("say who it is"))?;
    let _ = fs::remove_file(dir.join(REFUSED_FILE));
    say()?;
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        let _ = nix::unistd::dup2_stdin(&null).and_then(|()| nix::unistd::dup2_stdout(&null));
    }
    users.lock().map_err(told("wait for its users"))?;
    // Before the other: who is let in next must not find this process.
    drop(holder);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_a_users_by_name_or_number() {
        let text = "other:100000:65536\nme:165536:65536\n1000:231072:10\nempty:5:0\n";
        let range = |name: Option<&str>, uid| range_of(text, name, Uid::from_raw(uid));
        assert_eq!(range(Some("me"), 1), Some((165_536, 65_536)));
        assert_eq!(range(None, 1000), Some((231_072, 10)));
        assert_eq!(range(Some("empty"), 7), None);
        assert_eq!(range(Some("m"), 7), None);
    }
}
