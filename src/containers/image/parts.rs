//! Partially downloaded blobs. They stay on disk so that a later download can resume.
//!
//! ```text
//!  <root>/partial/<hex>       the bytes received so far
//!                 <hex>.lock  held during the download
//! ```
//! A partial blob enters the store only after its digest has been verified. Called by `pull`.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use oci_spec::image::Descriptor;

use super::locks::{Hold, Lock};
use super::store::{PIECE_BYTES, append, sync_dir};
use super::{Hash, ImageError, ImageStore};

/// A partially downloaded blob.
pub(super) struct Part {
    of: Descriptor,
    path: PathBuf,
    blob: PathBuf,
    file: File,
    hash: Hash,
    bytes: u64,
    lock: Lock,
}

impl ImageStore {
    fn partial(&self) -> PathBuf {
        self.root().join("partial")
    }

    /// Starts or resumes a blob, after waiting for any other download of it. Returns `None` if the blob is already
    /// complete.
    pub(super) fn begin_part(&self, of: &Descriptor) -> Result<Option<Part>, ImageError> {
        let blob = self.blob(of.digest())?;
        let whole = || fs::metadata(&blob).is_ok_and(|known| known.len() == of.size());
        if whole() {
            return Ok(None);
        }
        let partial = self.partial();
        fs::create_dir_all(&partial).map_err(ImageError::io(&partial))?;
        let path = partial.join(of.digest().digest());
        let lock = Lock::wait(&path.with_extension("lock"), Hold::Exclusive)?;
        if whole() {
            lock.discard()?;
            return Ok(None);
        }
        let file = File::options().create(true).truncate(false).read(true).write(true).open(&path);
        let file = file.map_err(ImageError::io(&path))?;
        let mut part = Part { of: of.clone(), path, blob, file, hash: Hash::new(), bytes: 0, lock };
        part.read().map_err(ImageError::io(&part.path))?;
        if part.bytes > of.size() {
            part.restart()?;
        }
        Ok(Some(part))
    }

    /// Removes the partial blobs that are neither in `used` nor being downloaded.
    pub(super) fn sweep_parts(&self, used: &BTreeSet<String>) -> Result<u64, ImageError> {
        let partial = self.partial();
        let mut freed = 0;
        // The directory does not exist before the first download.
        for entry in fs::read_dir(&partial).into_iter().flatten() {
            let path = entry.map_err(ImageError::io(&partial))?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if used.contains(&name) {
                continue;
            }
            let part = partial.join(name);
            if let Some(lock) = Lock::attempt(&part.with_extension("lock"), Hold::Exclusive)? {
                freed += fs::metadata(&part).map_or(0, |metadata| metadata.len());
                match fs::remove_file(&part) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(ImageError::io(&part)(error)),
                    _ => lock.discard()?,
                }
            }
        }
        Ok(freed)
    }
}

impl Part {
    /// Returns the number of bytes received.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether all bytes have been received.
    pub(super) fn is_long_enough(&self) -> bool {
        self.bytes >= self.of.size()
    }

    fn read(&mut self) -> io::Result<()> {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match self.file.read(&mut piece)? {
                0 => return Ok(()),
                read => {
                    self.hash.update(&piece[..read]);
                    self.bytes += read as u64;
                }
            }
        }
    }

    /// Appends bytes.
    pub(super) fn write(&mut self, piece: &[u8]) -> Result<(), ImageError> {
        let before = self.bytes;
        self.bytes += piece.len() as u64;
        if self.bytes > self.of.size() {
            let why = format!("more than its {} bytes", self.of.size());
            self.restart()?;
            return Err(ImageError::damaged(self.of.digest(), why));
        }
        self.hash.update(piece);
        append(&self.file, before, piece).map_err(ImageError::io(&self.path))
    }

    /// Discards the bytes received so far.
    pub(super) fn restart(&mut self) -> Result<(), ImageError> {
        (self.hash, self.bytes) = (Hash::new(), 0);
        self.file.set_len(0).and_then(|()| self.file.rewind()).map_err(ImageError::io(&self.path))
    }

    /// Verifies the blob and moves it into the store, where it is kept as long as its manifest is in use. Deletes it if
    /// verification fails.
    pub(super) fn finish(self) -> Result<(), ImageError> {
        let found = self.hash.finish()?;
        if found != *self.of.digest() {
            fs::remove_file(&self.path).map_err(ImageError::io(&self.path))?;
            self.lock.discard()?;
            return Err(ImageError::damaged(self.of.digest(), format!("its content has the digest {found}")));
        }
        let kept = self.file.set_permissions(Permissions::from_mode(0o444)).and_then(|()| self.file.sync_all());
        kept.and_then(|()| fs::rename(&self.path, &self.blob)).map_err(ImageError::io(&self.path))?;
        sync_dir(&self.blob)?;
        self.lock.discard()
    }
}
