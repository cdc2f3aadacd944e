//! Builds the images of a Compose project with the installed builder, and loads them into the cluster.
//!
//! A loaded image takes its name in every namespace. So outside a local cluster, a name that a registry may serve is
//! built only on request. All builds must succeed before anything is loaded.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::images::{Builder, PATH, Upload};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::list_at;
use phalanx_compose::{Build, Need, Recipe, live};
use phalanx_image::full_name;
use tokio::sync::OnceCell;

use super::Projects;

/// Why an image is not built.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("no builder works on this machine; start Docker, or install podman or buildah")]
    NoBuilder,
    #[error("the cluster does not accept loaded images from you ({PATH}); push the image, and name it with `image:`")]
    CannotLoad,
    #[error(
        "it would replace a registry's image in the whole cluster; push it, or allow that with `pull_policy: build`"
    )]
    OfRegistry,
    #[error("its name has a digest")]
    HasDigest,
}

/// Builds and loads what can be built, and returns the names of those images. One that the cluster has is not sent again.
pub(super) async fn run(
    projects: &Projects,
    client: &ApiClient,
    builds: &[Build],
    progress: &Progress,
) -> Result<Vec<String>, CliError> {
    let builder = OnceCell::new();
    let mut chosen: Vec<&Build> = Vec::new();
    for build in builds {
        let Some(first) = chosen.iter().find(|first| first.image == build.image) else {
            match obstacle(projects, client, build, &builder).await? {
                Some(obstacle) => skip(projects, build, &obstacle)?,
                None => chosen.push(build),
            }
            continue;
        };
        if first.recipe != build.recipe {
            return Err(failed(build, format!("service {} builds it differently; rename one image", first.workload)));
        }
    }
    let Some(Some(builder)) = builder.into_inner() else { return Ok(Vec::new()) };

    let directory = tempfile::tempdir()?;
    let mut archives = Vec::new();
    for (index, build) in chosen.iter().enumerate() {
        let first = chosen.iter().position(|other| other.recipe == build.recipe).unwrap_or(index);
        let archive = directory.path().join(format!("{first}.tar"));
        let id_file = archive.with_extension("id");
        if first == index {
            progress.set(format!("Building {} with {builder}", build.image));
            builder
                .build(&arguments(build, directory.path(), &id_file)?)
                .await
                .map_err(|error| failed(build, error))?;
        }

        if is_loaded(projects, build, &id_file) {
            remark(&format!("{} built with {builder}, and unchanged", build.image));
            continue;
        }
        if !archive.exists() {
            builder.save(&chosen[first].image, &archive).await.map_err(|error| failed(build, error))?;
        }
        archives.push((*build, archive));
    }

    for (build, archive) in archives {
        progress.set(format!("Loading {}", build.image));
        let mut upload = Upload::begin(client).await?;
        upload.send(Box::new(File::open(archive)?), drop).await?;
        upload.load(&build.image).await?;
        remark(&format!("{} built with {builder}, and loaded into the cluster at {}", build.image, client.server));
    }
    Ok(chosen.iter().map(|build| build.image.clone()).collect())
}

/// Whether the cluster has the image whose ID the builder wrote to `id_file`, under the build's name.
fn is_loaded(projects: &Projects, build: &Build, id_file: &Path) -> bool {
    let Ok(id) = std::fs::read_to_string(id_file) else { return false };
    let Ok(name) = full_name(&build.image) else { return false };

    // With containerd's image store, Docker's ID is the digest of the manifest or index.
    let held = projects.listing.images.get(&name).into_iter();
    let mut digests = held.flat_map(|held| held.index.iter().chain([&held.manifest])).map(ToString::to_string);
    projects.listing.ids.get(&name).is_some_and(|own| own == id.trim() || digests.any(|own| own == id.trim()))
}

