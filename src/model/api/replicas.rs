//! Counts a pod and the extra pods that stand in for it as one replica.
//!
//! Pure. Shared by everything that counts pods: ReplicaSets, disruption budgets, quotas and autoscalers.

use std::collections::BTreeMap;

use crate::{Object, meta};

/// What decides which pod represents a replica.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub name: &'a str,
    /// The name of the original, if this is an extra pod.
    pub replaces: Option<&'a str>,
    /// The UID of the controller. A pod that has left its controller is a replica of its own.
    pub owner: &'a str,
    pub is_healthy: bool,
}

impl<'a> Candidate<'a> {
    pub fn of(pod: &'a Object) -> Self {
        Self {
            name: meta::name(pod),
            replaces: meta::annotation(pod, meta::REPLACES),
            owner: meta::controller(pod).and_then(|owner| owner["uid"].as_str()).unwrap_or_default(),
            is_healthy: crate::disruption::is_ready(pod) && !meta::is_terminating(pod),
        }
    }

    /// Identifies the replica within a namespace.
    pub fn replica(&self) -> (&'a str, &'a str) {
        (self.owner, self.replaces.unwrap_or(self.name))
    }
}

/// Returns one pod of each replica: a healthy one if there is one, and preferably the original.
pub fn one_each<'a, P>(pods: impl IntoIterator<Item = &'a P>, describe: impl Fn(&'a P) -> Candidate<'a>) -> Vec<&'a P> {
    let pods: Vec<&P> = pods.into_iter().collect();
    if pods.iter().all(|pod| describe(pod).replaces.is_none()) {
        return pods;
    }

    let rank = |pod: Candidate<'_>| (pod.is_healthy, pod.replaces.is_none());
    let mut chosen: BTreeMap<(&str, &str), &P> = BTreeMap::new();
    for pod in pods {
        let candidate = describe(pod);
        let best = chosen.entry(candidate.replica()).or_insert(pod);
        if rank(candidate) > rank(describe(best)) {
            *best = pod;
        }
    }
    chosen.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_is_represented_by_its_healthy_pod_and_otherwise_by_the_original() {
        let original = Candidate { name: "a", replaces: None, owner: "set", is_healthy: true };
        let extra = Candidate { name: "x", replaces: Some("a"), ..original };
        let names = |pods: [Candidate<'static>; 2]| -> String {
            one_each(&pods, |pod| *pod).iter().map(|pod| pod.name).collect()
        };

        assert_eq!(names([extra, original]), "a");
        assert_eq!(names([Candidate { is_healthy: false, ..original }, extra]), "x");
        assert_eq!(names([Candidate { owner: "", ..original }, extra]), "ax");
    }
}
