//! The lifecycle of a ServiceCIDR, with all controllers.

use phalanx_api::{Kind, Object, Status};
use phalanx_objects::{DeleteOptions, Registry, WriteOptions};
use serde_json::json;

use super::{Cluster, WITHIN};

type Found = Result<Object, Status>;

/// Waits until a range satisfies `holds`.
async fn until(registry: &Registry, kind: &Kind, name: &str, holds: fn(Found) -> bool) {
    let held = async {
        loop {
            let mut changes = registry.store().watch("/registry/".to_owned(), String::new(), 0).expect("open");
            if holds(registry.get(kind, None, name).await) {
                return;
            }
            drop(changes.next().await);
        }
    };
    tokio::time::timeout(WITHIN, held).await.unwrap_or_else(|_| panic!("{name} is not as wanted"));
}

fn is_ready(found: Found, status: &str) -> bool {
    found.is_ok_and(|range| range["status"]["conditions"][0]["status"] == status)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_stays_until_no_service_depends_on_it() {
    let cluster = Cluster::start(0).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let (metadata, spec) = (json!({"name": "more"}), json!({"cidrs": ["203.0.113.0/24"]}));
    let range =
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": metadata, "spec": spec});
    let (metadata, spec) = (json!({"name": "web"}), json!({"clusterIP": "203.0.113.10", "ports": [{"port": 80}]}));
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec});
    let (ranges, services) = (registry.kind_of(&range).expect("served"), registry.kind_of(&service).expect("served"));
    until(registry, &ranges, "kubernetes", |found| is_ready(found, "True")).await;
    registry.create(&ranges, None, range, &options).await.expect("created");
    until(registry, &ranges, "more", |found| is_ready(found, "True")).await;
    registry.create(&services, Some("default"), service, &options).await.expect("an address of it");
    registry.delete(&ranges, None, "more", &DeleteOptions::default()).await.expect("marked");
    until(registry, &ranges, "more", |found| is_ready(found, "False")).await;
    registry.delete(&services, Some("default"), "web", &DeleteOptions::default()).await.expect("deleted");
    until(registry, &ranges, "more", |found| found.is_err_and(|status| status.http_code() == 404)).await;
    cluster.stop().await;
}
