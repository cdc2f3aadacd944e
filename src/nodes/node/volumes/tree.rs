//! Removes and measures untrusted directory trees, with any depth, permissions and symlinks.
//!
//! All access is relative to a directory descriptor, and symlinks are never followed. Must never cross into another
//! mount, because what a pod has mounted there belongs to the host. The starting paths are the agent's own.
use std::collections::HashSet;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{FchmodatFlags, FileStat, Mode, SFlag, fchmod, fchmodat, fstat, fstatat};
use nix::unistd::{Gid, UnlinkatFlags, fchown, fchownat, unlinkat};

/// The number of directory entries that are held in memory at a time.
const NAMES_PER_BATCH: usize = 4096;
/// The maximum depth. No legitimate tree is deeper.
const LEVELS_MAX: usize = 512;
/// The kubelet's group permissions for files and directories.
const GROUP_FILE: Mode = Mode::S_IRGRP.union(Mode::S_IWGRP);
const GROUP_DIRECTORY: Mode = Mode::S_IRWXG.union(Mode::S_ISGID);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Removes a tree, a file or a symlink. Succeeds if it does not exist.
///
/// Subdirectories are moved to the top before they are emptied, so that depth costs neither stack nor descriptors.
pub fn remove(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    };
    let name = CString::new(name.as_encoded_bytes())?;
    let parent = match open(parent, directory(), Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(()),
        parent => parent?,
    };
    if unlink(&parent, &name)? {
        return Ok(());
    }
    let top = enter(&parent, &name)?;
    loop {
        let names = names(&top, NAMES_PER_BATCH)?;
        if names.is_empty() {
            break;
        }
        for name in names {
            if !unlink(&top, &name)? {
                raise(&top, &name)?;
            }
        }
    }
    drop(top);
    Ok(unlinkat(&parent, name.as_c_str(), UnlinkatFlags::RemoveDir)?)
}

/// Removes a directory after moving its subdirectories up to `top`.
fn raise(top: &OwnedFd, name: &CString) -> io::Result<()> {
    let directory = enter(top, name)?;
    loop {
        let names = names(&directory, NAMES_PER_BATCH)?;
        if names.is_empty() {
            break;
        }
        for name in names {
            if unlink(&directory, &name)? {
                continue;
            }
            // Moving a directory changes its `..`, which requires write permission.
            drop(enter(&directory, &name)?);
            renameat(&directory, name.as_c_str(), top, format!(".removed-{:032x}", rand::random::<u128>()).as_str())?;
        }
    }
    // Close it first: the last process that has it open pays for freeing it.
    drop(directory);
    Ok(unlinkat(top, name.as_c_str(), UnlinkatFlags::RemoveDir)?)
}

