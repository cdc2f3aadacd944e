//! Unpacks an image layer into a directory that overlayfs can use as a lower layer.
//!
//! ```text
//!  .wh.NAME       ──▶ a character device 0:0 called NAME
//!  .wh..wh..opq   ──▶ `trusted.overlay.opaque` and `user.overlay.opaque` of its directory
//! ```
//! Layers are untrusted. Symbolic links in a path are replaced by their targets within the layer. The kernel then
//! resolves the path beneath the layer's directory without following any link (`openat2`), so no entry can escape it.
//! Extended attributes that control overlayfs are dropped, and disk usage is limited. The caller passes a directory
//! that nothing else uses yet, and removes it on error. Called by `layers`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use oci_spec::image::Digest;
use rustix::fs::{
    self, AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;
use tar::EntryType;

use super::archive::{Entries, Entry, invalid as refused};
use super::{Hash, ImageError, packing};

/// The maximum uncompressed size of a layer. A few compressed kilobytes can expand to more than any disk holds.
pub const LAYER_BYTES_MAX: u64 = 64 << 30;
/// The maximum number of files in a layer, for the same reason.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;
/// The maximum number of links to follow in one path, as in Linux.
const LINKS_MAX: usize = 40;
/// The maximum number of omitted directories to record. Any further ones keep the default owner and mode.
const IMPLIED_MAX: usize = 16_384;
const IMPLIED_PATH_BYTES_MAX: usize = 1_024;
/// The maximum length of the paths of all directories, which stay in memory until the layer is complete.
const DIRECTORY_PATHS_BYTES_MAX: usize = 256 << 20;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Entries with this prefix are metadata of the tool that wrote the layer.
const NOTE: &[u8] = b".wh..wh.";
/// overlayfs reads the first when root mounts it, and the second in a user namespace (`userxattr`).
const OPAQUE_XATTRS: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];
/// The character devices that every container may open (OCI runtime specification, default devices): null, zero, full, random, urandom, tty,
/// console, ptmx.
const DEVICES: [(u32, u32); 8] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)];

/// The result of unpacking a layer.
#[derive(Debug)]
pub(super) struct Unpacked {
    /// The total size of its files.
    pub bytes: u64,
    /// The directories for which the archive has no entry.
    pub implied: BTreeSet<PathBuf>,
}

/// Unpacks a layer of at most `most` uncompressed bytes into an empty directory.
///
/// # Errors
/// [`ImageError::Damaged`] if the layer does not match its diff ID or has a forbidden entry. [`ImageError::Io`] for
/// disk errors, such as a full disk.
pub(super) fn unpack(layer: File, diff_id: &Digest, into: &Path, most: u64) -> Result<Unpacked, ImageError> {
    let most = most.min(LAYER_BYTES_MAX);
    // OS errors are attributed to the disk, and all others to the layer.
    let blame = |error: io::Error| match error.raw_os_error() {
        Some(_) => ImageError::io(into)(error),
        None => ImageError::damaged(format!("layer {diff_id}"), error),
    };
    let archive = packing::unpacked(layer).map_err(blame)?;
    let mut archive = Verified { from: archive, hash: Hash::new(), left: most, most };
    let mut tree = Tree::new(into).map_err(blame)?;
    tree.fill(&mut Entries::new(&mut archive)).map_err(blame)?;
    // The digest also covers the bytes after the last entry.
    io::copy(&mut archive, &mut io::sink()).map_err(blame)?;
    let found = archive.hash.finish()?;
    if found != *diff_id {
        return Err(ImageError::damaged(format!("layer {diff_id}"), format!("its uncompressed digest is {found}")));
    }
    Ok(Unpacked { bytes: tree.bytes, implied: tree.implied })
}

/// A reader that counts and hashes its bytes.
struct Verified<R> {
    from: R,
    hash: Hash,
    left: u64,
    most: u64,
}

impl<R: Read> Read for Verified<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(into)?;
        self.hash.update(&into[..read]);
        let left = self.left.checked_sub(read as u64);
        self.left = left.ok_or_else(|| refused(format!("it unpacks to more than {} bytes", self.most)))?;
        Ok(read)
    }
}

