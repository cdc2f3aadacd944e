//! Unpacked layers on disk. Each layer is unpacked once, however many callers and images need it.
//!
//! ```text
//!  <root>/layers/<hex of diff id>/       a lower directory for overlayfs
//!                <hex of diff id>.json   marks the layer as complete; written last and removed first
//!                <hex of diff id>.lock   held while the layer is unpacked or removed
//!                <hex of diff id>.dirs/  additional layers of the images that end with this one: see `implied`
//! ```
//! Callers do not wait for a layer to be synced to disk. Until it is, its marker records the boot ID, so a layer that a
//! power failure may have damaged is detected and unpacked again. A complete layer is never modified, because
//! containers run on it. Called by `service` and the store.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use oci_spec::image::{Digest, DigestAlgorithm, ImageConfiguration};
use serde::{Deserialize, Serialize};

use super::implied::{self, Layer};
use super::locks::{Hold, Lock};
use super::unpack::{Unpacked, remove_tree, unpack};
use super::{Image, ImageError, ImageStore, digest_of};

/// The marker of a complete layer.
#[derive(Serialize, Deserialize)]
struct Whole {
    /// The total size of its files.
    bytes: u64,
    /// The ID of the boot in which it was unpacked. Cleared once the layer is synced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<String>,
    /// The directories for which its archive has no entry.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    implied: BTreeSet<PathBuf>,
}

/// Returns the diff IDs of an image's layers, lowest first and without duplicates, as overlayfs requires. Of two
/// identical layers only the upper one is kept, since it covers everything in the lower one.
pub(crate) fn stack(config: &ImageConfiguration) -> Result<Vec<Digest>, ImageError> {
    let mut seen = BTreeSet::new();
    let mut stack = vec![];
    for diff_id in config.rootfs().diff_ids().iter().rev().filter(|diff_id| seen.insert(diff_id.as_str())) {
        stack.push(diff_id.parse().map_err(|e| ImageError::damaged(diff_id, e))?);
    }
    stack.reverse();
    Ok(stack)
}

