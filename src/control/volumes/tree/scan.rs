//! Lists a tree that may be changing. Equal trees are listed in the same order.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{self, Dir, FileType, Mode, OFlags, Statx, StatxAttributes};
use rustix::io::Errno;
use serde_bytes::ByteBuf;

use super::error::TreeError;
use super::listing::{Entry, Listing, Stamp};
use super::metadata::read_xattrs;
use super::root::{Place, Root, is_gone};

pub(super) struct Scan {
    pub listing: Listing,
    /// False if something vanished during the scan.
    pub is_complete: bool,
}

impl Scan {
    /// Whether both scans are complete, and nothing visible changed between them.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let ours = self.listing.entries();
        let theirs = other.listing.entries();
        let is_same = |(a, b): (&Entry, &Entry)| a.has_place_of(b) && a.stamp == b.stamp && a.difference(b).is_none();
        self.is_complete && other.is_complete && ours.len() == theirs.len() && ours.iter().zip(theirs).all(is_same)
    }
}

/// Lists everything below `root`. Calls `tick` for each entry, which may end the scan.
pub(super) fn scan(root: &Root, tick: &mut dyn FnMut() -> Result<(), TreeError>) -> Result<Scan, TreeError> {
    let mut listing = Listing::new(root.side);
    let mut is_complete = true;
    let failed = |path, cause| TreeError::file(root.side, "read", path, cause);

    let place = Place { directory: root.fd.as_fd(), name: b"." };
    let (entry, top) = describe(place).map_err(|cause| listing.error("read", 0, cause))?;
    // A deleted directory would look like an empty volume.
    if top.stx_nlink == 0 {
        return Err(root.error("read", Errno::NOENT));
    }
    listing.push(entry)?;

    let mut cursor = root.cursor();
    let mut first_links = HashMap::new();
    let mut pending = vec![0];
    while let Some(parent) = pending.pop() {
        let opened = cursor.directory(&listing, parent).and_then(|directory| Ok((directory, names(directory)?)));
        let (directory, names) = match opened {
            Ok(opened) => opened,
            Err(cause) if is_gone(&cause) => {
                is_complete = false;
                continue;
            }
            Err(cause) => return Err(listing.error("list", parent, cause)),
        };

        for name in names {
            tick()?;
            let (mut entry, status) = match describe(Place { directory, name: &name }) {
                Ok(described) => described,
                Err(cause) if is_gone(&cause) => {
                    is_complete = false;
                    continue;
                }
                Err(cause) => return Err(failed(listing.path(parent, Some(&name)), cause)),
            };

            // Only directories show their file system's device: on overlayfs, files show that of their layer.
            let is_foreign = entry.is_directory() && device(&status) != device(&top);
            if is_foreign || status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                let path = listing.path(parent, Some(&name));
                let reason = "is a mount point or a subvolume; unmount or remove it first";
                return Err(TreeError::Unsupported { side: root.side, path, reason });
            }

            let index = listing.entries().len();
            entry.parent = parent;
            entry.first_link = index;
            if entry.is_directory() {
                pending.push(index);
            } else if status.stx_nlink > 1 {
                // The whole stamp, because an inode number can be reused during the scan.
                entry.first_link = *first_links.entry((device(&status), entry.stamp, entry.mode)).or_insert(index);
            }
            listing.push(entry)?;
        }
    }

    Ok(Scan { listing, is_complete })
}

/// Reads an entry, except for its position in the listing.
pub(super) fn describe(place: Place<'_>) -> io::Result<(Entry, Statx)> {
    let status = place.status()?;
    let mut entry = Entry {
        name: ByteBuf::from(place.name),
        mode: status.stx_mode,
        uid: status.stx_uid,
        gid: status.stx_gid,
        xattrs: read_xattrs(place)?,
        stamp: Stamp::from(&status),
        allocated_bytes: status.stx_blocks.saturating_mul(512),
        ..Entry::default()
    };

    match entry.kind() {
        FileType::Symlink => match fs::readlinkat(place.directory, place.name, Vec::new()) {
            // It is no longer a symlink.
            Err(Errno::INVAL) => return Err(Errno::NOENT.into()),
            target => entry.target = ByteBuf::from(target?.into_bytes()),
        },
        FileType::BlockDevice | FileType::CharacterDevice => {
            entry.device = (status.stx_rdev_major, status.stx_rdev_minor);
        }
        _ => {}
    }

    Ok((entry, status))
}

fn names(directory: BorrowedFd<'_>) -> io::Result<Vec<Vec<u8>>> {
    let fd = fs::openat(directory, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut names = Vec::new();
    for child in Dir::new(fd)? {
        let child = child?;
        let name = child.file_name().to_bytes();
        if !matches!(name, b"." | b"..") {
            names.push(name.to_vec());
        }
    }

    // A name that is removed and created again can be returned twice.
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

fn device(status: &Statx) -> (u32, u32) {
    (status.stx_dev_major, status.stx_dev_minor)
}
