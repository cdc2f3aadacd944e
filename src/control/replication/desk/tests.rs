//! The exchange, on a real store.

use std::sync::Arc;

use phalanx_api::Kinds;
use phalanx_api::replication::State;
use phalanx_api::volume_data::{Phase, Place, Purpose};
use phalanx_node_control::volumes::node_of;
use phalanx_store::store_of_one;
use serde_json::{from_value, json};
use tempfile::TempDir;

use super::*;
use crate::protocol::Write;
use crate::record::Change;

/// Three nodes, and the volume `pv`, which is paired on the first two and is being restored.
async fn cluster() -> (TempDir, Registry) {
    let directory = tempfile::tempdir().unwrap();
    let registry = Registry::new(Kinds::builtin(), Arc::new(store_of_one(directory.path()).await.unwrap()));
    registry.ensure_bootstrap().await.unwrap();
    for (index, name) in ["a", "b", "c"].into_iter().enumerate() {
        let node = json!({"metadata": {"name": name}, "spec": {"podCIDRs": [format!("10.244.{index}.0/24")]}});
        registry.api::<Node>().create(None, &from_value(node).unwrap(), &WriteOptions::default()).await.unwrap();
    }

    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/pv_x"}});
    let mut volume: PersistentVolume = from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
    let place = Place { node: "a".to_owned(), path: "/pv_y".to_owned() };
    Transfer::new(Purpose::Refill, Phase::Copying, place).write_to(&mut volume);
    let first = record::first(0, 0, "a".to_owned(), "b".to_owned());
    store(&mut volume, &Record { state: State::Paired, attachment: Some("x".to_owned()), ..first });
    registry.api::<PersistentVolume>().create(None, &volume, &WriteOptions::default()).await.unwrap();
    (directory, registry)
}

async fn ask(registry: &Registry, era: u64, node: &str, change: Option<Change>) -> Option<Answer> {
    let write = change.map(|change| Write { era: 0, version: 0, change });
    exchange(registry, era, node, Exchange { volume: "pv".to_owned(), write }).await.unwrap()
}

#[tokio::test]
async fn only_one_of_two_writes_of_a_version_succeeds_and_the_volume_follows_it() {
    let (_directory, registry) = cluster().await;

    assert!(ask(&registry, 0, "b", Some(Change::TakeOver)).await.unwrap().is_written);
    assert!(!ask(&registry, 0, "a", Some(Change::Alone)).await.unwrap().is_written);
    assert!(!ask(&registry, 0, "b", Some(Change::Alone)).await.unwrap().is_written);

    let volume = registry.api::<PersistentVolume>().get(None, "pv").await.unwrap();
    assert_eq!(node_of(&volume), Some("b"));
    assert_eq!(Transfer::of(&volume).unwrap().to.node, "b");
}

#[tokio::test]
async fn another_node_can_neither_read_nor_write() {
    let (_directory, registry) = cluster().await;

    assert!(ask(&registry, 0, "c", None).await.is_none());
    assert!(ask(&registry, 0, "c", Some(Change::Erased("0-0".to_owned()))).await.is_none());

    let one = ask(&registry, 0, "a", None).await.unwrap().route.unwrap();
    let other = ask(&registry, 0, "b", None).await.unwrap().route.unwrap();
    assert_eq!((one.own, one.peer), (other.peer, other.own));
    assert_eq!((one.own.to_string().as_str(), one.secret), ("10.244.0.0", other.secret));
}

#[tokio::test]
async fn a_restored_cluster_allows_no_takeover_by_its_old_record() {
    let (_directory, registry) = cluster().await;

    let answer = ask(&registry, 7, "b", Some(Change::TakeOver)).await.unwrap();
    assert!(!answer.is_written);
    assert_eq!(Record::of(&serde_json::from_str(&answer.volume).unwrap()).unwrap().state, State::Unknown);
}

/// A stored record is data: this text must stay readable.
#[test]
fn the_first_format_of_the_record_opens() {
    let text = r#"{"era":0,"version":9,"slot":2,"bytes":1024,"primary":{"node":"a","id":"0-0"},
        "standby":{"node":"c","id":"0-7","problem":"p","reservedBytes":2048},"state":"Alone","attachment":"ab","needsComparison":true,
        "request":{"Choice":"c"},"aloneSinceS":5,"leftovers":[{"node":"b","id":"0-0","isErased":true}]}"#;
    let lead = r#"{"era":0,"version":4,"standby":["b","0-0"]}"#;
    let value = |text| serde_json::from_str::<serde_json::Value>(text).unwrap();

    assert_eq!(json!(serde_json::from_str::<Record>(text).unwrap()), value(text));
    assert_eq!(json!(serde_json::from_str::<record::Lead>(lead).unwrap()), value(lead));
}
