//! Reads extended attributes, and gives an inode of the copy its owner, attributes, mode and time.

use std::io;

use rustix::buffer::spare_capacity;
use rustix::fs::{self, AtFlags, FileType, Gid, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde_bytes::ByteBuf;

use super::error::TreeError;
use super::listing::Listing;
use super::root::{Cursor, Place};

/// Applies the metadata of `wanted[index]`. The order matters: `chown` clears the setuid and setgid bits and
/// `security.capability`, and an ACL changes the mode.
pub(super) fn apply(cursor: &mut Cursor<'_>, wanted: &Listing, index: usize) -> Result<(), TreeError> {
    let entry = &wanted[index];
    let unreadable = |cause| wanted.error("read", index, cause);
    let place = cursor.locate(wanted, index).map_err(unreadable)?;
    let handle = place.hold(entry.kind()).map_err(unreadable)?;
    let set_mode = |mode| match entry.kind() {
        FileType::Symlink => Ok(()),
        _ => handle.set_mode(mode).map_err(|cause| wanted.error("set the mode of", index, cause)),
    };

    if handle.status.stx_uid != entry.uid || handle.status.stx_gid != entry.gid {
        let uid = Uid::from_raw(entry.uid);
        let gid = Gid::from_raw(entry.gid);
        fs::chownat(&handle, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)
            .map_err(|cause| wanted.error(&format!("set the owner {}:{} of", entry.uid, entry.gid), index, cause))?;
    }

    let present = read_xattrs(place).map_err(unreadable)?;
    if present != entry.xattrs {
        let path = place.path();
        let failed = |verb, name: &[u8], cause| {
            wanted.error(&format!("{verb} the attribute {:?} of", String::from_utf8_lossy(name)), index, cause)
        };

        // Without root, `user.*` attributes need write permission, which the ACL may take away again.
        set_mode(0o700)?;
        for (name, _) in present.iter().filter(|(name, _)| entry.xattrs.iter().all(|(kept, _)| kept != name)) {
            fs::lremovexattr(&path, name.as_slice()).map_err(|cause| failed("remove", name, cause))?;
        }
        let (acl, others): (Vec<_>, Vec<_>) = entry.xattrs.iter().partition(|(name, _)| name == ACCESS_ACL);
        for (name, value) in others.into_iter().filter(|xattr| !present.contains(xattr)).chain(acl) {
            fs::lsetxattr(&path, name.as_slice(), value, XattrFlags::empty())
                .map_err(|cause| failed("set", name, cause))?;
        }
    }

    set_mode(entry.mode)?;

    let (seconds, nanoseconds) = entry.stamp.mtime;
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
        last_modification: Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
    };
    fs::utimensat(place.directory, place.name, &times, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| wanted.error("set the modification time of", index, cause))
}

/// An inode's extended attributes, sorted by name.
pub(super) fn read_xattrs(place: Place<'_>) -> io::Result<Vec<(ByteBuf, ByteBuf)>> {
    let path = place.path();
    let mut xattrs = Vec::new();

    // Most files have none, and need no large buffers. With an empty buffer, rustix would always return zero.
    match fs::llistxattr(&path, &mut [0u8; 1]) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(xattrs),
        Ok(_) | Err(Errno::RANGE) => {}
        Err(cause) => return Err(cause.into()),
    }

    let mut names = Vec::with_capacity(VALUE_BYTES_MAX);
    let mut value = Vec::with_capacity(VALUE_BYTES_MAX);
    fs::llistxattr(&path, spare_capacity(&mut names))?;
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !XFS_ACL_ALIASES.contains(name)) {
        value.clear();
        match fs::lgetxattr(&path, name, spare_capacity(&mut value)) {
            Ok(_) => xattrs.push((ByteBuf::from(name), ByteBuf::from(value.as_slice()))),
            // It was removed meanwhile, which changed the stamp.
            Err(Errno::NODATA) => {}
            Err(cause) => return Err(cause.into()),
        }
    }

    xattrs.sort_unstable();
    Ok(xattrs)
}

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// XFS shows root each ACL a second time, in its own format.
const XFS_ACL_ALIASES: [&[u8]; 2] = [b"trusted.SGI_ACL_FILE", b"trusted.SGI_ACL_DEFAULT"];
/// The kernel's limit for a value, and for the list of names.
const VALUE_BYTES_MAX: usize = 64 << 10;
