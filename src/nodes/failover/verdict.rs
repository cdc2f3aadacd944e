//! What the silence of its node means for one pod.
//!
//! ```text
//!   silent        suspect; a replica is displaced, so that its ReplicaSet starts an extra one       can be undone
//!   lost          a fenced pod is removed when its lease is over                                    it has stopped
//!   long silent   not Ready after `notReadyAfter`, as in Kubernetes                                 other controllers act
//!   long lost     evicted after `evictAfter` or its own toleration, as in Kubernetes                its object stays until its node confirms
//!   proven dead   removed at once                                                                   it has stopped
//!   back          suspect and displaced until its node reports it; an extra replica that works stays until it is available
//! ```
//! Pure. Must never remove a pod that may still run, nor begin a deletion while a full store rejects the replacement.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use phalanx_api::failover::Settings;

use crate::outage::Contact;
use crate::taints::is_in_doubt;
use phalanx_pods::failover::{Doubt, Fencing, fencing, is_displaced, unreachable_toleration};
use phalanx_pods::{self as pods, is_exclusive};

/// How often a verdict is repeated while the store is full, because no event announces free space.
const FULL_STORE_POLL: Duration = Duration::from_secs(5);

/// The action to take on a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Keep,
    /// Delete the pod with its grace period.
    Evict,
    /// Delete the pod's object at once, which lets a successor take its name and volumes.
    Remove,
}

/// The decision on one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub action: Action,
    pub marks: Marks,
    /// When the verdict changes without any event.
    pub until: Option<Instant>,
}

/// What to record on a pod that is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// Why its node's last report is in doubt.
    pub doubt: Option<Doubt>,
    /// Whether the doubt also makes the pod not Ready. Other controllers act on that, so it cannot be undone.
    pub is_not_ready: bool,
    /// Whether an extra replica should stand in for the pod, if its workload allows that.
    pub is_displaced: bool,
    /// Whether the pod itself accepts connections. The caller fills this in.
    pub answers: bool,
    /// Whether the node is back, and the earlier doubt stays until it has reported the pod.
    pub awaits_report: bool,
}

/// Compares deadlines with the present, and remembers the earliest that is still ahead.
struct Clock {
    now: Instant,
    next: Option<Instant>,
}

impl Clock {
    fn has_passed(&mut self, since: Option<Instant>, wait: Option<Duration>) -> bool {
        let Some(due) = since.zip(wait).and_then(|(since, wait)| since.checked_add(wait)) else { return false };
        if self.now < due {
            self.next = Some(self.next.map_or(due, |next| next.min(due)));
        }
        due <= self.now
    }
}

