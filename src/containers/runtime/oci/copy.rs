//! Copies an image's files: those of a `VOLUME`, or all layers if the kernel cannot mount them with overlayfs.
//!
//! The latter is slow and uses the full size of the image for each container, but the container sees the same files.
//! Never writes through a symbolic link from a lower layer. Called by `root`, while no container can reach either side.
use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::{
    AtFlags, CWD, SeekFrom, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lsetxattr, seek, utimensat,
};
use rustix::io::Errno;

/// The extended attributes that hide a directory's lower layers, as written by root and by other users.
const OPAQUE: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];
/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Copies `layers`, the lowest first, into `root`.
pub fn copy_layers(layers: &[PathBuf], root: &Path) -> io::Result<()> {
    for layer in layers {
        copy(layer, root, &mut HashMap::new())?;
    }
    Ok(())
}

/// Makes `to` a copy of the directory `from`, with its attributes.
pub fn copy_tree(from: &File, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    // The final dot makes this the directory, and not the link to it.
    let source = PathBuf::from(format!("/proc/self/fd/{}/.", from.as_raw_fd()));
    copy(&source, to, &mut HashMap::new())?;
    copy_attributes(&source, &from.metadata()?, to)
}

/// `linked` maps the device and inode of each hard-linked file to its first copy.
fn copy(from: &Path, to: &Path, linked: &mut HashMap<(u64, u64), PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let about = entry.metadata()?;
        let kind = about.file_type();
        let there = target.symlink_metadata().ok();
        let joins = kind.is_dir() && there.as_ref().is_some_and(fs::Metadata::is_dir) && !is_opaque(&source);
        if there.is_some_and(|there| !joins && { remove(&target, there.is_dir()).is_err() }) {
            return Err(io::Error::other(format!("cannot replace {}", target.display())));
        }
        if kind.is_char_device() || kind.is_block_device() {
            // Device number 0 is a whiteout. Real device nodes are skipped too, so that an image cannot reach host
            // devices.
            continue;
        }
        if let Some(first) = linked.get(&(about.dev(), about.ino())) {
            fs::hard_link(first, &target)?;
            continue;
        }
        if kind.is_dir() {
            if !joins {
                fs::create_dir(&target)?;
            }
            copy(&source, &target, linked)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&source)?, &target)?;
        } else if kind.is_fifo() {
            mkfifo(&target, Mode::from_bits_truncate(0o600))?;
        } else if kind.is_file() {
            copy_content(&source, &target)?;
            if about.nlink() > 1 {
                linked.insert((about.dev(), about.ino()), target.clone());
            }
        } else {
            continue;
        }
        copy_attributes(&source, &about, &target)?;
    }
    Ok(())
}

