//! Copies images from other machines of a cluster, and selects what this machine offers them.
//!
//! ```text
//! loaded into the cluster   the catalog names the manifest; everything comes from peers
//! in a registry             the registry resolves the name with the pod's credentials; layers come from peers first
//! registry is down          a server resolves the name, if the image is public and the policy needs no attachments
//! ```
//! Peers are not trusted with content: every blob is verified against its digest. The network and its authorization are
//! behind [`Peers`]. Called by `service`, `pull` and `warm`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use oci_spec::image::{Descriptor, Digest, ImageManifest, MediaType};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::parts::Part;
use super::policy::Needs;
use super::service::blocking;
use super::store::Origin;
use super::{
    DOCUMENT_BYTES_MAX, Disk, Image, ImageError, ImageService, ImageStore, Meter, ReadyImage, Use, digest_of, packing,
    pinned, platform, reference,
};

/// A peer must deliver this many bytes within each timeout.
const PIECE_BYTES: u64 = 2 << 20;
/// That timeout if the image is also available elsewhere, or not needed yet.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// That timeout if only peers have the image. It includes the wait for a busy peer.
const ONLY_SOURCE_TIMEOUT: Duration = Duration::from_secs(60);
/// After this many peers have failed, no further one is asked for the image.
const FAILURES_MAX: usize = 3;

/// The content of a blob, as a peer sends it.
pub type Body = Pin<Box<dyn AsyncRead + Send>>;

/// The other machines of a cluster. Image names are full names.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Returns the images that were loaded into the cluster, or `None` if no server has reported them yet.
    async fn catalog(&self) -> Option<Arc<Catalog>>;

    /// Requests the catalog again, without waiting for it.
    fn refresh_catalog(&self);

    /// Whether this machine is connected to no other server.
    fn is_cut_off(&self) -> bool;

    /// Asks `node`, or else the servers, which image has this name. It is public only if a server says so.
    async fn resolve(&self, name: &str, node: Option<&str>) -> Option<Held>;

    /// Returns a peer that has this blob of the image's repository and is not in `except`.
    async fn find(&self, name: &str, blob: &str, except: &[String]) -> Option<String>;

    /// Requests a blob from a peer.
    async fn open(&self, node: &str, name: &str, blob: &str) -> io::Result<Body>;
}

impl fmt::Debug for dyn Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Peers")
    }
}

/// An image that some machine has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Held {
    /// The digest of its manifest.
    pub manifest: Digest,
    /// The index from which it was selected. Only the catalog has it, because a peer's claim cannot be verified.
    pub index: Option<Digest>,
    /// The size of its blobs.
    pub bytes: u64,
    /// The size of its unpacked layers.
    pub unpacked_bytes: u64,
    /// Its operating system and architecture.
    pub platform: String,
    /// Whether its registry served it without credentials.
    pub public: bool,
    /// When it was loaded, in milliseconds since 1970. 0 if that is unknown, as with earlier versions.
    #[serde(default, skip_serializing_if = "is_unknown")]
    pub loaded_ms: i64,
}

/// An earlier version's catalog must shrink with each removal, because a full disk allows no other change.
fn is_unknown(loaded_ms: &i64) -> bool {
    *loaded_ms == 0
}

impl Held {
    pub(super) fn of(store: &ImageStore, image: &Image) -> Self {
        Self {
            manifest: image.digest.clone(),
            index: None,
            bytes: image.bytes(),
            unpacked_bytes: store.unpacked_bytes(image).unwrap_or(image.bytes()),
            platform: format!("{}/{}", image.config.os(), image.config.architecture()),
            public: false,
            loaded_ms: 0,
        }
    }

    /// Returns the disk space that the image needs.
    pub fn disk_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.unpacked_bytes)
    }
}

/// The images that were loaded into a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Catalog {
    /// By full name.
    pub images: BTreeMap<String, Held>,
}

impl Catalog {
    /// Finds an image by its full name, or by its repository and digest.
    pub fn get(&self, name: &str) -> Option<&Held> {
        self.images.get(name).or_else(|| {
            let pin = pinned(name)?;
            let is_pinned = |held: &Held| held.manifest == pin || held.index.as_ref() == Some(&pin);
            let found = self.images.iter().find(|(other, held)| is_pinned(held) && is_same_repository(name, other));
            found.map(|(_, held)| held)
        })
    }
}

