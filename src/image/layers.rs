//! Layers on disk, each unpacked once, whoever asks for it and however many images share it.
//!
//! ```text
//!  <root>/layers/<hex of diff id>/       a lower directory for overlayfs
//!                <hex of diff id>.json   it is whole; written last and removed first
//!                <hex of diff id>.lock   held by whoever unpacks or removes it
//! ```
//! A layer is not waited for until it is on disk: what a power failure may have damaged is known by the boot that it was unpacked in, and is
//! unpacked again. Must never change a layer that is whole: containers run on it. Called by `service` and the store.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use oci_spec::image::{Digest, DigestAlgorithm, ImageConfiguration};
use serde::{Deserialize, Serialize};

use super::locks::{Hold, Lock};
use super::unpack::{remove_tree, unpack};
use super::{Image, ImageError, ImageStore};

/// What is known of a layer that is whole.
#[derive(Serialize, Deserialize)]
struct Whole {
    /// Of its files.
    bytes: u64,
    /// The boot in which it was unpacked, until it is on disk for certain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<String>,
}

/// The diff ids of an image's layers, the lowest first, as overlayfs takes them: each once. Of one that an image has twice only the upper
/// counts, since it shows everything that the lower one does.
pub(crate) fn stack(config: &ImageConfiguration) -> Result<Vec<Digest>, ImageError> {
    let mut seen = BTreeSet::new();
    let mut stack = vec![];
    for diff_id in config.rootfs().diff_ids().iter().rev().filter(|diff_id| seen.insert(diff_id.as_str())) {
        stack.push(diff_id.parse().map_err(|e| ImageError::damaged(diff_id, e))?);
    }
    stack.reverse();
    Ok(stack)
}

/// The boot that this is. Where nobody says so, a layer counts as being on disk at once.
fn boot() -> Option<String> {
    Some(phalanx_sys::boot_id()).filter(|id| !id.is_empty())
}

impl ImageStore {
    fn layers(&self) -> PathBuf {
        self.root().join("layers")
    }

    fn layer(&self, diff_id: &Digest) -> Result<PathBuf, ImageError> {
        match diff_id.algorithm() {
            DigestAlgorithm::Sha256 => Ok(self.layers().join(diff_id.digest())),
            other => Err(ImageError::Unsupported(format!("digests of {other} cannot be checked: {diff_id}"))),
        }
    }

    pub(super) fn make_layers(&self) -> Result<(), ImageError> {
        let layers = self.layers();
        fs::create_dir_all(&layers).map_err(ImageError::io(&layers))?;
        // Programs in layers may run as their owner, who is root: no other user of this machine may reach them.
        fs::set_permissions(&layers, Permissions::from_mode(0o700)).map_err(ImageError::io(&layers))
    }

    /// Bytes of the files in the layers of an image that are unpacked. `None`: not all are.
    pub fn unpacked_bytes(&self, image: &Image) -> Option<u64> {
        let layers = stack(&image.config).ok()?;
        layers.iter().map(|diff_id| whole(&self.layer(diff_id).ok()?).map(|whole| whole.bytes)).sum()
    }

    /// The directories of an image's layers, the lowest first, unpacked if they are not yet.
    ///
    /// # Errors
    /// [`ImageError::Damaged`]: a layer is not what it should be, or tries what no layer may. [`ImageError::Io`].
    pub fn unpack(&self, image: &Image) -> Result<Vec<PathBuf>, ImageError> {
        stack(&image.config)?.iter().map(|diff_id| self.unpack_layer(image, diff_id)).collect()
    }

