//! Simulates decades of renewal decisions without real certificates.

use proptest::prelude::*;

use super::*;
use crate::authority::CA_DAYS;

/// A simulated certificate: the root that signed it, and the roots that its holder received.
#[derive(Clone, Debug)]
struct Given {
    life: Life,
    root: i64,
    told: Vec<i64>,
}

/// A simulated cluster. A root is identified by its creation time.
struct World {
    roots: Vec<Stage>,
    holders: Vec<Given>,
}

impl World {
    fn new(holders: usize) -> Self {
        let mut world = Self { roots: vec![root(0)], holders: vec![] };
        world.holders = (0..holders).map(|_| world.give(0)).collect();
        world
    }

    fn give(&self, now_s: i64) -> Given {
        let root = self.roots[signing(&self.roots, now_s)];
        let ends_s = (now_s + NODE_CERT_DAYS * DAY_S).min(root.life.ends_s);
        let told = self.roots.iter().map(|root| root.since_s).collect();
        Given { life: Life { begins_s: now_s, ends_s }, root: root.since_s, told }
    }

    /// Simulates one day of a running cluster.
    fn tend(&mut self, now_s: i64) {
        match root_step(&self.roots, now_s) {
            Some(RootStep::Add) => self.roots.push(root(now_s)),
            Some(RootStep::Prolong) => self.roots.last_mut().expect("one").life = root(now_s).life,
            Some(RootStep::Drop) => drop(self.roots.remove(0)),
            None => {}
        }
    }
}

fn root(now_s: i64) -> Stage {
    Stage { life: Life { begins_s: now_s, ends_s: now_s + CA_DAYS * DAY_S }, since_s: now_s }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn holders_of_valid_certificates_trust_each_other(
        dice in prop::collection::vec(0.0f64..1.0, 4), away in prop::collection::vec((0i64..9_000, 0i64..190), 0..6),
    ) {
        let mut world = World::new(dice.len());
        let mut made = 1;
        for day in 0..9_000 {
            let now_s = day * DAY_S;
            let before = world.roots.len();
            world.tend(now_s);
            made += world.roots.len().saturating_sub(before);
            for (n, dice) in dice.iter().enumerate() {
                // The first node is always up. The others are sometimes down for up to half a year.
                let off = away.iter().enumerate().any(|(at, (from, days))| {
                    n > 0 && n == 1 + at % 3 && (*from..from + days).contains(&day)
                });
                if !off && world.holders[n].life.is_due(now_s, *dice) {
                    world.holders[n] = world.give(now_s);
                }
            }
            let living: Vec<&Given> = world.holders.iter().filter(|of| !of.life.has_ended(now_s)).collect();
            for one in &living {
                prop_assert!(world.roots.iter().any(|root| root.since_s == one.root), "day {day}: its root was let go");
                for other in &living {
                    prop_assert!(one.told.contains(&other.root), "day {day}: {one:?} does not trust {other:?}");
                }
            }
        }
        prop_assert!(made >= 4 && world.roots.len() <= 2, "{made} roots were made, {} are left", world.roots.len());
    }
}

#[test]
fn cluster_stopped_for_half_a_year_has_valid_certificates() {
    let life = Life { begins_s: 0, ends_s: NODE_CERT_DAYS * DAY_S };
    let latest_s = (0..).map(|day| day * DAY_S).find(|now_s| life.is_due(*now_s, 1.0)).expect("due");
    assert!(!life.has_ended(latest_s + 183 * DAY_S), "renewed on day {} at the latest", latest_s / DAY_S);
    assert!(!life.is_due(100 * DAY_S, 0.0), "not every month");
    assert!(life.runs_short(300 * DAY_S) && !life.runs_short(latest_s));
}

#[test]
fn root_that_expired_during_downtime_is_extended() {
    let mut roots = vec![root(0)];
    assert_eq!(root_step(&roots, 20 * 365 * DAY_S), Some(RootStep::Prolong));
    roots.push(root(DAY_S));
    assert_eq!(root_step(&roots, 20 * 365 * DAY_S), Some(RootStep::Prolong));
    assert_eq!(signing(&roots, 20 * 365 * DAY_S), 1);
}

#[test]
fn late_new_root_signs_before_the_old_one_expires() {
    let (old, ends_s) = (root(0), CA_DAYS * DAY_S);
    let late = root(ends_s - 100 * DAY_S);
    assert_eq!(signing(&[old, late], ends_s - 60 * DAY_S), 0);
    assert_eq!(signing(&[old, late], ends_s - 50 * DAY_S), 1);
    assert_eq!(root_step(&[old, late], ends_s + 1), Some(RootStep::Drop));
}

#[test]
fn distributed_root_signs_at_once_and_old_root_stays_until_its_certificates_expire() {
    let now_s = 4_000 * DAY_S;
    for age_days in [0, 1, 400, 2_000, 3_300, CA_DAYS - 1] {
        let old = root(now_s - age_days * DAY_S);
        let new = Stage { since_s: known_for_long_s(now_s), ..root(now_s) };
        assert_eq!(signing(&[old, new], now_s - DAY_S / 2), 1, "also where the clock is behind, after {age_days} days");
        let last_s = old.life.ends_s.min(now_s + NODE_CERT_DAYS * DAY_S);
        assert_eq!(root_step(&[old, new], last_s), None, "after {age_days} days");
    }
}
