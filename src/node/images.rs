//! The images that this node has: which there are, for its status, and which go because nobody needs them.
//!
//! Must never remove one that a container runs from; `phalanx_image` sees to that. Called by `rounds` and by `eviction`.
use std::cmp::Reverse;
use std::path::Path;

use k8s_openapi::api::core::v1::ContainerImage;
use parking_lot::Mutex;
use tokio::sync::Notify;

use phalanx_image::{Collected, ImageError, ImageService};
use phalanx_runtime::Runtimes;
use phalanx_sys::errors::in_one_line;

/// kubelet's `nodeStatusMaxImages`.
const IMAGES_MAX: usize = 50;

/// The images of a node: its own, and those that runtimes keep.
pub(crate) struct Images {
    own: Option<ImageService>,
    runtimes: Runtimes,
    /// The largest, as they were listed last.
    largest: Mutex<Vec<ContainerImage>>,
    changed: Notify,
}

impl Images {
    pub(crate) fn new(own: Option<ImageService>, runtimes: Runtimes) -> Self {
        Self { own, runtimes, largest: Mutex::default(), changed: Notify::new() }
    }

    /// Where the node's own are on disk.
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.own.as_ref().map(ImageService::dir)
    }

    /// The largest images, for the node's status.
    pub(crate) fn largest(&self) -> Vec<ContainerImage> {
        self.largest.lock().clone()
    }

    /// Returns when the largest have changed since it was asked last.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Looks which there are. Blocks.
    pub(crate) fn list(&self) {
        let Some(own) = &self.own else { return };
        let mut images = match own.store().list() {
            Ok(images) => images,
            Err(error) => {
                return tracing::debug!(error = %in_one_line(&error), "the images of this node cannot be listed");
            }
        };
        images.sort_by_key(|image| Reverse(image.bytes()));
        let listed = images.iter().take(IMAGES_MAX).map(|image| ContainerImage {
            names: Some(image.ids().into_iter().chain(image.names.clone()).collect()),
            size_bytes: i64::try_from(image.bytes()).ok(),
        });
        let listed: Vec<ContainerImage> = listed.collect();
        let mut largest = self.largest.lock();
        if *largest != listed {
            *largest = listed;
            self.changed.notify_one();
        }
    }

    /// Removes images that nobody needs, those of runtimes too that keep their own: where the disk is too full, or, with `all`, each of them.
    pub(crate) async fn collect(&self, all: bool) {
        let told = |collected: Result<Collected, ImageError>| match collected {
            Ok(collected) if !all && collected.missing_bytes > 0 => {
                tracing::warn!(bytes = collected.missing_bytes, "the disk is too full, and every image is in use");
            }
            Ok(collected) if collected.freed_bytes > 0 => {
                tracing::info!(bytes = collected.freed_bytes, "removed images that nobody needs");
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(error = %in_one_line(&error), "images that nobody needs cannot be removed"),
        };
        if let Some(own) = &self.own {
            told(if all { own.collect_unused().await } else { own.collect().await });
        }
        for runtime in self.runtimes.all() {
            if let Some(images) = runtime.images() {
                told(images.collect(all).await);
            }
        }
    }
}
