//! Decides the next step for one Secret, and how long to wait after a failure.
//!
//! Pure. Times are in seconds since the epoch.

use phalanx_controllers::pods::clock::is_ahead_s;
use serde::{Deserialize, Serialize};

use crate::certificate::Certificate;
use crate::failure::Failure;
use crate::time;
use crate::wishes::{Hosts, Obstacle, Wish};

/// How long a new Ingress waits for a Secret that is applied together with it.
const SETTLE_S: i64 = 2;
/// The first delay, which then doubles. That stays within Let's Encrypt's five failed validations per hour.
const BACKOFF_S: i64 = 120;
const BACKOFF_S_MAX: i64 = 4 * 3_600;
/// The delay while nodes cannot answer challenges.
const NODES_RETRY_S: i64 = 15;
/// The limit of a CA's `Retry-After`. Let's Encrypt's longest limit lasts a week.
const RETRY_AFTER_S_MAX: i64 = 7 * 86_400;

/// How the directories of Let's Encrypt's staging environment begin.
const STAGING: &str = "https://acme-staging";
/// How many certificates in a row may replace a deleted Secret at once, and the interval between further ones. Let's
/// Encrypt issues five for the same hosts, and then one in 34 hours.
const REPLACEMENTS_MAX: u32 = 2;
const REPLACEMENT_INTERVAL_S: i64 = 34 * 3_600;

/// The last certificate that this leader obtained for a Secret.
#[derive(Clone, Default)]
pub struct Issuance {
    hosts: Hosts,
    at_s: i64,
    /// How many for the same hosts came shortly before it.
    replacements: u32,
}

impl Issuance {
    pub fn record(&mut self, hosts: &Hosts, now_s: i64) {
        let is_replacement = self.hosts == *hosts && now_s < self.at_s + REPLACEMENT_INTERVAL_S;
        let replacements = if is_replacement { self.replacements + 1 } else { 0 };
        *self = Self { hosts: hosts.clone(), at_s: now_s, replacements };
    }

    /// When a missing Secret may be replaced again, if not yet.
    pub fn blocks_until_s(&self, hosts: &Hosts, now_s: i64) -> Option<i64> {
        let until_s = self.at_s + REPLACEMENT_INTERVAL_S;
        let is_recent = now_s < until_s && !is_ahead_s(self.at_s, now_s);
        (self.hosts == *hosts && self.replacements >= REPLACEMENTS_MAX && is_recent).then_some(until_s)
    }
}

/// The content of the Secret that an Ingress names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    Nothing,
    /// Somebody else has created or changed it.
    Foreign,
    Own(Certificate),
}

/// The stored state of a pending or failed order.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// The `namespace/name` of the Secret.
    pub secret: String,
    /// The record applies only to the wish with this checksum.
    pub wish: String,
    pub failures: u32,
    pub retry_s: i64,
    /// The event message of the last failure.
    pub message: String,
    pub failed_hosts: Hosts,
    pub order: Option<Placed>,
    /// The time of the last failure; 0 in the records of 0.1.11.
    pub failed_s: i64,
}

/// An order that the CA has accepted. Not `Debug`, because of the key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placed {
    pub url: String,
    pub hosts: Hosts,
    pub key_pem: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The Secret is not ours.
    Leave,
    Refuse(Obstacle),
    /// The certificate is good until its renewal.
    Keep {
        until_s: i64,
    },
    Wait {
        until_s: i64,
    },
    Order(Hosts),
}

impl Held {
    pub fn certificate(&self) -> Option<&Certificate> {
        match self {
            Self::Own(certificate) => Some(certificate),
            _ => None,
        }
    }
}

impl Record {
    /// The stored record, unless the user has changed the hosts or the settings since.
    pub fn current(secret: &str, wish: &Wish, stored: Option<Self>) -> Self {
        let wish = wish.checksum();
        let stored = stored.filter(|record| record.wish == wish);
        stored.unwrap_or_else(|| Self { secret: secret.to_owned(), wish, ..Self::default() })
    }

    /// Records a failure. `is_partial` is set if the order left out hosts that had failed.
    pub fn fail(&mut self, failure: &Failure, is_partial: bool, now_s: i64) {
        let backoff_s = (BACKOFF_S << self.failures.min(16)).min(BACKOFF_S_MAX);
        let delay_s = match failure {
            Failure::Nodes(_) => NODES_RETRY_S,
            Failure::Busy { until_s: Some(until_s), .. } => (until_s - now_s).clamp(backoff_s, RETRY_AFTER_S_MAX),
            _ => backoff_s,
        };
        self.failed_s = now_s;
        self.retry_s = now_s + delay_s;

        // Each failure allows one order for the other hosts, and that allows no further one.
        self.failed_hosts = if is_partial { Hosts::new() } else { failure.hosts().into_iter().collect() };

        let mut next = String::new();
        if !matches!(failure, Failure::Nodes(_)) {
            self.failures += 1;
            next = format!("; the next attempt is at {}", time(self.retry_s));
        }
        self.message = format!("{failure}{next}. To fix it, {}", failure.remedy());
    }

