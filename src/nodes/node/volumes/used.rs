//! Which of a pod's volumes are prepared: as with a kubelet, only those that one of its containers uses.
//!
//! Charts list volumes that they mount only for some settings, and whose Secret or driver may not exist. Pure.

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, Volume, VolumeDevice, VolumeMount};

use crate::disk::containers;

/// The volumes to prepare, in the order of the spec.
pub(super) fn needed(pod: &Pod) -> impl Iterator<Item = &Volume> {
    listed(pod).filter(|volume| is_needed(pod, volume))
}

/// The others.
pub(super) fn unneeded(pod: &Pod) -> impl Iterator<Item = &Volume> {
    listed(pod).filter(|volume| !is_needed(pod, volume))
}

fn listed(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

fn is_needed(pod: &Pod, volume: &Volume) -> bool {
    let ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let mut added = ephemeral.flat_map(|of| names(&of.volume_mounts, &of.volume_devices, &of.env));

    // Only a new sandbox can mount a tmpfs, so it does that for ephemeral containers that may come later.
    let is_in_memory = volume.empty_dir.as_ref().is_some_and(super::in_memory);
    is_in_memory || from_the_start(pod, &volume.name) || added.any(|used| used == volume.name)
}

/// Whether an init container or a regular one uses the volume.
pub(super) fn from_the_start(pod: &Pod, volume: &str) -> bool {
    containers(pod).flat_map(by).any(|used| used == volume)
}

/// The names of the volumes that a container uses.
pub(super) fn by(container: &Container) -> impl Iterator<Item = &str> {
    names(&container.volume_mounts, &container.volume_devices, &container.env)
}

fn names<'a>(
    mounts: &'a Option<Vec<VolumeMount>>,
    devices: &'a Option<Vec<VolumeDevice>>,
    env: &'a Option<Vec<EnvVar>>,
) -> impl Iterator<Item = &'a str> {
    let mounts = mounts.iter().flatten().map(|mount| &mount.name);
    let devices = devices.iter().flatten().map(|device| &device.name);
    let files =
        env.iter().flatten().filter_map(|var| Some(&var.value_from.as_ref()?.file_key_ref.as_ref()?.volume_name));
    mounts.chain(devices).chain(files).map(String::as_str)
}
