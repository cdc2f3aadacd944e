//! Leases between real transports on loopback.

mod large;

use super::*;
use phalanx_security::{Authority, NodeRequest};
use phalanx_test_support::Poller;
use phalanx_transport::{Direction, Identity, Target, TransportConfig, server_name};
use std::net::SocketAddr;

struct Member {
    transport: Transport,
    leases: LeaseEndpoint,
}

/// Fully connected members `n1`, `n2`, and so on; the first three are servers. `n2` has led before, because the very
/// first leader gives nodes extra time to boot.
async fn members(n: usize) -> Vec<Member> {
    let members = members_with(n, None).await;
    let mut events = members[1].leases.lead(0, names(&members).into_iter().map(|(node, _)| (node, 0)), &[]);
    let mut back = 0;
    while back < n {
        back += usize::from(matches!(event(&mut events).await, NodeEvent::Back { .. }));
    }
    for member in &members {
        follows(member, "n2", 0).await;
    }

    members[1].leases.step_down();
    members
}

/// Like [`members`], but no server has led yet.
async fn members_with(n: usize, heard: Option<Heard>) -> Vec<Member> {
    let ca = Authority::create("t").expect("authority");
    let bind: SocketAddr = "127.0.0.1:0".parse().expect("address");
    let transports: Vec<Transport> = (1..=n)
        .map(|i| {
            let node = format!("n{i}");
            let request = NodeRequest::generate().expect("key");
            let names = [server_name("t", &node)];
            let issued = ca.sign_node(&request.csr_pem().expect("csr"), &node, &names, &[]).expect("signed");
            let id = request.accept(issued);
            let chain = id.chain().expect("chain");
            let trust = vec![chain[1].clone()];
            let identity = Identity { cert_chain: chain, key: id.key().expect("key") };
            Transport::start(TransportConfig::new("t", node, 1, bind, identity, trust)).expect("transport")
        })
        .collect();
    for a in &transports {
        for b in &transports {
            if a.node() != b.node() {
                a.set_peer(b.node(), b.local_addr());
            }
        }
    }
    for a in &transports {
        for b in &transports {
            until(|| a.node() == b.node() || a.is_connected(b.node())).await;
        }
    }
    let servers: Vec<String> = (1..=n.min(3)).map(|i| format!("n{i}")).collect();
    transports
        .into_iter()
        .map(|transport| {
            let servers = watch::Sender::new(servers.clone()).subscribe();
            // On a busy machine, a node must not be reported as away before its lease is over.
            let times = LeaseTimes { suspect_ms: 450, probe_ms: 120, ..LeaseTimes::default() };
            let leases = LeaseEndpoint::start(transport.clone(), times, servers, heard.clone());
            Member { transport, leases }
        })
        .collect()
}

fn names(members: &[Member]) -> Vec<(String, u64)> {
    members.iter().map(|m| (m.transport.node().to_string(), 1)).collect()
}

#[track_caller]
fn until(check: impl FnMut() -> bool) -> impl Future<Output = ()> {
    Poller::new(Duration::from_secs(60), 2).until("the condition", check)
}

async fn any_event(events: &mut mpsc::Receiver<NodeEvent>) -> NodeEvent {
    tokio::time::timeout(Duration::from_secs(60), events.recv()).await.expect("in time").expect("leading")
}

/// The next event other than `Away`, which precedes every loss.
async fn event(events: &mut mpsc::Receiver<NodeEvent>) -> NodeEvent {
    loop {
        match any_event(events).await {
            NodeEvent::Away { .. } => {}
            event => return event,
        }
    }
}

async fn follows(member: &Member, leader: &str, term: u64) {
    let mut status = member.leases.status();
    let seen = status.wait_for(|s| s.leader == Some((leader.into(), term)) && !s.fenced);
    tokio::time::timeout(Duration::from_secs(60), seen).await.expect("in time").expect("runs");
}

async fn end(members: Vec<Member>) {
    for member in &members {
        member.transport.close().await;
    }
}

