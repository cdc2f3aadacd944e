//! One and three servers over a network in memory: what was acknowledged is never lost and never applied twice.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use async_trait::async_trait;
use phalanx_test_support::Poller;

use crate::KeyValue;
use crate::snapshot::SnapshotFile;
use crate::start::FORMAT;
use crate::types::{SnapshotMeta, Vote};
use crate::{
    Consistency, MemoryNetwork, RangeRequest, Remains, Revision, Role, Store, StoreFaults, TXN_BYTES_MAX,
    WatchEventKind,
};

use super::*;

mod together;
mod witness;

mod behind;
mod contracts;
mod disks;
mod lost_entries;

/// Longest wait for anything; only a failing test waits so long.
const SOON: Duration = Duration::from_secs(60);

struct Servers {
    dir: tempfile::TempDir,
    network: MemoryNetwork,
    stores: HashMap<ServerId, ReplicatedStore>,
    faults: HashMap<ServerId, StoreFaults>,
    snapshot_entries: u64,
}

impl Servers {
    /// A cluster of the servers 1 to `count`, with 1 as the leader.
    async fn start(count: u64) -> Servers {
        Servers::with_snapshots(count, 10_000).await
    }

    async fn with_snapshots(count: u64, snapshot_entries: u64) -> Servers {
        let mut servers = Servers {
            dir: tempfile::tempdir().unwrap(),
            network: MemoryNetwork::new(),
            stores: HashMap::new(),
            faults: HashMap::new(),
            snapshot_entries,
        };
        servers.restart(1).await;
        servers[1].bootstrap().await.unwrap();
        servers[1].wait_for_leader(SOON).await.unwrap();
        for id in 2..=count {
            servers.restart(id).await;
            servers[1].add_server(id, &format!("s{id}"), "memory").await.unwrap();
        }
        servers
    }

    fn config(&self, id: ServerId) -> StoreConfig {
        let dir = self.dir.path().join(id.to_string());
        let mut config = StoreConfig::new("test", id, format!("s{id}"), "memory", dir, self.network.transport(id));
        config.snapshot_entries = self.snapshot_entries;
        config.faults = self.faults.get(&id).cloned().unwrap_or_default();
        config.request_deadline = Duration::from_secs(8);
        // Slow enough for a loaded machine, quick enough for a test.
        config.timings = start::ElectionTimings { heartbeat_ms: 50, min_ms: 200, max_ms: 400 };
        config
    }

    /// Starts a server without its earlier faults.
    async fn restart(&mut self, id: ServerId) {
        self.restart_with(id, StoreFaults::default()).await;
    }

    async fn restart_with(&mut self, id: ServerId, faults: StoreFaults) {
        self.faults.insert(id, faults);
        let store = ReplicatedStore::start(self.config(id)).await.unwrap();
        self.stores.insert(id, store);
    }

    async fn abort(&mut self, id: ServerId) {
        self.stores.remove(&id).unwrap().abort().await;
    }

    /// The leader that accepts writes, among the running servers other than `except`.
    async fn leader(&self, except: Option<ServerId>) -> ServerId {
        eventually(|| {
            let leads = |(id, store): (&ServerId, &ReplicatedStore)| {
                (Some(*id) != except && store.leadership().borrow().is_self).then_some(*id)
            };
            self.stores.iter().find_map(leads)
        })
        .await
    }

    async fn end(self) {
        for store in self.stores.values() {
            store.shutdown().await;
        }
    }
}

impl std::ops::Index<ServerId> for Servers {
    type Output = ReplicatedStore;

    fn index(&self, id: ServerId) -> &ReplicatedStore {
        &self.stores[&id]
    }
}

#[track_caller]
fn eventually<T>(check: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
    Poller::new(SOON, 2).until("a value", check)
}

async fn keys(store: &ReplicatedStore, prefix: &str) -> Vec<KeyValue> {
    store.range(RangeRequest::prefix(prefix), Consistency::Linearizable).await.unwrap().kvs
}

/// Waits for a snapshot, and returns it with its contents. Later snapshots may remove its file at any time.
async fn newest_snapshot(store: &ReplicatedStore) -> (SnapshotFile, Vec<u8>) {
    eventually(|| {
        let snapshot = store.inner.snapshots.current()?;
        let bytes = std::fs::read(&snapshot.path).ok()?;
        Some((snapshot, bytes))
    })
    .await
}

