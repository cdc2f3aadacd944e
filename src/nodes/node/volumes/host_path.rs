//! Checks a `hostPath` volume against its type, and creates the path if the type requires that.
//!
//! The error messages are the kubelet's. Must never change an existing path.
use std::fs::{File, FileType, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, mkdirat, mode_t};

use super::kernel::FOR_LOOKUP;
use super::{Cause, csi};
use crate::devices::{DEVICE_PLUGINS, PLUGINS};

/// The kubelet's modes for created directories and files.
const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// Directories that a kubelet creates on every machine, so that plugin manifests assume they exist. Here they are
/// created when a pod first mounts them.
const KUBELET_DIRS: [&str; 5] =
    [csi::KUBELET, "/var/lib/kubelet/plugins", "/var/lib/kubelet/pods", DEVICE_PLUGINS, PLUGINS];

/// The type by which a path is checked.
fn type_of<'a>(path: &Path, type_: &'a str) -> &'a str {
    match type_ == "Directory" && KUBELET_DIRS.iter().any(|own| path == Path::new(own)) {
        true => "DirectoryOrCreate",
        false => type_,
    }
}

/// Creates a directory and its missing parents.
fn make_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else { continue };
        // Hold the parent open. Otherwise a user with write access to the path could redirect the mode change to
        // another directory.
        let parent = open(parent, FOR_LOOKUP | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        match mkdirat(&parent, name, Mode::from_bits_truncate(DIRECTORY_MODE as mode_t)) {
            Ok(()) => {
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let made = openat(&parent, name, flags, Mode::empty()).map_err(io::Error::from);
                let _ = made.and_then(|made| complete_mode(&File::from(made), DIRECTORY_MODE));
            }
            // Another pod created it concurrently.
            Err(_) if directory.is_dir() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Restores the bits of `mode` that the agent's umask removed from a new file. File systems with fixed modes reject
/// this, which is ignored.
fn complete_mode(made: &File, mode: u32) -> io::Result<()> {
    let mut permissions = made.metadata()?.permissions();
    permissions.set_mode(permissions.mode() | mode);
    made.set_permissions(permissions)
}

/// Checks `path` against the `type` of a `hostPath` volume. Creates it if the type is `DirectoryOrCreate`,
/// `FileOrCreate`, or empty (as a directory, like container runtimes do).
pub fn check(path: &Path, type_: &str) -> Result<(), Cause> {
    let type_ = type_of(path, type_);
    let (name, is): (_, fn(&FileType) -> bool) = match type_ {
        "" => ("a file or directory", |_| true),
        "Directory" | "DirectoryOrCreate" => ("a directory", FileType::is_dir),
        "File" | "FileOrCreate" => ("a file", FileType::is_file),
        "Socket" => ("a socket file", FileType::is_socket),
        "CharDevice" => ("a character device", FileType::is_char_device),
        "BlockDevice" => ("a block device", FileType::is_block_device),
        _ => return Err(Cause::HostPath(format!("{type_} is an invalid volume type"))),
    };
    if !path.is_absolute() || path.components().any(|part| part == std::path::Component::ParentDir) {
        return Err(Cause::HostPath(format!("{} is not an absolute path without '..'", path.display())));
    }
    let failed = |source| Cause::HostPathIo { path: path.to_owned(), source };
    let found = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match type_ {
                "" | "DirectoryOrCreate" => make_directory(path),
                // Its directory must exist.
                "FileOrCreate" => match OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(path) {
                    Ok(made) => {
                        let _ = complete_mode(&made, FILE_MODE);
                        Ok(())
                    }
                    // Another pod created it concurrently.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                    Err(error) => Err(error),
                },
                _ => return Err(Cause::HostPath(format!("{} is not {name}", path.display()))),
            }
            .map_err(failed)?;
            std::fs::metadata(path)
        }
        found => found,
    };
    match is(&found.map_err(failed)?.file_type()) {
        true => Ok(()),
        false => Err(Cause::HostPath(format!("{} is not {name}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::stat::umask;

    use super::*;

    #[test]
    fn each_host_path_type_is_checked_and_mismatch_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (file, socket) = (dir.path().join("file"), dir.path().join("socket"));
        std::fs::write(&file, "kept").unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let missing = dir.path().join("missing");
        let of_each = [
            ("Directory", dir.path(), "a directory"),
            ("File", &file, "a file"),
            ("Socket", &socket, "a socket file"),
            ("CharDevice", Path::new("/dev/null"), "a character device"),
        ];
        for (type_, own, name) in of_each {
            for (_, path, _) in of_each.into_iter().chain([("", &*missing, "")]) {
                let outcome = check(path, type_).map_err(|error| error.to_string());
                match path == own {
                    true => assert_eq!(outcome, Ok(()), "{type_}"),
                    false => assert_eq!(
                        outcome,
                        Err(format!("hostPath type check failed: {} is not {name}", path.display())),
                        "{type_}"
                    ),
                }
            }
        }
        assert!(check(&file, "BlockDevice").unwrap_err().to_string().ends_with("is not a block device"));
        assert!(check(&file, "Folder").unwrap_err().to_string().ends_with("Folder is an invalid volume type"));
        assert!(check(Path::new("relative"), "").is_err() && check(Path::new("/dev/../etc"), "").is_err());
    }

    #[test]
    fn plugins_find_kubelet_directories() {
        for (path, type_, checked_by) in [
            ("/var/lib/kubelet/device-plugins", "Directory", "DirectoryOrCreate"),
            ("/var/lib/kubelet/plugins_registry/", "Directory", "DirectoryOrCreate"),
            ("/var/lib/kubelet", "Directory", "DirectoryOrCreate"),
            ("/var/lib/kubelet/pods/", "Directory", "DirectoryOrCreate"),
            ("/var/lib/kubelet/pods/a", "Directory", "Directory"),
            ("/var/lib/kubelet/device-plugins", "Socket", "Socket"),
            ("/var/lib", "Directory", "Directory"),
        ] {
            assert_eq!(type_of(Path::new(path), type_), checked_by, "{path}");
        }
    }

    #[test]
    fn created_paths_are_world_accessible_regardless_of_umask() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, file) = (dir.path().join("a/b"), dir.path().join("a/b/file"));
        let make = || {
            // Change the umask of this thread only, because other tests create files too.
            unshare(CloneFlags::CLONE_FS).unwrap();
            umask(Mode::from_bits_truncate(0o077));
            check(&folder, "DirectoryOrCreate").unwrap();
            check(&file, "FileOrCreate").unwrap();
            std::fs::write(dir.path().join("own"), "").unwrap();
        };
        std::thread::scope(|scope| scope.spawn(make).join()).unwrap();
        let mode = |name: &str| std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(["a", "a/b", "a/b/file", "own"].map(mode), [0o755, 0o755, 0o644, 0o600]);
    }

    #[test]
    fn or_create_types_create_the_path_once() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, file) = (dir.path().join("a/b"), dir.path().join("a/b/file"));
        assert!(check(&file, "FileOrCreate").is_err(), "the directory of a file is not made");
        check(&folder, "DirectoryOrCreate").unwrap();
        check(&file, "FileOrCreate").unwrap();
        std::fs::write(&file, "kept").unwrap();
        check(&file, "FileOrCreate").unwrap();
        check(&dir.path().join("c/d"), "").unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "kept");
        assert!(dir.path().join("c/d").is_dir());
        assert!(check(&file, "DirectoryOrCreate").unwrap_err().to_string().ends_with("is not a directory"));
    }
}