/// Returns the current boot ID. If there is none, layers count as synced immediately.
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
            other => Err(ImageError::Unsupported(format!("{other} digests cannot be verified: {diff_id}"))),
        }
    }

    pub(super) fn make_layers(&self) -> Result<(), ImageError> {
        let layers = self.layers();
        fs::create_dir_all(&layers).map_err(ImageError::io(&layers))?;
        // Layers may contain setuid-root programs, so other users of this machine must not reach them.
        fs::set_permissions(&layers, Permissions::from_mode(0o700)).map_err(ImageError::io(&layers))
    }

    /// Returns the total size of an image's unpacked layers, or `None` if any layer is not unpacked.
    pub fn unpacked_bytes(&self, image: &Image) -> Option<u64> {
        let layers = stack(&image.config).ok()?;
        layers.iter().map(|diff_id| whole(&self.layer(diff_id).ok()?).map(|whole| whole.bytes)).sum()
    }

    /// Returns the directories of an image's layers, lowest first, unpacking them if needed.
    ///
    /// # Errors
    /// [`ImageError::Damaged`] if a layer fails verification or has a forbidden entry, or [`ImageError::Io`].
    pub fn unpack(&self, image: &Image) -> Result<Vec<PathBuf>, ImageError> {
        self.unpack_within(image, u64::MAX)
    }

    /// Like [`ImageStore::unpack`], but stops when the layers exceed `most` bytes.
    pub(super) fn unpack_within(&self, image: &Image, mut most: u64) -> Result<Vec<PathBuf>, ImageError> {
        let mut layers = vec![];
        for diff_id in stack(&image.config)? {
            let dir = self.unpack_layer(image, &diff_id, most)?;
            let (bytes, implied) = whole(&dir).map(|whole| (whole.bytes, whole.implied)).unwrap_or_default();
            most = most.saturating_sub(bytes);
            layers.push(Layer { implied, dir });
        }
        let correcting = correcting_layer(image, &layers)?;
        Ok(layers.into_iter().map(|layer| layer.dir).chain(correcting).collect())
    }

    /// Returns the directory of one layer, which may unpack to `most` bytes. Waits if another caller is unpacking it.
    pub(super) fn unpack_layer(&self, image: &Image, diff_id: &Digest, most: u64) -> Result<PathBuf, ImageError> {
        let dir = self.layer(diff_id)?;
        if whole(&dir).is_some() {
            return Ok(dir);
        }
        let lock = Lock::wait(&dir.with_extension("lock"), Hold::Exclusive)?;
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
        // Remove what a killed process left behind.
        clear(&dir)?;
        let unpacked = fs::create_dir(&dir)
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o755)))
            .map_err(ImageError::io(&dir))
            .and_then(|()| unpack(blob, diff_id, &dir, most))
            .and_then(|Unpacked { bytes, implied }| write(&dir, &Whole { bytes, boot: boot(), implied }));
        if unpacked.is_err() {
            // Report the original error.
            let _ = clear(&dir);
            let _ = lock.discard();
        }
        unpacked.map(|()| dir)
    }

    /// Syncs all layers to disk, so that none has to be unpacked again after a power failure.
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
            if let Some(_lock) = Lock::attempt(&dir.with_extension("lock"), Hold::Exclusive)?
                && let Some(found) = whole(&dir)
            {
                write(&dir, &Whole { boot: None, ..found })?;
            }
        }
        Ok(())
    }

    /// Removes the layers that have an unwanted directory. No container may be running. They are unpacked again on use.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    #[doc(hidden)]
    pub fn discard_layers(&self, is_unwanted: impl Fn(&Path) -> bool) -> Result<(), ImageError> {
        let mut kept = self.known_layers()?;
        kept.retain(|hex| {
            let dir = self.layers().join(hex);
            !is_unwanted(&dir) && !is_unwanted(&dir.with_extension("dirs"))
        });
        self.sweep_layers(&kept).map(drop)
    }

    /// Removes all layers except `used`, and the remains of interrupted unpacks. Returns the number of bytes freed.
    pub(super) fn sweep_layers(&self, used: &BTreeSet<String>) -> Result<u64, ImageError> {
        let layers = self.layers();
        let mut freed = 0;
        for hex in self.known_layers()? {
            let dir = layers.join(&hex);
            if used.contains(&hex) && whole(&dir).is_some() {
                continue;
            }
            // Skip a layer that is being unpacked.
            let Some(lock) = Lock::attempt(&dir.with_extension("lock"), Hold::Exclusive)? else { continue };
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

    /// Lists all layers that have any file on disk.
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

/// Returns the additional layer that `implied` describes, if the image needs one. It is never synced, but created again
/// after each boot.
fn correcting_layer(image: &Image, layers: &[Layer]) -> Result<Option<PathBuf>, ImageError> {
    let corrections = implied::corrections(layers);
    let Some(top) = layers.last().filter(|_| !corrections.is_empty()) else { return Ok(None) };
    let chain = digest_of(image.config.rootfs().diff_ids().concat().as_bytes())?;
    let dir = top.dir.with_extension("dirs").join(chain.digest());
    let _lock = Lock::wait(&top.dir.with_extension("lock"), Hold::Exclusive)?;
    if whole(&dir).is_none() {
        clear(&dir)?;
        implied::create(&corrections, &dir).map_err(ImageError::io(&dir))?;
        write(&dir, &Whole { bytes: 0, boot: boot(), implied: BTreeSet::new() })?;
    }
    Ok(Some(dir))
}

/// Reads a layer's marker. Returns `None` if the layer is incomplete.
fn whole(dir: &Path) -> Option<Whole> {
    let found: Whole = serde_json::from_slice(&fs::read(dir.with_extension("json")).ok()?).ok()?;
    let safe = found.boot.is_none() || found.boot == boot();
    (safe && dir.is_dir()).then_some(found)
}

/// Atomically replaces a layer's marker.
fn write(dir: &Path, whole: &Whole) -> Result<(), ImageError> {
    let (path, beside) = (dir.with_extension("json"), dir.with_extension("json.new"));
    let text = serde_json::to_vec(whole).map_err(|e| ImageError::damaged(path.display(), e))?;
    fs::write(&beside, text).and_then(|()| fs::rename(&beside, &path)).map_err(ImageError::io(&path))
}

/// Removes a complete or partial layer.
fn clear(dir: &Path) -> Result<(), ImageError> {
    for file in ["json", "json.new"].map(|extension| dir.with_extension(extension)) {
        match fs::remove_file(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(ImageError::io(&file)(error)),
            _ => {}
        }
    }
    remove_tree(&dir.with_extension("dirs")).and_then(|()| remove_tree(dir)).map_err(ImageError::io(dir))
}

#[cfg(test)]
mod tests;
