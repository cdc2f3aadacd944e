//! Simulates whole control planes under faults in virtual time. `tools/sim` defines the faults and the invariants. Also
//! has regression tests for what it found.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use phalanx_sim::Plan;

use crate::{
    Consistency, ElectionTimings, MemoryNetwork, ReplicatedStore, ServerId, Store, StoreConfig, StoreFaults, Txn,
};

/// The duration of faults for each seed. `tools/sim` describes longer runs.
const FAULTS: Duration = Duration::from_secs(2);
const SOON: Duration = Duration::from_secs(60);
/// The leader's lease after an acknowledgment.
const SILENCE_MS: u64 = 60;

#[test]
fn invariants_hold_under_faults_with_fixed_and_random_seed() {
    for seed in [1, phalanx_sim::fresh_seed()] {
        let report = phalanx_sim::run(Plan::new(seed, FAULTS)).unwrap();
        println!("{report}");
        assert!(report.broken.is_empty(), "{report}");
        assert!(report.counts.contains_key("writes"), "{report}");
    }
}

#[test]
fn invariants_hold_during_and_after_fault_storm() {
    let plan = Plan { calm: Duration::from_secs(3_600), ..Plan::new(2, SOON / 3) };
    let report = phalanx_sim::run(plan).unwrap();
    assert!(report.broken.is_empty() && report.elapsed >= plan.faults, "{report}");
}

