//! How many pods preemption may evict under each PodDisruptionBudget.
//!
//! Pure. The allowance comes from a budget's status; a budget without one allows one pod at a time. The registry
//! recounts before each eviction, so this module only avoids futile requests. The victims of critical pods are deleted
//! without that recount.

use std::collections::HashMap;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::peers::{Peer, requirements};
use super::requests::Requirement;

#[derive(Debug, Default)]
pub struct Budgets {
    /// By `namespace/name`.
    all: HashMap<String, Budget>,
}

#[derive(Debug, PartialEq)]
struct Budget {
    namespace: String,
    /// `None` matches no pod.
    selector: Option<Vec<Requirement>>,
    allowed: u32,
}

/// The evictions that a plan has charged to each budget so far.
pub type Spent = HashMap<String, u32>;

impl Budgets {
    /// Records a budget's current state. Returns whether it may allow more evictions than before.
    pub fn upsert(&mut self, budget: &PodDisruptionBudget) -> bool {
        let (meta, status) = (&budget.metadata, budget.status.as_ref());
        let counted = status.filter(|status| status.observed_generation == meta.generation);
        let now = Budget {
            namespace: meta.namespace.clone().unwrap_or_default(),
            selector: budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()).map(requirements),
            allowed: counted
                .and_then(|status| status.disruptions_allowed)
                .map_or(1, |allowed| u32::try_from(allowed).unwrap_or(0)),
        };
        let before = self.all.get(&key(budget));
        let eased = before.is_some_and(|before| now.allowed > before.allowed || now.selector != before.selector);
        self.all.insert(key(budget), now);
        eased
    }

    pub fn remove(&mut self, budget: &PodDisruptionBudget) {
        self.all.remove(&key(budget));
    }

    /// Charges a pod's eviction to its budget. Returns whether it is allowed. As in Kubernetes, it never is for a pod
    /// with several budgets.
    pub fn spend(&self, pod: &Peer, spent: &mut Spent) -> bool {
        let mut own = self.all.iter().filter(|(_, budget)| budget.is_for(pod));
        let Some((name, budget)) = own.next() else { return true };
        let so_far = spent.get(name).copied().unwrap_or(0);
        if own.next().is_some() || so_far >= budget.allowed {
            return false;
        }
        spent.insert(name.clone(), so_far + 1);
        true
    }

    /// Records that the registry rejected a pod's eviction. Applies until the budget is next updated.
    pub fn refused(&mut self, pod: &Peer) {
        for budget in self.all.values_mut().filter(|budget| budget.is_for(pod)) {
            budget.allowed = 0;
        }
    }
}

impl Budget {
    fn is_for(&self, pod: &Peer) -> bool {
        let holds = |want: &Requirement| want.holds(pod.labels.get(&want.key).map(String::as_str));
        self.namespace == pod.namespace && self.selector.as_ref().is_some_and(|all| all.iter().all(holds))
    }
}

fn key(budget: &PodDisruptionBudget) -> String {
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    format!("{}/{}", part(&budget.metadata.namespace), part(&budget.metadata.name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn budget(name: &str, status: Value) -> PodDisruptionBudget {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "a", "generation": 2},
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": status,
        }))
        .unwrap()
    }

    fn pod(namespace: &str, app: &str) -> Peer {
        let labels = [("app".to_owned(), app.to_owned())].into();
        Peer { namespace: namespace.to_owned(), labels, ..Peer::default() }
    }

    fn may_go(budgets: &Budgets, pod: &Peer) -> usize {
        let mut spent = Spent::new();
        (0..9).take_while(|_| budgets.spend(pod, &mut spent)).count()
    }

    #[test]
    fn budget_limits_disruptions_of_its_own_pods_only() {
        let mut budgets = Budgets::default();
        let counted = |allowed: i32| budget("b", json!({"disruptionsAllowed": allowed, "observedGeneration": 2}));
        budgets.upsert(&counted(2));
        assert_eq!(may_go(&budgets, &pod("a", "web")), 2);
        assert_eq!(may_go(&budgets, &pod("a", "db")), 9);
        assert_eq!(may_go(&budgets, &pod("b", "web")), 9);
        assert!(!budgets.upsert(&counted(0)) && may_go(&budgets, &pod("a", "web")) == 0);
        assert!(budgets.upsert(&counted(1)));
        budgets.upsert(&budget("c", json!({})));
        assert_eq!(may_go(&budgets, &pod("a", "web")), 0, "two budgets");
    }

    #[test]
    fn stale_budget_allows_one_eviction_until_it_rejects() {
        let mut budgets = Budgets::default();
        budgets.upsert(&budget("b", json!({"disruptionsAllowed": 5, "observedGeneration": 1})));
        assert_eq!(may_go(&budgets, &pod("a", "web")), 1);
        budgets.refused(&pod("a", "web"));
        assert_eq!(may_go(&budgets, &pod("a", "web")), 0);
    }
}
