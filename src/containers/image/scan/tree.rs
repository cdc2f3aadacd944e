//! Walks an image's files as a container would see them, from the unpacked layers and without mounting.
//!
//! Links are never followed: only real directories of a layer are entered. Called by `packages`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use crate::ImageError;
use crate::unpack::is_opaque;

/// The maximum directory depth.
const DEPTH_MAX: usize = 64;

/// Visits every visible file, with its path in the image and on the host. `layers` is ordered lowest first.
pub(super) fn walk(
    layers: &[PathBuf],
    see: &mut impl FnMut(&Path, &Path) -> Result<(), ImageError>,
) -> Result<(), ImageError> {
    let mut upper_first: Vec<PathBuf> = layers.iter().rev().cloned().collect();
    // An opaque layer hides all layers below it.
    let visible = upper_first.iter().position(|layer| is_opaque(layer)).map_or(layers.len(), |last| last + 1);
    upper_first.truncate(visible);
    merge(&upper_first, Path::new(""), 0, see)
}

enum Found {
    /// A whiteout, a link or a special file. It hides the same name in lower layers.
    Other,
    File(PathBuf),
    /// The directories to merge, uppermost first. Closed once lower layers can no longer contribute.
    Dirs {
        dirs: Vec<PathBuf>,
        closed: bool,
    },
}

fn merge(
    dirs: &[PathBuf],
    at: &Path,
    depth: usize,
    see: &mut impl FnMut(&Path, &Path) -> Result<(), ImageError>,
) -> Result<(), ImageError> {
    let mut all: BTreeMap<OsString, Found> = BTreeMap::new();
    for dir in dirs {
        for entry in fs::read_dir(dir).map_err(ImageError::io(dir))? {
            let entry = entry.map_err(ImageError::io(dir))?;
            let (name, path) = (entry.file_name(), entry.path());
            let metadata = fs::symlink_metadata(&path).map_err(ImageError::io(&path))?;
            let kind = metadata.file_type();
            match all.get_mut(&name) {
                Some(Found::Dirs { dirs, closed }) if kind.is_dir() && !*closed => {
                    *closed = is_opaque(&path);
                    dirs.push(path);
                }
                Some(Found::Dirs { closed, .. }) => *closed = true,
                Some(_) => {}
                None => {
                    let found = if kind.is_dir() {
                        Found::Dirs { closed: is_opaque(&path), dirs: vec![path] }
                    } else if kind.is_file() {
                        Found::File(path)
                    } else {
                        Found::Other
                    };
                    all.insert(name, found);
                }
            }
        }
    }
    for (name, found) in all {
        let at = at.join(name);
        match found {
            Found::File(path) => see(&at, &path)?,
            Found::Dirs { dirs, .. } if depth < DEPTH_MAX => merge(&dirs, &at, depth + 1, see)?,
            Found::Dirs { .. } | Found::Other => {}
        }
    }
    Ok(())
}
