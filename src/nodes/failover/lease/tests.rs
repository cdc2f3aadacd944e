//! The failure detector's guarantees, tested without a clock or a network.

mod fencing;
mod resting;

use proptest::prelude::*;

use super::*;
use crate::renewal::{Renewal, RenewalAction, RenewalEvent};

fn table(n: u64, now: Millis) -> LeaseTable {
    LeaseTable::new("n1", LeaseTimes::default(), (1..=n).map(|i| (format!("n{i}"), 1)), now)
}

fn renew(table: &mut LeaseTable, node: &str, now: Millis) -> Vec<LeaseAction> {
    table.on_event(LeaseEvent::Renewed { node: node.into(), incarnation: 1 }, now)
}

/// Ticks every 25 ms; every node except `dead` renews every 150 ms. Only probes of dead nodes fail.
fn run(table: &mut LeaseTable, n: u64, dead: &[&str], from: Millis, to: Millis) -> Vec<(Millis, LeaseAction)> {
    let mut seen = Vec::new();
    for now in (from..=to).step_by(25) {
        if (now - from).is_multiple_of(150) {
            for i in 1..=n {
                let node = format!("n{i}");
                if !dead.contains(&node.as_str()) {
                    seen.extend(renew(table, &node, now).into_iter().map(|a| (now, a)));
                }
            }
        }
        let actions = table.on_event(LeaseEvent::Tick, now);
        for action in actions {
            if let LeaseAction::Probe { node, via } = &action {
                let reached = !dead.contains(&node.as_str());
                for by in via.iter().cloned().chain(["n1".to_string()]) {
                    table.on_event(LeaseEvent::Probed { node: node.clone(), by, reached }, now);
                }
            }
            seen.push((now, action));
        }
    }
    seen
}

#[test]
fn in_a_large_cluster_only_voters_probe() {
    for (nodes, via) in [(MESH_NODES_MAX, vec!["n10", "n11", "n12"]), (MESH_NODES_MAX + 1, vec!["n2", "n3"])] {
        let mut t = table(nodes as u64, 0);
        t.set_hubs(["n1", "n2", "n3"].map(String::from).into());
        let probe = LeaseAction::Probe { node: "n7".into(), via: via.into_iter().map(String::from).collect() };
        assert_eq!(t.on_event(LeaseEvent::LinkClosed { node: "n7".into() }, 0), [probe]);
    }
}

#[test]
fn a_dead_node_is_lost_at_its_time_to_live_and_only_once() {
    let mut t = table(5, 0);
    let seen = run(&mut t, 5, &["n4"], 0, 3_000);
    let lost: Vec<_> = seen.iter().filter(|(_, a)| matches!(a, LeaseAction::Lost { .. })).collect();
    assert_eq!(lost, [&(450, LeaseAction::Lost { node: "n4".into(), incarnation: 1, silent_ms: 450 })]);
    let via = vec!["n2".into(), "n3".into(), "n5".into()];
    assert!(seen.contains(&(400, LeaseAction::Probe { node: "n4".into(), via })));
}

/// The actions other than probes, with their times.
fn unprobed(seen: Vec<(Millis, LeaseAction)>) -> Vec<(Millis, LeaseAction)> {
    seen.into_iter().filter(|(_, action)| !matches!(action, LeaseAction::Probe { .. })).collect()
}

/// Silences `count` of `n` nodes from `from` until `to`. Returns after how long each is away.
fn away_after(table: &mut LeaseTable, n: u64, count: u64, from: Millis, to: Millis) -> Vec<Millis> {
    let silent: Vec<String> = (n + 1 - count..=n).map(|i| format!("n{i}")).collect();
    let seen = run(table, n, &silent.iter().map(String::as_str).collect::<Vec<_>>(), from, to);
    seen.iter().filter(|(_, action)| matches!(action, LeaseAction::Away { .. })).map(|(at, _)| at - from).collect()
}

/// A table whose `n` nodes have renewed on time until 3,000 ms.
fn quiet(n: u64) -> LeaseTable {
    let mut t = table(n, 0);
    run(&mut t, n, &[], 0, 3_000);
    t
}

