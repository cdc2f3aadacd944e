//! Resolves and bind-mounts the source of a [`Mount`], safely even if containers can write to the volume.
//!
//! ```text
//! source ──open──> descriptor ──openat2(sub_path, RESOLVE_BENEATH)──> descriptor ──mount /proc/self/fd/N──> staging ──> container
//! ```
//! The open is the check, so the file that was checked is the file that is mounted. The pod's shim calls this in
//! the sandbox's mount namespace, because tmpfs volumes exist only there. `sub_path` must never be resolved in any
//! other way.
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, mkdirat};

use super::{Mount, RuntimeError};

/// How many times to try a lookup that the kernel aborts because of a concurrent rename.
const LOOKUP_TRIES: u32 = 128;

impl Mount {
    /// Opens the mount source with `O_PATH`, creating missing directories if `create_sub_path` is set.
    ///
    /// # Errors
    /// [`RuntimeError::Config`] with a message for the pod's owner if `sub_path` does not exist or escapes `source`.
    pub fn open_source(&self) -> Result<OwnedFd, RuntimeError> {
        let refused = |why: &str| {
            let sub_path = self.sub_path.clone().unwrap_or_default();
            RuntimeError::Config(format!(
                "cannot mount subPath {:?} at {}: {why}",
                sub_path.display(),
                self.destination.display()
            ))
        };
        match self.find_source() {
            Ok(found) => found.ok_or_else(|| refused("there is no such file or directory in the volume")),
            Err(RuntimeError::Config(why)) => Err(refused(&why)),
            Err(error) => Err(error),
        }
    }

    /// Like [`Mount::open_source`], but returns `None` if `sub_path` does not exist. Errors give the cause without
    /// naming the mount.
    pub fn find_source(&self) -> Result<Option<OwnedFd>, RuntimeError> {
        let refused = |why: &str| RuntimeError::Config(why.to_owned());
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let root = open(&self.source, flags, Mode::empty())
            .map_err(|errno| RuntimeError::io("cannot mount", &self.source)(errno.into()))?;
        let Some(sub_path) = &self.sub_path else { return Ok(Some(root)) };
        let parts = parts(sub_path).ok_or_else(|| refused("it must be relative and without '..'"))?;
        let path: PathBuf = parts.iter().collect();
        if path.as_os_str().is_empty() {
            return Ok(Some(root));
        }
        let find = |path: &Path| match beneath(&root, path, flags) {
            Err(Errno::ENOENT) if self.create_sub_path => make(&root, path),
            found => found,
        };
        let found = match find(&path) {
            Err(Errno::EXDEV) => without_links(&self.source, &path).map_or(Err(Errno::EXDEV), |path| find(&path)),
            found => found,
        };
        let why = match found {
            Ok(found) => return Ok(Some(found)),
            Err(Errno::ENOENT) => return Ok(None),
            Err(Errno::EXDEV) => "it points outside its volume",
            Err(Errno::EROFS) => "there is no such file or directory in the volume, which is read-only",
            Err(Errno::ELOOP) => "a symbolic link in it cannot be resolved",
            Err(Errno::ENOTDIR) => "a part of it is not a directory",
            Err(errno) => errno.desc(),
        };
        Err(refused(why))
    }

