//! A node's renewals and its fence, tested without a clock or a network.

use std::collections::BTreeMap;

use super::*;

fn granted(term: u64, seq: u64) -> RenewalEvent {
    RenewalEvent::Granted { leader: format!("n{term}"), term, seq, heard: None }
}

/// Ticks every 25 ms until `to`, and grants each request.
fn settle(r: &mut Renewal, to: Millis) {
    for now in (0..=to).step_by(25) {
        for action in r.on_event(RenewalEvent::Tick, now) {
            if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action {
                r.on_event(granted(1, seq), now);
            }
        }
    }
}

/// The timed actions of a node whose leader is partitioned at `cut` and whose next leader starts at `begins`. `latency`
/// is the one-way latency.
fn change(is_needed: bool, latency: Millis, cut: Millis, begins: Millis) -> Vec<(Millis, RenewalAction)> {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    r.need(is_needed);
    let mut answers: BTreeMap<Millis, RenewalEvent> = BTreeMap::new();
    let (mut next_tick, mut done) = (0, Vec::new());
    for now in 0..begins + 500 {
        let mut events: Vec<RenewalEvent> = answers.remove(&now).into_iter().collect();
        if now == begins + latency {
            events.push(RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: true });
        }
        let is_due = now >= next_tick;
        if is_due {
            events.push(RenewalEvent::Tick);
        }
        for event in events {
            for action in r.on_event(event, now) {
                let answered = now + 2 * latency;
                let term = if answered < cut { 1 } else { 2 };
                if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action
                    && (term == 1 || now >= begins + latency)
                {
                    answers.insert(answered, granted(term, seq));
                }
                done.push((now, action));
            }
        }
        if is_due {
            next_tick = now + r.rest_ms(now).max(1);
        }
    }
    done
}

#[test]
fn a_leader_change_fences_no_node_and_a_slow_one_spares_nodes_needing_their_lease() {
    const USUAL_MS: Millis = 270;
    const LATE_MS: Millis = 370;
    let fenced = |is_needed: bool, silent_ms: Millis| {
        let mut cuts = 1_000..1_000 + LeaseTimes::default().renew_ms;
        let is_fence = |(_, action): &(Millis, RenewalAction)| *action == RenewalAction::Fence;
        cuts.find(|cut| change(is_needed, 1, *cut, cut + silent_ms).iter().any(is_fence))
    };
    assert_eq!([fenced(false, USUAL_MS), fenced(true, LATE_MS)], [None; 2]);
    assert!(fenced(false, LATE_MS).is_some(), "others have nothing that would end");
}

#[test]
fn high_latency_grants_count_and_frequent_renewals_are_not_broadcast() {
    const END: Millis = 3_000;
    for is_needed in [false, true] {
        let mut done = change(is_needed, 100, END, END);
        done.retain(|(now, _)| (500..END).contains(now));
        let count = |is: fn(&RenewalAction) -> bool| done.iter().filter(|(_, action)| is(action)).count();
        assert_eq!(count(|action| *action == RenewalAction::Fence), 0);
        if is_needed {
            assert_eq!(count(|action| matches!(action, RenewalAction::Renew { .. })), done.len());
            assert_eq!(done.len(), 50, "one each 50 ms");
        }
    }
}

#[test]
fn a_new_leader_is_asked_immediately_despite_a_recent_request() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    settle(&mut r, 300);
    let leads = |begins| RenewalEvent::Leader { leader: "n2".into(), term: 2, begins };
    // Other servers announce the leader before it can grant anything.
    assert_eq!(r.on_event(leads(false), 310).len(), 2, "followed, and asked");
    assert_eq!(r.on_event(leads(false), 311), []);
    assert!(matches!(r.on_event(leads(true), 312)[..], [RenewalAction::Renew { .. }]));
    assert_eq!(r.on_event(leads(true), 313), [], "an answer does not lead to the next question");
}

/// The request that is sent at `now`, and whether it goes to every server.
fn ask(r: &mut Renewal, now: Millis) -> (u64, bool) {
    match r.on_event(RenewalEvent::Tick, now).last() {
        Some(RenewalAction::RenewAll { seq }) => (*seq, true),
        Some(RenewalAction::Renew { seq, .. }) => (*seq, false),
        other => panic!("{other:?} at {now}"),
    }
}

fn passed(seq: u64) -> RenewalEvent {
    RenewalEvent::Passed { leader: "n1".into(), term: 1, seq }
}

/// A node that got a direct grant at 0, and a relayed one at `now`.
fn passed_at(now: Millis) -> Renewal {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    settle(&mut r, 0);
    let (seq, _) = ask(&mut r, now);
    r.on_event(passed(seq), now);
    r
}

