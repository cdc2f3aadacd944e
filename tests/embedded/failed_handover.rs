//! A leader that leaves or stops although its successor does not take over. Only the stores run, in virtual time.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use phalanx_store::{MemoryNetwork, ReplicatedStore, ServerId, Store, StoreConfig, Txn};

/// Starts servers that all have the whole log. The first is the leader, and the second its successor.
async fn settled(count: ServerId, network: &MemoryNetwork, dir: &Path) -> Vec<ReplicatedStore> {
    let mut stores: Vec<ReplicatedStore> = Vec::new();
    for id in 1..=count {
        let name = format!("s{id}");
        let config = StoreConfig::new("test", id, name.as_str(), "memory", dir.join(&name), network.transport(id));
        config.faults.virtual_time();
        let store = ReplicatedStore::start(config).await.unwrap();

        match stores.first() {
            Some(first) => first.add_server(id, &name, "memory").await.unwrap(),
            None => store.bootstrap().await.unwrap(),
        }
        stores.push(store);
    }

    stores[0].txn(Txn::put("a", "1")).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    stores
}

fn voters(store: &ReplicatedStore) -> Vec<ServerId> {
    store.status().members.iter().filter(|member| member.voter).map(|member| member.id).collect()
}

#[tokio::test(start_paused = true)]
async fn leader_and_follower_leave_together_although_the_successor_fails() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    let stores = settled(6, &network, dir.path()).await;
    let links = network.clone();
    stores[0].before_handover(move || links.cut(2, [1, 3, 4, 5, 6]));

    let (first, last) = tokio::join!(stores[0].take_vote(1), stores[5].take_vote(6));
    first.unwrap();
    last.unwrap();

    stores[2].txn(Txn::put("a", "2")).await.unwrap();
    assert_eq!(voters(&stores[2]), [2, 3, 4, 5]);
    for store in stores {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_leader_hands_over_again_if_it_is_reelected() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    let stores = settled(2, &network, dir.path()).await;
    let is_first = AtomicBool::new(true);
    let links = network.clone();
    stores[0].before_handover(move || {
        if is_first.swap(false, Ordering::SeqCst) {
            links.cut(1, [2]);
        }
    });

    let heal = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        network.heal();
    };
    tokio::join!(stores[0].hand_over(), heal);

    assert_eq!(stores[0].status().leader, Some(2));
    for store in stores {
        store.abort().await;
    }
}