/// Decides on a pod. `settings` are those of its node, and `not_ready_after` is the cluster's setting.
pub fn verdict(pod: &Pod, node: &Contact, settings: &Settings, not_ready_after: Duration, now: Instant) -> Verdict {
    if node.silent_since.is_none() {
        // Without an agent no report would come, and the pod would stay suspect forever.
        let awaits_report = !node.is_agentless && is_in_doubt(pod) && !pods::is_finished(pod);
        let is_displaced = is_displaced(pod) && pods::is_active(pod) && awaits_report;

        let marks = Marks { awaits_report, is_displaced, ..Marks::default() };
        return Verdict { action: Action::Keep, marks, until: None };
    }

    let mut clock = Clock { now, next: None };
    let lease = match fencing(pod) {
        Fencing::Off => None,
        Fencing::NodeLease => Some(Duration::ZERO),
        // The lease was last renewed before the node was marked as lost.
        Fencing::Lease(length) => Some(length),
    };
    let is_fenced = clock.has_passed(node.lost_since, lease);
    let toleration = unreachable_toleration(pod);
    let is_bound_to_stay = toleration == Some(None);
    let is_going = pods::is_terminating(pod);
    let evict_after = pods::failover::evict_after(pod, not_ready_after, settings.evict_after);
    let not_ready_after = pods::failover::not_ready_after(pod).unwrap_or(not_ready_after);

    let action = if pods::is_given_up(pod) || pods::is_finished(pod) && !is_going {
        Action::Keep
    } else if node.is_store_full && !is_going {
        clock.has_passed(Some(now), Some(FULL_STORE_POLL));
        Action::Keep
    } else if node.is_dead && (is_going || !is_bound_to_stay) {
        Action::Remove
    } else if is_fenced {
        let is_due = is_going || clock.has_passed(node.lost_since, toleration.unwrap_or(Some(Duration::ZERO)));
        if is_due { Action::Remove } else { Action::Keep }
    } else if lease.is_none() && !is_going && clock.has_passed(node.evictable_since, evict_after) {
        Action::Evict
    } else {
        Action::Keep
    };
    let doubt = if is_fenced {
        Doubt::Fenced
    } else if node.is_dead || clock.has_passed(node.silent_since, Some(settings.keep_endpoints_for)) {
        Doubt::NodeNotReady
    } else {
        Doubt::NodeSuspect
    };
    let is_displaced = pods::is_active(pod) && !is_exclusive(pod) && !is_bound_to_stay;
    let is_not_ready = is_fenced || node.is_dead || clock.has_passed(node.silent_since, Some(not_ready_after));
    let marks = Marks { doubt: Some(doubt), is_not_ready, is_displaced, ..Marks::default() };
    Verdict { action, marks, until: clock.next }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use phalanx_api::failover::NOT_READY_AFTER_DEFAULT;
    use serde_json::{Value, json};

    use super::*;
    use crate::taints::UNREACHABLE;

    fn pod(annotations: Value, tolerations: Value) -> Pod {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let spec = json!({"containers": [], "tolerations": tolerations});
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec, "status": status}))
            .unwrap()
    }

    fn exclusive(value: &str) -> Pod {
        pod(json!({"phalanx.dev/exclusive": value}), json!([]))
    }

    fn tolerating(seconds: Option<i64>) -> Pod {
        pod(json!({}), json!([{"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": seconds}]))
    }

    fn terminating(mut pod: Pod) -> Pod {
        pod.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        pod
    }

    /// The first action other than `Keep`, and after how many seconds, when each verdict is recomputed at its own
    /// deadline.
    fn fate(pod: &Pod, change: impl Fn(&mut Contact)) -> Option<(Action, u64)> {
        let began = Instant::now();
        let since = Some(began);
        let mut node = Contact { silent_since: since, lost_since: since, evictable_since: since, ..Contact::default() };
        change(&mut node);
        let mut now = began;
        loop {
            match verdict(pod, &node, &Settings::default(), NOT_READY_AFTER_DEFAULT, now) {
                Verdict { action: Action::Keep, until, .. } => now = until?,
                Verdict { action, .. } => return Some((action, (now - began).as_secs())),
            }
        }
    }

    #[test]
    fn an_unresponsive_node_loses_fenced_pods_and_others_on_the_kubernetes_timeline() {
        let lost = |pod: &Pod| fate(pod, |_| ());
        assert_eq!(lost(&exclusive("false")), Some((Action::Evict, 350)));
        assert_eq!(lost(&tolerating(Some(20))), Some((Action::Evict, 70)));
        let opted_in = pod(json!({"phalanx.dev/not-ready-after": "0s"}), json!([]));
        assert_eq!(lost(&Pod { spec: tolerating(Some(20)).spec, ..opted_in }), Some((Action::Evict, 20)));
        assert_eq!([lost(&tolerating(None)), lost(&tolerating(Some(i64::MAX)))], [None; 2]);
        assert_eq!(lost(&terminating(exclusive("false"))), None, "it may still run");
        assert_eq!(lost(&exclusive("true")), Some((Action::Remove, 0)));
        assert_eq!(lost(&terminating(exclusive("10s"))), Some((Action::Remove, 10)));
        let hasty = Pod { spec: tolerating(Some(5)).spec, ..exclusive("10m") };
        assert_eq!(lost(&hasty), Some((Action::Remove, 600)), "its owner would replace an evicted pod");
        let patient = Pod { spec: tolerating(Some(20)).spec, ..exclusive("true") };
        assert_eq!(lost(&patient), Some((Action::Remove, 20)));
        let suspect = |node: &mut Contact| (node.lost_since, node.evictable_since) = (None, None);
        assert_eq!([fate(&exclusive("true"), suspect), fate(&tolerating(Some(0)), suspect)], [None; 2]);
    }

    #[test]
    fn a_full_store_delays_deletions_but_still_takes_traffic_from_a_silent_node() {
        let began = Instant::now();
        let since = Some(began);
        let now = began + Duration::from_secs(1_000);
        let lost = Contact { silent_since: since, lost_since: since, evictable_since: since, ..Contact::default() };

        for is_dead in [false, true] {
            let judge = |pod: &Pod, is_store_full| {
                let node = Contact { is_dead, is_store_full, ..lost };
                verdict(pod, &node, &Settings::default(), NOT_READY_AFTER_DEFAULT, now)
            };
            for pod in [exclusive("false"), exclusive("true")] {
                let usual = judge(&pod, false);
                assert_ne!(usual.action, Action::Keep);
                assert_eq!(
                    judge(&pod, true),
                    Verdict { action: Action::Keep, until: Some(now + FULL_STORE_POLL), ..usual }
                );
            }
            assert_eq!(judge(&terminating(exclusive("true")), true).action, Action::Remove);
        }
    }

    #[test]
    fn the_outage_brake_stops_evictions_and_confirmed_death_skips_all_waits() {
        let braked = |pod: &Pod| fate(pod, |node| node.evictable_since = None);
        assert_eq!([braked(&tolerating(Some(1))), braked(&exclusive("true"))], [None, Some((Action::Remove, 0))]);
        let dead = |pod: &Pod| fate(pod, |node| node.is_dead = true);
        for pod in [exclusive("false"), exclusive("10s"), tolerating(Some(20)), terminating(tolerating(None))] {
            assert_eq!(dead(&pod), Some((Action::Remove, 0)));
        }
        assert_eq!(dead(&tolerating(None)), None, "as a DaemonSet's");
    }

    #[test]
    fn a_replica_is_displaced_until_its_node_is_back_and_no_report_is_due() {
        let began = Instant::now();
        let after = |pod: &Pod, node: &Contact, seconds: u64| {
            let verdict =
                verdict(pod, node, &Settings::default(), NOT_READY_AFTER_DEFAULT, began + Duration::from_secs(seconds));
            assert_eq!(verdict.marks.is_not_ready, node.silent_since.is_some() && seconds >= 50);
            (verdict.marks.doubt, verdict.marks.is_displaced)
        };
        let silent = Contact { silent_since: Some(began), ..Contact::default() };
        let mut replica = pod(json!({pods::failover::DISPLACED: "true"}), json!([]));
        assert_eq!(after(&replica, &silent, 0), (Some(Doubt::NodeSuspect), true));
        assert_eq!(after(&replica, &silent, 50), (Some(Doubt::NodeNotReady), true));
        assert!(!after(&exclusive("true"), &silent, 0).1, "it must never run twice");
        let back = Contact::default();
        assert_eq!(after(&replica, &back, 0), (None, false));
        replica.status = None;
        assert!(!after(&replica, &back, 1).1, "or each false alarm would add a copy of a pod that is never Ready");
    }

    #[test]
    fn only_a_report_of_its_node_gives_a_pod_its_traffic_back() {
        let now = Instant::now();
        let step = |pod: &Pod, node: &Contact, not_ready_after| {
            let verdict = verdict(pod, node, &Settings::default(), not_ready_after, now);
            crate::taints::judged(pod, verdict.marks, Timestamp::UNIX_EPOCH)
        };
        let silent = Contact { silent_since: Some(now), ..Contact::default() };
        let back = Contact::default();
        let agentless = Contact { is_agentless: true, ..back };
        let original = pod(json!(null), json!([]));

        for wait in [Duration::ZERO, NOT_READY_AFTER_DEFAULT] {
            let suspect = step(&original, &silent, wait).unwrap();
            let asked = step(&suspect, &back, wait).unwrap();
            assert!(pods::failover::awaits_report(&asked) && is_displaced(&asked));
            assert!(!pods::failover::is_reachable(&asked));
            assert_eq!(step(&asked, &back, wait), None);
            let restored = step(&suspect, &agentless, wait).unwrap();
            assert!(pods::failover::is_reachable(&restored) && !is_displaced(&restored), "no report would come");
            assert_eq!(step(&asked, &silent, wait), Some(suspect));

            assert!(!pods::is_ready(&step(&Pod { status: None, ..asked.clone() }, &back, wait).unwrap()));
            assert_eq!(step(&Pod { status: original.status.clone(), ..asked }, &back, wait).unwrap(), original);
        }
    }
}
