//! Chooses the files that `docker compose` would read if it ran in a directory without `-f`.

use std::path::{Path, PathBuf};

use crate::key::Report;
use crate::{Error, Variables, variables};

/// The names of a directory's Compose file, and of its override, in Docker's order of preference.
const NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
const FILE: &str = "COMPOSE_FILE";

/// A directory's project.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Selection {
    /// The names and texts of its files, in order. Empty if the directory has no project.
    pub files: Vec<(String, String)>,
    /// If `COMPOSE_FILE` names the files, the environment for [`convert`](crate::convert). It includes the directory's
    /// `.env`, because the files may be elsewhere.
    pub environment: Option<Variables>,
}

/// Reads the files that `COMPOSE_FILE` names in the environment or `.env`, or else those with the default names.
///
/// # Errors
/// One of the files cannot be read, or `.env` is invalid.
pub fn select(directory: &Path, environment: &Variables) -> Result<Selection, Error> {
    // The conversion reads `.env` again, and warns about it.
    let report = Report::new(String::new());
    let variables = variables::of_project(environment, directory, &report)?;
    let set = |name: &str| variables.get(name).filter(|value| !value.is_empty());

    let Some(names) = set(FILE) else {
        let files = read(&default_files(directory), "", &report)?;
        return Ok(Selection { files, environment: None });
    };
    let separator = set("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
    let paths: Vec<PathBuf> = names.split(separator).map(|name| directory.join(name)).collect();

    // A variable that was exported for one project must not make every directory stand for that project.
    if environment.contains_key(FILE) && !is_current(directory) && !is_inside(&paths[0], directory) {
        let why = format!("{FILE} names no file in this directory; unset it, or run the command there with -f .");
        return Err(Error::new(directory.display(), why));
    }

    let files = read(&paths, &format!(" (named by {FILE})"), &report)?;
    let mut merged = variables.clone();
    merged.retain(|name, _| environment.contains_key(name) || !variables::CHOOSE_FILES.contains(&name.as_str()));
    Ok(Selection { files, environment: Some(merged) })
}

fn default_files(directory: &Path) -> Vec<PathBuf> {
    let find = |names: [&str; 4]| names.iter().map(|name| directory.join(name)).find(|path| path.is_file());
    let Some(main) = find(NAMES) else { return Vec::new() };

    [main].into_iter().chain(find(OVERRIDES)).collect()
}

fn read(paths: &[PathBuf], origin: &str, report: &Report) -> Result<Vec<(String, String)>, Error> {
    let mut files = Vec::new();
    for path in paths {
        let name = path.display().to_string();
        let text = report.file(path).map_err(|why| Error::new(format!("{name}{origin}"), why))?;
        files.push((name, text));
    }
    Ok(files)
}

fn is_current(directory: &Path) -> bool {
    directory.canonicalize().ok() == std::env::current_dir().ok()
}

fn is_inside(file: &Path, directory: &Path) -> bool {
    let parent = file.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(directory.canonicalize().ok()).is_some_and(|(parent, directory)| parent.starts_with(directory))
}
