//! Lagging followers: what the leader retains for them, for how long, and how they catch up.

use bytes::Bytes;
use futures::future::join_all;

use super::*;

/// Holds back requests for as long as a test wants.
struct Gate {
    came: AtomicU64,
    /// The number of requests that may pass.
    goes: watch::Sender<u64>,
}

impl Gate {
    fn new() -> Gate {
        Gate { came: AtomicU64::new(0), goes: watch::channel(u64::MAX).0 }
    }

    fn came(&self) -> u64 {
        self.came.load(Ordering::SeqCst)
    }

    /// Releases all waiting requests, and holds back later ones.
    fn hold(&self) {
        self.goes.send_replace(self.came());
    }

    fn open(&self) {
        self.goes.send_replace(u64::MAX);
    }

    async fn pass(&self) {
        let number = self.came.fetch_add(1, Ordering::SeqCst) + 1;
        let mut goes = self.goes.subscribe();
        // The gate lives as long as the transport.
        let _ = goes.wait_for(|goes| *goes >= number).await;
    }
}

/// The leader's transport to the other servers.
struct Way {
    network: Arc<dyn RaftTransport>,
    entries: Gate,
    snapshots: Gate,
    /// How many bytes were left out of each snapshot.
    left_out: Mutex<Vec<u64>>,
    /// Drops the next response to a snapshot.
    loses_answer: AtomicBool,
}

impl Way {
    fn new(network: Arc<dyn RaftTransport>) -> Arc<Way> {
        let (entries, snapshots) = (Gate::new(), Gate::new());
        Arc::new(Way { network, entries, snapshots, left_out: Mutex::default(), loses_answer: AtomicBool::default() })
    }
}

#[async_trait]
impl RaftTransport for Way {
    fn serve(&self, service: Arc<dyn network::RaftService>) {
        self.network.serve(service);
    }

    fn stop(&self) {
        self.network.stop();
    }

    async fn call(&self, peer: &Peer, request: Bytes, deadline: Duration) -> Result<Bytes, TransportError> {
        let has_entries = matches!(network::decode(&request), Ok(Request::Append(rpc)) if !rpc.entries.is_empty());
        if has_entries {
            self.entries.pass().await;
        }
        self.network.call(peer, request, deadline).await
    }

    async fn send_snapshot(
        &self,
        peer: &Peer,
        header: Bytes,
        body: network::SnapshotBody,
        deadline: Duration,
    ) -> Result<Bytes, TransportError> {
        self.snapshots.pass().await;
        let announced: network::SnapshotHeader = network::decode(&header).unwrap();
        self.left_out.lock().push(announced.from);
        let answer = self.network.send_snapshot(peer, header, body, deadline).await;
        match self.loses_answer.swap(false, Ordering::SeqCst) {
            true => Err(TransportError::Lost { peer: peer.name.clone(), reason: "a test".to_owned() }),
            false => answer,
        }
    }
}

/// Server 1 as the only voter, and its transport.
async fn leader() -> (Servers, Arc<Way>) {
    let mut servers = Servers::with_snapshots(1, 50).await;
    servers.stores.remove(&1).unwrap().shutdown().await;
    let way = Way::new(servers.network.transport(1));
    let config = StoreConfig { transport: way.clone(), ..servers.config(1) };
    servers.stores.insert(1, ReplicatedStore::start(config).await.unwrap());
    servers[1].wait_for_leader(SOON).await.unwrap();
    (servers, way)
}

