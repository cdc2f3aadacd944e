//! Frees the images that a later load has replaced, once no pod, workload or revision names their digest.
//!
//! Every server does this for the catalog and for its own store. An image must be unused in two rounds in a row, because
//! `apply` reads a digest before it writes the objects that name it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use phalanx_api::Status;
use phalanx_image::loaded::is_replaced;
use phalanx_image::peers::Held;
use phalanx_image::{ImageError, ImageService};
use phalanx_objects::{ApiObject, Registry};
use phalanx_sys::errors::{Cause, in_one_line};

use super::loaded::{Loader, each};

/// The shortest pause between rounds.
const ROUND: Duration = Duration::from_secs(30);
/// A pause is also this many times as long as its round, which bounds the cost in a large cluster.
const PAUSE_FACTOR: u32 = 200;

/// `member/images/replaced`.
pub(super) async fn free(loader: Arc<Loader>, images: ImageService) {
    let mut unused = BTreeSet::new();
    let mut pause = ROUND;
    loop {
        tokio::time::sleep(pause).await;

        let begun = Instant::now();
        unused = round(&loader, &images, &unused).await.unwrap_or_else(|error| {
            tracing::warn!(error = in_one_line(&*error), "cannot free replaced images; retrying");
            BTreeSet::new()
        });
        pause = (begun.elapsed() * PAUSE_FACTOR).clamp(ROUND, 20 * ROUND);
    }
}

/// Removes the unused images that were unused `before` too, and returns the names of the other unused ones.
async fn round(loader: &Loader, images: &ImageService, before: &BTreeSet<String>) -> Result<BTreeSet<String>, Cause> {
    let here = images.loaded_here().await?;
    let catalog = loader.link.known.borrow().as_ref().map(|known| known.catalog.clone()).unwrap_or_default();
    let mut unused = here.clone();
    unused.extend(catalog.images.clone());
    unused.retain(|name, held| is_replaced(name, held));

    let registry = loader.server.registry();
    drop_used::<ReplicaSet>(&registry, &mut unused).await?;
    drop_used::<ControllerRevision>(&registry, &mut unused).await?;
    drop_used::<Deployment>(&registry, &mut unused).await?;
    drop_used::<StatefulSet>(&registry, &mut unused).await?;
    drop_used::<DaemonSet>(&registry, &mut unused).await?;
    drop_used::<ReplicationController>(&registry, &mut unused).await?;
    drop_used::<CronJob>(&registry, &mut unused).await?;
    drop_used::<Job>(&registry, &mut unused).await?;
    drop_used::<Pod>(&registry, &mut unused).await?;

    let (due, later): (BTreeSet<String>, BTreeSet<String>) = unused.into_keys().partition(|name| before.contains(name));
    if due.iter().any(|name| catalog.images.contains_key(name)) {
        loader.unlist(&due).await?;
    }
    for name in due {
        if here.contains_key(&name) {
            match images.remove(name).await {
                // Another server may share the store.
                Ok(()) | Err(ImageError::InUse(_) | ImageError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(later)
}

/// Drops the images whose digest occurs in an object of this kind.
async fn drop_used<K: ApiObject>(registry: &Registry, images: &mut BTreeMap<String, Held>) -> Result<(), Status> {
    if images.is_empty() {
        return Ok(());
    }

    each(registry, |object: K| {
        let text = serde_json::to_string(&object).unwrap_or_default();
        for rest in text.split("@sha256:").skip(1) {
            images.retain(|_, held| !held.index.iter().chain([&held.manifest]).any(|it| rest.starts_with(it.digest())));
        }
    })
    .await
}
