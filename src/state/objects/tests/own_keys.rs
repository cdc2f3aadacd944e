//! Every way to write an object protects the keys of the control plane.

use serde_json::json;

use super::policies::make;
use super::{Cluster, pod};
use crate::{Binding, WriteOptions};
use phalanx_api::runtime_class::HANDLER;
use phalanx_api::service::{ANNOUNCED, BALANCED, BALANCED_BY};
use phalanx_api::{Patch, meta};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_verb_lets_a_user_choose_what_a_node_announces() {
    let cluster = Cluster::start().await;
    let dev = cluster.registry.asked_by(json!({"username": "dev"}));
    let options = WriteOptions { by_user: true, field_manager: Some("dev".to_owned()), ..WriteOptions::default() };
    let kind = cluster.kind("services");
    let namespace = Some("default");
    let service = |address: &str, node: &str| {
        let condition = json!({"type": ANNOUNCED, "status": "True", "reason": "NodeChosen", "message": node,
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "web", "annotations": {BALANCED: address, BALANCED_BY: node}},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
            "status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": address}]}},
        })
    };
    let forged = service("192.0.2.99", "n9");

    assert_eq!(meta::annotations(&make(&dev, forged.clone()).await.unwrap()), None);
    assert!(dev.warnings()[0].contains(BALANCED));
    let written = dev.update(&kind, namespace, "web", Some("status"), forged.clone(), &options).await.unwrap();
    assert!(written["status"]["conditions"].is_null());

    let internal = WriteOptions::default();
    let assigned = service("192.0.2.1", "n1");
    let stored = cluster.registry.update(&kind, namespace, "web", Some("status"), assigned, &internal).await.unwrap();
    assert_eq!(meta::annotation(&stored, BALANCED), Some("192.0.2.1"));
    let bare = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": forged["spec"]});
    for part in [None, Some("status")] {
        for sent in [&forged, &bare] {
            let results = [
                dev.update(&kind, namespace, "web", part, sent.clone(), &options).await.unwrap(),
                dev.patch(&kind, namespace, "web", part, &Patch::Merge(sent.clone()), &options).await.unwrap(),
                dev.apply(&kind, namespace, "web", part, sent, true, &options).await.unwrap().object,
            ];
            for result in results {
                assert_eq!(meta::annotations(&result), meta::annotations(&stored));
                assert_eq!(result["status"], stored["status"]);
            }
        }
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn templates_and_bindings_cannot_set_the_keys_of_the_control_plane() {
    let cluster = Cluster::start().await;
    let annotations = json!({HANDLER: "process", meta::DISPLACED: "true", "phalanx.dev/replaces": "a", "own": "kept"});
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "u", "controller": true});
    let mut copied = pod("p");
    copied["metadata"]["annotations"] = annotations.clone();
    copied["metadata"]["ownerReferences"] = json!([owner]);
    assert_eq!(cluster.create(copied).await.unwrap()["metadata"]["annotations"], json!({"own": "kept"}));

    let metadata = json!({"annotations": annotations});
    let binding =
        Binding { namespace: "default".into(), name: "p".into(), uid: String::new(), node: "n1".into(), metadata };
    cluster.registry.bind_many(vec![binding]).await.remove(0).unwrap();
    assert_eq!(cluster.get("pods", "p").await.unwrap()["metadata"]["annotations"], json!({"own": "kept"}));
    cluster.end().await;
}
