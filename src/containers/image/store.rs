//! The content-addressed image store on disk. A blob is stored once, however many images share it.
//!
//! ```text
//!  <root>/blobs/sha256/<hex>   read-only, and verified before it gets this name
//!         layers/              unpacked layers: see `layers`
//!         names.json           full image name ──▶ manifest and origin; replaced atomically
//!         uses/                which images are in use: see `uses`
//!         partial/             partial downloads: see `parts`
//!         attached/            signatures and reports from registries, by manifest digest
//!         loaded/              marks the images that were loaded from a file, by manifest digest
//!         vetted/              policy data for images that another runtime stores: see `external_policy`
//!         incoming/            temporary files; emptied on open unless another process holds the lock
//!         uploads/             archives that a server is receiving for the cluster
//!         lock                 held to change names or to remove anything
//! ```
//! Many processes share a store: every node on this machine, and the CLI. A name never refers to an incomplete image.
//! Used by `load`, `pull` and `service`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use jiff::Timestamp;
use oci_spec::image::{Descriptor, Digest, DigestAlgorithm, ImageConfiguration, ImageManifest};
use phalanx_sys::spares;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::layers::stack;
use super::peers::{Catalog, Held, is_same_repository};
use super::platform::configuration;
use super::policy::Attached;
use super::providers::Cache;
use super::scan::gate::REPORTS;
use super::{DOCUMENT_BYTES_MAX, Hash, ImageError, full_name, pinned, reference};

/// The copy buffer size.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
/// A blob is synced in steps of this size. One large sync would stall the Raft log of a server on the same disk.
const UNSYNCED_BYTES_MAX: u64 = 16 << 20;

/// Images on disk.
#[derive(Clone, Debug)]
pub struct ImageStore {
    root: PathBuf,
    /// The hash of the last `registries.yaml` that was checked for warnings; see `registries`.
    pub(super) last_warned: Arc<AtomicU64>,
    pub(super) provided: Arc<Cache>,
}

/// The store with its exclusive lock held.
pub struct Locked<'a> {
    store: &'a ImageStore,
    /// Released when it is closed.
    _file: File,
}

/// An image of the store.
#[derive(Clone, Debug)]
pub struct Image {
    /// Its full names, sorted.
    pub names: Vec<String>,
    /// The digest of its manifest, which identifies it.
    pub digest: Digest,
    /// The digests of the multi-platform indexes from which it was selected. They identify it too.
    pub indexes: Vec<Digest>,
    /// Its manifest.
    pub manifest: ImageManifest,
    /// Its configuration.
    pub config: ImageConfiguration,
}

impl Image {
    /// Returns `repository@digest` for each of the image's repositories. These references identify exactly this image.
    pub fn ids(&self) -> Vec<String> {
        let mut ids: Vec<String> = self.names.iter().filter_map(|name| self.id(name).ok()).collect();
        ids.dedup();
        ids
    }

    /// Like [`Image::ids`], for the repository of one name.
    pub(crate) fn id(&self, name: &str) -> Result<String, ImageError> {
        let from = reference(name)?;
        let known_by = self.indexes.first().unwrap_or(&self.digest);
        Ok(format!("{}/{}@{known_by}", from.registry(), from.repository()))
    }

    /// Returns the names that removing `name` takes from the image: that one, or all for a digest.
    pub fn names_meant_by(&self, name: &str) -> Vec<String> {
        let full = full_name(name).ok().filter(|full| self.names.contains(full));
        full.map_or_else(|| self.names.clone(), |full| vec![full])
    }

    /// Returns the stored size of the configuration and layers.
    pub fn bytes(&self) -> u64 {
        self.manifest.layers().iter().map(Descriptor::size).sum::<u64>() + self.manifest.config().size()
    }
}

type Names = BTreeMap<String, Named>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Named {
    manifest: Digest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    index: Option<Digest>,
    /// Earlier versions ignore and drop this.
    #[serde(default)]
    origin: Origin,
}

fn look_up<'a>(names: &'a Names, full_name: &str) -> Option<&'a Named> {
    names.get(full_name).or_else(|| {
        let pin = pinned(full_name)?;
        names.values().find(|named| named.manifest == pin || named.index.as_ref() == Some(&pin))
    })
}

/// How an image got its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Origin {
    /// Its registry served it without credentials.
    pub public: bool,
    /// It was loaded into the cluster.
    pub cluster: bool,
    /// It was copied in advance, and no pod has shown its right to it yet.
    pub warm: bool,
}

