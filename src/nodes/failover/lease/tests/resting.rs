//! Resting nodes and the leader's table, with both real cores and messages that arrive at once.

use super::*;
use crate::rest::REST_MS_MAX;

/// A leader `n1` that has set the slowest pace, and a node `n2` that its neighbor `n3` watches.
struct Cluster {
    table: LeaseTable,
    node: Renewal,
    now: Millis,
    /// Whether messages between the node and the leader are lost.
    is_cut: bool,
    /// Whether the leader is of a version that sets no pace.
    is_old: bool,
    term: u64,
    renewals: usize,
    seen: Vec<(Millis, LeaseAction)>,
}

impl Cluster {
    fn new() -> Self {
        let mut table = table(3, 0);
        table.set_heartbeat_rate(1);
        let node = Renewal::new(LeaseTimes::default(), 0);
        Self { table, node, now: 0, is_cut: false, is_old: false, term: 1, renewals: 0, seen: Vec::new() }
    }

    /// Returns a cluster whose node has just renewed, after enough renewals for the shortest timeout.
    fn resting() -> Self {
        let mut cluster = Self::new();
        cluster.node.set_watched(true);
        while cluster.renewals < 10 {
            cluster.run(1);
        }
        cluster.renewals = 0;
        cluster
    }

    fn run(&mut self, ms: Millis) {
        for _ in 0..ms {
            self.now += 1;
            if self.now.is_multiple_of(150) {
                renew(&mut self.table, "n1", self.now);
                renew(&mut self.table, "n3", self.now);
            }

            let actions = self.node.on_event(RenewalEvent::Tick, self.now);
            self.send(actions);

            let actions = self.table.on_event(LeaseEvent::Tick, self.now);
            self.seen.extend(unprobed(actions.into_iter().map(|action| (self.now, action)).collect()));
            if !self.table.due_pings(self.now).is_empty()
                && !self.is_cut
                && let Some(seq) = self.node.answer_ping(self.now)
            {
                self.grant(seq);
            }
        }
    }

    fn send(&mut self, actions: Vec<RenewalAction>) {
        for action in actions {
            if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action {
                self.renewals += 1;
                if !self.is_cut {
                    self.grant(seq);
                }
            }
        }
    }

    fn grant(&mut self, seq: u64) {
        if !self.is_old {
            self.node.set_pace(self.table.pace(), self.term);
        }
        self.node.on_event(RenewalEvent::Granted { leader: "n1".into(), term: self.term, seq, heard: None }, self.now);
        self.table.on_renewal("n2".into(), 1, Rest::of(seq).filter(|_| !self.is_old), self.now);
    }

    /// After how long since `from` the node was away, and lost.
    fn verdicts(&self, from: Millis) -> Vec<Millis> {
        self.seen.iter().map(|(at, _)| at - from).collect()
    }
}

#[test]
fn a_resting_node_renews_rarely_holds_no_lease_and_is_not_suspect() {
    let mut cluster = Cluster::resting();
    for _ in 0..300 {
        cluster.run(100);
        assert!(cluster.node.fenced());
        assert!(cluster.node.is_in_touch(cluster.now) && !cluster.node.is_cut_off(cluster.now));
    }

    assert_eq!((cluster.renewals, cluster.seen), (10, vec![]));
}

#[test]
fn a_reported_node_is_away_and_lost_as_soon_as_one_that_does_not_rest() {
    let mut cluster = Cluster::resting();
    cluster.run(1_000);
    let last_beat = cluster.now;
    cluster.is_cut = true;

    cluster.run(190);
    cluster.table.on_report("n2", "n3", cluster.now);
    cluster.run(1_000);

    assert_eq!(cluster.verdicts(last_beat), [250, 450]);
}

#[test]
fn a_node_that_dies_with_its_neighbors_is_away_soon_after_its_renewal_is_due() {
    let mut cluster = Cluster::resting();
    let last_renewal = cluster.now;
    cluster.is_cut = true;
    cluster.run(10_000);

    assert_eq!(cluster.verdicts(last_renewal), [REST_MS_MAX + 100 + UNREPORTED_MS; 2]);
    assert!(!cluster.node.is_in_touch(cluster.now));
}