pub(super) fn is_same_repository(one: &str, other: &str) -> bool {
    match (reference(one), reference(other)) {
        (Ok(one), Ok(other)) => one.registry() == other.registry() && one.repository() == other.repository(),
        _ => false,
    }
}

impl ImageStore {
    /// Describes the image with this full name for a peer. Images that were loaded only here stay here.
    pub fn held(&self, name: &str) -> Option<Held> {
        let (image, origin) = self.with_origin(name).ok()??;
        let is_shared = origin.cluster || origin.public || !self.is_loaded(&image.digest);
        let is_there = image.names.iter().any(|other| is_same_repository(name, other));
        (is_shared && is_there).then(|| Held { public: origin.public, ..Held::of(self, &image) })
    }

    /// Returns the file of a blob if it belongs to an image in the repository of `name`. A registry's permissions apply
    /// to repositories too, so the right to one image must not open the blobs of another repository.
    pub fn shared_blob(&self, name: &str, blob: &str) -> Option<PathBuf> {
        let blob: Digest = blob.parse().ok()?;
        let path = self.blob(&blob).ok().filter(|path| path.exists())?;
        let contains = |image: &Image| {
            let mut parts = image.manifest.layers().iter().chain([image.manifest.config()]);
            image.digest == blob || parts.any(|part| *part.digest() == blob)
        };
        self.of_repository(name).ok()?.iter().any(contains).then_some(path)
    }
}

