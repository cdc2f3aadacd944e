//! Mounts that are made after libcontainer has created the container, and before its program starts.
//!
//! libcontainer creates links and device nodes in `/dev` after it has mounted everything, and fails if they exist. So
//! it gets no volume at `/dev` or at one of those paths. Nothing is ever created in such a volume, which is usually the
//! host's own `/dev`. Called by `launch`, in a single-threaded process.
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use libcontainer::syscall::linux::{
    AT_EMPTY_PATH, AT_RECURSIVE, MOUNT_ATTR_RDONLY, MOVE_MOUNT_F_EMPTY_PATH, MountAttr,
};
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::Mode;

use super::config::{Access, Bind};
use super::error::{Context, OciError};
use super::root::{open_exactly, open_tree};
use crate::Propagation;

const DEV: &str = "/dev";
/// What libcontainer creates in `/dev`.
const CREATED: [&str; 12] =
    ["fd", "full", "kcore", "null", "ptmx", "random", "stderr", "stdin", "stdout", "tty", "urandom", "zero"];

/// Splits a container's mounts into those that libcontainer makes and those for [`mount`].
pub fn split(binds: Vec<Bind>) -> (Vec<Bind>, Vec<Bind>) {
    let dev = binds.iter().rfind(|bind| bind.destination == Path::new(DEV)).map(|bind| bind.propagation);
    let created = CREATED.map(|name| Path::new(DEV).join(name));
    let (mut late, early): (Vec<Bind>, Vec<Bind>) = binds.into_iter().partition(|bind| match dev {
        Some(_) => bind.destination.starts_with(DEV),
        None => created.contains(&bind.destination),
    });
    // The pod's shared memory would propagate, and hide the host's.
    late.retain(|bind| !bind.implicit || dev != Some(Propagation::Bidirectional));
    late.sort_by_key(|bind| bind.destination.components().count());
    (early, late)
}

/// Mounts `binds` in the container whose main process `pid` is waiting to be started.
pub fn mount(pid: i32, binds: &[Bind]) -> Result<(), OciError> {
    if binds.is_empty() {
        return Ok(());
    }
    let failed = |bind: &Bind| format!("cannot mount {}", bind.destination.display());
    let trees = binds.iter().map(|bind| tree(bind).context(|| failed(bind))).collect::<Result<Vec<_>, _>>()?;
    let what = || "cannot enter the container's mount namespace";
    let own = File::open("/proc/self/ns/mnt").context(what)?;
    let theirs = File::open(format!("/proc/{pid}/ns/mnt")).context(what)?;
    let dir = std::env::current_dir().context(what)?;
    setns(&theirs, CloneFlags::CLONE_NEWNS).context(what)?;
    let mounted = binds.iter().zip(&trees).try_for_each(|(bind, tree)| match attach(tree, &bind.destination) {
        Err(_) if bind.implicit => Ok(()),
        attached => attached.context(|| failed(bind)),
    });
    setns(&own, CloneFlags::CLONE_NEWNS).context(what)?;
    std::env::set_current_dir(dir).context(what)?;
    mounted
}

fn tree(bind: &Bind) -> io::Result<OwnedFd> {
    // Opening a device for reading can block or have side effects.
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let tree = open_tree(&open(&bind.source, flags, Mode::empty())?)?;
    let reach = match bind.access {
        Access::Writable => return Ok(tree),
        Access::ReadOnly => AT_EMPTY_PATH,
        Access::RecursiveReadOnly => AT_EMPTY_PATH | AT_RECURSIVE,
    };
    let attributes = MountAttr { attr_set: MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    create_syscall()
        .mount_setattr(tree.as_fd(), Path::new(""), reach, &attributes, size_of::<MountAttr>())
        .map_err(io::Error::other)?;
    Ok(tree)
}

fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    if target.symlink_metadata().is_err() {
        return Err(io::Error::other("it does not exist, and no mount point is created in a volume at /dev"));
    }
    let (parent, name) = locate(target)?;
    create_syscall()
        .move_mount(tree.as_fd(), None, parent.as_fd(), Some(name), MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(io::Error::other)
}

/// Opens the directory of a mount point. The pod may have put links into its volume, and following one would get a
/// mount past libcontainer's checks, such as onto `/proc`.
fn locate(target: &Path) -> io::Result<(File, &str)> {
    let name = target.file_name().and_then(|name| name.to_str());
    let (parent, name) = target.parent().zip(name).ok_or(io::ErrorKind::InvalidInput)?;
    Ok((open_exactly(parent)?, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_is_not_reached_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("/", volume.join("way")).unwrap();
        assert!(locate(&volume.join("way")).is_ok());
        assert!(locate(&volume.join("way/proc")).is_err());
    }

    #[test]
    fn libcontainer_gets_no_mount_that_it_would_write_to() {
        let late = |paths: &[&str], propagation| {
            let bind = |path: &&str| Bind {
                destination: (*path).into(),
                implicit: *path == "/dev/shm",
                propagation,
                ..Bind::default()
            };
            let (_, late) = split(paths.iter().map(bind).collect());
            late.iter().map(|bind| bind.destination.display().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(late(&["/dev/shm", "/dev/net", "/dev/random"], Propagation::None), ["/dev/random"]);
        let whole = ["/dev/shm", "/dev", "/devices", "/dev/net"];
        assert_eq!(late(&whole, Propagation::None), ["/dev", "/dev/shm", "/dev/net"]);
        assert_eq!(late(&whole, Propagation::Bidirectional), ["/dev", "/dev/net"]);
    }
}
