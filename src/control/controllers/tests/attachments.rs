//! A CSI claim from its first pod to that pod's end, with all controllers. The driver's sidecars are simulated.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{
    CSINode, StorageClass, VolumeAttachment, VolumeAttachmentStatus, VolumeAttributesClass,
};
use serde_json::{Value, json};

use super::{ApiObject, Cluster, DeleteOptions, WriteOptions, pods};

async fn make<K: ApiObject>(cluster: &Cluster, object: Value) -> K {
    let object = serde_json::from_value(object).unwrap();
    cluster.registry.api::<K>().create(None, &object, &WriteOptions::default()).await.unwrap()
}

async fn end<K: ApiObject>(cluster: &Cluster, name: &str) {
    cluster.registry.api::<K>().delete(None, name, &DeleteOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_keeps_the_node_that_was_selected_for_a_claim() {
    let cluster = Cluster::start(2).await;
    cluster.control.stop().await;

    let class = json!({"metadata": {"name": "disks"}, "provisioner": "disks.example.com",
        "volumeBindingMode": "WaitForFirstConsumer"});
    make::<StorageClass>(&cluster, class).await;
    let selected = json!({"volume.kubernetes.io/selected-node": "node-0"});
    let wants = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        "storageClassName": "disks"});
    let claim = json!({"metadata": {"name": "data", "annotations": selected}, "spec": wants});
    cluster.create::<PersistentVolumeClaim>(claim).await;

    // Each node has room for one of the two pods. The one without a claim is listed first, and prefers node-0.
    let containers = json!([{"name": "c", "image": "x", "resources": {"requests": {"cpu": "3"}}}]);
    let on_first = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-0"]});
    let preferred = json!([{"weight": 100, "preference": {"matchExpressions": [on_first]}}]);
    let affinity = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}});
    let free = json!({"containers": containers, "affinity": affinity});
    cluster.create::<Pod>(json!({"metadata": {"name": "a-free"}, "spec": free})).await;
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let tied = json!({"containers": containers, "volumes": volumes});
    cluster.create::<Pod>(json!({"metadata": {"name": "b-tied"}, "spec": tied})).await;

    let _watches = cluster.next_term().await;
    let is_placed = |all: &[Pod]| pods::node_name(&all[0]).is_some();
    let placed = cluster.until::<Pod>("a node for the pod without a claim", is_placed).await;

    assert_eq!(pods::node_name(&placed[0]), Some("node-1"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_csi_volume_is_requested_attached_and_detached() {
    let cluster = Cluster::start(2).await;
    let (driver, class) = ("disks.example.com", json!({"name": "disks"}));
    let class = json!({"metadata": class, "provisioner": driver, "volumeBindingMode": "WaitForFirstConsumer"});
    make::<StorageClass>(&cluster, class).await;
    let attributes = json!({"metadata": {"name": "gold"}, "driverName": driver, "parameters": {"iops": "9000"}});
    make::<VolumeAttributesClass>(&cluster, attributes).await;
    let has = json!([{"name": driver, "nodeID": "i"}]);
    make::<CSINode>(&cluster, json!({"metadata": {"name": "node-0"}, "spec": {"drivers": has}})).await;
    let size = json!({"storage": "1Gi"});
    let wants = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": size}, "storageClassName": "disks",
        "volumeAttributesClassName": "gold"});
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let spec = json!({"containers": [{"name": "c", "image": "x"}], "volumes": volumes});
    cluster.create::<Pod>(json!({"metadata": {"name": "p"}, "spec": spec})).await;
    cluster.event("FailedScheduling", "persistentvolumeclaim \"data\" not found").await;
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data"}, "spec": wants})).await;
    let has = |claim: &PersistentVolumeClaim, key: &str| {
        claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(&format!("volume.kubernetes.io/{key}")))
    };
    let is_asked = |all: &[PersistentVolumeClaim]| has(&all[0], "selected-node") && has(&all[0], "storage-provisioner");
    let claim = cluster.until::<PersistentVolumeClaim>("a provisioner that is asked", is_asked).await.remove(0);
    let is_unrefused = |all: &[Pod]| pods::condition(&all[0], "PodScheduled").is_none();
    cluster.until::<Pod>("a pod of which nobody says that its claim is missing", is_unrefused).await;

    let reference = json!({"namespace": "default", "name": "data", "uid": claim.metadata.uid});
    let made = json!({"metadata": {"name": "pv"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": size, "claimRef": reference, "storageClassName": "disks",
        "persistentVolumeReclaimPolicy": "Delete", "csi": {"driver": driver, "volumeHandle": "h"},
        "volumeAttributesClassName": "gold",
    }});
    make::<PersistentVolume>(&cluster, made).await;
    let pod = cluster.ready_pods(1).await.remove(0);
    let status = cluster.get::<PersistentVolumeClaim>("data").await.status.unwrap();
    assert_eq!(status.current_volume_attributes_class_name.as_deref(), Some("gold"));
    end::<VolumeAttributesClass>(&cluster, "gold").await;
    let is_there = |all: &[VolumeAttachment]| !all.is_empty();
    let mut attachment = cluster.until::<VolumeAttachment>("an attachment", is_there).await.remove(0);
    assert_eq!(Some(&*attachment.spec.node_name), pods::node_name(&pod));
    attachment.status = Some(VolumeAttachmentStatus { attached: true, ..VolumeAttachmentStatus::default() });
    let attachments = cluster.registry.api::<VolumeAttachment>();
    attachments.update_status(&attachment, &WriteOptions::default()).await.unwrap();
    let says_so = |all: &[Node]| all.iter().any(|node| node.status.as_ref().unwrap().volumes_attached.is_some());
    cluster.until::<Node>("a node that has it", says_so).await;

    // An attachment that another client created, of an unknown volume.
    let source = json!({"persistentVolumeName": "other"});
    let spec = json!({"attacher": driver, "nodeName": attachment.spec.node_name, "source": source});
    make::<VolumeAttachment>(&cluster, json!({"metadata": {"name": "foreign"}, "spec": spec})).await;
    cluster.delete::<Pod>("p", None).await;
    let is_alone = |all: &[VolumeAttachment]| all.len() == 1 && all[0].metadata.name.as_deref() == Some("foreign");
    cluster.until::<VolumeAttachment>("nothing but the foreign attachment", is_alone).await;
    cluster.delete::<PersistentVolumeClaim>("data", None).await;
    let is_released =
        |all: &[PersistentVolume]| all[0].status.as_ref().is_some_and(|of| of.phase.as_deref() == Some("Released"));
    cluster.until::<PersistentVolume>("a volume that its driver may remove", is_released).await;
    assert_eq!(cluster.list::<VolumeAttributesClass>().await.len(), 1, "the volume still names it");
    end::<PersistentVolume>(&cluster, "pv").await;
    let is_gone = |all: &[VolumeAttributesClass]| all.is_empty();
    cluster.until::<VolumeAttributesClass>("no class that nobody names", is_gone).await;
    cluster.stop().await;
}
