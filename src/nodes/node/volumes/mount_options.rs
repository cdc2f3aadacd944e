//! The mount options of a PersistentVolume that no CSI driver mounts. Pure.
use k8s_openapi::api::core::v1::PersistentVolume;

use super::Cause;

/// The annotation that overrides `mountOptions`, as with a kubelet.
const LEGACY: &str = "volume.beta.kubernetes.io/mount-options";
/// The options that restrict access or make writes durable. A directory is mounted without them.
const PROTECTIONS: [&str; 6] = ["dirsync", "nodev", "noexec", "nosuid", "nosymfollow", "sync"];

/// Returns the options. Each entry may be a comma-separated list.
///
/// # Errors
/// The volume is a directory, and an option is a protection that it would not get.
pub(super) fn of(volume: &PersistentVolume) -> Result<Vec<String>, Cause> {
    let Some(spec) = &volume.spec else { return Ok(Vec::new()) };
    let legacy = volume.metadata.annotations.as_ref().and_then(|all| all.get(LEGACY));
    let options = legacy.map(|list| vec![list.clone()]).or_else(|| spec.mount_options.clone()).unwrap_or_default();

    let is_directory = spec.nfs.is_none() && !super::is_block(spec.volume_mode.as_deref());
    match PROTECTIONS.into_iter().find(|option| is_directory && has(&options, option)) {
        Some(option) => Err(Cause::Invalid(format!(
            "the mount option {option} is not supported for a directory; remove it from the PersistentVolume"
        ))),
        None => Ok(options),
    }
}

pub(super) fn has(options: &[String], wanted: &str) -> bool {
    options.iter().flat_map(|list| list.split(',')).any(|option| option.trim() == wanted)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_directory_is_not_mounted_without_the_protection_in_its_options() {
        let options = |volume: Value| of(&phalanx_api::typed_of(&volume).unwrap());
        assert!(options(json!({"spec": {"mountOptions": ["noatime,noexec"]}})).is_err());
        assert!(has(&options(json!({"spec": {"mountOptions": ["noatime, ro"]}})).unwrap(), "ro"));

        let nfs =
            json!({"metadata": {"annotations": {LEGACY: "noexec"}}, "spec": {"nfs": {"server": "a", "path": "/"}}});
        assert_eq!(options(nfs).unwrap(), ["noexec"]);
    }
}
