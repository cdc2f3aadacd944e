//! Quiet connections, in virtual time: what they cost while idle, and when they notice a dead peer.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use phalanx_transport::{QuietPeers, Transport};
use phalanx_transport_sim::{Authority, Stage, addr};

const DIALER: &str = "dialer";
const ACCEPTOR: &str = "acceptor";

/// When a dead peer is noticed, with the usual idle timeout and on a quiet connection.
const USUAL: Range<Duration> = ms(700)..ms(1_400);
const QUIET: Range<Duration> = ms(10_000)..ms(21_000);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts both nodes, without a connection. Those named in `quiet` ask for a quiet one.
fn stage(authority: &Authority, quiet: &[&str]) -> Stage {
    let mut stage = Stage::new(1, ms(1)..=ms(2));
    let authority = authority.clone();
    stage.configure(move |config| {
        config.identity = authority.identity(&config.node);
        config.trust = vec![authority.root()];
    });

    for (name, other) in [(DIALER, ACCEPTOR), (ACCEPTOR, DIALER)] {
        let peers = if quiet.contains(&name) { QuietPeers::Only(vec![other.into()]) } else { QuietPeers::None };
        stage.node(name, move |node| node.transport.set_quiet_peers(peers.clone()));
    }
    stage
}

/// Connects the nodes, and lets the traffic of a new connection end.
fn connect(stage: &mut Stage) {
    on(stage, DIALER, |transport| transport.set_peer(ACCEPTOR, addr(ACCEPTOR)));
    stage.until_noted(0, "dialer/1: up acceptor/1");
    stage.pass(ms(500));
}

fn connected(quiet: &[&str]) -> Stage {
    let mut stage = stage(&Authority::new("test"), quiet);
    connect(&mut stage);
    stage
}

fn on<T: 'static>(stage: &mut Stage, node: &str, call: impl FnOnce(&Transport) -> T + 'static) -> T {
    stage.run(node, |node| async move { call(&node.transport) })
}

/// Crashes the acceptor, and asserts when the dialer notices.
#[track_caller]
fn assert_death_is_noticed(stage: &mut Stage, expected: Range<Duration>, meanwhile: fn(&Transport)) {
    let start = stage.elapsed();
    stage.crash(ACCEPTOR);
    on(stage, DIALER, meanwhile);
    stage.until_noted(0, "dialer/1: down acceptor/1");

    assert!(expected.contains(&stage.elapsed().saturating_sub(start)), "{}", stage.history());
}

#[test]
fn an_idle_quiet_connection_stays_up_with_a_tenth_of_the_traffic() {
    let idle_bytes = |quiet: &[&str]| {
        let mut stage = connected(quiet);
        let bytes = |transport: &Transport| transport.peers()[0].sent_bytes + transport.peers()[0].received_bytes;
        let before = on(&mut stage, DIALER, bytes);
        stage.pass(ms(17_000));

        assert!(!stage.history().contains("down"), "{}", stage.history());
        on(&mut stage, DIALER, bytes) - before
    };

    let quiet = idle_bytes(&[DIALER, ACCEPTOR]);
    let usual = idle_bytes(&[]);
    assert!(quiet > 0 && quiet * 10 < usual, "{quiet} and {usual} bytes");
}

#[test]
fn a_connection_has_the_usual_timeout_unless_both_sides_are_quiet() {
    for quiet in [DIALER, ACCEPTOR] {
        let mut stage = connected(&[quiet]);
        stage.pass(ms(2_000));
        assert_death_is_noticed(&mut stage, USUAL, |_| ());
    }
}

#[test]
fn expecting_an_answer_spares_a_live_peer_and_ends_the_connection_to_a_dead_one() {
    let ask = |transport: &Transport| {
        transport.expect_answer(ACCEPTOR);
        transport.datagram(ACCEPTOR, "any", Bytes::new()).unwrap();
    };
    let mut stage = connected(&[DIALER, ACCEPTOR]);

    on(&mut stage, DIALER, ask);
    stage.pass(ms(2_000));
    assert!(!stage.history().contains("down"), "{}", stage.history());

    assert_death_is_noticed(&mut stage, USUAL, ask);
}

#[test]
fn a_node_accepts_quiet_connections_after_its_certificate_is_rotated() {
    let authority = Authority::new("test");
    let mut stage = stage(&authority, &[DIALER, ACCEPTOR]);

    on(&mut stage, ACCEPTOR, move |transport| transport.set_identity(authority.identity(ACCEPTOR))).unwrap();
    connect(&mut stage);

    assert_death_is_noticed(&mut stage, QUIET, |_| ());
}
