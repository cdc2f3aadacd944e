//! Tracks which images are in use, so that they are not removed, and when each was last used.
//!
//! ```text
//!  <root>/uses/<hex of manifest>           share-locked by each process that uses the image; mtime is the last use
//!              <hex of manifest>.<number>  a link to a directory; the image is in use while that exists
//!              <hex of manifest>.pull      a running or failed pull, whose blobs are kept for a retry
//! ```
//! A container and its directory outlive the agent, and the directory is removed when the container is finally gone. An
//! image therefore survives any agent crash, and no crash pins an image forever. Called by `service` and the store.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use oci_spec::image::Digest;

use super::locks::{Hold, Lock};
use super::{ImageError, ImageStore, digest_of};

/// How long to keep the blobs of a failed pull. Retries come every few minutes.
const PULL_KEPT: Duration = Duration::from_secs(3_600);

/// A guard that keeps an image from being removed.
#[derive(Debug)]
pub struct Use {
    manifest: Digest,
    uses: PathBuf,
    /// Released on drop.
    _lock: Lock,
}

impl Use {
    /// Keeps the image for as long as `dir` exists, even after this process exits.
    ///
    /// # Errors
    /// [`ImageError::Io`], including if the directory does not exist.
    pub fn keep_for(&self, dir: &Path) -> Result<(), ImageError> {
        use std::os::unix::ffi::OsStrExt;
        let dir = dir.canonicalize().map_err(ImageError::io(dir))?;
        let number = digest_of(dir.as_os_str().as_bytes())?;
        let link = self.uses.join(format!("{}.{}", self.manifest.digest(), &number.digest()[..16]));
        match std::os::unix::fs::symlink(&dir, &link) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            made => made.map_err(ImageError::io(&link)),
        }
    }
}

/// Whether a file was modified recently. A dangling link never counts as recent.
fn is_recent(path: &Path) -> bool {
    let written = fs::metadata(path).and_then(|metadata| metadata.modified());
    written.is_ok_and(|at| SystemTime::now().duration_since(at).is_ok_and(|age| age < PULL_KEPT))
}

impl ImageStore {
    pub(super) fn uses(&self) -> PathBuf {
        self.root().join("uses")
    }

    /// Marks an image as in use. The caller must then check that the image still exists.
    pub(super) fn begin_use(&self, manifest: &Digest) -> Result<Use, ImageError> {
        let path = self.uses().join(manifest.digest());
        let lock = Lock::wait(&path, Hold::Shared)?;
        lock.file().set_modified(SystemTime::now()).map_err(ImageError::io(&path))?;
        Ok(Use { manifest: manifest.clone(), uses: self.uses(), _lock: lock })
    }

    fn pulled(&self, manifest: &Digest) -> PathBuf {
        self.uses().join(format!("{}.pull", manifest.digest()))
    }

    /// Keeps the blobs that a pull downloads, even if the pull fails.
    pub(super) fn begin_pull(&self, manifest: &Digest) -> Result<(), ImageError> {
        let path = self.pulled(manifest);
        fs::write(&path, "").map_err(ImageError::io(&path))
    }

    /// Ends a pull. From now on the image's name keeps it.
    pub(super) fn end_pull(&self, manifest: &Digest) -> Result<(), ImageError> {
        let path = self.pulled(manifest);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io(&path)(error)),
            _ => Ok(()),
        }
    }

    /// Returns when an image was last used, or when it was loaded if it was never used.
    pub fn last_use(&self, manifest: &Digest) -> SystemTime {
        let used = fs::metadata(self.uses().join(manifest.digest())).and_then(|metadata| metadata.modified());
        used.unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns the last use of any image. Each round of the cleanup records the running ones.
    pub(super) fn latest_use(&self) -> Option<SystemTime> {
        let records = fs::read_dir(self.uses()).ok()?.flatten().filter(|entry| entry.path().extension().is_none());
        records.filter_map(|entry| entry.metadata().ok()?.modified().ok()).max()
    }

    /// Returns the hex manifest digests of all images in use. Deletes the records of unused images that are not in
    /// `named`.
    pub(super) fn used(&self, named: &BTreeSet<String>) -> Result<BTreeSet<String>, ImageError> {
        let uses = self.uses();
        let (mut used, mut idle) = (BTreeSet::new(), vec![]);
        for entry in fs::read_dir(&uses).map_err(ImageError::io(&uses))? {
            let path = entry.map_err(ImageError::io(&uses))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match name.split_once('.') {
                // Follows the link.
                Some((manifest, _)) if path.is_dir() || is_recent(&path) => drop(used.insert(manifest.to_owned())),
                Some(_) => fs::remove_file(&path).map_err(ImageError::io(&path))?,
                None => match Lock::attempt(&path, Hold::Exclusive)? {
                    None => drop(used.insert(name)),
                    Some(lock) => idle.push((name, lock)),
                },
            }
        }
        for (name, lock) in idle {
            if !used.contains(&name) && !named.contains(&name) {
                lock.discard()?;
            }
        }
        Ok(used)
    }
}
