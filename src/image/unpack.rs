//! A layer of an image as a directory that overlayfs takes for a lower one.
//!
//! ```text
//!  .wh.NAME       ──▶ a character device 0:0 called NAME
//!  .wh..wh..opq   ──▶ `trusted.overlay.opaque` and `user.overlay.opaque` of its directory
//! ```
//! A layer is written by strangers. Each of its names is resolved by the kernel, below the layer's own directory and over no symbolic link
//! (`openat2`), so that nothing in it can reach out of it; attributes that steer overlayfs itself are left out; what it may take of the disk
//! is bounded. Whoever calls this gives it a directory that nobody else knows yet, and removes it on an error. Called by `layers`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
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

/// Most bytes of a layer when it is unpacked: a few kilobytes can be packed to say more than any disk holds.
pub const LAYER_BYTES_MAX: u64 = 64 << 30;
/// Most files of a layer, for the same reason.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// What begins like this is a note of the tool that wrote the layer.
const NOTE: &[u8] = b".wh..wh.";
/// overlayfs reads the one when root mounts it, the other in a user namespace (`userxattr`).
const OPAQUE_XATTRS: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];
/// The character devices that every container may open (OCI runtime specification, default devices): null, zero, full, random, urandom, tty,
/// console, ptmx.
const DEVICES: [(u32, u32); 8] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)];

/// Unpacks a layer into an empty directory, and gives how many bytes its files have.
///
/// # Errors
/// [`ImageError::Damaged`]: it is not what its diff id says, or tries what no layer may. [`ImageError::Io`]: the disk, such as a full one.
pub(super) fn unpack(layer: File, diff_id: &Digest, into: &Path) -> Result<u64, ImageError> {
    unpack_within(layer, diff_id, into, LAYER_BYTES_MAX)
}

fn unpack_within(layer: File, diff_id: &Digest, into: &Path, most: u64) -> Result<u64, ImageError> {
    // What the system says is of the disk, all else of the layer.
    let blame = |error: io::Error| match error.raw_os_error() {
        Some(_) => ImageError::io(into)(error),
        None => ImageError::damaged(format!("layer {diff_id}"), error),
    };
    let archive = packing::unpacked(layer).map_err(blame)?;
    let mut archive = Verified { from: archive, hash: Hash::new(), left: most, most };
    let mut tree = Tree::new(into).map_err(blame)?;
    tree.fill(&mut Entries::new(&mut archive)).map_err(blame)?;
    // What follows the last entry counts for the digest, too.
    io::copy(&mut archive, &mut io::sink()).map_err(blame)?;
    let found = archive.hash.finish()?;
    if found != *diff_id {
        return Err(ImageError::damaged(format!("layer {diff_id}"), format!("unpacked it is {found}")));
    }
    Ok(tree.bytes)
}

/// Everything that is read through it, counted and hashed.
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
        self.left = left.ok_or_else(|| refused(format!("unpacked it has more than {} bytes", self.most)))?;
        Ok(read)
    }
}

/// What a directory is given when nothing more is written into it.
struct Finish {
    mode: Mode,
    times: Timestamps,
}

/// The directory that a layer becomes.
struct Tree<'a> {
    root: OwnedFd,
    /// The same, for calls that take no directory: nobody else changes what is below it.
    at: &'a Path,
    /// Only root can give files away, where there is anybody else; all others keep them.
    owners: bool,
    bytes: u64,
    /// The directory of the last entry: most entries are beside the one before.
    last: Option<(PathBuf, OwnedFd)>,
    directories: BTreeMap<PathBuf, Finish>,
}

impl<'a> Tree<'a> {
    fn new(at: &'a Path) -> io::Result<Self> {
        let root = fs::open(at, DIRECTORY, Mode::empty())?;
        let owners = nix::unistd::geteuid().is_root() && phalanx_sys::ids() > 1;
        Ok(Self { root, at, owners, bytes: 0, last: None, directories: BTreeMap::new() })
    }

