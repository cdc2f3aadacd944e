//! Atomic file replacement: write a temporary file in the same directory, then rename it.
//!
//! Must not depend on any other part of Phalanx. The caller chooses the durability with [`Survives`].

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::spares;

/// A file that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {verb} {}", path.display())]
pub struct FileError {
    /// The failed operation, such as "read", "write" or "rename".
    pub verb: &'static str,
    /// The file's path.
    pub path: PathBuf,
    /// The operating system's error.
    #[source]
    pub source: io::Error,
}

/// The failure that the new content survives once [`replace`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survives {
    /// A process crash. After a power cut the file may be old, empty or absent. For files that every start rewrites.
    Process,
    /// A power cut as well. The file and then its directory are flushed, which waits for the disk.
    PowerCut,
}

/// Numbers the temporary files, so that two threads never write the same one.
static NEXT: AtomicU64 = AtomicU64::new(0);

/// Replaces `path` with `bytes`, creating its parent directories. A reader sees the old or the new content, never a
/// partial file. The file gets `mode` minus the umask, regardless of its previous mode. A failure leaves no temporary
/// file; [`remove_unfinished`] removes those of a killed process.
///
/// On a full disk, this succeeds if nothing changes, or if the mode is 0644 and the directory has [`spares`].
///
/// # Errors
/// Any I/O error. The old content remains, unless only flushing the directory failed.
pub fn replace(path: &Path, bytes: &[u8], mode: u32, survives: Survives) -> Result<(), FileError> {
    let fail = |verb| move |source| FileError { verb, path: path.into(), source };
    // A bare file name is relative to the working directory.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(parent).map_err(fail("create the directory of"))?;
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{}-{}.tmp", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
    let beside = path.with_file_name(name);
    let replaced = write(&beside, bytes, mode, survives)
        .map_err(fail("write"))
        .and_then(|()| fs::rename(&beside, path).map_err(fail("rename")));
    if let Err(error) = replaced {
        // The temporary file may not exist.
        let _ = fs::remove_file(&beside);
        let by_spare = || mode == spares::MODE && spares::replace(path, bytes).is_ok();
        let is_done = spares::is_full(&error.source) && (holds(path, bytes, mode) || by_spare());
        return if is_done { Ok(()) } else { Err(error) };
    }
    match survives {
        Survives::Process => Ok(()),
        Survives::PowerCut => sync_directory(parent).map_err(fail("flush the directory of")),
    }
}

/// Whether `path` durably holds `bytes`, and permits no more than `mode`.
pub fn holds(path: &Path, bytes: &[u8], mode: u32) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o777 & !mode == 0)
        && spares::read(path, || fs::read(path)).is_ok_and(|found| found == bytes)
        // Its writer may have been killed before it flushed.
        && File::open(path).and_then(|file| file.sync_all()).is_ok()
        && path.parent().is_some_and(|parent| sync_directory(parent).is_ok())
}

/// Removes the temporary files that [`replace`] left in `directory` when its process was killed. The directory's only
/// writer calls this at startup, before writing. Errors are ignored.
pub fn remove_unfinished(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_unfinished) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Whether `name` is that of a temporary file of [`replace`].
fn is_unfinished(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbers = name.strip_suffix(".tmp").and_then(|name| name.rsplit_once('.')?.1.split_once('-'));
    numbers.is_some_and(|(process, count)| is_number(process) && is_number(count))
}

/// The content of a text file.
pub fn read_to_string(path: &Path) -> Result<String, FileError> {
    spares::read(path, || fs::read_to_string(path)).map_err(|source| FileError {
        verb: "read",
        path: path.into(),
        source,
    })
}

/// Whether every user of this machine can read or write a file, which makes it unfit for a secret. Only regular files
/// are checked, not pipes.
///
/// # Errors
/// The file does not exist.
pub fn is_everybodys(path: &Path) -> io::Result<bool> {
    let found = fs::metadata(path)?;
    Ok(found.is_file() && found.permissions().mode() & 0o006 != 0)
}

/// Removes a directory's permissions for everyone but its owner, which protects all files in it.
///
/// # Errors
/// The directory does not exist, or belongs to another user.
pub fn keep_private(directory: &Path) -> io::Result<()> {
    let mode = fs::metadata(directory)?.permissions().mode();
    match mode & 0o077 {
        0 => Ok(()),
        _ => fs::set_permissions(directory, fs::Permissions::from_mode(mode & 0o7700)),
    }
}

/// Makes renames and deletions in a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some file systems neither support nor need this.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        done => done,
    }
}

/// Returns where [`or_last_valid`] keeps the last valid version of a file.
pub fn last_valid_path(path: &Path) -> PathBuf {
    path.with_file_name(format!(".{}.valid", path.file_name().unwrap_or_default().display()))
}

