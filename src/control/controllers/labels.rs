//! Indexes by label, which find the pods of a selector and the selectors of a pod without a scan of the namespace.
//!
//! Pure. Both return candidates, which the caller matches against the whole selector. Both use a selector's rarest
//! label, because many selectors also have one that the whole namespace shares, such as the name of a Helm release.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::index::Index;
use super::ownership::{Labels, key_of};
use super::reconcile::Key;

/// A namespace, and a label's key and value. Without them, it stands for the whole namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Label {
    namespace: String,
    pair: Option<(String, String)>,
}

impl Label {
    fn new(object: &ObjectMeta, pair: Option<(&String, &String)>) -> Label {
        let namespace = object.namespace.clone().unwrap_or_default();
        Label { namespace, pair: pair.map(|(key, value)| (key.clone(), value.clone())) }
    }

    /// Each of `labels`, in the namespace of `object`.
    fn each(object: &ObjectMeta, labels: Option<&Labels>) -> impl Iterator<Item = Label> {
        labels.into_iter().flatten().map(move |pair| Label::new(object, Some(pair)))
    }
}

/// The keys of objects by label.
#[derive(Default)]
struct ByLabel(HashMap<Label, HashSet<Key>>);

impl ByLabel {
    fn link(&mut self, label: Label, key: &Key) {
        self.0.entry(label).or_default().insert(Arc::clone(key));
    }

    fn unlink(&mut self, label: &Label, key: &str) {
        if let Some(keys) = self.0.get_mut(label) {
            keys.remove(key);
            if keys.is_empty() {
                self.0.remove(label);
            }
        }
    }

    /// The label with the fewest objects.
    fn rarest(&self, labels: impl Iterator<Item = Label>) -> Option<Label> {
        labels.min_by_key(|label| self.0.get(label).map_or(0, HashSet::len))
    }
}

/// Pods by label.
#[derive(Default)]
pub struct LabelledPods {
    index: Index<Pod>,
    by_label: ByLabel,
}

impl LabelledPods {
    /// As [`Index::applied`].
    pub fn applied(&mut self, pod: &Arc<Pod>) -> bool {
        let meta = &pod.metadata;
        let key = key_of(meta);
        let old = self.index.get(&key).cloned();
        if !self.index.applied(pod) {
            return false;
        }
        let before = old.as_ref().and_then(|old| old.metadata.labels.as_ref());
        if before != meta.labels.as_ref() {
            let key = self.index.shared_key(&key);
            Label::each(meta, before).for_each(|label| self.by_label.unlink(&label, &key));
            Label::each(meta, meta.labels.as_ref()).for_each(|label| self.by_label.link(label, &key));
        }
        true
    }

    /// As [`Index::deleted`].
    pub fn deleted(&mut self, pod: &Pod) {
        let key = key_of(&pod.metadata);
        let known = self.index.get(&key).cloned();
        self.index.deleted(pod);
        if let Some(known) = known.filter(|_| !self.index.contains(&key)) {
            let meta = &known.metadata;
            Label::each(meta, meta.labels.as_ref()).for_each(|label| self.by_label.unlink(&label, &key));
        }
    }

    pub fn get(&self, key: &str) -> Option<&Arc<Pod>> {
        self.index.get(key)
    }

    /// The pods that `object` may select, if its selector requires these labels.
    pub fn candidates(&self, object: &ObjectMeta, required: Option<&Labels>) -> Vec<Arc<Pod>> {
        let Some(label) = self.by_label.rarest(Label::each(object, required)) else {
            return self.index.in_namespace(object.namespace.as_deref().unwrap_or_default());
        };
        self.by_label.0.get(&label).into_iter().flatten().filter_map(|key| self.index.get(key)).cloned().collect()
    }
}

/// The keys of objects that select pods, each under one label that its selector requires.
#[derive(Default)]
pub struct Selectors {
    by_label: ByLabel,
    label_of: HashMap<Key, Label>,
}

impl Selectors {
    /// Adds or updates an object whose selector requires these labels.
    pub fn insert(&mut self, object: &ObjectMeta, required: Option<&Labels>) {
        let key = Key::from(key_of(object));
        self.remove(&key);
        let label = self.by_label.rarest(Label::each(object, required)).unwrap_or_else(|| Label::new(object, None));
        self.by_label.link(label.clone(), &key);
        self.label_of.insert(key, label);
    }

    pub fn remove(&mut self, key: &str) {
        if let Some(label) = self.label_of.remove(key) {
            self.by_label.unlink(&label, key);
        }
    }

    /// The keys of the objects that may select a pod.
    pub fn candidates(&self, pod: &ObjectMeta) -> Vec<Key> {
        let labels = Label::each(pod, pod.labels.as_ref()).chain([Label::new(pod, None)]);
        labels.filter_map(|label| self.by_label.0.get(&label)).flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A pod with a label that all share, and which sorts first.
    fn pod(name: &str, app: &str, revision: u64) -> Arc<Pod> {
        let metadata = json!({
            "name": name, "namespace": "default", "uid": name, "resourceVersion": revision.to_string(),
            "labels": {"all": "yes", "app": app},
        });
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    #[test]
    fn a_pod_has_one_key_for_all_indexes() {
        let mut pods = LabelledPods::default();
        pods.applied(&pod("a", "web", 1));

        let key = pods.index.shared_key("default/a");
        assert_eq!(pods.by_label.0.values().flatten().filter(|linked| Arc::ptr_eq(linked, &key)).count(), 2);
    }

    #[test]
    fn a_selector_gets_only_the_pods_with_its_rarest_label() {
        let mut pods = LabelledPods::default();
        let (web, moved) = (pod("a", "web", 1), pod("b", "web", 4));
        for pod in [&web, &pod("b", "db", 2), &pod("c", "db", 3)] {
            assert!(pods.applied(pod));
        }
        let count = |pods: &LabelledPods, app: &str| {
            let selector = pod("selector", app, 0);
            pods.candidates(&selector.metadata, selector.metadata.labels.as_ref()).len()
        };
        assert_eq!((count(&pods, "web"), count(&pods, "db"), count(&pods, "none")), (1, 2, 0));
        assert_eq!(pods.candidates(&web.metadata, None).len(), 3, "no label is required");
        assert!(pods.applied(&moved));
        assert!(!pods.applied(&pod("b", "db", 2)), "a stale event");
        assert_eq!((count(&pods, "web"), count(&pods, "db")), (2, 1));
        for pod in [&web, &moved, &pod("c", "db", 5)] {
            pods.deleted(pod);
        }
        assert!(pods.by_label.0.is_empty());
    }

    #[test]
    fn a_pod_gets_few_selectors_even_if_all_share_a_label() {
        let mut selectors = Selectors::default();
        for number in 0..100 {
            let object = pod(&format!("s{number}"), &format!("app{number}"), 0);
            selectors.insert(&object.metadata, object.metadata.labels.as_ref());
        }
        let member = pod("a", "app7", 1);
        let found = |selectors: &Selectors| selectors.candidates(&member.metadata).join(" ");
        assert_eq!(found(&selectors), "default/s0 default/s7", "the first had no rarer label yet");
        selectors.insert(&pod("s0", "", 0).metadata, None);
        assert_eq!(found(&selectors), "default/s7 default/s0", "it now selects the whole namespace");
        (0..100).for_each(|number| selectors.remove(&format!("default/s{number}")));
        assert!(selectors.by_label.0.is_empty() && selectors.label_of.is_empty());
    }
}
