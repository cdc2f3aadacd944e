//! Checks the files that users put into an image directory, with the parsers that read them later, and image names
//! against a policy.

use std::path::Path;

use crate::policy::{self, Policy};
use crate::providers::{self, DOCKER_CONFIG, PROVIDERS};
use crate::registries::{self, Registries};
use crate::scan::gate::REPORTS;
use crate::scan::report;
use crate::{Credentials, ImageError, reference};

/// Checks the text for a `name` in the image directory. Errors call the file `shown`. Returns `None` if nothing reads a
/// file of that name.
pub fn check(name: &str, shown: &str, text: &str) -> Option<Result<(), ImageError>> {
    Some(match (name, name.split_once('/')) {
        (policy::FILE, _) => Policy::parse(shown, text).map(drop),
        (registries::FILE, _) => Registries::parse(shown, text).map(drop),
        (DOCKER_CONFIG, _) => Credentials::from_docker_config(shown, text.as_bytes())
            .and_then(|entries| entries.into_iter().try_for_each(|entry| entry.map(drop))),
        (_, Some((PROVIDERS, "config.yaml"))) => providers::check(shown, text),
        (_, Some((REPORTS, file))) if file.starts_with("sha256-") && file.ends_with(".json") => {
            report::parse(text.as_bytes()).map(drop).map_err(|why| ImageError::Setting { what: shown.into(), why })
        }
        _ => return None,
    })
}

/// Fails if the policy in an image directory rejects an image by its name. Blocks.
pub fn check_name(dir: &Path, image: &str) -> Result<(), ImageError> {
    Policy::read(dir)?.evaluate(&reference(image)?).map(drop)
}

/// Returns why a policy rejects each of these images that it rejects by its name. Fails if the policy is invalid.
pub fn rejections<'a>(policy: &str, images: impl Iterator<Item = &'a str>) -> Result<Vec<ImageError>, ImageError> {
    let policy = Policy::parse(policy::FILE, policy)?;
    Ok(images.filter_map(|image| policy.evaluate(&reference(image).ok()?).err()).collect())
}
