//! Pulls an image from a registry: resolves the name, then downloads the missing layers in parallel and verifies their
//! digests. Each layer is requested from peers first.
//!
//! A broken connection loses only the bytes in flight. A layer download resumes where it stopped, even after the
//! process was killed or with another mirror. Credentials are sent only to their own registry. Called by `service`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{TryStreamExt, stream};
use oci_spec::image::{Descriptor, Digest};
use parking_lot::Mutex;
use phalanx_sys::spares::is_full;

use super::download::Download;
use super::failure::{Failure, Fault};
use super::peers::Sources;
use super::policy::{Attached, Needs};
use super::registries::Registries;
use super::remote::Remote;
use super::service::blocking;
use super::store::Origin;
use super::{
    Credentials, Image, ImageError, ImageService, ImageStore, PullFailure, Use, clients, providers, reference,
};

/// The maximum number of an image's layers that are downloaded concurrently.
const CONCURRENT_LAYERS: usize = 3;
/// The disk space that a layer is expected to take, as a multiple of its blob, which stays beside the unpacked files.
const SPACE_FACTOR: u64 = 4;

/// The progress of a pull.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The compressed layer bytes that are present.
    pub bytes: u64,
    /// The compressed size of all layers, or 0 until the manifest has arrived.
    pub bytes_total: u64,
    /// The number of unpacked layers.
    pub layers: usize,
    /// The total number of layers.
    pub layers_total: usize,
}

/// A progress callback for a pull. It is called often and from any thread, so it must return quickly.
#[derive(Clone, Default)]
pub struct Meter {
    now: Arc<Mutex<Progress>>,
    on_progress: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
}

impl Meter {
    /// Creates a meter that calls the given function.
    pub fn new(on_progress: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self { on_progress: Some(Arc::new(on_progress)), ..Self::default() }
    }

    pub fn change(&self, change: impl FnOnce(&mut Progress)) {
        let now = {
            let mut now = self.now.lock();
            change(&mut now);
            *now
        };
        if let Some(on_progress) = &self.on_progress {
            on_progress(now);
        }
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.now.lock().fmt(f)
    }
}

/// A pull of one image from any registry that has it.
pub(super) struct Pull<'a> {
    pub service: &'a ImageService,
    pub store: &'a ImageStore,
    /// The full name.
    pub name: &'a str,
    pub credentials: &'a [Credentials],
    pub needs: &'a Needs,
    /// The local image that currently has the name.
    pub known: Option<Image>,
    pub meter: &'a Meter,
    pub peers: Option<Sources<'a>>,
    /// Starts as true. False while the last registry that was asked has sent the manifest or a definite error.
    pub is_unanswered: AtomicBool,
}

