//! A follower that restarts from an earlier copy of its directory.

use std::process::Command;

use super::*;
use crate::tests::simulation::three;

/// Restarts server 3 from a copy that lacks the last 20 writes, all of which server 2 has missed.
async fn reset_follower(network: &MemoryNetwork, dir: &Path) -> Vec<ReplicatedStore> {
    let disk = StoreFaults::default();
    let mut stores = three(network, dir, &disk).await;
    stores[2].txn(Txn::put("a", "old")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(Command::new("cp").arg("-a").args([dir.join("3"), dir.join("copy")]).status().unwrap().success());

    network.cut(2, [1, 3]);
    for n in 1..=20 {
        stores[0].txn(Txn::put("a", n.to_string())).await.unwrap();
    }
    stores.remove(2).abort().await;

    let mut config = StoreConfig::new("test", 3, "s3", "memory", dir.join("copy"), network.transport(3));
    config.known = true;
    config.faults = disk;
    stores.push(ReplicatedStore::start(config).await.unwrap());
    stores
}

async fn value(store: &ReplicatedStore) -> bytes::Bytes {
    store.get("a", Consistency::Linearizable).await.unwrap().0.unwrap().value
}

#[tokio::test(start_paused = true)]
async fn a_follower_gets_lost_entries_again_from_the_same_leader() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    let stores = reset_follower(&network, dir.path()).await;
    let term = stores[0].status().term;

    assert_eq!(value(&stores[2]).await, "20");
    stores[0].txn(Txn::put("a", "21")).await.unwrap();
    assert_eq!(stores[0].status().term, term);
    for store in stores {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_knows_of_lost_entries_elects_nobody_who_lacks_them() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    network.delay(Duration::from_millis(10));
    let stores = reset_follower(&network, dir.path()).await;

    // The only server with the writes disappears before it can send them.
    let [_, last] = stores[2].inner.log.ends();
    eventually(|| stores[2].inner.lost.rules_out(last).then_some(())).await;
    network.heal();
    network.cut(1, [2, 3]);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!stores[1..].iter().any(ReplicatedStore::is_heard));

    network.heal();
    for store in &stores {
        assert_eq!(value(store).await, "20");
    }
    for store in stores {
        store.abort().await;
    }
}