/// The metadata that is applied to a directory after all its entries are written.
struct Finish {
    mode: Mode,
    times: Timestamps,
}

/// The destination directory of a layer.
struct Tree<'a> {
    root: OwnedFd,
    /// Its path, for calls that take no directory descriptor. Nothing else modifies the tree.
    at: &'a Path,
    /// Whether to set file owners. That needs root and more than one mapped user.
    owners: bool,
    bytes: u64,
    /// The parent directory of the previous entry, cached because most entries share it.
    last: Option<(PathBuf, OwnedFd)>,
    directories: BTreeMap<PathBuf, Finish>,
    /// How many more bytes of paths `directories` may take.
    room_bytes: usize,
    implied: BTreeSet<PathBuf>,
}

impl<'a> Tree<'a> {
    fn new(at: &'a Path) -> io::Result<Self> {
        let root = fs::open(at, DIRECTORY, Mode::empty())?;
        let owners = nix::unistd::geteuid().is_root() && phalanx_sys::ids() > 1;
        Ok(Self {
            root,
            at,
            owners,
            bytes: 0,
            last: None,
            directories: BTreeMap::new(),
            room_bytes: DIRECTORY_PATHS_BYTES_MAX,
            implied: BTreeSet::new(),
        })
    }

    fn fill(&mut self, entries: &mut Entries<impl Read>) -> io::Result<()> {
        let mut count = 0;
        while let Some(entry) = entries.next()? {
            count += 1;
            if count > LAYER_ENTRIES_MAX {
                return Err(refused(format!("it has more than {LAYER_ENTRIES_MAX} files")));
            }
            let path = relative(&entry.path)?;
            let made = self.resolve(&path).and_then(|path| self.make(&path, &entry, &mut entries.content()));
            made.map_err(|error| match error.raw_os_error().map(Errno::from_raw_os_error) {
                Some(code) if !BY_LAYER.contains(&code) => error,
                _ => refused(format!("{path:?}: {error}")),
            })?;
        }
        // Deepest first, because a directory's mode may lock out its owner.
        self.last = None;
        for (path, finish) in std::mem::take(&mut self.directories).into_iter().rev() {
            match self.open(&path) {
                Ok(dir) => {
                    fs::futimens(&dir, &finish.times)?;
                    fs::fchmod(&dir, finish.mode)?;
                }
                // A later entry has replaced the directory.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn make(&mut self, path: &Path, entry: &Entry, content: &mut impl Read) -> io::Result<()> {
        let Some(name) = path.file_name() else {
            return match entry.kind {
                EntryType::Directory => self.directory(path, self.root.try_clone()?, entry),
                _ => Err(refused("it replaces the root directory")),
            };
        };
        let parent = match self.parent(path.parent().unwrap_or(Path::new(""))) {
            // A file has replaced the directory, and already hides its content.
            Err(error) if error.kind() == io::ErrorKind::InvalidData && name.as_bytes().starts_with(WHITEOUT) => {
                return Ok(());
            }
            parent => parent?,
        };
        if name.as_bytes() == OPAQUE {
            return set_opaque(&parent);
        }
        if name.as_bytes().starts_with(NOTE) {
            return Ok(());
        }
        if let Some(gone) = name.as_bytes().strip_prefix(WHITEOUT) {
            return whiteout(&parent, OsStr::from_bytes(gone));
        }
        match entry.kind {
            EntryType::Directory => {
                if let Some(Kind::Other) = kind_of(&parent, name)? {
                    fs::unlinkat(&parent, name, AtFlags::empty())?;
                }
                return self.directory(path, directory_in(&parent, name)?, entry);
            }
            EntryType::Link => {
                let to = self.resolve(&relative(&entry.link)?)?;
                return self.hard_link(path, name, &parent, &to);
            }
            _ => self.clear(&parent, path, name)?,
        }
        let mode = Mode::from_raw_mode(entry.mode & 0o7777);
        match entry.kind {
            EntryType::Regular | EntryType::Continuous => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let mut file = File::from(fs::openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?);
                self.bytes += match &entry.sparse {
                    Some(map) => map.write(content, &mut file)?,
                    None => io::copy(content, &mut file)?,
                };
                // The order matters: chown clears capabilities and the setuid and setgid bits, and the mode may forbid
                // setting attributes.
                self.own(&parent, name, entry)?;
                set_xattrs(&file, entry)?;
                fs::fchmod(&file, mode)?;
            }
            EntryType::Symlink => {
                fs::symlinkat(OsStr::from_bytes(&entry.link), &parent, name)?;
                self.own(&parent, name, entry)?;
            }
            EntryType::Fifo => self.node(&parent, name, FileType::Fifo, mode, entry)?,
            EntryType::Char if DEVICES.contains(&entry.device) => {
                match self.node(&parent, name, FileType::CharacterDevice, mode, entry) {
                    // Only root can create devices. A container gets its devices from the runtime anyway.
                    Err(error) if error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => return Ok(()),
                    made => made?,
                }
            }
            EntryType::Char | EntryType::Block => {
                let (major, minor) = entry.device;
                tracing::warn!(?path, major, minor, "skipping a device in a layer, because containers may not open it");
                return Ok(());
            }
            kind => return Err(refused(format!("the entry type {kind:?} is not allowed in a layer"))),
        }
        Ok(fs::utimensat(&parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Replaces the links among a path's directories by their targets, with the layer as the root directory.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path.to_owned()) };
        let is_last = self.last.as_ref().is_some_and(|(last, _)| last == parent);
        if is_last || !matches!(self.open(parent), Err(Errno::LOOP | Errno::NOTDIR)) {
            return Ok(path.to_owned());
        }
        let mut rest: Vec<OsString> = parent.iter().rev().map(OsStr::to_owned).collect();
        let (mut resolved, mut links) = (PathBuf::new(), 0);
        while let Some(next) = rest.pop() {
            match next.as_bytes() {
                b"/" => resolved.clear(),
                b"." => {}
                b".." => drop(resolved.pop()),
                _ => match self.open(&resolved).and_then(|dir| fs::readlinkat(&dir, next.as_os_str(), Vec::new())) {
                    Ok(_) if links == LINKS_MAX => return Err(Errno::LOOP.into()),
                    Ok(to) => {
                        links += 1;
                        rest.extend(Path::new(OsStr::from_bytes(to.as_bytes())).iter().rev().map(OsStr::to_owned));
                    }
                    Err(_) => resolved.push(&next),
                },
            }
        }
        Ok(resolved.join(name))
    }

    /// Creates a hard link to a file in this layer.
    fn hard_link(&mut self, path: &Path, name: &OsStr, parent: &OwnedFd, to: &Path) -> io::Result<()> {
        let missing = || refused(format!("it is a hard link to {to:?}, which is not a file in this layer"));
        let target = to.file_name().ok_or_else(missing)?;
        let dir = self.open(to.parent().unwrap_or(Path::new(""))).map_err(|_| missing())?;
        match kind_of(&dir, target)? {
            Some(Kind::Other) if to == path => return Ok(()),
            Some(Kind::Other) => {}
            _ => return Err(missing()),
        }
        self.clear(parent, path, name)?;
        // A hard link to a symbolic link refers to the link itself, not to its target.
        fs::linkat(&dir, target, parent, name, AtFlags::empty()).map_err(|error| match error {
            // The target was inside the directory that this entry replaced.
            Errno::NOENT => missing(),
            error => error.into(),
        })
    }

    /// Opens the parent directory of an entry. Archives may omit directories: see `implied`.
    fn parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        if let Some((last, dir)) = &self.last
            && last == path
        {
            return dir.try_clone();
        }
        let dir = match self.open(path) {
            // The directory is missing, or this layer has a whiteout for it.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let (mut dir, mut at) = (self.root.try_clone()?, PathBuf::new());
                for name in path {
                    dir = directory_in(&dir, name)?;
                    at.push(name);
                    // The paths are stored as JSON, and later opened by name.
                    let is_usable = at.to_str().is_some_and(|at| at.len() < IMPLIED_PATH_BYTES_MAX);
                    if is_usable && !self.directories.contains_key(&at) && self.implied.len() < IMPLIED_MAX {
                        self.implied.insert(at.clone());
                    }
                }
                dir
            }
            Err(Errno::LOOP) => return Err(refused(BEYOND)),
            opened => opened?,
        };
        self.last = Some((path.to_owned(), dir.try_clone()?));
        Ok(dir)
    }

    /// Opens a directory of the layer without following links.
    fn open(&self, path: &Path) -> rustix::io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        fs::openat2(&self.root, path, DIRECTORY, Mode::empty(), within)
    }

