//! The user IDs available to this process (see user_namespaces(7)), and the error message for a path that belongs to
//! another user.

use std::fs;
use std::io::{Error, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::geteuid;

/// Advice for an operation on something that belongs to another user.
pub const AS_ITS_USER: &str = "do it as that user, or as root";
/// The number of user IDs outside any user namespace.
const IDS_OF_A_MACHINE: u64 = u32::MAX as u64;

/// The number of user IDs that are mapped in this process's user namespace.
pub fn ids() -> u64 {
    // Only Linux has user namespaces.
    if !cfg!(target_os = "linux") {
        return IDS_OF_A_MACHINE;
    }

    let count = |map: &str| -> u64 {
        let text = fs::read_to_string(map).unwrap_or_default();
        text.lines().filter_map(|line| line.split_ascii_whitespace().nth(2)?.parse::<u64>().ok()).sum()
    };
    count("/proc/self/uid_map").min(count("/proc/self/gid_map"))
}

/// Whether this process is in a user namespace, whose root is an ordinary user on the host.
pub fn is_rootless() -> bool {
    ids() < IDS_OF_A_MACHINE
}

/// Returns an explanation if the attempt to `verb` a path failed because it belongs to another user.
pub fn of_another_user(verb: &str, path: &Path, error: &Error) -> Option<String> {
    let me = geteuid();
    if me.is_root() && !is_rootless() {
        return None;
    }
    refused(me.as_raw(), verb, path, error)
}

fn refused(me: u32, verb: &str, path: &Path, error: &Error) -> Option<String> {
    if error.kind() != ErrorKind::PermissionDenied {
        return None;
    }
    // If the path does not exist or is inaccessible, use its nearest accessible ancestor.
    let (found, owner) = path.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?.uid())))?;
    let it = if found == path { "it".to_owned() } else { path.display().to_string() };
    let found = found.display();
    (owner != me).then(|| format!("{found} is another user's, and you may not {verb} {it}; {AS_ITS_USER}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_to_another_users_files_reports_cause_and_fix() {
        let place = tempfile::tempdir().unwrap();
        let (dir, file, me) = (place.path(), place.path().join("not/yet"), fs::metadata(place.path()).unwrap().uid());
        let told = |me, path: &Path, kind: ErrorKind| refused(me, "write", path, &kind.into());
        let whose = format!("{} is another user's, and you may not write", dir.display());
        for (path, it) in [(dir, "it".to_owned()), (file.as_path(), file.display().to_string())] {
            let why = told(me + 1, path, ErrorKind::PermissionDenied).unwrap();
            assert_eq!(why, format!("{whose} {it}; do it as that user, or as root"));
        }
        assert_eq!(told(me, &file, ErrorKind::PermissionDenied), None, "it has another reason");
        assert_eq!(told(me + 1, &file, ErrorKind::NotFound), None);
    }
}
