//! Gives the directories that a layer omits the owner and mode that they have in lower layers, as containerd does.
//!
//! A layer may contain `tmp/x` but not `tmp/`. overlayfs shows the metadata of the uppermost directory, which would
//! then be root's with mode 0755. An unpacked layer is shared by images with different lower layers and cannot be
//! corrected in place, so such an image gets one more layer on top, which contains only directories.
//! Called by `layers`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use super::unpack::is_opaque;

/// An unpacked layer.
pub(super) struct Layer {
    pub dir: PathBuf,
    /// The directories for which its archive has no entry.
    pub implied: BTreeSet<PathBuf>,
}

/// Returns the directories of the additional layer, or none if it is not needed. `layers` is ordered lowest first.
pub(super) fn corrections(layers: &[Layer]) -> BTreeMap<PathBuf, Metadata> {
    let access = |of: &Metadata| (of.mode(), of.uid(), of.gid());
    let is_wrong =
        |path: &&PathBuf| metadata(layers, path).is_some_and(|(seen, meant)| access(&seen) != access(&meant));
    let implied: BTreeSet<&PathBuf> = layers.iter().skip(1).flat_map(|layer| &layer.implied).collect();
    let needed: BTreeSet<&Path> = implied.into_iter().filter(is_wrong).flat_map(|path| path.ancestors()).collect();
    needed.into_iter().filter_map(|path| Some((path.to_owned(), metadata(layers, path)?.1))).collect()
}

/// Returns the metadata that overlayfs shows for a directory, and that of the uppermost layer with an entry for it.
fn metadata(layers: &[Layer], path: &Path) -> Option<(Metadata, Metadata)> {
    let mut merged: Vec<&Layer> = layers.iter().rev().collect();
    let mut at = PathBuf::new();
    // One name at a time, so that no link is followed.
    for name in path {
        at.push(name);
        for layer in std::mem::take(&mut merged) {
            let dir = layer.dir.join(&at);
            let Ok(found) = fs::symlink_metadata(&dir) else { continue };
            if found.is_dir() {
                merged.push(layer);
            }
            if !found.is_dir() || is_opaque(&dir) {
                break;
            }
        }
    }
    let uppermost = merged.first()?;
    let explicit = merged.iter().find(|layer| !layer.implied.contains(path)).unwrap_or(uppermost);
    let of = |layer: &Layer| fs::symlink_metadata(layer.dir.join(path)).ok();
    of(uppermost).zip(of(explicit))
}

/// Creates the additional layer.
pub(super) fn create(corrections: &BTreeMap<PathBuf, Metadata>, into: &Path) -> io::Result<()> {
    for path in corrections.keys() {
        fs::create_dir_all(into.join(path))?;
    }
    // Deepest first, because a directory's mode may lock out its owner.
    for (path, meant) in corrections.iter().rev() {
        let dir = File::open(into.join(path))?;
        dir.set_modified(meant.modified()?)?;
        fchown(&dir, Some(meant.uid()), Some(meant.gid()))?;
        dir.set_permissions(meant.permissions())?;
    }
    Ok(())
}