    fn fill(&mut self, entries: &mut Entries<impl Read>) -> io::Result<()> {
        let mut count = 0;
        while let Some(entry) = entries.next()? {
            count += 1;
            if count > LAYER_ENTRIES_MAX {
                return Err(refused(format!("it has more than {LAYER_ENTRIES_MAX} files")));
            }
            let path = relative(&entry.path)?;
            let made = self.make(&path, &entry, &mut entries.content());
            made.map_err(|error| match error.raw_os_error().map(Errno::from_raw_os_error) {
                Some(code) if !BY_LAYER.contains(&code) => error,
                _ => refused(format!("{path:?}: {error}")),
            })?;
        }
        // The deepest first: a mode may keep its owner out.
        self.last = None;
        for (path, finish) in std::mem::take(&mut self.directories).into_iter().rev() {
            match self.open(&path) {
                Ok(dir) => {
                    fs::futimens(&dir, &finish.times)?;
                    fs::fchmod(&dir, finish.mode)?;
                }
                // Something else has taken its place since.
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
                _ => Err(refused("it takes the place of the root")),
            };
        };
        let parent = self.parent(path.parent().unwrap_or(Path::new("")))?;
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
            EntryType::Link => return self.hard_link(path, name, &parent, &relative(&entry.link)?),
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
                // In this order: a new owner takes capabilities and the bits of setuid and setgid away, and a mode may forbid attributes.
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
                    // Nobody but root makes devices; a container gets its own from the runtime.
                    Err(error) if error.raw_os_error() == Some(Errno::PERM.raw_os_error()) => return Ok(()),
                    made => made?,
                }
            }
            EntryType::Char | EntryType::Block => {
                let (major, minor) = entry.device;
                tracing::warn!(?path, major, minor, "a device that no container may open is left out of a layer");
                return Ok(());
            }
            kind => return Err(refused(format!("layers have no entries of type {kind:?}"))),
        }
        Ok(fs::utimensat(&parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// A second name of a file of this layer.
    fn hard_link(&mut self, path: &Path, name: &OsStr, parent: &OwnedFd, to: &Path) -> io::Result<()> {
        let missing = || refused(format!("it is a hard link to {to:?}, which is no file of this layer"));
        let target = to.file_name().ok_or_else(missing)?;
        let dir = self.open(to.parent().unwrap_or(Path::new(""))).map_err(|_| missing())?;
        match kind_of(&dir, target)? {
            Some(Kind::Other) if to == path => return Ok(()),
            Some(Kind::Other) => {}
            _ => return Err(missing()),
        }
        self.clear(parent, path, name)?;
        // A link to a symbolic link is one to the link itself, not to what it leads to.
        fs::linkat(&dir, target, parent, name, AtFlags::empty()).map_err(|error| match error {
            // It was below what has been cleared.
            Errno::NOENT => missing(),
            error => error.into(),
        })
    }

    /// The directory that an entry is in. Archives may leave out directories that are as usual.
    fn parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        if let Some((last, dir)) = &self.last
            && last == path
        {
            return dir.try_clone();
        }
        let dir = match self.open(path) {
            // Missing, or hidden by this very layer until now.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let mut dir = self.root.try_clone()?;
                for name in path {
                    dir = directory_in(&dir, name)?;
                }
                dir
            }
            Err(Errno::LOOP) => return Err(refused(BEYOND)),
            opened => opened?,
        };
        self.last = Some((path.to_owned(), dir.try_clone()?));
        Ok(dir)
    }

    /// A directory of the layer, by a path that leads over no link.
    fn open(&self, path: &Path) -> rustix::io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        fs::openat2(&self.root, path, DIRECTORY, Mode::empty(), within)
    }

    /// Gives a directory what its entry says; its mode and times when all is in it.
    fn directory(&mut self, path: &Path, dir: OwnedFd, entry: &Entry) -> io::Result<()> {
        if self.owners {
            let (uid, gid) = owner(entry)?;
            fs::fchown(&dir, Some(uid), Some(gid)).map_err(|error| unmapped(error, entry))?;
        }
        set_xattrs(&dir, entry)?;
        let mode = Mode::from_raw_mode(entry.mode & 0o7777);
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

    /// Makes room for an entry: of two with a name the last one counts.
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

/// Errors of the system that a layer can bring about with what it says alone; all others are the disk's.
const BY_LAYER: [Errno; 8] = [
    Errno::NAMETOOLONG,
    Errno::LOOP,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::EXIST,
    Errno::NOENT,
    Errno::MLINK,
    // A hole that is larger than any file.
    Errno::FBIG,
];

const BEYOND: &str = "it lies beyond a link or a file";

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A path of an archive as one within it. Absolute ones are meant so by those who write them.
fn relative(path: &[u8]) -> io::Result<PathBuf> {
    let mut relative = PathBuf::new();
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".") {
        if name == b".." || name.contains(&0) {
            return Err(refused(format!("{:?} leads out of it", OsStr::from_bytes(path))));
        }
        relative.push(OsStr::from_bytes(name));
    }
    Ok(relative)
}