/// The peers of one pull or copy.
pub(super) struct Sources<'a> {
    store: &'a ImageStore,
    peers: &'a dyn Peers,
    name: &'a str,
    timeout: Duration,
    /// The peers that failed, with the reasons.
    failed: Mutex<BTreeMap<String, String>>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(store: &'a ImageStore, peers: &'a dyn Peers, name: &'a str, timeout: Duration) -> Self {
        Self { store, peers, name, timeout, failed: Mutex::default() }
    }

    /// Copies, unpacks and names an image. Fails if its layers unpack to more than `most` bytes.
    pub(super) async fn image(&self, held: &Held, origin: Origin, most: u64) -> Result<(Image, Use), ImageError> {
        let digest = held.manifest.clone();
        let text = self.document(&digest).await?;
        let manifest: ImageManifest = serde_json::from_slice(&text).map_err(|e| ImageError::damaged(&digest, e))?;
        manifest.layers().iter().try_for_each(|layer| packing::check_type(layer.media_type()))?;
        let of_config = manifest.config().clone();
        let written = self.document(of_config.digest()).await?;
        let config = platform::configuration(&written).map_err(|e| ImageError::damaged(of_config.digest(), e))?;
        if !origin.cluster && !platform::is_ours(&config) {
            return Err(self.error(format!("other nodes have it only for {}", held.platform)));
        }
        let bytes = manifest.layers().iter().map(Descriptor::size).fold(0, u64::saturating_add);
        if bytes > held.bytes {
            return Err(ImageError::damaged(&digest, format!("more than its {} bytes", held.bytes)));
        }
        let indexes = held.index.iter().filter(|_| origin.cluster).cloned().collect();
        let image = Image { names: vec![self.name.to_owned()], digest: digest.clone(), indexes, manifest, config };
        let store = self.store.clone();
        let used = blocking(move || {
            let locked = store.lock()?;
            locked.put(&of_config, &written[..])?;
            locked.put(&Descriptor::new(MediaType::ImageManifest, text.len() as u64, digest.clone()), &text[..])?;
            locked.mark_replaceable(&digest)?;
            store.begin_use(&digest)
        })
        .await?;
        for layer in image.manifest.layers() {
            if !self.layer(layer).await? {
                return Err(self.unavailable());
            }
        }
        let (store, name) = (self.store.clone(), self.name.to_owned());
        blocking(move || {
            store.unpack_within(&image, most)?;
            store.lock()?.name_as(&image.digest, image.indexes.first(), [name], origin)?;
            store.end_pull(&image.digest)?;
            Ok((image, used))
        })
        .await
    }

    /// Reads a manifest or a configuration, from the store if it is there.
    async fn document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let (store, wanted) = (self.store.clone(), digest.clone());
        if let Ok(bytes) = blocking(move || store.document(&wanted)).await {
            return Ok(bytes);
        }
        while let Some((node, body)) = self.open(digest).await {
            let (mut bytes, mut body) = (Vec::new(), body.take(DOCUMENT_BYTES_MAX));
            let read = self.in_time(body.read_to_end(&mut bytes)).await;
            match read {
                Ok(_) if digest_of(&bytes)? == *digest => return Ok(bytes),
                Ok(_) => self.exclude(node, format!("its copy of {digest} is damaged")),
                Err(error) => self.exclude(node, error.to_string()),
            }
        }
        Err(self.unavailable())
    }

    /// Returns whether the layer's blob is in the store afterwards.
    pub(super) async fn layer(&self, of: &Descriptor) -> Result<bool, ImageError> {
        loop {
            let (store, wanted) = (self.store.clone(), of.clone());
            let Some(part) = blocking(move || store.begin_part(&wanted)).await? else { return Ok(true) };
            let Some((node, body)) = self.open(of.digest()).await else { return Ok(false) };
            match self.receive(part, body, of).await {
                Ok(()) => {
                    tracing::info!(image = self.name, layer = %of.digest(), peer = node, "copied a layer from a peer");
                    return Ok(true);
                }
                Err(ImageError::Damaged { why, .. }) => self.exclude(node, why.to_string()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Receives a whole blob. It does not resume, so a wrong digest is always this peer's fault.
    async fn receive(&self, mut part: Part, mut body: Body, of: &Descriptor) -> Result<(), ImageError> {
        let mut received = 0;
        while received < of.size() {
            let mut piece = vec![0; PIECE_BYTES.min(of.size() - received) as usize];
            self.in_time(body.read_exact(&mut piece)).await.map_err(|e| ImageError::damaged(of.digest(), e))?;
            let is_first = received == 0;
            received += piece.len() as u64;
            part = blocking(move || {
                if is_first {
                    part.restart()?;
                }
                part.write(&piece).map(|()| part)
            })
            .await?;
        }
        blocking(move || part.finish()).await
    }

    async fn open(&self, blob: &Digest) -> Option<(String, Body)> {
        loop {
            let except: Vec<String> = self.failed.lock().keys().cloned().collect();
            if except.len() >= FAILURES_MAX {
                return None;
            }
            let node = self.peers.find(self.name, blob.as_ref(), &except).await?;
            let opened = self.in_time(self.peers.open(&node, self.name, blob.as_ref())).await;
            match opened {
                Ok(body) => return Some((node, body)),
                Err(error) => self.exclude(node, error.to_string()),
            }
        }
    }

    async fn in_time<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        timeout(self.timeout, work).await.unwrap_or_else(|_| Err(io::Error::other("it is too slow")))
    }

    fn exclude(&self, node: String, why: String) {
        tracing::warn!(image = self.name, peer = node, why, "cannot copy an image from a peer");
        self.failed.lock().insert(node, why);
    }

    fn unavailable(&self) -> ImageError {
        let failures: Vec<String> = self.failed.lock().iter().map(|(node, why)| format!("{node}: {why}")).collect();
        self.error(match failures.is_empty() {
            true => "no reachable node has it: start the servers that are down, or load it again".to_owned(),
            false => failures.join("; "),
        })
    }

    fn error(&self, why: String) -> ImageError {
        ImageError::pull(self.name, &why, None)
    }
}

impl ImageService {
    /// Keeps a loaded image of the cluster on this machine, where garbage collection does not remove it.
    ///
    /// # Errors
    /// [`ImageError::Pull`] if no peer delivers it, or if it would leave less than `reserve_bytes` of the disk free;
    /// [`ImageError::Io`].
    pub async fn hold(&self, name: &str, held: &Held, reserve_bytes: u64) -> Result<(), ImageError> {
        let (store, digest, bytes) = (self.store().clone(), held.manifest.clone(), held.disk_bytes());
        let has_room = blocking(move || {
            let is_here =
                store.image(&digest, vec![], vec![]).is_ok_and(|image| store.unpacked_bytes(&image).is_some());
            Ok(is_here || Disk::of(store.root())?.available() >= reserve_bytes.saturating_add(bytes))
        });
        if !has_room.await? {
            let why = "it would bring the disk too close to its eviction threshold; free some space";
            return Err(ImageError::pull(name, why, None));
        }
        self.adopt(name, held, &Meter::default()).await?;
        let (store, digest) = (self.store().clone(), held.manifest.clone());
        blocking(move || if store.is_loaded(&digest) { Ok(()) } else { store.lock()?.mark_loaded(&digest) }).await
    }

    /// Lists the images of a catalog that still need [`ImageService::hold`].
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub async fn missing(&self, catalog: Arc<Catalog>) -> Result<BTreeMap<String, Held>, ImageError> {
        let store = self.store().clone();
        blocking(move || store.missing(&catalog)).await
    }

    /// Removes this machine's copies of the images that were removed from the cluster, unless they are in use.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub async fn remove_unlisted(&self, catalog: Arc<Catalog>) -> Result<(), ImageError> {
        let store = self.store().clone();
        blocking(move || store.remove_names(|name, origin| origin.cluster && catalog.get(name).is_none())).await
    }

    /// Returns the image if it was loaded into the cluster, which then takes the place of its registry.
    pub(super) async fn of_cluster(
        &self,
        name: &str,
        needs: &Needs,
        meter: &Meter,
    ) -> Result<Option<ReadyImage>, ImageError> {
        let Some(peers) = self.peers() else { return Ok(None) };
        let Some(catalog) = peers.catalog().await else {
            let is_copy = self.local(name).await?.is_some_and(|(_, origin)| origin.cluster);
            return if is_copy { self.present(name, needs).await } else { Ok(None) };
        };
        let Some(held) = catalog.get(name) else { return Ok(None) };
        platform::check_loaded(name, &held.platform)?;
        let adopted = self.adopt(name, held, meter).await;
        match (adopted, self.present(name, needs).await) {
            // An outage must not keep a container from restarting with the previous version.
            (Err(_), Ok(Some(ready))) if peers.is_cut_off() => Ok(Some(ready)),
            (Err(error), _) | (_, Err(error)) => Err(error),
            (Ok(()), Ok(None)) if !needs.signers.is_empty() => {
                let why = "it was loaded into the cluster, and loaded images have no signatures".to_owned();
                Err(ImageError::Unsigned { image: name.to_owned(), why })
            }
            (Ok(()), Ok(ready)) => ready.map(Some).ok_or_else(|| ImageError::NotFound(name.to_owned())),
        }
    }

    /// Makes the name refer to this image of the catalog.
    async fn adopt(&self, name: &str, held: &Held, meter: &Meter) -> Result<(), ImageError> {
        let origin = Origin { cluster: true, ..Origin::default() };
        let turn = self.turn(name);
        let _turn = turn.lock().await;
        let local = self.local(name).await?.filter(|(image, _)| image.digest == held.manifest);
        match local {
            Some((_, known)) if known == origin => return Ok(()),
            Some(_) => {}
            None => {
                meter.change(|_| {});
                self.make_room(held.disk_bytes()).await;
            }
        }
        let peers = self.peers().ok_or_else(|| ImageError::NotFound(name.to_owned()))?;
        Sources::new(self.store(), peers, name, ONLY_SOURCE_TIMEOUT).image(held, origin, u64::MAX).await.map(drop)
    }

    /// Returns a public image without its registry: the warm copy, or that of a peer.
    pub(super) async fn without_registry(&self, name: &str, needs: &Needs) -> Option<(Image, Use)> {
        // Signatures and reports come only from the registry.
        let peers = self.peers().filter(|_| needs.signers.is_empty() && needs.gate.is_none())?;
        let (store, wanted) = (self.store().clone(), name.to_owned());
        let warm = blocking(move || Ok(store.held(&wanted))).await.ok()?;
        let held = match warm.filter(|held| held.public) {
            Some(held) => held,
            None => peers.resolve(name, None).await?,
        };
        if !held.public || pinned(name).is_some_and(|pin| pin != held.manifest) {
            return None;
        }
        let origin = Origin { public: true, ..Origin::default() };
        let copied =
            Sources::new(self.store(), peers, name, ONLY_SOURCE_TIMEOUT).image(&held, origin, u64::MAX).await.ok()?;
        tracing::info!(image = name, digest = %held.manifest, "the registry is unavailable; using a peer's image");
        Some(copied)
    }

    pub(super) async fn local(&self, name: &str) -> Result<Option<(Image, Origin)>, ImageError> {
        let (store, name) = (self.store().clone(), name.to_owned());
        blocking(move || store.with_origin(&name)).await
    }
}

#[cfg(test)]
mod tests;
