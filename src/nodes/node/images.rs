//! Lists the node's images for its status, and removes unused ones.
//!
//! `phalanx_image` ensures that an image in use is never removed. Called by `periodic` and `eviction`.
#[cfg(feature = "containers")]
mod stores;

use k8s_openapi::api::core::v1::ContainerImage;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The images in the node's own store and in the stores of runtimes.
pub(crate) struct Images {
    #[cfg(feature = "containers")]
    own: Option<phalanx_image::ImageService>,
    #[cfg(feature = "containers")]
    runtimes: phalanx_runtime::Runtimes,
    /// The largest images of the last listing.
    largest: Mutex<Vec<ContainerImage>>,
    changed: Notify,
}

impl Images {
    /// The largest images, for the node's status.
    pub(crate) fn largest(&self) -> Vec<ContainerImage> {
        self.largest.lock().clone()
    }

    /// Resolves when the largest images have changed since the last call.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}

/// Without the feature `containers` there is no image store.
#[cfg(not(feature = "containers"))]
impl Images {
    pub(crate) fn new(
        _: &crate::AgentConfig,
        _: &phalanx_runtime::Runtimes,
        _: &std::sync::Arc<crate::disk::Assignments>,
    ) -> Self {
        Self { largest: Mutex::default(), changed: Notify::new() }
    }

    pub(crate) fn dir(&self) -> Option<&std::path::Path> {
        None
    }

    pub(crate) fn list(&self) {}

    pub(crate) async fn collect(&self, _all: bool) {}
}
