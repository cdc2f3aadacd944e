//! Creates the sandbox that a pod's containers share: namespaces, mounts and a cgroup. The shim keeps the namespaces
//! alive by being in them.
//!
//! The pod's cgroup is the only change that the host can see. `shim` calls this once, before it serves requests.
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};

use libcontainer::network::link::LinkClient;
use libcontainer::network::wrapper::create_network_client;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Gid, Uid, chdir, chroot, getegid, geteuid, setgroups, setresgid, setresuid};

use super::cgroup::Cgroup;
use super::error::{Context, OciError};
use super::root::OPEN_DIR;
use super::{EXECUTABLE, Role, SHM_DIR, syscalls};
use crate::{IdRange, SandboxSpec, Tmpfs};
use phalanx_rootless as rootless;

/// The size of a pod's shared memory, as with containerd.
const SHM_OPTIONS: &str = "mode=1777,size=67108864";
/// The cgroup mount point, both on the host and in containers.
pub const CGROUPS: &str = "/sys/fs/cgroup";
/// The placeholder cgroup of containers on a machine without usable cgroups.
pub const NO_CGROUP: &str = "none";
/// The errors that mean cgroups are permanently unavailable.
const UNAVAILABLE: [io::ErrorKind; 3] =
    [io::ErrorKind::Unsupported, io::ErrorKind::ReadOnlyFilesystem, io::ErrorKind::PermissionDenied];
/// The interface `lo` of a new network namespace.
const LOOPBACK: u32 = 1;
/// The empty root directory of the pod's init process, which needs no files.
const EMPTY_DIR: &str = "empty";

/// What the shim keeps open for as long as the pod lives.
#[derive(Debug, Default)]
pub struct Held {
    /// The pod has a cgroup.
    pub limited: bool,
    machine: Option<File>,
    user: Option<File>,
    /// The init process of the pod's PID namespace, and its stdin. Closing that makes it exit.
    first: Option<(i32, ChildStdin)>,
}

/// Returns the `/proc` path through which other processes can open `file`.
fn found(file: &File) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

impl Held {
    /// Returns the path of the host's mount namespace.
    pub fn machine_mounts(&self) -> Option<PathBuf> {
        self.machine.as_ref().map(found)
    }

    /// Returns the path of the pod's user namespace.
    pub fn user_namespace(&self) -> Option<PathBuf> {
        self.user.as_ref().map(found)
    }

    /// Returns the path of the pod's PID namespace.
    pub fn pid_namespace(&self) -> Option<PathBuf> {
        self.first.as_ref().map(|(pid, _)| format!("/proc/{pid}/ns/pid").into())
    }
}

/// If this process is not root, on the host or in a user namespace (see [`rootless`]), enters a new user namespace in
/// which root is the only user.
pub fn become_root() -> Result<(), OciError> {
    let (uid, gid) = (geteuid(), getegid());
    if uid.is_root() {
        return Ok(());
    }
    let what = || "cannot create a user namespace";
    unshare(CloneFlags::CLONE_NEWUSER).context(what)?;
    let maps = [("setgroups", "deny".to_owned()), ("uid_map", format!("0 {uid} 1")), ("gid_map", format!("0 {gid} 1"))];
    for (file, text) in maps {
        fs::write(Path::new("/proc/self").join(file), text).context(what)?;
    }
    Ok(())
}

/// libcontainer requires cgroups. If they are unavailable, this mounts fake cgroup files in this process's mount
/// namespace.
fn fake_cgroups() -> Result<(), OciError> {
    let roots = Cgroup::at(Path::new("")).roots();
    tmpfs(Path::new(CGROUPS), "mode=755")?;
    for root in roots.into_iter().filter(|root| root.starts_with(CGROUPS)) {
        let group = root.join(NO_CGROUP);
        let made = fs::create_dir_all(&group).and_then(|()| {
            fs::write(group.join("cgroup.procs"), "")?;
            let mut sets =
                ["cpuset.cpus", "cpuset.mems"].into_iter().flat_map(|file| [root.join(file), group.join(file)]);
            sets.try_for_each(|file| fs::write(file, "0"))
        });
        made.context(|| "cannot set up the sandbox without cgroups")?;
    }
    Ok(())
}