#[test]
fn a_node_with_a_relayed_lease_asks_all_servers_until_the_leader_answers_directly() {
    let mut r = passed_at(400);
    assert_eq!(r.held_until(), Some(840));
    let (seq, asks_all) = ask(&mut r, 550);
    assert!(asks_all);
    r.on_event(granted(1, seq), 551);
    r.on_event(passed(seq), 552);
    assert!(!ask(&mut r, 700).1);
    assert!(!passed_at(1_000).fenced(), "also after a lapse");
}

#[test]
fn a_promise_extends_a_held_lease_but_does_not_revive_an_expired_one() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    r.need(true);
    settle(&mut r, 0);
    r.on_event(RenewalEvent::Promised { until: 800 }, 400);
    r.on_event(RenewalEvent::Deposed { silent_ms: 160 }, 500);
    assert_eq!((r.held_until(), r.fenced(), r.may_ask_servers(500)), (Some(800), false, true));
    assert!(!r.may_ask_servers(BRIDGE_MS));
    assert_eq!(r.on_event(RenewalEvent::Promised { until: 1_200 }, 800), [RenewalAction::Fence]);
    assert_eq!((r.held_until(), r.may_ask_servers(800)), (Some(800), false));
}

#[test]
fn a_restarted_node_keeps_an_inherited_lease_until_its_first_grant() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    assert_eq!(r.on_event(RenewalEvent::Inherited { until: 0 }, 0), []);
    assert_eq!(r.on_event(RenewalEvent::Inherited { until: 3_000 }, 0), [RenewalAction::Unfence]);
    let (seq, _) = ask(&mut r, 2_900);
    assert!(!r.on_event(granted(1, seq), 2_901).contains(&RenewalAction::Fence));
    assert_eq!(r.held_until(), Some(3_340));
}

#[test]
fn a_distant_node_is_not_cut_off_unless_a_pod_needs_its_lease() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    let (seq, _) = ask(&mut r, 0);
    r.on_event(granted(1, seq), 500);
    assert_eq!((r.fenced(), r.is_cut_off(600), r.is_cut_off(1_000)), (true, false, true));
    r.need(true);
    assert!(r.is_cut_off(600));
}

#[test]
fn a_new_node_asks_all_servers_and_then_only_the_leader() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    assert_eq!(r.on_event(RenewalEvent::Tick, 0), [RenewalAction::RenewAll { seq: 1 }]);
    assert!(r.fenced(), "not held before it is granted");
    let follow = RenewalAction::Follow { leader: "n1".into(), term: 1 };
    assert_eq!(r.on_event(granted(1, 1), 5), [follow, RenewalAction::Unfence]);
    assert_eq!(r.on_event(RenewalEvent::Tick, 100), []);
    assert_eq!(r.on_event(RenewalEvent::Tick, 150), [RenewalAction::Renew { to: "n1".into(), seq: 2 }]);
}

#[test]
fn a_node_is_fenced_one_ttl_after_its_last_granted_request() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    settle(&mut r, 900);
    let mut fenced_at = None;
    for now in (925..2_000).step_by(25) {
        if r.on_event(RenewalEvent::Tick, now).contains(&RenewalAction::Fence) {
            assert_eq!(fenced_at.replace(now), None, "once");
        }
    }
    assert_eq!(fenced_at, Some(1_350), "the last granted request went out at 900");
}

#[test]
fn a_node_sleeps_exactly_until_its_next_deadline() {
    for is_needed in [false, true] {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.need(is_needed);
        let mut ticks = 0;
        // First granted at once; then by itself, as a leader whose quorum responds late; then not at all, until
        // after it is fenced.
        for now in 0..3_000 {
            let rest_ms = r.rest_ms(now);
            ticks += u64::from(rest_ms == 0);
            let actions = r.on_event(RenewalEvent::Tick, now);
            assert_eq!(rest_ms == 0, !actions.is_empty(), "{now} ms: {actions:?}");
            for action in actions {
                if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action
                    && now < 2_000
                {
                    let heard = (now >= 1_000).then(|| now - 140);
                    r.on_event(RenewalEvent::Granted { leader: "n1".into(), term: 1, seq, heard }, now);
                }
            }
        }
        assert!(r.fenced());
        assert!(ticks < 3_000 / EAGER_MS, "{ticks} ticks");
    }
}

#[test]
fn a_grant_that_comes_too_late_does_not_lift_the_fence() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    r.on_event(RenewalEvent::Tick, 0);
    r.on_event(RenewalEvent::Tick, 450);
    assert!(r.fenced());
    r.on_event(granted(1, 1), 600);
    assert!(r.fenced(), "request 1 went out 600 ms ago");
    assert!(r.on_event(granted(1, 2), 610).contains(&RenewalAction::Unfence));
}