/// Creates `prefix/0`, `prefix/1`, .. one after the other on the stores in turn, until told to end; returns how many
/// were acknowledged. A write whose outcome is unknown is not retried and leaves a gap that is allowed.
async fn write_loop(stores: Vec<ReplicatedStore>, prefix: &str, end: watch::Receiver<bool>) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if *end.borrow() {
            break;
        }
        let key = format!("{prefix}/{n}");
        match stores[n % stores.len()].txn(Txn::create(key.as_str(), "v")).await {
            Ok(done) => {
                assert!(done.succeeded, "{key} was there before it was created: applied twice");
                acknowledged.push(key);
            }
            Err(StoreError::Unknown { .. } | StoreError::Unavailable { .. } | StoreError::Closed) => {}
            Err(error) => panic!("{error}"),
        }
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn asking_for_the_status_never_stops_the_server() {
    const QUESTIONS: usize = 20_000;
    let servers = Servers::start(1).await;
    let asked = servers[1].clone();
    // Use a separate thread, so that a deadlock cannot keep the test from ending.
    let (done, answered) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        (0..QUESTIONS).for_each(|_| drop(asked.status()));
        let _ = done.send(());
    });
    let (end, ended) = watch::channel(false);
    let writing = tokio::spawn(write_loop(vec![servers[1].clone()], "w", ended));
    tokio::time::timeout(SOON, answered).await.expect("it stands still").expect("answered");
    end.send_replace(true);
    assert!(!tokio::time::timeout(SOON, writing).await.expect("it stands still").expect("written").is_empty());
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server_keeps_all_acknowledged_writes_through_a_crash() {
    let mut servers = Servers::start(1).await;
    let created = servers[1].txn(Txn::create("a", "1")).await.unwrap();
    assert!(created.succeeded);
    let again = servers[1].txn(Txn::create("a", "2")).await.unwrap();
    assert_eq!((again.succeeded, again.first().unwrap().value.clone()), (false, "1".into()));
    let replaced = servers[1].txn(Txn::replace("a", "2", created.revision)).await.unwrap();
    assert!(replaced.succeeded && !servers[1].txn(Txn::replace("a", "3", created.revision)).await.unwrap().succeeded);
    let many = (0..10_000).map(|n| Txn::put(format!("many/{n:05}"), "v")).collect();
    let done = servers[1].txn_many(many).await.unwrap();
    assert_eq!(done.last().unwrap().revision, done[0].revision + 9_999);

    let mut end_of_watch = servers[1].watch(String::new(), String::new(), 0).unwrap();
    servers.abort(1).await;
    assert_eq!(end_of_watch.next().await, Some(Err(crate::WatchError::Closed)));
    servers.restart(1).await;
    servers[1].wait_for_leader(SOON).await.unwrap();
    assert_eq!(keys(&servers[1], "many/").await.len(), 10_000);
    let (a, revision) = servers[1].get("a", Consistency::Linearizable).await.unwrap();
    assert_eq!((a.unwrap().value, revision), ("2".into(), done.last().unwrap().revision));
    let status = servers[1].status();
    assert_eq!((status.role, status.keys, status.read_only), (Role::Leader, 10_001, None));
    servers.end().await;
}