/// Copies the owner first, because its change clears the setuid bit and the capabilities.
fn copy_attributes(source: &Path, about: &fs::Metadata, target: &Path) -> io::Result<()> {
    lchown(target, Some(about.uid()), Some(about.gid()))?;
    if !about.is_symlink() {
        fs::set_permissions(target, Permissions::from_mode(about.mode() & 0o7777))?;
        match copy_xattrs(source, target) {
            // As when the image was unpacked, not every file system or user can have them.
            Err(Errno::OPNOTSUPP | Errno::PERM) => {}
            copied => copied?,
        }
    }

    let modified = Timespec { tv_sec: about.mtime(), tv_nsec: about.mtime_nsec() };
    let times = Timestamps { last_access: modified, last_modification: modified };
    Ok(utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Copies those that an image can set: capabilities, ACLs, and user attributes other than those of overlayfs.
fn copy_xattrs(source: &Path, target: &Path) -> rustix::io::Result<()> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = llistxattr(source, &mut names[..])?;

    let is_of_image = |name: &&[u8]| {
        let is_of_user = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
        is_of_user || name.starts_with(b"system.posix_acl_") || *name == b"security.capability"
    };
    for name in names[..length].split(|byte| *byte == 0).filter(is_of_image) {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = lgetxattr(source, name, &mut value[..])?;
        lsetxattr(target, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(())
}

/// Preserves holes, because a sparse file may be larger than the disk.
fn copy_content(source: &Path, target: &Path) -> io::Result<()> {
    let (mut from, mut to) = (File::open(source)?, File::create_new(target)?);
    let (bytes, mut at) = (from.metadata()?.len(), 0);
    while at < bytes {
        let begin = match seek(&from, SeekFrom::Data(at)) {
            // The rest of the file is a hole.
            Err(Errno::NXIO) => break,
            begin => begin?,
        };
        at = seek(&from, SeekFrom::Hole(begin))?;
        seek(&from, SeekFrom::Start(begin))?;
        seek(&to, SeekFrom::Start(begin))?;
        io::copy(&mut from.by_ref().take(at - begin), &mut to)?;
    }
    to.set_len(bytes)
}

fn is_opaque(dir: &Path) -> bool {
    let mut value = [0; 1];
    OPAQUE.iter().any(|name| lgetxattr(dir, *name, &mut value).is_ok_and(|length| value[..length] == *b"y"))
}

fn remove(path: &Path, is_dir: bool) -> io::Result<()> {
    if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use nix::sys::stat::{SFlag, mknod};

    use super::*;

    #[test]
    fn layers_are_merged_without_following_links() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let put = |path: &str, text: &str| {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), text).unwrap();
        };
        put("outside/kept", "kept");
        put("one/a/gone", "1");
        put("one/a/stays", "1");
        put("one/b/hidden", "1");
        put("one/bin/run", "1");
        fs::set_permissions(at("one/bin/run"), Permissions::from_mode(0o4755)).unwrap();
        fs::hard_link(at("one/bin/run"), at("one/bin/same")).unwrap();
        symlink(at("outside"), at("one/link")).unwrap();
        put("two/link/kept", "written through the link");
        put("two/b", "a file now");
        fs::create_dir_all(at("two/a")).unwrap();
        mknod(&at("two/a/gone"), SFlag::S_IFCHR, Mode::empty(), 0).unwrap();
        fs::create_dir(at("root")).unwrap();
        copy_layers(&[at("one"), at("two")], &at("root")).unwrap();
        assert!(!at("root/a/gone").exists() && at("root/a/stays").exists());
        assert_eq!(fs::read_to_string(at("root/b")).unwrap(), "a file now");
        assert_eq!(fs::read_to_string(at("outside/kept")).unwrap(), "kept");
        let (run, same) = (fs::metadata(at("root/bin/run")).unwrap(), fs::metadata(at("root/bin/same")).unwrap());
        assert_eq!((run.ino(), run.mode() & 0o7777), (same.ino(), 0o4755));
    }

    #[test]
    fn holes_stay_holes() {
        let dir = tempfile::tempdir().unwrap();
        let (layer, root) = (dir.path().join("layer"), dir.path().join("root"));
        fs::create_dir(&layer).unwrap();
        fs::create_dir(&root).unwrap();
        let file = File::create(layer.join("lastlog")).unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(b"within", 4 << 20).unwrap();
        file.set_len(8 << 20).unwrap();
        copy_layers(std::slice::from_ref(&layer), &root).unwrap();
        let copy = fs::read(root.join("lastlog")).unwrap();
        assert!(copy == fs::read(layer.join("lastlog")).unwrap() && copy.len() == 8 << 20);
        assert!(fs::metadata(root.join("lastlog")).unwrap().blocks() * 512 < 1 << 20);
    }

    #[test]
    fn copy_of_a_tree_has_its_times_and_attributes() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        fs::create_dir_all(from.join("cache")).unwrap();
        File::open(from.join("cache")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let has_xattrs = lsetxattr(&from, "user.origin", b"x", XattrFlags::empty()).is_ok();

        copy_tree(&File::open(&from).unwrap(), &to).unwrap();

        assert_eq!(to.join("cache").metadata().unwrap().mtime(), 0);
        assert_eq!(lgetxattr(&to, "user.origin", &mut [0_u8; 1][..]).is_ok(), has_xattrs);
    }
}
