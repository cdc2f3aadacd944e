//! Reaches the entries of a tree through directory descriptors, without following a symlink.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Statx, StatxFlags};
use rustix::io::Errno;

use super::error::{Side, TreeError};
use super::listing::Listing;

/// The open directory of a volume.
pub(super) struct Root {
    pub fd: OwnedFd,
    pub side: Side,
}

impl Root {
    pub fn open(path: &Path, side: Side) -> Result<Self, TreeError> {
        let failed = |path: &Path, cause: Errno| TreeError::file(side, "open", format!("{path:?}"), cause.into());
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = fs::open(path, flags, Mode::empty()).map_err(|cause| failed(path, cause))?;

        // Without /proc, every file would seem to have vanished.
        let alias = fd_path(fd.as_fd());
        fs::stat(&alias).map_err(|cause| failed(&alias, cause))?;

        Ok(Self { fd, side })
    }

    pub fn cursor(&self) -> Cursor<'_> {
        Cursor { root: self.fd.as_fd(), open: VecDeque::new() }
    }

    pub fn error(&self, action: &str, cause: Errno) -> TreeError {
        TreeError::file(self.side, action, "the volume's directory".to_owned(), cause.into())
    }
}

/// Opens the directories of one listing, and keeps the innermost ones open.
pub(super) struct Cursor<'a> {
    root: BorrowedFd<'a>,
    /// Directories by index, each the parent of the next.
    open: VecDeque<(usize, OwnedFd)>,
}

impl Cursor<'_> {
    pub fn locate<'a>(&'a mut self, listing: &'a Listing, index: usize) -> io::Result<Place<'a>> {
        let entry = &listing[index];
        Ok(Place { directory: self.directory(listing, entry.parent)?, name: &entry.name })
    }

    pub fn directory(&mut self, listing: &Listing, index: usize) -> io::Result<BorrowedFd<'_>> {
        let mut missing = Vec::new();
        let mut ancestor = index;
        loop {
            while self.open.back().is_some_and(|(open, _)| *open > ancestor) {
                self.open.pop_back();
            }
            if ancestor == 0 || self.open.back().is_some_and(|(open, _)| *open == ancestor) {
                break;
            }
            missing.push(ancestor);
            ancestor = listing[ancestor].parent;
        }

        for index in missing.into_iter().rev() {
            let name = listing[index].name.as_slice();
            let fd = fs::openat(self.innermost(), name, HANDLE | OFlags::DIRECTORY, Mode::empty())?;
            if self.open.len() == OPEN_DIRECTORIES_MAX {
                self.open.pop_front();
            }
            self.open.push_back((index, fd));
        }

        Ok(self.innermost())
    }

    fn innermost(&self) -> BorrowedFd<'_> {
        self.open.back().map_or(self.root, |(_, fd)| fd.as_fd())
    }
}

/// A name in an open directory.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub directory: BorrowedFd<'a>,
    pub name: &'a [u8],
}

impl Place<'_> {
    pub fn status(self) -> io::Result<Statx> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        Ok(fs::statx(self.directory, self.name, flags, StatxFlags::BASIC_STATS)?)
    }

    /// When the file system created this inode, if it records that and the name still has it.
    pub fn created(self, inode: u64) -> Option<(i64, u32)> {
        let wanted = StatxFlags::INO | StatxFlags::BTIME;
        let status = fs::statx(self.directory, self.name, AtFlags::SYMLINK_NOFOLLOW, wanted).ok()?;
        let is_known = StatxFlags::from_bits_retain(status.stx_mask).contains(wanted) && status.stx_ino == inode;
        is_known.then_some((status.stx_btime.tv_sec, status.stx_btime.tv_nsec))
    }

    /// A path for the `l*xattr` calls, which take no directory descriptor.
    pub fn path(self) -> PathBuf {
        fd_path(self.directory).join(OsStr::from_bytes(self.name))
    }

    /// Holds the inode without opening it, so that a device or FIFO which took its place sees no `open`.
    pub fn hold(self, kind: FileType) -> io::Result<Handle> {
        let fd = fs::openat(self.directory, self.name, HANDLE, Mode::empty())?;
        let status = fs::statx(&fd, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
        if FileType::from_raw_mode(status.stx_mode.into()) != kind {
            return Err(Errno::NOENT.into());
        }

        Ok(Handle { fd, status })
    }
}

/// An inode of a known type.
pub(super) struct Handle {
    fd: OwnedFd,
    pub status: Statx,
}

impl Handle {
    pub fn open(&self, access: OFlags) -> rustix::io::Result<File> {
        fs::open(fd_path(self.fd.as_fd()), access | OFlags::CLOEXEC, Mode::empty()).map(File::from)
    }

    pub fn set_mode(&self, mode: u16) -> io::Result<()> {
        Ok(fs::chmod(fd_path(self.fd.as_fd()), Mode::from_raw_mode(mode.into()))?)
    }
}

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Runs an operation that writes to `inode`, a part of the copy. If the inode's mode forbids that, as it can for a
/// node that is not root, makes it writable and tries again. The caller must restore its metadata later.
pub(super) fn unlocked<T>(inode: impl AsFd, operation: impl Fn() -> rustix::io::Result<T>) -> io::Result<T> {
    match operation() {
        Err(Errno::ACCESS) => {
            fs::chmod(fd_path(inode.as_fd()), Mode::RWXU)?;
            Ok(operation()?)
        }
        result => Ok(result?),
    }
}

/// Whether an error means that an entry was removed or replaced since it was seen.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

fn fd_path(fd: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const OPEN_DIRECTORIES_MAX: usize = 32;
