//! Computes the parameters of the CSI calls for one volume of a pod. Pure; the rules and messages are the kubelet's.
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::calls::{Capabilities, StringMap, VolumeParams, access_mode, block_capability, mount_capability};
use crate::volumes::projection::fs_group;
use phalanx_agent_api::storage::DrivenVolume;
use phalanx_pods::volumes::is_block;

/// The prefix of the pod information keys in the volume context.
const POD_INFO: &str = "csi.storage.k8s.io";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Order {
    pub driver: String,
    /// The name of the PersistentVolume, or of the pod's inline volume.
    pub name: String,
    /// Whether the volume has a claim. Only such volumes are staged.
    pub is_claimed: bool,
    /// Whether it is a raw block volume, to which `fsGroup` does not apply.
    pub is_block: bool,
    pub for_node: VolumeParams,
    pub for_pod: VolumeParams,
    pub read_only: bool,
    /// The `fsGroup`, if the agent must apply it because the driver does not.
    pub group: Option<u32>,
    /// The secrets for `NodePublishVolume`.
    pub secrets: StringMap,
}

/// The hex SHA-256 that the kubelet uses in handles and directory names.
pub fn hash(text: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    hex::encode(digest)
}

/// # Errors
/// A user-facing message.
pub fn order(pod: &Pod, volume: &Volume, found: &DrivenVolume, capabilities: Capabilities) -> Result<Order, String> {
    let about = found.about.clone().unwrap_or_default();
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let mut order = Order { driver: found.driver.clone(), secrets: found.publish_secrets.clone(), ..Order::default() };
    let (handle, fs_type, attributes, options, modes);
    if let Some(inline) = &volume.csi {
        let lives = about.volume_lifecycle_modes.as_deref().unwrap_or_default();
        if !lives.iter().any(|mode| mode == "Ephemeral") {
            return Err(format!("volume mode \"Ephemeral\" not supported by driver {}", found.driver));
        }
        handle = format!("csi-{}", hash(&format!("{uid}{}", volume.name)));
        (fs_type, attributes) = (inline.fs_type.clone(), inline.volume_attributes.clone());
        (options, modes) = (Vec::new(), vec!["ReadWriteOnce".to_owned()]);
        order.name.clone_from(&volume.name);
        order.read_only = inline.read_only == Some(true);
    } else {
        let spec = found.volume.as_ref().and_then(|found| found.spec.clone()).unwrap_or_default();
        let Some(source) = spec.csi else { return Err("its PersistentVolume names no driver".to_owned()) };
        order.is_block = is_block(spec.volume_mode.as_deref());
        handle = source.volume_handle;
        (fs_type, attributes) = (source.fs_type, source.volume_attributes);
        (options, modes) = (spec.mount_options.unwrap_or_default(), spec.access_modes.unwrap_or_default());
        order.name = found.volume.as_ref().and_then(|found| found.metadata.name.clone()).unwrap_or_default();
        order.is_claimed = true;
        order.read_only = volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true));
    }
    let fs_type = fs_type.unwrap_or_default();
    let may_give = match about.fs_group_policy.as_deref() {
        Some("None") => false,
        Some("File") => true,
        _ => !fs_type.is_empty() && modes.iter().any(|mode| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod"),
    };
    let group = fs_group(pod);
    order.group = group.filter(|_| may_give && !capabilities.applies_group && !order.read_only && !order.is_block);
    let mode = access_mode(modes.first().map_or("ReadWriteOnce", String::as_str), capabilities);
    order.for_node = VolumeParams {
        handle,
        capability: match order.is_block {
            true => block_capability(mode),
            false => mount_capability(&fs_type, &options, group.filter(|_| capabilities.applies_group), mode),
        },
        publish_context: found.publish_context.clone(),
        context: attributes.unwrap_or_default(),
    };
    order.for_pod = order.for_node.clone();
    let context = &mut order.for_pod.context;
    if about.pod_info_on_mount == Some(true) {
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
        for (name, value) in [
            ("pod.name", pod.metadata.name.clone().unwrap_or_default()),
            ("pod.namespace", pod.metadata.namespace.clone().unwrap_or_default()),
            ("pod.uid", uid),
            ("serviceAccount.name", account.unwrap_or_default()),
            ("ephemeral", volume.csi.is_some().to_string()),
        ] {
            context.insert(format!("{POD_INFO}/{name}"), value);
        }
    }
    if let Some(tokens) = &found.tokens {
        let place = if about.service_account_token_in_secrets == Some(true) { &mut order.secrets } else { context };
        place.insert(format!("{POD_INFO}/serviceAccount.tokens"), tokens.clone());
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn found(about: Value, modes: Value) -> DrivenVolume {
        let source = json!({"driver": "d", "volumeHandle": "h", "fsType": "ext4", "volumeAttributes": {"a": "1"}});
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"csi": source, "accessModes": modes, "mountOptions": ["noatime"]}});
        serde_json::from_value(json!({"driver": "d", "about": about, "volume": volume, "tokens": "{}"})).unwrap()
    }

    fn pod() -> Pod {
        let spec = json!({"containers": [], "serviceAccountName": "runner", "securityContext": {"fsGroup": 7}});
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap()
    }

    fn volume(of: Value) -> Volume {
        serde_json::from_value(of).unwrap()
    }

    #[test]
    fn driver_gets_pod_info_when_requested() {
        let claimed = volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
        let plain =
            order(&pod(), &claimed, &found(json!({}), json!(["ReadWriteOnce"])), Capabilities::default()).unwrap();
        assert_eq!((&*plain.name, &*plain.for_pod.handle, plain.group), ("pv", "h", Some(7)));
        assert_eq!(plain.for_node.context.len(), 1);
        let asking = found(json!({"podInfoOnMount": true, "serviceAccountTokenInSecrets": true}), json!([]));
        let asking = order(&pod(), &claimed, &asking, Capabilities::default()).unwrap();
        let context = &asking.for_pod.context;
        assert_eq!(
            (&*context["csi.storage.k8s.io/pod.uid"], &*context["csi.storage.k8s.io/ephemeral"]),
            ("u", "false")
        );
        assert_eq!(asking.for_node.context.len(), 1, "it is the same for all pods");
        assert_eq!(asking.secrets["csi.storage.k8s.io/serviceAccount.tokens"], "{}");
    }

    #[test]
    fn fs_group_follows_driver_policy() {
        let claimed = volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
        let group = |policy: Value, modes: Value, capabilities: Capabilities| {
            order(&pod(), &claimed, &found(json!({"fsGroupPolicy": policy}), modes), capabilities).unwrap().group
        };
        let shared = json!(["ReadWriteMany"]);
        assert_eq!(group(Value::Null, shared.clone(), Capabilities::default()), None);
        assert_eq!(group("File".into(), shared.clone(), Capabilities::default()), Some(7));
        assert_eq!(group("None".into(), json!(["ReadWriteOnce"]), Capabilities::default()), None);
        assert_eq!(group(Value::Null, json!(["ReadWriteOncePod"]), Capabilities::default()), Some(7));
        assert_eq!(group("File".into(), shared, Capabilities { applies_group: true, ..Capabilities::default() }), None);
    }

    #[test]
    fn block_volume_has_no_filesystem_or_fs_group() {
        let claimed = volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
        let mut found = found(json!({"fsGroupPolicy": "File"}), json!(["ReadWriteOnce"]));
        found.volume.as_mut().unwrap().spec.as_mut().unwrap().volume_mode = Some("Block".to_owned());
        let order = order(&pod(), &claimed, &found, Capabilities::default()).unwrap();
        assert!(order.is_block && order.group.is_none());
        // `block: {}` and `access_mode: {mode: SINGLE_NODE_WRITER}`.
        assert_eq!(prost::Message::encode_to_vec(&order.for_pod.capability), [0x0a, 0, 0x1a, 2, 0x08, 1]);
    }

    #[test]
    fn inline_volume_requires_driver_with_ephemeral_support() {
        let inline = volume(json!({"name": "v", "csi": {"driver": "d", "readOnly": true}}));
        let with_modes = |modes: Value| {
            order(&pod(), &inline, &found(json!({"volumeLifecycleModes": modes}), json!([])), Capabilities::default())
        };
        assert!(with_modes(json!(["Persistent"])).unwrap_err().contains("not supported by driver d"));
        let order = with_modes(json!(["Ephemeral"])).unwrap();
        assert_eq!((&*order.name, order.read_only, order.is_claimed), ("v", true, false));
        // The driver knows a mounted volume by this handle, so it must never change.
        assert_eq!(order.for_pod.handle, "csi-e6184ce10e266134fdcfa401e8f1a95005bcd4f18d16b62b757323e2833fe9a9");
    }
}