    /// Applies an entry's metadata to a directory. The mode and times are deferred until all entries are written.
    fn directory(&mut self, path: &Path, dir: OwnedFd, entry: &Entry) -> io::Result<()> {
        if self.owners {
            let (uid, gid) = owner(entry)?;
            fs::fchown(&dir, Some(uid), Some(gid)).map_err(|error| unmapped(error, entry))?;
        }
        set_xattrs(&dir, entry)?;
        let mode = Mode::from_raw_mode(entry.mode & 0o7777);
        let too_long = || refused(format!("its directories' paths exceed {} MiB", DIRECTORY_PATHS_BYTES_MAX >> 20));
        self.room_bytes = self.room_bytes.checked_sub(path.as_os_str().len()).ok_or_else(too_long)?;
        self.implied.remove(path);
        self.directories.insert(path.to_owned(), Finish { mode, times: times(entry) });
        Ok(())
    }

    fn node(&self, parent: &OwnedFd, name: &OsStr, kind: FileType, mode: Mode, entry: &Entry) -> io::Result<()> {
        let (major, minor) = entry.device;
        fs::mknodat(parent, name, kind, Mode::RUSR | Mode::WUSR, fs::makedev(major, minor))?;
        self.own(parent, name, entry)?;
        Ok(fs::chmodat(parent, name, mode, AtFlags::empty())?)
    }