#[test]
fn a_deposed_leader_is_fenced_before_its_successor_may_replace_it() {
    use crate::lease::{LeaseAction, LeaseEvent, LeaseTable};
    let times = LeaseTimes::default();
    let mut r = Renewal::new(times.clone(), 0);
    settle(&mut r, 900);
    // It lost its quorum at 700 and notices at 900, when its successor may already have been elected.
    r.on_event(RenewalEvent::Deposed { silent_ms: 200 }, 900);
    r.on_event(granted(1, 7), 901);
    let mut table = LeaseTable::new("n2", times, [("n1".to_owned(), 1), ("n2".to_owned(), 1)], 900);
    table.deposed("n1", 200);
    let (mut fenced, mut lost) = (None, None);
    for now in (915..2_000).step_by(15) {
        if r.on_event(RenewalEvent::Tick, now).contains(&RenewalAction::Fence) {
            fenced = fenced.or(Some(now));
        }
        table.on_event(LeaseEvent::Renewed { node: "n2".into(), incarnation: 1 }, now);
        for action in table.on_event(LeaseEvent::Tick, now) {
            match action {
                LeaseAction::Probe { node, .. } => {
                    table.on_event(LeaseEvent::Probed { node, by: "n2".into(), reached: false }, now);
                }
                LeaseAction::Lost { .. } => lost = lost.or(Some(now)),
                _ => {}
            }
        }
    }
    assert_eq!((fenced, lost), (Some(1_140), Some(1_155)), "counted from 700, and not from the election");
}

#[test]
fn a_leader_with_a_slow_quorum_renews_its_own_lease_early() {
    let own = |seq, heard| RenewalEvent::Granted { leader: "n1".into(), term: 1, seq, heard: Some(heard) };
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    r.on_event(RenewalEvent::Tick, 1_000);
    r.on_event(own(1, 860), 1_000);
    assert_eq!(r.held_until(), Some(1_300));
    assert_eq!(r.on_event(RenewalEvent::Tick, 1_015), [], "asked a moment ago");
    assert_eq!(r.on_event(RenewalEvent::Tick, 1_030), [RenewalAction::Renew { to: "n1".into(), seq: 2 }]);
    r.on_event(own(2, 1_005), 1_030);
    assert_eq!(r.held_until(), Some(1_445));
    assert_eq!(r.on_event(RenewalEvent::Tick, 1_150), []);
}

#[test]
fn a_grant_between_two_ticks_does_not_hide_that_the_lease_had_lapsed() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    r.on_event(RenewalEvent::Tick, 0);
    r.on_event(granted(1, 1), 1);
    r.on_event(RenewalEvent::Tick, 430);
    assert_eq!(r.on_event(granted(1, 2), 455), [RenewalAction::Fence, RenewalAction::Unfence]);
}

#[test]
fn a_node_whose_clocks_paused_learns_it_was_replaced_and_is_not_fenced_twice() {
    let lapsed = |times| RenewalEvent::Lapsed { term: 1, times };
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    settle(&mut r, 900);
    assert_eq!(r.held_until(), Some(1_340));
    // After this the node is paused for a minute, without noticing.
    let [RenewalAction::Renew { seq, .. }] = r.on_event(RenewalEvent::Tick, 1_050)[..] else { panic!("no renewal") };
    assert_eq!(r.on_event(lapsed(1), 1_060), [RenewalAction::Fence]);
    assert!(r.held_until().is_some_and(|until| until <= 1_060), "its shims hear it, too");
    assert_eq!(r.on_event(granted(1, seq), 1_061), [RenewalAction::Unfence]);
    assert_eq!(r.on_event(lapsed(1), 1_200), [], "told with each grant");

    // Partitioned for a second. The node notices that itself, whichever event comes first.
    r.on_event(RenewalEvent::Tick, 2_200);
    assert!(r.fenced());
    assert_eq!(r.on_event(granted(1, r.seq), 2_201), [RenewalAction::Unfence]);
    assert_eq!(r.on_event(lapsed(2), 2_202), []);
}

#[test]
fn a_new_leader_is_followed_and_asked_at_once_and_an_old_one_is_not() {
    let mut r = Renewal::new(LeaseTimes::default(), 0);
    settle(&mut r, 300);
    let actions = r.on_event(RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: false }, 310);
    assert_eq!(actions.len(), 2);
    assert!(matches!(&actions[1], RenewalAction::Renew { to, .. } if to == "n2"));
    assert_eq!(r.on_event(RenewalEvent::Leader { leader: "n1".into(), term: 1, begins: false }, 320), []);
    let again = || RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: false };
    assert_eq!(r.on_event(again(), 325), [], "asked a moment ago");
    assert!(matches!(r.on_event(again(), 331)[..], [RenewalAction::Renew { .. }]), "nothing was granted yet");
    r.on_event(granted(2, 5), 340);
    assert_eq!(r.on_event(again(), 400), []);
    assert_eq!(r.leader(), Some("n2"));
    assert_eq!(r.on_event(granted(1, 99), 330), []);
}
