//! A client for one registry's distribution API: manifests, configurations and resumable layer downloads. `referrers`
//! adds attachments.
//!
//! Documents are verified against their digests here, and layers in `parts`. Credentials are sent only to their own
//! registry. Called by `pull`.

use std::collections::VecDeque;
use std::fmt::Display;
use std::time::Duration;

use oci_spec::distribution::Reference;
use oci_spec::image::{Descriptor, Digest, DigestAlgorithm, ImageIndex, ImageManifest, MediaType};
use phalanx_actors::Backoff;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::access::{Access, RegistryRequest};
use super::failure::{Failure, body, root_cause};
use super::parts::Part;
use super::registries::Endpoint;
use super::service::blocking;
use super::{
    Credentials, DOCUMENT_BYTES_MAX, Image, ImageError, ImageStore, Meter, clients, digest_of, packing, platform,
    within,
};

/// The maximum number of received chunks that wait to be written. A slow disk puts backpressure on the download.
const PIECES_MAX: usize = 16;
/// The number of consecutive failed attempts after which a registry is abandoned, for a layer and for a document.
const LAYER_TRIES_MAX: u32 = 8;
pub(super) const DOCUMENT_TRIES_MAX: u32 = 3;
/// An attempt that delivers at least this much of a layer does not count as failed.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;
/// The backoff between attempts. It has no cap, because the number of attempts is limited.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::MAX);
/// The longest `Retry-After` to wait for. With a longer one the pull fails, and the caller retries later.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The media type of a multi-platform index.
pub(super) const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The media type of a single-platform manifest.
pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The accepted index and manifest types: OCI's, and Docker's older ones.
const MANIFESTS: [&str; 4] = [
    INDEX,
    MANIFEST,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];
/// The optional response header with the digest of the content.
const DIGEST: &str = "Docker-Content-Digest";

/// A client for one registry, with one set of credentials.
pub(super) struct Remote {
    pub(super) access: Access,
    pub(super) image: Reference,
    /// The path of the API, usually `/v2`.
    root: String,
    /// Whether the connection has a client certificate.
    has_identity: bool,
}

/// The fields that distinguish an index from a manifest.
#[derive(Deserialize)]
struct Shape {
    manifests: Option<IgnoredAny>,
    layers: Option<IgnoredAny>,
    /// Present only in schema 1.
    #[serde(rename = "fsLayers")]
    fs_layers: Option<IgnoredAny>,
}

/// An image with the raw bytes of its manifest and configuration.
pub(super) type Described = (Image, [(Descriptor, Vec<u8>); 2]);

