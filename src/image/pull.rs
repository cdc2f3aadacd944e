//! Images out of registries: what a name stands for, then all that is missing here, several layers at once, each held against its digest.
//!
//! A connection that breaks costs what was on the wire: a layer goes on where it ended, also after this process was killed, and also with
//! another mirror. Must never send credentials to a registry that they are not for. Called by `service`.

use std::sync::Arc;

use futures::{TryStreamExt, stream};
use oci_spec::image::{Descriptor, Digest};
use parking_lot::Mutex;

use super::failure::Failure;
use super::policy::{Attached, Needs};
use super::registries::Registries;
use super::remote::Remote;
use super::service::blocking;
use super::{Credentials, Image, ImageError, ImageStore, Use, reference};

/// Layers of an image that are fetched at once; the others wait.
const LAYERS_AT_ONCE: usize = 3;

/// How far a pull is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of layers that are here, as they are packed.
    pub bytes: u64,
    /// Bytes of all layers; 0 until the registry has said so.
    pub bytes_total: u64,
    /// Layers that are unpacked.
    pub layers: usize,
    /// All layers.
    pub layers_total: usize,
}

/// Whom to tell how far a pull is: often, from any thread, and quickly done.
#[derive(Clone, Default)]
pub struct Meter {
    now: Arc<Mutex<Progress>>,
    tell: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
}

impl Meter {
    /// Tells a function.
    pub fn new(tell: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self { tell: Some(Arc::new(tell)), ..Self::default() }
    }

    pub fn change(&self, change: impl FnOnce(&mut Progress)) {
        let now = {
            let mut now = self.now.lock();
            change(&mut now);
            *now
        };
        if let Some(tell) = &self.tell {
            tell(now);
        }
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.now.lock().fmt(f)
    }
}

/// An image that is wanted from whatever registry has it.
pub(super) struct Pull<'a> {
    pub store: &'a ImageStore,
    /// Full.
    pub name: &'a str,
    pub credentials: &'a [Credentials],
    pub needs: &'a Needs,
    /// What has the name now.
    pub known: Option<Image>,
    pub meter: &'a Meter,
}

impl Pull<'_> {
    /// Fetches the image, unpacks it and gives it its name.
    pub(super) async fn run(&self) -> Result<(Image, Use), ImageError> {
        anywhere(self.store, self.name, self.credentials, async |remote| self.from(&remote).await).await
    }

    async fn from(&self, remote: &Remote) -> Result<(Image, Use), Failure> {
        if let Some(known) = &self.known
            && remote.still_means(known).await?
            && let Some(used) = self.confirm(remote, known).await?
        {
            return Ok((known.clone(), used));
        }
        let (image, documents) = remote.describe(self.name).await?;
        let attached = check(remote, &image, self.name, self.needs).await?;
        let total = image.manifest.layers().iter().map(Descriptor::size).sum();
        let layers_total = image.manifest.layers().len();
        self.meter.change(|now| *now = Progress { bytes_total: total, layers_total, ..Progress::default() });
        let (store, digest) = (self.store.clone(), image.digest.clone());
        // From here on nobody removes what has come.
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
        let layers = shared.manifest.layers().iter().zip(shared.config.rootfs().diff_ids());
        stream::iter(layers.map(Ok::<_, Failure>))
            .try_for_each_concurrent(LAYERS_AT_ONCE, |(layer, diff_id)| {
                let shared = shared.clone();
                async move {
                    remote.layer(self.store, layer, self.meter).await?;
                    let diff_id: Digest = diff_id.parse().map_err(|e| ImageError::damaged(diff_id, e))?;
                    let store = self.store.clone();
                    blocking(move || store.unpack_layer(&shared, &diff_id)).await?;
                    self.meter.change(|now| now.layers += 1);
                    Ok(())
                }
            })
            .await?;
        let image = Image::clone(&shared);
        let (store, named, name) = (self.store.clone(), image.clone(), self.name.to_owned());
        blocking(move || {
            store.lock()?.name(&named.digest, named.indexes.first(), [name])?;
            store.end_pull(&named.digest)
        })
        .await?;
        Ok((image, used))
    }

    /// Begins to use what is here and is still what the name stands for.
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

/// Does something with the first registry, as the first user, where it can be done.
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
        if let Some(news) = registries.news(&here.told) {
            tracing::warn!("{news}");
        }
        Ok((registries.endpoints(wanted.registry(), wanted.repository())?, registries.unused()))
    })
    .await?;
    let mut failures = vec![];
    for endpoint in endpoints {
        let repository = endpoint.repository.as_deref().unwrap_or(image.repository());
        let fitting = Credentials::fitting(credentials, &endpoint.host, repository);
        let mut as_whom: Vec<Option<&Credentials>> =
            fitting.into_iter().chain(&endpoint.credentials).map(Some).collect();
        if as_whom.is_empty() {
            as_whom.push(None);
        }
        for credentials in as_whom {
            let tried = match Remote::open(&endpoint, &image, credentials).await {
                Ok(remote) => work(remote).await,
                Err(failure) => Err(failure),
            };
            match tried {
                Ok(done) => return Ok(done),
                Err(Failure::Here(error)) => return Err(error),
                Err(Failure::There { why, .. }) => {
                    let why = format!("{}: {why}", endpoint.host);
                    if !failures.contains(&why) {
                        failures.push(why);
                    }
                }
            }
        }
    }
    // It may be what is missing.
    failures.extend(unused);
    Err(ImageError::Pull { image: name.to_owned(), why: failures.join("; ") })
}

/// What is attached to an image, by which it is judged from now on. The signatures are judged at once.
pub(super) async fn check(remote: &Remote, image: &Image, name: &str, needs: &Needs) -> Result<Attached, Failure> {
    let digests: Vec<&Digest> = image.indexes.iter().chain([&image.digest]).collect();
    let attached = remote.attached(&digests, needs).await?;
    if !needs.signers.is_empty() && !needs.signers.have_signed(&attached.signatures, &digests) {
        let why = match attached.signatures.len() {
            0 => "it has no signature".to_owned(),
            count => format!("none of its {count} signatures is by a key of the policy"),
        };
        return Err(ImageError::Unsigned { image: name.to_owned(), why }.into());
    }
    Ok(attached)
}

#[cfg(test)]
mod tests;
