//! A pod's inter-pod affinity, anti-affinity and topology spread constraints.
//!
//! Pure. `matchLabelKeys` and `mismatchLabelKeys` become additional requirements of the selector, as in Kubernetes' API
//! server. The scheduler counts pods with equal [`Peer`]s as one group.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, TopologySpreadConstraint, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::requests::{Operator, Requirement};

/// The labels of each namespace, by its name.
pub type Namespaces = HashMap<String, BTreeMap<String, String>>;

/// A pod's namespace and labels, and its constraints on other pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Peer {
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    /// The pod is being deleted, so it no longer counts for topology spread.
    pub leaving: bool,
    /// Required affinity: the pod runs only near a pod that matches all of these terms.
    pub near: Vec<PeerTerm>,
    /// Required anti-affinity: the pod never runs near a pod that matches any of these terms.
    pub apart: Vec<PeerTerm>,
    /// Preferred terms with their weights; negative for anti-affinity.
    pub preferred: Vec<(i32, PeerTerm)>,
    pub spread: Vec<Spread>,
}

/// A selection of pods, and the topology key that defines "near".
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerTerm {
    pub whom: Selection,
    pub topology_key: String,
}

/// Selects pods by namespace and labels.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Selection {
    pub namespaces: Vec<String>,
    /// Additional namespaces, selected by their labels. An empty list selects all.
    pub of_namespaces: Option<Vec<Requirement>>,
    /// `None` selects no pod.
    pub labels: Option<Vec<Requirement>>,
}

/// One of a pod's `topologySpreadConstraints`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Spread {
    pub whom: Selection,
    pub topology_key: String,
    pub max_skew: u32,
    /// True for `DoNotSchedule`; otherwise skew only lowers the score.
    pub required: bool,
    /// With fewer domains than this, the global minimum counts as zero.
    pub min_domains: usize,
    /// Count only the nodes that match the pod's node selector and affinity.
    pub honors_affinity: bool,
    /// Count only the nodes whose taints the pod tolerates.
    pub honors_taints: bool,
}

impl Peer {
    pub fn of(pod: &Pod) -> Peer {
        let (metadata, spec) = (&pod.metadata, pod.spec.as_ref());
        let mut peer = Peer {
            namespace: metadata.namespace.clone().unwrap_or_default(),
            labels: metadata.labels.clone().unwrap_or_default(),
            leaving: metadata.deletion_timestamp.is_some(),
            ..Peer::default()
        };
        let constraints = spec.and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default();
        peer.spread = constraints.iter().map(|constraint| Spread::of(constraint, &peer)).collect();
        let Some(affinity) = spec.and_then(|spec| spec.affinity.as_ref()) else { return peer };
        if let Some(near) = &affinity.pod_affinity {
            peer.near = peer.terms(near.required_during_scheduling_ignored_during_execution.as_deref());
            let preferred = near.preferred_during_scheduling_ignored_during_execution.as_deref();
            peer.preferred.extend(peer.wishes(preferred, 1));
        }
        if let Some(apart) = &affinity.pod_anti_affinity {
            peer.apart = peer.terms(apart.required_during_scheduling_ignored_during_execution.as_deref());
            let preferred = apart.preferred_during_scheduling_ignored_during_execution.as_deref();
            peer.preferred.extend(peer.wishes(preferred, -1));
        }
        peer
    }

    /// Whether a newer state of the pod looks the same to other pods. Its own constraints never change once it has a
    /// node.
    pub fn is_still(&self, pod: &Pod) -> bool {
        let labels = pod.metadata.labels.as_ref();
        self.leaving == pod.metadata.deletion_timestamp.is_some()
            && labels.map_or(self.labels.is_empty(), |labels| *labels == self.labels)
    }

    fn terms(&self, terms: Option<&[PodAffinityTerm]>) -> Vec<PeerTerm> {
        terms.unwrap_or_default().iter().map(|term| PeerTerm::of(term, self)).collect()
    }

    fn wishes(&self, terms: Option<&[WeightedPodAffinityTerm]>, sign: i32) -> Vec<(i32, PeerTerm)> {
        let terms = terms.unwrap_or_default().iter();
        terms.map(|term| (sign * term.weight, PeerTerm::of(&term.pod_affinity_term, self))).collect()
    }
}

impl PeerTerm {
    fn of(term: &PodAffinityTerm, of: &Peer) -> PeerTerm {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(of.namespace.clone());
        }
        let labels = term.label_selector.as_ref().map(|selector| {
            let mut labels = requirements(selector);
            labels.extend(own(of, term.match_label_keys.as_deref(), Operator::In));
            labels.extend(own(of, term.mismatch_label_keys.as_deref(), Operator::NotIn));
            labels
        });
        let of_namespaces = term.namespace_selector.as_ref().map(requirements);
        PeerTerm { whom: Selection { namespaces, of_namespaces, labels }, topology_key: term.topology_key.clone() }
    }
}