#[test]
fn many_silent_nodes_are_away_later_whatever_the_size_of_the_cluster() {
    for n in [40, 1_000] {
        for (count, first_ms) in [(3, 250), (8, 300), (28, 500)] {
            let away = away_after(&mut quiet(n), n, count, 3_000, 4_000);
            assert_eq!(away, vec![first_ms; count as usize], "{count} of {n}");
        }
    }
}

#[test]
fn congestion_that_passes_has_no_consequences() {
    let mut t = quiet(200);
    assert_eq!(away_after(&mut t, 200, 150, 3_000, 4_500), [0; 0]);
    assert_eq!(unprobed(run(&mut t, 200, &[], 4_500, 7_500)), []);
    assert_eq!((t.delay_ms(), t.timeout("n2", 7_500)), (0, Some((250, false))));
}

#[test]
fn renewals_that_are_all_slightly_late_add_a_delay_only_if_they_are_many() {
    let delay_ms = |n: u64| {
        let mut t = table(n, 0);
        for now in 0..3_000 {
            // Every 175 ms instead of every 150.
            for i in (1..=n).filter(|i| (i * 175 / n + now).is_multiple_of(175)) {
                renew(&mut t, &format!("n{i}"), now);
            }
            t.on_event(LeaseEvent::Tick, now);
        }
        t.delay_ms()
    };

    assert!(delay_ms(5) <= 20);
    assert!((190..=200).contains(&delay_ms(100)));
}

#[test]
fn time_in_the_leaders_socket_is_not_silence() {
    let mut t = quiet(5);
    for now in (3_025..13_000).step_by(25) {
        let actions = t.on_tick(now - 3_000, 0, now);
        assert_eq!(unprobed(actions.into_iter().map(|action| (now, action)).collect()), []);
    }

    // The backlog has nothing from n5, whose packets may have been dropped. It gets twice the time of the overload.
    assert_eq!(away_after(&mut t, 5, 1, 13_000, 30_000), [10_200]);
}

#[test]
fn a_leader_that_never_catches_up_still_suspects_a_dead_node() {
    let mut t = quiet(2);
    let is_away = |now: &Millis| {
        renew(&mut t, "n1", *now);
        t.on_tick(now - 3_000, 0, *now).contains(&LeaseAction::Away { node: "n2".into() })
    };

    assert_eq!((3_025..60_000).step_by(25).find(is_away), Some(3_000 + 250 + RESTART_MS));
}

#[test]
fn nodes_that_return_one_by_one_are_awaited_beyond_the_longest_timeout() {
    const NODES: u64 = 3_000;
    let mut t = table(NODES, 0);
    let mut seen = Vec::new();

    // A restarted server accepts a connection every 3 ms.
    for now in 0..3 * NODES {
        if now.is_multiple_of(3) {
            let rest = Rest { next_ms: 3_000, is_watched: true };
            for i in (1..=now / 3 + 1).rev().step_by(1_000) {
                t.on_renewal(format!("n{i}"), 1, Some(rest), now);
            }
        }
        if now.is_multiple_of(30) {
            seen.extend(t.on_event(LeaseEvent::Tick, now).into_iter().map(|action| (now, action)));
        }
    }

    assert_eq!(unprobed(seen), []);
}

#[test]
fn only_nodes_that_fell_silent_in_an_overload_are_awaited_after_it() {
    let mut t = quiet(8);
    for now in (3_025..6_000).step_by(25) {
        t.on_tick(now - 3_000, 0, now);
    }

    // As their retransmissions back off, n5, n6 and n7 are heard 4, 7 and 12 s after it began. n8 is dead.
    assert_eq!(away_after(&mut t, 8, 4, 6_000, 6_975), [0; 0]);
    assert_eq!(away_after(&mut t, 8, 3, 7_000, 9_975), [0; 0]);
    assert_eq!(away_after(&mut t, 8, 2, 10_000, 14_975), [0; 0]);
    assert_eq!(away_after(&mut t, 8, 1, 15_000, 17_975), [0; 0]);

    let away = |seen: Vec<(Millis, LeaseAction)>| -> Vec<(Millis, String)> {
        let name = |(at, action)| if let LeaseAction::Away { node } = action { Some((at, node)) } else { None };
        seen.into_iter().filter_map(name).collect()
    };
    let away = away(run(&mut t, 8, &["n2", "n8"], 18_000, 3_000 + RESTART_MS));
    assert_eq!(away.iter().map(|(_, node)| node).collect::<Vec<_>>(), ["n2", "n8"]);
    assert!(away[0].0 < 18_500, "a later death is found as fast as ever: {away:?}");
}