/// What has a name.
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

/// The directory with a name, made if it is missing. Where a whiteout was, what the lower layers have in it stays hidden.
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
    // Whatever the umask is.
    fs::fchmod(&dir, Mode::from_raw_mode(0o755))?;
    if found.is_some() {
        set_opaque(&dir)?;
    }
    Ok(dir)
}

/// Hides what lower layers have of this name. What this layer has itself stays (OCI image specification, whiteouts).
fn whiteout(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    if name.is_empty() || name == "." || name == ".." {
        return Err(refused("it hides no name"));
    }
    match kind_of(parent, name)? {
        Some(Kind::Directory) => set_opaque(&fs::openat(parent, name, DIRECTORY, Mode::empty())?),
        Some(_) => Ok(()),
        None => Ok(fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0)?),
    }
}

/// Hides what lower layers have in a directory.
fn set_opaque(dir: &OwnedFd) -> io::Result<()> {
    match OPAQUE_XATTRS.map(|name| fs::fsetxattr(dir, name, b"y", XattrFlags::empty())) {
        // Only root sets the first, and some file systems keep none of the second.
        [Err(error), Err(_)] => Err(error.into()),
        _ => Ok(()),
    }
}

/// Whether a directory hides what lower layers have in it.
pub(super) fn is_opaque(dir: &Path) -> bool {
    OPAQUE_XATTRS.iter().any(|name| fs::getxattr(dir, *name, &mut [0; 1][..]).is_ok_and(|length| length > 0))
}

/// Attributes for programs, capabilities and access lists. Left out are those of overlayfs, which would let a layer show files from
/// elsewhere, and labels of other machines.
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
            // Without root no file has capabilities; not every file system has attributes.
            Err(Errno::PERM | Errno::OPNOTSUPP) => {}
            // Whether a name or a value may be is for the kernel to say.
            Err(Errno::INVAL | Errno::RANGE | Errno::TOOBIG) => {
                return Err(refused(format!("the attribute {:?} is none", OsStr::from_bytes(name))));
            }
            set => set?,
        }
    }
    Ok(())
}

fn owner(entry: &Entry) -> io::Result<(Uid, Gid)> {
    // The highest means "no change" to the system.
    let id = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX);
    match (id(entry.uid), id(entry.gid)) {
        (Some(uid), Some(gid)) => Ok((Uid::from_raw(uid), Gid::from_raw(gid))),
        _ => Err(refused(format!("its owner is {}:{}, which no system has", entry.uid, entry.gid))),
    }
}

/// In a user namespace only some owners exist.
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

/// Removes a directory with all that is in it, whatever its modes say; also one that is not there.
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

/// Lets the owner into all directories below.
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
