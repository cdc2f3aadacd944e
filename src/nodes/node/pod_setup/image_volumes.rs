//! Keeps the data in an image's `VOLUME` for as long as a Compose pod exists, as Docker does for a container that
//! restarts. Other pods lose it with the container, as in Kubernetes.

use std::path::Path;

use k8s_openapi::api::core::v1::{PodStatus, VolumeMountStatus};
use phalanx_api::image_volumes::{OF_CONTAINER, OF_POD, usable};
use phalanx_api::meta::COMPOSE_PROJECT;
use phalanx_runtime::{Isolation, Runtime, RuntimeError};

use super::{Base, has_own_images, unusable};

impl Base {
    /// Turns a container's image volumes into mounts. Returns their paths, which must be filled from the image.
    pub(super) async fn keep_image_volumes(
        &self,
        container: &str,
        isolation: &mut Isolation,
        runtime: &dyn Runtime,
    ) -> Result<Vec<String>, RuntimeError> {
        if !self.pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(COMPOSE_PROJECT)) {
            return Ok(Vec::new());
        }

        // A volume that is not filled would hide the image's files.
        let has_own_users = self.pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false));
        let can_fill = !has_own_images(runtime) && !has_own_users;
        let name = if can_fill { OF_POD } else { OF_CONTAINER };
        let paths = usable(&isolation.image_volumes);
        let status = |path: &String| VolumeMountStatus {
            name: name.to_owned(),
            mount_path: path.clone(),
            ..VolumeMountStatus::default()
        };
        self.image_volumes.lock().insert(container.to_owned(), paths.iter().map(status).collect());
        if !can_fill {
            return Ok(Vec::new());
        }

        // They come first, so that they hide none of the pod's mounts.
        for (position, path) in paths.iter().enumerate() {
            let mount = self.agent.volumes.anonymous(self.uid(), container, path).await.map_err(unusable)?;
            isolation.mounts.insert(position, mount);
            isolation.image_volumes.retain(|other| other.as_path() != Path::new(path));
        }
        Ok(paths)
    }

    /// Adds the image volumes to a pod's status. A container that an earlier agent started keeps those in `previous`.
    pub(crate) fn report_image_volumes(base: Option<&Self>, status: &mut PodStatus, previous: Option<&PodStatus>) {
        let earlier = |name: &str| {
            let previous = previous?;
            let mut all = previous.init_container_statuses.iter().chain(&previous.container_statuses).flatten();
            all.find(|container| container.name == name)?.volume_mounts.clone()
        };

        for container in status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten() {
            let own = base.and_then(|base| base.image_volumes.lock().get(&container.name).cloned());
            container.volume_mounts = own.or_else(|| earlier(&container.name)).filter(|mounts| !mounts.is_empty());
        }
    }
}
