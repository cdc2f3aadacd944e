//! Creates a container's missing working directory where the container will see it, as runc does after all mounts.
//!
//! libcontainer creates none. So the path is resolved here beforehand, through the staged mounts instead of the files
//! of the image that they will hide. Called by `launch`.
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use super::config::{Access, Bind};
use super::root::{SYSTEM, make_entry, open_below, walk};

/// Creates `path` in the `root`, or in those of `binds` that it leads into. New directories belong to `owner`.
pub fn make(root: &Path, binds: &[Bind], path: &Path, owner: u32) -> io::Result<()> {
    let root = File::open(root)?;
    let made = walk(path, |at, name, _| {
        if binds.iter().any(|bind| bind.destination == at.join(name)) {
            return Ok(None);
        }
        match binds.iter().rev().find_map(|bind| Some((bind, at.strip_prefix(&bind.destination).ok()?))) {
            // A file server may refuse root although the directory exists. libcontainer reports it if it does not.
            Some((bind, below)) => Ok(make_in(bind, below, name, owner).unwrap_or_default()),
            None if SYSTEM.iter().any(|system| at.starts_with(system)) => Ok(None),
            None => make_entry(&open_below(&root, at)?, name, true, owner),
        }
    });
    made.map(drop)
}

/// Like [`make_entry`], in the directory `below` of a mount.
fn make_in(bind: &Bind, below: &Path, name: &OsStr, owner: u32) -> io::Result<Option<OsString>> {
    let top = open(&bind.source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let parent = open_below(&top, &Path::new("/").join(below))?;

    // A volume at /dev is usually the host's.
    if bind.access != Access::Writable || bind.destination == Path::new("/dev") {
        return Ok(readlinkat(&parent, name).ok());
    }

    match make_entry(&parent, name, true, owner) {
        // The volume is ID-mapped for the pod's user namespace, which does not contain the host's root.
        Err(error) if error.raw_os_error() == Some(Errno::EOVERFLOW as i32) => {
            let group = setfsgid(Gid::from_raw(owner));
            let user = setfsuid(Uid::from_raw(owner));
            let made = make_entry(&parent, name, true, 0);
            setfsuid(user);
            setfsgid(group);
            made
        }
        made => made,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directory_is_created_where_links_and_mounts_lead() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for made in ["root", "shm", "data", "conf"] {
            fs::create_dir(at(made)).unwrap();
        }
        symlink("/data/current", at("root/app")).unwrap();
        symlink("/data/releases/1", at("data/current")).unwrap();
        symlink("/srv", at("conf/out")).unwrap();
        let bind = |source: &str, destination: &str, access| Bind {
            source: at(source),
            destination: destination.into(),
            access,
            ..Bind::default()
        };
        let binds = [
            bind("shm", "/dev/shm", Access::Writable),
            bind("data", "/data", Access::Writable),
            bind("conf", "/data/conf", Access::ReadOnly),
        ];

        for path in ["/dev/shm/work", "/app/logs", "/data/conf/new", "/data/conf/out/www"] {
            make(&at("root"), &binds, Path::new(path), 0).unwrap();
        }

        for made in ["shm/work", "data/releases/1/logs", "root/srv/www"] {
            assert!(at(made).is_dir(), "{made}");
        }
        assert!(!at("conf/new").exists() && !at("data/data").exists());
    }
}
