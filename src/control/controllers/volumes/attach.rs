//! Decides which CSI volumes to attach to which nodes, and when to detach them.
//!
//! Pure. Rules and messages are those of Kubernetes' attach-detach controller.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume};
use k8s_openapi::api::storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::writer::until;
use phalanx_agent_api::storage::{ATTACHMENT_PREFIX, volume_name};
pub use phalanx_agent_api::storage::{attachment_name, is_attachable};
use phalanx_failover::taints::is_out_of_service;

/// After a node has not been ready for this long, its volumes are detached without waiting for it to unmount them.
const SILENT_MAX: Duration = Duration::from_secs(6 * 60);

/// Whether this controller created an attachment. It never deletes others.
pub fn is_own(attachment: &VolumeAttachment) -> bool {
    attachment.metadata.name.as_deref().is_some_and(|name| name.starts_with(ATTACHMENT_PREFIX))
}

/// The VolumeAttachment to create; `None` if the volume is not a CSI volume.
pub fn attachment(volume: &PersistentVolume, node: &str) -> Option<VolumeAttachment> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    Some(VolumeAttachment {
        metadata: ObjectMeta { name: Some(attachment_name(volume, node)), ..ObjectMeta::default() },
        spec: VolumeAttachmentSpec {
            attacher: source.driver.clone(),
            node_name: node.to_owned(),
            source: VolumeAttachmentSource {
                persistent_volume_name: volume.metadata.name.clone(),
                inline_volume_spec: None,
            },
        },
        status: None,
    })
}

/// A volume's name in the status of nodes.
pub fn name_on_nodes(volume: &PersistentVolume) -> Option<String> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    Some(volume_name(&source.driver, &source.volume_handle))
}

/// Whether the volume may be attached to several nodes at a time.
pub fn is_shared(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// The delay after which a volume that no pod of a node needs may be detached; `None` to wait until the node reports
/// that it has unmounted it.
pub fn detached_after(node: Option<&Node>, volume: &str, now: Timestamp) -> Option<Duration> {
    detached_from(node, volume, None, now)
}

/// Like [`detached_after`]. `restarted` replaces the time since which the node has not been ready.
pub(super) fn detached_from(
    node: Option<&Node>,
    volume: &str,
    restarted: Option<Timestamp>,
    now: Timestamp,
) -> Option<Duration> {
    let Some(node) = node else { return Some(Duration::ZERO) };
    let status = node.status.as_ref();
    let uses = status.and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default();
    if !uses.iter().any(|used| used == volume) || is_out_of_service(node) {
        return Some(Duration::ZERO);
    }
    let since = restarted.unwrap_or(unready_since(node)?);
    Some(until(since.checked_add(SILENT_MAX).ok()?, now))
}

pub(super) fn unready_since(node: &Node) -> Option<Timestamp> {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.find(|condition| condition.type_ == "Ready").filter(|ready| ready.status != "True")?;
    ready.last_transition_time.as_ref().map(|at| at.0)
}

/// The value of a node's `status.volumesAttached`.
pub fn attached(mut names: Vec<String>) -> Option<Vec<AttachedVolume>> {
    names.sort();
    let volumes: Vec<_> = names.into_iter().map(|name| AttachedVolume { name, device_path: String::new() }).collect();
    (!volumes.is_empty()).then_some(volumes)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use k8s_openapi::api::storage::v1::CSIDriverSpec;

    use super::*;

    fn volume(modes: Value) -> PersistentVolume {
        let spec = json!({"accessModes": modes, "csi": {"driver": "d", "volumeHandle": "h"}});
        serde_json::from_value(json!({"metadata": {"name": "pv", "uid": "v"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_attachment_is_named_per_volume_and_node() {
        let wanted = attachment(&volume(json!(["ReadWriteOnce"])), "n").unwrap();
        assert_eq!((wanted.metadata.name.as_deref(), &*wanted.spec.attacher), (Some("csi-v-n"), "d"));
        assert!(is_own(&wanted) && !is_own(&VolumeAttachment::default()));
        assert!(is_shared(&volume(json!(["ReadWriteMany"]))) && !is_shared(&volume(json!(["ReadWriteOnce"]))));
        let silent = CSIDriverSpec { attach_required: Some(false), ..CSIDriverSpec::default() };
        assert!(is_attachable(None) && !is_attachable(Some(&silent)));
    }

    #[test]
    fn a_volume_stays_attached_to_a_node_that_may_have_it_mounted() {
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().unwrap();
        let after = |ready: &str, at: &str, taint: &str, used: &str| {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": at});
            let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"volumesInUse": [used], "conditions": [condition]}});
            detached_after(Some(&serde_json::from_value(node).unwrap()), "kubernetes.io/csi/d^h", now)
        };
        let (used, early) = ("kubernetes.io/csi/d^h", "2026-01-01T00:00:00Z");
        assert_eq!(after("True", early, "a", used), None);
        assert_eq!(after("True", early, "a", "other"), Some(Duration::ZERO));
        assert_eq!(after("True", early, phalanx_api::meta::OUT_OF_SERVICE, used), Some(Duration::ZERO));
        assert_eq!(after("Unknown", early, "a", used), Some(Duration::ZERO));
        assert_eq!(after("Unknown", "2026-01-01T00:09:00Z", "a", used), Some(Duration::from_secs(300)));
        assert_eq!(detached_after(None, used, now), Some(Duration::ZERO));
    }
}
