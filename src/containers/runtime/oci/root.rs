//! Mounts a container's root file system from its image layers and stages its volumes, all in the shim's mount
//! namespace.
//!
//! The host does not see these mounts, and the kernel removes them when the shim exits. A symbolic link that a
//! container may have created is never followed on the host, since it could point anywhere. `launch` creates the mounts
//! and the shim releases them.
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use libcontainer::syscall::linux::{
    AT_EMPTY_PATH, AT_RECURSIVE, MOUNT_ATTR_NOEXEC, MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH, MountAttr,
};
use libcontainer::syscall::syscall::create_syscall;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2, readlinkat};
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, major, makedev, minor, mkdirat, mknod, mknodat};
use nix::unistd::{Gid, Uid, fchownat};

use super::config::{Device, Disk};
use super::copy::{copy_layers, copy_tree};
use super::error::{Context, OciError};
use super::shared;
use super::wire::Shim;
use crate::mount_source::look_up;
use crate::{
    BlockVolume, DeviceNode, IMAGE_VOLUMES, IdRange, Isolation, MEMORY_BASES, MEMORY_PREFIX, Mount, Propagation,
};

/// The container's root.
const ROOT: &str = "root";
/// The container's writable layer.
pub const UPPER: &str = crate::WRITABLE_LAYER;
const WORK: &str = "work";
/// Short aliases for the layers, because all mount options must fit in one page.
const LAYERS: &str = "l";
/// The staged mounts, by index.
const VOLUMES: &str = "mounts";
/// Image volumes, by the same index, and the empty layer below each of them.
const IMAGES: &str = "images";
const NOTHING: &str = "nothing";
/// The device nodes that are mounted, by index.
const DISKS: &str = "disks";
/// The kernel's limit on symbolic links in one path lookup.
const LINKS_MAX: usize = 40;
/// The system mounts that every container gets before its own mounts.
pub const SYSTEM: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The mount location for a pod with a user namespace, whose users cannot enter the node's directories. It exists on
/// the host but is empty there.
pub const OPEN_DIR: &str = "/run/phalanx";
/// `MOUNT_ATTR_IDMAP` of `mount_setattr(2)`.
const ATTR_IDMAP: u64 = 0x0010_0000;

/// The pod's user namespace.
pub struct Users {
    pub namespace: File,
    pub ids: IdRange,
}

/// Returns the directory for the mounts of the container whose state is in `dir`. Mount points are opened without
/// following links, so those that lead to the node's directory are resolved here. No container can write to that part.
fn place(dir: &Path, users: bool) -> io::Result<PathBuf> {
    if users { Ok(Path::new(OPEN_DIR).join(dir.metadata()?.ino().to_string())) } else { dir.canonicalize() }
}

