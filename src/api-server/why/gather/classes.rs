//! Finds the class of the replicas on silent nodes. A class is left out if an object that decides it cannot be read.

use std::collections::HashMap;

use phalanx_api::failover::is_suspect;
use phalanx_api::{meta, typed_of};
use phalanx_pods::class::{Listed, Reason, classify};
use phalanx_sys::percent;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Api, Seen, within};
use crate::facts::{Facts, is_responsive};
use crate::pod;
use crate::text::{self, str_at};

impl<A: Api> Seen<'_, A> {
    /// Returns [`Facts::classes`].
    pub(super) async fn classes(&self, facts: &Facts) -> HashMap<String, Option<Reason>> {
        let mut classes = HashMap::new();
        for pod in on_silent_nodes(facts) {
            if let Some(set) = pod::replica_set(pod).filter(|set| !classes.contains_key(*set)) {
                classes.insert(set.to_owned(), self.class_of(pod).await);
            }
        }
        classes
    }

    async fn class_of(&self, pod: &Value) -> Option<Reason> {
        let within = within(text::namespace(pod));
        let path =
            |root: &str, resource: &str, name: &str| format!("{root}{within}/{resource}/{}", percent::encode(name));
        let mut objects = Listed::default();

        let owner = meta::controller(pod)?;
        let name = str_at(owner, "/name");
        if owner["kind"] == "ReplicaSet" {
            let set: Value = self.typed(&path("/apis/apps/v1", "replicasets", name)).await?;
            if let Some(owner) = meta::controller(&set).filter(|owner| owner["kind"] == "Deployment") {
                objects
                    .deployments
                    .push(self.typed(&path("/apis/apps/v1", "deployments", str_at(owner, "/name"))).await?);
            }
            objects.replica_sets.push(typed_of(&set).ok()?);
        } else {
            objects.replication_controllers.push(self.typed(&path("/api/v1", "replicationcontrollers", name)).await?);
        }

        for claim in Vec::from_iter(pod::claims(pod)) {
            objects.claims.push(self.typed(&path("/api/v1", "persistentvolumeclaims", &claim)).await?);
        }
        let autoscalers: Value = self.typed(&format!("/apis/autoscaling/v2{within}/horizontalpodautoscalers")).await?;
        objects.autoscalers = typed_of(&autoscalers["items"]).ok()?;

        Some(classify(&typed_of(pod).ok()?, &objects))
    }

    pub(super) async fn typed<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        typed_of(&self.api.get(path).await.ok()?).ok()
    }
}

/// The pods to be explained whose node does not respond.
pub(super) fn on_silent_nodes(facts: &Facts) -> Vec<&Value> {
    let pods = match str_at(&facts.object, "/kind") {
        "Pod" => std::slice::from_ref(&facts.object),
        "Node" => &[],
        _ => &facts.pods[..],
    };

    let is_silent = |pod: &&Value| {
        is_suspect(pod) || facts.node(str_at(pod, "/spec/nodeName")).is_some_and(|node| !is_responsive(node))
    };
    pods.iter().filter(is_silent).collect()
}
