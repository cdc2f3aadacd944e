//! Fills an empty volume with the files that the image has at its mount point, as Docker does.
//!
//! The files are copied into a directory inside the volume and then moved up, so an interrupted copy is repeated or
//! finished at the next start. Other containers may change the volume meanwhile, so every write goes through a
//! descriptor of its directory, and never follows a link or replaces a file. Called by `launch`.
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, ResolveFlag};
use rustix::fs::{Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use crate::mount_source::look_up;

/// The directory's name while it is being filled, and once it is complete.
const PARTIAL: &str = ".phalanx-filling";
const COMPLETE: &str = ".phalanx-filled";
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Copies the directory `inside` of the container's `root` into `volume`, if that is empty.
pub fn fill(root: &Path, inside: &Path, volume: &Path) -> io::Result<()> {
    let source = match look_up(&File::open(root)?, inside, OFlag::O_DIRECTORY, ResolveFlag::RESOLVE_IN_ROOT) {
        Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => return Ok(()),
        source => File::from(source?),
    };
    let (partial, complete) = (volume.join(PARTIAL), volume.join(COMPLETE));
    let is_empty = || {
        let is_ours = |entry: fs::DirEntry| entry.file_name() == PARTIAL || entry.file_name() == "lost+found";
        Ok::<_, io::Error>(fs::read_dir(volume)?.all(|entry| entry.is_ok_and(is_ours)))
    };
    if !is_empty()? && !complete.exists() {
        return Ok(());
    }
    // Services that share the volume start together.
    let top = open(volume)?;
    top.lock()?;
    if is_empty()? {
        if partial.symlink_metadata().is_ok() {
            fs::remove_dir_all(&partial)?;
        }
        fs::create_dir(&partial)?;
        copy(&path_of(&source), &open(&partial)?)?;
        rustix::fs::syncfs(&top)?;
        fs::rename(&partial, &complete)?;
    }
    let Ok(filled) = open(&complete) else { return Ok(()) };
    for entry in fs::read_dir(path_of(&filled))?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        match rustix::fs::renameat_with(&filled, &name, &top, &name, RenameFlags::NOREPLACE) {
            Ok(()) | Err(Errno::EXIST) => {}
            // NFS does not know the flag.
            Err(Errno::INVAL) => rustix::fs::renameat(&filled, &name, &top, &name)?,
            Err(error) => return Err(error.into()),
        }
    }
    // A file server may refuse this, and the volume is still usable.
    let _ = own(&top, &source.metadata()?);
    fs::remove_dir_all(complete)
}

fn copy(from: &Path, to: &File) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target, about) = (entry.path(), path_of(to).join(entry.file_name()), entry.metadata()?);
        if about.is_dir() {
            fs::create_dir(&target)?;
            let directory = open(&target)?;
            copy(&source, &directory)?;
            own(&directory, &about)?;
        } else if about.is_symlink() {
            symlink(fs::read_link(&source)?, &target)?;
            lchown(&target, Some(about.uid()), Some(about.gid()))?;
        } else if about.is_file() {
            let mut file = File::create_new(&target)?;
            io::copy(&mut File::open(&source)?, &mut file)?;
            file.set_modified(about.modified()?)?;
            own(&file, &about)?;
        }
    }
    Ok(())
}

/// Gives a copy the owner and mode of its original. A volume outlives the pod, so it gets no setuid programs.
fn own(file: &File, like: &Metadata) -> io::Result<()> {
    fchown(file, Some(like.uid()), Some(like.gid()))?;
    file.set_permissions(Permissions::from_mode(like.mode() & if like.is_dir() { 0o7777 } else { 0o777 }))
}

fn open(directory: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(directory, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?.into())
}

fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_volume_is_filled_and_only_from_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let (root, volume) = (dir.path().join("root"), dir.path().join("volume"));
        fs::create_dir_all(root.join("srv/deep")).unwrap();
        fs::write(root.join("srv/deep/page"), "image").unwrap();
        symlink("/srv", root.join("data")).unwrap();
        symlink(dir.path(), root.join("outside")).unwrap();
        fs::create_dir_all(volume.join(PARTIAL).join("interrupted")).unwrap();

        fill(&root, Path::new("/outside"), &volume).unwrap();
        assert!(!volume.join("root").exists());
        fill(&root, Path::new("/data"), &volume).unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(volume.join("deep/page")).unwrap(), "image");

        fs::write(volume.join("deep/page"), "mine").unwrap();
        fill(&root, Path::new("/data"), &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("deep/page")).unwrap(), "mine");
    }
}
