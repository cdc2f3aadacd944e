//! Connection management: certificates, names, incarnations, simultaneous dials, restarts and closing.

use std::time::Duration;

use crate::support::*;
use futures::{StreamExt, stream};
use phalanx_transport::{
    Direction, LossReason, PeerEvent, PeerState, Refusal, StartError, Transport, TransportConfig, server_name,
};

fn up(event: &PeerEvent) -> bool {
    matches!(event, PeerEvent::Up { .. })
}

fn down(event: &PeerEvent) -> bool {
    matches!(event, PeerEvent::Down { .. })
}

fn refused(event: &PeerEvent) -> bool {
    matches!(event, PeerEvent::Refused { .. })
}

fn refusal(event: PeerEvent) -> Refusal {
    match event {
        PeerEvent::Refused { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

/// Makes `a` dial `b` under the name `dialed`, and returns each side's first refusal.
async fn both_refuse(a: &Transport, b: &Transport, dialed: &str) -> (Refusal, Refusal) {
    let (mut at_a, mut at_b) = (a.events(), b.events());
    a.set_peer(dialed, b.local_addr());
    let first = event(&mut at_a, |_| true).await;
    let second = event(&mut at_b, |_| true).await;
    assert!(!a.is_connected(dialed) && !b.is_connected(a.node()));
    assert!(matches!(state(a, dialed), Some(PeerState::Down { .. })));
    close(&[a, b]).await;
    (refusal(first), refusal(second))
}

#[tokio::test]
async fn a_certificate_of_a_foreign_ca_is_refused_by_both_sides() {
    let (ours, theirs) = (Ca::new(), Ca::new());
    let (a, b) = (theirs.start("a", 1), ours.start("b", 1));
    let (at_a, at_b) = both_refuse(&a, &b, "b").await;
    assert!(matches!(at_a, Refusal::Tls(_)), "{at_a}");
    assert!(matches!(at_b, Refusal::ByPeer(_)), "{at_b}");
}

#[tokio::test]
async fn the_acceptor_refuses_a_dialer_whose_ca_it_does_not_trust() {
    let (ours, theirs) = (Ca::new(), Ca::new());
    // The dialer trusts both CAs, so only the acceptor refuses. The dialer's handshake has already succeeded by then.
    let mut config = theirs.config("a", 1);
    config.trust.push(ours.root.clone());
    let a = Transport::start(config).expect("starts");
    let b = ours.start("b", 1);
    let (at_a, at_b) = both_refuse(&a, &b, "b").await;
    assert!(matches!(at_a, Refusal::ByPeer(_)), "{at_a}");
    assert!(matches!(at_b, Refusal::Tls(_)), "{at_b}");
}

#[tokio::test]
async fn a_node_that_is_not_the_one_dialed_is_refused() {
    let ca = Ca::new();
    let (a, b) = (ca.start("a", 1), ca.start("b", 1));
    let (at_a, _) = both_refuse(&a, &b, "c").await;
    assert!(matches!(at_a, Refusal::Tls(_)), "{at_a}");
}

async fn dial_with_names(names: &[String]) -> (Refusal, Refusal) {
    let ca = Ca::new();
    let mut config = ca.config("a", 1);
    config.identity = ca.issue(names);
    let (a, b) = (Transport::start(config).expect("starts"), ca.start("b", 1));
    both_refuse(&a, &b, "b").await
}

#[tokio::test]
async fn a_certificate_of_another_cluster_or_of_no_node_is_refused() {
    for names in [vec![server_name("other", "a")], vec!["localhost".into()]] {
        let (at_a, at_b) = dial_with_names(&names).await;
        assert!(matches!(at_a, Refusal::ByPeer(_)), "{at_a}");
        assert!(matches!(at_b, Refusal::CertificateName { .. }), "{at_b}");
    }
}

#[tokio::test]
async fn dialer_whose_name_differs_from_its_certificate_is_rejected() {
    let (_, at_b) = dial_with_names(&[server_name(CLUSTER, "c")]).await;
    assert!(matches!(at_b, Refusal::Name { .. }), "{at_b}");
}

#[tokio::test]
async fn a_hello_of_another_cluster_is_refused() {
    let ca = Ca::new();
    let mut config = ca.config("a", 1);
    config.cluster = "other".into();
    config.identity = ca.issue(&[server_name(CLUSTER, "a"), server_name("other", "a")]);
    let mut b_config = ca.config("b", 1);
    b_config.identity = ca.issue(&[server_name(CLUSTER, "b"), server_name("other", "b")]);
    let (a, b) = (Transport::start(config).expect("starts"), Transport::start(b_config).expect("starts"));
    let (_, at_b) = both_refuse(&a, &b, "b").await;
    assert!(matches!(at_b, Refusal::Cluster { .. }), "{at_b}");
}

#[tokio::test]
async fn another_node_of_our_own_name_is_refused() {
    let ca = Ca::new();
    let (a, twin, c) = (ca.start("a", 1), ca.start("a", 2), ca.start("c", 1));
    let mut at_twin = twin.events();
    // A node does not dial its own name, so the name of `c` is dialed at the twin's address.
    twin.set_peer("a", a.local_addr());
    connect(&c, &a).await;
    c.set_peer("a", twin.local_addr());
    // `c` switches to the newer incarnation and refuses the older one from then on.
    event(&mut at_twin, up).await;
    assert!(twin.peers().iter().all(|peer| &*peer.node == "c"));
    close(&[&a, &twin, &c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_that_dial_each_other_at_once_end_with_one_connection() {
    let ca = Ca::new();
    // Run several pairs at a time, because most of the time goes into closing the nodes.
    stream::iter(0..30).for_each_concurrent(5, |round| dial_each_other(&ca, round)).await;
}

async fn dial_each_other(ca: &Ca, round: u64) {
    let (a, b) = (ca.start("a", 1), ca.start("b", 1));
    let (mut at_a, mut at_b) = (a.events(), b.events());
    a.set_peer("b", b.local_addr());
    if round % 3 == 2 {
        // Also stagger the dials, so that one arrives during the other's handshake.
        tokio::time::sleep(Duration::from_millis(round / 3)).await;
    }
    b.set_peer("a", a.local_addr());
    event(&mut at_a, up).await;
    event(&mut at_b, up).await;
    serve_echo(&a, "echo");
    serve_echo(&b, "echo");
    assert_eq!(echo(&a, "b", "echo").await, Ok("a: hello".into()));
    assert_eq!(echo(&b, "a", "echo").await, Ok("b: hello".into()));
    // There is no second connection and no refusal.
    assert_eq!(events_so_far(&mut at_a), []);
    assert_eq!(events_so_far(&mut at_b), []);
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn an_orderly_close_is_known_at_once() {
    let ca = Ca::new();
    let patient = |node| {
        let mut config = ca.config(node, 1);
        config.timings.idle_timeout_ms = 600_000;
        Transport::start(config).expect("starts")
    };
    let (a, b) = (patient("a"), patient("b"));
    let mut at_a = a.events();
    connect(&a, &b).await;
    close(&[&b]).await;
    let lost = event(&mut at_a, down).await;
    assert!(matches!(&lost, PeerEvent::Down { reason: LossReason::ClosedByPeer(_), .. }), "{lost:?}");
    close(&[&a]).await;
}

#[tokio::test]
async fn a_process_that_dies_is_noticed_by_the_idle_timeout() {
    let ca = Ca::new();
    let brief = |node, incarnation| {
        let mut config = ca.config(node, incarnation);
        config.timings.idle_timeout_ms = 1_000;
        Transport::start(config).expect("starts")
    };
    let (a, b) = (brief("a", 1), brief("b", 1));
    let mut at_a = a.events();
    connect(&a, &b).await;
    event(&mut at_a, up).await;
    b.abort();
    let lost = event(&mut at_a, |_| true).await;
    let expected = PeerEvent::Down { node: "b".into(), incarnation: 1, reason: LossReason::IdleTimeout };
    assert_eq!(lost, expected);
    close(&[&a, &b]).await;
}

/// Starts a node named `b` at the given address.
fn b_at(config: TransportConfig, addr: std::net::SocketAddr) -> Transport {
    Transport::start(TransportConfig { bind: addr, ..config }).expect("the address is free again")
}

#[tokio::test]
async fn a_node_that_restarts_at_its_address_comes_back_as_another_incarnation() {
    let (ca, a, b) = pair().await;
    let mut at_a = a.events();
    let addr = b.local_addr();
    b.abort();
    close(&[&b]).await;
    let b2 = b_at(ca.config("b", 2), addr);
    // The new incarnation connects before the old one has timed out.
    b2.set_peer("a", a.local_addr());
    let events = [event(&mut at_a, |_| true).await, event(&mut at_a, |_| true).await];
    assert!(matches!(&events[0], PeerEvent::Down { incarnation: 1, .. }), "{events:?}");
    assert_eq!(events[1], PeerEvent::Up { node: "b".into(), incarnation: 2 });
    serve_echo(&b2, "echo");
    assert_eq!(echo(&a, "b", "echo").await, Ok("a: hello".into()));
    close(&[&a, &b2]).await;
}

#[tokio::test]
async fn a_newer_incarnation_replaces_a_connection_that_is_still_up() {
    let (ca, a, b) = pair().await;
    let mut at_a = a.events();
    let b2 = ca.start("b", 2);
    b2.set_peer("a", a.local_addr());
    let events = [event(&mut at_a, |_| true).await, event(&mut at_a, |_| true).await];
    assert_eq!(
        events,
        [
            PeerEvent::Down { node: "b".into(), incarnation: 1, reason: LossReason::Replaced },
            PeerEvent::Up { node: "b".into(), incarnation: 2 },
        ]
    );
    close(&[&a, &b, &b2]).await;
}

#[tokio::test]
async fn a_stale_incarnation_is_refused_whoever_dials() {
    let (ca, a, b) = pair().await;
    let b2 = ca.start("b", 2);
    b2.set_peer("a", a.local_addr());
    let mut at_a = a.events();
    let mut at_b = b.events();
    until(|| a.peers()[0].incarnation == Some(2)).await;
    // The old incarnation is still running and dialing.
    b.set_peer("a", a.local_addr());
    let stale = event(&mut at_a, refused).await;
    assert_eq!(refusal(stale), Refusal::StaleIncarnation { theirs: 1, newest: 2 });
    let told = refusal(event(&mut at_b, refused).await);
    assert_eq!((told.newer_than(1), told.newer_than(3)), (Some(2), None), "{told}");
    // It is also refused when it is dialed.
    close(&[&b2]).await;
    a.set_peer("b", b.local_addr());
    let stale = event(&mut at_a, refused).await;
    assert_eq!(refusal(stale), Refusal::StaleIncarnation { theirs: 1, newest: 2 });
    assert!(!a.is_connected("b"));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_peer_that_starts_later_is_reached() {
    let ca = Ca::new();
    let (a, b) = (ca.start("a", 1), ca.start("b", 1));
    let addr = b.local_addr();
    close(&[&b]).await;
    let mut at_a = a.events();
    a.set_peer("b", addr);
    assert_eq!(state(&a, "b"), Some(PeerState::Connecting));
    let b = b_at(ca.config("b", 2), addr);
    assert_eq!(event(&mut at_a, up).await, PeerEvent::Up { node: "b".into(), incarnation: 2 });
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_peer_that_moves_is_found_at_its_new_address() {
    let (ca, a, b) = pair().await;
    let mut at_a = a.events();
    let moved = ca.start("b", 2);
    a.set_peer("b", moved.local_addr());
    let lost = event(&mut at_a, |_| true).await;
    assert!(matches!(lost, PeerEvent::Down { incarnation: 1, reason: LossReason::Removed, .. }), "{lost:?}");
    assert_eq!(event(&mut at_a, up).await, PeerEvent::Up { node: "b".into(), incarnation: 2 });
    close(&[&a, &b, &moved]).await;
}

#[tokio::test]
async fn a_removed_peer_is_dialed_no_more() {
    let (_ca, a, b) = pair().await;
    let (mut at_a, mut at_b) = (a.events(), b.events());
    a.remove_peer("b");
    assert!(matches!(event(&mut at_a, |_| true).await, PeerEvent::Down { reason: LossReason::Removed, .. }));
    event(&mut at_b, down).await;
    // Longer than the first backoff delays.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(events_so_far(&mut at_a), []);
    a.set_peer("b", b.local_addr());
    event(&mut at_a, up).await;
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn peers_are_described() {
    let (_ca, a, b) = pair().await;
    serve_echo(&b, "echo");
    echo(&a, "b", "echo").await.expect("answered");
    let peers = a.peers();
    let [b_info] = peers.as_slice() else { panic!("{peers:?}") };
    assert_eq!((&*b_info.node, b_info.addr), ("b", Some(b.local_addr())));
    assert_eq!((&b_info.state, b_info.incarnation), (&PeerState::Connected, Some(1)));
    assert!(b_info.rtt_ms.is_some_and(|rtt| rtt > 0.0));
    assert_eq!((b_info.sent_messages, b_info.received_messages), (1, 1));
    assert!(b_info.sent_bytes > 0 && b_info.received_bytes > 0);
    // The acceptor knows its peer's address.
    assert_eq!(b.peers()[0].addr, Some(a.local_addr()));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn invalid_startup_gives_one_clear_error() {
    let ca = Ca::new();
    let a = ca.start("a", 1);
    let in_use = TransportConfig { bind: a.local_addr(), ..ca.config("b", 1) };
    let error = Transport::start(in_use).expect_err("in use");
    assert!(matches!(error, StartError::Bind { .. }), "{error}");
    let unnamed = TransportConfig { node: "No Name".into(), ..ca.config("b", 1) };
    let error = Transport::start(unnamed).expect_err("no name");
    assert!(matches!(error, StartError::InvalidName { what: "node", .. }), "{error}");
    let rootless = TransportConfig { trust: vec![], ..ca.config("b", 1) };
    let error = Transport::start(rootless).expect_err("no roots");
    assert!(matches!(error, StartError::Identity { .. }), "{error}");
    let wrong_key = TransportConfig {
        identity: phalanx_transport::Identity { key: ca.node("b").key, ..ca.node("b") },
        ..ca.config("b", 1)
    };
    let error = Transport::start(wrong_key).expect_err("key of another certificate");
    assert!(matches!(error, StartError::Identity { .. }), "{error}");
    close(&[&a]).await;
}

#[tokio::test]
async fn an_address_is_free_once_close_returns() {
    let ca = Ca::new();
    let a = ca.start("a", 1);
    let addr = a.local_addr();
    close(&[&a]).await;
    let again = b_at(ca.config("b", 1), addr);
    again.abort();
    close(&[&again]).await;
    let third = b_at(ca.config("b", 2), addr);
    drop(third);
    // Dropping a transport closes it.
    within(async {
        while std::net::UdpSocket::bind(addr).is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn cancelled_close_continues_and_second_close_waits_for_it() {
    let (_ca, a, b) = pair().await;
    let addr = a.local_addr();
    // The queued tell cannot be flushed, so the close takes a while.
    a.faults().cut("b", Direction::Both);
    a.tell("b", "nowhere", &Number(1)).expect("room");
    {
        let mut given_up = std::pin::pin!(a.close());
        assert!(futures::poll!(&mut given_up).is_pending());
    }
    let again = || async {
        a.close().await;
        drop(std::net::UdpSocket::bind(addr).expect("the address is free"));
    };
    within(futures::future::join3(again(), again(), again())).await;
    close(&[&b]).await;
}

#[tokio::test]
async fn a_transport_may_run_on_a_given_runtime_instead_of_a_thread_of_its_own() {
    let ca = Ca::new();
    let here = |node| {
        let config = TransportConfig { driver: Some(tokio::runtime::Handle::current()), ..ca.config(node, 1) };
        Transport::start(config).expect("starts")
    };
    let (a, b) = (here("a"), here("b"));
    connect(&a, &b).await;
    serve_echo(&b, "echo");
    assert_eq!(echo(&a, "b", "echo").await, Ok("a: hello".into()));
    let addr = b.local_addr();
    close(&[&a, &b]).await;
    drop(std::net::UdpSocket::bind(addr).expect("the address is free again"));
}

#[tokio::test]
async fn both_sides_know_the_remote_address() {
    let (_ca, a, b) = pair().await;
    assert_eq!((a.connected_at("b"), b.connected_at("a")), (Some(b.local_addr()), Some(a.local_addr())));
    assert_eq!((a.connected_at("a"), a.connected_at("c")), (None, None), "itself, and nobody");
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn closed_transport_drops_its_handlers() {
    let ca = Ca::new();
    let a = ca.start("a", 1);
    let (sender, mut dropped) = tokio::sync::mpsc::channel::<()>(1);
    let own = a.clone();
    a.serve_datagram("own", move |_, _| {
        // The handler holds both, and the transport holds the handler.
        let _ = (&own, &sender);
    });
    close(&[&a]).await;
    assert_eq!(within(dropped.recv()).await, None);
}

#[tokio::test]
async fn a_request_fails_on_a_closed_connection_only_when_the_node_is_disconnected() {
    for is_stream in [false, true] {
        let ca = Ca::new();
        let mut config = ca.config("a", 1);
        // On this thread, the transport can remove the link only while the test waits.
        config.driver = Some(tokio::runtime::Handle::current());
        let (a, b) = (Transport::start(config).expect("starts"), ca.start("b", 1));
        connect(&a, &b).await;
        a.remove_peer("b");
        let error = match is_stream {
            true => a.open_stream("b", "echo", bytes::Bytes::new()).await.err(),
            false => echo(&a, "b", "echo").await.err(),
        };
        assert_eq!(error, Some(phalanx_transport::AskError::NoConnection { node: "b".into() }));
        assert!(!a.is_connected("b"));
        close(&[&a, &b]).await;
    }
}
