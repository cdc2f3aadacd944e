//! StatefulSets, DaemonSets and ReplicationControllers, with the scheduler and all other controllers.

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{LimitRange, PodTemplateSpec, ReplicationController, ResourceQuota};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_objects::HISTORY;

use super::*;
use crate::quota_wakeup::Listener;
use crate::reconcile::Key;

fn all_run(image: &'static str, count: usize) -> impl Fn(&[Pod]) -> bool {
    let runs = move |pod: &Pod| {
        pods::is_ready(pod) && pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(image)
    };
    move |pods: &[Pod]| pods.len() == count && pods.iter().all(runs)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_pod_of_a_dead_node_is_recreated_and_an_update_can_be_undone() {
    let cluster = Cluster::start(3).await;
    let mut manifest = deployment("db", 3);
    manifest["spec"]["serviceName"] = json!("db");
    cluster.create::<StatefulSet>(manifest).await;
    let before = cluster.ready_pods(3).await;
    let named =
        |pods: &[Pod], name: &str| pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(name)).cloned().unwrap();
    let victim = named(&before, "db-1");
    let node = pods::node_name(&victim).unwrap().to_owned();
    let there = before.into_iter().filter(|pod| pods::node_name(pod) == Some(&node)).map(Arc::new).collect();
    nodes::node_lost(&cluster.registry, &node, there).await.unwrap();
    nodes::node_dead(&cluster.registry, &node, || true).await.unwrap();
    let is_back =
        |pods: &[Pod]| all_run("nginx:1", 3)(pods) && pods.iter().all(|pod| pods::node_name(pod) != Some(&node));
    let after = cluster.until::<Pod>("all run on other nodes", is_back).await;
    assert_ne!(named(&after, "db-1").metadata.uid, victim.metadata.uid);

    let image = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "nginx:2"}]}}}});
    cluster.patch::<StatefulSet>("db", image).await;
    cluster.until::<Pod>("the update", all_run("nginx:2", 3)).await;
    let mut revisions: Vec<ControllerRevision> = cluster.list().await;
    revisions.sort_by_key(|revision| revision.revision);
    assert_eq!(revisions.iter().map(|revision| revision.revision).collect::<Vec<_>>(), [1, 2]);
    // What `kubectl rollout undo` sends.
    let undo = Patch::Strategic(revisions[0].data.clone().unwrap().0);
    let api = cluster.registry.api::<StatefulSet>();
    api.patch(Some("default"), "db", None, &undo, &WriteOptions::default()).await.unwrap();
    cluster.until::<Pod>("the way back", all_run("nginx:1", 3)).await;
    let is_done = |sets: &[StatefulSet]| {
        let status = sets[0].status.clone().unwrap_or_default();
        status.current_revision == revisions[0].metadata.name && status.updated_replicas == Some(3)
    };
    cluster.until::<StatefulSet>("the status of the way back", is_done).await;
    assert_eq!(cluster.list::<ControllerRevision>().await.len(), 2, "the old revision is used again");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_has_its_daemon_and_pods_with_claims_and_replication_controllers_run() {
    let cluster = Cluster::start(2).await;
    let mut manifest = deployment("daemon", 1);
    manifest["spec"].as_object_mut().unwrap().remove("replicas");
    cluster.create::<DaemonSet>(manifest).await;
    cluster.ready_pods(2).await;
    let api = cluster.registry.api::<Node>();
    let known = api.get(None, "node-0").await.unwrap();
    let labels = [("kubernetes.io/hostname".to_owned(), "new".to_owned())];
    let metadata = ObjectMeta { name: Some("new".to_owned()), labels: Some(labels.into()), ..ObjectMeta::default() };
    let joined = Node { metadata, spec: None, status: None };
    let mut joined = api.create(None, &joined, &WriteOptions::default()).await.unwrap();
    joined.status = known.status;
    api.update_status(&joined, &WriteOptions::default()).await.unwrap();
    let pods = cluster.ready_pods(3).await;
    let one_each = ["new", "node-0", "node-1"].map(|node| (node.to_owned(), 1));
    assert_eq!(by_node(&pods), BTreeMap::from(one_each));

    // A daemon pod stays when its node is lost, and gets no Service traffic until the node is back.
    let there = pods.into_iter().filter(|pod| pods::node_name(pod) == Some("node-1")).map(Arc::new).collect();
    nodes::node_lost(&cluster.registry, "node-1", there).await.unwrap();
    let serves = |pod: &Pod, is_back: bool| {
        pods::failover::is_reachable(pod) == (is_back || pods::node_name(pod) != Some("node-1"))
    };
    let all_serve = |is_back| move |pods: &[Pod]| pods.len() == 3 && pods.iter().all(|pod| serves(pod, is_back));
    cluster.until::<Pod>("the daemon of the lost node is suspect", all_serve(false)).await;
    assert!(nodes::node_back(&cluster.registry, "node-1").await.unwrap());
    cluster.until::<Pod>("it serves again", all_serve(true)).await;

    let mut manifest = deployment("kept", 1);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    manifest["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    cluster.create::<StatefulSet>(manifest).await;
    cluster.ready_pods(4).await;
    let is_bound = |claims: &[PersistentVolumeClaim]| {
        let claim = claims.iter().find(|claim| claim.metadata.name.as_deref() == Some("data-kept-0")).unwrap();
        claim.spec.as_ref().unwrap().volume_name.is_some()
    };
    cluster.until::<PersistentVolumeClaim>("a claim of the pod's own", is_bound).await;

    let mut manifest = deployment("old", 2);
    manifest["spec"]["selector"] = json!({"app": "old"});
    cluster.create::<ReplicationController>(manifest).await;
    let is_ready =
        |all: &[ReplicationController]| all[0].status.as_ref().and_then(|status| status.ready_replicas) == Some(2);
    cluster.until::<ReplicationController>("two pods of a ReplicationController", is_ready).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stateful_pod_is_kept_while_its_replacement_is_invalid() {
    let cluster = Cluster::start(1).await;
    cluster.create::<StatefulSet>(deployment("db", 2)).await;
    let before = cluster.ready_pods(2).await;
    // Valid in a template, invalid in a pod.
    let template = |finalizers: Value| {
        let containers = json!([{"name": "c", "image": "nginx:2"}]);
        json!({"spec": {"template": {"metadata": {"finalizers": finalizers}, "spec": {"containers": containers}}}})
    };
    cluster.patch::<StatefulSet>("db", template(json!(["not a name"]))).await;
    cluster.event("FailedUpdate", "Pod \"db-1\" is invalid").await;
    cluster.patch::<StatefulSet>("db", json!({"spec": {"replicas": 1}})).await;
    let kept = cluster.until::<Pod>("scaling down goes on", all_run("nginx:1", 1)).await;
    assert_eq!(kept[0].metadata.uid, before[0].metadata.uid);
    cluster.patch::<StatefulSet>("db", template(Value::Null)).await;
    cluster.until::<Pod>("the corrected update", all_run("nginx:2", 1)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_gets_its_controller_flag_back_without_a_change_of_its_set() {
    let cluster = Cluster::start(1).await;
    let mut manifest = deployment("db", 1);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    manifest["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": spec}]);
    manifest["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    cluster.create::<StatefulSet>(manifest).await;
    cluster.until::<Pod>("the pod", |pods| pods.len() == 1).await;
    let owners = cluster.get::<PersistentVolumeClaim>("data-db-0").await.metadata.owner_references;
    let mut demoted = json!(owners);
    demoted[0]["controller"] = json!(false);
    cluster.patch::<PersistentVolumeClaim>("data-db-0", json!({"metadata": {"ownerReferences": demoted}})).await;
    cluster.until::<PersistentVolumeClaim>("the flag", |claims| claims[0].metadata.owner_references == owners).await;
    cluster.stop().await;
}

async fn hears(mut listener: Listener, of: &str) {
    tokio::time::timeout(WITHIN, listener.opened()).await.expect(of);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_workload_rejected_by_a_quota_is_retried_when_quota_frees_up() {
    let cluster = Cluster::start(1).await;
    let quota = json!({"metadata": {"name": "few"}, "spec": {"hard": {"pods": "1"}}});
    cluster.create::<ResourceQuota>(quota).await;
    cluster.create::<Deployment>(deployment("web", 1)).await;
    cluster.ready_pods(1).await;
    cluster.create::<Deployment>(deployment("shop", 1)).await;
    cluster
        .event("FailedCreate", "exceeded quota: few, requested: pods=1, used: pods=1, limited: pods=1 [QuotaExceeded]")
        .await;
    let listen = || cluster.watches.room.listen(&Key::from("default/shop"));
    let listener = listen();
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 0}})).await;
    hears(listener, "a pod less").await;
    let is_next = |pods: &[Pod]| {
        let name = pods.first().and_then(|pod| pod.metadata.name.as_deref()).unwrap_or_default();
        pods.len() == 1 && name.starts_with("shop-") && pods::is_ready(&pods[0])
    };
    cluster.until::<Pod>("the pod that was refused", is_next).await;

    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 1}})).await;
    let listener = listen();
    cluster.patch::<ResourceQuota>("few", json!({"spec": {"hard": {"pods": "2"}}})).await;
    hears(listener, "a place more").await;
    cluster.ready_pods(2).await;

    let listener = listen();
    let limit = json!({"type": "Container", "max": {"cpu": "1"}});
    cluster.create::<LimitRange>(json!({"metadata": {"name": "small"}, "spec": {"limits": [limit]}})).await;
    hears(listener, "another range").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrently_starting_pods_get_volumes_on_nodes_with_enough_capacity() {
    let cluster = Cluster::start(2).await;
    let mut manifest = deployment("db", 2);
    manifest["spec"]["podManagementPolicy"] = json!("Parallel");
    manifest["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    manifest["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    cluster.create::<StatefulSet>(manifest).await;
    cluster.ready_pods(2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_reports_its_lost_volume_as_soon_as_the_node_is_removed() {
    let cluster = Cluster::start(2).await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data"}, "spec": claim})).await;
    let pod = |name: &str, selector: Value| {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"containers": [{"name": "c", "image": "x"}], "volumes": volumes, "nodeSelector": selector});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    cluster.create::<Pod>(pod("first", json!({}))).await;
    let node = pods::node_name(&cluster.ready_pods(1).await[0]).unwrap().to_owned();
    // It fits nowhere, even if other pods are deleted.
    cluster.create::<Pod>(pod("late", json!({"disk": "ssd"}))).await;
    cluster.event("FailedScheduling", &format!("It is tied to {node}: ")).await;
    cluster.registry.api::<Node>().delete(None, &node, &DeleteOptions::default()).await.unwrap();
    let gone = format!("It is tied to {node}, which has its volume and is not in the cluster. What would help: ");
    cluster.event("FailedScheduling", &gone).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_scheduled_where_a_volume_is_available_for_each() {
    let cluster = Cluster::start(3).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"});
    registry.api::<StorageClass>().create(None, &serde_json::from_value(class).unwrap(), &options).await.unwrap();
    for node in ["node-1", "node-2"] {
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let volume = json!({"metadata": {"name": node}, "spec": {
            "storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "local": {"path": "/disk"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
        }});
        let volume = serde_json::from_value(volume).unwrap();
        registry.api::<PersistentVolume>().create(None, &volume, &options).await.unwrap();
    }
    let mut manifest = deployment("db", 2);
    manifest["spec"]["podManagementPolicy"] = json!("Parallel");
    let claim = json!({"storageClassName": "disks", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    manifest["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    cluster.create::<StatefulSet>(manifest).await;
    let nodes: Vec<String> = by_node(&cluster.ready_pods(2).await).into_keys().collect();
    assert_eq!(nodes, ["node-1", "node-2"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_rolls_out_on_config_change_and_rolls_back_a_failing_one() {
    let cluster = Cluster::start(2).await;
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "env"}, "data": {"a": "1"}})).await;
    let spec = json!({"maxUnavailable": "50%", "selector": {"matchLabels": {"app": "web"}}});
    cluster.create::<PodDisruptionBudget>(json!({"metadata": {"name": "b"}, "spec": spec})).await;
    let mut manifest = deployment("web", 2);
    manifest["metadata"]["annotations"] =
        json!({"phalanx.dev/auto-rollback": "true", "phalanx.dev/follow-config": "true"});
    manifest["spec"]["template"]["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "env"}}]);
    cluster.create::<Deployment>(manifest).await;
    cluster.rolled_out("web", "nginx:1").await;
    let is_counted = |budgets: &[PodDisruptionBudget]| {
        let status = budgets[0].status.clone().unwrap_or_default();
        (status.expected_pods, status.current_healthy, status.disruptions_allowed) == (Some(2), Some(2), Some(1))
    };
    cluster.until::<PodDisruptionBudget>("what the budget comes to", is_counted).await;
    let is_noted = |all: &[Deployment]| {
        all[0].metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key("phalanx.dev/config"))
    };
    cluster.until::<Deployment>("a note of its configuration", is_noted).await;

    cluster.patch::<ConfigMap>("env", json!({"data": {"a": "2"}})).await;
    cluster.event("ConfigChanged", "ConfigMap/env").await;
    cluster.until::<ReplicaSet>("a set for the new configuration", |sets| sets.len() == 2).await;
    cluster.rolled_out("web", "nginx:1").await;

    let labels = json!({"never-ready": "true"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "nginx:2"}]}});
    cluster.patch::<Deployment>("web", json!({"spec": {"progressDeadlineSeconds": 1, "template": template}})).await;
    let is_remembered = |events: &[Event]| {
        let labelled = |event: &&Event| event.metadata.labels.iter().flatten().any(|(name, _)| name == HISTORY);
        events.iter().filter(labelled).any(|event| event.reason.as_deref() == Some("DeploymentRollback"))
    };
    cluster.event("DeploymentRollback", "back to revision 2").await;
    cluster.until::<Event>("the way back among what is remembered", is_remembered).await;
    let back = cluster.rolled_out("web", "nginx:1").await;
    let conditions = back.status.unwrap().conditions.unwrap();
    assert!(conditions.iter().any(|condition| condition.type_ == "RolledBack" && condition.status == "True"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stateful_sets_and_daemon_sets_also_roll_out_on_config_change() {
    let cluster = Cluster::start(1).await;
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "env"}, "data": {"a": "1"}})).await;
    let following = |name: &str| {
        let mut manifest = deployment(name, 1);
        manifest["metadata"]["annotations"] = json!({"phalanx.dev/follow-config": "true"});
        manifest["spec"]["template"]["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "env"}}]);
        manifest
    };
    cluster.create::<StatefulSet>(following("db")).await;
    let mut daemon = following("eye");
    daemon["spec"].as_object_mut().unwrap().remove("replicas");
    cluster.create::<DaemonSet>(daemon).await;
    let has_note = |meta: &ObjectMeta| meta.annotations.iter().flatten().any(|(key, _)| key == "phalanx.dev/config");
    cluster.until::<StatefulSet>("a note of its configuration", |all| has_note(&all[0].metadata)).await;
    cluster.until::<DaemonSet>("a note of its configuration", |all| has_note(&all[0].metadata)).await;

    cluster.patch::<ConfigMap>("env", json!({"data": {"a": "2"}})).await;
    let is_new = |template: &PodTemplateSpec| template.metadata.as_ref().is_some_and(has_note);
    cluster.until::<StatefulSet>("another template", |all| is_new(&all[0].spec.as_ref().unwrap().template)).await;
    cluster.until::<DaemonSet>("another template", |all| is_new(&all[0].spec.as_ref().unwrap().template)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_evicted_by_a_taint_reports_the_reason() {
    let cluster = Cluster::start(1).await;
    // A finalizer holds the pod.
    let metadata = json!({"name": "held", "finalizers": ["example.com/look"]});
    cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "x"}]}})).await;
    cluster.ready_pods(1).await;
    let taint = Patch::Merge(json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}}));
    cluster.registry.api::<Node>().patch(None, "node-0", None, &taint, &WriteOptions::default()).await.unwrap();
    let is_told = |pods: &[Pod]| {
        let told = pods::condition(&pods[0], "DisruptionTarget");
        pods::is_terminating(&pods[0])
            && told.is_some_and(|told| told.reason.as_deref() == Some("DeletionByTaintManager"))
    };
    cluster.until::<Pod>("why it goes", is_told).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_scheduled_to_its_device_and_the_next_pod_gets_it_afterwards() {
    let cluster = Cluster::start(2).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let selector = json!({"cel": {"expression": "device.driver == 'gpu.example.com'"}});
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": [selector]}});
    registry.api::<DeviceClass>().create(None, &serde_json::from_value(class).unwrap(), &options).await.unwrap();
    let slice = json!({"metadata": {"name": "gpus"}, "spec": {
        "driver": "gpu.example.com", "nodeName": "node-1", "devices": [{"name": "gpu-0"}],
        "pool": {"name": "node-1", "generation": 1, "resourceSliceCount": 1},
    }});
    registry.api::<ResourceSlice>().create(None, &serde_json::from_value(slice).unwrap(), &options).await.unwrap();
    let devices = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]});
    let template = json!({"metadata": {"name": "one"}, "spec": {"spec": {"devices": devices}}});
    cluster.create::<ResourceClaimTemplate>(template).await;
    let pod = |name: &str, claims: &Value| {
        let containers = json!([{"name": "c", "image": "x"}]);
        json!({"metadata": {"name": name}, "spec": {"containers": containers, "resourceClaims": claims}})
    };
    let own = json!([{"name": "gpu", "resourceClaimTemplateName": "one"}]);
    cluster.create::<Pod>(pod("first", &own)).await;
    assert_eq!(pods::node_name(&cluster.ready_pods(1).await[0]), Some("node-1"));
    cluster.create::<Pod>(pod("second", &own)).await;
    cluster.event("FailedScheduling", "2 cannot allocate all claims").await;
    cluster.delete::<Pod>("first", None).await;
    let is_next = |pods: &[Pod]| {
        pods.len() == 1 && pods::is_ready(&pods[0]) && pods[0].metadata.name.as_deref() == Some("second")
    };
    cluster.until::<Pod>("the next pod has the device", is_next).await;
    cluster.until::<ResourceClaim>("the claim of the first is gone with it", |claims| claims.len() == 1).await;
    cluster.delete::<Pod>("second", None).await;
    cluster.create::<ResourceClaim>(json!({"metadata": {"name": "shared"}, "spec": {"devices": devices}})).await;
    let shared = json!([{"name": "gpu", "resourceClaimName": "shared"}]);
    for name in ["third", "fourth"] {
        cluster.create::<Pod>(pod(name, &shared)).await;
    }
    assert!(cluster.ready_pods(2).await.iter().all(|pod| pods::node_name(pod) == Some("node-1")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_manifest_reaches_its_intended_state() {
    let cluster = Cluster::start(2).await;
    for (object, _) in phalanx_api::yaml::documents(include_str!("application.yaml")).unwrap() {
        let kind = cluster.registry.kind_of(&object).unwrap();
        cluster.registry.create(&kind, Some("default"), object, &WriteOptions::default()).await.unwrap();
    }
    let deployed = |all: &[Deployment]| {
        let available = |one: &Deployment| one.status.as_ref().and_then(|status| status.available_replicas);
        all.iter().all(|one| available(one) == one.spec.as_ref().and_then(|spec| spec.replicas))
    };
    assert_eq!(cluster.until::<Deployment>("all that was deployed", deployed).await.len(), 2);
    let everywhere = |all: &[DaemonSet]| all[0].status.as_ref().and_then(|status| status.number_available) == Some(2);
    cluster.until::<DaemonSet>("a daemon on each node", everywhere).await;
    let replicated =
        |all: &[ReplicationController]| all[0].status.as_ref().and_then(|status| status.ready_replicas) == Some(3);
    cluster.until::<ReplicationController>("three workers", replicated).await;
    cluster.stop().await;
}
