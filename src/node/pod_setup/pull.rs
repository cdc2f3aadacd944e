//! Pulls the images of a pod, and reports pulls and failures with the kubelet's events.
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Container;
use parking_lot::Mutex;

use super::{Base, Image, unusable};
use crate::EventType;
use crate::crash_loop::go_duration;
use crate::isolation::ImageDefaults;
use phalanx_actors::Step;
use phalanx_image::{Credentials, ImageError, Meter, Progress, PullPolicy, PullRequest, ReadyImage};
use phalanx_runtime::{Runtime, RuntimeError};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::spares::is_full;

/// Whether a runtime has its own image store.
pub(crate) fn has_own_images(runtime: &dyn Runtime) -> bool {
    runtime.images().is_some()
}

/// Whether an image name refers to the `latest` tag.
pub(super) fn is_latest(name: &str) -> bool {
    phalanx_image::reference(name).is_ok_and(|of| of.digest().is_none() && of.tag().is_none_or(|tag| tag == "latest"))
}

fn pull_policy(written: Option<&str>) -> PullPolicy {
    match written {
        Some("Always") => PullPolicy::Always,
        Some("Never") => PullPolicy::Never,
        _ => PullPolicy::IfNotPresent,
    }
}

/// The event and status for a missing image, in the words of the kubelet's `images` package.
struct ImageFailure {
    /// The event's reason. `event_message` is its message.
    event: &'static str,
    event_message: String,
    /// The message in the container's status.
    message: String,
}

impl ImageFailure {
    fn of(image: &str, error: &ImageError) -> Self {
        let why = match error {
            ImageError::Io { source, .. } if is_full(source) => {
                format!("the node's disk has no free space or inodes: {}", in_one_line(error))
            }
            _ => in_one_line(error),
        };
        let alike = |event, message: String| Self { event, event_message: message.clone(), message };
        match error {
            ImageError::Name { why, .. } => {
                let why = in_one_line(&**why);
                let what = format!("couldn't parse image name {image:?}: {why}");
                alike("InspectFailed", format!("Failed to apply default image tag {image:?}: {what}"))
            }
            ImageError::NeverPulled(_) => alike(
                "ErrImageNeverPull",
                format!("Container image {image:?} is not present with pull policy of Never"),
            ),
            ImageError::Unsigned { .. } => Self {
                event: "Failed",
                event_message: format!("Failed to pull image {image:?}: {why}"),
                message: format!("image pull failed for {image} because the signature validation failed: {why}"),
            },
            _ => {
                Self { event: "Failed", event_message: format!("Failed to pull image {image:?}: {why}"), message: why }
            }
        }
    }
}

impl Image {
    fn of(ready: ReadyImage) -> Self {
        let defaults = ready.config.config().as_ref().map(|config| ImageDefaults {
            entrypoint: config.entrypoint().clone().unwrap_or_default(),
            cmd: config.cmd().clone().unwrap_or_default(),
            env: config.env().clone().unwrap_or_default(),
            working_dir: config.working_dir().clone().unwrap_or_default(),
            user: config.user().clone().unwrap_or_default(),
            stop_signal: config.stop_signal().clone(),
            volumes: config.volumes().clone().unwrap_or_default(),
        });
        Self {
            name: ready.name.clone(),
            digest: ready.digest.clone(),
            id: ready.id.clone(),
            layers: ready.layers.clone(),
            defaults: defaults.unwrap_or_default(),
            keep_for: Box::new(move |dir: &Path| ready.keep_for(dir).map_err(unusable)),
        }
    }
}

impl Base {
    /// The digest of a container's image, if the node's own store needs no registry for it. Cheap enough to poll.
    pub(crate) async fn known_digest(&self, container: &Container, runtime: &dyn Runtime) -> Option<String> {
        let isolated = self.isolated().ok().filter(|_| !has_own_images(runtime))?;
        let policy = pull_policy(container.image_pull_policy.as_deref());
        isolated.images.known_digest(container.image.as_deref()?, policy).await
    }

    /// Whether a container's image is present locally. It may have been loaded by hand during a pull back-off.
    pub(crate) async fn has_image(&self, container: &Container, runtime: &dyn Runtime) -> bool {
        let is_always = container.image_pull_policy.as_deref() == Some("Always");
        if is_always && self.known_digest(container, runtime).await.is_none() {
            return false;
        }
        let image = container.image.clone().unwrap_or_default();
        let request = PullRequest { image, policy: PullPolicy::Never, ..PullRequest::default() };
        match (runtime.images(), self.isolated()) {
            (Some(images), _) => images.ensure(request).await.is_ok(),
            (None, Ok(isolated)) => isolated.images.ensure(request).await.is_ok(),
            (None, Err(_)) => false,
        }
    }

