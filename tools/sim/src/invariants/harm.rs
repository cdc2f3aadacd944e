//! No container is stopped that Kubernetes would have left running, unless it asked for fencing.
//!
//! Kubernetes deletes the pod of a silent node when the pod's toleration is over: its own, or 300 s. Its controllers start that clock again after an
//! outage of the control plane. The taint `out-of-service` skips the wait. This file compares those rules with the faults that were injected ([`Truth`])
//! and with what users wrote, and uses none of the product's code. It differs from Kubernetes in three ways:
//!
//! - A toleration counts from the beginning of the silence. Kubernetes first takes about 50 s to notice it, so it keeps a pod that much longer.
//! - Kubernetes' rate limits and zone rules, which delay evictions further, are left out.
//! - An extra replica, which Kubernetes would not have started, may be stopped while the replica that it stands in for has another pod.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::pods::workloads::{Fence, Times, Workload};

/// Contact, or the lack of a quorum, resets a node's clock once it has lasted this long: connections take time to come back. That is stricter than
/// Kubernetes, where a kubelet renews its lease every 10 s.
pub const NOTICED_AFTER: Duration = Duration::from_secs(3);

/// The real state of a node, known from the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Truth {
    /// Its agent runs, and reaches a majority of servers that reach each other.
    InContact,
    /// No control plane can work.
    NoQuorum,
    /// Its heartbeats may not arrive.
    Silent,
    /// It is switched off, and the cluster has proof of that.
    ProvenDead,
}

/// A pod that exists and is not terminating.
#[derive(Clone, Debug)]
pub struct Listed {
    pub name: String,
    pub node: Option<String>,
    pub workload: Workload,
    /// Of an extra replica: the pod that it stands in for.
    pub original: Option<String>,
}

impl Listed {
    fn replica(&self) -> &str {
        self.original.as_ref().unwrap_or(&self.name)
    }
}

#[derive(Default)]
struct Clock {
    silent_since: Option<Duration>,
    excused_since: Option<Duration>,
}

#[derive(Default)]
pub struct Harm {
    /// Every pod that there has been, and why it may be stopped.
    pods: BTreeMap<String, (Listed, Option<&'static str>)>,
    /// The names in the last list.
    listed: Vec<String>,
    clocks: BTreeMap<String, Clock>,
    /// Whether fenced pods are documented to survive the current faults.
    pub spares_fenced: bool,
    pub broken: Vec<String>,
}

impl Harm {
    /// Takes each committed state of the pods, in order.
    pub fn list(&mut self, pods: Vec<Listed>) {
        let before = std::mem::replace(&mut self.listed, pods.iter().map(|pod| pod.name.clone()).collect());
        for deleted in before.iter().filter(|name| !self.listed.contains(name)) {
            if let Some((pod, reason)) = self.pods.get_mut(deleted)
                && pod.original.is_some()
                && pods.iter().any(|other| other.replica() == pod.replica())
            {
                *reason = Some("stopped extra replicas");
            }
        }
        for pod in pods {
            let reason = self.pods.get(&pod.name).and_then(|(_, reason)| *reason);
            self.pods.insert(pod.name.clone(), (pod, reason));
        }
    }

    /// Takes the state of a node, more often than faults change it.
    pub fn observe(&mut self, now: Duration, node: &str, truth: Truth, times: Times) {
        let clock = self.clocks.entry(node.to_owned()).or_default();
        if matches!(truth, Truth::Silent | Truth::ProvenDead) {
            *clock = Clock { silent_since: clock.silent_since.or(Some(now)), excused_since: None };
        } else if now >= *clock.excused_since.get_or_insert(now) + NOTICED_AFTER {
            clock.silent_since = None;
        }
        let Some(since) = clock.silent_since else { return };
        for (pod, reason) in self.pods.values_mut().filter(|(pod, _)| pod.node.as_deref() == Some(node)) {
            let toleration = if pod.workload.has_own_toleration { times.own_toleration } else { times.toleration };
            if truth == Truth::ProvenDead || now >= since + toleration {
                reason.get_or_insert("stopped containers of evicted pods");
            }
        }
    }