impl Pull<'_> {
    /// Downloads, unpacks and names the image.
    pub(super) async fn run(&self) -> Result<(Image, Use), ImageError> {
        anywhere(self.store, self.name, self.credentials, async |remote| self.attempt(&remote).await).await
    }

    async fn attempt(&self, remote: &Remote) -> Result<(Image, Use), Failure> {
        self.is_unanswered.store(true, Ordering::Relaxed);
        let pulled = self.from(remote).await;
        self.is_unanswered.store(pulled.as_ref().is_err_and(|failure| failure.again().is_some()), Ordering::Relaxed);
        pulled
    }

    async fn from(&self, remote: &Remote) -> Result<(Image, Use), Failure> {
        let resolved = remote.resolve().await?;
        if let Some(known) = &self.known
            && resolved.is(known)
            && let Some(used) = self.confirm(remote, known).await?
        {
            return Ok((known.clone(), used));
        }
        let (image, documents) = remote.describe_resolved(self.name, resolved).await?;
        self.is_unanswered.store(false, Ordering::Relaxed);
        let attached = check(remote, &image, self.name, self.needs).await?;
        let total = image.manifest.layers().iter().map(Descriptor::size).sum();
        let layers_total = image.manifest.layers().len();
        self.meter.change(|now| *now = Progress { bytes_total: total, layers_total, ..Progress::default() });
        let (store, digest) = (self.store.clone(), image.digest.clone());
        // From here on, garbage collection keeps the downloaded blobs.
        let used = blocking(move || {
            let locked = store.lock()?;
            for (of, bytes) in &documents {
                locked.put(of, &bytes[..])?;
            }
            locked.keep_attached(&digest, &attached)?;
            store.begin_pull(&digest)?;
            store.begin_use(&digest)
        })
        .await?;
        let shared = Arc::new(image);
        self.make_room(shared.clone()).await?;
        let layers = shared.manifest.layers().iter().zip(shared.config.rootfs().diff_ids());
        stream::iter(layers.map(Ok::<_, Failure>))
            .try_for_each_concurrent(CONCURRENT_LAYERS, |(layer, diff_id)| {
                let shared = shared.clone();
                async move {
                    if let Some(peers) = &self.peers {
                        peers.layer(layer).await?;
                    }
                    Download { remote, store: self.store, layer, meter: self.meter }.run().await?;
                    let diff_id: Digest = diff_id.parse().map_err(|e| ImageError::damaged(diff_id, e))?;
                    self.unpack(shared, diff_id).await?;
                    self.meter.change(|now| now.layers += 1);
                    Ok(())
                }
            })
            .await?;
        let image = Image::clone(&shared);
        let (store, named, name) = (self.store.clone(), image.clone(), self.name.to_owned());
        let origin = Origin { public: remote.is_anonymous(), ..Origin::default() };
        blocking(move || {
            store.lock()?.name_as(&named.digest, named.indexes.first(), [name], origin)?;
            store.end_pull(&named.digest)
        })
        .await?;
        Ok((image, used))
    }

    /// A manifest has neither the unpacked size nor the number of files. So if the layer does not fit, this removes all
    /// idle images, and tries once more.
    async fn unpack(&self, image: Arc<Image>, diff_id: Digest) -> Result<(), ImageError> {
        let store = self.store.clone();
        let attempt = move || store.unpack_layer(&image, &diff_id, u64::MAX).map(drop);

        match blocking(attempt.clone()).await {
            Err(ImageError::Io { source, .. }) if is_full(&source) => {
                self.service.make_room(u64::MAX).await;
                blocking(attempt).await
            }
            done => done,
        }
    }

    /// Frees disk space for the layers that are missing. The image must be in use, so that its other layers stay.
    async fn make_room(&self, image: Arc<Image>) -> Result<(), ImageError> {
        let store = self.store.clone();
        let missing_bytes = blocking(move || {
            let is_missing = |layer: &&Descriptor| store.blob(layer.digest()).is_ok_and(|path| !path.exists());
            Ok(image.manifest.layers().iter().filter(is_missing).map(Descriptor::size).fold(0, u64::saturating_add))
        });

        let bytes = missing_bytes.await?.saturating_mul(SPACE_FACTOR);
        self.service.make_room(bytes).await;
        Ok(())
    }

    /// Marks the local image as in use if the name still resolves to it.
    async fn confirm(&self, remote: &Remote, known: &Image) -> Result<Option<Use>, Failure> {
        let attached = check(remote, known, self.name, self.needs).await?;
        let (store, name, digest) = (self.store.clone(), self.name.to_owned(), known.digest.clone());
        let used = blocking(move || {
            let used = store.begin_use(&digest)?;
            if store.named(&name)?.is_none_or(|now| now.digest != digest) {
                return Ok(None);
            }
            store.lock()?.keep_attached(&digest, &attached)?;
            Ok(Some(used))
        });
        Ok(used.await?)
    }
}

