//! Monitors fire exactly once, with the right reason.

use crate::support::*;
use futures::FutureExt;
use phalanx_transport::{Direction, Down, Exit, PeerEvent, Transport};

#[tokio::test]
async fn monitor_of_unserved_path_is_no_proc() {
    let (_ca, a, b) = pair().await;
    for node in ["a", "b"] {
        let down = within(a.monitor(node, "nothing")).await;
        let expected = Down { node: node.into(), path: "nothing".into(), reason: Exit::NoProc };
        assert_eq!(down, expected);
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn unserving_a_path_fires_exit() {
    let (_ca, a, b) = pair().await;
    serve_echo(&a, "echo");
    serve_echo(&b, "echo");
    let monitors = [a.monitor("a", "echo"), a.monitor("b", "echo"), a.monitor("b", "echo")];
    // A reply to an ask is not ordered with the lanes, but a fired monitor is.
    within(a.monitor("b", "nothing")).await;
    a.unserve("echo");
    b.unserve("echo");
    for monitor in monitors {
        assert!(matches!(within(monitor).await.reason, Exit::Shutdown));
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn monitor_without_connection_fires_no_connection_immediately() {
    let ca = Ca::new();
    let a = ca.start("a", 1);
    assert_eq!(within(a.monitor("b", "echo")).await.reason, Exit::NoConnection);
    close(&[&a]).await;
}

#[tokio::test]
async fn ten_thousand_monitors_fire_once_each_when_their_node_is_lost() {
    let ca = Ca::new();
    let mut config = ca.config("a", 1);
    config.timings.idle_timeout_ms = 1_000;
    let a = phalanx_transport::Transport::start(config).expect("starts");
    let b = ca.start("b", 1);
    connect(&a, &b).await;
    serve_echo(&b, "echo");
    // A future resolves only once, so the test only has to show that none is forgotten.
    let monitors: Vec<_> = (0..10_000).map(|_| a.monitor("b", "echo")).collect();
    a.faults().cut("b", Direction::Both);
    for monitor in monitors {
        assert_eq!(within(monitor).await.reason, Exit::NoConnection);
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_dropped_monitor_is_forgotten_and_the_others_stay() {
    let (_ca, a, b) = pair().await;
    serve_echo(&b, "echo");
    let (kept, dropped) = (a.monitor("b", "echo"), a.monitor("b", "echo"));
    drop(dropped);
    within(a.monitor("b", "nothing")).await;
    b.unserve("echo");
    assert!(matches!(within(kept).await.reason, Exit::Shutdown));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn monitor_of_restarted_node_fires_no_connection_and_ignores_new_incarnation() {
    let (ca, a, b) = pair().await;
    serve_echo(&b, "echo");
    let monitor = a.monitor("b", "echo");
    let b2 = ca.start("b", 2);
    serve_echo(&b2, "echo");
    b2.set_peer("a", a.local_addr());
    assert_eq!(within(monitor).await.reason, Exit::NoConnection);
    close(&[&a, &b, &b2]).await;
}

#[tokio::test]
async fn when_the_down_is_seen_every_monitor_has_fired() {
    let (_ca, a, b) = pair().await;
    serve_echo(&b, "echo");
    let mut events = a.events();
    let monitors: Vec<_> = (0..50_000).map(|_| a.monitor("b", "echo")).collect();
    // Do not wait for the close: this thread must see the `Down` as soon as the thread that fires the monitors sends
    // it.
    let closing = tokio::spawn(async move { close(&[&b]).await });
    event(&mut events, |event| matches!(event, PeerEvent::Down { .. })).await;
    // Check the last one first, because monitors fire in creation order.
    for monitor in monitors.into_iter().rev() {
        // This polls so many futures that tokio would force a yield.
        let fired = tokio::task::unconstrained(monitor).now_or_never();
        assert_eq!(fired.map(|down| down.reason), Some(Exit::NoConnection));
    }
    within(closing).await.expect("no panic");
    close(&[&a]).await;
}

#[tokio::test]
async fn dropped_monitors_free_their_slots_on_both_sides() {
    let ca = Ca::new();
    let mut configs = [ca.config("a", 1), ca.config("b", 1)];
    configs.iter_mut().for_each(|config| config.limits.monitors = 10);
    let [a, b] = configs.map(|config| Transport::start(config).expect("starts"));
    connect(&a, &b).await;
    serve_echo(&b, "echo");
    for _ in 0..100 {
        let dropped: Vec<_> = (0..9).map(|_| a.monitor("b", "echo")).collect();
        // This monitor has arrived, and so have the earlier ones.
        assert_eq!(within(a.monitor("b", "nothing")).await.reason, Exit::NoProc);
        drop(dropped);
    }
    let kept = a.monitor("b", "echo");
    assert_eq!(within(a.monitor("b", "nothing")).await.reason, Exit::NoProc);
    b.unserve("echo");
    assert_eq!(within(kept).await.reason, Exit::Shutdown);
    close(&[&a, &b]).await;
}
