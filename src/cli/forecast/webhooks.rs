//! The admission webhooks that a machine takes along, and the writes that wait for them. Pure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::webhook::{Asked, Hook, Operation, Target};
use phalanx_api::{Kinds, Object};
use serde_json::json;

use crate::Facts;
use crate::cluster::{ReplicaId, key};
use crate::scenario::Scenario;

pub struct Webhooks {
    hooks: Vec<Arc<Hook>>,
    kinds: Arc<Kinds>,
    /// The labels of each namespace, as an object.
    namespaces: HashMap<String, Object>,
}

/// A webhook without a pod on another machine.
pub struct LostHook<'a> {
    pub hook: &'a Hook,
    pub replicas: &'a BTreeSet<ReplicaId>,
}

impl Webhooks {
    pub fn new(facts: &Facts) -> Self {
        let namespaces = facts.namespaces.iter().map(|namespace| &namespace.metadata);

        Self {
            hooks: facts.webhooks.iter().flat_map(|configuration| Hook::all(configuration)).collect(),
            kinds: Kinds::builtin(),
            namespaces: namespaces.map(|metadata| (key(metadata).1.to_owned(), labeled(metadata))).collect(),
        }
    }

    /// Whether a webhook is called for a controller's write.
    pub fn is_called<K: Metadata<Ty = ObjectMeta>>(&self, hook: &Hook, operation: Operation, object: &K) -> bool {
        let Some(kind) = self.kinds.by_kind(K::GROUP, K::VERSION, K::KIND) else { return false };
        let (namespace, name) = key(object.metadata());
        let user = &Object::Null;
        let asked =
            Asked { kind, subresource: "", operation, namespace, name, old: None, manager: "", dry_run: false, user };

        hook.wants(&asked, &[]).is_some()
            && hook.selects(&asked, Some(&labeled(object.metadata())))
            && self.namespaces.get(namespace).is_none_or(|namespace| hook.selects_namespace(namespace))
    }

    pub fn limit(&self) -> Option<&'static str> {
        let is_opaque = |hook: &Arc<Hook>| matches!(hook.client.target, Target::Url(_)) || !hook.conditions.is_empty();
        let limit = "where a webhook with a URL runs, and which requests its matchConditions exempt";

        self.hooks.iter().any(is_opaque).then_some(limit)
    }
}

/// Includes the webhooks that have no Ready pod now.
pub fn lost<'a>(scenario: &Scenario<'a>) -> Vec<LostHook<'a>> {
    static NONE: BTreeSet<ReplicaId> = BTreeSet::new();
    let cluster = scenario.cluster;

    let lost = cluster.webhooks.hooks.iter().filter_map(|hook| {
        let Target::Service { namespace, name, .. } = &hook.client.target else { return None };
        let service = (namespace.as_str(), name.as_str());
        let replicas = cluster.backends.get(&service).map_or(&NONE, |backends| &backends.replicas);

        let spec = || cluster.facts.services.iter().find(|one| key(&one.metadata) == service)?.spec.as_ref();
        let is_outside = replicas.is_empty() && spec().is_some_and(|spec| spec.selector.is_none());
        let survives = is_outside || replicas.iter().any(|id| scenario.spares(*id));
        (!survives).then_some(LostHook { hook, replicas })
    });
    lost.collect()
}

fn labeled(metadata: &ObjectMeta) -> Object {
    json!({"metadata": {"labels": metadata.labels}})
}
