//! Rootless nodes: an unprivileged user becomes root in a user namespace, with a network namespace that acts as the
//! pods' host network.
//!
//! ```text
//! phalanx up, server, agent ──enter──▶ the user namespace, while staying in the machine's network namespace
//!                                       └── a network namespace: pod interfaces, routes, services, policies
//! one small holder process ("pod-host") keeps both alive, and exits when no node and no pod needs them
//!
//! <dir>/start    locked (flock) by the process that is finding or starting the holder
//!       users    share-locked by nodes and pods; the holder exits once they have all released it
//!       holder   locked by the running holder, and contains its PID
//!       refused  the reason why there is no holder
//! ```
//! The shared namespaces exist as long as any node or pod uses them, regardless of the order in which they exit. They
//! are destroyed when the last one exits.
//!
//! Rootless pods use the same code as the pods of a root node. That code treats the holder's network namespace as the
//! host network, and all nodes started by one `phalanx up` share it. To open a socket in that namespace, a thread
//! enters it first.
//!
//! This crate changes nothing for a process that runs as the machine's root user. Call `enter` before starting any
//! thread, because the kernel allows only a single-threaded process to enter a user namespace.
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
/// The argument that the holder passes when it starts a detached copy of itself.
const DETACHED: &str = "detached";
const EXECUTABLE: &str = "/proc/self/exe";
const START_FILE: &str = "start";
const USERS_FILE: &str = "users";
const HOLDER_FILE: &str = "holder";
const REFUSED_FILE: &str = "refused";
/// The interface `lo` of a new network namespace.
const LOOPBACK: u32 = 1;

/// The namespaces that the nodes of one user and directory share.
#[derive(Clone, Debug)]
pub struct PodHost {
    holder: i32,
    dir: PathBuf,
}

impl PodHost {
    /// Finds the namespaces that this process entered with [`enter`] for `dir`.
    ///
    /// # Errors
    /// A message for the user that explains why there are none.
    pub fn find(dir: &Path) -> Result<Self, String> {
        let reason = || {
            let why = fs::read_to_string(dir.join(REFUSED_FILE)).unwrap_or_default();
            if why.is_empty() { "this process has no user namespace".to_owned() } else { why }
        };
        let holder = running_holder(dir).ok_or_else(reason)?;
        let namespace_of = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
        match (namespace_of("self"), namespace_of(&holder.to_string())) {
            (Some(own), Some(theirs)) if own == theirs => Ok(Self { holder, dir: dir.to_owned() }),
            _ => Err(reason()),
        }
    }

    /// Opens the network namespace that acts as the pods' host network.
    pub fn network(&self) -> io::Result<File> {
        File::open(format!("/proc/{}/ns/net", self.holder))
    }

    /// Returns the lock file. A shared lock on it keeps the namespaces alive.
    pub fn users_file(&self) -> PathBuf {
        self.dir.join(USERS_FILE)
    }
}

/// Returns the holder's PID if it is running. A lock on the holder file means that it is running, because other
/// processes lock that file only briefly, to check it.
fn running_holder(dir: &Path) -> Option<i32> {
    let file = File::open(dir.join(HOLDER_FILE)).ok()?;
    if file.try_lock_shared().is_ok() {
        return None;
    }
    io::read_to_string(file).ok()?.trim().parse().ok()
}

/// Moves an unprivileged process into the user namespace that the nodes of `dir` share, where it is root until it
/// exits. If `make` is true, creates the namespace if it does not exist. If the process is already root, this only
/// keeps existing namespaces alive.
///
/// # Errors
/// A one-line message that states what this machine does not allow. The process is unchanged.
pub fn enter(dir: &Path, make: bool) -> Result<(), String> {
    let is_root = geteuid().is_root();
    if (is_root || !make) && !dir.exists() {
        return Ok(());
    }
    let to_error = |error: io::Error| format!("cannot use {}: {error}", dir.display());
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(to_error)?;
    // Take this lock first: from here on, a running holder does not exit.
    let users = File::create(dir.join(USERS_FILE)).map_err(to_error)?;
    users.lock_shared().map_err(to_error)?;
    if is_root {
        if running_holder(dir).is_some() {
            let _ = users.into_raw_fd();
        }
        return Ok(());
    }
    let start = File::create(dir.join(START_FILE)).map_err(to_error)?;
    start.lock().map_err(to_error)?;
    let entered = match running_holder(dir) {
        Some(holder) => Ok(holder),
        None if !make => return Ok(()),
        None => start_holder(dir),
    }
    .and_then(|holder| {
        let namespace = File::open(format!("/proc/{holder}/ns/user")).map_err(|error| error.to_string())?;
        setns(namespace, CloneFlags::CLONE_NEWUSER)
            .map_err(|error| format!("that user cannot enter the nodes' user namespace: {}", error.desc()))
    });
    match &entered {
        // Keep the lock until this process exits.
        Ok(()) => {
            let _ = users.into_raw_fd();
        }
        Err(why) => fs::write(dir.join(REFUSED_FILE), why).map_err(to_error)?,
    }
    entered
}