#[tokio::test]
async fn a_killed_node_is_lost_and_the_others_keep_their_leases() {
    let members = members(5).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    for member in &members {
        follows(member, "n1", 1).await;
    }
    members[3].transport.abort();
    let NodeEvent::Lost { node, silent_ms, .. } = event(&mut events).await else { panic!("not lost") };
    assert_eq!(node, "n4");
    assert!(silent_ms >= 450, "lost after {silent_ms} ms, before its time to live");
    assert!(events.try_recv().is_err(), "nobody else");
    assert_eq!(members[0].leases.leases().iter().filter(|l| l.state == LeaseState::Held).count(), 4);
    assert!(members[1].leases.leases().is_empty(), "only the leader keeps leases");
    end(members).await;
}

#[tokio::test]
async fn a_peer_probes_the_pod_range_of_a_lost_node_only_for_a_server() {
    static PROBED: Mutex<Vec<u16>> = Mutex::new(Vec::new());
    fn probe(address: SocketAddr) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        PROBED.lock().push(address.port());
        Box::pin(std::future::ready(true))
    }
    let at = |port: u16| SocketAddr::from(([192, 0, 2, 0], port));

    let members = members(5).await;
    members[1].leases.set_range_probe(probe);
    members[3].transport.abort();
    let leader = &members[0].leases;
    let _events = leader.lead(1, names(&members), &["n4".to_owned()]);

    until(|| {
        let is_reached = leader.is_reached("n4");
        members[4].leases.0.send("n2", &LeaseDatagram::ProbeRange { node: "n4".into(), address: at(2) });
        leader.ask_about("n4", Some(at(1)), 0);
        is_reached
    })
    .await;

    assert!(!PROBED.lock().contains(&2), "n5 is no server");
    end(members).await;
}

#[tokio::test]
async fn a_loss_is_noticed_although_the_leader_paused_after_the_suspicion() {
    let members = members(5).await;
    let leader = &members[0].leases;
    let mut events = leader.lead(1, names(&members), &[]);
    follows(&members[3], "n1", 1).await;
    members[3].transport.abort();
    while any_event(&mut events).await != (NodeEvent::Away { node: "n4".into() }) {}
    leader.node_fell_silent().await;
    leader.0.lease(LeaseEvent::Resumed);

    let noticed = async {
        while !leader.leases().iter().any(|lease| lease.node == "n4" && lease.state == LeaseState::Lost) {
            leader.node_fell_silent().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), noticed).await.expect("woken");
    end(members).await;
}

#[tokio::test]
async fn a_gracefully_stopping_node_announces_it_until_exit_and_is_then_awaited() {
    let members = members(3).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    follows(&members[2], "n1", 1).await;
    members[2].leases.leave();
    assert_eq!(event(&mut events).await, NodeEvent::Leaving { node: "n3".into() });
    for server in &members[..2] {
        let awaited_until = || server.leases.0.state.lock().leaving.get("n3").map(|(_, until)| *until);
        until(|| awaited_until().is_some()).await;
        let first = awaited_until();
        until(|| awaited_until() > first).await;
    }
    assert!(events.try_recv().is_err(), "the control plane hears it once");
    // A new leader reports it once the node has renewed, since it would otherwise route clients there.
    let nodes = names(&members).into_iter().map(|(node, _)| (node, 0));
    let mut events = members[0].leases.lead(2, nodes, &[]);
    while event(&mut events).await != (NodeEvent::Back { node: "n3".into(), incarnation: 1 }) {}
    assert_eq!(event(&mut events).await, NodeEvent::Leaving { node: "n3".into() });
    end(members).await;
}

#[tokio::test]
async fn a_node_cut_off_fences_itself_is_lost_and_is_back_when_healed() {
    let members = members(4).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    follows(&members[3], "n1", 1).await;
    let mut status = members[3].leases.status();
    members[3].transport.faults().cut(Target::All, Direction::Both);
    assert!(matches!(event(&mut events).await, NodeEvent::Lost { node, .. } if node == "n4"));
    assert_eq!(members[0].leases.losses(), 1);
    let fenced = status.wait_for(|status| status.fenced);
    tokio::time::timeout(Duration::from_secs(60), fenced).await.expect("in time").expect("runs");
    members[3].transport.faults().heal(Target::All);
    assert_eq!(event(&mut events).await, NodeEvent::Back { node: "n4".into(), incarnation: 1 });
    follows(&members[3], "n1", 1).await;
    end(members).await;
}

