//! Adapts a new local-path volume to its node, and holds it back if it needs data first. Pure.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LocalVolumeSource, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use phalanx_api::default_class::STORAGE;
use phalanx_api::replication::MOUNTS;
use phalanx_api::volume_data::{
    DataSource, NODE_DIRECTORY, Phase, Place, Purpose, RESTORE, Transfer, annotate, annotation,
};
use phalanx_pods::volumes::{MADE, is_replicated};
use serde_json::{Value, json};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("node {0} cannot fill a volume with data, because it reports no volume directory; run the pod on another node")]
pub struct CannotFill(String);

/// Returns the volume to create in place of `volume`. It is unchanged if the node reports no volume directory. A
/// replicated volume is inside its own file system instead.
pub fn adapted(
    mut volume: PersistentVolume,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume, CannotFill> {
    let name = node.metadata.name.clone().unwrap_or_default();
    let wants_data =
        claim.spec.as_ref().and_then(DataSource::of).is_some() || annotation(&claim.metadata, RESTORE).is_some();
    let Some(directory) = annotation(&node.metadata, NODE_DIRECTORY) else {
        return if wants_data { Err(CannotFill(name)) } else { Ok(volume) };
    };

    let mount = format!("{MOUNTS}/{}", volume.metadata.name.as_deref().unwrap_or_default());
    let directory = if is_replicated(&volume) { &mount } else { directory };

    // Backup tools skip `hostPath` volumes.
    let spec = volume.spec.get_or_insert_default();
    let mut path = spec.host_path.take().unwrap_or_default().path;
    if class.parameters.as_ref().is_none_or(|parameters| !parameters.contains_key("path")) {
        let folder = Path::new(&path).file_name().unwrap_or_default();
        path = Path::new(directory).join(folder).to_string_lossy().into_owned();
    }
    spec.local = Some(LocalVolumeSource { path: path.clone(), fs_type: None });

    if wants_data {
        let to = Place { node: name, path };
        Transfer::new(Purpose::Fill, Phase::Waiting, to).write_to(&mut volume);
        // Its node then waits for the directory instead of creating one.
        annotate(&mut volume.metadata, MADE, Some("true".to_owned()));
    }
    Ok(volume)
}

/// The claim with the default class, if it was created while there was none.
pub fn with_default_class(
    claim: &PersistentVolumeClaim,
    classes: &[Arc<StorageClass>],
) -> Option<PersistentVolumeClaim> {
    let spec = claim.spec.as_ref()?;
    let has_legacy_class =
        claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(super::core::LEGACY_CLASS));
    let has_volume = spec.volume_name.as_deref().is_some_and(|name| !name.is_empty());
    if spec.storage_class_name.is_some() || has_legacy_class || has_volume {
        return None;
    }

    let classes: Vec<Value> = classes.iter().map(|class| json!({"metadata": class.metadata})).collect();
    let name = STORAGE.default_among(&classes)?;
    let mut next = claim.clone();
    next.spec.get_or_insert_default().storage_class_name = Some(name.to_owned());
    Some(next)
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::is_being_filled;
    use phalanx_pods::volumes::is_made;
    use serde_json::from_value;

    use super::*;

    fn adapt(spec: Value, parameters: Value, directory: Value) -> Result<PersistentVolume, CannotFill> {
        let volume = from_value(json!({"spec": {"hostPath": {"path": "/given/pvc-1_shop_db"}}})).unwrap();
        let claim = from_value(json!({"spec": spec})).unwrap();
        let class = from_value(json!({"provisioner": "x", "parameters": parameters})).unwrap();
        let annotations = if directory.is_null() { json!({}) } else { json!({NODE_DIRECTORY: directory}) };
        let node = from_value(json!({"metadata": {"name": "n1", "annotations": annotations}})).unwrap();
        adapted(volume, &claim, &class, &node)
    }

    #[test]
    fn a_new_volume_is_local_and_in_its_nodes_directory_if_that_has_one() {
        let spec = |parameters, directory| json!(adapt(json!({}), parameters, directory).unwrap().spec);

        assert_eq!(spec(json!({}), json!("/data/volumes")), json!({"local": {"path": "/data/volumes/pvc-1_shop_db"}}));
        assert_eq!(spec(json!({"path": "/given"}), json!("/data")), json!({"local": {"path": "/given/pvc-1_shop_db"}}));
        assert_eq!(spec(json!({}), Value::Null), json!({"hostPath": {"path": "/given/pvc-1_shop_db"}}));
    }

    #[test]
    fn a_volume_that_may_need_data_never_gets_an_empty_directory() {
        let clone = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}});
        let volume = adapt(clone.clone(), json!({}), json!("/data")).unwrap();
        assert!(is_being_filled(&volume) && is_made(&volume));

        assert_eq!(adapt(clone, json!({}), Value::Null), Err(CannotFill("n1".to_owned())));
    }

    #[test]
    fn only_a_claim_that_has_not_chosen_gets_a_later_default_class() {
        let class = |name: &str, is_default: &str| {
            let metadata =
                json!({"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": is_default}});
            Arc::new(from_value(json!({"metadata": metadata, "provisioner": "x"})).unwrap())
        };
        let classes = [class("default", "true"), class("tied", "true"), class("other", "false")];
        let assigned = |spec: Value, classes| {
            with_default_class(&from_value(json!({"spec": spec})).unwrap(), classes)?.spec?.storage_class_name
        };

        assert_eq!(assigned(json!({}), &classes[..]).as_deref(), Some("default"));
        assert_eq!(assigned(json!({}), &classes[2..]), None);
        assert_eq!(assigned(json!({"storageClassName": ""}), &classes[..]), None);
        assert_eq!(assigned(json!({"volumeName": "pv"}), &classes[..]), None);
    }
}
