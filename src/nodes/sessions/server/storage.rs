//! Serves agents' requests about CSI volumes, and their reports about CSI drivers.
//!
//! A node sees a volume's secrets only while one of its pods uses the volume, and reports only its own drivers. Must
//! never allow detaching a volume that a node may have mounted: the node's status lists it as in use before the node
//! learns how to mount it.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Volume};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSIDriverSpec, CSINode, CSINodeDriver, CSINodeSpec, TokenRequest, VolumeAttachment, VolumeNodeResources,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Map, Value, json};

use super::session::{Desk, WRITE_TRIES, is_on, options};
use phalanx_agent_api::references::is_mirror;
use phalanx_agent_api::storage::{DrivenVolume, StorageDriver, VolumeOf, attachment_name, is_attachable, volume_name};
use phalanx_api::Status;
use phalanx_api::names::DEFAULT_ACCOUNT;
use phalanx_node_control::volumes::{refers_to, with_bound_status};
use phalanx_objects::TokenOrder;
use phalanx_pods::volumes::{capacity, claim_of};

/// The annotation with each driver's ID for the node, as JSON.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// The conditions of a claim that are removed once its file system has been expanded.
const RESIZING: [&str; 2] = ["Resizing", "FileSystemResizePending"];

type Texts = BTreeMap<String, String>;

impl Desk {
    /// Records a node's drivers, for provisioners, attachers and the scheduler.
    pub(super) async fn storage_drivers(&self, node: &str, drivers: &[StorageDriver]) -> Result<(), Status> {
        let nodes = self.registry.api::<Node>();
        let mut written = None;
        for _ in 0..WRITE_TRIES {
            let known = nodes.get(None, node).await?;
            let next = with_drivers(&known, drivers);
            if next == known {
                written = Some(known);
                break;
            }
            let uid = known.metadata.uid.as_deref().unwrap_or_default();
            match self.guarded(node, uid).api::<Node>().update(&next, &options()).await {
                Err(status) if status.http_code() == 409 => {}
                result => {
                    written = Some(result?);
                    break;
                }
            }
        }
        let Some(owner) = written else {
            return Err(Status::internal(format!("too many conflicts while updating node {node:?}")));
        };
        self.write_csi_node(&owner, drivers).await
    }