/// Creates the namespaces in the empty directory `dir` without entering them, and lets them end. Returns whether they
/// had subordinate IDs. Blocks.
///
/// # Errors
/// As for [`enter`].
pub fn probe(dir: &Path) -> Result<bool, String> {
    let to_error = |error: io::Error| format!("cannot use {}: {error}", dir.display());
    let users = File::create(dir.join(USERS_FILE)).map_err(to_error)?;
    users.lock_shared().map_err(to_error)?;

    let holder = start_holder(dir)?;
    Ok(fs::read_to_string(format!("/proc/{holder}/uid_map")).is_ok_and(|map| map.lines().count() > 1))
}

/// Starts the holder and writes its ID maps, which only a process outside its namespace can do.
fn start_holder(dir: &Path) -> Result<i32, String> {
    let to_error = |error: io::Error| format!("the user namespace helper cannot start: {error}");
    let mut command = Command::new(EXECUTABLE);
    command.arg(HOLDER_COMMAND).arg(dir).env_clear().current_dir("/");
    let mut first =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().map_err(to_error)?;
    let (to_helper, answers) = (first.stdin.take(), first.stdout.take());
    first.wait().map_err(to_error)?;
    let (Some(mut to_helper), Some(answers)) = (to_helper, answers) else {
        return Err("the user namespace helper cannot be reached".to_owned());
    };
    let mut answers = BufReader::new(answers).lines();
    let mut answer = || match answers.next() {
        Some(Ok(line)) => line.strip_prefix("ok ").map(str::to_owned).ok_or(line),
        _ => Err("the user namespace helper exited".to_owned()),
    };
    let holder = answer()?;
    if let Err(why) = map_subordinate_ids(&holder) {
        tracing::info!(why, "containers can only run as user 0");
    }
    to_helper.write_all(b"go on\n").map_err(to_error)?;
    answer()?.parse().map_err(|_| "the user namespace helper sent an invalid answer".to_owned())
}

/// Maps this user's subordinate IDs (subuid(5)) into the new user namespace of `process`.
fn map_subordinate_ids(process: &str) -> Result<(), String> {
    let (uid, gid) = (geteuid(), getegid());
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name);
    let range = |file: &str| {
        let text = fs::read_to_string(file).unwrap_or_default();
        range_of(&text, name.as_deref(), uid).ok_or_else(|| format!("{file} has no subordinate IDs for this user"))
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

/// Returns a user's first range from a file of `user:first:count` lines.
fn range_of(text: &str, name: Option<&str>, uid: Uid) -> Option<(u32, u32)> {
    let uid = uid.to_string();
    text.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        fields.next().filter(|user| Some(*user) == name || *user == uid)?;
        let range = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        (range.1 > 0).then_some(range)
    })
}