    fn may_retry(&self, now_s: i64) -> bool {
        let failed_s = self.failed_s.max(self.retry_s.saturating_sub(RETRY_AFTER_S_MAX));
        now_s >= self.retry_s || is_ahead_s(failed_s, now_s)
    }
}

/// `suggested_s` is when the CA suggests renewing the held certificate.
pub fn decide(wish: &Wish, held: &Held, record: &Record, suggested_s: Option<i64>, now_s: i64) -> Step {
    if *held == Held::Foreign {
        return Step::Leave;
    }
    if let Some(obstacle) = &wish.obstacle {
        // A host that was added later must not let the certificate of the others expire.
        let due = held.certificate().filter(|certificate| now_s >= certificate.renewal_s(suggested_s));
        return match due.map(|certificate| &certificate.hosts & &wish.allowed).filter(|hosts| !hosts.is_empty()) {
            Some(hosts) if record.may_retry(now_s) => Step::Order(hosts),
            Some(_) => Step::Wait { until_s: record.retry_s },
            None => Step::Refuse(obstacle.clone()),
        };
    }

    // An experiment with the staging CA must not replace the certificates that browsers trust.
    let is_staging = wish.issuer.directory.starts_with(STAGING);
    let is_fresh =
        |of: &&Certificate| (of.directory == wish.issuer.directory || is_staging) && now_s < of.renewal_s(suggested_s);
    let fresh = held.certificate().filter(is_fresh);
    if let Some(certificate) = fresh.filter(|certificate| certificate.hosts == wish.hosts) {
        return Step::Keep { until_s: certificate.renewal_s(suggested_s) };
    }

    // A creation time in the future, from a wrong clock, delays nothing.
    if (wish.since_s..wish.since_s + SETTLE_S).contains(&now_s) && record.failures == 0 {
        return Step::Wait { until_s: wish.since_s + SETTLE_S };
    }
    if record.may_retry(now_s) {
        return Step::Order(wish.hosts.clone());
    }

    // The other hosts do not wait for those that failed. A host loses a valid certificate only shortly before its end.
    let others = &wish.hosts - &record.failed_hosts;
    let are_served = others.is_empty() || fresh.is_some_and(|certificate| certificate.hosts.is_superset(&others));
    let would_lose = |of: &Certificate| now_s < of.urgent_s() && !of.hosts.is_disjoint(&record.failed_hosts);
    if record.failed_hosts.is_empty() || are_served || held.certificate().is_some_and(would_lose) {
        let renewal_s = fresh.map_or(i64::MAX, |certificate| certificate.renewal_s(suggested_s));
        return Step::Wait { until_s: record.retry_s.min(renewal_s) };
    }
    Step::Order(others)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::wishes::Issuer;

    const DAY: i64 = 86_400;

    fn hosts(names: &str) -> Hosts {
        names.split_whitespace().map(str::to_owned).collect()
    }

    fn wish(names: &str) -> Wish {
        Wish { hosts: hosts(names), ..Wish::default() }
    }

    fn held(names: &str) -> Held {
        Held::Own(Certificate { hosts: hosts(names), ends_s: 90 * DAY, ..Certificate::default() })
    }

    fn invalid(host: &str) -> Failure {
        Failure::Validation([(host.to_owned(), "refused\u{1b}".to_owned())].into())
    }

    #[test]
    fn a_certificate_is_renewed_when_it_is_due_or_no_longer_fits() {
        let step =
            |wish: &Wish, held: &Held, suggested_s, now_s| decide(wish, held, &Record::default(), suggested_s, now_s);
        let order = Step::Order(hosts("a"));

        assert_eq!(step(&wish("a"), &Held::Nothing, None, 1), Step::Wait { until_s: SETTLE_S });
        assert_eq!(step(&wish("a"), &Held::Nothing, None, DAY), order);
        assert_eq!(step(&wish("a"), &Held::Foreign, None, DAY), Step::Leave);
        assert_eq!(step(&wish("a"), &held("a"), None, DAY), Step::Keep { until_s: 60 * DAY });
        assert_eq!(step(&wish("a"), &held("a"), None, 60 * DAY), order);
        assert_eq!(step(&wish("a"), &held("a"), Some(DAY), DAY), order);
        assert_eq!(step(&wish("a"), &held("a"), Some(99 * DAY), DAY), Step::Keep { until_s: 81 * DAY });
        assert_eq!(step(&wish("a"), &held("a b"), None, DAY), order);

        let issuer = Arc::new(Issuer { directory: "https://other.test".to_owned(), ..Issuer::default() });
        assert_eq!(step(&Wish { issuer, ..wish("a") }, &held("a"), None, DAY), order);
    }

    #[test]
    fn neither_an_obstacle_nor_the_staging_ca_costs_a_valid_certificate() {
        let step = |wish: &Wish, now_s| decide(wish, &held("a"), &Record::default(), None, now_s);
        let obstacle = Obstacle::Wildcard("*.b".to_owned());
        let blocked = Wish { obstacle: Some(obstacle.clone()), allowed: hosts("a c"), ..wish("a c *.b") };
        assert_eq!(step(&blocked, DAY), Step::Refuse(obstacle));
        assert_eq!(step(&blocked, 60 * DAY), Step::Order(hosts("a")));

        let issuer = Arc::new(Issuer { directory: format!("{STAGING}.test"), ..Issuer::default() });
        assert_eq!(step(&Wish { issuer, ..wish("a") }, DAY), Step::Keep { until_s: 60 * DAY });
    }

    #[test]
    fn a_secret_that_keeps_disappearing_does_not_use_up_the_rate_limit() {
        let mut issuance = Issuance::default();
        let blocked = [0, 60, 120].map(|now_s| {
            issuance.record(&hosts("a"), now_s);
            issuance.blocks_until_s(&hosts("a"), now_s).is_some()
        });
        assert_eq!(blocked, [false, false, true]);
        assert_eq!(
            [issuance.blocks_until_s(&hosts("a b"), 180), issuance.blocks_until_s(&hosts("a"), 2 * DAY)],
            [None; 2]
        );
    }

    #[test]
    fn a_host_that_is_quoted_in_a_rejection_is_the_one_that_failed() {
        let failure = Failure::Rejected("Cannot issue for \"shop.local\": no public suffix".to_owned());
        assert_eq!(failure.naming(&hosts("shop.local shop.test local")).hosts(), ["shop.local"]);
    }

    #[test]
    fn the_delay_doubles_follows_the_ca_and_ends_with_a_change() {
        let mut record = Record::current("n/s", &wish("a"), None);
        let mut delay = |failure: Failure| {
            record.fail(&failure, false, DAY);
            record.retry_s - DAY
        };
        let busy = |until_s| Failure::Busy { words: String::new(), until_s: Some(until_s) };

        assert_eq!([delay(invalid("a")), delay(Failure::Nodes(String::new())), delay(invalid("a"))], [120, 15, 240]);
        assert_eq!([delay(busy(2 * DAY)), delay(busy(0)), delay(busy(99 * DAY))], [DAY, 960, 7 * DAY]);
        assert_eq!((0..99).map(|_| delay(invalid("a"))).max(), Some(BACKOFF_S_MAX));
        assert!(record.message.starts_with("the CA could not validate a: refused ; the next attempt is at 1970-01-02"));

        assert!(Record::current("n/s", &wish("a"), Some(record.clone())) == record);
        assert_eq!(Record::current("n/s", &wish("a b"), Some(record)).retry_s, 0);
    }

    #[test]
    fn a_failing_host_does_not_keep_the_others_of_its_secret_waiting() {
        let step = |held: &Held, is_partial, now_s| {
            let mut record = Record::default();
            record.fail(&invalid("b"), is_partial, now_s);
            match decide(&wish("a b"), held, &record, None, now_s) {
                Step::Order(hosts) => Some(hosts),
                _ => None,
            }
        };

        assert_eq!(step(&Held::Nothing, false, DAY), Some(hosts("a")));
        assert_eq!(step(&Held::Nothing, true, DAY), None);
        assert_eq!(step(&held("a"), false, DAY), None);
        assert_eq!(step(&held("a"), false, 60 * DAY), Some(hosts("a")));
        assert_eq!(step(&held("a b"), false, 60 * DAY), None, "b keeps its valid certificate");
        assert_eq!(step(&held("a b"), false, 81 * DAY), Some(hosts("a")));
    }

    #[test]
    fn a_failure_while_the_clock_was_ahead_delays_no_order() {
        let step = |record: &Record, now_s| decide(&wish("a"), &Held::Nothing, record, None, now_s);
        let mut record = Record::default();
        record.fail(&invalid("a"), false, 300 * DAY);

        assert_eq!(step(&record, 300 * DAY - 5), Step::Wait { until_s: record.retry_s });
        assert_eq!(step(&record, 299 * DAY), Step::Order(hosts("a")));
        assert_eq!(step(&Record { failed_s: 0, ..record }, DAY), Step::Order(hosts("a")));
    }
}
