//! What the code that runs containers asks of images: the layers of one, ready to be mounted, and kept for as long as they are needed.
//!
//! Several services, in one process or many, may share a directory: each layer is unpacked once, and nothing is removed that any of them
//! needs. Must never read or write a file on an async thread. Called by `node` and by `cli::image`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use oci_spec::image::{Digest, ImageConfiguration};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::policy::{Needs, Policy};
use super::pull::Pull;
use super::scan::gate::Verdict;
use super::{Credentials, Image, ImageError, ImageStore, Meter, Use, full_name, reference};

/// Images that are fetched at once, as many as a slow registry cannot hold up.
const PULLS_AT_ONCE: usize = 4;

/// When an image is fetched although one of its name is here (Kubernetes' `imagePullPolicy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// The registry is asked what the name stands for now; only what is not here is fetched.
    Always,
    /// Only if there is none.
    #[default]
    IfNotPresent,
    /// Not at all.
    Never,
}

/// An image that is wanted.
#[derive(Clone, Debug, Default)]
pub struct PullRequest {
    /// Its name, as a pod says it.
    pub image: String,
    /// When to fetch it.
    pub policy: PullPolicy,
    /// From `imagePullSecrets`, and whatever else the node has. Each is shown only to the registry that it is for.
    pub credentials: Vec<Credentials>,
    /// Told how far it is, of nothing when it has to wait for its turn and when it begins; never of an image that is here.
    pub meter: Meter,
}

/// An image whose layers can be mounted. It is not removed while this lives.
#[derive(Debug)]
pub struct ReadyImage {
    /// Its full name, as it was asked for.
    pub name: String,
    /// The digest of its manifest.
    pub digest: String,
    /// `imageID` of a container's status: repository and digest, by which exactly this image can be had again.
    pub id: String,
    /// Directories for overlayfs, the lowest first.
    pub layers: Vec<PathBuf>,
    /// Of its configuration and layers, packed.
    pub bytes: u64,
    /// What to run, as whom, where.
    pub config: ImageConfiguration,
    /// What the policy has to say of it, although it may run: for an event.
    pub warning: Option<String>,
    used: Option<Use>,
}

impl ReadyImage {
    /// One that somebody else keeps, and unpacks.
    pub fn kept_elsewhere(name: String, digest: String, id: String, bytes: u64, config: ImageConfiguration) -> Self {
        Self { name, digest, id, bytes, layers: Vec::new(), config, warning: None, used: None }
    }

    /// Keeps the image for as long as a directory exists, also when this process has ended: that of the container that runs on it.
    ///
    /// # Errors
    /// [`ImageError::Io`], also when there is no such directory. Reads and writes files.
    pub fn keep_for(&self, dir: &Path) -> Result<(), ImageError> {
        self.used.as_ref().map_or(Ok(()), |used| used.keep_for(dir))
    }
}

/// How images are kept.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Images are removed when more of the disk than this is full, in percent.
    pub high_percent: u8,
    /// Then, until no more than this is full.
    pub low_percent: u8,
    /// An image that was used more recently stays.
    pub idle_min: Duration,
}

impl Default for Settings {
    /// Kubernetes' own: `imageGCHighThresholdPercent`, `imageGCLowThresholdPercent`, `imageMinimumGCAge`.
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, idle_min: Duration::from_secs(120) }
    }
}

impl Settings {
    /// Of a disk that is always too full.
    #[must_use]
    pub fn for_all(self) -> Self {
        Self { high_percent: 0, low_percent: 0, ..self }
    }
}

/// What a collection has removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// The names of images that are gone.
    pub removed: Vec<String>,
    /// Bytes that are free now and were not before.
    pub freed_bytes: u64,
    /// Bytes that should have been freed, too, but all that is left is in use.
    pub missing_bytes: u64,
}

