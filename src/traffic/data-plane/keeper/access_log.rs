//! Opens and rotates the access log, which the data plane writes.
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "access.log";
const PREVIOUS_FILE: &str = "access.log.1";
/// The size from which the file replaces the previous one.
const BYTES_MAX: u64 = 64 << 20;

/// Returns the file to write: `open`, unless that is full, or another program has moved it. Blocks.
pub fn tend(directory: &Path, open: Option<Arc<File>>) -> Option<Arc<File>> {
    let path = directory.join(FILE);
    let on_disk = fs::metadata(&path).ok();
    let is_full = on_disk.as_ref().is_some_and(|file| file.len() >= BYTES_MAX);
    let inode = open.as_ref().and_then(|file| file.metadata().ok()).map(|file| file.ino());
    if !is_full && inode.is_some() && inode == on_disk.map(|file| file.ino()) {
        return open;
    }

    let reopen = || -> io::Result<File> {
        fs::create_dir_all(directory)?;
        if is_full {
            fs::rename(&path, directory.join(PREVIOUS_FILE))?;
        }
        File::options().create(true).append(true).mode(0o600).open(&path)
    };
    match reopen() {
        Ok(file) => Some(Arc::new(file)),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot open the access log");
            open
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_private_and_is_replaced_when_full_or_moved() {
        let directory = tempfile::tempdir().unwrap();
        let tend = |open: &Arc<File>| tend(directory.path(), Some(open.clone())).unwrap();
        let first = super::tend(directory.path(), None).unwrap();
        assert_eq!(first.metadata().unwrap().mode() & 0o077, 0);
        assert!(Arc::ptr_eq(&tend(&first), &first));

        first.set_len(BYTES_MAX).unwrap();
        let second = tend(&first);
        assert_eq!(second.metadata().unwrap().len(), 0);
        assert_eq!(fs::metadata(directory.path().join(PREVIOUS_FILE)).unwrap().len(), BYTES_MAX);

        fs::rename(directory.path().join(FILE), directory.path().join("archived")).unwrap();
        assert!(!Arc::ptr_eq(&tend(&second), &second));
    }
}