/// If this process was started as the holder, runs it and does not return. Called at the start of `main`, together with
/// the shim dispatch.
pub fn run_if_invoked(role: &OsStr, mut args: impl Iterator<Item = OsString>) {
    if role != HOLDER_COMMAND {
        return;
    }
    let dir = args.next().unwrap_or_default();
    let done = match args.next() {
        Some(_) => run_holder(Path::new(&dir)),
        // Start a detached copy, so that killing a node's whole process tree does not kill the holder.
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

/// Explains why a usable user namespace cannot be created, and which setting to change.
fn explain_refusal(errno: Errno) -> String {
    let sysctl = |name: &str| fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/"))).ok();
    let why = cause(errno, |name| sysctl(name)?.trim().parse().ok());
    format!("that user cannot create user namespaces: {why}")
}

fn cause(errno: Errno, sysctl: impl Fn(&str) -> Option<u64>) -> String {
    const APPARMOR: &str = "kernel.apparmor_restrict_unprivileged_userns";
    const CLONE: &str = "kernel.unprivileged_userns_clone";
    let set =
        |name: &str, value: u64| format!("`sudo sysctl -w {name}={value}` (a file in /etc/sysctl.d makes it last)");

    match errno {
        Errno::ENOSPC => {
            format!("their limit has been reached; raise it with {}", set("user.max_user_namespaces", 1 << 20))
        }
        Errno::EPERM | Errno::EACCES if sysctl(CLONE) == Some(0) => format!("they are disabled; run {}", set(CLONE, 1)),
        Errno::EPERM | Errno::EACCES if sysctl(APPARMOR) == Some(1) => format!(
            "AppArmor restricts them; install the Debian package of Phalanx, which has a profile, or allow them for all \
             programs with {}",
            set(APPARMOR, 0)
        ),
        Errno::EPERM | Errno::EACCES => {
            "a seccomp filter or security module forbids them; run as root, and make a surrounding container privileged"
                .to_owned()
        }
        Errno::EINVAL => "the kernel lacks them; run as root".to_owned(),
        other => other.desc().to_owned(),
    }
}

fn run_holder(dir: &Path) -> Result<(), String> {
    let to_error = |what: &str| {
        let what = what.to_owned();
        move |error: io::Error| format!("cannot {what}: {error}")
    };
    let report = || {
        let mut out = io::stdout();
        writeln!(out, "ok {}", std::process::id())
            .and_then(|()| out.flush())
            .map_err(to_error("write to the parent process"))
    };
    let _ = setsid(); // fails only for a session leader, which is what we want to be
    let (uid, gid) = (geteuid(), getegid());
    unshare(CloneFlags::CLONE_NEWUSER).map_err(explain_refusal)?;
    report()?;
    if io::stdin().read_line(&mut String::new()).map_err(to_error("read from the parent process"))? == 0 {
        return Err("the process that started the user namespace helper has exited".to_owned());
    }
    // Ubuntu 24.04 allows the namespace, but denies writing its maps.
    let unmapped = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied => explain_refusal(Errno::EPERM),
        _ => format!("cannot become root in a user namespace: {error}"),
    };
    for (map, own) in [("uid_map", uid.as_raw()), ("gid_map", gid.as_raw())] {
        let map = Path::new("/proc/self").join(map);
        if fs::read_to_string(&map).is_ok_and(|text| text.is_empty()) {
            if map.ends_with("gid_map") {
                fs::write("/proc/self/setgroups", "deny").map_err(unmapped)?;
            }
            fs::write(&map, format!("0 {own} 1")).map_err(unmapped)?;
        }
    }
    unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| match errno {
        Errno::ENOSPC => "the limit of network namespaces has been reached; raise it with \
                          `sudo sysctl -w user.max_net_namespaces=1048576`"
            .to_owned(),
        errno => explain_refusal(errno),
    })?;
    let up = LinkClient::new(create_network_client()).and_then(|mut links| links.set_up(LOOPBACK));
    up.map_err(|error| format!("cannot bring up the loopback interface of the pods' network: {error}"))?;

    let users = File::open(dir.join(USERS_FILE)).map_err(to_error("open the users lock"))?;
    let mut holder = File::create(dir.join(HOLDER_FILE)).map_err(to_error("create the holder file"))?;
    holder.lock().map_err(to_error("lock the holder file"))?;
    holder.write_all(std::process::id().to_string().as_bytes()).map_err(to_error("write the holder file"))?;
    let _ = fs::remove_file(dir.join(REFUSED_FILE));
    report()?;
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        let _ = nix::unistd::dup2_stdin(&null).and_then(|()| nix::unistd::dup2_stdout(&null));
    }
    users.lock().map_err(to_error("wait for the users lock"))?;
    // Release this before the users lock, so that the next node does not find this exiting process.
    drop(holder);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_only_the_setting_that_causes_it() {
        for (errno, every_sysctl, remedy) in [
            (Errno::ENOSPC, Some(1), "-w user.max_user_namespaces="),
            (Errno::EPERM, Some(1), "-w kernel.apparmor_restrict_unprivileged_userns=0`"),
            (Errno::EPERM, Some(0), "-w kernel.unprivileged_userns_clone=1`"),
            (Errno::EPERM, None, "seccomp"),
        ] {
            let why = cause(errno, |_| every_sysctl);
            assert!(why.contains(remedy), "{why}");
        }
    }

    #[test]
    fn id_ranges_match_user_by_name_or_uid() {
        let text = "other:100000:65536\nme:165536:65536\n1000:231072:10\nempty:5:0\n";
        let range = |name: Option<&str>, uid| range_of(text, name, Uid::from_raw(uid));
        assert_eq!(range(Some("me"), 1), Some((165_536, 65_536)));
        assert_eq!(range(None, 1000), Some((231_072, 10)));
        assert_eq!(range(Some("empty"), 7), None);
        assert_eq!(range(Some("m"), 7), None);
    }
}