/// Runs `work` with each endpoint and each matching set of credentials until one succeeds.
pub(super) async fn anywhere<T>(
    store: &ImageStore,
    name: &str,
    credentials: &[Credentials],
    work: impl AsyncFn(Remote) -> Result<T, Failure>,
) -> Result<T, ImageError> {
    let image = reference(name)?;
    let (here, wanted) = (store.clone(), image.clone());
    let (endpoints, unused) = blocking(move || {
        let registries = Registries::read(here.root())?;
        if let Some(news) = registries.news(&here.last_warned) {
            tracing::warn!("{news}");
        }
        Ok((registries.endpoints(wanted.registry(), wanted.repository())?, registries.unused()))
    })
    .await?;

    let mut failures = vec![];
    let mut notes = BTreeSet::new();
    let mut kinds = vec![];
    for mut endpoint in endpoints {
        endpoint.others = [credentials, &endpoint.others[..]].concat();
        let repository = endpoint.repository.as_deref().unwrap_or(image.repository());
        let fitting = Credentials::fitting(credentials, &endpoint.host, repository);
        let mut as_whom: Vec<Option<&Credentials>> =
            fitting.into_iter().chain(&endpoint.credentials).map(Some).collect();
        // The machine's credentials are not specific to the pod, so they must not stand in the way of a public image.
        let anonymous = as_whom.is_empty().then_some(None);
        let (provided, failed) = providers::credentials(store, &endpoint.host, repository).await;
        notes.extend(failed);
        as_whom.extend(Credentials::fitting(&provided, &endpoint.host, repository).into_iter().map(Some));
        as_whom.extend(anonymous);

        let mut kinds_here = vec![];
        for credentials in as_whom {
            let tried = match Remote::open(&endpoint, &image, credentials).await {
                Ok(remote) => work(remote).await,
                Err(failure) => Err(failure),
            };
            match tried {
                Ok(done) => return Ok(done),
                Err(Failure::Local(error)) => return Err(error),
                Err(Failure::Registry(Fault { kind, host, why, .. })) => {
                    kinds_here.push(kind);
                    let host = host.or_else(|| endpoint.base().ok().map(|base| clients::route(&base)));
                    let why = format!("{}: {why}", host.as_ref().unwrap_or(&endpoint.host));
                    if !failures.contains(&why) {
                        failures.push(why);
                    }
                }
            }
        }
        // A login that was accepted got further than those that were denied.
        let denied = Some(PullFailure::Denied);
        kinds.push(kinds_here.into_iter().find(|kind| *kind != denied).unwrap_or(denied));
    }

    // A failed credential provider or an ignored setting may be the cause.
    failures.extend(notes);
    failures.extend(unused);
    Err(ImageError::pull(name, &failures.join("; "), decisive(&kinds)))
}

/// Selects the cause of a failed pull from those of its mirrors and, last, its registry.
fn decisive(kinds: &[Option<PullFailure>]) -> Option<PullFailure> {
    let last = *kinds.last()?;
    if last != Some(PullFailure::Unreachable) {
        return last;
    }

    // A node behind a firewall has only its mirrors. That one of them lacks the image does not make the name wrong.
    let is_telling = |kind: &Option<_>| !matches!(kind, Some(PullFailure::Unreachable | PullFailure::NotFound));
    kinds.iter().copied().find(is_telling).unwrap_or(last)
}

/// Fetches an image's signatures and reports for later policy checks, and verifies the signatures immediately.
pub(super) async fn check(remote: &Remote, image: &Image, name: &str, needs: &Needs) -> Result<Attached, Failure> {
    let digests: Vec<&Digest> = image.indexes.iter().chain([&image.digest]).collect();
    let attached = remote.attached(&digests, needs).await?;
    if !needs.signers.is_empty() && !needs.signers.have_signed(&attached.signatures, &digests) {
        let why = match attached.signatures.len() {
            0 => "it has no signature".to_owned(),
            count => format!("none of its {count} signatures is by a trusted key"),
        };
        return Err(ImageError::Unsigned { image: name.to_owned(), why }.into());
    }
    Ok(attached)
}

#[cfg(test)]
mod tests;