impl ImageStore {
    /// Opens the store in a directory, creating it if needed.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn open(root: &Path) -> Result<Self, ImageError> {
        let store = Self { root: root.to_owned(), last_warned: Arc::default(), provided: Arc::default() };
        for dir in [store.blobs(), store.incoming(), store.uses(), store.attachments(), store.loaded()] {
            fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
        }
        store.make_layers()?;
        if let Err(error) = phalanx_sys::files::keep_private(root) {
            tracing::warn!(dir = %root.display(), %error, "other users of this machine may be able to read the images");
        }
        // Remove files left by killed processes. An active writer would hold the lock.
        let file = store.lock_file()?;
        if file.try_lock().is_ok() {
            let incoming = store.incoming();
            for entry in fs::read_dir(&incoming).map_err(ImageError::io(&incoming))?.flatten() {
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(store)
    }

    /// Waits for the store's exclusive lock.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn lock(&self) -> Result<Locked<'_>, ImageError> {
        let file = self.lock_file()?;
        file.lock().map_err(ImageError::io(&self.root.join("lock")))?;
        Ok(Locked { store: self, _file: file })
    }

    fn lock_file(&self) -> Result<File, ImageError> {
        let path = self.root.join("lock");
        File::options().create(true).truncate(false).write(true).open(&path).map_err(ImageError::io(&path))
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    fn blobs(&self) -> PathBuf {
        self.root.join("blobs/sha256")
    }

    fn attachments(&self) -> PathBuf {
        self.root.join("attached")
    }

    fn loaded(&self) -> PathBuf {
        self.root.join("loaded")
    }

    /// Whether an image was loaded from a file, so that no registry may have it. Earlier versions did not mark such
    /// images, but every pull has left attachments.
    pub(super) fn is_loaded(&self, manifest: &Digest) -> bool {
        self.loaded().join(manifest.digest()).exists() || !self.attachments().join(manifest.digest()).exists()
    }

    /// Returns the attachments that were last fetched for an image. `policy` evaluates them again on each use.
    pub(super) fn attached(&self, manifest: &Digest) -> Attached {
        let text = fs::read(self.attachments().join(manifest.digest())).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Saves a scan report for an image where the policy will find it.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn save_report(&self, manifest: &Digest, report: &[u8]) -> Result<(), ImageError> {
        let dir = self.root.join(REPORTS);
        fs::create_dir_all(&dir).map_err(ImageError::io(&dir))?;
        let _locked = self.lock()?;
        self.replace(&dir.join(format!("sha256-{}.json", manifest.digest())), report)
    }

    /// Atomically replaces a file. The caller must hold the lock, or another process could empty `incoming` meanwhile.
    pub(super) fn replace(&self, path: &Path, text: &[u8]) -> Result<(), ImageError> {
        let mut file = NamedTempFile::new_in(self.incoming()).map_err(ImageError::io(path))?;
        file.write_all(text).and_then(|()| file.as_file().sync_all()).map_err(ImageError::io(path))?;
        file.persist(path).map_err(|e| ImageError::io(path)(e.error))?;
        sync_dir(path)
    }

    /// Returns the directory for temporary files.
    pub(crate) fn incoming(&self) -> PathBuf {
        self.root.join("incoming")
    }

    /// Returns the path of a blob, which need not exist.
    ///
    /// # Errors
    /// The digest is not SHA-256.
    pub fn blob(&self, digest: &Digest) -> Result<PathBuf, ImageError> {
        match digest.algorithm() {
            // A parsed digest is 64 hexadecimal digits, so it cannot contain path components.
            DigestAlgorithm::Sha256 => Ok(self.blobs().join(digest.digest())),
            other => Err(ImageError::Unsupported(format!("{other} digests cannot be verified: {digest}"))),
        }
    }

    fn names(&self) -> Result<Names, ImageError> {
        let path = self.root.join("names.json");
        let text = match spares::read(&path, || fs::read(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Names::new()),
            read => read.map_err(ImageError::io(&path))?,
        };
        let remedy = "delete this file, and load the images again that cannot be pulled";
        serde_json::from_slice(&text).map_err(|e| ImageError::damaged(path.display(), format!("{e}; {remedy}")))
    }

    /// A document of the store.
    pub(super) fn document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.blob(digest)?;
        let mut bytes = vec![];
        let file = File::open(&path).map_err(ImageError::io(&path))?;
        file.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes).map_err(ImageError::io(&path))?;
        Ok(bytes)
    }