#[test]
fn an_earlier_overload_does_not_lengthen_the_aftermath_of_a_short_one() {
    let mut t = quiet(5);
    for now in (3_025..18_000).step_by(25) {
        (1..=5).for_each(|i| drop(renew(&mut t, &format!("n{i}"), now)));
        t.on_tick(now - 3_000, 0, now);
    }
    run(&mut t, 5, &[], 18_000, 60_000);

    t.on_tick(1_100, 0, 60_010);
    assert_eq!(away_after(&mut t, 5, 1, 60_025, 90_000), [2_425]);
}

#[test]
fn a_pause_of_the_leader_has_no_aftermath() {
    let mut t = quiet(5);
    t.on_tick(15_000, 15_000, 18_000);

    assert!(matches!(away_after(&mut t, 5, 1, 18_025, 50_000)[..], [..1_000]));
}

#[test]
fn congestion_does_not_raise_a_timeout_beyond_its_range() {
    let mut t = quiet(200);
    t.tune("n200", None, Some(TimeoutRange { min_ms: 250, max_ms: 500 }));
    assert_eq!(away_after(&mut t, 200, 150, 3_000, 4_500), [500]);
}

#[test]
fn a_congested_leader_that_pauses_often_still_detects_dead_nodes() {
    let mut t = quiet(100);
    let mut away = 0;
    for from in (3_000..6_000).step_by(600) {
        t.on_event(LeaseEvent::Resumed, from);
        away += away_after(&mut t, 100, 10, from, from + 575).len();
    }
    assert_eq!(away, 10);
}

#[test]
fn nodes_that_restart_are_not_congestion() {
    let mut t = quiet(100);
    (51..100).for_each(|i| t.await_return(&format!("n{i}"), 1, 3_000 + RETURN_MS));
    assert_eq!(away_after(&mut t, 100, 50, 3_000, 4_500), [250]);
}

#[test]
fn a_node_on_a_quiet_link_is_away_long_before_it_is_lost() {
    let mut t = table(3, 0);
    run(&mut t, 3, &[], 0, 3_000);
    let lost = LeaseAction::Lost { node: "n2".into(), incarnation: 1, silent_ms: 450 };
    let seen = unprobed(run(&mut t, 3, &["n2"], 3_000, 4_000));
    assert_eq!(seen, [(3_250, LeaseAction::Away { node: "n2".into() }), (3_450, lost)]);
}

#[test]
fn a_flapping_link_raises_one_alarm() {
    let mut t = table(3, 0);
    let mut seen = run(&mut t, 3, &[], 0, 3_000);
    for begins in (3_000..123_000).step_by(5_000) {
        seen.extend(run(&mut t, 3, &["n2"], begins, begins + 1_000));
        seen.extend(run(&mut t, 3, &[], begins + 1_000, begins + 5_000));
    }
    assert_eq!(seen.iter().filter(|(_, action)| matches!(action, LeaseAction::Away { .. })).count(), 1);
}

#[test]
fn a_node_is_lost_only_when_a_majority_confirms_its_promises_expired() {
    let silent = || {
        let mut t = table(4, 0);
        t.set_voters(3);
        let seen = unprobed(run(&mut t, 4, &["n4"], 0, 500));
        assert!(seen.contains(&(450, LeaseAction::Inquire { node: "n4".into(), round: 450 })));
        assert_eq!(lost(seen), []);
        t
    };
    let is_lost = |answers: &[(&str, Millis, Millis)]| {
        let mut t = silent();
        for &(by, round, expired_ms) in answers {
            t.on_event(LeaseEvent::PromiseExpired { node: "n4".into(), by: by.into(), round, expired_ms }, 510);
        }
        !lost(run(&mut t, 4, &["n4"], 525, 600)).is_empty()
    };
    assert!(is_lost(&[("n1", 450, 60), ("n2", 450, 60)]));
    assert!(!is_lost(&[("n1", 450, 60), ("n2", 450, 59)]), "it may have held when the leader asked");
    assert!(!is_lost(&[("n1", 450, 60), ("n2", 500, 60)]), "n1 may have promised in between");
    let unanswered = lost(run(&mut silent(), 4, &["n4"], 525, 20_000));
    assert_eq!(unanswered[0].0, PROMISED_MS_MAX + 450);
}

