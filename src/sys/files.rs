//! Files that must be whole or absent: written beside their place, then renamed.
//!
//! Must name nothing else of this program, so that every part may use it. What a file needs after a power cut is said by
//! [`Survives`], by the code that writes it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A file that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {verb} {}", path.display())]
pub struct FileError {
    /// "read", "write", "rename".
    pub verb: &'static str,
    /// Which file.
    pub path: PathBuf,
    /// Why.
    #[source]
    pub source: io::Error,
}

/// What a new content outlives, from the moment that [`replace`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survives {
    /// The death of the process. After a power cut the file may be old, empty or absent: for what is written anew by each start.
    Process,
    /// A power cut, too: the content and then the directory are flushed, which takes as long as the disk does.
    PowerCut,
}

/// Numbers the files beside, so that two threads never write one.
static NEXT: AtomicU64 = AtomicU64::new(0);

/// Replaces `path` with `bytes`, and makes the directories above it. A reader sees the old content or the new, never a part. The file
/// gets `mode`, less what the umask takes, whatever the old one had. Nothing is left beside it after a failure;
/// what a process leaves that is killed meanwhile, [`remove_unfinished`] removes.
///
/// # Errors
/// What the system says, with the file and what was tried. The old content is there still, unless only the directory could not be
/// flushed.
pub fn replace(path: &Path, bytes: &[u8], mode: u32, survives: Survives) -> Result<(), FileError> {
    let fail = |verb| move |source| FileError { verb, path: path.into(), source };
    // A name alone lies in the working directory.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(parent).map_err(fail("create the directory of"))?;
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{}-{}.tmp", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
    let beside = path.with_file_name(name);
    let replaced = write(&beside, bytes, mode, survives)
        .map_err(fail("write"))
        .and_then(|()| fs::rename(&beside, path).map_err(fail("rename")));
    if replaced.is_err() {
        // It may never have been made.
        let _ = fs::remove_file(&beside);
        return replaced;
    }
    match survives {
        Survives::Process => Ok(()),
        Survives::PowerCut => sync_directory(parent).map_err(fail("flush the directory of")),
    }
}

/// Removes what [`replace`] left beside the files in `directory` as its process was killed: nobody else ever would. For the start of whoever alone
/// writes there, before he does. What cannot be removed stays.
pub fn remove_unfinished(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_unfinished) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Whether [`replace`] gives such names to what it has not finished.
fn is_unfinished(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbers = name.strip_suffix(".tmp").and_then(|name| name.rsplit_once('.')?.1.split_once('-'));
    numbers.is_some_and(|(process, count)| is_number(process) && is_number(count))
}

/// The content of a text file.
pub fn read_to_string(path: &Path) -> Result<String, FileError> {
    fs::read_to_string(path).map_err(|source| FileError { verb: "read", path: path.into(), source })
}

/// Whether anybody on this machine can read or change a file: then it is no place for a secret. One that is no file, as a pipe, is its maker's care.
///
/// # Errors
/// It is not there.
pub fn is_everybodys(path: &Path) -> io::Result<bool> {
    let found = fs::metadata(path)?;
    Ok(found.is_file() && found.permissions().mode() & 0o006 != 0)
}

/// Takes from everybody but its owner what they may do with a directory, so that no file in it needs a care of its own.
///
/// # Errors
/// It is not there, or is somebody else's.
pub fn keep_private(directory: &Path) -> io::Result<()> {
    let mode = fs::metadata(directory)?.permissions().mode();
    match mode & 0o077 {
        0 => Ok(()),
        _ => fs::set_permissions(directory, fs::Permissions::from_mode(mode & 0o7700)),
    }
}

/// Makes renames and removals in a directory outlive a power cut.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some file systems cannot, and need not.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        done => done,
    }
}

fn write(path: &Path, bytes: &[u8], mode: u32, survives: Survives) -> io::Result<()> {
    // Of a process that was killed, and had this one's number.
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

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("readable").flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn a_file_is_replaced_whole_with_its_mode_and_nothing_stays_beside_it() {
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
    fn a_failure_leaves_what_was_there() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("taken");
        fs::create_dir_all(path.join("by a directory")).expect("made");
        let error = replace(&path, b"x", 0o644, Survives::Process).expect_err("no file goes there");
        assert_eq!(error.to_string(), format!("cannot rename {}", path.display()));
        assert_eq!(names(place.path()), ["taken"]);
    }

    #[test]
    fn what_a_killed_process_has_not_finished_is_removed_and_nothing_else() {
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
    fn a_file_is_everybodys_that_anybody_can_read_or_change() {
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
    fn writers_of_one_file_do_not_mix() {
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