impl Remote {
    pub(super) async fn open(
        endpoint: &Endpoint,
        image: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<Self, Failure> {
        let mut image = match &endpoint.repository {
            Some(repository) => within(image.registry(), repository, image),
            None => image.clone(),
        };
        if endpoint.mirror {
            image.set_mirror_registry(endpoint.host.clone());
        }
        let at = endpoint.clone();
        let http = blocking(move || clients::client(&at)).await?;
        let scheme = if endpoint.plain { "http" } else { "https" };
        let base = format!("{scheme}://{}", image.resolve_registry());
        let root = endpoint.root.clone().unwrap_or_else(|| "/v2".to_owned());
        // To the server, the rest of a path such as `/v2/hub` is part of the repository's name.
        let project = root.strip_prefix("/v2/").map(|project| format!("{project}/")).unwrap_or_default();
        let repository = format!("{project}{}", image.repository());
        // Skipping verification for one host must not expose the passwords of others.
        let others = if endpoint.unverified { vec![] } else { endpoint.others.clone() };
        let access = Access::new(http, base, repository, credentials.cloned(), others);
        Ok(Self { access, image, root, has_identity: endpoint.identity.is_some() })
    }

    /// Whether everything so far was served without credentials.
    pub(super) fn is_anonymous(&self) -> bool {
        !self.has_identity && self.access.is_anonymous()
    }

    /// Returns the URL path of an object in the image's repository. For a mirror, it also names the upstream registry.
    pub(super) fn path(&self, kind: &str, what: impl Display) -> String {
        let of = self.image.namespace().map(|registry| format!("?ns={registry}")).unwrap_or_default();
        format!("{}/{}/{kind}/{what}{of}", self.root, self.image.repository())
    }

    /// Retries transient failures with backoff.
    pub(super) async fn with_retries<T>(
        &self,
        tries_max: u32,
        ask: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut tries = 0;
        loop {
            tries += 1;
            match ask().await {
                Err(Failure::Registry { again: Some(wait), .. }) if tries < tries_max && wait <= WAIT_MAX => {
                    tokio::time::sleep(BACKOFF.delay(tries - 1, 0.0).max(wait)).await;
                }
                done => return done,
            }
        }
    }

    /// Whether the name still resolves to a local image. Requests only the digest, which registries do not count as a
    /// pull.
    pub(super) async fn still_resolves_to(&self, known: &Image) -> Result<bool, Failure> {
        let path = self.path("manifests", named(&self.image));
        let question = RegistryRequest { method: Method::HEAD, path: &path, accept: &MANIFESTS.join(", "), from: None };
        let digest = self.with_retries(DOCUMENT_TRIES_MAX, async || self.access.given(&question).await).await;
        let digest = match digest {
            Ok(answer) => answer.headers().get(DIGEST).and_then(|digest| Some(digest.to_str().ok()?.trim().to_owned())),
            // Some registries do not support HEAD, and a HEAD response has no error message.
            Err(Failure::Registry { again: None, .. }) => None,
            Err(failure) => return Err(failure),
        };
        let digest = match digest {
            Some(digest) => digest,
            None => self.manifest(&self.image).await?.1.to_string(),
        };
        Ok(known.indexes.iter().chain([&known.digest]).any(|known| known.as_ref() == digest))
    }

    /// Resolves the image and fetches its manifest and configuration.
    pub(super) async fn describe(&self, name: &str) -> Result<Described, Failure> {
        let (bytes, digest) = self.manifest(&self.image).await?;
        if !is_index(&bytes, &digest)? {
            return self.whole(name, bytes, digest, vec![]).await;
        }
        let mut index = serde_json::from_slice::<ImageIndex>(&bytes).map_err(|e| ImageError::damaged(&digest, e))?;
        let mut pending: VecDeque<Descriptor> = platform::candidates(&index).cloned().collect();
        for _ in 0..platform::INSPECTED_MAX {
            let Some(candidate) = pending.pop_front() else { break };
            let (bytes, found) = self.manifest(&self.image.clone_with_digest(candidate.digest().to_string())).await?;
            if is_index(&bytes, &found)? {
                index = serde_json::from_slice(&bytes).map_err(|e| ImageError::damaged(&found, e))?;
                pending = platform::candidates(&index).cloned().chain(pending).collect();
                continue;
            }
            let has_platform = candidate.platform().is_some();
            let described = self.whole(name, bytes, found, vec![digest.clone()]).await;
            match described {
                Ok(described) if has_platform || platform::is_ours(&described.0.config) => return Ok(described),
                // Skip entries without a platform that are not images, such as signatures.
                Ok(_) | Err(Failure::Registry { again: None, .. }) if !has_platform => {}
                described => return described,
            }
        }
        Err(platform::not_ours(&index, &digest).into())
    }

    /// Completes an image from its manifest.
    async fn whole(
        &self,
        name: &str,
        bytes: Vec<u8>,
        digest: Digest,
        indexes: Vec<Digest>,
    ) -> Result<Described, Failure> {
        let manifest = serde_json::from_slice::<ImageManifest>(&bytes).map_err(|e| ImageError::damaged(&digest, e))?;
        for layer in manifest.layers() {
            packing::check_type(layer.media_type())?;
        }
        let of_config = manifest.config().clone();
        let written = self.document(&of_config, DOCUMENT_BYTES_MAX).await?;
        let config = platform::configuration(&written).map_err(|e| ImageError::damaged(of_config.digest(), e))?;
        let (diff_ids, layers) = (config.rootfs().diff_ids().len(), manifest.layers().len());
        if diff_ids != layers {
            let why = format!("it has {diff_ids} layers but the manifest has {layers}");
            return Err(ImageError::damaged(of_config.digest(), why).into());
        }
        let of_manifest = Descriptor::new(MediaType::ImageManifest, bytes.len() as u64, digest.clone());
        let image = Image { names: vec![name.to_owned()], digest, indexes, manifest, config };
        Ok((image, [(of_manifest, bytes), (of_config, written)]))
    }

    /// Fetches the raw bytes of a manifest or index, with their digest.
    pub(super) async fn manifest(&self, image: &Reference) -> Result<(Vec<u8>, Digest), Failure> {
        let path = self.path("manifests", named(image));
        let question = RegistryRequest { method: Method::GET, path: &path, accept: &MANIFESTS.join(", "), from: None };
        let ask = async || {
            let answer = self.access.given(&question).await?;
            let header_digest =
                answer.headers().get(DIGEST).and_then(|digest| digest.to_str().ok()?.trim().parse().ok());
            Ok((body(answer, DOCUMENT_BYTES_MAX).await?, header_digest))
        };
        let (bytes, header_digest): (Vec<u8>, Option<Digest>) = self.with_retries(DOCUMENT_TRIES_MAX, ask).await?;
        let digest = digest_of(&bytes)?;
        let asked = image.digest().and_then(|asked| asked.parse().ok());
        if let Some(other) = asked.as_ref().filter(|asked| !is_ours(asked)) {
            return Err(ImageError::Unsupported(format!("{} digests cannot be verified", other.algorithm())).into());
        }
        match asked.or(header_digest.filter(is_ours)) {
            Some(asked) if asked != digest => {
                Err(ImageError::damaged(asked, format!("its content has the digest {digest}")).into())
            }
            _ => Ok((bytes, digest)),
        }
    }

    /// Fetches a small blob of at most `most` bytes.
    pub(super) async fn document(&self, of: &Descriptor, most: u64) -> Result<Vec<u8>, Failure> {
        let path = self.path("blobs", of.digest());
        let question = RegistryRequest { method: Method::GET, path: &path, accept: "*/*", from: None };
        let ask = async || body(self.access.given(&question).await?, most).await;
        let bytes = self.with_retries(DOCUMENT_TRIES_MAX, ask).await?;
        match digest_of(&bytes)? {
            found if found == *of.digest() => Ok(bytes),
            found => Err(ImageError::damaged(of.digest(), format!("its content has the digest {found}")).into()),
        }
    }

    /// Ensures that a complete layer blob is in the store.
    pub(super) async fn layer(&self, store: &ImageStore, of: &Descriptor, meter: &Meter) -> Result<(), Failure> {
        loop {
            let (keeper, wanted) = (store.clone(), of.clone());
            let Some(part) = blocking(move || keeper.begin_part(&wanted)).await? else {
                meter.change(|now| now.bytes += of.size());
                return Ok(());
            };
            let begun = part.bytes();
            meter.change(|now| now.bytes += begun);
            let part = self.rest(part, of, meter).await?;
            match blocking(move || part.finish()).await {
                // The resumed part may have been corrupted by a power failure. It has been deleted, so start over.
                Err(ImageError::Damaged { .. }) if begun > 0 => {
                    meter.change(|now| now.bytes = now.bytes.saturating_sub(of.size()));
                }
                finished => return Ok(finished?),
            }
        }
    }

    /// Downloads the rest of a partial blob, resuming after broken connections.
    async fn rest(&self, mut part: Part, of: &Descriptor, meter: &Meter) -> Result<Part, Failure> {
        let mut tries = 0;
        while !part.is_long_enough() {
            let before = part.bytes();
            let broken;
            (part, broken) = self.more(part, of, meter).await?;
            if part.is_long_enough() {
                break;
            }
            let short = || (format!("it sent {} of {} bytes", part.bytes(), of.size()), Duration::ZERO);
            let (broken, wait) = broken.unwrap_or_else(short);
            let is_progress = part.bytes().saturating_sub(before) >= PROGRESS_BYTES_MIN;
            tries = if is_progress { 1 } else { tries + 1 };
            if tries == LAYER_TRIES_MAX || wait > WAIT_MAX {
                return Err(Failure::permanent(broken));
            }
            tracing::debug!(layer = %of.digest(), bytes = part.bytes(), broken, "resuming a layer download");
            tokio::time::sleep(BACKOFF.delay(tries - 1, 0.0).max(wait)).await;
        }
        Ok(part)
    }

    /// Appends one response to a partial blob. If the response ends early, also returns the reason and the retry delay.
    async fn more(
        &self,
        mut part: Part,
        of: &Descriptor,
        meter: &Meter,
    ) -> Result<(Part, Option<(String, Duration)>), Failure> {
        let from = part.bytes();
        let path = self.path("blobs", of.digest());
        let question = RegistryRequest { method: Method::GET, path: &path, accept: "*/*", from: Some(from) };
        let mut answer = match self.access.given(&question).await {
            Ok(answer) => answer,
            Err(Failure::Registry { why, again: Some(wait) }) => return Ok((part, Some((why, wait)))),
            Err(failure) => return Err(failure),
        };
        // The registry does not support range requests.
        if from > 0 && answer.status() != StatusCode::PARTIAL_CONTENT {
            meter.change(|now| now.bytes = now.bytes.saturating_sub(from));
            part = blocking(move || part.restart().map(|()| part)).await?;
        }
        let (send, mut receive) = tokio::sync::mpsc::channel::<bytes::Bytes>(PIECES_MAX);
        let writer = blocking(move || {
            while let Some(piece) = receive.blocking_recv() {
                part.write(&piece)?;
            }
            Ok(part)
        });
        let reader = async move {
            loop {
                match answer.chunk().await {
                    Ok(None) => return None,
                    Err(error) => return Some((root_cause(&error), Duration::ZERO)),
                    Ok(Some(piece)) => {
                        let bytes = piece.len() as u64;
                        // The writer has stopped and will report its error.
                        if send.send(piece).await.is_err() {
                            return None;
                        }
                        meter.change(|now| now.bytes += bytes);
                    }
                }
            }
        };
        let (part, broken) = tokio::join!(writer, reader);
        Ok((part?, broken))
    }
}

/// Whether the digest uses the supported algorithm.
fn is_ours(digest: &Digest) -> bool {
    *digest.algorithm() == DigestAlgorithm::Sha256
}

/// Returns the digest or tag by which a manifest is requested.
fn named(image: &Reference) -> &str {
    image.digest().or(image.tag()).unwrap_or("latest")
}

/// Whether a document is an index. One that is valid as both index and manifest is rejected, because two clients could
/// see different images.
fn is_index(bytes: &[u8], digest: &Digest) -> Result<bool, ImageError> {
    if !bytes.trim_ascii_start().starts_with(b"{") {
        let why = "the response is not a manifest: is this a registry, or does a proxy require a login?";
        return Err(ImageError::Unsupported(why.into()));
    }
    let shape: Shape = serde_json::from_slice(bytes).map_err(|e| ImageError::damaged(digest, e))?;
    match (shape.manifests, shape.layers, shape.fs_layers) {
        (Some(_), None, None) => Ok(true),
        (None, Some(_), None) => Ok(false),
        (None, None, Some(_)) => {
            let why = "its manifest uses the obsolete schema 1: rebuild the image or push it again";
            Err(ImageError::Unsupported(why.into()))
        }
        _ => Err(ImageError::damaged(digest, "it is neither a schema 2 manifest nor an index")),
    }
}
