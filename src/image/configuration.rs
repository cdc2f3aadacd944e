//! Checks the files that users put into an image directory, with the parsers that read them later. Does no I/O.

use crate::policy::{self, Policy};
use crate::providers::{self, DOCKER_CONFIG, PROVIDERS};
use crate::registries::{self, Registries};
use crate::scan::gate::REPORTS;
use crate::scan::report;
use crate::{Credentials, ImageError};

/// Checks the text for a `name` in the image directory. Errors call the file `shown`. Returns `None` if nothing reads a
/// file of that name.
pub fn check(name: &str, shown: &str, text: &str) -> Option<Result<(), ImageError>> {
    Some(match (name, name.split_once('/')) {
        (policy::FILE, _) => Policy::parse(shown, text).map(drop),
        (registries::FILE, _) => Registries::parse(shown, text).map(drop),
        (DOCKER_CONFIG, _) => Credentials::from_docker_config(shown, text.as_bytes()).map(drop),
        (_, Some((PROVIDERS, "config.yaml"))) => providers::check(shown, text),
        (_, Some((REPORTS, file))) if file.starts_with("sha256-") && file.ends_with(".json") => {
            report::parse(text.as_bytes()).map(drop).map_err(|why| ImageError::Setting { what: shown.into(), why })
        }
        _ => return None,
    })
}