/// Loads a configuration file, or else its last valid version, which then comes with the file's error. `load` also
/// decides what a missing file means. If it accepts that, the last valid version is forgotten.
///
/// # Errors
/// The file is invalid, and no valid version is known.
pub fn or_last_valid<T, E>(
    path: &Path,
    read: impl Fn(&Path) -> io::Result<String>,
    load: impl Fn(io::Result<String>) -> Result<T, E>,
) -> Result<(T, Option<E>), E> {
    let copy = last_valid_path(path);
    let kept = read(&copy).ok();
    let found = read(path);
    let current = found.as_ref().ok().cloned();

    let value = match load(found) {
        Ok(value) => value,
        Err(error) => {
            return match kept.map(|text| load(Ok(text))) {
                Some(Ok(value)) => Ok((value, Some(error))),
                _ => Err(error),
            };
        }
    };

    if current != kept {
        let is_saved = current.is_some_and(|text| replace(&copy, text.as_bytes(), 0o600, Survives::PowerCut).is_ok());
        if !is_saved {
            // An outdated copy may allow more than the file does.
            let _ = fs::remove_file(&copy);
        }
    }
    Ok((value, None))
}

fn write(path: &Path, bytes: &[u8], mode: u32, survives: Survives) -> io::Result<()> {
    // Left by a killed process that had the same PID.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    match survives {
        Survives::Process => Ok(()),
        Survives::PowerCut => file.sync_all(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_gives_way_to_its_last_valid_version_until_it_is_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("number");
        let load = |text: Option<&str>| {
            text.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).expect("changed");
            let parse = |text: io::Result<String>| text.map_or(Ok(0), |text| text.parse::<u8>().map_err(|_| text));
            or_last_valid(&path, |path| fs::read_to_string(path), parse)
        };

        assert_eq!(load(Some("x")), Err("x".to_owned()));
        assert_eq!(load(Some("1")), Ok((1, None)));
        assert_eq!(load(Some("2")), Ok((2, None)));
        assert_eq!(load(Some("y")), Ok((2, Some("y".to_owned()))));
        assert_eq!(load(None), Ok((0, None)));
        assert_eq!(load(Some("z")), Err("z".to_owned()));
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("readable").flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn file_is_replaced_atomically_with_its_mode_and_no_leftovers() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("new/file");
        for (text, mode, survives) in [("one", 0o644, Survives::Process), ("2", 0o600, Survives::PowerCut)] {
            replace(&path, text.as_bytes(), mode, survives).expect("written");
            assert_eq!(read_to_string(&path).expect("read"), text);
            assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, mode);
        }
        assert_eq!(names(&place.path().join("new")), ["file"]);
    }

    #[test]
    fn failure_keeps_the_original_file() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("taken");
        fs::create_dir_all(path.join("by a directory")).expect("made");
        let error = replace(&path, b"x", 0o644, Survives::Process).expect_err("no file goes there");
        assert_eq!(error.to_string(), format!("cannot rename {}", path.display()));
        assert_eq!(names(place.path()), ["taken"]);
    }

    #[test]
    fn only_partial_files_of_killed_process_are_removed() {
        let place = tempfile::tempdir().expect("tempdir");
        let kept = ["u1.json", "1-2.tmp", "mine.tmp", "u1.json.7-.tmp", "u1.json.7-x.tmp"];
        for name in kept.iter().chain(&["u1.json.7-0.tmp", "u1.status.json.4194304-12.tmp"]) {
            fs::write(place.path().join(name), "{").expect("written");
        }
        remove_unfinished(place.path());
        let mut left = names(place.path());
        left.sort();
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        assert_eq!(left, kept);
        remove_unfinished(&place.path().join("none"));
    }

    #[test]
    fn a_private_directory_is_for_its_owner_alone() {
        let place = tempfile::tempdir().expect("tempdir");
        let mode = || fs::metadata(place.path()).expect("there").permissions().mode() & 0o7777;
        for (before, after) in [(0o755, 0o700), (0o770, 0o700), (0o500, 0o500)] {
            fs::set_permissions(place.path(), fs::Permissions::from_mode(before)).expect("changed");
            keep_private(place.path()).expect("ours");
            assert_eq!(mode(), after);
        }
        assert!(keep_private(&place.path().join("none")).is_err());
    }

    #[test]
    fn world_readable_or_writable_file_is_detected() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("secret");
        fs::write(&path, "hush").expect("written");
        for (mode, is_open) in [(0o600, false), (0o640, false), (0o644, true), (0o602, true)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("changed");
            assert_eq!(is_everybodys(&path).ok(), Some(is_open), "{mode:o}");
        }
        assert_eq!(is_everybodys(place.path()).ok(), Some(false));
    }

    #[test]
    fn concurrent_writers_do_not_interleave() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("file");
        std::thread::scope(|scope| {
            for n in 0..8_u8 {
                let path = &path;
                scope.spawn(move || replace(path, &[n; 4_096], 0o644, Survives::Process).expect("written"));
            }
        });
        let read = fs::read(&path).expect("read");
        assert!(read.len() == 4_096 && read.iter().all(|byte| *byte == read[0]));
        assert_eq!(names(place.path()), ["file"]);
    }
}
