//! Two servers and a witness: either server may die without losing an acknowledged write.

use bytes::Bytes;
use openraft::raft::VoteRequest;

use super::*;
use crate::WITNESS_IDS;

const WITNESS: ServerId = WITNESS_IDS + 3;

/// The servers 1 and 2, and the witness.
async fn with_witness(snapshot_entries: u64) -> Servers {
    let mut servers = Servers::with_snapshots(2, snapshot_entries).await;
    servers.restart(WITNESS).await;
    servers[1].add_server(WITNESS, &format!("s{WITNESS}"), "memory").await.unwrap();

    // Otherwise, the second server would not ask for the witness's vote if the first one died now.
    let promotion = servers[1].inner.raft.metrics().borrow_watched().membership_config.log_id().unwrap();
    assert!(servers[2].inner.log.flushed() >= promotion.index);
    servers
}

fn state(servers: &Servers, id: ServerId) -> ServerState {
    servers[id].inner.raft.metrics().borrow_watched().state
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_server_recovers_entries_only_the_witness_had() {
    let mut servers = with_witness(10_000).await;
    let key = SecretKey::random();
    for id in [1, 2] {
        servers[id].hold_log_keys(vec![key.clone()]);
    }
    for round in 0..2 {
        let dies = servers.leader(None).await;
        let stays = 3 - dies;
        eventually(|| (servers[stays].revision() == servers[dies].revision()).then_some(())).await;
        servers.network.cut(stays, [dies]);
        let before = servers[stays].revision();
        for n in 0..10 {
            assert!(servers[dies].txn(Txn::create(format!("{round}/{n}"), "open sesame")).await.unwrap().succeeded);
        }
        assert_eq!(servers[stays].revision(), before, "it has heard of none of them");
        servers.abort(dies).await;
        servers.network.heal();

        assert_eq!(servers.leader(None).await, stays, "a witness leads for nobody");
        assert_eq!(keys(&servers[stays], &format!("{round}/")).await.len(), 10);
        servers[stays].txn(Txn::put("goes on", "v")).await.unwrap();
        servers.restart(dies).await;
        servers[dies].hold_log_keys(vec![key.clone()]);
        assert_eq!(keys(&servers[dies], "").await.len(), 10 * (round + 1) + 1);
    }
    let tells = |id: ServerId| {
        let has = |file: &str| {
            let log = std::fs::read(servers.dir.path().join(id.to_string()).join(file)).unwrap();
            log.windows(6).any(|part| part == b"sesame")
        };
        has("log.redb") || has("log.journal")
    };
    assert_eq!([1, 2, WITNESS].map(tells), [true, true, false], "a witness keeps what it cannot read");
    let witness = servers[WITNESS].status();
    assert_eq!((witness.keys, witness.revision, witness.members.len()), (0, 0, 3));
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_catches_up_from_witness_even_if_key_of_old_entries_is_gone() {
    let mut servers = with_witness(10_000).await;
    let change_key = |servers: &Servers| {
        let key = SecretKey::random();
        [1, 2].into_iter().for_each(|id| servers[id].hold_log_keys(vec![key.clone()]));
    };
    let dies = servers.leader(None).await;
    let stays = 3 - dies;
    change_key(&servers);
    for n in 0..40 {
        servers[dies].txn(Txn::put(format!("old/{n}"), "v")).await.unwrap();
    }
    let last = servers[dies].status().last_log_index;
    let have_all = || [stays, WITNESS].iter().all(|id| servers[*id].status().applied_index >= last);
    eventually(|| have_all().then_some(())).await;
    change_key(&servers);
    servers.network.cut(stays, [dies]);
    for n in 0..10 {
        servers[dies].txn(Txn::put(format!("new/{n}"), "v")).await.unwrap();
    }
    servers.abort(dies).await;
    servers.network.heal();
    assert_eq!(servers.leader(None).await, stays);
    assert_eq!(keys(&servers[stays], "").await.len(), 50);
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_may_vote_but_not_act_as_a_server() {
    let servers = with_witness(10_000).await;
    let service = Service { inner: Arc::downgrade(&servers[1].inner) };
    let vote = Request::Vote(VoteRequest::new(Vote::new(1, WITNESS), None).into());
    let lead = Request::Admin(network::Admin::TransferLeadership(2));
    let asked = [vote, Request::ReadIndex, lead].map(|request| network::encode(&request).unwrap());
    let refused = |name: &str| {
        let snapshot = network::RaftService::objection(&service, name, None).is_some();
        let asked = asked.each_ref().map(|of| network::RaftService::objection(&service, name, Some(of)).is_some());
        (asked, snapshot)
    };
    assert_eq!(refused(&format!("s{WITNESS}")), ([false, true, true], true));
    assert_eq!(refused("s2"), ([false; 3], false));
    servers.end().await;
}

/// A server's transport, which records whether client data was sent to a witness in plaintext.
struct Way {
    network: Arc<dyn RaftTransport>,
    has_told: AtomicBool,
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
        if is_witness(peer.id) && matches!(network::decode(&request), Ok(Request::Propose(_))) {
            self.has_told.store(true, Ordering::SeqCst);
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
        self.network.send_snapshot(peer, header, body, deadline).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leading_witness_does_not_receive_client_writes() {
    let mut servers = with_witness(10_000).await;
    let dies = servers.leader(None).await;
    let stays = 3 - dies;
    servers.abort(stays).await;
    servers[dies].hold_log_keys(vec![SecretKey::random()]);
    servers[dies].txn(Txn::put("a", "1")).await.unwrap();
    servers.abort(dies).await;

    // It cannot decrypt the witness's entries, and does not become the leader until it can.
    let way = Arc::new(Way { network: servers.network.transport(stays), has_told: AtomicBool::new(false) });
    let config = servers.config(stays);
    let config = StoreConfig { transport: way.clone(), request_deadline: Duration::from_millis(200), ..config };
    servers.stores.insert(stays, ReplicatedStore::start(config).await.unwrap());
    eventually(|| (servers[stays].status().leader == Some(WITNESS)).then_some(())).await;
    let why = servers[stays].txn(Txn::put("b", "open sesame")).await.unwrap_err();
    assert!(matches!(why, StoreError::Unavailable { .. }) && !way.has_told.load(Ordering::SeqCst), "{why}");
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_joining_on_full_disk_gets_an_error() {
    let mut servers = Servers::start(1).await;
    servers.faults.insert(WITNESS, StoreFaults::default());
    let witness = crate::Witness::start(servers.config(WITNESS)).await.unwrap();
    servers.faults[&WITNESS].disk_full(true);
    let name = format!("s{WITNESS}");
    let why = tokio::select! {
        added = servers[1].add_server(WITNESS, &name, "memory") => panic!("nothing is written, and yet: {added:?}"),
        why = witness.takes_nothing() => why,
    };
    assert!(matches!(why, StoreError::DiskFull { server: WITNESS, .. }), "{why}");
    witness.abort().await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_server_recovers_missed_writes_from_witness() {
    // A witness makes a snapshot after 57 entries, and one after 8 MiB, which are 56 of these.
    let (mut servers, value, count) = (with_witness(48).await, Bytes::from(vec![0; 150_000]), 60);
    let dies = servers.leader(None).await;
    let was_off = 3 - dies;
    servers.abort(was_off).await;
    for n in 0..count {
        servers[dies].txn(Txn::put(format!("k/{n}"), value.clone())).await.unwrap();
    }
    servers.abort(dies).await;
    servers.restart(was_off).await;
    assert_eq!(servers.leader(None).await, was_off);
    assert_eq!(keys(&servers[was_off], "k/").await.len(), count);
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_and_stale_server_roll_back_nothing() {
    let mut servers = with_witness(50).await;
    let knows = servers.leader(None).await;
    let outdated = 3 - knows;
    let has = servers[outdated].inner.raft.metrics().borrow_watched().last_applied;
    servers.abort(outdated).await;
    for n in 0..300 {
        servers[knows].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    eventually(|| (servers[WITNESS].inner.log.purged() > has).then_some(())).await;
    // A later write ensures that it is also on disk.
    servers[knows].txn(Txn::put("last", "v")).await.unwrap();
    let last = servers[knows].status().last_log_index;
    eventually(|| (servers[WITNESS].inner.log.flushed() >= last).then_some(())).await;
    // The witness's acknowledgments survive its restart.
    servers.abort(knows).await;
    servers.abort(WITNESS).await;
    servers.restart(WITNESS).await;
    servers.restart(outdated).await;

    // This holds whatever the candidate claims about the last leader.
    let leadership_transfer_from = servers[WITNESS].inner.raft.with_raft_state(|state| *state.vote_ref()).await.ok();
    let asks = VoteRequest { vote: Vote::new(99, outdated), last_log_id: has, leadership_transfer_from };
    assert!(!servers[WITNESS].inner.raft.vote(asks).await.unwrap().vote_granted);
    let lacks_some = |id: ServerId| servers[id].status().log_ends < servers[WITNESS].status().log_begins;
    assert!(lacks_some(outdated), "people can be told why nobody leads");

    // Even as the leader, its empty state would never replace the real one.
    let leads = async {
        // Give each election more time, because starting the next one cancels it.
        for round in 1.. {
            servers[WITNESS].inner.raft.trigger().elect(false).await.unwrap();
            for _ in 0..round * 20 {
                if state(&servers, WITNESS) == ServerState::Leader {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::time::timeout(SOON, leads).await.expect("it is elected");
    assert!(!servers[WITNESS].is_heard());
    servers.restart(knows).await;
    assert_eq!(servers.leader(None).await, knows);
    for id in [knows, outdated] {
        assert_eq!(keys(&servers[id], "k/").await.len(), 300);
    }
    servers.end().await;
}