    fn own(&self, parent: &OwnedFd, name: &OsStr, entry: &Entry) -> io::Result<()> {
        if self.owners {
            let (uid, gid) = owner(entry)?;
            let owned = fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
            owned.map_err(|error| unmapped(error, entry))?;
        }
        Ok(())
    }

    /// Removes any existing file with this name, because the last entry with a name wins.
    fn clear(&mut self, parent: &OwnedFd, path: &Path, name: &OsStr) -> io::Result<()> {
        match kind_of(parent, name)? {
            None => Ok(()),
            Some(Kind::Directory) => {
                self.last = None;
                std::fs::remove_dir_all(self.at.join(path))
            }
            Some(_) => Ok(fs::unlinkat(parent, name, AtFlags::empty())?),
        }
    }
}

/// OS errors that a layer's content alone can cause. All others are attributed to the disk.
const BY_LAYER: [Errno; 8] = [
    Errno::NAMETOOLONG,
    Errno::LOOP,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::EXIST,
    Errno::NOENT,
    Errno::MLINK,
    // A sparse file that exceeds the maximum file size.
    Errno::FBIG,
];

const BEYOND: &str = "its path goes through a link or a file";

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Converts an archive path to a relative path. An absolute path is relative to the layer's root.
fn relative(path: &[u8]) -> io::Result<PathBuf> {
    let mut relative = PathBuf::new();
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".") {
        if name == b".." || name.contains(&0) {
            return Err(refused(format!("{:?} points outside the layer", OsStr::from_bytes(path))));
        }
        relative.push(OsStr::from_bytes(name));
    }
    Ok(relative)
}

/// The type of an existing directory entry.
enum Kind {
    Directory,
    Whiteout,
    Other,
}

fn kind_of(dir: &OwnedFd, name: &OsStr) -> io::Result<Option<Kind>> {
    let found = match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(None),
        found => found?,
    };
    Ok(Some(match FileType::from_raw_mode(found.st_mode) {
        FileType::Directory => Kind::Directory,
        FileType::CharacterDevice if found.st_rdev == 0 => Kind::Whiteout,
        _ => Kind::Other,
    }))
}

