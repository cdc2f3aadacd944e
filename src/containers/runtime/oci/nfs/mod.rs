//! Mounts a pod's NFS volumes with the kernel's NFS client. No host program such as `mount.nfs` is needed.
//!
//! ```text
//! the pod's shim ──spawns──> pod-nfs mount (sandbox's mounts, host's network) ──mount(2)──> kernel ──> server
//! ```
//! A process that accesses an NFS server blocks for as long as the server does not respond. Only the pod's own
//! processes and short-lived, killable helpers therefore access it, so an unresponsive server blocks the pods that need
//! it but never the agent. The mounts are visible only in the sandbox and disappear with the pod, however it is killed.
//!
//! The unwritten data of a killed container is discarded after one minute, or after ten if other pods on the machine
//! use the same server. This module never accesses a path below a mount point.
mod options;

use std::collections::HashSet;
use std::fs;
use std::io::{self, Read};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use procfs::process::{MountInfo, all_processes};

use self::options::Plan;
use super::{EXECUTABLE, Role};
use crate::{NfsMount, proc};

/// The timeout for mounting all of a pod's volumes. It is shorter than the shim's start timeout. After it, the pod
/// waits and retries.
const MOUNT_MS_MAX: u64 = 15_000;
/// How long killed processes may wait to flush their data to an unresponsive server. This is about as long as a server
/// takes to restart.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// Like [`GIVE_UP_AFTER`], if aborting would also affect other pods on this machine.
pub const GIVE_UP_SHARED_AFTER: Duration = Duration::from_secs(600);

/// The helper's operations.
const MOUNT: &str = "mount";
const GIVE_UP: &str = "give-up";

/// A volume that is currently unavailable, and the reason.
#[derive(Debug)]
pub struct NoVolume {
    pub volume: String,
    pub why: String,
}

/// Mounts all of a pod's NFS volumes in parallel. The shim calls this while it is still in the host's network
/// namespace. If there are any volumes, the shim enters a new mount namespace, which the sandbox's namespace later
/// copies.
pub fn mount_all(volumes: &[NfsMount]) -> Result<(), NoVolume> {
    let Some(first) = volumes.first() else { return Ok(()) };
    let deadline = Instant::now() + Duration::from_millis(MOUNT_MS_MAX);
    let failed = |volume: &NfsMount, why: String| NoVolume { volume: volume.volume.clone(), why };
    let slave = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| mount(None::<&str>, "/", None::<&str>, slave, None::<&str>))
        .map_err(|errno| failed(first, format!("cannot create a mount namespace: {}", errno.desc())))?;
    let mut helpers = Vec::new();
    for volume in volumes {
        let started = start(MOUNT, volume).map_err(|error| failed(volume, error.to_string()))?;
        helpers.push((volume, Helper(started)));
    }
    for (volume, helper) in &mut helpers {
        helper.finish(deadline).map_err(|why| failed(volume, why))?;
    }
    Ok(())
}

/// Aborts pending requests to an unresponsive server. Blocked processes get an error and lose their unwritten data.
/// Like `umount -f`, this affects every user of the same file system on this machine. Does not wait: the caller must
/// reap the helpers.
pub fn give_up(volumes: &[NfsMount]) {
    for volume in volumes {
        let _ = start(GIVE_UP, volume);
    }
}

/// Whether a process outside this shim's pod has one of these volumes mounted.
pub fn is_shared(volumes: &[NfsMount]) -> bool {
    let own: Vec<MountInfo> = proc::mounts().collect();
    let devices: HashSet<&str> = volumes.iter().filter_map(|volume| device(&own, &volume.path)).collect();
    // The pod's containers have their own mount namespaces, which also contain these mounts.
    let own = std::process::id().cast_signed();
    let mut seen: HashSet<u64> = proc::children(own).into_iter().chain([own]).map(namespace).collect();
    let mut others = all_processes().into_iter().flatten();
    // Check each mount namespace once, skipping processes that cannot be inspected.
    others.any(|process| {
        process.as_ref().is_ok_and(|process| seen.insert(namespace(process.pid)))
            && proc::mounts_of(process).any(|mount| devices.contains(&*mount.majmin))
    })
}

fn namespace(process: i32) -> u64 {
    fs::metadata(format!("/proc/{process}/ns/mnt")).map_or(0, |found| found.ino())
}

/// Returns the device number of the topmost mount on `path`.
fn device<'a>(mounts: &'a [MountInfo], path: &Path) -> Option<&'a str> {
    mounts.iter().rfind(|mount| mount.mount_point == path).map(|mount| &*mount.majmin)
}