    pub(super) async fn fetch(
        &self,
        name: String,
        policy: Option<&str>,
        field: &str,
        runtime: &dyn Runtime,
    ) -> Result<Image, RuntimeError> {
        let policy = pull_policy(policy);
        let (asked, pulling) = (Instant::now(), Arc::new(Mutex::new(None)));
        let (agent, pod, field) = (self.agent.clone(), self.pod.clone(), field.to_owned());
        let event = move |kind, reason: &'static str, message| {
            agent.recorder.pod(&pod, Some(field.clone()), kind, reason, message)
        };
        let failed = |error: ImageError, similar: Option<String>| {
            let hint = similar.map(|name| format!("; a loaded image has a similar name: {name}")).unwrap_or_default();
            let ImageFailure { event: reason, event_message, message } = ImageFailure::of(&name, &error);
            event(EventType::Warning, reason, format!("{event_message}{hint}"));
            RuntimeError::Waiting { reason: error.reason(), message: format!("{message}{hint}") }
        };
        let credentials = self.credentials().await.map_err(|error| failed(error, None))?;
        let (began, record_event, image) = (pulling.clone(), event.clone(), name.clone());
        let meter = Meter::new(move |now| {
            // Empty progress is reported twice: when the pull is queued, and when it starts.
            if now == Progress::default() && began.lock().replace(Instant::now()).is_none() {
                record_event(EventType::Normal, "Pulling", format!("Pulling image {image:?}"));
            }
        });
        let request = PullRequest { image: name.clone(), policy, credentials, meter };
        let own = &self.isolated()?.images;
        let step = Step::of_uuid(self.uid(), "image", &name);
        let ensured = match runtime.images() {
            Some(images) => images.ensure(request).await,
            None => own.ensure(request).await,
        };
        drop(step);
        let began: Option<Instant> = *pulling.lock();
        if let Some(began) = began {
            self.agent.counts.pull_image.ended(began.elapsed(), ensured.is_ok());
        }
        let is_missing = matches!(ensured, Err(ImageError::Pull { .. } | ImageError::NeverPulled(_)));
        let similar = if is_missing && !has_own_images(runtime) { own.similar_name(&name).await } else { None };
        let ready = ensured.map_err(|error| failed(error, similar))?;
        let message = match began {
            Some(began) => format!(
                "Successfully pulled image {name:?} in {} ({} including waiting). Image size: {} bytes.",
                go_duration(began.elapsed()),
                go_duration(asked.elapsed()),
                ready.bytes
            ),
            None => format!("Container image {name:?} already present on machine and can be accessed by the pod"),
        };
        event(EventType::Normal, "Pulled", message);
        if let Some(why) = &ready.warning {
            let message = format!("this machine's image policy warns about image {name:?}: {why}");
            event(EventType::Warning, "PolicyViolation", message);
        }
        Ok(Image::of(ready))
    }

    /// Reads the `imagePullSecrets`. Like the kubelet, skips those that are missing.
    async fn credentials(&self) -> Result<Vec<Credentials>, ImageError> {
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let secrets = self.pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let mut all = Vec::new();
        for reference in secrets.filter(|reference| !reference.name.is_empty()) {
            let secret = self.agent.control.secret(namespace, &reference.name).await.unwrap_or(None);
            let data = secret.and_then(|secret| {
                let mut data = secret.data?;
                data.remove(".dockerconfigjson").or_else(|| data.remove(".dockercfg"))
            });
            let Some(data) = data else { continue };
            let what = format!("secret {namespace}/{}", reference.name);
            all.extend(Credentials::from_docker_config(&what, &data.0)?);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_events_match_kubelet() {
        let describe = |image: &str, error: ImageError| {
            let ImageFailure { event, event_message, message } = ImageFailure::of(image, &error);
            (error.reason(), event, event_message, message)
        };
        let (reason, event, text, message) = describe("BusyBox", phalanx_image::full_name("BusyBox").unwrap_err());
        assert_eq!((reason, event, &text), ("InvalidImageName", "InspectFailed", &message));
        assert!(
            text.starts_with("Failed to apply default image tag \"BusyBox\": couldn't parse image name \"BusyBox\": ")
        );
        let (reason, event, text, message) =
            describe("web:1", ImageError::NeverPulled("docker.io/library/web:1".into()));
        assert_eq!((reason, event, &text), ("ErrImageNeverPull", "ErrImageNeverPull", &message));
        assert_eq!(text, "Container image \"web:1\" is not present with pull policy of Never");
        let pull = ImageError::Pull { image: "docker.io/library/web:1".into(), why: "not found".into() };
        let (reason, event, text, message) = describe("web:1", pull);
        assert_eq!((reason, event), ("ErrImagePull", "Failed"));
        assert_eq!(text, format!("Failed to pull image \"web:1\": {message}"));
    }

    #[test]
    fn a_pull_onto_a_full_disk_names_the_disk() {
        let error = ImageError::Io { path: "/images".into(), source: std::io::ErrorKind::StorageFull.into() };
        let message = ImageFailure::of("web:1", &error).message;
        assert!(message.starts_with("the node's disk has no free space or inodes: /images: "), "{message}");
    }
}