async fn obstacle(
    projects: &Projects,
    client: &ApiClient,
    build: &Build,
    builder: &OnceCell<Option<Builder>>,
) -> Result<Option<Obstacle>, CliError> {
    let name = full_name(&build.image).map_err(|error| failed(build, error))?;
    if name.contains('@') {
        return Ok(Some(Obstacle::HasDigest));
    }
    if let Some(path) = missing_file(&build.recipe) {
        return Ok(Some(Obstacle::Missing(path)));
    }

    if build.need == Need::Optional {
        if !projects.listing.keeps_digests {
            return Ok(Some(Obstacle::CannotLoad));
        }
        if !projects.listing.is_local && is_of_registry(projects, client, &name).await {
            return Ok(Some(Obstacle::OfRegistry));
        }
    }

    if builder.get_or_init(Builder::find).await.is_none() {
        return Ok(Some(Obstacle::NoBuilder));
    }
    match Upload::begin(client).await {
        Ok(_) => Ok(None),
        Err(CliError::Server { code: 403..=405, .. }) => Ok(Some(Obstacle::CannotLoad)),
        Err(error) => Err(failed(build, error)),
    }
}

/// Whether a full name is one to which users can push, or one that a node may have pulled.
async fn is_of_registry(projects: &Projects, client: &ApiClient, name: &str) -> bool {
    if !name.starts_with("docker.io/library/") {
        return !name.starts_with("localhost/");
    }
    if projects.digests_of(name, false).is_some() {
        return false;
    }

    let Ok(nodes) = client.get("/api/v1/nodes").await else { return true };
    let images = list_at(&nodes, "/items").iter().flat_map(|node| list_at(node, "/status/images"));
    images.flat_map(|image| list_at(image, "/names")).any(|pulled| pulled == name)
}

fn missing_file(recipe: &Recipe) -> Option<PathBuf> {
    let needed = match &recipe.dockerfile {
        _ if !recipe.context.is_absolute() => return None,
        _ if recipe.inline.is_some() || !recipe.context.exists() => recipe.context.clone(),
        Some(file) => file.clone(),
        None if ["Containerfile", "dockerfile"].iter().any(|name| recipe.context.join(name).exists()) => return None,
        None => recipe.context.join("Dockerfile"),
    };
    (!needed.exists()).then_some(needed)
}

/// Reports an image that is not built, unless it evidently comes from elsewhere. Fails if it has no other source.
fn skip(projects: &Projects, build: &Build, obstacle: &Obstacle) -> Result<(), CliError> {
    let is_loaded = projects.digests_of(&build.image, false).is_some();
    let is_running = projects.live.iter().any(|old| live::is_workload(&old.object) && old.name == build.workload);
    // Docker may have stopped, or `dockerfile` may have a typo.
    let is_accident = match obstacle {
        Obstacle::NoBuilder => Builder::ALL.iter().any(|builder| is_on_path(&builder.to_string())),
        Obstacle::Missing(path) => build.recipe.dockerfile.as_ref() == Some(path),
        _ => false,
    };

    match build.need {
        Need::OnlySource if !is_loaded => return Err(failed(build, obstacle)),
        Need::Optional if (is_loaded || is_running) && !is_accident => {}
        _ => remark(&format!("Warning: service {}: {} is not built: {obstacle}", build.workload, build.image)),
    }
    Ok(())
}

fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).exists())
}

/// The arguments of `docker build`. An inline Dockerfile is written to `directory`.
fn arguments(build: &Build, directory: &Path, id_file: &Path) -> Result<Vec<OsString>, CliError> {
    let recipe = &build.recipe;
    let mut dockerfile = recipe.dockerfile.clone();
    if let Some(text) = &recipe.inline {
        std::fs::write(dockerfile.insert(directory.join("Dockerfile")), text)?;
    }

    let mut all = vec![OsString::from(format!("--tag={}", build.image))];
    all.extend(["--iidfile".into(), id_file.as_os_str().to_owned()]);
    all.extend(recipe.target.iter().map(|target| format!("--target={target}").into()));
    all.extend(recipe.args.iter().map(|(name, value)| format!("--build-arg={name}={value}").into()));
    if let Some(file) = dockerfile {
        all.extend(["--file".into(), file.into_os_string()]);
    }
    all.push(recipe.context.clone().into());
    Ok(all)
}

fn failed(build: &Build, why: impl std::fmt::Display) -> CliError {
    CliError::new(format!("service {}: cannot build {}, so nothing was applied: {why}", build.workload, build.image))
}