fn start(what: &str, volume: &NfsMount) -> io::Result<Child> {
    let volume = serde_json::to_string(volume)?;
    let mut command = Command::new(EXECUTABLE);
    command.arg(Role::Nfs.name()).arg(what).arg(volume).env_clear();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()
}

/// A helper process that talks to a server. It is killed on drop.
struct Helper(Child);

impl Helper {
    /// Waits for the helper to exit. Any output is its error message.
    fn finish(&mut self, deadline: Instant) -> Result<(), String> {
        let silent = || format!("the server did not answer within {} s", MOUNT_MS_MAX / 1000);
        let Some(mut pipe) = self.0.stdout.take() else {
            return Err("cannot read the mount helper's output".to_owned());
        };
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO);
            match poll(&mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)], timeout) {
                Ok(0) => return Err(silent()),
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.desc().to_owned()),
                Ok(_) => break,
            }
        }
        // The helper prints only just before it exits.
        let mut why = String::new();
        let outcome = pipe.read_to_string(&mut why).and_then(|_| self.0.wait());
        match outcome {
            Ok(status) if status.success() => Ok(()),
            Ok(status) if why.is_empty() => Err(format!("the mount helper failed: {status}")),
            Ok(_) => Err(why),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Do not wait: a helper that is stuck in the kernel exits later.
        let _ = self.0.kill();
    }
}

/// The entry point of the helper process.
pub fn helper(what: &str, volume: &str) -> io::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    let volume: NfsMount = serde_json::from_str(volume)?;
    if what == GIVE_UP {
        // This fails with EBUSY while the mount is in use, but still aborts the pending requests.
        let _ = umount2(&volume.path, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW);
        return Ok(());
    }
    if let Err(why) = mount_one(&volume) {
        print!("{why}");
        std::process::exit(1);
    }
    Ok(())
}

fn mount_one(volume: &NfsMount) -> Result<(), String> {
    let plan = Plan::of(&volume.options, volume.read_only)?;
    let host = volume.server.trim_start_matches('[').trim_end_matches(']');
    let source = if host.contains(':') { format!("[{host}]") } else { host.to_owned() } + ":" + &volume.export;
    let addresses: Vec<SocketAddr> = (host, 0)
        .to_socket_addrs()
        .map_err(|error| format!("cannot find the address of the server {host:?}: {error}"))?
        .collect();
    let mut failed = None;
    for address in &addresses {
        for version in &plan.versions {
            let data = plan.data(version, address);
            match mount(Some(&*source), &volume.path, Some("nfs"), plan.flags, Some(&*data)) {
                Ok(()) => return if plan.read_only { make_read_only(volume, plan.flags) } else { Ok(()) },
                // The server or this kernel supports only older versions.
                Err(errno @ (Errno::EPROTONOSUPPORT | Errno::EINVAL)) => failed = failed.or(Some(errno)),
                Err(errno) => {
                    failed = Some(errno);
                    break;
                }
            }
        }
    }
    Err(format!("{}: {source}", failed.map_or("the server has no address".to_owned(), |errno| reason(errno, &plan))))
}

/// Makes only this mount read-only. Other pods may mount the same export read-write.
fn make_read_only(volume: &NfsMount, flags: MsFlags) -> Result<(), String> {
    let flags = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(None::<&str>, &volume.path, None::<&str>, flags, None::<&str>)
        .map_err(|errno| format!("cannot be made read-only: {}", errno.desc()))
}

/// Describes an error, using the message of `mount.nfs` if it has one.
fn reason(errno: Errno, plan: &Plan) -> String {
    match errno {
        Errno::ENODEV => "the kernel of this machine has no NFS client".to_owned(),
        Errno::EPERM => "this node is not permitted to mount: its agent must run as root".to_owned(),
        Errno::EACCES => "access denied by server".to_owned(),
        Errno::EPROTONOSUPPORT => format!("the server supports none of the versions {}", plan.versions.join(", ")),
        Errno::EINVAL => "an incorrect mount option was specified".to_owned(),
        errno => format!("mounting failed, reason given by server: {}", errno.desc()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filesystem_of_a_path_is_the_topmost_mount() {
        let mounts = b"22 1 8:1 / / rw - ext4 /dev/sda rw\n\
                      40 22 0:51 / /a\\040b/v rw,relatime shared:1 - nfs4 s:/x rw\n\
                      41 40 0:52 / /a\\040b/v rw - nfs4 s:/y rw\n";
        let mounts: Vec<MountInfo> = proc::read_mounts(&mounts[..]).collect();
        assert_eq!(device(&mounts, Path::new("/a b/v")), Some("0:52"));
        assert_eq!(device(&mounts, Path::new("/a b")), None);
    }
}
