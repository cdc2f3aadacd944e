//! Who gets a service's stable address, and who gets its pods.
use serde_json::json;

use super::*;
use crate::catalog::Catalog;
use crate::catalog::testing::{applied, ready, slice};
use crate::dns::zone::absolute;
use crate::objects::Change;

fn service(name: &str, project: &str, address: &str) -> Change {
    let labels = json!({PROJECT: project, SERVICE: "db"});
    let annotations = json!({"phalanx.dev/all-ports": (address != "None").to_string()});
    let metadata = json!({"name": name, "namespace": "shop", "labels": labels, "annotations": annotations});
    applied("Service", json!({"metadata": metadata, "spec": {"clusterIP": address}}))
}

/// The zone of `db`, whose second pod is unhealthy, with a Service `db-vip` of this project.
fn zone(project: &str) -> Zone {
    let unhealthy = json!({"addresses": ["10.0.0.2"], "conditions": {"ready": false}});
    let mut catalog = Catalog::default();
    let touched = catalog.apply([
        service("db", "app", "None"),
        service("alias", "app", "None"),
        service("db-vip", project, "10.96.0.20"),
        slice("a", "db", json!([ready("10.0.0.1"), ready("10.0.0.2")])),
        slice("b", "db-vip", json!([ready("10.0.0.1"), unhealthy])),
    ]);

    let mut zone = Zone::new("cluster.local").unwrap();
    zone.update(&catalog, &touched.services, |_| None);
    zone
}

fn ask(zone: &Zone, client: &str, name: &str) -> Vec<String> {
    let name = absolute(&format!("{name}.shop.svc.cluster.local")).unwrap();
    let Answer::Records(records) = zone.answer_to(client.parse().unwrap(), &name, RecordType::A) else { return vec![] };
    records.iter().map(|record| format!("{} {}s", record.data, record.ttl)).collect()
}

#[test]
fn only_its_own_pods_resolve_a_service_to_its_pods() {
    let zone = zone("app");

    for name in ["db", "alias", "app_db"] {
        assert_eq!(ask(&zone, "10.0.0.9", name), ["10.96.0.20 5s"], "{name}");
        assert_eq!(ask(&zone, "10.0.0.1", name), ["10.0.0.1 0s", "10.0.0.2 0s"], "{name}");
        assert_eq!(ask(&zone, "10.0.0.2", name), ["10.0.0.2 0s", "10.0.0.1 0s"], "{name}");
    }
    assert_eq!(ask(&zone, "10.0.0.2", "db-vip"), ["10.96.0.20 5s"]);
    assert_eq!(ask(&zone, "10.0.0.2", "tasks.db"), ["10.0.0.1 5s", "10.0.0.2 5s"]);
}

#[test]
fn another_projects_address_does_not_take_over_a_name() {
    assert_eq!(ask(&zone("other"), "10.0.0.9", "db"), ["10.0.0.1 5s", "10.0.0.2 5s"]);
}

#[test]
fn a_shortened_service_has_only_the_long_names_that_start_like_it() {
    let [own, foreign] = ["a", "b"].map(|letter| letter.repeat(60));
    let name = format!("{}-0123456789", "a".repeat(41));
    let metadata = json!({"name": name, "namespace": "shop", "annotations": {SPELLINGS: format!("{own},{foreign}")}});

    let mut catalog = Catalog::default();
    let touched =
        catalog.apply([applied("Service", json!({"metadata": metadata, "spec": {"clusterIP": "10.96.0.9"}}))]);
    let mut zone = zone("app");
    zone.update(&catalog, &touched.services, |_| None);

    assert_eq!(ask(&zone, "10.0.0.9", &own), ["10.96.0.9 5s"]);
    assert!(ask(&zone, "10.0.0.9", &foreign).is_empty());
    assert!(ask(&zone, "10.0.0.9", &own[1..]).is_empty());
}