/// Creates the sandbox in `dir` and moves this process, which must be root, into it.
pub fn enter(dir: &Path, spec: &SandboxSpec) -> Result<Held, OciError> {
    let cgroup = Cgroup::at(&spec.cgroup);
    let rootless = rootless::is_rootless();
    if rootless && spec.user_ids.is_some() {
        return Err("a pod with its own user namespace needs an agent that runs as root".into());
    }
    let limited = (!rootless || cgroup.is_delegated())
        && match cgroup.create() {
            // This matches what `Privileges` reports. Cgroup v1 also restricts device access, so it is never optional.
            Err(error) if cgroup.is_unified() && UNAVAILABLE.contains(&error.kind()) => false,
            made => made.map(|()| true)?,
        };
    if limited {
        cgroup.limit(&spec.resources)?;
        cgroup.weigh_class();
        cgroup.weigh_all_pods();
    } else if spec.host_pid || spec.share_processes && !rootless {
        // With a private PID namespace, all of a container's processes die with its first process.
        let why = "without them, the processes of each container cannot be tracked";
        return Err(format!("hostPID and shareProcessNamespace need cgroups: {why}").into());
    }

    leave_keyring()?;

    let mut own = CloneFlags::empty();
    own.set(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS, !spec.host_network);
    own.set(CloneFlags::CLONE_NEWIPC, !spec.host_ipc);
    let mut held = if spec.user_ids.is_some() || spec.share_processes && !spec.host_pid {
        hold(dir, spec, &cgroup, own)?
    } else {
        unshare(own).context(|| "cannot create the pod's namespaces")?;
        Held::default()
    };
    held.limited = limited;
    held.machine = File::open("/proc/self/ns/mnt").ok();
    let slave = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| mount(None::<&str>, "/", None::<&str>, slave, None::<&str>))
        .context(|| "cannot create a mount namespace")?;
    if !limited {
        fake_cgroups()?;
    }

    if !spec.host_network {
        let up = LinkClient::new(create_network_client()).and_then(|mut links| links.set_up(LOOPBACK));
        up.context(|| "cannot bring up the pod's loopback interface")?;
        rustix::system::sethostname(spec.hostname.as_bytes())
            .context(|| format!("cannot set the pod's hostname to {:?}", spec.hostname))?;
    }
    for (name, value) in &spec.sysctls {
        set(name, value)?;
    }
    let memory = if spec.user_ids.is_some() {
        // Visible only to this pod, and accessible to its users.
        fs::create_dir_all(OPEN_DIR).context(|| format!("cannot create {OPEN_DIR}"))?;
        tmpfs(Path::new(OPEN_DIR), "mode=755")?;
        Path::new(OPEN_DIR)
    } else {
        dir
    };
    shared_memory(&memory.join(SHM_DIR), spec.host_ipc)?;
    spec.tmpfs.iter().try_for_each(mount_volume)?;
    Ok(held)
}

/// Gives the pod its own session keyring. It would otherwise have the keys of the agent and of all other pods.
fn leave_keyring() -> Result<(), OciError> {
    match syscalls::join_new_keyring() {
        // The kernel or a filter denies keyrings to the containers too.
        Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied) => Ok(()),
        joined => joined.context(|| "cannot create the pod's keyring (see the sysctl kernel.keys.maxkeys)"),
    }
}

/// Mounts a tmpfs volume.
pub fn mount_volume(volume: &Tmpfs) -> Result<(), OciError> {
    let size = volume.size_bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
    let group = volume.gid.map(|gid| format!(",gid={gid}")).unwrap_or_default();
    tmpfs(&volume.path, &format!("mode={:o}{size}{group}", volume.mode))
}

fn set(name: &str, value: &str) -> Result<(), OciError> {
    let file = Path::new("/proc/sys").join(name.replace('.', "/"));
    let is_name = !name.contains("..") && !name.starts_with('/');
    let set = if is_name { fs::write(file, value) } else { Err(io::Error::other("invalid name")) };
    set.context(|| format!("cannot set the sysctl {name}={value}"))
}

fn tmpfs(path: &Path, options: &str) -> Result<(), OciError> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let with = |options: &str| mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options));
    // `noswap` needs Linux 6.4 and the machine's root.
    with(&format!("{options},noswap"))
        .or_else(|_| with(options))
        .context(|| format!("cannot mount a tmpfs on {}", path.display()))
}