#[test]
fn a_false_report_or_a_lost_renewal_costs_only_a_ping() {
    let mut cluster = Cluster::resting();
    cluster.run(1_000);
    cluster.table.on_report("n2", "n3", cluster.now);
    cluster.run(1_000);

    cluster.is_cut = true;
    cluster.run(2_200);
    cluster.is_cut = false;
    cluster.run(10_000);

    assert_eq!(cluster.seen, []);
}

#[test]
fn reports_count_only_from_members_and_only_a_few() {
    let mut t = table(10, 0);
    for i in 2..=10 {
        t.on_renewal(format!("n{i}"), 1, Some(Rest { next_ms: 3_000, is_watched: true }), 0);
    }

    assert_eq!(t.on_report("n3", "unknown", 500), []);
    assert_eq!((3..=10).filter(|i| !t.on_report(&format!("n{i}"), "n2", 500).is_empty()).count(), 4);
}

#[test]
fn a_fenced_pod_ends_the_rest_at_once() {
    let mut cluster = Cluster::resting();
    cluster.run(1_000);
    cluster.node.need(true);
    assert_eq!(cluster.node.rest_ms(cluster.now), 0);

    cluster.run(1);
    assert_eq!(cluster.node.held_until(), Some(cluster.now + 440));

    let last_renewal = cluster.now;
    cluster.is_cut = true;
    cluster.run(1_000);
    assert_eq!(cluster.verdicts(last_renewal), [250, 450], "without any report");
}

#[test]
fn a_resting_node_that_doubts_its_contact_knows_within_a_lease() {
    for is_cut in [false, true] {
        let mut cluster = Cluster::resting();
        cluster.run(1_000);
        cluster.is_cut = is_cut;

        cluster.node.doubt_contact(cluster.now);
        cluster.run(LeaseTimes::default().ttl_ms);
        assert_eq!(cluster.node.is_in_touch(cluster.now), !is_cut);
    }
}

#[test]
fn a_resting_node_keeps_a_silent_connection_until_a_relay_answers() {
    let mut cluster = Cluster::resting();
    cluster.is_cut = true;
    cluster.run(7_000);
    assert!(!cluster.node.doubts_connection("n1"));

    cluster.node.on_event(RenewalEvent::Passed { leader: "n1".into(), term: 1, seq: 0 }, cluster.now);
    assert_eq!(["n1", "n3"].map(|server| cluster.node.doubts_connection(server)), [true, false]);
}

#[test]
fn a_leader_of_an_earlier_version_ends_the_rest() {
    let mut cluster = Cluster::resting();
    cluster.is_old = true;
    cluster.term = 2;

    let actions =
        cluster.node.on_event(RenewalEvent::Leader { leader: "n1".into(), term: 2, begins: true }, cluster.now);
    cluster.send(actions);
    cluster.run(3_000);

    assert!(!cluster.node.fenced());
    assert_eq!(cluster.seen, []);
}

#[test]
fn a_node_without_watchers_renews_often_but_backs_off_from_a_silent_leader() {
    let mut cluster = Cluster::resting();
    cluster.node.set_watched(false);
    cluster.run(150);
    assert_eq!(cluster.renewals, 1);

    cluster.is_cut = true;
    cluster.run(9_000);
    assert!(cluster.renewals <= 8, "{} renewals", cluster.renewals);
}

proptest! {
    /// Whenever the leader declares the node lost, its lease is over, whatever it and its neighbor have claimed.
    #[test]
    fn a_node_that_rests_at_times_is_never_lost_while_it_holds_its_lease(
        steps in prop::collection::vec((0u8..6, 1u64..400), 1..30),
    ) {
        let mut cluster = Cluster::new();
        for (what, ms) in steps {
            match what {
                0 | 1 => cluster.node.need(what == 0),
                2 | 3 => cluster.is_cut = !cluster.is_cut,
                4 => cluster.node.set_watched(ms.is_multiple_of(2)),
                _ => drop(cluster.table.on_report("n2", "n3", cluster.now)),
            }
            for _ in 0..ms {
                cluster.run(1);
                let is_lost = cluster.table.state("n2", cluster.now).is_some_and(|(state, _)| state == LeaseState::Lost);
                let is_held = cluster.node.held_until().is_some_and(|until| cluster.now < until + EARLY_MS);
                prop_assert!(!(is_lost && is_held), "at {}", cluster.now);
            }
        }
    }
}
