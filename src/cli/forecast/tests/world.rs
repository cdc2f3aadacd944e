//! A mock of the API: three servers with 4 GiB each, and pages of two objects.

use std::collections::HashMap;

use futures::FutureExt;
use phalanx_api::meta::EXCLUSIVE_DEFAULT;
use serde_json::{Value, json};

use crate::{Facts, Line, Outcome, forecast, gather};

const PAGE_OBJECTS: usize = 2;

#[derive(Default)]
pub struct World {
    /// By the last segment of their path.
    documents: HashMap<&'static str, Value>,
    lists: HashMap<&'static str, Vec<Value>>,
    pub forbidden: &'static str,
}

impl World {
    pub fn new() -> Self {
        let names = ["n1", "n2", "n3"];
        let mut world = Self::default();
        world.set("status", json!({"leader": "n1", "nodes": [], "servers": {"voters": names}}));

        for name in names {
            world.add("nodes", "", name, json!({}))["status"] = json!({
                "allocatable": {"cpu": "4", "memory": "4Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
                "declaredFeatures": [phalanx_api::failover::CONFIRMS_FEATURE],
            });
        }
        world
    }

    pub fn set(&mut self, name: &'static str, document: Value) {
        self.documents.insert(name, document);
    }

    pub fn get_mut(&mut self, name: &str) -> &mut Value {
        self.documents.get_mut(name).unwrap()
    }

    pub fn add(&mut self, resource: &'static str, namespace: &str, name: &str, spec: Value) -> &mut Value {
        let object = json!({"metadata": {"namespace": namespace, "name": name, "uid": name}, "spec": spec});
        self.lists.entry(resource).or_default().push(object);
        self.last(resource)
    }

    pub fn all(&mut self, resource: &str) -> &mut [Value] {
        self.lists.get_mut(resource).unwrap()
    }

    pub fn last(&mut self, resource: &str) -> &mut Value {
        self.all(resource).last_mut().unwrap()
    }

    /// Adds a Deployment with a Ready pod on each of these nodes.
    pub fn deploy(&mut self, name: &str, nodes: &[&str], spec: Value) {
        let owner = |kind: &str| json!([{"kind": kind, "name": name, "uid": name, "controller": true}]);
        let set = json!({"replicas": nodes.len(), "template": {"spec": spec}});
        self.add("deployments", "shop", name, set.clone());
        self.add("replicasets", "shop", name, set)["metadata"]["ownerReferences"] = owner("Deployment");

        for (number, node) in nodes.iter().enumerate() {
            let pod = self.add("pods", "shop", &format!("{name}-{number}"), spec.clone());
            pod["metadata"]["ownerReferences"] = owner("ReplicaSet");
            pod["spec"]["nodeName"] = json!(node);
            pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        }
    }

    /// Adds a StatefulSet with a Ready pod on each of these nodes. The pods have its name as the label `app`.
    pub fn stateful(&mut self, name: &str, nodes: &[&str]) {
        self.add("statefulsets", "shop", name, json!({"replicas": nodes.len(), "template": {"spec": {}}}));

        for (number, node) in nodes.iter().enumerate() {
            let pod = self.add("pods", "shop", &format!("{name}-{number}"), json!({"nodeName": node}));
            pod["metadata"]["labels"] = json!({"app": name});
            pod["metadata"]["annotations"] = json!({EXCLUSIVE_DEFAULT: "false"});
            pod["metadata"]["ownerReferences"] =
                json!([{"kind": "StatefulSet", "name": name, "uid": name, "controller": true}]);
            pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        }
    }

    pub fn expose(&mut self, name: &str, pods: &[&str]) {
        self.add("services", "shop", name, json!({}));

        let slice = self.add("endpointslices", "shop", name, Value::Null);
        slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": name});
        slice["endpoints"] = pods.iter().map(|pod| json!({"targetRef": {"name": pod}})).collect();
    }

    pub fn facts(&self) -> Facts {
        gather(self, "shop").now_or_never().unwrap().unwrap()
    }

    pub fn line(&self, node: &str, name: &str) -> Line {
        let loss = forecast(&self.facts()).nodes.into_iter().find(|loss| loss.name == node).unwrap();
        loss.lines.iter().find(|line| line.subject.name == name).unwrap_or_else(|| panic!("{loss:#?}")).clone()
    }

    pub fn outcome(&self, node: &str, name: &str) -> Outcome {
        self.line(node, name).outcome
    }
}

#[async_trait::async_trait]
impl phalanx_why::Api for World {
    type Error = u16;

    async fn get(&self, path: &str) -> Result<Value, u16> {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let (_, name) = path.rsplit_once('/').unwrap();
        if path == self.forbidden {
            return Err(403);
        }
        if query.is_empty() {
            return self.documents.get(name).cloned().ok_or(404);
        }

        let from = query.split_once("continue=").map_or(0, |(_, from)| from.parse().unwrap());
        let items: Vec<_> = self.lists.get(name).into_iter().flatten().skip(from).take(PAGE_OBJECTS).collect();
        let next = (items.len() == PAGE_OBJECTS).then(|| (from + PAGE_OBJECTS).to_string());
        Ok(json!({"metadata": {"continue": next}, "items": items}))
    }

    async fn text(&self, path: &str) -> Result<String, u16> {
        Ok(self.get(path).await?.to_string())
    }

    fn code(error: &u16) -> Option<u16> {
        Some(*error)
    }
}