/// Ticks only when the table requests it. The given nodes renew every 150 ms, and all probes fail. Also returns the
/// number of ticks.
fn run_at_rest(
    table: &mut LeaseTable,
    renewing: &[&str],
    from: Millis,
    to: Millis,
) -> (Vec<(Millis, LeaseAction)>, u64) {
    let (mut next_tick, mut ticks, mut seen) = (from, 0, Vec::new());
    for now in from..=to {
        if now.is_multiple_of(150) {
            for node in renewing {
                renew(table, node, now);
            }
        }
        if now < next_tick {
            continue;
        }
        ticks += 1;
        for action in table.on_event(LeaseEvent::Tick, now) {
            if let LeaseAction::Probe { node, via } = &action {
                for by in via.iter().cloned().chain(["n1".to_string()]) {
                    table.on_event(LeaseEvent::Probed { node: node.clone(), by, reached: false }, now);
                }
            }
            seen.push((now, action));
        }
        next_tick = now + table.rest_ms(now).max(1);
    }
    (seen, ticks)
}

#[test]
fn a_leader_sleeps_until_a_node_becomes_suspect_and_marks_it_lost_on_time() {
    let mut t = table(5, 7);
    let (seen, ticks) = run_at_rest(&mut t, &["n1", "n2", "n3", "n5"], 7, 1_000);
    let seen: Vec<_> = seen.iter().map(|(now, action)| (*now, matches!(action, LeaseAction::Lost { .. }))).collect();
    assert_eq!(
        seen,
        [(397, false), (465, false), (465, true)],
        "probed, then away and lost with the first tick after 457 ms"
    );
    assert!(ticks < 40, "{ticks} ticks");
}

#[test]
fn nearly_simultaneous_lapses_are_detected_together_and_need_confirmation() {
    let mut t = table(5, 0);
    for (node, now) in [("n3", 1), ("n4", 2), ("n5", 4)] {
        renew(&mut t, node, now);
    }
    let (mut seen, _) = run_at_rest(&mut t, &["n1", "n2"], 5, 600);
    seen.retain(|(_, action)| !matches!(action, LeaseAction::Probe { .. } | LeaseAction::Away { .. }));
    assert_eq!(seen, [(465, LeaseAction::Confirm)]);
}

#[test]
fn a_node_that_a_peer_still_reaches_keeps_its_lease_for_a_while() {
    // When n4 is reported away if its last renewal is at `renews_at`, and the leader is paused for `still_ms` every two
    // seconds.
    let lost_at = |renews_at: Millis, still_ms: Millis| {
        let mut t = table(5, 0);
        (0..=3 * VOUCHED_MS).step_by(25).filter(|now| now % 2_000 < 2_000 - still_ms).find(|&now| {
            for node in ["n1", "n2", "n3", "n5"].into_iter().chain((now == renews_at).then_some("n4")) {
                renew(&mut t, node, now);
            }
            for action in t.on_event(LeaseEvent::Tick, now) {
                let LeaseAction::Probe { node, .. } = action else {
                    assert_eq!(action, LeaseAction::Away { node: "n4".into() });
                    return true;
                };
                t.on_event(LeaseEvent::Probed { node: node.clone(), by: "n2".into(), reached: false }, now);
                t.on_event(LeaseEvent::Probed { node, by: "n3".into(), reached: true }, now);
            }
            false
        })
    };
    for renews_at in [0, 4_000] {
        let silent_ms = lost_at(renews_at, 0).expect("it is lost in the end") - renews_at;
        assert!((VOUCHED_MS..=VOUCHED_MS + LeaseTimes::default().ttl_ms).contains(&silent_ms), "{silent_ms} ms");
    }
    let lost_at = lost_at(0, 500).expect("also by a busy leader");
    assert!(lost_at >= VOUCHED_MS + 3 * 500, "at {lost_at} ms, though the leader did not listen three times");
}