/// Mounts the root of the container whose state is in `dir`. `layers`: the lowest first. `devices` is whether device
/// nodes in it work.
pub fn mount_root(
    dir: &Path,
    layers: &[PathBuf],
    shim: &Shim,
    devices: bool,
    users: Option<&Users>,
) -> Result<PathBuf, OciError> {
    let root = place(dir, users.is_some())?.join(ROOT);
    for path in [root.clone(), dir.join(UPPER), dir.join(WORK), dir.join(LAYERS)] {
        DirBuilder::new().recursive(true).mode(0o755).create(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    }
    if let Some(users) = users {
        chown(dir.join(UPPER), Some(users.ids.first), Some(users.ids.first))?;
    }
    // By default overlayfs uses `trusted.*` extended attributes, which only real root can access.
    let noted = if shim.rootless { ",userxattr" } else { "" };
    let own = format!(",upperdir=../{UPPER},workdir=../{WORK}{noted}");
    let flags = if devices { MsFlags::empty() } else { MsFlags::MS_NODEV };
    // The writable layer is discarded after a power failure anyway, so skip syncing it.
    let mounted = overlay(dir, layers, &root, flags, &[&format!("{own},volatile"), &own], users)?;
    // Overlayfs creates these with mode 000, which would keep a rootless node's user from deleting its directory.
    for created in ["work", "work/incompat", "work/incompat/volatile"].iter().filter(|_| shim.rootless) {
        let _ = fs::set_permissions(dir.join(WORK).join(created), Permissions::from_mode(0o700));
    }
    match mounted {
        Ok(()) => Ok(root),
        // The kernel lacks overlayfs, or cannot use this file system for it. The latter is the case inside a container.
        Err(Errno::ENODEV | Errno::EINVAL) if users.is_none() => {
            copy_layers(layers, &root).context(|| format!("cannot copy an image to {}", root.display()))?;
            Ok(root)
        }
        Err(errno) => {
            Err(errno).context(|| format!("cannot mount {} layers of an image on {}", layers.len(), root.display()))
        }
    }
}

/// Mounts an image's layers as a read-only overlay, for the mount with index `number`.
pub fn lay(
    dir: &Path,
    number: usize,
    layers: &[PathBuf],
    shim: &Shim,
    users: Option<&Users>,
) -> Result<PathBuf, OciError> {
    let at = place(dir, users.is_some())?.join(IMAGES).join(number.to_string());
    // A read-only overlay needs at least two lower layers.
    let nothing = dir.join(NOTHING);
    for path in [&at, &nothing, &dir.join(LAYERS)] {
        DirBuilder::new().recursive(true).mode(0o755).create(path)?;
    }
    let layers: Vec<PathBuf> = [nothing].into_iter().chain(layers.iter().cloned()).collect();
    let noted = if shim.rootless { ",userxattr" } else { "" };
    match overlay(dir, &layers, &at, MsFlags::MS_NODEV | MsFlags::MS_RDONLY, &[noted], users)? {
        Ok(()) => Ok(at),
        Err(Errno::ENODEV | Errno::EINVAL) if users.is_none() => Ok(copy_layers(&layers, &at).map(|()| at)?),
        Err(errno) => {
            Err(errno).context(|| format!("cannot mount {} layers of an image as a volume", layers.len() - 1))
        }
    }
}

/// Mounts `layers` as an overlay on `at`, using the first of `options` that the kernel accepts.
fn overlay(
    dir: &Path,
    layers: &[PathBuf],
    at: &Path,
    flags: MsFlags,
    options: &[&str],
    users: Option<&Users>,
) -> Result<nix::Result<()>, OciError> {
    let dir = place(dir, false)?;
    for (number, layer) in layers.iter().enumerate() {
        let name = dir.join(LAYERS).join(number.to_string());
        match users {
            Some(users) => {
                fs::create_dir_all(&name)?;
                let layer = File::open(layer)?;
                clone(&layer, &name, Some(users))
                    .context(|| "cannot create an ID-mapped mount of the image's files")?;
            }
            None => {
                let _ = fs::remove_file(&name);
                symlink(layer, name)?;
            }
        }
    }
    let lower: Vec<String> = (0..layers.len()).rev().map(|number| number.to_string()).collect();
    let back = std::env::current_dir()?;
    std::env::set_current_dir(dir.join(LAYERS))?;
    let mut mounted = Err(Errno::EINVAL);
    for more in options {
        let options = format!("lowerdir={}{more}", lower.join(":"));
        mounted = mount(Some("overlay"), at, Some("overlay"), flags, Some(options.as_str()));
        if mounted.is_ok() {
            break;
        }
    }
    std::env::set_current_dir(back)?;
    if users.is_some() {
        // The overlay now holds its own references to the layers.
        release_below(&dir.join(LAYERS));
    }
    Ok(mounted)
}

/// Opens a path without following any link.
pub fn open_exactly(path: &Path) -> Result<File, Errno> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    let root = File::open("/").map_err(|_| Errno::EACCES)?;
    Ok(File::from(openat2(root, path, how)?))
}

/// Clones `source` and its submounts into a detached mount tree. It can be attached anywhere, and is freed when the
/// descriptor is closed.
pub fn open_tree(source: &impl AsRawFd) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | AT_EMPTY_PATH | AT_RECURSIVE;
    create_syscall().open_tree(source.as_raw_fd(), Some(""), flags).map_err(io::Error::other)
}

/// Attaches a detached mount tree at `target`.
fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let target = open_exactly(target)?;
    let both = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    create_syscall().move_mount(tree.as_fd(), None, target.as_fd(), None, both).map_err(io::Error::other)
}