/// The images of this machine. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ImageService(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: ImageStore,
    settings: Settings,
    /// By full name: whoever fetches an image, or waits until another has.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Of [`PULLS_AT_ONCE`]; whoever finds none left waits.
    pulls: Semaphore,
}

/// Does what would hold up others, elsewhere.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // Only as everything ends.
            Err(_) => Err(ImageError::Unsupported("the images are being closed".into())),
        },
    }
}

impl ImageService {
    /// The images in a directory, which is made if it is missing.
    ///
    /// # Errors
    /// [`ImageError::Io`].
    pub fn open(dir: &Path, settings: Settings) -> Result<Self, ImageError> {
        let store = ImageStore::open(dir)?;
        let pulls = Semaphore::new(PULLS_AT_ONCE);
        Ok(Self(Arc::new(Inner { store, settings, turns: Mutex::default(), pulls })))
    }

    /// What it is kept in.
    pub fn store(&self) -> &ImageStore {
        &self.0.store
    }

    /// The image that a pod asks for, fetched if its policy says so, with all layers unpacked.
    ///
    /// # Errors
    /// See [`ImageError::reason`].
    pub async fn ensure(&self, request: PullRequest) -> Result<ReadyImage, ImageError> {
        let name = full_name(&request.image)?;
        let (root, named) = (self.0.store.root().to_owned(), reference(&name)?);
        let needs = blocking(move || Policy::read(&root)?.judge(&named)).await?;
        let signers = &needs.signers;
        if request.policy != PullPolicy::Always
            && let Some(ready) = self.present(&name, &needs).await?
        {
            return Ok(ready);
        }
        if request.policy == PullPolicy::Never {
            return Err(match signers.is_empty() {
                true => ImageError::NeverPulled(name),
                false => ImageError::Unsigned {
                    image: name,
                    why: "it is not here with a signature of the policy, and its pull policy is Never".into(),
                },
            });
        }
        request.meter.change(|_| {});
        let turn = self.turn(&name);
        let _turn = turn.lock().await;
        if request.policy != PullPolicy::Always
            && let Some(ready) = self.present(&name, &needs).await?
        {
            // Whoever had the turn before wanted the same.
            return Ok(ready);
        }
        // Never closed.
        let _pull = self.0.pulls.acquire().await;
        request.meter.change(|_| {});
        let (store, known) = (self.0.store.clone(), name.clone());
        let known = blocking(move || store.named(&known)).await?;
        let PullRequest { credentials, meter, .. } = request;
        let store = &self.0.store;
        let pull = Pull { store, name: &name, credentials: &credentials, needs: &needs, known, meter: &meter };
        let (image, used) = pull.run().await?;
        let store = store.clone();
        blocking(move || ready(&store, name, &image, used, &needs)).await
    }

    fn turn(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.turns.lock();
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(name.to_owned()).or_default().clone()
    }

    /// The image with a full name, if it is here and one of these has signed it.
    async fn present(&self, name: &str, needs: &Needs) -> Result<Option<ReadyImage>, ImageError> {
        let (store, name, needs) = (self.0.store.clone(), name.to_owned(), needs.clone());
        blocking(move || {
            while let Some(image) = store.named(&name)? {
                let digests: Vec<&Digest> = image.indexes.iter().chain([&image.digest]).collect();
                let signers = &needs.signers;
                if !signers.is_empty() && !signers.have_signed(&store.attached(&image.digest).signatures, &digests) {
                    return Ok(None);
                }
                let used = store.begin_use(&image.digest)?;
                // Removed meanwhile, or another by now.
                if store.named(&name)?.is_some_and(|now| now.digest == image.digest) {
                    return ready(&store, name, &image, used, &needs).map(Some);
                }
            }
            Ok(None)
        })
        .await
    }

    /// How they are kept.
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// Where they are kept.
    pub fn dir(&self) -> &Path {
        self.0.store.root()
    }

