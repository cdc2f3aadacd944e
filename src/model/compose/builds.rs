//! Reads a service's `build`. The command that applies the project calls the builder.

use std::path::PathBuf;

use crate::project::{Project, Service, name};
use crate::{Error, Variables};

/// The keys that are ignored although a build is likely to fail without them.
const ESSENTIAL: [&str; 3] = ["additional_contexts", "secrets", "ssh"];

/// An image that a service builds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Build {
    /// The name of the workload that runs it.
    pub workload: String,
    /// The name of the image.
    pub image: String,
    /// Whether it can come from elsewhere.
    pub need: Need,
    /// How it is built.
    pub recipe: Recipe,
}

/// How much a service depends on its build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// It has no `image`.
    OnlySource,
    /// It has an `image` and `pull_policy: build`.
    Requested,
    /// It has an `image`, which may be pushed or loaded by other means.
    Optional,
}

/// The input of a builder. Equal recipes give the same image.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recipe {
    /// An absolute path, or else a URL.
    pub context: PathBuf,
    /// The Dockerfile, if it is not the builder's default. It is relative only to a URL.
    pub dockerfile: Option<PathBuf>,
    /// The text of the Dockerfile.
    pub inline: Option<String>,
    /// The build arguments.
    pub args: Variables,
    /// The stage to build.
    pub target: Option<String>,
}

/// Returns the name of a service's image.
pub(crate) fn image(project: &Project, service: &Service) -> Result<String, Error> {
    if !is_only_source(service)? {
        return service.key.get("image").required();
    }

    // Docker keeps `_` and `.`, and other services may refer to the image by that name.
    let spelled = |written: &str| {
        let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric());
        if written.split(['_', '.', '-']).all(is_word) { written.to_lowercase() } else { name(written) }
    };
    let written = project.variables.get("COMPOSE_PROJECT_NAME").unwrap_or(&project.name);
    Ok(format!("{}-{}", spelled(&written.replace('.', "")), spelled(service.written)))
}

/// Whether a service has a `build` and no `image`.
pub(crate) fn is_only_source(service: &Service) -> Result<bool, Error> {
    Ok(service.key.get("build").is_set() && service.key.get("image").word()?.is_none())
}

/// Returns what a service builds, if anything.
pub(crate) fn of(project: &Project, service: &Service) -> Result<Option<Build>, Error> {
    let key = service.key.get("build").map()?;
    if !key.is_set() {
        return Ok(None);
    }

    let essential = ESSENTIAL.into_iter().find(|name| key.value.get(name).is_some());
    let need = match (service.key.get("pull_policy").word()?.as_deref(), essential) {
        _ if is_only_source(service)? => Need::OnlySource,
        (Some("build"), _) => Need::Requested,
        (None | Some("never"), None) => Need::Optional,
        (None | Some("never"), Some(name)) => {
            key.warn(format!("ignored, because {name} is not supported; build the image, and push or load it"));
            key.skip();
            return Ok(None);
        }
        (Some(policy), _) => {
            key.warn(format!("ignored, because pull_policy is {policy}"));
            key.skip();
            return Ok(None);
        }
    };

    let written = key.get("context").word()?.unwrap_or_default();
    let context: PathBuf =
        if is_url(&written) { written.into() } else { project.path(&written).components().collect() };
    let dockerfile = key.get("dockerfile").word()?;
    let dockerfile = dockerfile.map(|file| if context.is_absolute() { context.join(file) } else { file.into() });
    let inline = key.get("dockerfile_inline").word()?;
    if dockerfile.is_some() && inline.is_some() {
        return Err(key.error("dockerfile and dockerfile_inline exclude each other; remove one"));
    }

    let mut args = Variables::new();
    for (name, value) in key.get("args").entries()? {
        let value = value.text()?.or_else(|| project.variables.get(name).cloned());
        key.report().expand(value.as_ref().map_or(0, String::len)).map_err(|why| key.error(why))?;
        args.extend(value.map(|value| (name.to_owned(), value)));
    }

    let recipe = Recipe { context, dockerfile, inline, args, target: key.get("target").word()? };
    Ok(Some(Build { workload: service.name.clone(), image: image(project, service)?, need, recipe }))
}

/// Whether a context is fetched by the builder.
pub(crate) fn is_url(context: &str) -> bool {
    ["https://", "http://", "ssh://", "git://", "git@"].iter().any(|start| context.starts_with(start))
}
