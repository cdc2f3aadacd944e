//! Keeps images unpacked for pods that may move to this machine.
//!
//! A warm image comes from peers, never from a registry, so it needs no credentials. For the same reason it does not
//! count as present: the first pod that needs it still asks the registry, and then finds all layers unpacked.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::peers::{Sources, TIMEOUT};
use super::policy::Policy;
use super::service::blocking;
use super::store::Origin;
use super::{Disk, Image, ImageError, ImageService, ImageStore, platform, reference};

/// How long an image stays after it was last wanted. In a failover it stops being wanted just before its pod starts.
const UNWANTED_KEPT: Duration = Duration::from_secs(300);

/// An image to keep warm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Wanted {
    /// Its full name.
    pub name: String,
    /// A node that runs it.
    pub from: String,
}

impl Wanted {
    /// Creates a request for the image that has this full name on the node `from`.
    pub fn new(name: String, from: String) -> Self {
        Self { name, from }
    }
}

impl ImageService {
    /// Warms these images one after another, and removes warm images that are no longer wanted. All of them together
    /// take at most `budget_bytes`, and leave `reserve_bytes` of the disk free. Returns the names that are not warm.
    ///
    /// # Errors
    /// [`ImageError::Io`]; [`ImageError::Damaged`].
    pub async fn keep_warm(
        &self,
        wanted: &[Wanted],
        budget_bytes: u64,
        reserve_bytes: u64,
    ) -> Result<Vec<String>, ImageError> {
        let names: BTreeSet<String> = wanted.iter().map(|one| one.name.clone()).collect();
        let mut cold = Vec::new();
        for one in wanted {
            if let Err(error) = self.warm(one, &names, budget_bytes, reserve_bytes).await {
                tracing::debug!(image = one.name, %error, "cannot keep an image warm");
                cold.push(one.name.clone());
            }
        }
        let store = self.store().clone();
        blocking(move || {
            let is_over = store.warm_bytes()? > budget_bytes;
            let is_old = |image: &Image| store.last_use(&image.digest).elapsed().is_ok_and(|age| age > UNWANTED_KEPT);
            let old: Vec<String> = store.warm()?.into_iter().filter(is_old).flat_map(|image| image.names).collect();
            let is_unwanted = |name: &str| !names.contains(name) && old.iter().any(|old| old == name);
            store.remove_names(|name, origin| origin.warm && (is_over || is_unwanted(name)))
        })
        .await?;
        Ok(cold)
    }

    async fn warm(
        &self,
        Wanted { name, from }: &Wanted,
        all: &BTreeSet<String>,
        budget_bytes: u64,
        reserve_bytes: u64,
    ) -> Result<(), ImageError> {
        let declined = |why: &str| ImageError::Unsupported(why.to_owned());
        let peers = self.peers().ok_or_else(|| declined("this machine has no peers"))?;
        let loaded = peers.catalog().await.and_then(|catalog| catalog.get(name).cloned());
        let local = self.local(name).await?;
        if local.as_ref().is_some_and(|(_, origin)| !origin.warm) {
            return Ok(());
        }
        if budget_bytes == 0 {
            return Err(declined("warming is off"));
        }
        let cluster = loaded.is_some();
        let held = match loaded {
            Some(held) => platform::check_loaded(name, &held.platform).map(|()| held)?,
            None => peers.resolve(name, Some(from.as_str())).await.ok_or_else(|| declined("no peer offers it"))?,
        };
        let is_current = local.is_some_and(|(image, _)| image.digest == held.manifest);
        let (store, named, all, bytes) = (self.store().clone(), reference(name)?, all.clone(), held.disk_bytes());
        let room = blocking(move || {
            Policy::read(store.root())?.evaluate(&named)?;
            if is_current {
                return Ok(u64::MAX);
            }
            let left = || store.warm_bytes().map(|used| budget_bytes.saturating_sub(used));
            if left()? < bytes {
                store.remove_names(|name, origin| origin.warm && !all.contains(name))?;
            }
            Ok(left()?.min(Disk::of(store.root())?.available().saturating_sub(reserve_bytes)))
        });
        let room = room.await?;
        if room < bytes {
            return Err(declined("it exceeds the budget or the free disk space"));
        }
        let origin = Origin { public: held.public, cluster, warm: true };
        // The unpacked size is only a peer's claim.
        Sources::new(self.store(), peers, name, TIMEOUT).image(&held, origin, room - held.bytes).await.map(drop)
    }
}

impl ImageStore {
    /// Returns the disk space of the warm images. A layer counts for each image that contains it.
    fn warm_bytes(&self) -> Result<u64, ImageError> {
        Ok(self.warm()?.iter().map(|image| image.bytes() + self.unpacked_bytes(image).unwrap_or(0)).sum())
    }
}
