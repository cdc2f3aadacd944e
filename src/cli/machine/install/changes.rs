//! Replaces files so that the previous ones can be put back, even on a full disk.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use phalanx_cli_base::CliError;
use phalanx_sys::files::{FileError, Survives, replace};

use crate::service::JOIN_FILE;

/// What an installation has done so far.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Each written file, and a hard link to its previous content.
    files: Vec<(PathBuf, Option<PathBuf>)>,
    /// The directories that were created for them.
    directories: Vec<PathBuf>,
    /// Whether the node may have started with these files.
    pub has_restarted: bool,
}

impl Changes {
    /// Replaces a file, unless it has this content.
    pub(super) fn write(&mut self, path: impl AsRef<Path>, bytes: &[u8], mode: u32) -> Result<(), CliError> {
        let path = path.as_ref();
        let failed = |verb| move |source| CliError::new(FileError { verb, path: path.into(), source });
        let previous = path.with_file_name(format!(".{}.previous", path.file_name().unwrap_or_default().display()));
        // A killed installation may have left it.
        let _ = fs::remove_file(&previous);
        if fs::read(path).is_ok_and(|found| found == bytes) {
            return Ok(());
        }
        let previous = match path.exists() {
            true => Some(fs::hard_link(path, &previous).map(|()| previous).map_err(failed("keep a copy of"))?),
            false => None,
        };
        self.directories.extend(path.parent().filter(|parent| !parent.exists()).map(Path::to_owned));
        self.files.push((path.to_owned(), previous));
        replace(path, bytes, mode, Survives::PowerCut).map_err(CliError::new)?;
        // Whatever the umask is.
        fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed("set the mode of"))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Discards the previous files, and the token, which a member no longer needs.
    pub(super) fn keep(self) {
        for file in self.files.into_iter().filter_map(|(_, previous)| previous).chain([JOIN_FILE.into()]) {
            let _ = fs::remove_file(file);
        }
    }

    /// Puts the previous files back, and removes the new ones.
    pub(super) fn undo(self) -> Result<(), CliError> {
        for (path, previous) in self.files {
            let undone = match &previous {
                // If the write failed, both are the same file, and renaming leaves both.
                Some(previous) => fs::rename(previous, &path).map(|()| drop(fs::remove_file(previous))),
                None if path.exists() => fs::remove_file(&path),
                None => Ok(()),
            };
            undone.map_err(|source| CliError::new(FileError { verb: "restore", path, source }))?;
        }
        for directory in self.directories {
            let _ = fs::remove_dir(directory);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undoing_restores_the_previous_files_and_leaves_no_others() {
        let place = tempfile::tempdir().expect("a directory");
        let (old, new) = (place.path().join("old"), place.path().join("directory/new"));
        fs::write(&old, "before").expect("written");
        let mut changes = Changes::default();
        changes.write(&old, b"before", 0o600).expect("written");
        assert!(changes.is_empty());
        changes.write(&old, b"after", 0o600).expect("written");
        changes.write(&new, b"secret", 0o600).expect("written");
        assert_eq!(new.metadata().expect("a file").permissions().mode() & 0o777, 0o600);
        changes.undo().expect("undone");
        assert_eq!(fs::read_to_string(&old).expect("a file"), "before");
        assert_eq!(fs::read_dir(place.path()).expect("listed").count(), 1);
    }
}
