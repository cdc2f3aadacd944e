//! The Nodes and Pods of a simulated cluster, and how they are stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_controllers::pods::node_name;
use phalanx_store::{Compare, Consistency, Op, RangeRequest, ReplicatedStore, Revision, Store, Txn};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The prefix of all keys that are written here.
pub const KEYS: &str = "cluster/";
const NODES: &str = "cluster/nodes/";
const PODS: &str = "cluster/pods/";
/// Holds [`Objects::created`]. Every write compares and replaces it, so a write with an unknown outcome cannot be
/// committed after a later one.
const CREATED: &str = "cluster/created";

#[derive(Clone, Default, PartialEq)]
pub struct Objects {
    pub nodes: BTreeMap<String, Arc<Node>>,
    pub pods: BTreeMap<String, Arc<Pod>>,
    /// The number of pods created so far.
    pub created: u64,
    /// The revision of the last write.
    pub revision: Revision,
}

impl Objects {
    /// Reads all objects linearizably.
    pub async fn read(store: &ReplicatedStore) -> Option<Objects> {
        let mut objects = Objects::default();
        for kv in store.range(RangeRequest::prefix(KEYS), Consistency::Linearizable).await.ok()?.kvs {
            if let Some(name) = kv.key.strip_prefix(NODES) {
                objects.nodes.insert(name.to_owned(), Arc::new(decode(&kv.value)));
            } else if let Some(name) = kv.key.strip_prefix(PODS) {
                objects.pods.insert(name.to_owned(), Arc::new(decode(&kv.value)));
            } else {
                (objects.created, objects.revision) = (decode(&kv.value), kv.mod_revision);
            }
        }
        Some(objects)
    }

    /// Writes the changes since `old`. Returns `None` if the write failed or its outcome is unknown.
    pub async fn write(self, old: &Objects, store: &ReplicatedStore) -> Option<Objects> {
        let mut txn = Txn::put(CREATED, self.created.to_string());
        txn.compares.push(Compare::ModRevision { key: CREATED.to_owned(), equals: old.revision });
        txn.success.extend(changes(NODES, &old.nodes, &self.nodes));
        txn.success.extend(changes(PODS, &old.pods, &self.pods));
        let done = store.txn(txn).await.ok()?;
        done.succeeded.then_some(Objects { revision: done.revision, ..self })
    }

    /// The pods that are bound to a node.
    pub fn on(&self, node: &str) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.values().filter(move |pod| node_name(pod) == Some(node))
    }

    pub fn change(&mut self, pod: &str, change: impl FnOnce(&mut Pod)) {
        if let Some(pod) = self.pods.get_mut(pod) {
            change(Arc::make_mut(pod));
        }
    }

    /// Marks a bound pod as terminating; it stays until its node confirms. An unbound pod is removed immediately.
    pub fn delete_gracefully(&mut self, pod: &str, now: Timestamp) {
        self.pods.retain(|name, found| name != pod || node_name(found).is_some());
        self.change(pod, |pod| pod.metadata.deletion_timestamp = Some(Time(now)));
    }
}

/// Reads one Node linearizably.
pub async fn read_node(store: &ReplicatedStore, name: &str) -> Option<Node> {
    let (found, _) = store.get(&format!("{NODES}{name}"), Consistency::Linearizable).await.ok()?;
    Some(decode(&found?.value))
}

/// Returns whether the pod exists in this server's replica.
pub async fn has_pod(store: &ReplicatedStore, name: &str) -> bool {
    store.get(&format!("{PODS}{name}"), Consistency::Local).await.is_ok_and(|(found, _)| found.is_some())
}

pub fn name_of(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

fn changes<T: PartialEq + Serialize>(
    prefix: &str,
    old: &BTreeMap<String, Arc<T>>,
    new: &BTreeMap<String, Arc<T>>,
) -> Vec<Op> {
    let put = |(name, object): (&String, &Arc<T>)| {
        let value = serde_json::to_vec(&**object).expect("objects can be encoded").into();
        Op::Put { key: format!("{prefix}{name}"), value }
    };
    let puts = new.iter().filter(|(name, object)| old.get(*name) != Some(object)).map(put);
    let gone = old.keys().filter(|name| !new.contains_key(*name));
    puts.chain(gone.map(|name| Op::Delete { key: format!("{prefix}{name}") })).collect()
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> T {
    serde_json::from_slice(value).expect("the store returns what was written")
}