    pub(super) fn image(&self, digest: &Digest, names: Vec<String>, indexes: Vec<Digest>) -> Result<Image, ImageError> {
        let manifest = serde_json::from_slice::<ImageManifest>(&self.document(digest)?);
        let manifest = manifest.map_err(|e| ImageError::damaged(digest, e))?;
        let config = manifest.config().digest().clone();
        let config = configuration(&self.document(&config)?).map_err(|e| ImageError::damaged(config, e))?;
        Ok(Image { names, digest: digest.clone(), indexes, manifest, config })
    }

    /// Lists all images, ordered by their first name.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub fn list(&self) -> Result<Vec<Image>, ImageError> {
        let mut by_digest: BTreeMap<String, (Digest, Vec<String>, Vec<Digest>)> = BTreeMap::new();
        for (name, Named { manifest, index, .. }) in self.names()? {
            let image = by_digest.entry(manifest.to_string()).or_insert_with(|| (manifest, vec![], vec![]));
            image.1.push(name);
            if let Some(index) = index.filter(|index| !image.2.contains(index)) {
                image.2.push(index);
            }
        }
        let mut images = by_digest
            .into_values()
            .map(|(digest, names, indexes)| self.image(&digest, names, indexes))
            .collect::<Result<Vec<_>, _>>()?;
        images.sort_by(|a, b| a.names.cmp(&b.names));
        Ok(images)
    }

    /// Finds an image by its full name. A name with a digest matches by digest alone, whatever the image is called
    /// locally.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub fn named(&self, full_name: &str) -> Result<Option<Image>, ImageError> {
        Ok(self.with_origin(full_name)?.map(|(image, _)| image))
    }

    /// Like [`ImageStore::named`], with the origin of the name.
    pub(super) fn with_origin(&self, full_name: &str) -> Result<Option<(Image, Origin)>, ImageError> {
        let names = self.names()?;
        let Some(found) = look_up(&names, full_name) else { return Ok(None) };
        let same = || names.iter().filter(|(_, named)| named.manifest == found.manifest);
        let mut indexes: Vec<Digest> = vec![];
        for index in same().filter_map(|(_, named)| named.index.clone()) {
            if !indexes.contains(&index) {
                indexes.push(index);
            }
        }
        let image = self.image(&found.manifest, same().map(|(name, _)| name.clone()).collect(), indexes)?;
        Ok(Some((image, found.origin)))
    }

    /// Lists the images that have a name in the repository of `name`, unless only an agent has claimed that name: it
    /// could claim any image of this store for its own repository, and then fetch it.
    pub(super) fn of_repository(&self, name: &str) -> Result<Vec<Image>, ImageError> {
        let is_confirmed = |origin: Origin| !origin.warm || origin.public || origin.cluster;
        let confirmed = self.names()?.into_iter().filter(|(_, named)| is_confirmed(named.origin));
        let near = confirmed.filter(|(other, _)| is_same_repository(name, other));
        near.map(|(other, named)| self.image(&named.manifest, vec![other], vec![])).collect()
    }

    /// Lists the images that were loaded from files into this store, by full name.
    pub(super) fn loaded_here(&self) -> Result<BTreeMap<String, Held>, ImageError> {
        self.describe(|named| self.is_loaded_here(&named.manifest, named.origin))
    }

    /// Lists the images that may exist nowhere else, by full name: the loaded ones, and a server's copies of them.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub fn irreplaceable(&self) -> Result<BTreeMap<String, Held>, ImageError> {
        self.describe(|named| self.is_loaded(&named.manifest))
    }

    fn describe(&self, is_selected: impl Fn(&Named) -> bool) -> Result<BTreeMap<String, Held>, ImageError> {
        let loaded = self.names()?.into_iter().filter(|(_, named)| is_selected(named));
        let describe = |(name, named): (String, Named)| {
            // Another process may just have removed it.
            let image = self.image(&named.manifest, vec![], vec![]).ok()?;
            let marked = fs::metadata(self.loaded().join(named.manifest.digest())).and_then(|mark| mark.modified());
            let loaded_ms =
                marked.ok().and_then(|at| Timestamp::try_from(at).ok()).map_or(0, Timestamp::as_millisecond);
            Some((name, Held { index: named.index, loaded_ms, ..Held::of(self, &image) }))
        };
        Ok(loaded.filter_map(describe).collect())
    }

    /// Lists the images of a catalog of which this store has no permanent copy.
    pub(super) fn missing(&self, catalog: &Catalog) -> Result<BTreeMap<String, Held>, ImageError> {
        let (names, mut missing) = (self.names()?, catalog.images.clone());
        let is_kept = |named: &Named| named.origin.cluster && !named.origin.warm && self.is_loaded(&named.manifest);
        missing.retain(|name, held| {
            !look_up(&names, name).is_some_and(|named| named.manifest == held.manifest && is_kept(named))
        });
        Ok(missing)
    }

    /// Lists the images that are here only because a pod may move to this machine.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub fn warm(&self) -> Result<Vec<Image>, ImageError> {
        let names = self.names()?;
        if !names.values().any(|named| named.origin.warm) {
            return Ok(vec![]);
        }
        let is_warm = |name: &String| names.get(name).is_some_and(|named| named.origin.warm);
        Ok(self.list()?.into_iter().filter(|image| image.names.iter().all(is_warm)).collect())
    }

    /// Removes the selected names, except the last one of an image in use.
    pub(super) fn remove_names(&self, is_selected: impl Fn(&str, Origin) -> bool) -> Result<(), ImageError> {
        let selected = || -> Result<Vec<String>, ImageError> {
            let names = self.names()?.into_iter();
            Ok(names.filter(|(name, named)| is_selected(name, named.origin)).map(|(name, _)| name).collect())
        };
        if selected()?.is_empty() {
            return Ok(());
        }
        let locked = self.lock()?;
        locked.remove_unused(selected()?).map(drop)
    }

    /// Finds an image by full name, short name, digest or digest prefix (at least six digits).
    ///
    /// # Errors
    /// [`ImageError::NotFound`], including if the prefix is ambiguous.
    pub fn find(&self, name: &str) -> Result<Image, ImageError> {
        if let Ok(full) = full_name(name)
            && let Some(image) = self.named(&full)?
        {
            return Ok(image);
        }
        let digits = name.strip_prefix("sha256:").unwrap_or(name);
        let begins = |digest: &Digest| digits.len() >= 6 && digest.digest().starts_with(digits);
        let images = self.list()?;
        let mut begun = images.iter().filter(|image| begins(&image.digest) || image.indexes.iter().any(begins));
        match (begun.next(), begun.next()) {
            (Some(image), None) => Ok(image.clone()),
            _ => Err(ImageError::NotFound(name.into())),
        }
    }
}