impl Spread {
    fn of(constraint: &TopologySpreadConstraint, of: &Peer) -> Spread {
        let labels = constraint.label_selector.as_ref().map(|selector| {
            let mut labels = requirements(selector);
            labels.extend(own(of, constraint.match_label_keys.as_deref(), Operator::In));
            labels
        });
        Spread {
            whom: Selection { namespaces: vec![of.namespace.clone()], of_namespaces: None, labels },
            topology_key: constraint.topology_key.clone(),
            max_skew: u32::try_from(constraint.max_skew).unwrap_or(1).max(1),
            required: constraint.when_unsatisfiable != "ScheduleAnyway",
            min_domains: constraint.min_domains.and_then(|domains| usize::try_from(domains).ok()).unwrap_or(1),
            honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

impl Selection {
    pub fn selects(&self, peer: &Peer, namespaces: &Namespaces) -> bool {
        let Some(labels) = &self.labels else { return false };
        let in_selected = |wanted: &Vec<Requirement>| {
            let labels = namespaces.get(&peer.namespace);
            wanted.iter().all(|want| want.holds(labels.and_then(|labels| labels.get(&want.key)).map(String::as_str)))
        };
        (self.namespaces.contains(&peer.namespace) || self.of_namespaces.as_ref().is_some_and(in_selected))
            && labels.iter().all(|want| want.holds(peer.labels.get(&want.key).map(String::as_str)))
    }
}

/// A selector's requirements, all of which must hold.
pub fn requirements(selector: &LabelSelector) -> Vec<Requirement> {
    let labels = selector.match_labels.iter().flatten().map(|(key, value)| Requirement {
        key: key.clone(),
        operator: Operator::In,
        values: vec![value.clone()],
    });
    let expressions = selector.match_expressions.iter().flatten().map(|expression| Requirement {
        key: expression.key.clone(),
        operator: Operator::named(&expression.operator),
        values: expression.values.clone().unwrap_or_default(),
    });
    labels.chain(expressions).collect()
}

/// Requirements on the pod's own values of these labels. Labels that it lacks are skipped.
fn own(of: &Peer, keys: Option<&[String]>, operator: Operator) -> Vec<Requirement> {
    let keys = keys.unwrap_or_default().iter();
    keys.filter_map(|key| {
        let value = of.labels.get(key)?.clone();
        Some(Requirement { key: key.clone(), operator, values: vec![value] })
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn peer(namespace: &str, labels: Value, spec: Value) -> Peer {
        let mut spec = spec;
        spec["containers"] = json!([]);
        let pod = json!({"metadata": {"name": "p", "namespace": namespace, "labels": labels}, "spec": spec});
        Peer::of(&serde_json::from_value(pod).unwrap())
    }

    fn apart(term: Value) -> Peer {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        peer("a", json!({"app": "web", "hash": "1"}), json!({"affinity": {"podAntiAffinity": required}}))
    }

    #[test]
    fn a_term_is_about_pods_of_its_own_namespace_unless_it_names_others() {
        let namespaces: Namespaces = [("b".to_owned(), BTreeMap::from([("team".to_owned(), "x".to_owned())]))].into();
        let web = |namespace: &str| peer(namespace, json!({"app": "web"}), json!({}));
        let selects = |more: Value| {
            let mut term = json!({"topologyKey": "k", "labelSelector": {"matchLabels": {"app": "web"}}});
            term.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let whom = apart(term).apart.remove(0).whom;
            ["a", "b", "c"].map(|namespace| whom.selects(&web(namespace), &namespaces))
        };
        assert_eq!(selects(json!({})), [true, false, false]);
        assert_eq!(selects(json!({"namespaces": ["c"]})), [false, false, true]);
        assert_eq!(selects(json!({"namespaceSelector": {}})), [true, true, true]);
        assert_eq!(selects(json!({"namespaceSelector": {"matchLabels": {"team": "x"}}})), [false, true, false]);
        let both = json!({"namespaces": ["c"], "namespaceSelector": {"matchLabels": {"team": "x"}}});
        assert_eq!(selects(both), [false, true, true]);
        assert_eq!(selects(json!({"labelSelector": null})), [false, false, false]);
    }

    #[test]
    fn label_keys_resolve_to_the_pods_own_values() {
        let one = |field: &str| {
            let term = json!({"topologyKey": "k", "labelSelector": {}, (field): ["hash", "absent"]});
            let whom = apart(term).apart.remove(0).whom;
            ["1", "2"].map(|hash| whom.selects(&peer("a", json!({"hash": hash}), json!({})), &Namespaces::new()))
        };
        assert_eq!(one("matchLabelKeys"), [true, false]);
        assert_eq!(one("mismatchLabelKeys"), [false, true]);
    }

    #[test]
    fn omitted_constraint_fields_use_kubernetes_defaults() {
        let constraint = json!({"maxSkew": 2, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
        let spread = peer("a", json!({}), json!({"topologySpreadConstraints": [constraint]})).spread.remove(0);
        assert_eq!((spread.max_skew, spread.min_domains, spread.required), (2, 1, true));
        assert!(spread.honors_affinity && !spread.honors_taints);
    }
}
