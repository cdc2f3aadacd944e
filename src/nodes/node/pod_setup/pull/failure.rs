//! Describes why a pod cannot get an image, in the words of the kubelet's `images` package, and marks the cause for
//! `why`. Does no I/O.

use std::io::ErrorKind;

use phalanx_api::cause::Cause;
use phalanx_image::{ImageError, PullFailure};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::spares::is_full;

use super::secrets::PullSecrets;

/// The event and status for a missing image.
pub(super) struct ImageFailure {
    /// The event's reason. `event_message` is its message.
    pub event: &'static str,
    pub event_message: String,
    /// The message in the container's status.
    pub message: String,
}

impl ImageFailure {
    /// `similar` is the name of a loaded image that the user may have meant.
    pub(super) fn of(image: &str, error: &ImageError, secrets: &PullSecrets, similar: Option<&str>) -> Self {
        let mut notes = String::new();
        if matches!(error, ImageError::Pull { .. }) {
            notes.extend(secrets.reasons().flat_map(|why| ["; ", why]));
        }
        notes.extend(similar.map(|name| format!("; a loaded image has a similar name: {name}")));

        let cause = cause(error, secrets);
        let is_absent = matches!(error, ImageError::NeverPulled(_))
            || matches!(cause, Some(Cause::ImageNotFound | Cause::ImageAccessDenied));
        let cause = if is_absent && similar.is_some() { Some(Cause::SimilarImageLoaded) } else { cause };
        let complete = |message: String| {
            let message = message + &notes;
            match cause {
                Some(cause) => cause.mark(&message),
                // A registry's own words must not pass for a mark.
                None if Cause::split(&message).1.is_some() => message + ".",
                None => message,
            }
        };

        let Self { event, event_message, message } = Self::unmarked(image, error);
        Self { event, event_message: complete(event_message), message: complete(message) }
    }

    fn unmarked(image: &str, error: &ImageError) -> Self {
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

/// Whether the failure leaves it open that the pod names the wrong image.
pub(super) fn may_be_misnamed(error: &ImageError) -> bool {
    use PullFailure::{Denied, NotFound, Unreachable};

    matches!(error, ImageError::NeverPulled(_) | ImageError::Pull { kind: Some(NotFound | Denied | Unreachable), .. })
}

fn cause(error: &ImageError, secrets: &PullSecrets) -> Option<Cause> {
    Some(match error {
        ImageError::Pull { kind, .. } => match (*kind)? {
            PullFailure::NotFound => Cause::ImageNotFound,
            // The secret may well grant access.
            PullFailure::Denied if secrets.is_any_unread() => return None,
            PullFailure::Denied if secrets.is_any_skipped() => Cause::PullSecretUnusable,
            PullFailure::Denied => Cause::ImageAccessDenied,
            PullFailure::RateLimit => Cause::RegistryRateLimit,
            PullFailure::Outage => Cause::RegistryOutage,
            PullFailure::Unreachable => Cause::RegistryUnreachable,
            PullFailure::Certificate => Cause::RegistryCertificate,
            PullFailure::WithoutTls => Cause::RegistryWithoutTls,
            PullFailure::WrongPlatform => Cause::WrongPlatform,
        },
        ImageError::WrongPlatform(_) => Cause::WrongPlatform,
        ImageError::Registries(_) => Cause::InvalidRegistries,
        ImageError::Policy(_) => Cause::InvalidImagePolicy,
        ImageError::Refused { .. } | ImageError::Unsigned { .. } => Cause::ImageRejected,
        ImageError::Io { source, .. } if is_full(source) => Cause::DiskFull,
        ImageError::Io { source, .. } if source.kind() == ErrorKind::ReadOnlyFilesystem => Cause::DiskReadOnly,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ControlPlaneError;

    fn describe(image: &str, error: &ImageError) -> (&'static str, &'static str, String, String) {
        let failure = ImageFailure::of(image, error, &PullSecrets::default(), None);
        (error.reason(), failure.event, failure.event_message, failure.message)
    }

    #[test]
    fn image_events_match_kubelet() {
        let (reason, event, text, message) = describe("BusyBox", &phalanx_image::full_name("BusyBox").unwrap_err());
        assert_eq!((reason, event, &text), ("InvalidImageName", "InspectFailed", &message));
        assert!(
            text.starts_with("Failed to apply default image tag \"BusyBox\": couldn't parse image name \"BusyBox\": ")
        );

        let never = ImageError::NeverPulled("docker.io/library/web:1".into());
        let (reason, event, text, message) = describe("web:1", &never);
        assert_eq!((reason, event, &text), ("ErrImageNeverPull", "ErrImageNeverPull", &message));
        assert_eq!(text, "Container image \"web:1\" is not present with pull policy of Never");

        let pull = ImageError::pull("docker.io/library/web:1", "not found", Some(PullFailure::NotFound));
        let (reason, event, text, message) = describe("web:1", &pull);
        assert_eq!((reason, event), ("ErrImagePull", "Failed"));
        assert_eq!(text, format!("Failed to pull image \"web:1\": {message}"));
        assert_eq!(Cause::split(&message).1, Some(Cause::ImageNotFound));
    }

    #[test]
    fn a_pull_onto_a_full_disk_names_the_disk() {
        let error = ImageError::Io { path: "/images".into(), source: ErrorKind::StorageFull.into() };
        let (.., message) = describe("web:1", &error);
        assert!(message.starts_with("the node's disk has no free space or inodes: /images: "), "{message}");
        assert_eq!(Cause::split(&message).1, Some(Cause::DiskFull));
    }

    #[test]
    fn a_skipped_secret_is_named_and_is_the_cause_only_of_a_denial() {
        let message = |kind, read| {
            let mut secrets = PullSecrets::default();
            secrets.add("shop", "login", read);
            ImageFailure::of("a", &ImageError::pull("a", "no", Some(kind)), &secrets, Some("b")).message
        };

        assert_eq!(
            message(PullFailure::Denied, Ok(None)),
            "cannot pull a: no; pull secret shop/login does not exist; a loaded image has a similar name: b \
             [PullSecretUnusable]"
        );
        assert!(message(PullFailure::Outage, Ok(None)).ends_with(" [RegistryOutage]"));

        let unread = message(PullFailure::Denied, Err(ControlPlaneError("no leader".into())));
        assert!(unread.contains("pull secret shop/login could not be read: no leader"), "{unread}");
        assert_eq!(Cause::split(&unread).1, None);
    }

    #[test]
    fn an_unknown_cause_gets_no_mark_and_no_hint() {
        let error = ImageError::pull("a", "it said [ImageNotFound]", None);
        let (.., message) = describe("a", &error);

        assert_eq!(Cause::split(&message).1, None);
        assert!(!may_be_misnamed(&error));
        assert!(!may_be_misnamed(&ImageError::pull("a", "no", Some(PullFailure::WrongPlatform))));
    }

    #[test]
    fn similar_name_is_the_cause_only_if_the_image_is_absent() {
        let cause_of =
            |error| Cause::split(&ImageFailure::of("a", &error, &PullSecrets::default(), Some("b")).message).1;

        assert_eq!(cause_of(ImageError::NeverPulled("a".into())), Some(Cause::SimilarImageLoaded));
        let unreachable =
            ImageError::Pull { image: "a".into(), why: "no".into(), kind: Some(PullFailure::Unreachable) };
        assert_eq!(cause_of(unreachable), Some(Cause::RegistryUnreachable));
    }
}