fn shared_memory(path: &Path, of_the_host: bool) -> Result<(), OciError> {
    fs::create_dir_all(path).context(|| format!("cannot create {}", path.display()))?;
    if !of_the_host {
        return tmpfs(path, SHM_OPTIONS);
    }
    mount(Some("/dev/shm"), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .context(|| "cannot mount the host's shared memory")
}

/// Creates the namespaces that this process cannot create for itself. A user namespace would cost it its host
/// privileges, and a PID namespace needs an init process. A helper creates them, and this process joins them or keeps
/// them open.
fn hold(dir: &Path, spec: &SandboxSpec, cgroup: &Cgroup, own: CloneFlags) -> Result<Held, OciError> {
    let what = || "cannot create the pod's namespaces";
    let empty = dir.join(EMPTY_DIR);
    // The pod's users need access, regardless of the umask.
    fs::create_dir_all(&empty)
        .and_then(|()| fs::set_permissions(&empty, Permissions::from_mode(0o755)))
        .context(what)?;
    let users = spec.user_ids.is_some();
    let processes = spec.share_processes && !spec.host_pid;
    let mut helper = Command::new(EXECUTABLE)
        .arg(Role::Hold.name())
        .args([own.bits().to_string(), users.to_string(), processes.to_string()])
        .arg(&empty)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context(what)?;
    let pid = helper.id();
    let (Some(mut ask), Some(answers)) = (helper.stdin.take(), helper.stdout.take()) else {
        return Err("the helper cannot be reached".into());
    };
    let mut answers = BufReader::new(answers).lines();
    let mut answer = || match answers.next() {
        Some(Ok(line)) => line.strip_prefix("ok ").map(str::to_owned).ok_or(line),
        _ => Err("the helper that creates the pod's namespaces exited".to_owned()),
    };
    answer()?;
    if let Some(IdRange { first, count }) = spec.user_ids {
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{pid}/{map}"), format!("0 {first} {count}"))
                .context(|| format!("cannot map the pod's users to {count} ids from {first}"))?;
        }
    }
    ask.write_all(b"mapped\n").context(what)?;
    let first = answer()?.parse().unwrap_or(0);
    let namespace = |name: &str| File::open(format!("/proc/{pid}/ns/{name}")).context(what);
    let user = users.then(|| namespace("user")).transpose()?;
    for (name, flag) in
        [("net", CloneFlags::CLONE_NEWNET), ("ipc", CloneFlags::CLONE_NEWIPC), ("uts", CloneFlags::CLONE_NEWUTS)]
    {
        if own.contains(flag) {
            setns(namespace(name)?, flag).context(|| format!("cannot join the pod's {name}"))?;
        }
    }
    // A non-root user may have no cgroups.
    if processes && cgroup.exists() {
        let group = cgroup.child("first");
        group.create().and_then(|()| group.enter(first as u32))?;
    }
    ask.write_all(b"done\n").context(what)?;
    helper.wait().context(what)?;
    Ok(Held { limited: false, machine: None, user, first: processes.then_some((first, ask)) })
}

/// The helper process of [`hold`]. Creates the namespaces, reports that, and exits once the shim holds them.
pub fn helper(args: &[String]) -> io::Result<()> {
    let [flags, users, processes, empty] = args else {
        return Err(io::Error::other("expected four arguments"));
    };
    // Change directory now, because the user of the pod's init process may not be able to traverse this path.
    chdir(Path::new(empty))?;
    report(if users == "true" { unshare(CloneFlags::CLONE_NEWUSER).map(|()| 0) } else { Ok(0) })?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let made = (|| -> io::Result<u32> {
        if users == "true" {
            // Switch to a mapped user. Otherwise root in the namespace could take control of a process that is still
            // root on the host.
            setgroups(&[])?;
            setresgid(Gid::from_raw(0), Gid::from_raw(0), Gid::from_raw(0))?;
            setresuid(Uid::from_raw(0), Uid::from_raw(0), Uid::from_raw(0))?;
        }
        unshare(CloneFlags::from_bits_truncate(flags.parse().unwrap_or(0)))?;
        if processes != "true" {
            return Ok(0);
        }
        unshare(CloneFlags::CLONE_NEWPID)?;
        let mut first = Command::new(EXECUTABLE);
        first.arg(Role::First.name()).env_clear().stdout(Stdio::null());
        Ok(first.spawn()?.id())
    })();
    report(made)?;
    io::stdin().read_line(&mut line).map(drop)
}

fn report(result: Result<u32, impl std::fmt::Display>) -> io::Result<()> {
    match result {
        Ok(pid) => println!("ok {pid}"),
        Err(error) => println!("cannot create the pod's namespaces: {error}"),
    }
    io::stdout().flush()
}

/// The init process of a pod's shared PID namespace. It starts in an empty directory, reaps the orphans of all
/// containers, and exits with the shim.
pub fn first() -> io::Result<()> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use nix::sys::signal::Signal;
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
    use std::os::fd::AsFd;

    nix::sys::prctl::set_dumpable(false)?;
    let input = io::stdin();
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    children.thread_set_mask()?;
    let signals = SignalFd::new(&children)?;
    // Host files must not be reachable through this process.
    chroot(".")?;
    loop {
        let mut fds = [PollFd::new(input.as_fd(), PollFlags::empty()), PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, PollTimeout::NONE);
        if fds[0].any().unwrap_or(true) {
            return Ok(());
        }
        let _ = signals.read_signal();
        while !matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(WaitStatus::StillAlive) | Err(_)) {}
    }
}
