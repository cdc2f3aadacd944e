//! `image load NAME`: takes an image from docker, podman or buildah.

use std::path::PathBuf;

use phalanx_cli_base::CliError;
use phalanx_cli_base::images::Builder;
use phalanx_cli_base::progress::Progress;
use phalanx_image::full_name;
use tempfile::TempDir;

/// A name with one of these endings means a file.
const ARCHIVES: [&str; 4] = [".tar", ".tgz", ".gz", ".zst"];

/// If `path` is the name of an image and not of a file, saves that image in the returned directory, and changes the
/// arguments to load it from there.
pub(super) async fn export(path: &mut PathBuf, name: &mut Option<String>) -> Result<Option<TempDir>, CliError> {
    let image = path.to_string_lossy().into_owned();
    // A project often has a source directory with the name of its image.
    let is_layout = ["oci-layout", "manifest.json"].iter().any(|file| path.join(file).try_exists().unwrap_or(true));
    let is_source = if path.is_dir() { is_layout } else { path.exists() };
    if is_source || full_name(&image).is_err() || ARCHIVES.iter().any(|ending| image.ends_with(ending)) {
        return Ok(None);
    }

    let _progress = Progress::start(format!("exporting {image}"));
    let directory = tempfile::tempdir()?;
    let mut failures = Vec::new();
    for builder in Builder::ALL {
        if !builder.works().await {
            failures.push(format!("{builder}: not installed or not running"));
            continue;
        }

        let archive = directory.path().join(format!("{builder}.tar"));
        if let Err(error) = builder.save(&image, &archive).await {
            failures.push(error.to_string());
            continue;
        }
        *path = archive;
        // In the archive, podman and buildah put `localhost/` before the name.
        name.get_or_insert(image);
        return Ok(Some(directory));
    }

    Err(CliError::new(format!(
        "{image} is neither an OCI layout nor a `docker save` archive, and no builder has such an image ({}); build it, \
         or correct the name",
        failures.join("; ")
    )))
}