#[tokio::test]
async fn a_node_that_only_the_leader_cannot_reach_is_not_lost_and_holds_its_lease() {
    let members = members(4).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    members[1].leases.follow("n1", 1);
    follows(&members[3], "n1", 1).await;
    members[0].transport.faults().cut("n4", Direction::Both);
    // Twice the time after which it would be lost: its peers' probes keep the lease alive.
    let lost = tokio::time::timeout(Duration::from_millis(1_200), events.recv()).await;
    assert!(lost.is_err(), "{lost:?}");
    // The node was not fenced either, because n2 relays its renewals.
    follows(&members[3], "n1", 1).await;
    end(members).await;
}

#[tokio::test]
async fn all_nodes_follow_a_new_leader_and_none_is_lost_by_the_change() {
    let members = members(5).await;
    let _old = members[0].leases.lead(1, names(&members), &[]);
    for member in &members {
        follows(member, "n1", 1).await;
    }
    members[0].transport.abort();
    let mut events = members[1].leases.lead(2, names(&members), &[]);
    for member in &members[1..] {
        follows(member, "n2", 2).await;
    }
    assert!(matches!(event(&mut events).await, NodeEvent::Lost { node, .. } if node == "n1"));
    assert!(events.try_recv().is_err());
    end(members).await;
}

#[tokio::test]
async fn after_a_power_cut_the_first_leader_awaits_unseen_nodes_and_the_next_away_nodes() {
    async fn lost(events: &mut mpsc::Receiver<NodeEvent>) -> String {
        loop {
            if let NodeEvent::Lost { node, .. } = event(events).await {
                return node;
            }
        }
    }
    let members = members_with(3, None).await;
    // Two machines have not booted yet. A new leader knows no incarnations.
    let nodes =
        || names(&members).into_iter().map(|(node, _)| node).chain(["n4".into(), "n5".into()]).map(|node| (node, 0));
    let mut events = members[0].leases.lead(1, nodes(), &[]);
    while event(&mut events).await != (NodeEvent::Back { node: "n3".into(), incarnation: 1 }) {}
    for server in &members[..2] {
        follows(server, "n1", 1).await;
    }
    // Another term of the same server changes nothing.
    let mut events = members[0].leases.lead(2, nodes(), &[]);
    members[2].transport.abort();
    assert_eq!(lost(&mut events).await, "n3", "it was there");

    members[0].leases.step_down();
    members[1].leases.await_away(vec!["n5".to_owned()]);
    let mut events = members[1].leases.lead(3, nodes(), &["n3".to_owned()]);
    assert_eq!(lost(&mut events).await, "n4");
    while any_event(&mut events).await != (NodeEvent::Away { node: "n5".into() }) {}
    end(members).await;
}

#[tokio::test]
async fn a_leader_confirms_a_mass_loss_with_the_other_servers_first() {
    let members = members(5).await;
    let mut events = members[0].leases.lead(7, names(&members), &[]);
    members[1].leases.follow("n1", 7);
    for member in &members {
        follows(member, "n1", 7).await;
    }
    // Three of five: nothing is replaced until a majority confirms. n1 and n2 are two of the three servers.
    for i in [2, 3, 4] {
        members[i].transport.abort();
    }
    let mut lost = Vec::new();
    for _ in 0..3 {
        let NodeEvent::Lost { node, .. } = event(&mut events).await else { panic!("not lost") };
        lost.push(node);
    }
    lost.sort();
    assert_eq!(lost, ["n3", "n4", "n5"]);
    end(members).await;
}

