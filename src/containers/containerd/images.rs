//! Manages containerd's images: pulls them according to a pod's pull policy and credentials, and removes them when the
//! disk is too full.
//!
//! The pull policy and the node's image policy are always enforced. If the image policy requires more than a name,
//! containerd is asked for the verified digest. Called by `node` through [`Images`].
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use k8s_cri::v1::{
    AuthConfig, Image, ImageFsInfoRequest, ImageSpec, ImageStatusRequest, ListContainersRequest, ListImagesRequest,
    PullImageRequest, RemoveImageRequest, StatusRequest,
};
use oci_spec::image::{Digest, ImageConfiguration};
use parking_lot::Mutex;
use phalanx_image::{
    Collected, Credentials, Disk, IDENTITY_TOKEN, ImageError, ImageService, PullFailure, PullPolicy, PullRequest,
    REGISTRY_TOKEN, ReadyImage, Settings, full_name, pinned, reference,
};
use phalanx_runtime::Images;
use serde_json::Value;
use tonic::{Code, Status};

use super::service::{ANSWER_TIMEOUT, Service, ask};

/// One agent's view of containerd's images.
pub struct CriImages {
    service: Arc<Service>,
    /// Provides the image policy and the garbage collection thresholds.
    policy: ImageService,
    /// When each image was last needed or first seen, by image ID.
    needed: Mutex<BTreeMap<String, Instant>>,
}

#[async_trait]
impl Images for CriImages {
    async fn ensure(&self, mut request: PullRequest) -> Result<ReadyImage, ImageError> {
        let name = full_name(&request.image)?;
        let kept = self.present(&name).await?;
        let kept_digest = kept.as_ref().and_then(|found| pinned(&found.id));
        let vetted = self.policy.vet(&request, kept_digest.clone()).await?;
        let (name, kept) = match &vetted.digest {
            None => (name, kept),
            Some(digest) => {
                // A digest always refers to the same content.
                request.policy = PullPolicy::IfNotPresent;
                let name = reference(&name)?.clone_with_digest(digest.to_string()).whole();
                let kept = if kept_digest.as_ref() == Some(digest) { kept } else { self.present(&name).await? };
                (name, kept)
            }
        };
        let mut found = match (kept, request.policy) {
            (Some(found), PullPolicy::IfNotPresent | PullPolicy::Never) => found,
            (_, PullPolicy::Never) => return Err(ImageError::NeverPulled(name)),
            _ => {
                request.meter.change(|_| {});
                self.pull(&name, &request.credentials).await?;
                self.present(&name).await?.ok_or(ImageError::NotFound(name))?
            }
        };
        self.needed.lock().insert(found.digest.clone(), Instant::now());
        found.warning = vetted.warning;
        Ok(found)
    }

    async fn collect(&self, all: bool) -> Result<Collected, ImageError> {
        let settings = self.policy.settings().clone();
        let settings = if all { settings.for_all() } else { settings };
        let failed = |status: Status| self.failed("containerd's images", &status);
        let mut images = self.service.image_service();
        let listed =
            images.list_images(ask(ListImagesRequest::default(), ANSWER_TIMEOUT)).await.map_err(failed)?.into_inner();
        // List the containers of all clients, because images are shared.
        let containers =
            self.service.runtime().list_containers(ask(ListContainersRequest::default(), ANSWER_TIMEOUT)).await;
        let containers = containers.map_err(failed)?.into_inner().containers;
        let mut used: BTreeSet<String> = containers
            .into_iter()
            .flat_map(|of| [of.image.map(|image| image.image).unwrap_or_default(), of.image_ref, of.image_id])
            .collect();
        used.extend(self.sandbox_image().await?);
        let idle = idle(&listed.images, &used, &mut self.needed.lock(), Instant::now(), &settings);

        let places =
            images.image_fs_info(ask(ImageFsInfoRequest {}, ANSWER_TIMEOUT)).await.map_err(failed)?.into_inner();
        let place = places.image_filesystems.into_iter().find_map(|of| of.fs_id).unwrap_or_default().mountpoint;
        let disk = || Disk::of(Path::new(&place));
        let (before, mut collected) = (disk()?, Collected::default());
        let excess = self.policy.without_reserve(before).excess(&settings);
        for image in idle {
            if collected.freed_bytes >= excess {
                break;
            }
            let spec = ImageSpec { image: image.id.clone(), ..ImageSpec::default() };
            images.remove_image(ask(RemoveImageRequest { image: Some(spec) }, ANSWER_TIMEOUT)).await.map_err(failed)?;
            collected.removed.extend(image.repo_tags);
            collected.freed_bytes = disk()?.available().saturating_sub(before.available());
        }
        collected.missing_bytes = excess.saturating_sub(collected.freed_bytes);
        Ok(collected)
    }
}

/// Returns the images that have been unused for a while, least recently used first.
fn idle(
    images: &[Image],
    used: &BTreeSet<String>,
    needed: &mut BTreeMap<String, Instant>,
    now: Instant,
    settings: &Settings,
) -> Vec<Image> {
    needed.retain(|id, _| images.iter().any(|image| image.id == *id));
    let mut idle: Vec<(Duration, &Image)> = Vec::new();
    for image in images {
        let is_used =
            [&image.id].into_iter().chain(&image.repo_tags).chain(&image.repo_digests).any(|id| used.contains(id));
        let since = needed.entry(image.id.clone()).or_insert(now);
        if is_used || image.pinned {
            *since = now;
            continue;
        }
        let unused = now.saturating_duration_since(*since);
        if unused >= settings.idle_min {
            idle.push((unused, image));
        }
    }
    idle.sort_by_key(|(unused, _)| std::cmp::Reverse(*unused));
    idle.into_iter().map(|(_, image)| image.clone()).collect()
}