    async fn write_csi_node(&self, node: &Node, drivers: &[StorageDriver]) -> Result<(), Status> {
        let (api, name) = (self.registry.api::<CSINode>(), node.metadata.name.clone().unwrap_or_default());
        let wanted: Vec<CSINodeDriver> = drivers.iter().map(described).collect();
        let Some(mut known) = Status::found(api.get(None, &name).await)? else {
            if wanted.is_empty() {
                return Ok(());
            }
            let owner = OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Node".to_owned(),
                name: name.clone(),
                uid: node.metadata.uid.clone().unwrap_or_default(),
                ..OwnerReference::default()
            };
            let metadata =
                ObjectMeta { name: Some(name), owner_references: Some(vec![owner]), ..ObjectMeta::default() };
            let new = CSINode { metadata, spec: CSINodeSpec { drivers: wanted } };
            return api.create(None, &new, &options()).await.map(drop);
        };
        if known.spec.drivers == wanted {
            return Ok(());
        }
        // A driver's entry is immutable, so a changed one must be removed first.
        let is_changed = |driver: &CSINodeDriver| wanted.iter().any(|new| new.name == driver.name && new != driver);
        if known.spec.drivers.iter().any(is_changed) {
            known.spec.drivers.retain(|driver| !is_changed(driver));
            known = api.update(&known, &options()).await?;
        }
        known.spec.drivers = wanted;
        api.update(&known, &options()).await.map(drop)
    }

    /// Looks up a volume of a pod that the node runs.
    async fn volume_of(&self, node: &str, of: &VolumeOf) -> Result<(Pod, Volume), Status> {
        let pod = self.registry.api::<Pod>().get(Some(&of.namespace), &of.pod).await?;
        // The node created a mirror pod itself, and must not choose what it can read.
        if pod.metadata.uid.as_deref() != Some(&of.uid) || !is_on(&pod, node) || is_mirror(&pod) {
            return Err(Status::bad_request("the pod is not assigned to this node"));
        }
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let volume = volumes.find(|volume| volume.name == of.volume).cloned();
        let volume = volume.ok_or_else(|| Status::bad_request(format!("the pod has no volume {:?}", of.volume)))?;
        Ok((pod, volume))
    }

    async fn claimed(&self, pod: &Pod, volume: &Volume) -> Result<(PersistentVolumeClaim, PersistentVolume), Status> {
        let (namespace, name) = (pod.metadata.namespace.as_deref(), claim_of(pod, volume).unwrap_or_default());
        let claim = self.registry.api::<PersistentVolumeClaim>().get(namespace, &name).await?;
        let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).unwrap_or_default();
        let volume = self.registry.api::<PersistentVolume>().get(None, &volume).await?;
        match refers_to(&volume, &claim) {
            true => Ok((claim, volume)),
            false => Err(Status::bad_request(format!("persistentvolumeclaim {name:?} is not bound"))),
        }
    }

    /// Everything that a node needs to have a driver mount a volume.
    pub(super) async fn driven_volume(&self, node: &str, of: &VolumeOf) -> Result<DrivenVolume, Status> {
        let (pod, volume) = self.volume_of(node, of).await?;
        let mut found = DrivenVolume::default();
        if let Some(inline) = &volume.csi {
            found.driver.clone_from(&inline.driver);
            found.about = self.driver(&inline.driver).await?;
            let secret = inline.node_publish_secret_ref.as_ref().map(|secret| secret.name.as_str());
            found.publish_secrets = self.storage_secret(Some(&of.namespace), secret).await?;
        } else {
            let (claim, volume) = self.claimed(&pod, &volume).await?;
            let source = volume.spec.as_ref().and_then(|spec| spec.csi.clone());
            let source = source.ok_or_else(|| Status::bad_request("this is not a CSI volume"))?;
            found.driver.clone_from(&source.driver);
            found.about = self.driver(&source.driver).await?;
            if is_attachable(found.about.as_ref()) {
                self.check_attachment(node, &volume, &mut found).await?;
                if let Some(why) = found.waits.as_ref().filter(|_| pod.metadata.deletion_timestamp.is_some()) {
                    // Otherwise the node would wait, and the pod could not terminate meanwhile.
                    return Err(Status::bad_request(why.clone()));
                }
                if found.waits.is_some() {
                    return Ok(found);
                }
            }
            self.mark_used(node, &volume_name(&source.driver, &source.volume_handle)).await?;
            for (secret, texts) in [
                (&source.node_stage_secret_ref, &mut found.stage_secrets),
                (&source.node_publish_secret_ref, &mut found.publish_secrets),
                (&source.node_expand_secret_ref, &mut found.expand_secrets),
            ] {
                let Some(secret) = secret else { continue };
                *texts = self.storage_secret(secret.namespace.as_deref(), secret.name.as_deref()).await?;
            }
            found.grown_bytes = grown(&claim, &volume);
            found.volume = Some(volume);
        }
        let asked = found.about.as_ref().and_then(|about| about.token_requests.clone()).unwrap_or_default();
        if !asked.is_empty() {
            found.tokens = Some(self.driver_tokens(&pod, &asked).await?);
        }
        Ok(found)
    }

    async fn driver(&self, name: &str) -> Result<Option<CSIDriverSpec>, Status> {
        let driver = Status::found(self.registry.api::<CSIDriver>().get(None, name).await)?;
        Ok(driver.map(|driver| driver.spec))
    }

    async fn storage_secret(&self, namespace: Option<&str>, name: Option<&str>) -> Result<Texts, Status> {
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(Texts::new()) };
        let secret = self.registry.api::<Secret>().get(namespace, name).await?;
        let data = secret.data.unwrap_or_default().into_iter();
        Ok(data.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect())
    }

    /// Checks whether the volume is attached to the node, and reads the attachment's metadata.
    async fn check_attachment(
        &self,
        node: &str,
        volume: &PersistentVolume,
        found: &mut DrivenVolume,
    ) -> Result<(), Status> {
        let name = attachment_name(volume, node);
        let attachment = Status::found(self.registry.api::<VolumeAttachment>().get(None, &name).await)?;
        let attachment = attachment.filter(|of| of.metadata.deletion_timestamp.is_none());
        if let Some(status) = attachment.as_ref().and_then(|of| of.status.as_ref()).filter(|status| status.attached) {
            found.publish_context = status.attachment_metadata.clone().unwrap_or_default();
            return Ok(());
        }
        let on_node = Status::found(self.registry.api::<CSINode>().get(None, node).await)?;
        let drivers = on_node.map(|on_node| on_node.spec.drivers).unwrap_or_default();
        let has_driver = drivers.iter().any(|driver| driver.name == found.driver);
        let why = not_attached(&found.driver, has_driver, attachment.as_ref());
        found.waits = Some(format!("it is not attached to this node yet: {why}"));
        Ok(())
    }

    /// Marks the volume as in use, so that it is not detached until the node reports that it has unmounted it.
    async fn mark_used(&self, node: &str, volume: &str) -> Result<(), Status> {
        let kind = self.registry.api::<Node>().kind()?.clone();
        let written = self.registry.update_status_from(&kind, "", node, |node| {
            let mut status = node["status"].clone();
            let mut used = status["volumesInUse"].as_array().cloned().unwrap_or_default();
            if !used.iter().any(|known| known == volume) {
                used.push(volume.into());
                status["volumesInUse"] = used.into();
            }
            Ok(status)
        });
        written.await.map(drop)
    }

    /// The pod's service account tokens, for a driver that acts with the pod's identity.
    async fn driver_tokens(&self, pod: &Pod, asked: &[TokenRequest]) -> Result<String, Status> {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (namespace, ends_with) =
            (text(&pod.metadata.namespace), (text(&pod.metadata.name), text(&pod.metadata.uid)));
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
        let account = account.filter(|name| !name.is_empty()).unwrap_or_else(|| DEFAULT_ACCOUNT.to_owned());
        let mut tokens = Map::new();
        for request in asked {
            let order = TokenOrder {
                audiences: Some(request.audience.clone()).filter(|audience| !audience.is_empty()).into_iter().collect(),
                seconds: request.expiration_seconds,
                pod: Some(ends_with.clone()),
            };
            let given = self.registry.issue_token(&namespace, &account, &order).await?;
            let token = json!({"token": given.token, "expirationTimestamp": given.expires.to_string()});
            tokens.insert(request.audience.clone(), token);
        }
        Ok(Value::Object(tokens).to_string())
    }

    /// Records in the claim that the node has expanded the volume's file system.
    pub(super) async fn volume_expanded(&self, node: &str, of: &VolumeOf) -> Result<(), Status> {
        let (pod, volume) = self.volume_of(node, of).await?;
        for _ in 0..WRITE_TRIES {
            let (claim, volume) = self.claimed(&pod, &volume).await?;
            if grown(&claim, &volume).is_none() {
                return Ok(());
            }
            let mut grown = with_bound_status(claim, &volume);
            if let Some(status) = &mut grown.status {
                status.allocated_resource_statuses = None;
                if let Some(conditions) = &mut status.conditions {
                    conditions.retain(|condition| !RESIZING.contains(&condition.type_.as_str()));
                }
            }
            match self.registry.api::<PersistentVolumeClaim>().update_status(&grown, &options()).await {
                Err(status) if status.http_code() == 409 => {}
                written => return written.map(drop),
            }
        }
        Err(Status::internal(format!("too many conflicts while updating the claim of volume {:?}", of.volume)))
    }
}

