//! The released functions over the cluster status as JSON. They accept a status that lacks any field.

use phalanx_cluster::admin::status::{ClusterStatus, Kind, Links, NodeAnswer};
use phalanx_security::join::MemberRecord;
use phalanx_transport::PeerInfo;
use serde_json::{Value, json};

/// Merges the nodes' answers into the cluster status.
pub fn merge(cluster: &str, nodes: &[NodeAnswer], is_elsewhere: impl Fn(&str) -> bool) -> Value {
    let mut merged = ClusterStatus::merge(cluster, nodes, &is_elsewhere).to_json();
    merged["advice"] = advice(&merged).into();
    merged
}

/// Returns the warnings and advice to print below the status table, one per line.
pub fn advice(status: &Value) -> Vec<String> {
    parse(status).messages(|problem| problem.kind.is_advice() && problem.kind != Kind::UnreadableStatus)
}

/// Returns false if the cluster is known to reject writes.
pub fn can_write(status: &Value) -> bool {
    parse(status).can_write()
}

/// Returns whether [`advice`] already explains how to bring back this unresponsive node.
pub fn is_missed(status: &Value, name: &str) -> bool {
    parse(status).is_missed(name)
}

/// Summarizes a member's connections as `{up, down, downTo, slowest, rttMs}`.
pub fn links(me: &str, members: &[MemberRecord], peers: &[PeerInfo]) -> Value {
    json!(Links::of(me, members, peers))
}

/// Ignores the fields that cannot be parsed.
fn parse(status: &Value) -> ClusterStatus {
    let mut fields = without_nulls(status).as_object().cloned().unwrap_or_default();
    // Programs may have changed the fields from which the list was derived.
    fields.remove("problems");
    fields.retain(|name, value| serde_json::from_value::<ClusterStatus>(json!({name: value})).is_ok());
    serde_json::from_value(fields.into()).unwrap_or_default()
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().filter(|item| !item.is_null()).map(without_nulls).collect(),
        Value::Object(fields) => {
            fields.iter().filter(|(_, of)| !of.is_null()).map(|(name, of)| (name, without_nulls(of))).collect()
        }
        other => other.clone(),
    }
}