/// Bind-mounts `source` on `target`, ID-mapped into `users` if given.
fn clone(source: &File, target: &Path, users: Option<&Users>) -> io::Result<()> {
    attach_for(&open_tree(source)?, target, users)
}

/// Like [`attach`], but ID-mapped into `users` if given.
fn attach_for(tree: &OwnedFd, target: &Path, users: Option<&Users>) -> io::Result<()> {
    if let Some(users) = users {
        let userns_fd = users.namespace.as_raw_fd() as u64;
        let attributes = MountAttr { attr_set: ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd };
        let size = std::mem::size_of::<MountAttr>();
        let whole = AT_EMPTY_PATH | AT_RECURSIVE;
        create_syscall()
            .mount_setattr(tree.as_fd(), Path::new(""), whole, &attributes, size)
            .map_err(io::Error::other)?;
    }
    attach(tree, target)
}

/// Stages `file`, or `tree` if given, as the mount with index `number`. For `owners`, see [`clone`].
fn put(
    dir: &Path,
    number: usize,
    users: bool,
    file: &File,
    tree: Option<&OwnedFd>,
    owners: Option<&Users>,
) -> io::Result<PathBuf> {
    let volumes = place(dir, users)?.join(VOLUMES);
    let at = volumes.join(number.to_string());
    fs::create_dir_all(volumes)?;
    if file.metadata()?.is_dir() { fs::create_dir_all(&at) } else { File::create(&at).map(drop) }?;
    match tree {
        Some(tree) => attach_for(tree, &at, owners)?,
        None => clone(file, &at, owners)?,
    }
    Ok(at)
}

fn make_private(at: &Path) -> io::Result<()> {
    Ok(mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>)?)
}

/// Stages a volume that the image declares: a directory of the node, with a copy of the image's files at `inside`. It
/// is not a part of the root, because Docker and BuildKit put overlays there, whose upper layer cannot be on another.
pub fn hold_own(
    dir: &Path,
    number: usize,
    root: &Path,
    inside: &Path,
    users: Option<&Users>,
) -> Result<PathBuf, OciError> {
    let held = || {
        make_dir(root, inside, users.map_or(0, |users| users.ids.first))?;
        let mut source = File::from(look_up(&File::open(root)?, inside, OFlag::O_PATH, ResolveFlag::RESOLVE_IN_ROOT)?);
        if source.metadata()?.is_dir() {
            let copy = dir.join(IMAGE_VOLUMES).join(number.to_string());
            copy_tree(&source, &copy)?;
            source = File::open(copy)?;
        }

        // The root is ID-mapped, so the copy already belongs to the pod's users.
        let at = put(dir, number, users.is_some(), &source, None, None)?;
        // The image's programs must run even if the node's directory is mounted noexec.
        let _ = allow_execution(&at);
        make_private(&at).map(|()| at)
    };
    held().context(|| format!("cannot create the image's volume {}", inside.display()))
}

/// Stages the mount with index `number`, so that its source can no longer be swapped. `machine` is the path of the
/// host's mount namespace.
pub fn hold(
    dir: &Path,
    number: usize,
    volume: &Mount,
    users: Option<&Users>,
    machine: Option<&Path>,
) -> Result<PathBuf, OciError> {
    let what = || format!("cannot mount {}", volume.source.display());
    let shared = match (volume.propagation, users, machine) {
        (Propagation::Bidirectional, None, Some(machine)) => Some(shared::tree(volume, machine).context(what)?),
        (Propagation::Bidirectional, ..) => {
            return Err("a pod with its own user namespace cannot share mounts with the host").context(what);
        }
        _ => None,
    };
    // A volume that was mounted after the sandbox was created reaches it only if the host's mounts are shared.
    let unseen_on = machine.filter(|_| volume.is_replicated() && !volume.source.exists());
    let (file, tree) = match unseen_on {
        Some(machine) => shared::unseen(volume, machine).map(|(file, tree)| (file, Some(tree)))?,
        None => (File::from(volume.open_source()?), shared),
    };
    // Image layers are already ID-mapped.
    let owners = users.filter(|_| volume.image.is_none());
    let held = || {
        let at = put(dir, number, users.is_some(), &file, tree.as_ref(), owners)?;
        if volume.propagation == Propagation::None || unseen_on.is_some() {
            make_private(&at)?;
        }
        if is_in_node_memory(&volume.source) {
            // Scripts in Secrets must run, although many systems mount /run noexec. A rootless node cannot change that.
            let _ = allow_execution(&at);
        }
        Ok::<_, io::Error>(at)
    };
    held().context(what)
}

