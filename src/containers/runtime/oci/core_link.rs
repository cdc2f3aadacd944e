//! The link to `/proc/kcore`. libcontainer calls it `/dev/kcore`, but runc and Linux distributions call it `/dev/core`.

use std::path::Path;

use nix::fcntl::{OFlag, open, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};

use super::config::Bind;

/// Gives the link its usual name in the container whose main process `pid` is waiting to be started. Call this before
/// mounting `late`, which may include the machine's own `/dev`.
pub fn rename(pid: i32, late: &[Bind]) {
    let is_mount_point = late.iter().any(|bind| bind.destination == Path::new("/dev/kcore"));
    if is_mount_point {
        return;
    }

    // Not every kernel has the file, and only a pod's own users can write to `/dev` in its user namespace. The
    // container works with either name.
    let _ = rename_in(Path::new(&format!("/proc/{pid}/root/dev")));
}

fn rename_in(dev: &Path) -> nix::Result<()> {
    // If the image's `/dev` is a link, it could lead out of the container.
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let dev = open(dev, flags, Mode::empty())?;
    let target = readlinkat(&dev, "kcore")?;

    // Unlike `renameat`, this never replaces a volume or a device of that name.
    symlinkat(target.as_os_str(), &dev, "core")?;
    unlinkat(&dev, "kcore", UnlinkatFlags::NoRemoveDir)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn dev() -> tempfile::TempDir {
        let dev = tempfile::tempdir().unwrap();
        symlink("/proc/kcore", dev.path().join("kcore")).unwrap();
        dev
    }

    #[test]
    fn link_gets_its_usual_name() {
        let dev = dev();

        rename_in(dev.path()).unwrap();

        assert_eq!(fs::read_link(dev.path().join("core")).unwrap(), Path::new("/proc/kcore"));
        assert!(!dev.path().join("kcore").is_symlink());
    }

    #[test]
    fn volume_of_that_name_is_kept() {
        let dev = dev();
        fs::write(dev.path().join("core"), "data").unwrap();

        assert!(rename_in(dev.path()).is_err());
        assert_eq!(fs::read_to_string(dev.path().join("core")).unwrap(), "data");
    }

    #[test]
    fn image_cannot_lead_to_another_directory() {
        let outside = dev();
        let image = tempfile::tempdir().unwrap();
        symlink(outside.path(), image.path().join("dev")).unwrap();

        assert!(rename_in(&image.path().join("dev")).is_err());
        assert!(outside.path().join("kcore").is_symlink());
    }
}
