//! Tests of the order of the steps, and of their effects on a real store.

use std::sync::Arc;

use phalanx_api::Kinds;
use phalanx_api::failover::{Fencing, SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_objects::WriteOptions;
use phalanx_objects::failover::UNFENCED_KEY;
use phalanx_store::{ReplicatedStore, store_of_one};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

async fn cluster() -> (TempDir, ReplicatedStore, Registry) {
    let dir = tempfile::tempdir().unwrap();
    let store = store_of_one(dir.path()).await.unwrap();
    let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));

    registry.ensure_bootstrap().await.unwrap();
    (dir, store, registry)
}

fn reports(server: u32, witness: u32) -> [Report; 2] {
    [("server".to_owned(), server), ("witness".to_owned(), witness)]
}

fn settings(data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": SETTINGS_NAME}, "data": data})
}

#[test]
fn a_step_runs_only_once_all_members_know_it() {
    assert_eq!(decide(0, &reports(VERSION, 0)), Decision::WaitFor("witness"));
    assert_eq!(decide(0, &reports(VERSION, 1)), Decision::Run(1));
    assert_eq!(decide(1, &reports(VERSION, 1)), Decision::WaitFor("witness"));
    assert_eq!(decide(1, &reports(VERSION, VERSION + 1)), Decision::Run(2));
    assert_eq!(decide(VERSION, &reports(VERSION + 1, VERSION + 1)), Decision::Done);
    assert_eq!(decide(VERSION, &reports(VERSION, 0)), Decision::Done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_version_follows_the_members_and_a_higher_one_is_refused() {
    let (_dir, store, registry) = cluster().await;
    for (known, waits_for) in [(0, Some("witness")), (1, Some("witness")), (VERSION, None)] {
        let waiting = advance(&registry, &store, &reports(VERSION, known)).await.unwrap();
        assert_eq!(waiting.as_deref(), waits_for);
        assert_eq!(version(&store, Consistency::Local).await.unwrap(), known);
    }
    assert_eq!(registry.failover_settings().await.unwrap().exclusive, Fencing::Off);

    store.txn(Txn::put(VERSION_KEY, (VERSION + 1).to_string())).await.unwrap();
    let refused = advance(&registry, &store, &reports(VERSION, VERSION)).await;
    assert!(matches!(refused, Err(UpgradeError::Newer { .. })), "{refused:?}");
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_fencing_becomes_a_setting_with_the_value_that_it_had() {
    for (before, after, fencing) in [
        (None, json!({"exclusive": "true"}), Fencing::NodeLease),
        (Some(json!({"evictAfter": "2m"})), json!({"evictAfter": "2m", "exclusive": "true"}), Fencing::NodeLease),
        (Some(json!({"exclusive": "false"})), json!({"exclusive": "false"}), Fencing::Off),
    ] {
        let (_dir, store, registry) = cluster().await;
        let kind = registry.kind_of(&settings(&after)).unwrap();
        store.txn(Txn::delete(UNFENCED_KEY)).await.unwrap();
        if let Some(data) = before {
            registry.create(&kind, Some(SETTINGS_NAMESPACE), settings(&data), &WriteOptions::default()).await.unwrap();
        }

        for _ in 0..2 {
            assert_eq!(registry.failover_settings().await.unwrap().exclusive, fencing);
            step_1_fencing::run(&registry, &store).await.unwrap();
        }
        assert_eq!(registry.get(&kind, Some(SETTINGS_NAMESPACE), SETTINGS_NAME).await.unwrap()["data"], after);
        assert!(store.get(UNFENCED_KEY, Consistency::Local).await.unwrap().0.is_some());
        store.shutdown().await;
    }
}