    /// A container is signalled. Returns what to count that as.
    pub fn stop(&mut self, now: Duration, pod: &str) -> &'static str {
        let found = self.pods.get(pod);
        let is_fenced = found.is_some_and(|(pod, _)| pod.workload.fence != Fence::None);
        let reason = match is_fenced {
            true => (!self.spares_fenced).then_some("stopped fenced containers"),
            false => found.and_then(|(_, reason)| *reason),
        };
        reason.unwrap_or_else(|| {
            let node = found.and_then(|(pod, _)| pod.node.as_deref()).unwrap_or_default();
            self.broken.push(format!("after {} ms {pod} is stopped on {node}", now.as_millis()));
            "wrongly stopped containers"
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Truth::{InContact, NoQuorum, ProvenDead, Silent};
    use super::*;
    use crate::pods::workloads::KINDS;

    fn pod(kind: &str, name: &str, original: Option<&str>) -> Listed {
        let workload = *KINDS.iter().find(|workload| workload.name == kind).unwrap();
        Listed { name: name.to_owned(), node: Some("n1".to_owned()), workload, original: original.map(str::to_owned) }
    }

    fn may_stop(harm: &mut Harm, pod: &str) -> bool {
        harm.stop(Duration::ZERO, pod);
        harm.broken.pop().is_none()
    }

    #[test]
    fn a_container_may_be_stopped_only_after_its_toleration_or_with_proof() {
        /// Each state of the node, and for how many seconds.
        type History = &'static [(Truth, u64)];
        let cases: [(&str, History, bool); 11] = [
            ("job", &[(Silent, 299)], false),
            ("job", &[(Silent, 301), (InContact, 100)], true),
            ("job", &[(Silent, 200), (InContact, 4), (Silent, 200)], false),
            ("job", &[(Silent, 200), (InContact, 2), (Silent, 200)], true),
            ("job", &[(Silent, 200), (NoQuorum, 600), (Silent, 200)], false),
            ("stateful", &[(NoQuorum, 600)], false),
            ("stateful", &[(ProvenDead, 1)], true),
            ("tolerating-job", &[(Silent, 19)], false),
            ("tolerating-job", &[(Silent, 21)], true),
            ("fenced", &[], true),
            ("leased", &[], true),
        ];
        for (kind, history, expected) in cases {
            let mut harm = Harm::default();
            harm.list(vec![pod(kind, "p", None)]);
            let seconds = history.iter().flat_map(|(truth, seconds)| (0..*seconds).map(move |_| *truth));
            for (second, truth) in (0..).zip(seconds) {
                harm.observe(Duration::from_secs(second), "n1", truth, Times::DEFAULT);
            }
            assert_eq!(may_stop(&mut harm, "p"), expected, "{kind} {history:?}");
        }
    }

    #[test]
    fn an_extra_replica_may_be_stopped_unless_it_is_the_last_and_its_original_may_not() {
        let (original, extra) = (pod("replica", "original", None), pod("replica", "extra", Some("original")));
        let after = |lists: Vec<Vec<Listed>>, stopped: &str| {
            let mut harm = Harm::default();
            harm.list(vec![original.clone(), extra.clone()]);
            lists.into_iter().for_each(|pods| harm.list(pods));
            may_stop(&mut harm, stopped)
        };
        assert!(after(vec![vec![original.clone()]], "extra"));
        assert!(!after(vec![], "extra"), "it was not deleted");
        assert!(!after(vec![vec![extra.clone()]], "original"));
        assert!(!after(vec![vec![extra.clone()], vec![]], "extra"));
    }

    #[test]
    fn fenced_container_must_not_be_stopped_by_a_survivable_fault() {
        let mut harm = Harm { spares_fenced: true, ..Harm::default() };
        harm.list(vec![pod("fenced", "p", None)]);
        assert!(!may_stop(&mut harm, "p"));
    }
}