    /// Removes every image that nobody needs, but none that was used a moment ago: the machine is short of room.
    ///
    /// # Errors
    /// As [`ImageService::collect`].
    pub async fn collect_unused(&self) -> Result<Collected, ImageError> {
        let settings = self.0.settings.clone().for_all();
        let store = self.0.store.clone();
        blocking(move || collect(&store, &settings, Disk::of(store.root())?)).await
    }

    /// Removes what nobody needs: always what has no name any more, and images by name when the disk is too full, the longest unused first.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub async fn collect(&self) -> Result<Collected, ImageError> {
        let (store, settings) = (self.0.store.clone(), self.0.settings.clone());
        blocking(move || collect(&store, &settings, Disk::of(store.root())?)).await
    }
}

fn ready(store: &ImageStore, name: String, image: &Image, used: Use, needs: &Needs) -> Result<ReadyImage, ImageError> {
    let digests: Vec<&Digest> = image.indexes.iter().chain([&image.digest]).collect();
    let verdict = needs.gate.as_ref().map(|gate| {
        let attached = store.attached(&image.digest).reports;
        gate.check(store.root(), &digests, &attached, Timestamp::now())
    });
    let verdict = verdict.transpose()?;
    let warning = match verdict {
        Some(Verdict::Closed(why)) => return Err(ImageError::Refused { image: name, why }),
        Some(Verdict::Warned(why)) => Some(why),
        Some(Verdict::Open) | None => None,
    };
    let layers = store.unpack(image)?;
    Ok(ReadyImage {
        id: image.id(&name)?,
        name,
        digest: image.digest.to_string(),
        bytes: image.bytes(),
        layers,
        config: image.config.clone(),
        warning,
        used: Some(used),
    })
}

/// A disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    total: u64,
    available: u64,
}

impl Disk {
    pub fn of(path: &Path) -> Result<Self, ImageError> {
        let found = rustix::fs::statvfs(path).map_err(|error| ImageError::io(path)(error.into()))?;
        Ok(Self { total: found.f_blocks * found.f_frsize, available: found.f_bavail * found.f_frsize })
    }

    pub fn available(self) -> u64 {
        self.available
    }

    /// How many bytes have to go, as a kubelet counts: none up to the high threshold, and beyond it all down to the low one.
    pub fn excess(self, settings: &Settings) -> u64 {
        let percent = |percent: u8| self.total / 100 * u64::from(100 - percent.min(100));
        match self.available < percent(settings.high_percent) {
            true => percent(settings.low_percent).saturating_sub(self.available),
            false => 0,
        }
    }
}

fn collect(store: &ImageStore, settings: &Settings, disk: Disk) -> Result<Collected, ImageError> {
    store.settle()?;
    let locked = store.lock()?;
    let mut collected = Collected { freed_bytes: locked.sweep()?, ..Collected::default() };
    let excess = disk.excess(settings).saturating_sub(collected.freed_bytes);
    if excess == 0 {
        return Ok(collected);
    }
    let used = locked.used()?;
    let idle = |image: &Image| {
        let last = store.last_use(&image.digest);
        let idle = SystemTime::now().duration_since(last).is_ok_and(|idle| idle >= settings.idle_min);
        (idle && !used.contains(image.digest.digest())).then_some(last)
    };
    let mut idle: Vec<(SystemTime, Image)> =
        store.list()?.into_iter().filter_map(|image| Some((idle(&image)?, image))).collect();
    idle.sort_by_key(|(last, _)| *last);
    let mut freed = 0;
    for (_, image) in idle {
        if freed >= excess {
            break;
        }
        match locked.remove(image.digest.as_ref()) {
            Ok((names, bytes)) => {
                collected.removed.extend(names);
                freed += bytes;
            }
            // Since a moment ago.
            Err(ImageError::InUse(_)) => {}
            Err(error) => return Err(error),
        }
    }
    collected.freed_bytes += freed;
    collected.missing_bytes = excess.saturating_sub(freed);
    Ok(collected)
}

#[cfg(test)]
mod tests;