/// Opens a directory, creating it if needed. If it replaces a whiteout, it is marked opaque so that the lower layers
/// stay hidden.
fn directory_in(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let found = kind_of(parent, name)?;
    match found {
        Some(Kind::Directory) => return Ok(fs::openat(parent, name, DIRECTORY, Mode::empty())?),
        Some(Kind::Other) => return Err(refused(BEYOND)),
        Some(Kind::Whiteout) => fs::unlinkat(parent, name, AtFlags::empty())?,
        None => {}
    }
    fs::mkdirat(parent, name, Mode::RWXU)?;
    let dir = fs::openat(parent, name, DIRECTORY, Mode::empty())?;
    // Set the mode regardless of the umask.
    fs::fchmod(&dir, Mode::from_raw_mode(0o755))?;
    if found.is_some() {
        set_opaque(&dir)?;
    }
    Ok(dir)
}

/// Hides this name in lower layers. This layer's own entry is kept (OCI image specification, "Whiteouts").
fn whiteout(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    if name.is_empty() || name == "." || name == ".." {
        return Err(refused("it is a whiteout without a valid name"));
    }
    match kind_of(parent, name)? {
        Some(Kind::Directory) => set_opaque(&fs::openat(parent, name, DIRECTORY, Mode::empty())?),
        Some(_) => Ok(()),
        None => Ok(fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0)?),
    }
}

/// Marks a directory as opaque, which hides its content in lower layers.
fn set_opaque(dir: &OwnedFd) -> io::Result<()> {
    match OPAQUE_XATTRS.map(|name| fs::fsetxattr(dir, name, b"y", XattrFlags::empty())) {
        // Only root can set the first attribute, and some file systems do not support the second.
        [Err(error), Err(_)] => Err(error.into()),
        _ => Ok(()),
    }
}

/// Whether a directory is marked as opaque.
pub(super) fn is_opaque(dir: &Path) -> bool {
    OPAQUE_XATTRS.iter().any(|name| fs::getxattr(dir, *name, &mut [0; 1][..]).is_ok_and(|length| length > 0))
}

/// Sets user attributes, capabilities and ACLs. Skips overlayfs attributes, which could expose files from elsewhere,
/// and security labels of other machines.
fn set_xattrs(file: impl AsFd, entry: &Entry) -> io::Result<()> {
    for (name, value) in &entry.xattrs {
        let kept = match &name[..] {
            b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default" => true,
            name => name.starts_with(b"user.") && !name.starts_with(b"user.overlay."),
        };
        if !kept {
            continue;
        }
        match fs::fsetxattr(&file, &name[..], value, XattrFlags::empty()) {
            // Only root can set file capabilities, and not every file system supports attributes.
            Err(Errno::PERM | Errno::OPNOTSUPP) => {}
            // The kernel decides whether a name or value is valid.
            Err(Errno::INVAL | Errno::RANGE | Errno::TOOBIG) => {
                return Err(refused(format!("the attribute {:?} is invalid", OsStr::from_bytes(name))));
            }
            set => set?,
        }
    }
    Ok(())
}

fn owner(entry: &Entry) -> io::Result<(Uid, Gid)> {
    // To chown, the highest ID means "no change".
    let id = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX);
    match (id(entry.uid), id(entry.gid)) {
        (Some(uid), Some(gid)) => Ok((Uid::from_raw(uid), Gid::from_raw(gid))),
        _ => Err(refused(format!("its owner {}:{} is out of range", entry.uid, entry.gid))),
    }
}

/// Explains a chown failure. In a user namespace, only the mapped IDs exist.
fn unmapped(error: Errno, entry: &Entry) -> io::Error {
    match error {
        Errno::INVAL => refused(format!("its owner {}:{} does not exist in this user namespace", entry.uid, entry.gid)),
        error => error.into(),
    }
}

fn times(entry: &Entry) -> Timestamps {
    let (seconds, nanoseconds) = entry.mtime;
    let time = Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}

/// Removes a directory tree regardless of its modes. Succeeds if it does not exist.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    let removed = match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            open_up(path)?;
            std::fs::remove_dir_all(path)
        }
        removed => removed,
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Gives the owner access to every directory in a tree.
fn open_up(path: &Path) -> io::Result<()> {
    fs::chmodat(CWD, path, Mode::RWXU, AtFlags::empty())?;
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            open_up(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