impl CriImages {
    pub fn new(service: Arc<Service>, policy: ImageService) -> Self {
        Self { service, policy, needed: Mutex::default() }
    }

    fn failed(&self, image: &str, status: &Status) -> ImageError {
        ImageError::pull(image, &format!("containerd: {}", status.message()), None)
    }

    /// Returns the sandbox (pause) image. Newer containerd versions list it as pinned.
    async fn sandbox_image(&self) -> Result<Option<String>, ImageError> {
        let answer = self.service.runtime().status(ask(StatusRequest { verbose: true }, ANSWER_TIMEOUT)).await;
        let info = answer.map_err(|status| self.failed("containerd's images", &status))?.into_inner().info;
        let config: Value = info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        Ok(config["sandboxImage"].as_str().and_then(|name| full_name(name).ok()))
    }

    async fn present(&self, name: &str) -> Result<Option<ReadyImage>, ImageError> {
        let failed = |why: String| ImageError::pull(name, &why, None);
        let request = ImageStatusRequest { image: Some(spec(name)), verbose: true };
        let answer = self.service.image_service().image_status(ask(request, ANSWER_TIMEOUT)).await;
        let answer = answer.map_err(|status| self.failed(name, &status))?.into_inner();
        let Some(image) = answer.image else { return Ok(None) };
        let info: Value = answer.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let config: ImageConfiguration = serde_json::from_value(info["imageSpec"].clone())
            .map_err(|error| failed(format!("containerd did not return its configuration: {error}")))?;
        // containerd may have the same image from several registries.
        let asked = pinned(name).map(|digest: Digest| digest.to_string());
        let is_asked = |known: &&String| asked.as_ref().is_some_and(|digest| known.ends_with(digest.as_str()));
        let id = image.repo_digests.iter().find(is_asked).or(image.repo_digests.first()).unwrap_or(&image.id).clone();
        Ok(Some(ReadyImage::kept_elsewhere(name.to_owned(), image.id, id, image.size, config)))
    }

    /// Tries each matching set of credentials, most specific first, and finally none, as the kubelet does.
    async fn pull(&self, name: &str, credentials: &[Credentials]) -> Result<(), ImageError> {
        let of = reference(name)?;
        let provided = self.policy.machine_credentials(name).await?;
        let mut known = Credentials::fitting(credentials, of.registry(), of.repository());
        known.extend(Credentials::fitting(&provided, of.registry(), of.repository()));
        let logins = known.into_iter().map(|login| {
            let (username, password) = (login.username.clone(), login.password.clone());
            Some(match &*username {
                IDENTITY_TOKEN => AuthConfig { identity_token: password, ..AuthConfig::default() },
                REGISTRY_TOKEN => AuthConfig { registry_token: password, ..AuthConfig::default() },
                _ => AuthConfig { username, password, ..AuthConfig::default() },
            })
        });
        let mut refusals: Vec<String> = Vec::new();
        let mut is_denied = true;
        for auth in logins.chain([None]) {
            let request = PullImageRequest { image: Some(spec(name)), auth, sandbox_config: None };
            // No timeout: containerd itself aborts a stalled pull.
            match self.service.image_service().pull_image(request).await {
                Ok(_) => return Ok(()),
                Err(status) => {
                    // No other code tells the cause: `NotFound` also stands for a missing platform or layer, and
                    // `Unavailable` for containerd itself.
                    is_denied &= matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
                    refusals.push(status.message().to_owned());
                }
            }
        }
        refusals.dedup();
        Err(ImageError::pull(name, &refusals.join("; "), is_denied.then_some(PullFailure::Denied)))
    }
}

fn spec(name: &str) -> ImageSpec {
    ImageSpec { image: name.to_owned(), ..ImageSpec::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_image_is_removed_first_and_needed_ones_never() {
        let image = |id: &str, pinned: bool| Image {
            id: id.to_owned(),
            repo_tags: vec![format!("r.example/{id}:1")],
            pinned,
            ..Image::default()
        };
        let images = [image("new", false), image("old", false), image("sandbox", true), image("runs", false)];
        let used = BTreeSet::from(["r.example/runs:1".to_owned()]);
        let (start, minute) = (Instant::now(), Duration::from_secs(60));
        let settings = Settings { idle_min: 2 * minute, ..Settings::default() };
        let mut needed = BTreeMap::new();
        let mut ids = |images: &[Image], after: Duration| -> Vec<String> {
            idle(images, &used, &mut needed, start + after, &settings).into_iter().map(|image| image.id).collect()
        };
        assert_eq!(ids(&images[1..], Duration::ZERO), Vec::<String>::new(), "just seen");
        assert_eq!(ids(&images, minute), Vec::<String>::new());
        assert_eq!(ids(&images, 2 * minute), ["old"]);
        assert_eq!(ids(&images, 3 * minute), ["old", "new"]);
        // An image that was removed and pulled again counts as new.
        assert_eq!(ids(&images[2..], 4 * minute), Vec::<String>::new());
        assert_eq!(ids(&images, 5 * minute), Vec::<String>::new());
    }
}