#[test]
fn a_closed_link_starts_the_probe_at_once_but_does_not_shorten_the_lease() {
    let mut t = table(4, 0);
    let actions = t.on_event(LeaseEvent::LinkClosed { node: "n3".into() }, 10);
    assert!(matches!(&actions[..], [LeaseAction::Probe { node, .. }] if node == "n3"));
    for by in ["n1", "n2", "n4"] {
        t.on_event(LeaseEvent::Probed { node: "n3".into(), by: by.into(), reached: false }, 20);
    }
    let mut lost_at = None;
    for now in (25..=600).step_by(25) {
        for node in ["n1", "n2", "n4"] {
            renew(&mut t, node, now);
        }
        if t.on_event(LeaseEvent::Tick, now).iter().any(|a| matches!(a, LeaseAction::Lost { .. })) {
            lost_at = Some(now);
        }
    }
    assert_eq!(lost_at, Some(450));
}

#[test]
fn a_leader_that_was_paused_regrants_every_lease() {
    let mut t = table(3, 0);
    t.on_event(LeaseEvent::Tick, 25);
    assert_eq!(t.on_event(LeaseEvent::Tick, 5_000), []);
    assert_eq!(t.state("n2", 5_000), Some((LeaseState::Held, 0)));
}

#[test]
fn a_mass_lapse_is_confirmed_before_the_leader_acts() {
    let mut t = table(5, 0);
    let dead = ["n3", "n4", "n5"];
    let seen = run(&mut t, 5, &dead, 0, 600);
    assert!(seen.iter().any(|(_, a)| *a == LeaseAction::Confirm));
    assert!(!seen.iter().any(|(_, a)| matches!(a, LeaseAction::Lost { .. })));
    t.on_event(LeaseEvent::Confirmed { majority: false }, 600);
    assert_eq!(t.on_event(LeaseEvent::Tick, 625).len(), 1, "it asks again");
    t.on_event(LeaseEvent::Confirmed { majority: true }, 650);
    let lost = t.on_event(LeaseEvent::Tick, 675);
    assert_eq!(lost.iter().filter(|a| matches!(a, LeaseAction::Lost { .. })).count(), 3);
}

#[test]
fn one_dead_node_of_three_needs_no_confirmation() {
    let mut t = table(3, 0);
    let seen = run(&mut t, 3, &["n2"], 0, 600);
    assert!(seen.iter().any(|(_, a)| matches!(a, LeaseAction::Lost { .. })));
}

#[test]
fn a_lost_node_that_renews_is_back_and_a_new_boot_is_announced() {
    let mut t = table(3, 0);
    run(&mut t, 3, &["n2"], 0, 600);
    assert_eq!(renew(&mut t, "n2", 700), [LeaseAction::Back { node: "n2".into(), incarnation: 1 }]);
    assert_eq!(renew(&mut t, "n2", 800), []);
    assert_eq!((t.losses("n2"), t.losses("n3")), (1, 0), "it is told with each grant");
    let reboot = LeaseEvent::Renewed { node: "n2".into(), incarnation: 2 };
    assert_eq!(t.on_event(reboot, 850), [LeaseAction::Back { node: "n2".into(), incarnation: 2 }]);
    assert_eq!(renew(&mut t, "n2", 900), [], "the old boot's renewal is ignored");
    assert_eq!(t.state("n2", 900), Some((LeaseState::Held, 50)));
}

fn lost(mut seen: Vec<(Millis, LeaseAction)>) -> Vec<(Millis, LeaseAction)> {
    seen.retain(|(_, action)| matches!(action, LeaseAction::Lost { .. }));
    seen
}