async fn server(network: &MemoryNetwork, dir: &Path, id: ServerId, known: bool) -> ReplicatedStore {
    let (dir, faults) = (dir.join(id.to_string()), StoreFaults::default());
    faults.virtual_time();
    // The second server starts elections almost at once. No lease depends on it.
    let max_ms = if id == 2 { 20 } else { SILENCE_MS };
    let mut config = StoreConfig::new("test", id, format!("s{id}"), "memory", dir, network.transport(id));
    config.timings = ElectionTimings { heartbeat_ms: 9, min_ms: max_ms - 1, max_ms };
    config.leader_silence_ms = Some(SILENCE_MS);
    config.known = known;
    config.faults = faults;
    ReplicatedStore::start(config).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn restarted_server_does_not_vote_while_its_leader_relies_on_it() {
    let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let first = server(&network, dir.path(), 1, false).await;
    first.bootstrap().await.unwrap();
    first.wait_for_leader(SOON).await.unwrap();
    let second = server(&network, dir.path(), 2, false).await;
    first.add_server(2, "s2", "memory").await.unwrap();
    let third = server(&network, dir.path(), 3, false).await;
    first.add_server(3, "s3", "memory").await.unwrap();
    first.txn(Txn::put("a", "1")).await.unwrap();
    // It has all of the log, and could lead.
    assert!(second.get("a", Consistency::Linearizable).await.unwrap().0.is_some());
    assert!(first.is_heard());

    network.cut(1, [2, 3]);
    third.abort().await;
    let third = server(&network, dir.path(), 3, true).await;
    let mut waited_ms = 0;
    while !second.is_heard() && !third.is_heard() {
        assert!(waited_ms < 10_000, "nobody is elected");
        waited_ms += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!first.is_heard(), "two lead after {waited_ms} ms");
    for store in [first, second, third] {
        store.abort().await;
    }
}

/// Three servers with default timings on a shared disk. The first is the leader.
pub async fn three(network: &MemoryNetwork, dir: &Path, disk: &StoreFaults) -> Vec<ReplicatedStore> {
    several(3, network, dir, disk).await
}

/// Like [`three`], with `count` servers.
pub async fn several(count: ServerId, network: &MemoryNetwork, dir: &Path, disk: &StoreFaults) -> Vec<ReplicatedStore> {
    let disks: Vec<StoreFaults> = (0..count).map(|_| disk.clone()).collect();
    on_disks(&disks, network, dir).await
}

/// One server on each of these disks.
pub async fn on_disks(disks: &[StoreFaults], network: &MemoryNetwork, dir: &Path) -> Vec<ReplicatedStore> {
    let mut stores: Vec<ReplicatedStore> = Vec::new();
    for (id, disk) in (1..).zip(disks) {
        disk.virtual_time();
        let (name, at) = (format!("s{id}"), dir.join(id.to_string()));
        let mut config = StoreConfig::new("test", id, name.as_str(), "memory", at, network.transport(id));
        config.faults = disk.clone();
        let store = ReplicatedStore::start(config).await.unwrap();
        match stores.first() {
            Some(first) => first.add_server(id, &name, "memory").await.unwrap(),
            None => {
                store.bootstrap().await.unwrap();
                store.wait_for_leader(SOON).await.unwrap();
            }
        }
        stores.push(store);
    }
    stores
}

#[tokio::test(start_paused = true)]
async fn bare_quorum_continues_when_a_joining_server_disappears() {
    for count in [1, 3] {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = several(count, &network, dir.path(), &disk).await;
        let (enough, others) = stores.split_at(stores.len() / 2 + 1);
        for store in others {
            store.abort().await;
        }
        // Wait until their last responses are old.
        tokio::time::sleep(Duration::from_secs(1)).await;
        // The second time, the outcome is already known.
        for n in 0..2 {
            assert!(enough[0].add_server(4, "s4", "memory").await.is_err(), "nobody runs there");
            enough[0].txn(Txn::put("a", n.to_string())).await.unwrap();
        }
        enough[0].remove_server(4).await.unwrap();
        assert!(enough[0].status().members.iter().all(|member| member.id != 4));
        for store in enough {
            store.abort().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dead_leader_is_replaced_as_soon_as_no_server_relies_on_it() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    stores[0].txn(Txn::put("a", "1")).await.unwrap();
    let ended = tokio::time::Instant::now();
    stores[0].abort().await;
    while !stores[1..].iter().any(ReplicatedStore::is_heard) {
        assert!(ended.elapsed() < SOON, "nobody is elected");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let usual = ElectionTimings::default();
    // Raft alone would wait this long, plus up to another election timeout.
    let waited = ended.elapsed();
    assert!(waited < Duration::from_millis(usual.max_ms + usual.min_ms), "{waited:?}");
    for store in &stores[1..] {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_stopping_last_does_not_wait_for_others() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    stores[0].txn(Txn::put("a", "1")).await.unwrap();
    for store in &stores[1..] {
        store.abort().await;
    }
    assert!(stores[0].leadership().borrow().is_self);
    let begun = tokio::time::Instant::now();
    stores[0].hand_over().await;
    let waited = begun.elapsed();
    assert!(waited < Duration::from_millis(ElectionTimings::default().max_ms), "{waited:?}");
    stores[0].abort().await;
}

#[tokio::test(start_paused = true)]
async fn leader_transfers_to_another_server_if_successor_just_stopped() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    stores[0].txn(Txn::put("a", "1")).await.unwrap();
    // Both others have all of the log then, and the second is first in line.
    tokio::time::sleep(Duration::from_millis(ElectionTimings::default().heartbeat_ms)).await;
    stores[1].abort().await;
    let begun = tokio::time::Instant::now();
    stores[0].hand_over().await;
    while !stores[2].is_heard() {
        assert!(begun.elapsed() < SOON, "the old one leads on");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for store in [&stores[0], &stores[2]] {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_stays_under_writes_when_disks_are_slower_than_election_timeout() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    let leader = &stores[0];
    leader.txn(Txn::put("a", "before")).await.unwrap();
    disk.slow_disk(2 * Duration::from_millis(ElectionTimings::default().max_ms));
    let writes = async {
        for n in 0..5 {
            leader.txn(Txn::put("a", n.to_string())).await.unwrap();
        }
    };
    let looks = async {
        for passed_ms in (0..).step_by(10) {
            assert!(leader.is_heard(), "not after {passed_ms} ms");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = writes => {}
        () = looks => {}
    }
    for store in stores {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_elected_when_disks_have_become_slower_than_election_timeout() {
    // Each case lists the write times of the two surviving servers.
    for writes_ms in [[100, 100], [900, 900], [0, 300], [300, 0]] {
        let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
        let disks: [StoreFaults; 3] = Default::default();
        let stores = on_disks(&disks, &network, dir.path()).await;
        stores[0].txn(Txn::put("a", "1")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(ElectionTimings::default().heartbeat_ms)).await;
        network.delay(Duration::from_millis(1));
        let writes = writes_ms.map(Duration::from_millis);
        disks[1..].iter().zip(writes).for_each(|(disk, write)| disk.slow_disk(write));
        stores[0].abort().await;
        // Two votes and the new leader's first entry are written in sequence.
        let deadline = tokio::time::Instant::now() + 3 * writes[0].max(writes[1]) + Duration::from_millis(500);
        while !stores[1..].iter().any(ReplicatedStore::is_heard) {
            assert!(tokio::time::Instant::now() < deadline, "{writes:?}: nobody is elected");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        for store in stores {
            store.abort().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_elected_and_stable_despite_late_responses() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    stores[0].txn(Txn::put("a", "before")).await.unwrap();
    // The round trip exceeds the heartbeat interval, and with both disks a vote exceeds the minimum election timeout.
    let usual = ElectionTimings::default();
    let (way, write) = (Duration::from_millis(25), Duration::from_millis(20));
    assert!(2 * way > Duration::from_millis(usual.heartbeat_ms));
    assert!(2 * (way + write) > Duration::from_millis(usual.min_ms));
    network.delay(way);
    disk.slow_disk(write);
    network.cut(1, [2, 3]);

    let mut waited_ms = 0;
    let next = loop {
        if let Some(next) = stores[1..].iter().find(|store| store.is_heard()) {
            break next;
        }
        assert!(waited_ms < 5_000, "nobody is elected");
        waited_ms += 5;
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let term = next.status().term;
    tokio::time::sleep(Duration::from_secs(3)).await;
    next.txn(Txn::put("a", "after")).await.unwrap();
    assert_eq!(next.status().term, term, "another election");
    for store in stores {
        store.abort().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_tracks_quorum_silence_and_is_notified_before_stepping_down() {
    let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
    let stores = three(&network, dir.path(), &disk).await;
    let mut next = stores[1].leadership();
    let told = Arc::new(AtomicBool::new(false));
    let (tell, others) = (told.clone(), next.clone());
    stores[0].before_handover(move || tell.store(!others.borrow().is_self, Ordering::SeqCst));
    stores[0].transfer_leadership(2).await.unwrap();
    assert!(told.load(Ordering::SeqCst), "before the next one leads");
    assert_eq!(stores[0].heard_ago(), None);

    tokio::time::timeout(SOON, next.wait_for(|now| now.is_self)).await.expect("in time").expect("it runs");
    stores[1].txn(Txn::put("a", "1")).await.unwrap();
    assert!(stores[1].heard_ago().is_some());
    network.cut(2, [1, 3]);
    let cut = tokio::time::Instant::now();
    while let Some(ago) = stores[1].heard_ago() {
        assert!(ago >= cut.elapsed(), "{ago:?}, and cut off {:?} ago", cut.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for store in stores {
        store.abort().await;
    }
}