/// On a single thread, Raft's task runs only while the test awaits something.
#[tokio::test]
async fn restarted_server_knows_immediately_that_it_is_a_voter() {
    let mut servers = Servers::start(1).await;
    for _ in 0..3 {
        servers.abort(1).await;
        servers.restart(1).await;
        let members = servers[1].status().members;
        assert!(members.iter().any(|member| member.id == 1 && member.voter), "{members:?}");
    }
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_has_no_gap_and_no_duplicate_under_concurrent_writes() {
    let servers = Servers::start(1).await;
    let first = servers[1].txn(Txn::put("w/first", "v")).await.unwrap().revision;
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let store = servers[1].clone();
            tokio::spawn(async move {
                for n in 0..50 {
                    store.txn(Txn::put(format!("w/{writer}"), n.to_string())).await.unwrap();
                    store.txn(Txn::put(format!("x/{writer}"), n.to_string())).await.unwrap();
                }
            })
        })
        .collect();
    for late in [false, true] {
        if late {
            // A watch from a long-past revision still gets every event.
            while servers[1].revision() < first + 800 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
        let mut watch = servers[1].watch("w/".into(), "w0".into(), first).unwrap();
        let mut seen = Vec::new();
        while seen.len() < 401 {
            let batch = watch.next().await.unwrap().unwrap();
            assert!(batch.events.iter().all(|event| event.kind == WatchEventKind::Put));
            seen.extend(batch.events.into_iter().map(|event| (event.kv.mod_revision, event.kv.key)));
        }
        assert!(seen.windows(2).all(|pair| pair[0].0 < pair[1].0), "in order, each once");
    }
    for writer in writers {
        writer.await.unwrap();
    }
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_dies_under_writes_and_nothing_acknowledged_is_lost_or_done_twice() {
    let mut servers = Servers::start(3).await;
    let (end, ended) = watch::channel(false);
    let mut loops = Vec::new();
    let mut prefixes = Vec::new();
    for round in 0..2 {
        let leader = servers.leader(None).await;
        let survivors: Vec<_> =
            servers.stores.iter().filter(|(id, _)| **id != leader).map(|(_, s)| s.clone()).collect();
        for writer in 0..4 {
            let (stores, ended) = (survivors.clone(), ended.clone());
            let prefix = format!("r{round}w{writer}");
            prefixes.push(prefix.clone());
            loops.push(tokio::spawn(async move { write_loop(stores, &prefix, ended).await }));
        }
        let before = servers[leader].revision();
        eventually(|| (servers[leader].revision() > before + 50).then_some(())).await;
        servers.abort(leader).await;
        let next = servers.leader(None).await;
        let before = servers[next].revision();
        eventually(|| (servers[next].revision() > before + 50).then_some(())).await;
        servers.restart(leader).await;
        if round == 0 {
            // The loops of this round hold handles of servers that the next round may kill.
            end.send_replace(true);
            for writes in std::mem::take(&mut loops) {
                check_acknowledged(&servers, writes.await.unwrap()).await;
            }
            end.send_replace(false);
        }
    }
    end.send_replace(true);
    for writes in loops {
        check_acknowledged(&servers, writes.await.unwrap()).await;
    }
    converged(&servers).await;
    servers.end().await;
}

async fn check_acknowledged(servers: &Servers, acknowledged: Vec<String>) {
    assert!(!acknowledged.is_empty());
    for store in servers.stores.values() {
        let found: HashMap<_, _> =
            keys(store, "").await.into_iter().map(|kv| (kv.key.to_string(), kv.version)).collect();
        for key in &acknowledged {
            assert_eq!(found.get(key), Some(&1), "{key}");
        }
    }
}

/// Waits until all servers have the same state.
async fn converged(servers: &Servers) {
    let stores: Vec<_> = servers.stores.values().collect();
    stores[0].txn(Txn::put("converged", "v")).await.unwrap();
    let mut images = Vec::new();
    for store in stores {
        store.inner.linearize().await.unwrap();
        images.push(store.inner.replica.state().image());
    }
    assert!(images.windows(2).all(|pair| pair[0].kvs == pair[1].kvs && pair[0].revision == pair[1].revision));
}

/// Raft writes its metrics while the status reads them, and they must not deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn the_status_can_be_asked_at_any_time() {
    let servers = Servers::start(1).await;
    let end = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let askers: Vec<_> = (0..2)
        .map(|_| {
            let (store, end) = (servers[1].clone(), end.clone());
            std::thread::spawn(move || {
                while !end.load(std::sync::atomic::Ordering::Relaxed) {
                    assert_eq!(store.status().server_id, 1);
                }
            })
        })
        .collect();
    for i in 0..200 {
        let write = servers[1].txn(Txn::put(format!("k{i}"), "v"));
        tokio::time::timeout(SOON, write).await.expect("Raft goes on").expect("written");
    }
    end.store(true, std::sync::atomic::Ordering::Relaxed);
    askers.into_iter().for_each(|asker| asker.join().expect("no panic"));
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_returns_catches_up_by_log_and_by_snapshot() {
    let mut servers = Servers::with_snapshots(3, 50).await;
    for (round, writes) in [10, 400].into_iter().enumerate() {
        servers.abort(3).await;
        for n in 0..writes {
            servers[1].txn(Txn::put(format!("k{round}/{n}"), "v")).await.unwrap();
        }
        let purged = log_index(servers[1].inner.log.purged()).unwrap_or(0);
        assert_eq!(purged > 100, round == 1, "the second time the log no longer reaches back: {purged}");
        servers.restart(3).await;
        let revision = servers[1].revision();
        eventually(|| (servers[3].revision() == revision).then_some(())).await;
        assert_eq!(keys(&servers[3], &format!("k{round}/")).await.len(), writes);
    }
    assert!(servers[3].status().snapshot_index > 100);
    converged(&servers).await;

    // And from its own snapshot and log after a crash.
    servers.abort(3).await;
    servers.restart(3).await;
    converged(&servers).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_stop_and_start_again_with_everything() {
    let mut servers = Servers::with_snapshots(3, 50).await;
    for abruptly in [false, true] {
        for n in 0..120 {
            servers[2].txn(Txn::put(format!("{abruptly}/{n}"), "v")).await.unwrap();
        }
        let revision = servers[2].revision();
        for id in 1..=3 {
            match abruptly {
                true => servers.abort(id).await,
                false => servers.stores.remove(&id).unwrap().shutdown().await,
            }
        }
        for id in 1..=3 {
            servers.restart(id).await;
        }
        servers.leader(None).await;
        assert_eq!(keys(&servers[3], &format!("{abruptly}/")).await.len(), 120, "abruptly: {abruptly}");
        assert_eq!(servers[3].revision(), revision);
    }
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_read_after_a_power_cut_sees_the_last_write() {
    for count in [1, 3] {
        let mut servers = Servers::start(count).await;
        for n in 0..3 {
            let leader = servers.leader(None).await;
            servers[leader].txn(Txn::put("last", n.to_string())).await.unwrap();
            for id in 1..=count {
                servers.abort(id).await;
            }
            // The old leader is the first to be back.
            servers.restart(leader).await;
            for id in (1..=count).filter(|id| *id != leader) {
                servers.restart(id).await;
            }
            let (last, _) = servers[leader].get("last", Consistency::Linearizable).await.unwrap();
            assert_eq!(last.unwrap().value, n.to_string());
        }
        servers.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_cut_off_serves_neither_linearizable_reads_nor_writes() {
    let servers = Servers::start(3).await;
    let old = servers.leader(None).await;
    servers[old].txn(Txn::put("a", "old")).await.unwrap();
    let mut leadership = servers[old].leadership();
    servers.network.cut(old, (1..=3).filter(|id| *id != old));
    // The write may reach its log, never a majority: it must not be acknowledged.
    let cut_off = servers[old].clone();
    let write = tokio::spawn(async move { cut_off.txn(Txn::put("a", "stale")).await });
    let cut_off = servers[old].clone();
    let read = tokio::spawn(async move { cut_off.get("a", Consistency::Linearizable).await });

    let new = servers.leader(Some(old)).await;
    tokio::time::timeout(SOON, leadership.wait_for(|now| !now.is_self)).await.unwrap().unwrap();
    servers[new].txn(Txn::put("a", "new")).await.unwrap();
    assert!(matches!(read.await.unwrap(), Err(StoreError::Unavailable { .. })));
    let stale = write.await.unwrap();
    assert!(matches!(stale, Err(StoreError::Unknown { .. } | StoreError::Unavailable { .. })), "{stale:?}");
    let (local, _) = servers[old].get("a", Consistency::Local).await.unwrap();
    assert_eq!(local.unwrap().value, "old");

    servers.network.heal();
    let (a, _) = servers[old].get("a", Consistency::Linearizable).await.unwrap();
    assert_eq!(a.unwrap().value, "new");
    converged(&servers).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_on_request_and_servers_are_removed() {
    let servers = Servers::start(3).await;
    let leader = servers.leader(None).await;
    let to = leader % 3 + 1;
    // Any server accepts the request.
    let mut moved = servers[to].leadership();
    servers[to % 3 + 1].transfer_leadership(to).await.unwrap();
    tokio::time::timeout(SOON, moved.wait_for(|now| now.is_self)).await.expect("in time").expect("it runs");
    assert!(matches!(servers[to].transfer_leadership(9).await, Err(StoreError::Invalid { .. })));
    servers[leader].txn(Txn::put("a", "1")).await.unwrap();

    servers[to].remove_server(leader).await.unwrap();
    assert!(servers[to].status().members.iter().all(|member| member.id != leader && member.voter));
    servers[to].txn(Txn::put("a", "2")).await.unwrap();

    // The leader transfers leadership before it is removed. The last server cannot be removed.
    let last = 6 - leader - to;
    servers[last].remove_server(to).await.unwrap();
    let members = servers[last].status().members;
    assert!(members.len() == 1 && members[0].id == last, "{members:?}");
    servers[last].txn(Txn::put("a", "3")).await.unwrap();
    assert!(matches!(servers[last].remove_server(last).await, Err(StoreError::Invalid { .. })));
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decision_from_one_term_is_not_written_in_another() {
    let servers = Servers::start(3).await;
    let leader = servers.leader(None).await;
    let term = servers[leader].leadership().borrow().term;
    let decided = servers[leader].in_term(term);
    decided.txn(Txn::put("a", "in time")).await.unwrap();

    let next = leader % 3 + 1;
    for to in [next, leader] {
        servers[next].transfer_leadership(to).await.unwrap();
        eventually(|| servers[to].leadership().borrow().is_self.then_some(())).await;
        let late = decided.txn(Txn::put("a", "late")).await;
        assert!(matches!(late, Err(StoreError::Unavailable { .. })), "{late:?}");
        // A write that is not tied to a term is forwarded to the leader.
        servers[leader].txn(Txn::put("b", "2")).await.unwrap();
    }
    assert_eq!(keys(&servers[next], "a").await[0].value, "in time");
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_voter_follows_until_promoted_again() {
    let servers = Servers::start(3).await;
    let id = servers.leader(None).await;
    let other = &servers[id % 3 + 1];
    let votes = || other.status().members.iter().find(|member| member.id == id).map(|member| member.voter);
    for _ in 0..2 {
        other.take_vote(id).await.unwrap();
    }
    eventually(|| (votes() == Some(false)).then_some(())).await;
    servers[id].txn(Txn::put("a", "1")).await.unwrap();
    assert_eq!(keys(&servers[id], "a").await.len(), 1);
    other.add_server(id, &format!("s{id}"), "memory").await.unwrap();
    eventually(|| (votes() == Some(true)).then_some(())).await;
    servers.end().await;
}

/// A connection that breaks.
struct Breaks;

impl tokio::io::AsyncRead for Breaks {
    fn poll_read(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
        _: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        std::task::Poll::Ready(Err(std::io::Error::other("cut off")))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_transfer_resumes() {
    let mut servers = Servers::with_snapshots(1, 50).await;
    for n in 0..150 {
        servers[1].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    let (sent, bytes) = newest_snapshot(&servers[1]).await;
    let (first, rest) = bytes.split_at(bytes.len() / 2);
    servers.restart(2).await;
    let service = Service { inner: Arc::downgrade(&servers[2].inner) };
    let send = async |from: usize, body: network::SnapshotBody| {
        let (vote, meta) = (Vote::new_committed(99, 1), sent.meta.clone());
        let header = network::encode(&network::SnapshotHeader { vote, meta, from: from as u64 }).unwrap();
        network::RaftService::snapshot(&service, header, body).await
    };
    let half = tokio::io::AsyncReadExt::chain(std::io::Cursor::new(first.to_vec()), Breaks);
    assert!(send(0, Box::new(half)).await.unwrap_err().contains("cut off"));
    let asked = network::encode(&Request::SnapshotKept(sent.meta.clone())).unwrap();
    let kept = network::decode(&network::RaftService::call(&service, asked).await.unwrap()).unwrap();
    assert!(matches!(kept, Answer::SnapshotKept(kept) if kept == first.len() as u64));
    send(first.len(), Box::new(std::io::Cursor::new(rest.to_vec()))).await.unwrap();
    assert!(servers[2].get("k/0", Consistency::Local).await.unwrap().0.is_some());

    // A query during an installation waits for it to finish.
    let taking = servers[2].inner.snapshots.taking.lock().await;
    let asked = network::encode(&Request::SnapshotKept(sent.meta.clone())).unwrap();
    let mut told = network::RaftService::call(&service, asked);
    assert!(futures::FutureExt::now_or_never(&mut told).is_none());
    drop(taking);
    let kept = network::decode(&told.await.unwrap()).unwrap();
    assert!(matches!(kept, Answer::SnapshotKept(network::HAS_ALL)));
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_cluster_server_or_version_is_refused_in_one_line() {
    let servers = Servers::start(1).await;
    let refused = async |config: StoreConfig| {
        let error = ReplicatedStore::start(config).await.err().unwrap();
        let line = error.to_string();
        assert!(!line.contains('\n') && line.contains(servers.dir.path().to_str().unwrap()), "{line}");
        error
    };
    assert!(matches!(refused(servers.config(1)).await, StartError::InUse { .. }));
    let other = StoreConfig { cluster: "other".to_owned(), ..servers.config(1) };
    assert!(matches!(refused(other).await, StartError::OtherCluster { .. }));
    let other = StoreConfig { server_id: 2, ..servers.config(1) };
    assert!(matches!(refused(other).await, StartError::OtherServer { .. }));

    let dir = |name: &str| servers.dir.path().join(name);
    let prepare = |dir: &Path, name: &str, text: &str| {
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join(name), text).unwrap();
    };
    let newer = format!(r#"{{"format": {}, "cluster": "test", "server_id": 1, "more": true}}"#, FORMAT + 1);
    prepare(&dir("newer"), "identity.json", &newer);
    let newer = StoreConfig { dir: dir("newer"), ..servers.config(1) };
    assert!(matches!(refused(newer).await, StartError::NewerFormat { .. }));
    prepare(&dir("torn"), "identity.json", "{");
    let torn = StoreConfig { dir: dir("torn"), ..servers.config(1) };
    assert!(matches!(refused(torn).await, StartError::Damaged { .. }));
    prepare(&dir("garbage"), "log.redb", &"no database".repeat(1_000));
    let garbage = StoreConfig { dir: dir("garbage"), ..servers.config(1) };
    assert!(matches!(refused(garbage).await, StartError::Damaged { .. }));
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_has_voted_never_restarts_with_an_empty_log() {
    let mut servers = Servers::start(1).await;
    servers[1].txn(Txn::put("a", "1")).await.unwrap();
    servers.abort(1).await;
    let again = StoreConfig { known: true, ..servers.config(1) };
    let refused = async |why: &str| {
        let error = ReplicatedStore::start(again.clone()).await.err().unwrap();
        let line = error.to_string();
        assert!(matches!(error, StartError::Damaged { .. }) && line.contains(why), "{line}");
        assert!(line.contains("do not start this server with an empty directory or an older copy"), "{line}");
    };
    let (log, aside) = (again.dir.join("log.redb"), again.dir.join("aside"));
    std::fs::rename(&log, &aside).unwrap();
    refused("the log is missing").await;
    std::fs::write(&log, "").unwrap();
    refused("the log is missing").await;
    std::fs::rename(&aside, &log).unwrap();
    let journal = again.dir.join("log.journal");
    std::fs::rename(&journal, &aside).unwrap();
    refused("the journal is missing").await;
    std::fs::rename(&aside, &journal).unwrap();
    let moved = servers.dir.path().join("moved");
    std::fs::rename(&again.dir, &moved).unwrap();
    refused("identity.json is missing").await;
    refused("identity.json is missing").await;

    std::fs::remove_dir_all(&again.dir).unwrap();
    std::fs::rename(&moved, &again.dir).unwrap();
    let identity = again.dir.join("identity.json");
    let whole = ReplicatedStore::start(again).await.unwrap();
    whole.wait_for_leader(SOON).await.unwrap();
    assert_eq!(whole.get("a", Consistency::Linearizable).await.unwrap().0.unwrap().value, "1");
    whole.shutdown().await;
    let left = std::fs::read_to_string(identity).unwrap();
    assert!(left.contains("\"format\":1") && !journal.exists(), "earlier versions go on with it: {left}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_old_log_entry_is_reported() {
    let mut servers = Servers::start(1).await;
    // More than is preloaded at startup.
    for n in 0..10 {
        servers[1].txn(Txn::put(format!("k/{n}"), vec![7; 2 * 1024 * 1024])).await.unwrap();
    }
    servers.stores.remove(&1).unwrap().shutdown().await;
    let config = StoreConfig { known: true, ..servers.config(1) };
    let database = redb::Database::create(config.dir.join("log.redb")).unwrap();
    let write = database.begin_write().unwrap();
    {
        let mut log = write.open_table(redb::TableDefinition::<u64, &[u8]>::new("log")).unwrap();
        let mut row = log.remove(3_u64).unwrap().expect("it is there").value().to_vec();
        let middle = row.len() / 2;
        row[middle] ^= 1;
        log.insert(3_u64, row.as_slice()).unwrap();
    }
    write.commit().unwrap();
    drop(database);

    let error = ReplicatedStore::start(config).await.err().unwrap();
    let line = error.to_string();
    assert!(matches!(error, StartError::Damaged { .. }) && line.contains("its checksum is wrong"), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_newest_snapshot_is_tolerated_and_missing_snapshot_reported() {
    let mut servers = Servers::with_snapshots(1, 50).await;
    for n in 0..300 {
        servers[1].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    let inner = servers[1].inner.clone();
    eventually(|| (log_index(inner.log.purged()) > Some(100)).then_some(())).await;
    // Even with little space, the log reaches back to the previous snapshot.
    servers.faults[&1].low_disk(true);
    eventually(|| servers[1].status().read_only).await;
    // Once this write is on disk, so is any earlier purge.
    servers[1].txn(Txn::delete("none")).await.unwrap();
    servers.abort(1).await;
    let damage = |path: &Path| std::fs::write(path, "torn").unwrap();
    damage(&inner.snapshots.current().unwrap().path);
    // A snapshot that starts now could finish after all others were damaged.
    let faults = servers.faults[&1].clone();
    faults.no_snapshots(true);
    faults.low_disk(false);
    servers.restart_with(1, faults).await;
    servers[1].wait_for_leader(SOON).await.unwrap();
    assert_eq!(keys(&servers[1], "k/").await.len(), 300);

    servers.abort(1).await;
    for file in std::fs::read_dir(servers.dir.path().join("1/snapshots")).unwrap() {
        damage(&file.unwrap().path());
    }
    let error = ReplicatedStore::start(servers.config(1)).await.err().unwrap();
    assert!(matches!(error, StartError::Damaged { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_server_continues_alone_and_reports_what_may_be_lost() {
    let mut servers = Servers::with_snapshots(3, 50).await;
    let last = servers.leader(None).await;
    for n in 0..120 {
        servers[last].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    servers.network.cut(last, (1..=3).filter(|id| *id != last));
    let (store, before) = (servers[last].clone(), servers[last].status().last_log_index);
    let write = tokio::spawn(async move { store.txn(Txn::put("alone", "1")).await });
    eventually(|| (servers[last].status().last_log_index > before).then_some(())).await;
    write.abort();
    for id in (1..=3).filter(|id| *id != last) {
        servers.abort(id).await;
    }
    let dir = servers.dir.path().join(last.to_string());
    assert!(matches!(Remains::of(&dir).await, Err(StartError::InUse { .. })));
    servers.stores.remove(&last).unwrap().shutdown().await;

    let remains = Remains::of(&dir).await.unwrap();
    assert!(remains.unconfirmed.contains("alone") && remains.confirmed < remains.copy.revision());
    assert_eq!((remains.copy.prefix("k/").count(), remains.copy.get("alone").is_some()), (120, true));
    let (next, me) = (servers.dir.path().join("next"), Peer { id: last, ..Peer::default() });
    remains.copy.begin("test", me, &next).await.unwrap();
    let alone = ReplicatedStore::start(StoreConfig { dir: next, known: true, ..servers.config(last) }).await.unwrap();
    alone.wait_for_leader(SOON).await.unwrap();
    assert_eq!(keys(&alone, "").await.len(), 121);
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_or_invalid_request_is_rejected_before_proposal() {
    let servers = Servers::start(1).await;
    let refused = async |txn: Txn| servers[1].txn(txn).await.unwrap_err();
    let large = vec![0; TXN_BYTES_MAX];
    assert!(matches!(refused(Txn::put("a", large)).await, StoreError::TooLarge { .. }));
    assert!(matches!(refused(Txn::put("k".repeat(2_000), "v")).await, StoreError::TooLarge { .. }));
    assert!(matches!(refused(Txn::put("", "v")).await, StoreError::Invalid { .. }));
    let twice = Txn { success: [Txn::put("a", "1").success, Txn::delete("a").success].concat(), ..Txn::default() };
    assert!(matches!(refused(twice).await, StoreError::Invalid { .. }));
    assert_eq!(servers[1].revision(), 0);
    let garbage = Service { inner: Arc::downgrade(&servers[1].inner) };
    assert!(network::RaftService::call(&garbage, vec![0xff; 1_000].into()).await.is_err());
    assert!(network::RaftService::snapshot(&garbage, vec![1].into(), Box::new(tokio::io::empty())).await.is_err());
    servers.end().await;
}