/// Whether `source` is in the directory that a node keeps on one of the machine's tmpfs mounts.
fn is_in_node_memory(source: &Path) -> bool {
    let mut below = MEMORY_BASES.into_iter().filter_map(|base| source.strip_prefix(base).ok()?.to_str());
    below.any(|below| below.starts_with(MEMORY_PREFIX)) && source.components().all(|part| part != Component::ParentDir)
}

/// Clears `noexec` on the staged mount `at`. The host's mount is not affected.
fn allow_execution(at: &Path) -> io::Result<()> {
    let staged = open_exactly(at)?;
    let attributes = MountAttr { attr_set: 0, attr_clr: MOUNT_ATTR_NOEXEC, propagation: 0, userns_fd: 0 };
    create_syscall()
        .mount_setattr(staged.as_fd(), Path::new(""), AT_EMPTY_PATH, &attributes, size_of::<MountAttr>())
        .map_err(io::Error::other)
}

/// Creates a missing directory inside the root. Links are resolved within the root. New directories belong to `owner`.
pub fn make_dir(root: &Path, inside: &Path, owner: u32) -> io::Result<()> {
    make(root, inside, true, owner)
}

/// Like [`make_dir`], for a directory or an empty file. A dangling link is kept and its target is created. Images that
/// use systemd-resolved have such a link at `/etc/resolv.conf`.
pub fn make(root: &Path, inside: &Path, directory: bool, owner: u32) -> io::Result<()> {
    let root = File::open(root)?;
    walk(inside, |at, name, is_last| make_entry(&open_below(&root, at)?, name, directory || !is_last, owner)).map(drop)
}

/// Opens a path below `top`. Only [`walk`] follows links: the kernel must follow none, not even one that was just
/// created.
pub fn open_below(top: &impl AsFd, path: &Path) -> nix::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(top, path, OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve))
}

