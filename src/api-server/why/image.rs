//! Explains why a container cannot get its image, or the image of one of its volumes.
//!
//! Pure. Reads the waiting reasons that the kubelet writes, and the cause that marks their message.

use phalanx_api::cause::Cause;
use serde_json::Value;

use crate::facts::{Facts, Finding};
use crate::text::{self, because, list_at, str_at};
use crate::{advice, events};

const BACK_OFF: &str = "ImagePullBackOff";
const NEVER_PULL: &str = "ErrImageNeverPull";
const INVALID_NAME: &str = "InvalidImageName";
const UNSIGNED: &str = "SignatureValidationFailed";
/// The waiting reasons that [`finding`] explains.
pub const REASONS: [&str; 6] = ["ErrImagePull", "RegistryUnavailable", BACK_OFF, NEVER_PULL, INVALID_NAME, UNSIGNED];
/// The reason of the event about a missing or unusable pull secret, which does not hold up a pod by itself.
pub const UNUSABLE_SECRET: &str = "FailedToRetrieveImagePullSecret";

/// The finding for a container that waits with one of the [`REASONS`].
pub fn finding(pod: &Value, container: &Value, reason: &str, message: &str, facts: &Facts) -> Finding {
    let (message, cause) = Cause::split(message);
    let own = str_at(container, "/image");
    let named = image_of_back_off(message).or_else(|| image_of_volume(pod, message));
    let other = named.filter(|named| usual(named) != usual(own));
    let image = other.unwrap_or(own);
    let (reason, message) = last_try(message).filter(|_| reason == BACK_OFF).unwrap_or((reason, message));

    let which = if other.is_some() { "the" } else { "its" };
    let what = format!("Container {} cannot get {which} image {image}", str_at(container, "/name"));
    let why = if message.is_empty() { reason } else { without_image(image, message) };

    let is_evidence = |event: &&Value| cause == Some(Cause::PullSecretUnusable) && event["reason"] == UNUSABLE_SECRET;
    let evidence = facts.events_of(pod).filter(is_evidence).last().map(|event| events::describe(event, facts.now));
    Finding::new(because(&what, why)).maybe_helped_by(help(reason, cause, image)).by(evidence)
}

fn help(reason: &str, cause: Option<Cause>, image: &str) -> Option<String> {
    Some(match (reason, cause) {
        // Each of these is also what happens to an image that was built locally, and never loaded.
        (_, Some(cause @ (Cause::ImageNotFound | Cause::ImageAccessDenied | Cause::RegistryUnreachable))) => {
            format!("{}, or {}", advice::of(cause), loading(image))
        }
        (UNSIGNED, Some(Cause::ImageRejected) | None) => "sign the image with a key that the node trusts".to_owned(),
        (_, Some(cause)) => advice::of(cause).to_owned(),
        (NEVER_PULL, None) => format!("change imagePullPolicy to allow pulling, or {}", loading(image)),
        (INVALID_NAME, None) => "correct the image name".to_owned(),
        (_, None) => return None,
    })
}

/// Advice for an image that was built locally.
fn loading(image: &str) -> String {
    match image.split_once('@') {
        Some(_) => "build or load the image, and apply again".to_owned(),
        None => format!("if you built it here, run `phalanx image load {}`", text::quoted(image)),
    }
}

/// Extracts the reason and message of the last failed pull from a back-off message such as
/// `Back-off pulling image "web:1": ErrImagePull: not found`.
fn last_try(message: &str) -> Option<(&str, &str)> {
    let (_, failed) = message.strip_prefix("Back-off pulling image ")?.split_once("\": ")?;
    failed.split_once(": ")
}

/// The image that a back-off message names.
fn image_of_back_off(message: &str) -> Option<&str> {
    message.strip_prefix("Back-off pulling image \"")?.split_once('"').map(|(image, _)| image)
}

/// The image of the pod's volume that a message is about.
fn image_of_volume<'a>(pod: &'a Value, message: &str) -> Option<&'a str> {
    let mut images = list_at(pod, "/spec/volumes").iter().filter_map(|volume| volume["image"]["reference"].as_str());
    images.find(|image| without_image(image, message) != message || message.contains(&format!("{image:?}")))
}

/// Strips the name of this image from a pull error, because the finding already names it.
fn without_image<'a>(image: &str, why: &'a str) -> &'a str {
    let unsigned = format!("image pull failed for {image} because the signature validation failed: ");
    let why = why.strip_prefix(&unsigned).unwrap_or(why);
    let pulled = why.strip_prefix("cannot pull ").and_then(|rest| rest.split_once(": "));
    pulled.filter(|(name, _)| usual(name) == usual(image)).map_or(why, |(_, why)| why)
}

/// The short form of an image name: `web` for `docker.io/library/web:latest`.
fn usual(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}
