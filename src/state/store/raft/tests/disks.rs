//! Servers whose disks are slow, hanging or full.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_with_slow_disks_elect_a_leader() {
    let write = Duration::from_millis(70);
    let mut servers = Servers::start(3).await;
    for id in 1..=3 {
        servers.stores.remove(&id).unwrap().shutdown().await;
    }
    for id in 1..=3 {
        let faults = StoreFaults::default();
        faults.slow_disk(write);
        servers.faults.insert(id, faults);
        let timings = start::ElectionTimings::for_pace(write, Duration::ZERO);
        let config = StoreConfig { timings, ..servers.config(id) };
        servers.stores.insert(id, ReplicatedStore::start(config).await.unwrap());
    }
    let leader = servers.leader(None).await;
    servers[leader].txn(Txn::put("a", "1")).await.unwrap();
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_disk_hangs_or_is_slow_lets_another_lead() {
    for mark in [LogStore::hang, LogStore::drag] {
        another_leads(mark).await;
    }
}

async fn another_leads(mark: fn(&LogStore)) {
    let servers = Servers::start(3).await;
    let hung = servers.leader(None).await;
    servers.faults[&hung].slow_disk(Duration::from_millis(600));
    // Keep writing, because a busy machine may check only after the first write has finished.
    let (end, ended) = watch::channel(false);
    let writes = tokio::spawn(write_loop(vec![servers[hung].clone()], "hung", ended));
    eventually(|| {
        mark(&servers[hung].inner.log);
        let leads = |(id, store): (&ServerId, &ReplicatedStore)| *id != hung && store.leadership().borrow().is_self;
        servers.stores.iter().any(leads).then_some(())
    })
    .await;
    servers.faults[&hung].slow_disk(Duration::ZERO);
    end.send_replace(true);
    check_acknowledged(&servers, writes.await.unwrap()).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_full_disk_yields_leadership_and_recovers() {
    let servers = Servers::start(3).await;
    let full = servers.leader(None).await;
    // A nearly full disk goes unnoticed as long as another server has space.
    servers.faults[&full].low_disk(true);
    let next = servers.leader(Some(full)).await;
    servers[next].txn(Txn::put("a", "1")).await.unwrap();
    assert!(!servers[full].status().is_stuck, "it writes down what the others do");

    // Full in the middle of writes.
    let (end, ended) = watch::channel(false);
    let others: Vec<_> = (1..=3).filter(|id| *id != next).map(|id| servers[id].clone()).collect();
    let writes = tokio::spawn(async move { write_loop(others, "full", ended).await });
    let before = servers[next].revision();
    eventually(|| (servers[next].revision() > before + 20).then_some(())).await;
    servers.faults[&full].low_disk(false);
    eventually(|| servers[full].status().read_only.is_none().then_some(())).await;
    servers.faults[&next].disk_full(true);
    let third = servers.leader(Some(next)).await;
    let before = servers[third].revision();
    eventually(|| (servers[third].revision() > before + 20).then_some(())).await;
    let refused = servers[next].txn(Txn::put("a", "3")).await;
    assert!(matches!(refused, Err(StoreError::DiskFull { server, .. }) if server == next), "{refused:?}");
    let why = refused.unwrap_err().to_string();
    assert!(why.starts_with(&format!("the store of s{next} is read-only: writing the log failed (")), "{why}");
    let status = servers[next].status();
    assert!(status.is_stuck && status.read_only.unwrap().contains("free space on the disk"));
    end.send_replace(true);
    let acknowledged = writes.await.unwrap();

    servers.faults[&next].disk_full(false);
    eventually(|| servers[next].status().read_only.is_none().then_some(())).await;
    check_acknowledged(&servers, acknowledged).await;
    converged(&servers).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_leader_does_not_reject_writes_for_its_own_low_disk() {
    let servers = Servers::start(2).await;
    let follower = servers.leader(None).await % 2 + 1;
    servers.faults[&follower].low_disk(true);
    eventually(|| servers[follower].status().read_only).await;
    let inner = &servers[follower].inner;
    let ticket = inner.requests.begin().await;
    let command = Command::Txns { request: ticket.id, txns: vec![Txn::create("new", "1")].into() };
    // As forwarded by a server that does not know the new leader yet.
    let asked = inner.propose_here(command, None).await.map(drop);
    assert!(matches!(asked, Err(Refusal::NotLeader { .. })), "{asked:?}");
    drop(ticket);
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_disks_full_rejects_new_data_but_allows_reads_and_deletes() {
    for count in [1, 3] {
        let servers = Servers::start(count).await;
        servers[1].txn(Txn::put("old", "1")).await.unwrap();
        servers.faults.values().for_each(|faults| faults.low_disk(true));
        let refused = async {
            for n in 0.. {
                // Retry until each server has searched for one with space.
                if let Err(StoreError::DiskFull { .. }) = servers[1].txn(Txn::create(format!("new/{n}"), "1")).await {
                    return;
                }
            }
        };
        tokio::time::timeout(SOON, refused).await.expect("refused");
        assert_eq!(keys(&servers[1], "old").await.len(), 1);
        assert!(servers[1].txn(Txn::put("old", "2")).await.unwrap().succeeded);
        servers[1].txn(Txn::delete("old")).await.unwrap();
        assert_eq!(keys(&servers[1], "old").await.len(), 0);

        servers.faults.values().for_each(|faults| faults.low_disk(false));
        eventually(|| servers.stores.values().all(|store| store.status().read_only.is_none()).then_some(())).await;
        servers[1].txn(Txn::create("newer", "1")).await.unwrap();
        servers.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_on_full_disk_reports_it_without_waiting_for_leader() {
    let (place, faults) = (tempfile::tempdir().unwrap(), StoreFaults::default());
    let mut config = StoreConfig::new("test", 1, "s1", "memory", place.path(), MemoryNetwork::new().transport(1));
    config.faults = faults.clone();
    let store = ReplicatedStore::start(config).await.unwrap();
    faults.disk_full(true);
    let begin = async {
        store.bootstrap().await?;
        store.wait_for_leader(SOON).await
    };
    let why = tokio::select! {
        begun = begin => panic!("nothing is written, and yet: {begun:?}"),
        why = store.takes_nothing() => why,
    };
    assert!(matches!(why, StoreError::DiskFull { server: 1, .. }), "{why}");
    assert!(why.to_string().contains(&format!("free space on the disk of {}", place.path().display())), "{why}");
    store.abort().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_on_single_server_blocks_only_writes() {
    let servers = Servers::start(1).await;
    servers[1].txn(Txn::put("a", "1")).await.unwrap();
    servers.faults[&1].disk_full(true);
    let store = servers[1].clone();
    let write = tokio::spawn(async move { store.txn(Txn::put("a", "2")).await });
    eventually(|| servers[1].status().read_only).await;
    assert_eq!(keys(&servers[1], "a").await[0].value, "1", "reads go on");
    assert!(servers[1].is_heard(), "its nodes keep their leases");
    servers.faults[&1].disk_full(false);
    write.await.unwrap().unwrap();
    assert_eq!(keys(&servers[1], "a").await[0].value, "2");
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_failure_never_stops_a_server() {
    let servers = Servers::with_snapshots(1, 50).await;
    let write = async |count: u64| {
        for n in 0..count {
            servers[1].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
        }
    };
    servers.faults[&1].no_snapshots(true);
    write(150).await;
    let status = servers[1].status();
    assert_eq!((status.snapshot_index, status.read_only), (0, None));
    servers.faults[&1].no_snapshots(false);
    write(150).await;
    eventually(|| (servers[1].status().snapshot_index > 150).then_some(())).await;

    // A snapshot from a peer that is interrupted in transit.
    let service = Service { inner: Arc::downgrade(&servers[1].inner) };
    let meta = SnapshotMeta { last_log_id: None, last_membership: Default::default() };
    let header = network::encode(&network::SnapshotHeader { vote: Vote::new_committed(99, 2), meta, from: 0 }).unwrap();
    let refused = network::RaftService::snapshot(&service, header, Box::new(&b"torn"[..])).await;
    assert!(refused.unwrap_err().contains("a damaged snapshot"));
    write(1).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsaved_snapshot_does_not_stop_server_and_can_be_resent() {
    let mut servers = Servers::with_snapshots(1, 50).await;
    for n in 0..150 {
        servers[1].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    let (sent, bytes) = newest_snapshot(&servers[1]).await;
    servers.restart(2).await;
    let service = Service { inner: Arc::downgrade(&servers[2].inner) };
    let send = async || {
        let (vote, meta) = (Vote::new_committed(99, 1), sent.meta.clone());
        let header = network::encode(&network::SnapshotHeader { vote, meta, from: 0 }).unwrap();
        network::RaftService::snapshot(&service, header, Box::new(std::io::Cursor::new(bytes.clone()))).await
    };
    // There was space when the leader asked.
    servers.faults[&2].no_snapshots(true);
    assert!(send().await.unwrap_err().contains("No space left on device"));
    servers.faults[&2].no_snapshots(false);
    let takes = [(); 2].map(|()| servers[2].inner.snapshots.takes(150, 1));
    assert_eq!(takes, [false, true], "or all of it would come again at once, and for ever");
    send().await.unwrap();
    assert!(servers[2].get("k/0", Consistency::Local).await.unwrap().0.is_some());
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_for_next_leader_when_disk_failure_stops_a_raft() {
    let servers = Servers::start(3).await;
    let broken = servers.leader(None).await;
    let next = broken % 3 + 1;
    servers[broken].txn(Txn::put("a", "1")).await.unwrap();
    let inner = &servers[broken].inner;
    inner.log.fail("a test", &std::io::Error::other("the disk is broken"));
    // The next write stops Raft.
    let _ = inner.raft.client_write(Command::Compact { upto: 0 }).await;
    eventually(|| inner.raft.metrics().borrow_watched().running_state.is_err().then_some(())).await;

    let read = inner.read_index_here().await.map(drop);
    let moved = inner.admin_here(network::Admin::TransferLeadership(next)).await;
    for told in [read, moved] {
        assert!(matches!(told, Err(Refusal::NotLeader { .. } | Refusal::Undecided)), "{told:?}");
    }
    assert_eq!(keys(&servers[next], "a").await.len(), 1);
    servers.end().await;
}
