//! Reads the replicated volumes of a claim, or of the pods that are pending or on silent nodes.
//!
//! Few users may read volumes and nodes, so what cannot be read is left out.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use phalanx_api::replication::Record;
use phalanx_api::{meta, typed_of};
use phalanx_local::status::ClusterStatus;
use phalanx_pods::replication::{TAKEOVER_AFTER, refuge, takeover_after};
use phalanx_sys::percent;
use serde_json::Value;

use super::classes::on_silent_nodes;
use super::{Api, STATUS_PATH, Seen, items, within};
use crate::copies::Copies;
use crate::facts::Facts;
use crate::replication::{Replication, Takeover, Volume};
use crate::text::{self, str_at};
use crate::{majority, placement, pod};

/// The maximum number of claims whose volumes are read.
const CLAIMS_MAX: usize = 32;

impl<A: Api> Seen<'_, A> {
    /// Returns [`Facts::replication`].
    pub(super) async fn replication(&self, facts: &Facts) -> Replication {
        let mut found = Replication::default();
        let records = self.records(facts).await;
        if records.is_empty() {
            return found;
        }

        let nodes = self.api.get("/api/v1/nodes").await.ok().map(|list| items(&list, "Node"));
        for (claim, record) in records {
            let copies = Copies::new(record, nodes.as_deref());
            found.volumes.insert(text::name(&claim).to_owned(), Volume { claim, copies });
        }
        found.nodes = nodes.unwrap_or_default();

        let mut stranded = on_silent_nodes(facts);
        stranded.extend(pending(facts).filter(|pod| placement::waits_for(pod).is_some()));
        stranded.retain(|pod| pod::claims(pod).any(|claim| found.volumes.contains_key(&claim)));
        if stranded.is_empty() || found.nodes.is_empty() {
            return found;
        }

        let nodes: Vec<Arc<Node>> = found.nodes.iter().filter_map(|node| typed_of(node).ok().map(Arc::new)).collect();
        let status = self.api.get(STATUS_PATH).await.ok().and_then(|json| ClusterStatus::read(&json).ok());
        for pod in stranded {
            let Some(bound) = self.bound_volumes(pod).await else { continue };
            let Ok(typed) = typed_of::<Pod>(pod) else { continue };
            let volumes: Vec<&PersistentVolume> = bound.iter().map(|(_, volume)| volume).collect();
            let from = placement::waits_for(pod).unwrap_or_else(|| str_at(pod, "/spec/nodeName"));

            let takeover = Takeover {
                refuge: refuge(&typed, from, &volumes, &nodes).map(|to| to.metadata.name.clone().unwrap_or_default()),
                after: takeover_after(&typed).or(meta::is_terminating(pod).then_some(TAKEOVER_AFTER)),
                has_majority: status.as_ref().map(|status| majority::survives(status, &nodes, from)),
            };
            found.takeovers.insert(text::name(pod).to_owned(), takeover);
        }
        found
    }

    /// The claims in question that are bound to replicated volumes.
    async fn records(&self, facts: &Facts) -> Vec<(Value, Record)> {
        let mut claims = Vec::new();
        if facts.object["kind"] == "PersistentVolumeClaim" {
            claims.push(facts.object.clone());
        } else if facts.object["kind"] != "Node" {
            let within = within(text::namespace(&facts.object));
            let pods = on_silent_nodes(facts).into_iter().chain(pending(facts));

            for name in BTreeSet::from_iter(pods.flat_map(pod::claims)).into_iter().take(CLAIMS_MAX) {
                let path = format!("/api/v1{within}/persistentvolumeclaims/{}", percent::encode(&name));
                claims.extend(self.api.get(&path).await.ok());
            }
        }
        claims.retain(|claim| str_at(claim, "/status/phase") == "Bound");

        let mut records = Vec::new();
        for claim in claims {
            let path = format!("/api/v1/persistentvolumes/{}", percent::encode(str_at(&claim, "/spec/volumeName")));
            let record = self.api.get(&path).await.ok().and_then(|volume| Record::of_object(&volume));
            records.extend(record.map(|record| (claim, record)));
        }
        records
    }
}

fn pending(facts: &Facts) -> impl Iterator<Item = &Value> {
    let own = Some(&facts.object).filter(|object| object["kind"] == "Pod");
    own.into_iter().chain(&facts.pods).filter(|pod| str_at(pod, "/status/phase") == "Pending")
}

#[cfg(test)]
mod tests;