impl Locked<'_> {
    /// Imports a blob with a known digest. If the blob already exists, `content` is not read.
    ///
    /// # Errors
    /// [`ImageError::Damaged`] if the content does not match the digest or size.
    pub fn put(&self, expected: &Descriptor, content: impl Read) -> Result<(), ImageError> {
        let path = self.store.blob(expected.digest())?;
        if fs::metadata(&path).is_ok_and(|known| known.len() == expected.size()) {
            return Ok(());
        }
        let (file, digest, bytes) = self.write(content.take(expected.size().saturating_add(1)), expected.digest())?;
        if bytes != expected.size() {
            let more = if bytes > expected.size() { "more" } else { "fewer" };
            return Err(ImageError::damaged(expected.digest(), format!("{more} than its {} bytes", expected.size())));
        }
        if digest != *expected.digest() {
            return Err(ImageError::damaged(expected.digest(), format!("its content has the digest {digest}")));
        }
        self.keep(file, &path)
    }

    /// Imports a blob and returns its digest and size.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn put_unknown(&self, what: &str, content: impl Read) -> Result<(Digest, u64), ImageError> {
        let (file, digest, bytes) = self.write(content, what)?;
        self.keep(file, &self.store.blob(&digest)?)?;
        Ok((digest, bytes))
    }

    fn write(&self, mut content: impl Read, what: impl ToString) -> Result<(NamedTempFile, Digest, u64), ImageError> {
        let incoming = self.store.incoming();
        let file = NamedTempFile::new_in(&incoming).map_err(ImageError::io(&incoming))?;
        let (mut hash, mut bytes, mut piece) = (Hash::new(), 0, vec![0; PIECE_BYTES]);
        loop {
            let read = match content.read(&mut piece) {
                Ok(0) => break,
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ImageError::damaged(what.to_string(), error)),
            };
            hash.update(&piece[..read]);
            append(file.as_file(), bytes, &piece[..read]).map_err(ImageError::io(&incoming))?;
            bytes += read as u64;
        }
        Ok((file, hash.finish()?, bytes))
    }

    fn keep(&self, file: NamedTempFile, path: &Path) -> Result<(), ImageError> {
        file.as_file().set_permissions(Permissions::from_mode(0o444)).map_err(ImageError::io(path))?;
        file.as_file().sync_all().map_err(ImageError::io(path))?;
        file.persist(path).map_err(|e| ImageError::io(path)(e.error))?;
        sync_dir(path)
    }

    /// Opens an imported blob.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn blob(&self, digest: &Digest) -> Result<File, ImageError> {
        let path = self.store.blob(digest)?;
        File::open(&path).map_err(ImageError::io(&path))
    }

    /// Assigns names to an image, taking them from any other image that has them. All its blobs must have been
    /// imported. `index` is the index from which it was selected.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn name(
        &self,
        manifest: &Digest,
        index: Option<&Digest>,
        names: impl IntoIterator<Item = String>,
    ) -> Result<(), ImageError> {
        self.name_as(manifest, index, names, Origin::default())
    }

    /// Like [`Locked::name`]. A warm image takes no name from an image that pods may use.
    pub(super) fn name_as(
        &self,
        manifest: &Digest,
        index: Option<&Digest>,
        names: impl IntoIterator<Item = String>,
        origin: Origin,
    ) -> Result<(), ImageError> {
        // Record a use, because garbage collection removes the least recently used images first.
        self.store.begin_use(manifest)?;
        let mut all = self.store.names()?;
        let named = Named { manifest: manifest.clone(), index: index.cloned(), origin };
        let before = all.clone();
        let is_free = |name: &String| !origin.warm || before.get(name).is_none_or(|known| known.origin.warm);
        all.extend(names.into_iter().filter(is_free).map(|name| (name, named.clone())));
        if all == before { Ok(()) } else { self.replace_names(&all) }
    }

    fn replace_names(&self, names: &Names) -> Result<(), ImageError> {
        let path = self.store.root.join("names.json");
        let text = serde_json::to_vec_pretty(names).map_err(|e| ImageError::damaged(path.display(), e))?;
        // Removing an image must work on a full disk.
        spares::stock(&self.store.root, 1, text.len());
        self.store.replace(&path, &text).or_else(|error| match &error {
            ImageError::Io { source, .. } if spares::is_full(source) => {
                spares::replace(&path, &text).map_err(|_| error)
            }
            _ => Err(error),
        })
    }

    /// Removes a name, and the image if that was its last name. A digest removes all names. Returns the removed names
    /// and the number of bytes freed.
    ///
    /// # Errors
    /// [`ImageError::NotFound`], or [`ImageError::InUse`] if this is the last name of an image that a container needs.
    pub fn remove(&self, name: &str) -> Result<(Vec<String>, u64), ImageError> {
        let image = self.store.find(name)?;
        let gone = image.names_meant_by(name);
        if gone.len() == image.names.len() && self.used()?.contains(image.digest.digest()) {
            return Err(ImageError::InUse(name.into()));
        }
        let mut names = self.store.names()?;
        names.retain(|name, _| !gone.contains(name));
        Ok((gone, self.reduce_to(&names)?))
    }

    /// Removes full names, except the last one of an image in use. Returns the removed ones.
    pub(super) fn remove_unused(&self, mut selected: Vec<String>) -> Result<Vec<String>, ImageError> {
        let used = self.used()?;
        let mut names = self.store.names()?;
        selected.retain(|name| {
            let Some(Named { manifest, .. }) = names.get(name) else { return false };
            let is_last = || names.values().filter(|other| other.manifest == *manifest).count() == 1;
            let is_needed = used.contains(manifest.digest()) && is_last();
            !is_needed && names.remove(name).is_some()
        });

        if !selected.is_empty() {
            self.reduce_to(&names)?;
        }
        Ok(selected)
    }

    /// Keeps only these names, and the files that they or containers need. Returns the number of bytes freed.
    fn reduce_to(&self, names: &Names) -> Result<u64, ImageError> {
        let mut freed = 0;
        match self.replace_names(names) {
            // The new list needs space too. Unpacked layers may go before their name, because the blobs restore them.
            Err(ImageError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {
                let mut staying = self.store.list()?;
                staying.retain(|image| image.names.iter().any(|name| names.contains_key(name)));

                let (_, layers) = self.needed(staying)?;
                freed = self.store.sweep_layers(&layers)?;
                self.replace_names(names)?;
            }
            written => written?,
        }
        Ok(freed + self.sweep()?)
    }

    /// See [`ImageStore::is_loaded`].
    pub(super) fn mark_loaded(&self, manifest: &Digest) -> Result<(), ImageError> {
        self.store.replace(&self.store.loaded().join(manifest.digest()), b"")
    }

    /// Lets garbage collection remove a new image, because it can be fetched again. See [`ImageStore::is_loaded`].
    pub(super) fn mark_replaceable(&self, manifest: &Digest) -> Result<(), ImageError> {
        match self.store.attachments().join(manifest.digest()).exists() {
            true => Ok(()),
            false => self.keep_attached(manifest, &Attached::default()),
        }
    }

    /// See [`ImageStore::attached`].
    pub(super) fn keep_attached(&self, manifest: &Digest, attached: &Attached) -> Result<(), ImageError> {
        let path = self.store.attachments().join(manifest.digest());
        // An image that an earlier version loaded must still count as loaded afterwards.
        if !path.exists() && self.store.names()?.values().any(|named| named.manifest == *manifest) {
            self.mark_loaded(manifest)?;
        }
        let text = serde_json::to_vec(attached).map_err(|e| ImageError::damaged(path.display(), e))?;
        // A failover to a warm image would wait for the disk.
        if fs::read(&path).is_ok_and(|known| known == text) {
            return Ok(());
        }
        self.store.replace(&path, &text)
    }

    /// Returns the hex manifest digests of all images in use.
    pub(super) fn used(&self) -> Result<BTreeSet<String>, ImageError> {
        let named = self.store.names()?.into_values().map(|named| named.manifest.digest().to_owned()).collect();
        self.store.used(&named)
    }

    /// Removes all blobs and layers that belong to no named or in-use image. Returns the number of bytes freed.
    ///
    /// # Errors
    /// [`ImageError::Io`], or [`ImageError::Damaged`] if an image cannot be read. Its blobs are then unknown, so
    /// nothing is removed.
    pub fn sweep(&self) -> Result<u64, ImageError> {
        let (blobs, layers) = self.needed(self.store.list()?)?;
        let mut freed = self.store.sweep_layers(&layers)? + self.store.sweep_parts(&blobs)?;
        for dir in [self.store.blobs(), self.store.attachments(), self.store.loaded()] {
            for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))? {
                let entry = entry.map_err(ImageError::io(&dir))?;
                if !entry.file_name().to_str().is_some_and(|name| blobs.contains(name)) {
                    let path = entry.path();
                    freed += entry.metadata().map_or(0, |metadata| metadata.len());
                    fs::remove_file(&path).map_err(ImageError::io(&path))?;
                }
            }
        }
        Ok(freed)
    }

    /// Returns the hex digests of the blobs and of the layers of these images, and of all that are in use.
    fn needed(&self, mut images: Vec<Image>) -> Result<(BTreeSet<String>, BTreeSet<String>), ImageError> {
        for digits in self.used()? {
            let digest: Digest = format!("sha256:{digits}").parse().map_err(|e| ImageError::damaged(&digits, e))?;
            // A user of the image may be just about to discover that it has been removed.
            if !images.iter().any(|image| image.digest == digest) && self.store.blob(&digest)?.exists() {
                images.push(self.store.image(&digest, vec![], vec![])?);
            }
        }
        let (mut blobs, mut layers) = (BTreeSet::new(), BTreeSet::new());
        for image in images {
            blobs.insert(image.digest.digest().to_owned());
            blobs.insert(image.manifest.config().digest().digest().to_owned());
            blobs.extend(image.manifest.layers().iter().map(|layer| layer.digest().digest().to_owned()));
            layers.extend(stack(&image.config)?.iter().map(|layer| layer.digest().to_owned()));
        }
        Ok((blobs, layers))
    }
}

/// Appends a piece to a blob's file, which has `length` bytes so far.
pub(super) fn append(mut file: &File, length: u64, piece: &[u8]) -> io::Result<()> {
    file.write_all(piece)?;
    let is_step = length % UNSYNCED_BYTES_MAX + piece.len() as u64 >= UNSYNCED_BYTES_MAX;
    if is_step { file.sync_data() } else { Ok(()) }
}

/// Syncs a directory, which makes its entries durable.
pub(super) fn sync_dir(path: &Path) -> Result<(), ImageError> {
    let dir = path.parent().unwrap_or(path);
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(ImageError::io(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_list_of_names_is_reported_with_a_remedy_that_works() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        let file = store.root.join("names.json");
        fs::write(&file, "").unwrap();
        assert!(store.list().is_err_and(|error| error.to_string().contains("; delete this file")));
        fs::remove_file(file).unwrap();
        assert!(store.list().unwrap().is_empty());
    }
}