/// Unlinks a file. Returns `false` if it is a directory.
fn unlink(at: &OwnedFd, name: &CString) -> io::Result<bool> {
    match unlinkat(at, name.as_c_str(), UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(Errno::EISDIR) => Ok(false),
        // POSIX returns `EPERM` for a directory; Linux returns it for a file that may not be removed.
        Err(Errno::EPERM) if is_dir(at, name)? => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn is_dir(at: &OwnedFd, name: &CString) -> nix::Result<bool> {
    let stat = fstatat(at, name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    Ok(type_of(&stat) == SFlag::S_IFDIR)
}

/// Opens a directory and gives its owner full access.
fn enter(at: &OwnedFd, name: &CString) -> io::Result<OwnedFd> {
    let stat = fstatat(at, name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    if !Mode::from_bits_truncate(stat.st_mode).contains(Mode::S_IRWXU) {
        // Root does not need this. If it fails for another user, the next call reports the error.
        let _ = fchmodat(at, name.as_c_str(), Mode::S_IRWXU, FchmodatFlags::NoFollowSymlink);
    }
    descend(at, name).map_err(|errno| match errno {
        Errno::EXDEV => io::Error::other(format!("something is still mounted on {}", name.to_string_lossy())),
        errno => errno.into(),
    })
}

fn directory() -> OFlag {
    OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC
}

/// Opens a directory, but not a symlink or a mount point (`EXDEV`).
fn descend(at: &OwnedFd, name: &CString) -> nix::Result<OwnedFd> {
    super::kernel::open_unmounted(at, name, directory())
}

/// The first `max` names in a directory.
fn names(of: &impl AsFd, max: usize) -> nix::Result<Vec<CString>> {
    let mut listed = Dir::openat(of, ".", directory(), Mode::empty())?;
    let names = listed.iter().filter(|entry| !entry.as_ref().is_ok_and(|entry| is_self(entry.file_name().to_bytes())));
    names.take(max).map(|entry| entry.map(|entry| entry.file_name().to_owned())).collect()
}

fn is_self(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

/// Calls `visit` with each entry below an open directory and with the entry's parent. Skips entries that have
/// disappeared or are unreadable. Returns `false` if the tree is deeper than [`LEVELS_MAX`], so that the walk is
/// incomplete.
fn walk(top: OwnedFd, mut visit: impl FnMut(&OwnedFd, &CString, &FileStat) -> nix::Result<()>) -> nix::Result<bool> {
    // Keep every level open, so that a concurrent rename cannot redirect the walk.
    let mut levels = vec![(names(&top, usize::MAX)?, top)];
    while let Some((left, at)) = levels.last_mut() {
        let Some(name) = left.pop() else {
            levels.pop();
            continue;
        };
        let Ok(stat) = fstatat(&*at, name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW) else { continue };
        visit(at, &name, &stat)?;
        if type_of(&stat) != SFlag::S_IFDIR {
            continue;
        }
        if let Ok(next) = descend(at, &name) {
            if levels.len() == LEVELS_MAX {
                return Ok(false);
            }
            levels.push((names(&next, usize::MAX).unwrap_or_default(), next));
        }
    }
    Ok(true)
}

fn type_of(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT
}

/// Opens each file and directory below `path` and passes it to `visit`.
pub fn each_file(path: &Path, mut visit: impl FnMut(&File) -> io::Result<()>) -> io::Result<()> {
    let whole = walk(open(path, directory(), Mode::empty())?, |at, name, stat| {
        if !matches!(type_of(stat), SFlag::S_IFREG | SFlag::S_IFDIR) {
            return Ok(());
        }
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        match openat(at, name.as_c_str(), flags, Mode::empty()) {
            Err(Errno::ENOENT) => Ok(()),
            file => visit(&File::from(file?))
                .map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(Errno::EIO as i32))),
        }
    })?;
    if whole { Ok(()) } else { Err(too_deep()) }
}

fn too_deep() -> io::Error {
    io::Error::other(format!("directories are nested deeper than {LEVELS_MAX} levels"))
}

/// Disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// [`u64::MAX`] where directories are nested too deep to be measured.
    pub bytes: u64,
    pub inodes: u64,
}

impl std::ops::AddAssign for DiskUse {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

/// The disk usage of a tree, counting each file once. A tree deeper than `LEVELS_MAX` counts as the maximum, so that
/// data cannot be hidden there.
///
/// Containers may change the tree meanwhile. Entries that have disappeared or are unreadable do not count.
pub fn usage(path: &Path) -> io::Result<DiskUse> {
    let mut used = DiskUse::default();
    let mut linked = HashSet::new();
    let whole = walk(open(path, directory(), Mode::empty())?, |_, _, stat| {
        let once = type_of(stat) == SFlag::S_IFDIR || stat.st_nlink < 2 || linked.insert((stat.st_dev, stat.st_ino));
        if once {
            used +=
                DiskUse { bytes: u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(BLOCK_BYTES), inodes: 1 };
        }
        Ok(())
    })?;
    if !whole {
        used.bytes = u64::MAX;
    }
    Ok(used)
}

/// Applies `fsGroup` to a tree: the group gets read and write access, and new files inherit it. Unless `always` is set,
/// does nothing if the root already matches (`fsGroupChangePolicy`).
pub fn give(path: &Path, group: u32, always: bool) -> io::Result<()> {
    let top = open(path, directory(), Mode::empty())?;
    let found = fstat(&top)?;
    let wanted = Mode::from_bits_truncate(found.st_mode) | GROUP_DIRECTORY;
    if !always && found.st_gid == group && wanted == Mode::from_bits_truncate(found.st_mode) {
        return Ok(());
    }
    let gid = Some(Gid::from_raw(group));
    let whole = walk(top.try_clone()?, |at, name, stat| {
        let gone = |result: nix::Result<()>| if result == Err(Errno::ENOENT) { Ok(()) } else { result };
        gone(fchownat(at, name.as_c_str(), None, gid, AtFlags::AT_SYMLINK_NOFOLLOW))?;
        let more = match type_of(stat) {
            SFlag::S_IFLNK => return Ok(()),
            SFlag::S_IFDIR => GROUP_DIRECTORY,
            _ => GROUP_FILE,
        };
        let mode = Mode::from_bits_truncate(stat.st_mode) | more;
        gone(fchmodat(at, name.as_c_str(), mode, FchmodatFlags::NoFollowSymlink))
    })?;
    if !whole {
        return Err(too_deep());
    }
    // Change the root last, so that it marks the work as complete.
    fchown(&top, None, gid)?;
    Ok(fchmod(&top, wanted)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use phalanx_test_support::skip;

    /// Creates nested directories, deeper than `PATH_MAX` allows.
    fn nest(top: &Path, levels: usize) {
        let mut at = open(top, directory(), Mode::empty()).unwrap();
        for _ in 0..levels {
            nix::sys::stat::mkdirat(&at, "deeper-and-deeper", Mode::S_IRWXU).unwrap();
            at = nix::fcntl::openat(&at, "deeper-and-deeper", directory(), Mode::empty()).unwrap();
        }
    }

    #[test]
    fn awkward_tree_is_removed_without_following_links() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, outside) = (dir.path().join("tree"), dir.path().join("outside"));
        fs::create_dir_all(tree.join("locked/inner/most")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "kept").unwrap();
        for (at, link) in [(tree.join("out"), &outside), (tree.join("locked/inner/out"), &outside)] {
            symlink(link, at).unwrap();
        }
        symlink("nowhere", tree.join("dangling")).unwrap();
        fs::hard_link(outside.join("kept"), tree.join("hard")).unwrap();
        nix::unistd::mkfifo(&tree.join("fifo"), Mode::S_IRUSR).unwrap();
        for number in 0..NAMES_PER_BATCH + 10 {
            fs::write(tree.join(number.to_string()), "").unwrap();
        }
        for shut in ["locked/inner/most", "locked/inner", "locked", ""] {
            fs::set_permissions(tree.join(shut), fs::Permissions::from_mode(0o000)).unwrap();
        }
        remove(&tree).unwrap();
        assert!(!tree.exists());
        assert_eq!(fs::read_to_string(outside.join("kept")).unwrap(), "kept");
        remove(&tree).unwrap();
        symlink(&outside, &tree).unwrap();
        remove(&tree).unwrap();
        assert!(outside.join("kept").exists() && tree.symlink_metadata().is_err());
    }

    #[test]
    fn deep_tree_does_not_exhaust_stack_or_descriptors() {
        // Some disks take milliseconds for each directory.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let tree = dir.path().join("tree");
        fs::create_dir(&tree).unwrap();
        nest(&tree, 5_000);
        assert_eq!(usage(&tree).unwrap().bytes, u64::MAX);
        remove(&tree).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn usage_does_not_follow_links() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, outside) = (dir.path().join("tree"), dir.path().join("outside"));
        fs::create_dir_all(tree.join("a/b")).unwrap();
        fs::create_dir(&outside).unwrap();
        let empty = usage(&tree).unwrap();
        let mebibyte = vec![1; 1024 * 1024];
        fs::write(outside.join("big"), &mebibyte).unwrap();
        symlink(&outside, tree.join("link")).unwrap();
        fs::write(tree.join("a/b/file"), &mebibyte).unwrap();
        fs::hard_link(tree.join("a/b/file"), tree.join("again")).unwrap();
        // A sparse file uses no space.
        fs::File::create(tree.join("sparse")).unwrap().set_len(1 << 40).unwrap();
        // Some file systems allocate blocks only on writeback.
        fs::File::open(tree.join("again")).unwrap().sync_all().unwrap();
        let full = usage(&tree).unwrap();
        let grown = full.bytes - empty.bytes;
        assert!((1024 * 1024..1024 * 1024 + 65_536).contains(&grown), "{grown}");
        assert_eq!(full.inodes - empty.inodes, 3, "a link, a file with two names, a hole");
    }

    #[test]
    fn fs_group_is_applied_once_without_following_links() {
        if !nix::unistd::geteuid().is_root() {
            return skip("root");
        }
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let (tree, outside) = (dir.path().join("tree"), dir.path().join("outside"));
        fs::create_dir_all(tree.join("a")).unwrap();
        fs::write(&outside, "").unwrap();
        fs::write(tree.join("a/file"), "").unwrap();
        fs::set_permissions(tree.join("a/file"), fs::Permissions::from_mode(0o600)).unwrap();
        symlink(&outside, tree.join("a/link")).unwrap();
        let of = |path: &Path| fs::symlink_metadata(path).map(|of| (of.gid(), of.mode() & 0o7777)).unwrap();
        let before = of(&outside);
        give(&tree, 2000, false).unwrap();
        assert_eq!([of(&tree), of(&tree.join("a"))], [(2000, 0o2775); 2]);
        assert_eq!((of(&tree.join("a/file")), of(&tree.join("a/link")).0, of(&outside)), ((2000, 0o660), 2000, before));
        // The root already matches, so nothing changes.
        fs::write(tree.join("later"), "").unwrap();
        std::os::unix::fs::chown(tree.join("later"), None, Some(7)).unwrap();
        give(&tree, 2000, false).unwrap();
        assert_eq!(of(&tree.join("later")).0, 7);
        give(&tree, 2000, true).unwrap();
        assert_eq!(of(&tree.join("later")).0, 2000);
    }
}
