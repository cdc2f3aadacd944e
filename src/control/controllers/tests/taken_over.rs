//! The endpoints of pods that are deleted on a lost node.

use phalanx_api::meta::SILENT_REPLICAS;
use phalanx_api::replication::PROVISIONER;
use phalanx_failover::taints::is_lost;

use super::*;
use crate::pods::volumes::PROVISIONED_BY;

/// Creates a volume and its claim, and waits until the controllers know them.
async fn claim(cluster: &Cluster, name: &str, provisioner: &str) {
    let size = json!({"storage": "1Gi"});
    let modes = json!(["ReadWriteOnce"]);
    let volume = json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: provisioner}},
        "spec": {"capacity": size, "accessModes": modes, "hostPath": {"path": "/data"}},
    });
    let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
    cluster.registry.api().create(None, &volume, &WriteOptions::default()).await.unwrap();

    let spec =
        json!({"volumeName": name, "storageClassName": "", "accessModes": modes, "resources": {"requests": size}});
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": {"name": name}, "spec": spec})).await;

    let Watches { claims, volumes, .. } = &cluster.watches;
    let is_known = |_: &[Node]| {
        volumes.informer().get(name).is_some() && claims.informer().get(&format!("default/{name}")).is_some()
    };
    cluster.until("the claim is known", is_known).await;
}

/// Runs a pod with the claim of its name, and returns its address.
async fn run(cluster: &Cluster, name: &str, node: &str) -> String {
    let spec = json!({
        "nodeName": node, "hostname": name, "subdomain": "headless", "containers": [{"name": "c", "image": "x"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}],
    });
    cluster.create::<Pod>(json!({"metadata": {"name": name, "labels": {"app": "db"}}, "spec": spec})).await;
    cluster.until::<Pod>("all pods are ready", |all| all.iter().all(pods::is_ready)).await;

    cluster.get::<Pod>(name).await.status.unwrap().pod_ip.unwrap()
}

async fn remove(cluster: &Cluster, name: &str) {
    let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    cluster.registry.api::<Pod>().delete(Some("default"), name, &at_once).await.unwrap();
}

/// Waits until both Services have exactly these endpoints, and this list of addresses whose connections end.
async fn until_shown(cluster: &Cluster, conditions: Value, silent: Option<&str>) {
    let is_shown = |slice: &EndpointSlice| {
        let slice = json!(slice);
        let endpoints = slice["endpoints"].as_array().into_iter().flatten();
        let found: BTreeMap<_, _> =
            endpoints.map(|one| (one["addresses"][0].as_str().unwrap(), &one["conditions"])).collect();

        json!(found) == conditions && slice["metadata"]["annotations"][SILENT_REPLICAS].as_str() == silent
    };
    let in_both = |slices: &[EndpointSlice]| {
        ["virtual-", "headless-"].iter().all(|prefix| {
            slices.iter().any(|slice| slice.metadata.name.as_ref().unwrap().starts_with(prefix) && is_shown(slice))
        })
    };
    cluster.until(&format!("{conditions} with {silent:?}"), in_both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_pod_with_a_replicated_volume_stays_as_replaced_and_only_while_its_node_is_lost() {
    let cluster = Cluster::start(2).await;
    let spec = json!({"selector": {"app": "db"}, "ports": [{"port": 5432}]});
    let mut headless = spec.clone();
    headless["clusterIP"] = "None".into();
    headless["publishNotReadyAddresses"] = true.into();
    cluster.create::<Service>(json!({"metadata": {"name": "virtual"}, "spec": spec})).await;
    cluster.create::<Service>(json!({"metadata": {"name": "headless"}, "spec": headless})).await;

    claim(&cluster, "replicated", PROVISIONER).await;
    claim(&cluster, "other", "disks.example.com").await;
    let old = run(&cluster, "replicated", "node-0").await;
    run(&cluster, "other", "node-0").await;

    nodes::node_lost(&cluster.registry, "node-0", Vec::new()).await.unwrap();
    let is_known = |_: &[Node]| cluster.watches.nodes.informer().get("node-0").is_some_and(|node| is_lost(&node));
    cluster.until("the loss is known", is_known).await;
    remove(&cluster, "other").await;
    remove(&cluster, "replicated").await;
    let new = run(&cluster, "replicated", "node-1").await;

    let serving = json!({"ready": true, "serving": true, "terminating": false});
    let replaced = json!({"ready": false, "serving": false, "terminating": true});
    until_shown(&cluster, json!({&old: replaced, &new: serving}), Some(&format!("{old},replaced:{old}"))).await;

    nodes::node_back(&cluster.registry, "node-0").await.unwrap();
    until_shown(&cluster, json!({&new: serving}), None).await;

    remove(&cluster, "replicated").await;
    until_shown(&cluster, json!({}), None).await;
    cluster.stop().await;
}