/// Writes until `count` more snapshots have been taken.
async fn make_snapshots(store: &ReplicatedStore, count: usize) {
    for _ in 0..count {
        let before = store.status().snapshot_index;
        // Each is a separate entry, and they are synced together.
        let written = join_all((0..60).map(|_| store.compact(0))).await;
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        eventually(|| (store.status().snapshot_index > before).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_state_is_rewritten_only_for_a_log_of_half_its_size() {
    let servers = Servers::with_snapshots(1, 50).await;
    let store = &servers[1];
    let write_mib = async |count: usize| {
        for number in 0..count {
            store.txn(Txn::put(format!("/large/{number}"), vec![b'x'; 1 << 20])).await.unwrap();
        }
    };
    write_mib(10).await;
    make_snapshots(store, 1).await;
    let before = store.status().snapshot_index;

    for _ in 0..300 {
        store.compact(0).await.unwrap();
    }
    assert_eq!(store.status().snapshot_index, before);

    write_mib(6).await;
    make_snapshots(store, 1).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_follower_does_not_block_log_purge() {
    let (mut servers, way) = leader().await;
    servers.restart(2).await;
    servers[1].add_server(2, "s2", "memory").await.unwrap();
    servers[1].take_vote(2).await.unwrap();

    way.entries.hold();
    let last = servers[1].status().last_log_index;
    let is_purged = || log_index(servers[1].inner.log.purged()) > Some(last);
    for _ in 0..20 {
        if is_purged() {
            break;
        }
        make_snapshots(&servers[1], upkeep::SNAPSHOTS_BACK_MAX + 2).await;
        // It receives the earlier entries, but never catches up.
        way.entries.hold();
    }
    assert!(is_purged(), "the log grows for as long as it is behind");

    way.entries.open();
    let last = servers[1].status().last_log_index;
    eventually(|| (servers[2].status().applied_index >= last).then_some(())).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_continues_from_log_after_snapshot_despite_heavy_writes() {
    let (mut servers, way) = leader().await;
    make_snapshots(&servers[1], 3).await;
    eventually(|| servers[1].inner.log.purged()).await;
    servers.restart(2).await;
    way.snapshots.hold();
    let asked = servers[1].clone();
    let joins = tokio::spawn(async move { asked.add_server(2, "s2", "memory").await });
    eventually(|| (way.snapshots.came() == 1).then_some(())).await;
    make_snapshots(&servers[1], 3).await;
    way.snapshots.open();
    joins.await.unwrap().unwrap();
    assert_eq!(way.snapshots.came(), 1, "the first was of no use");
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_snapshot_is_resent_promptly() {
    let (mut servers, _) = leader().await;
    make_snapshots(&servers[1], 3).await;
    servers[1].txn(Txn::put("a", "1")).await.unwrap();
    eventually(|| servers[1].inner.log.purged()).await;
    let newest = servers[1].inner.snapshots.current().unwrap().path;
    let mut bytes = std::fs::read(&newest).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&newest, bytes).unwrap();

    servers.restart(2).await;
    servers[1].add_server(2, "s2", "memory").await.unwrap();
    assert_eq!(keys(&servers[2], "a").await.len(), 1);
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_not_resent_when_its_response_is_lost() {
    let (mut servers, way) = leader().await;
    make_snapshots(&servers[1], 3).await;
    eventually(|| servers[1].inner.log.purged()).await;
    way.loses_answer.store(true, Ordering::SeqCst);
    servers.restart(2).await;
    servers[1].add_server(2, "s2", "memory").await.unwrap();
    let left_out = way.left_out.lock().clone();
    assert!(left_out.len() == 2 && left_out[0] == 0 && left_out[1] > 0, "{left_out:?}");
    servers.end().await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_on_full_disk_is_reported_and_resent_once_space_frees() {
    let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let start = async |id: ServerId, transport: Arc<dyn RaftTransport>| {
        let faults = StoreFaults::default();
        faults.virtual_time();
        let place = dir.path().join(id.to_string());
        let config = StoreConfig::new("test", id, format!("s{id}"), "memory", place, transport);
        let config = StoreConfig { snapshot_entries: 50, faults: faults.clone(), ..config };
        (ReplicatedStore::start(config).await.unwrap(), faults)
    };
    let way = Way::new(network.transport(1));
    let (first, _) = start(1, way.clone()).await;
    first.bootstrap().await.unwrap();
    first.wait_for_leader(SOON).await.unwrap();
    make_snapshots(&first, 3).await;
    eventually(|| first.inner.log.purged()).await;

    let (second, disk) = start(2, network.transport(2)).await;
    disk.no_snapshots(true);
    let asked = first.clone();
    let joins = tokio::spawn(async move { asked.add_server(2, "s2", "memory").await });
    let why = eventually(|| second.status().read_only).await;
    assert!(why.contains("free space there") && second.status().is_stuck, "{why}");
    // The leader retries during this time.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(way.snapshots.came(), 0);
    disk.no_snapshots(false);
    joins.await.unwrap().unwrap();
    assert_eq!((way.snapshots.came(), second.status().read_only), (1, None));
    for store in [first, second] {
        store.abort().await;
    }
}