#[tokio::test]
async fn a_mass_loss_is_declared_even_when_most_servers_are_non_voters() {
    // According to its store, the leader is the only voter.
    let heard: Heard = Arc::new(|| Some(Duration::ZERO));
    let members = members_with(5, Some(heard)).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    for member in &members {
        follows(member, "n1", 1).await;
    }
    for member in &members[1..] {
        member.transport.abort();
    }
    // No majority is left to confirm that its promises have expired, and waiting for the maximum takes long.
    until(|| {
        members[1..].iter().for_each(|member| members[0].leases.proven_dead(member.transport.node()));
        members[0].leases.losses() == 4
    })
    .await;
    let mut lost = Vec::new();
    while lost.len() < 4 {
        let NodeEvent::Lost { node, .. } = event(&mut events).await else { panic!("not lost") };
        lost.push(node);
    }
    lost.sort();
    assert_eq!(lost, ["n2", "n3", "n4", "n5"]);
    end(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_claiming_leadership_is_ignored() {
    let members = members(5).await;
    let _events = members[0].leases.lead(1, names(&members), &[]);
    for member in &members {
        follows(member, "n1", 1).await;
    }
    // n5 is not a server.
    let claim = LeaseDatagram::Leader { leader: "n5".into(), term: 9 };
    members[4].transport.datagram("n4", LEASE_PATH, claim.encode()).expect("sent");
    members[4].transport.datagram("n4", LEASE_PATH, LeaseDatagram::Grant { term: 9, seq: 1 }.encode()).expect("sent");
    // Answered by n4 after both, since datagrams on loopback keep their order.
    let seen = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let flag = seen.clone();
    members[4].transport.serve_datagram("seen", move |_, _| flag.store(true, std::sync::atomic::Ordering::SeqCst));
    let back = members[3].transport.clone();
    members[3].transport.serve_datagram("see", move |peer, body| drop(back.datagram(&peer.node, "seen", body)));
    let begun = Instant::now();
    while !seen.load(std::sync::atomic::Ordering::SeqCst) {
        let _ = members[4].transport.datagram("n4", "see", bytes::Bytes::from_static(b"?"));
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert!(begun.elapsed() < Duration::from_secs(60));
    }
    assert_eq!(members[3].leases.status().borrow().leader, Some(("n1".to_owned(), 1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_quorum_grants_no_leases_and_marks_no_node_lost() {
    let members = members(3).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    let mut lease = members[1].leases.status();
    lease.wait_for(|s| s.leader.is_some()).await.expect("followed");
    members[0].leases.quorum(false);
    for member in &members {
        member.leases.status().wait_for(|s| s.fenced).await.expect("fenced, the leader's own node, too");
    }
    assert!(events.try_recv().is_err(), "whoever leads now decides who is lost");
    members[0].leases.quorum(true);
    for member in &members {
        member.leases.status().wait_for(|s| !s.fenced).await.expect("held again");
    }
    assert!(events.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_keeps_a_needed_lease_alive_without_a_leader() {
    let members = members(4).await;
    let _events = members[0].leases.lead(1, names(&members), &[]);
    members[3].leases.need(true);
    follows(&members[3], "n1", 1).await;
    let leaderless = Instant::now();
    members[0].transport.abort();
    // Two of three servers are left. Only their promises can make it last for longer than a lease from now.
    let ttl = Duration::from_millis(LeaseTimes::default().ttl_ms);
    until(|| leaderless.elapsed() > 2 * ttl).await;
    assert!(members[3].leases.left_ms() > 0 && members[2].leases.left_ms() == 0);
    members[1].transport.abort();
    until(|| members[3].leases.status().borrow().fenced).await;
    end(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_restarts_has_its_lease_extended_and_is_not_lost_meanwhile() {
    let members = members(4).await;
    let _events = members[0].leases.lead(1, names(&members), &[]);
    members[3].leases.need(true);
    follows(&members[3], "n1", 1).await;
    members[3].leases.leave();
    members[3].leases.secure_restart().await;
    assert!(members[3].leases.left_ms() > crate::lease::RETURN_MS / 2);
    let promised = |server: &&Member| {
        server.leases.0.state.lock().promises.expired_ms("n4", server.leases.0.now() + 5_000).is_none()
    };
    assert!(members[..3].iter().filter(promised).count() >= 2);
    // An agent's promise is ignored.
    let (peer, now) = (members[3].transport.node().to_string(), members[2].leases.0.now());
    members[2].leases.0.send(&peer, &LeaseDatagram::Ask { boot: 1, round: now, for_ms: 10_000 });
    members[2].leases.0.ping(peer, "n3".to_owned());
    until(|| members[2].leases.0.state.lock().pings.is_empty()).await;
    assert!(members[3].leases.0.state.lock().promises.expired_ms("n3", members[3].leases.0.now() + 1_000).is_some());
    end(members).await;
}

#[tokio::test]
async fn a_lease_lapses_while_the_machine_sleeps_and_is_held_again_after_that() {
    let members = members(2).await;
    let mut events = members[0].leases.lead(1, names(&members), &[]);
    follows(&members[1], "n1", 1).await;
    let mut status = members[1].leases.status();
    let before = status.borrow().lapses;
    members[1].leases.0.sleep.pretend(60_000);
    let lapsed = status.wait_for(|status| status.lapses > before);
    tokio::time::timeout(Duration::from_secs(60), lapsed).await.expect("in time").expect("runs");
    follows(&members[1], "n1", 1).await;
    assert!(events.try_recv().is_err(), "it was not away for long enough to be lost");
    end(members).await;
}

#[tokio::test]
async fn the_leader_lease_counts_from_the_quorum_ack_and_is_released_before_leadership() {
    const AGO_MS: Millis = 100;
    let leads = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let asked = leads.clone();
    let heard: Heard =
        Arc::new(move || asked.load(std::sync::atomic::Ordering::SeqCst).then_some(Duration::from_millis(AGO_MS)));
    let members = members_with(1, Some(heard)).await;
    let held_until = Arc::new(Mutex::new(None));
    let told = held_until.clone();
    members[0].leases.keep(move |until_ms, _| *told.lock() = Some(until_ms));
    let clock = Sleep::begin();
    let left_ms = || {
        let until_ms: Millis = held_until.lock().expect("it was told");
        until_ms.saturating_sub(clock.clock().0)
    };
    let lasts_ms = LeaseTimes::default().ttl_ms - crate::lease::EARLY_MS;

    // The endpoint's clock starts at zero, and no time can be earlier than that.
    tokio::time::sleep(Duration::from_millis(leader_silence_ms())).await;
    assert_eq!(members[0].leases.left_ms(), 0, "nobody has granted it yet");
    assert!(members[0].leases.lapsed_ms() >= leader_silence_ms());
    let _events = members[0].leases.lead(1, names(&members), &[]);
    follows(&members[0], "n1", 1).await;
    for left in [left_ms(), members[0].leases.left_ms()] {
        assert!(left <= lasts_ms - AGO_MS, "{left} ms");
    }
    // The store calls this after it has stopped leading and before another server leads.
    leads.store(false, std::sync::atomic::Ordering::SeqCst);
    members[0].leases.giving_up()();
    let left = left_ms();
    assert!(left <= lasts_ms - leader_silence_ms(), "{left} ms");
    end(members).await;
}

#[tokio::test]
async fn a_leader_with_a_distant_quorum_keeps_nodes_in_touch_but_extends_no_lease() {
    let ago = Arc::new(Mutex::new(Duration::from_millis(leader_silence_ms())));
    let reported = ago.clone();
    let members = members_with(2, Some(Arc::new(move || Some(*reported.lock())))).await;
    let node = &members[1].leases;
    let mut events = members[0].leases.lead(1, names(&members).into_iter().map(|(node, _)| (node, 0)), &[]);

    while !matches!(event(&mut events).await, NodeEvent::Back { node, .. } if node == "n2") {}
    node.need(true);
    until(|| *node.in_touch().borrow() && node.is_denied() && !node.is_cut_off() && node.lapsed_ms() == 0).await;
    assert_eq!(node.left_ms(), 0);
    assert_eq!(*node.status().borrow(), LeaseStatus { leader: Some(("n1".into(), 1)), fenced: true, lapses: 0 });

    *ago.lock() = Duration::ZERO;
    follows(&members[1], "n1", 1).await;
    members[0].leases.step_down();
    until(|| !*node.in_touch().borrow()).await;
    end(members).await;
}

#[test]
fn a_loss_event_dropped_by_a_full_queue_is_not_counted_as_pending() {
    let (events, _heard) = mpsc::channel(1);
    let table = LeaseTable::new("n1", LeaseTimes::default(), [], 0);
    let mut leading = Leading { term: 1, table, events, losses: 0, followers: Vec::new() };
    for node in ["n2", "n3"] {
        leading.emit(NodeEvent::Lost { node: node.into(), incarnation: 1, silent_ms: 450 });
    }
    assert_eq!(leading.losses, 1);
}