    /// Recursively bind-mounts the source on `at`, creating `at` if needed. `at` must belong to the runtime and not be
    /// writable by any container. It is then safe to pass to code that resolves paths again.
    pub fn bind(&self, at: &Path) -> Result<(), RuntimeError> {
        let source = self.open_source()?;
        let stat = fstat(&source).map_err(|errno| RuntimeError::io("cannot stat", &self.source)(errno.into()))?;
        let is_dir = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR;
        let made = if is_dir {
            std::fs::create_dir_all(at)
        } else {
            std::fs::OpenOptions::new().write(true).create(true).truncate(false).open(at).map(drop)
        };
        made.map_err(RuntimeError::io("cannot create", at))?;
        let from = format!("/proc/self/fd/{}", source.as_raw_fd());
        mount(Some(from.as_str()), at, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
            .map_err(|errno| RuntimeError::io("cannot mount", &self.source)(errno.into()))
    }
}

/// Splits a relative path into its components. Returns `None` if it is absolute or contains `..`.
fn parts(path: &Path) -> Option<Vec<&std::ffi::OsStr>> {
    path.components()
        .filter(|part| *part != Component::CurDir)
        .map(|part| match part {
            Component::Normal(name) => Some(name),
            _ => None,
        })
        .collect()
}

/// Resolves the links in the existing part of `path` as the host sees them, like the kubelet. Returns the result relative
/// to `source`, if it is inside. A container can change that at any time, so it must still be opened with [`beneath`].
fn without_links(source: &Path, path: &Path) -> Option<PathBuf> {
    let (existing, resolved) =
        path.ancestors().find_map(|part| Some((part, source.join(part).canonicalize().ok()?)))?;
    let inside = resolved.strip_prefix(source.canonicalize().ok()?).ok()?;
    Some(Path::new(".").iter().chain(inside).chain(path.strip_prefix(existing).ok()?).collect())
}

/// Opens a path without leaving `root` through `..` or a link, even during concurrent renames.
fn beneath(root: &OwnedFd, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    look_up(root, path, flags, ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS)
}

/// Repeats `openat2`, which refuses a confined path with `..` during any mount or rename on the machine.
pub(crate) fn look_up(root: &impl AsFd, path: &Path, flags: OFlag, resolve: ResolveFlag) -> nix::Result<OwnedFd> {
    let mut found = Err(Errno::EAGAIN);
    for _ in 0..LOOKUP_TRIES {
        found = openat2(root, path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(resolve));
        if !matches!(found, Err(Errno::EAGAIN | Errno::EINTR)) {
            break;
        }
    }
    found
}

/// Creates the missing directories one by one, each relative to an open descriptor of its parent.
fn make(root: &OwnedFd, path: &Path) -> nix::Result<OwnedFd> {
    // Copy the volume's mode, as the kubelet does. Otherwise a non-root container could not write there.
    let mode = Mode::from_bits_truncate(fstat(root)?.st_mode & 0o7777);
    let mut reached = PathBuf::new();
    let mut parent: Option<OwnedFd> = None;
    for name in path {
        reached.push(name);
        let at = parent.as_ref().unwrap_or(root);
        let next = match beneath(root, &reached, OFlag::O_PATH | OFlag::O_DIRECTORY) {
            Err(Errno::ENOENT) => make_one(at, name, mode)?,
            found => found?,
        };
        parent = Some(next);
    }
    parent.ok_or(Errno::ENOENT)
}

fn make_one(at: &impl AsFd, name: &std::ffi::OsStr, mode: Mode) -> nix::Result<OwnedFd> {
    let made = match mkdirat(at, name, Mode::S_IRWXU) {
        // Created concurrently, or a dangling link.
        Err(Errno::EEXIST) => false,
        made => made.map(|()| true)?,
    };
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let directory = openat(at, name, flags, Mode::empty())?;
    if made {
        fchmod(&directory, mode)?;
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use phalanx_test_support::skip;

    fn below(source: &Path, sub_path: &str, create: bool) -> Result<PathBuf, String> {
        let mount = Mount {
            source: source.to_owned(),
            sub_path: Some(sub_path.into()),
            create_sub_path: create,
            destination: "/in".into(),
            ..Mount::default()
        };
        let opened = mount.open_source().map_err(|error| error.to_string())?;
        Ok(std::fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd())).unwrap())
    }

