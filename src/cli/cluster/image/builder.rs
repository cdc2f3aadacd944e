//! `image load NAME`: takes an image from docker, podman or buildah.

use std::path::{Path, PathBuf};

use phalanx_cli_base::CliError;
use phalanx_cli_base::images::Builder;
use phalanx_cli_base::progress::Progress;
use phalanx_image::full_name;
use tempfile::TempDir;

/// A name with one of these endings means a file.
const ARCHIVES: [&str; 4] = [".tar", ".tgz", ".gz", ".zst"];

/// Whether the argument of `image load` is the name of an image, and not of a file.
pub(super) fn is_image(path: &Path) -> bool {
    let image = path.to_string_lossy();
    // A project often has a source directory with the name of its image.
    let is_layout = ["oci-layout", "manifest.json"].iter().any(|file| path.join(file).try_exists().unwrap_or(true));
    let is_source = if path.is_dir() { is_layout } else { path.exists() };
    !is_source && full_name(&image).is_ok() && !ARCHIVES.iter().any(|ending| image.ends_with(ending))
}

/// Saves the image that `path` names in the returned directory, and changes the arguments to load it from there.
pub(super) async fn export(path: &mut PathBuf, name: &mut Option<String>) -> Result<TempDir, CliError> {
    let image = path.to_string_lossy().into_owned();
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
        return Ok(directory);
    }

    Err(CliError::new(format!(
        "{image} is neither an OCI layout nor a `docker save` archive, and no builder has such an image ({}); build it, \
         or correct the name",
        failures.join("; ")
    )))
}

/// Loads an exported archive in a second process, which can still enter the user namespace of the nodes in `cluster`.
pub(super) async fn load_as_user(archive: &Path, name: &str, cluster: &Path, store: &Path) -> Result<(), CliError> {
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(["image", "load", "--name", name]).arg(archive).arg("--dir").arg(cluster).arg("--store").arg(store);
    if command.status().await?.success() { Ok(()) } else { Err(CliError::Reported) }
}