    /// The directory of one layer. Waits for whoever unpacks it just now.
    pub(super) fn unpack_layer(&self, image: &Image, diff_id: &Digest) -> Result<PathBuf, ImageError> {
        let dir = self.layer(diff_id)?;
        if whole(&dir).is_some() {
            return Ok(dir);
        }
        let lock = Lock::wait(&dir.with_extension("lock"), Hold::Alone)?;
        if whole(&dir).is_some() {
            return Ok(dir);
        }
        let diff_ids = image.config.rootfs().diff_ids().iter();
        let (layer, _) =
            image.manifest.layers().iter().zip(diff_ids).find(|(_, id)| *id == diff_id.as_ref()).ok_or_else(|| {
                ImageError::damaged(&image.digest, format!("its manifest has no layer for {diff_id}"))
            })?;
        let blob = self.blob(layer.digest())?;
        let blob = File::open(&blob).map_err(ImageError::io(&blob))?;
        // Left behind by whoever was killed.
        clear(&dir)?;
        let unpacked = fs::create_dir(&dir)
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o755)))
            .map_err(ImageError::io(&dir))
            .and_then(|()| unpack(blob, diff_id, &dir))
            .and_then(|bytes| write(&dir, &Whole { bytes, boot: boot() }));
        if unpacked.is_err() {
            // What failed first counts.
            let _ = clear(&dir);
            let _ = lock.discard();
        }
        unpacked.map(|()| dir)
    }

    /// Sees to it that all layers are on disk, so that none has to be unpacked again after a power failure.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub(super) fn settle(&self) -> Result<(), ImageError> {
        let layers = self.layers();
        let unsettled = |dir: &PathBuf| whole(dir).is_some_and(|whole| whole.boot.is_some());
        let unsettled: Vec<PathBuf> =
            self.known_layers()?.iter().map(|hex| layers.join(hex)).filter(unsettled).collect();
        if unsettled.is_empty() {
            return Ok(());
        }
        let root = File::open(&layers).map_err(ImageError::io(&layers))?;
        rustix::fs::syncfs(&root).map_err(|error| ImageError::io(&layers)(error.into()))?;
        for dir in unsettled {
            if let Some(_lock) = Lock::attempt(&dir.with_extension("lock"), Hold::Alone)?
                && let Some(found) = whole(&dir)
            {
                write(&dir, &Whole { boot: None, ..found })?;
            }
        }
        Ok(())
    }

    /// Removes all layers but these, and what is left of those that somebody was killed over. Gives how many bytes are free now.
    pub(super) fn sweep_layers(&self, used: &BTreeSet<String>) -> Result<u64, ImageError> {
        let layers = self.layers();
        let mut freed = 0;
        for hex in self.known_layers()? {
            let dir = layers.join(&hex);
            if used.contains(&hex) && whole(&dir).is_some() {
                continue;
            }
            // Being unpacked just now.
            let Some(lock) = Lock::attempt(&dir.with_extension("lock"), Hold::Alone)? else { continue };
            let found = whole(&dir);
            if used.contains(&hex) && found.is_some() {
                continue;
            }
            clear(&dir)?;
            lock.discard()?;
            freed += found.map_or(0, |found| found.bytes);
        }
        Ok(freed)
    }

    /// The names of all layers of which anything is there.
    fn known_layers(&self) -> Result<BTreeSet<String>, ImageError> {
        let layers = self.layers();
        let mut known = BTreeSet::new();
        for entry in fs::read_dir(&layers).map_err(ImageError::io(&layers))? {
            let name = entry.map_err(ImageError::io(&layers))?.file_name();
            known.extend(name.to_string_lossy().split('.').next().map(str::to_owned));
        }
        Ok(known)
    }
}

/// What is known of a layer, if it is whole.
fn whole(dir: &Path) -> Option<Whole> {
    let found: Whole = serde_json::from_slice(&fs::read(dir.with_extension("json")).ok()?).ok()?;
    let safe = found.boot.is_none() || found.boot == boot();
    (safe && dir.is_dir()).then_some(found)
}

/// A reader sees this or what was before.
fn write(dir: &Path, whole: &Whole) -> Result<(), ImageError> {
    let (path, beside) = (dir.with_extension("json"), dir.with_extension("json.new"));
    let text = serde_json::to_vec(whole).map_err(|e| ImageError::damaged(path.display(), e))?;
    fs::write(&beside, text).and_then(|()| fs::rename(&beside, &path)).map_err(ImageError::io(&path))
}

/// Removes a layer, or what there is of it.
fn clear(dir: &Path) -> Result<(), ImageError> {
    for file in ["json", "json.new"].map(|extension| dir.with_extension(extension)) {
        match fs::remove_file(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(ImageError::io(&file)(error)),
            _ => {}
        }
    }
    remove_tree(dir).map_err(ImageError::io(dir))
}

#[cfg(test)]
mod tests;