    /// Creates a volume next to files that its containers must not reach.
    fn volume() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("volume/data/deep")).unwrap();
        std::fs::create_dir(root.join("host")).unwrap();
        std::fs::write(root.join("host/shadow"), "hush").unwrap();
        (dir, root.join("volume"))
    }

    #[test]
    fn links_are_followed_inside_a_volume_and_never_out_of_it() {
        let (_dir, volume) = volume();
        symlink("data", volume.join("inside")).unwrap();
        symlink("../host", volume.join("up")).unwrap();
        symlink("/", volume.join("root")).unwrap();
        symlink(volume.parent().unwrap().join("host/shadow"), volume.join("data/absolute")).unwrap();
        symlink("/proc/self/cwd", volume.join("magic")).unwrap();
        symlink("nothing", volume.join("dangling")).unwrap();
        assert_eq!(below(&volume, "inside/deep", false), Ok(volume.join("data/deep")));
        assert_eq!(below(&volume, "./data//deep/", false), Ok(volume.join("data/deep")));
        for create in [false, true] {
            for hostile in ["up", "up/shadow", "root", "root/etc", "data/absolute", "magic", "up/new", "root/tmp/new"] {
                let refused = below(&volume, hostile, create).unwrap_err();
                assert!(refused.ends_with("it points outside its volume"), "{hostile}: {refused}");
            }
            for hostile in ["../host", "/etc", "data/../../host", ".."] {
                assert!(below(&volume, hostile, create).unwrap_err().contains("without '..'"), "{hostile}");
            }
        }
        assert!(below(&volume, "dangling", true).is_err());
        assert!(!volume.parent().unwrap().join("host/new").exists());
    }

    #[test]
    fn link_may_take_any_way_back_into_its_volume() {
        let (_dir, volume) = volume();
        symlink(volume.join("data"), volume.join("absolute")).unwrap();
        symlink("../volume/data", volume.join("around")).unwrap();
        symlink(&volume, volume.join("itself")).unwrap();

        assert_eq!(below(&volume, "absolute/deep", false), Ok(volume.join("data/deep")));
        assert_eq!(below(&volume, "around", false), Ok(volume.join("data")));
        assert_eq!(below(&volume, "itself", false), Ok(volume.clone()));
        assert_eq!(below(&volume, "absolute/new/er", true), Ok(volume.join("data/new/er")));
    }

    #[test]
    fn missing_path_is_created_like_the_volume_or_reported() {
        let (_dir, volume) = volume();
        std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o2777)).unwrap();
        let missing = below(&volume, "logs/web", false).unwrap_err();
        assert_eq!(
            missing,
            "cannot mount subPath \"logs/web\" at /in: there is no such file or directory in the volume"
        );
        assert_eq!(below(&volume, "logs/web", true), Ok(volume.join("logs/web")));
        for made in ["logs", "logs/web"] {
            assert_eq!(std::fs::metadata(volume.join(made)).unwrap().permissions().mode() & 0o7777, 0o2777);
        }
        std::fs::write(volume.join("file"), "").unwrap();
        assert!(below(&volume, "file/x", true).unwrap_err().ends_with("a part of it is not a directory"));
    }

    /// A container swaps a directory for a link to the host's files, as fast as it can.
    #[test]
    fn swap_between_check_and_use_has_no_effect() {
        let (_dir, volume) = volume();
        let (trap, outside) = (volume.join("trap"), volume.parent().unwrap().join("host"));
        symlink("../host", &trap).unwrap();
        let over = AtomicBool::new(false);
        let swaps = std::thread::scope(|scope| {
            let swapper = scope.spawn(|| {
                let mut swaps = 0;
                while !over.load(Ordering::Relaxed) {
                    nix::fcntl::renameat2(
                        nix::fcntl::AT_FDCWD,
                        &trap,
                        nix::fcntl::AT_FDCWD,
                        &volume.join("data"),
                        nix::fcntl::RenameFlags::RENAME_EXCHANGE,
                    )
                    .unwrap();
                    swaps += 1;
                }
                swaps
            });
            for round in 0..2_000 {
                if let Ok(found) = below(&volume, &format!("data/new{round}"), true) {
                    assert!(!found.starts_with(&outside), "escaped to {found:?}");
                }
            }
            over.store(true, Ordering::Relaxed);
            swapper.join().unwrap()
        });
        assert!(swaps > 0);
        assert_eq!(std::fs::read_dir(outside).unwrap().count(), 1, "something was made outside of the volume");
    }

    /// Runs in a mount namespace that ends with the test's thread.
    #[test]
    fn resolved_source_is_the_one_mounted() {
        if !nix::unistd::geteuid().is_root() {
            return skip("root");
        }
        let (_dir, volume) = volume();
        std::fs::write(volume.join("data/key"), "value").unwrap();
        let staging = volume.parent().unwrap().join("staging");
        std::fs::create_dir(&staging).unwrap();
        std::thread::scope(|scope| {
            let mounted = scope.spawn(|| {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
                let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
                mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
                let of = |sub_path: &str| Mount {
                    source: volume.clone(),
                    sub_path: Some(sub_path.into()),
                    ..Mount::default()
                };
                of("data").bind(&staging.join("0")).unwrap();
                of("data/key").bind(&staging.join("1")).unwrap();
                (
                    std::fs::read_to_string(staging.join("0/key")).unwrap(),
                    std::fs::read_to_string(staging.join("1")).unwrap(),
                )
            });
            assert_eq!(mounted.join().unwrap(), ("value".to_owned(), "value".to_owned()));
        });
        assert!(!staging.join("0/key").exists(), "the mount was seen outside of its namespace");
    }
}