#[test]
fn a_restarting_node_gets_grace_time_to_return_and_initialize() {
    let mut t = table(3, 0);
    t.await_return("n2", 1, 5_000);
    // The node keeps renewing briefly.
    renew(&mut t, "n2", 50);
    assert!(lost(run(&mut t, 3, &["n2"], 75, 4_975)).is_empty());
    let overdue = LeaseAction::Lost { node: "n2".into(), incarnation: 1, silent_ms: 4_950 };
    assert_eq!(lost(run(&mut t, 3, &["n2"], 5_000, 5_500)), [(5_000, overdue)]);

    // A new leader knows no incarnations, and must not mistake the one that is shutting down for the next.
    let mut t = LeaseTable::new("n1", LeaseTimes::default(), (1..=3).map(|i| (format!("n{i}"), 0)), 0);
    t.await_return("n2", 1, 5_000);
    renew(&mut t, "n2", 0);
    assert!(lost(run(&mut t, 3, &["n2"], 0, 4_975)).is_empty());

    let mut t = table(3, 0);
    t.await_return("n2", 1, 5_000);
    t.on_event(LeaseEvent::Renewed { node: "n2".into(), incarnation: 2 }, 0);
    let again = LeaseAction::Lost { node: "n2".into(), incarnation: 2, silent_ms: SETTLE_MS };
    assert_eq!(
        lost(run(&mut t, 3, &["n2"], 0, 2_500)),
        [(SETTLE_MS, again)],
        "a new program may stand still for a moment"
    );
}

#[test]
fn after_a_power_cut_nodes_get_grace_time_to_boot_and_initialize() {
    let mut t = LeaseTable::new("n1", LeaseTimes::default(), (1..=5).map(|i| (format!("n{i}"), 0)), 0);
    t.mark_lost("n4");
    // One node announced its shutdown while there was no leader.
    let mut awaited = HashMap::from([("n5".to_owned(), (1, 5_000))]);
    t.await_restart(&mut awaited, 0);
    let noted = [("n2", 0), ("n3", 0), ("n5", 1)].map(|(node, boot)| (node.to_owned(), (boot, RESTART_MS)));
    assert_eq!(awaited, HashMap::from(noted), "who was lost before stays so");

    let dead = ["n2", "n3", "n4"];
    let mut seen = run(&mut t, 5, &dead, 0, 2_475);
    seen.retain(|(_, action)| matches!(action, LeaseAction::Away { .. } | LeaseAction::Lost { .. }));
    let away = ["n2", "n3"].map(|node| (SETTLE_MS, LeaseAction::Away { node: node.into() }));
    assert_eq!(seen, away, "who ran all the time has found its leader by then");
    t.on_event(LeaseEvent::Resumed, 2_475);
    renew(&mut t, "n3", 2_500);
    let back_and_gone = LeaseAction::Lost { node: "n3".into(), incarnation: 1, silent_ms: SETTLE_MS };
    assert_eq!(lost(run(&mut t, 5, &dead, 2_500, 29_975)), [(2_500 + SETTLE_MS, back_and_gone)]);
    let overdue = LeaseAction::Lost { node: "n2".into(), incarnation: 0, silent_ms: 27_525 };
    assert_eq!(lost(run(&mut t, 5, &dead, 30_000, 30_500)), [(RESTART_MS, overdue)]);
}

proptest! {
    /// Whatever happens, a node that renewed within its time to live is never declared lost, and one is lost at most
    /// once between two renewals.
    #[test]
    fn no_node_is_lost_before_the_ttl(steps in prop::collection::vec((1u64..5, 0u8..6, 1u64..120), 1..400)) {
        let mut t = table(4, 0);
        let mut now = 0;
        let mut renewed = [0u64; 5];
        let mut lost = [false; 5];
        for (i, what, dt) in steps {
            now += dt;
            let node = format!("n{i}");
            let actions = match what {
                0 | 1 => { renewed[i as usize] = now; lost[i as usize] = false; renew(&mut t, &node, now) }
                2 => t.on_event(LeaseEvent::Probed { node, by: "n1".into(), reached: false }, now),
                3 => t.on_event(LeaseEvent::LinkClosed { node }, now),
                4 => t.on_event(LeaseEvent::Confirmed { majority: true }, now),
                _ => t.on_event(LeaseEvent::Tick, now),
            };
            for action in actions {
                if let LeaseAction::Lost { node, .. } = action {
                    let k: usize = node[1..].parse().expect("n<i>");
                    prop_assert!(now - renewed[k] >= LeaseTimes::default().ttl_ms);
                    prop_assert!(!lost[k], "lost twice");
                    lost[k] = true;
                }
            }
        }
    }
}