/// A message for users about why a volume is not attached to a node. `has_driver` is whether the node has reported the
/// driver.
fn not_attached(driver: &str, has_driver: bool, attachment: Option<&VolumeAttachment>) -> String {
    let status = attachment.and_then(|of| of.status.as_ref());
    let error = status.and_then(|status| status.attach_error.as_ref()?.message.clone()).unwrap_or_default();
    match attachment {
        Some(_) if !error.is_empty() => error,
        _ if !has_driver => format!("the node has no CSI driver {driver}"),
        Some(_) => format!("the external-attacher of the CSI driver {driver} has not attached it"),
        None => "it may still be attached to another node".to_owned(),
    }
}

/// The volume's size in bytes, if the claim's status does not show it yet.
fn grown(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<u64> {
    let reported = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"))?;
    let bytes = capacity(volume);
    (phalanx_pods::requests::whole(reported) < bytes).then_some(bytes).and_then(|bytes| u64::try_from(bytes).ok())
}

fn described(driver: &StorageDriver) -> CSINodeDriver {
    let keys: Vec<String> = driver.topology.keys().cloned().collect();
    CSINodeDriver {
        allocatable: (driver.volumes_max > 0).then_some(VolumeNodeResources { count: Some(driver.volumes_max) }),
        name: driver.name.clone(),
        node_id: driver.node_id.clone(),
        topology_keys: (!keys.is_empty()).then_some(keys),
    }
}

/// The node with its drivers' node IDs and topology labels.
fn with_drivers(node: &Node, drivers: &[StorageDriver]) -> Node {
    let mut next = node.clone();
    let topology = drivers.iter().flat_map(|driver| driver.topology.clone());
    let mut labels = next.metadata.labels.take().unwrap_or_default();
    labels.extend(topology);
    next.metadata.labels = Some(labels).filter(|labels| !labels.is_empty());
    let mut annotations = next.metadata.annotations.take().unwrap_or_default();
    let ids: BTreeMap<&str, &str> = drivers.iter().map(|driver| (&*driver.name, &*driver.node_id)).collect();
    match ids.is_empty() {
        true => annotations.remove(NODE_IDS),
        false => annotations.insert(NODE_IDS.to_owned(), json!(ids).to_string()),
    };
    next.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    next
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;

    #[test]
    fn volume_wait_message_names_the_blocker() {
        let attachment = |status: Value| -> VolumeAttachment {
            let spec = json!({"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "pv"}});
            serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": spec, "status": status})).unwrap()
        };
        let silent = attachment(json!({"attached": false}));
        let refused = attachment(json!({"attached": false, "attachError": {"message": "no disk is left"}}));
        assert_eq!(not_attached("d", true, Some(&refused)), "no disk is left");
        assert!(not_attached("d", true, Some(&silent)).contains("external-attacher of the CSI driver d"));
        assert_eq!(not_attached("d", false, None), "the node has no CSI driver d");
        assert!(not_attached("d", true, None).contains("another node"));
    }

    #[test]
    fn node_reports_driver_node_ids_while_drivers_are_registered() {
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "n", "labels": {"a": "b"}}})).unwrap();
        let driver = StorageDriver {
            name: "d".to_owned(),
            node_id: "i-1".to_owned(),
            volumes_max: 0,
            topology: BTreeMap::from([("topology.d/zone".to_owned(), "z".to_owned())]),
        };
        let with = with_drivers(&node, slice::from_ref(&driver));
        assert_eq!(with.metadata.annotations.as_ref().unwrap()[NODE_IDS], r#"{"d":"i-1"}"#);
        assert_eq!(with.metadata.labels.as_ref().unwrap()["topology.d/zone"], "z");
        assert_eq!(with_drivers(&with, slice::from_ref(&driver)), with);
        assert_eq!(with_drivers(&with, &[]).metadata.annotations, None);
        assert_eq!(described(&driver).allocatable, None);
    }

    #[test]
    fn claim_smaller_than_its_volume_needs_expansion() {
        let claim = |size: &str| serde_json::from_value(json!({"status": {"capacity": {"storage": size}}})).unwrap();
        let volume = serde_json::from_value(json!({"spec": {"capacity": {"storage": "2Ki"}}})).unwrap();
        assert_eq!((grown(&claim("1Ki"), &volume), grown(&claim("2Ki"), &volume)), (Some(2048), None));
    }
}