/// Creates a directory or an empty file in `parent`, unless the name exists. Returns its target if it is a link.
pub fn make_entry(parent: &OwnedFd, name: &OsStr, directory: bool, owner: u32) -> io::Result<Option<OsString>> {
    if let Ok(target) = readlinkat(parent, name) {
        return Ok(Some(target));
    }

    let made = match directory {
        true => mkdirat(parent, name, Mode::from_bits_truncate(0o755)),
        false => mknodat(parent, name, SFlag::S_IFREG, Mode::from_bits_truncate(0o644), 0),
    };
    match made {
        // It is already root's, and keeps the group that it inherits in a volume with an `fsGroup`.
        Ok(()) if owner == 0 => {}
        Ok(()) => {
            let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
            fchownat(parent, name, Some(Uid::from_raw(owner)), Some(Gid::from_raw(owner)), flags)?;
        }
        Err(Errno::EEXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    Ok(None)
}

/// Resolves the image's symbolic links in every mount destination. libcontainer cannot mount through a dangling link.
/// On a path without links it creates missing components, even inside a volume that it has already mounted.
pub fn follow_links(root: &Path, isolation: &mut Isolation, disks: &mut [Disk]) -> io::Result<()> {
    let root = File::open(root)?;
    let mut mounted = SYSTEM.map(PathBuf::from).to_vec();
    // In the order in which they are mounted, see `config`.
    let volumes = isolation.mounts.iter_mut().map(|mount| &mut mount.destination);
    let disks = disks.iter_mut().map(|disk| &mut disk.device.path);
    let all = isolation.image_volumes.iter_mut().chain(volumes).chain(disks).chain(&mut isolation.termination_log);
    // `config` rejects relative paths.
    for place in all.filter(|place| place.is_absolute()) {
        // A link loop fails later, at mount time, and is reported there.
        if let Ok(found) = follow(&root, place, &mounted) {
            *place = found;
        }
        mounted.push(place.clone());
    }
    Ok(())
}

/// Resolves `inside` to a path without links within the root. The `mounted` paths hide the image's files and links.
fn follow(root: &File, inside: &Path, mounted: &[PathBuf]) -> io::Result<PathBuf> {
    // Most paths contain no links and are returned unchanged.
    if open_below(root, inside).err() != Some(Errno::ELOOP) {
        return Ok(inside.to_owned());
    }
    walk(inside, |at, name, _| {
        if mounted.iter().any(|over| at.starts_with(over)) {
            return Ok(None);
        }
        // A missing component is not a link.
        Ok(open_below(root, at).and_then(|parent| readlinkat(&parent, name)).ok())
    })
}

/// Walks `inside` one component at a time and returns the path without links. `step` receives the current directory,
/// the component and whether it is the last, and returns the link target if the component is a link.
pub fn walk(
    inside: &Path,
    mut step: impl FnMut(&Path, &OsStr, bool) -> io::Result<Option<OsString>>,
) -> io::Result<PathBuf> {
    let backwards = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
    // `at` contains no links, so `..` can be resolved lexically.
    let (mut at, mut left, mut links) = (PathBuf::from("/"), backwards(inside), 0);
    while let Some(part) = left.pop() {
        let name = match Path::new(&part).components().next() {
            Some(Component::Normal(name)) => name,
            Some(Component::RootDir) => {
                at = PathBuf::from("/");
                continue;
            }
            Some(Component::ParentDir) => {
                at.pop();
                continue;
            }
            _ => continue,
        };
        let Some(target) = step(&at, name, left.is_empty())? else {
            at.push(name);
            continue;
        };
        links += 1;
        if links > LINKS_MAX {
            return Err(Errno::ELOOP.into());
        }
        left.extend(backwards(Path::new(&target)));
    }
    Ok(at)
}

/// Unmounts everything that was mounted for the container.
pub fn release(dir: &Path) {
    for place in [place(dir, false), place(dir, true)].into_iter().flatten() {
        release_below(&place.join(VOLUMES));
        release_below(&place.join(IMAGES));
        for mounted in [ROOT, DISKS] {
            let _ = umount2(&place.join(mounted), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        }
    }
}

fn release_below(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // Otherwise the unmount would propagate, and remove mounts that the container shared with the host.
        let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
        let _ = mount(None::<&str>, &entry.path(), None::<&str>, private, None::<&str>);
        let _ = umount2(&entry.path(), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
}

/// Lists the host devices for a privileged container: all except terminals and those that every container has anyway.
pub fn devices() -> Vec<Device> {
    const OWN: [&str; 11] =
        ["console", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "tty", "urandom", "zero"];
    let mut found = Vec::new();
    let mut dirs = vec![PathBuf::from("/dev")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(about) = entry.path().symlink_metadata() else { continue };
            let kind = about.file_type();
            if dir == Path::new("/dev") && entry.file_name().to_str().is_none_or(|name| OWN.contains(&name)) {
                continue;
            }
            if kind.is_dir() {
                dirs.push(entry.path());
            } else {
                found.extend(described(&about, &entry.path()));
            }
        }
    }
    found
}

/// Describes a host device as the container will see it.
///
/// # Errors
/// The source does not exist or is not a device.
pub fn device(of: &DeviceNode) -> Result<Device, OciError> {
    let about = fs::metadata(&of.source).context(|| format!("cannot find the device {}", of.source.display()))?;
    described(&about, &of.path).ok_or_else(|| format!("{} is not a device", of.source.display()).into())
}

/// Whether an assigned device at `path` must be mounted. Nodes are created only below `/dev`, and never in a
/// volume. `staged` has the staging path of each of `mounts`.
pub fn needs_mount(path: &Path, mounts: &[Mount], staged: &[PathBuf]) -> bool {
    // As with runc, a volume at /dev provides all devices there.
    let dev = Path::new("/dev");
    if path.starts_with(dev) && mounts.iter().any(|mount| mount.destination == dev) {
        return false;
    }
    let mut volumes = mounts.iter().zip(staged).rev();
    match volumes.find_map(|(mount, at)| Some((at, path.strip_prefix(&mount.destination).ok()?))) {
        None => !path.starts_with(dev),
        Some((_, below)) if below.as_os_str().is_empty() => false,
        // The volume's own node or link stays. A regular file is the mount point of an earlier run.
        Some((at, below)) => match open_exactly(&at.join(below)) {
            Ok(found) => found.metadata().is_ok_and(|about| about.is_file()),
            Err(errno) => errno != Errno::ELOOP,
        },
    }
}

/// Creates a node for each of `devices` and each block volume. The nodes are on a tmpfs, because the state directory
/// may be mounted `nodev`. A block volume has the same owner in the container as on the host.
///
/// # Errors
/// A volume is not a block device.
pub fn disks(
    dir: &Path,
    devices: Vec<Device>,
    volumes: &[BlockVolume],
    users: Option<&Users>,
) -> Result<Vec<Disk>, OciError> {
    if devices.is_empty() && volumes.is_empty() {
        return Ok(Vec::new());
    }
    let home = place(dir, users.is_some())?.join(DISKS);
    DirBuilder::new().recursive(true).mode(0o755).create(&home)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(Some("tmpfs"), &home, Some("tmpfs"), flags, Some("mode=755,size=64k"))
        .context(|| format!("cannot mount a tmpfs on {}", home.display()))?;
    let inside = |id: u32| users.filter(|users| id < users.ids.count).map_or(id, |users| users.ids.first + id);
    let mut all: Vec<(Device, bool)> = devices.into_iter().map(|device| (device, false)).collect();
    for volume in volumes {
        let source = volume.source.display();
        let about = fs::metadata(&volume.source).context(|| format!("cannot find the device {source}"))?;
        let device = described(&about, &volume.path).filter(|device| device.block);
        all.push((device.ok_or_else(|| format!("{source} is not a block device"))?, volume.read_only));
    }
    let one = |(number, (device, read_only)): (usize, (Device, bool))| -> Result<Disk, OciError> {
        let node = home.join(number.to_string());
        let kind = if device.block { SFlag::S_IFBLK } else { SFlag::S_IFCHR };
        mknod(&node, kind, Mode::from_bits_truncate(device.mode), makedev(device.major, device.minor))
            .map_err(io::Error::from)
            .and_then(|()| chown(&node, Some(inside(device.uid)), Some(inside(device.gid))))
            .and_then(|()| fs::set_permissions(&node, Permissions::from_mode(device.mode)))
            .context(|| format!("cannot create a device node for {}", device.path.display()))?;
        Ok(Disk { node, device, read_only })
    };
    all.into_iter().enumerate().map(one).collect()
}

fn described(about: &fs::Metadata, path: &Path) -> Option<Device> {
    let kind = about.file_type();
    (kind.is_block_device() || kind.is_char_device()).then(|| Device {
        path: path.to_owned(),
        block: kind.is_block_device(),
        major: major(about.rdev()),
        minor: minor(about.rdev()),
        mode: about.mode() & 0o777,
        uid: about.uid(),
        gid: about.gid(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_created_inside_root_regardless_of_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("srv")).unwrap();
        symlink("/srv", root.join("data")).unwrap();
        symlink("../../..", root.join("up")).unwrap();
        let own = fs::metadata(&root).unwrap().uid();
        make_dir(&root, Path::new("/data/a/b"), own).unwrap();
        assert!(root.join("srv/a/b").is_dir());
        make_dir(&root, Path::new("/up/c"), own).unwrap();
        assert!(root.join("c").is_dir() && !dir.path().join("c").exists());
        make_dir(&root, Path::new("/"), own).unwrap();
    }

    #[test]
    fn symlink_target_is_created_inside_root() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        let own = fs::metadata(&root).unwrap().uid();
        let links = [
            ("../../run/new/conf", "etc/conf"),
            ("/var/lib/data", "data"),
            ("round", "round"),
            // The kernel would not detect this loop until the directory exists.
            ("missing/../again", "again"),
        ];
        for (target, link) in links {
            symlink(target, root.join(link)).unwrap();
        }
        make(&root, Path::new("/etc/conf"), false, own).unwrap();
        assert!(root.join("run/new/conf").is_file() && !dir.path().join("run").exists());
        make(&root, Path::new("/data/more"), true, own).unwrap();
        assert!(root.join("var/lib/data/more").is_dir());
        for endless in ["/round", "/again"] {
            let refused = make(&root, Path::new(endless), false, own).unwrap_err();
            assert_eq!(refused.raw_os_error(), Some(libc::ELOOP), "{endless}");
        }
    }

    #[test]
    fn mount_targets_follow_symlinks_unless_hidden() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        for made in ["etc", "run", "dev"] {
            fs::create_dir(root.join(made)).unwrap();
        }
        let links = [
            ("../run/names/conf", "etc/conf"),
            ("/var/old", "run/old"),
            ("/var/log/app", "log"),
            ("missing", "dev/log"),
            ("round", "round"),
        ];
        for (target, link) in links {
            symlink(target, root.join(link)).unwrap();
        }
        let mount = |at: &str| Mount { destination: at.into(), ..Mount::default() };
        let mut isolation = Isolation {
            mounts: ["/run", "/etc/conf", "/run/old", "/round", "data"].map(mount).to_vec(),
            termination_log: Some("/log/words".into()),
            ..Isolation::default()
        };
        let disk = |path: &str| Disk {
            node: "/node".into(),
            device: Device { path: path.into(), block: true, major: 8, minor: 0, mode: 0o660, uid: 0, gid: 6 },
            read_only: false,
        };
        let mut disks = [disk("/log/disk"), disk("/dev/log")];
        follow_links(root, &mut isolation, &mut disks).unwrap();
        let places: Vec<&Path> = isolation.mounts.iter().map(|mount| &*mount.destination).collect();
        assert_eq!(places, ["/run", "/run/names/conf", "/run/old", "/round", "data"].map(Path::new));
        assert_eq!(isolation.termination_log.as_deref(), Some(Path::new("/var/log/app/words")));
        assert_eq!(disks.map(|disk| disk.device.path), ["/var/log/app/disk", "/dev/log"].map(PathBuf::from));
        assert!(!root.join("var").exists(), "nothing is made");
    }

    #[test]
    fn assigned_device_is_mounted_where_no_node_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().canonicalize().unwrap();
        fs::write(volume.join("earlier"), "").unwrap();
        symlink("../sda", volume.join("link")).unwrap();
        let needs = |path: &str, at: &str, staged: &Path| {
            let mount = Mount { destination: at.into(), ..Mount::default() };
            needs_mount(Path::new(path), &[mount], &[staged.to_owned()])
        };
        for path in ["/dev/dri/card0", "/dev/dri/earlier", "/opt/card0"] {
            assert!(needs(path, "/dev/dri", &volume), "{path}");
        }
        for path in ["/dev/fuse", "/dev/dri", "/dev/dri/link"] {
            assert!(!needs(path, "/dev/dri", &volume), "{path}");
        }
        assert!(!needs("/dev/dri/null", "/dev/dri", Path::new("/dev")));
        assert!(!needs("/dev/fuse", "/dev", &volume));
    }

    #[test]
    fn mount_points_can_be_opened_when_the_node_directory_is_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("disk/container")).unwrap();
        symlink("disk", dir.path().join("node")).unwrap();
        open_exactly(&place(&dir.path().join("node/container"), false).unwrap()).unwrap();
    }

    #[test]
    fn noexec_is_cleared_only_for_volumes_in_the_nodes_memory() {
        for own in ["/run/phalanx-0a1b/uid/scripts", "/dev/shm/phalanx-0a1b/uid/scripts"] {
            assert!(is_in_node_memory(Path::new(own)), "{own}");
        }
        for other in ["/run", "/run/user", "/dev/shm", "/var/lib/phalanx-0a1b", "/run/phalanx-0a1b/../user"] {
            assert!(!is_in_node_memory(Path::new(other)), "{other}");
        }
    }

    #[test]
    fn a_link_that_leads_out_of_a_volume_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path().canonicalize().unwrap();
        symlink("/etc", here.join("link")).unwrap();
        let volume = |path: &str| Mount { source: here.clone(), sub_path: Some(path.into()), ..Mount::default() };
        let refused = hold(&here, 0, &volume("link/passwd"), None, None).unwrap_err().to_string();
        assert!(refused.contains("points outside its volume"), "{refused}");
        assert!(hold(&here, 0, &volume("missing"), None, None).is_err());
        assert!(hold(&here, 0, &Mount { source: here.join("missing"), ..Mount::default() }, None, None).is_err());
        assert!(!here.join(VOLUMES).exists());
    }
}