/// The latest time until which a node's shims let its exclusive pods run, if the node freezes at any time before
/// `frozen`. The node renews from `begun` on, and every renewal is granted at once. If the node itself leads, `heard`
/// is its quorum's last response.
fn held_at_most(
    is_needed: bool,
    begun: Millis,
    frozen: Millis,
    heard: impl Fn(Millis) -> Option<Millis>,
) -> (Renewal, Millis) {
    let mut node = Renewal::new(LeaseTimes::default(), begun);
    node.need(is_needed);
    let mut held = 0;
    for now in begun..frozen {
        for action in node.on_event(RenewalEvent::Tick, now) {
            if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action {
                node.on_event(RenewalEvent::Granted { leader: "n1".into(), term: 1, seq, heard: heard(now) }, now);
            }
        }
        held = held.max(node.held_until().unwrap_or_default());
    }
    (node, held)
}

/// When a leader elected at `elected` replaces the pods of `n1`, which never renews.
fn replaced(elected: Millis, silent_ms: Millis) -> Millis {
    let nodes = ["n1", "n2"].map(|node| (node.to_owned(), 1));
    let mut table = LeaseTable::new("n2", LeaseTimes::default(), nodes, elected);
    table.deposed("n1", silent_ms);
    let is_lost = |now: &Millis| {
        renew(&mut table, "n2", *now);
        let actions = table.on_event(LeaseEvent::Tick, *now);
        table.on_event(LeaseEvent::Probed { node: "n1".into(), by: "n2".into(), reached: false }, *now);
        actions.iter().any(|action| matches!(action, LeaseAction::Lost { .. }))
    };
    (elected..elected + 1_000).find(is_lost).expect("it is lost")
}

#[test]
fn pods_of_a_partitioned_frozen_leader_stop_before_the_next_leader_replaces_them() {
    /// For this long after the quorum's last response, the leader grants leases and no other is elected.
    const SILENCE_MS: Millis = 160;
    /// The time of that response.
    const CUT: Millis = 1_000;
    let (own_replaced, other_replaced) = (replaced(CUT + SILENCE_MS, SILENCE_MS), replaced(CUT + SILENCE_MS, 0));
    // After a leadership transfer, the successor skips the election timeout.
    let given_replaced = replaced(CUT, SILENCE_MS);
    for (begun, is_needed) in (0..LeaseTimes::default().renew_ms).flat_map(|begun| [(begun, false), (begun, true)]) {
        let (_, own) = held_at_most(is_needed, begun, CUT + SILENCE_MS, |now| Some(now.min(CUT)));
        assert!(own + EARLY_MS <= own_replaced, "the leader's node, until {own}");
        let (_, other) = held_at_most(is_needed, begun, CUT + SILENCE_MS, |_| None);
        assert!(other + EARLY_MS <= other_replaced, "another node, until {other}");
        let (mut node, _) = held_at_most(is_needed, begun, CUT, Some);
        node.on_event(RenewalEvent::Deposed { silent_ms: SILENCE_MS }, CUT);
        let given_up = node.held_until().expect("it was granted");
        assert!(given_up + EARLY_MS <= given_replaced, "after a handover, until {given_up}");
    }
}

#[test]
fn a_leader_that_could_not_grant_restarts_with_fresh_leases() {
    let mut table = table(5, 0);
    run(&mut table, 5, &[], 0, 600);
    // No event for two seconds: neither a renewal nor a tick.
    table.on_event(LeaseEvent::Resumed, 2_600);
    let seen = run(&mut table, 5, &["n4"], 2_625, 4_000);
    let lost: Vec<_> = seen.iter().filter(|(_, action)| matches!(action, LeaseAction::Lost { .. })).collect();
    assert!(matches!(&lost[..], [(at, LeaseAction::Lost { node, .. })] if node == "n4" && *at >= 3_050), "{lost:?}");
}
