//! Diagnoses a cluster object: what is wrong, how to fix it, and the evidence.
//!
//! ```text
//!   Api ──gather──▶ Facts ──explain──▶ Told ──▶ lines, JSON
//!                              │
//!                              ├── pod, placement, container, image, completion
//!                              ├── workload, rollback, daemonset, deadlock, schedule, autoscaler
//!                              ├── service, ingress, ports, webhook
//!                              ├── storage, volume_data, replication, copies, majority
//!                              └── node, actors, limits, disk_space, ending, conditions, symptoms
//! ```
//! [`Facts`] holds the object with its pods, events, nodes, policies, log tails and history. A [`Told`] is one finding.
//!
//! Everything except `gather` is pure: it makes no requests and reads no clock. `phalanx why` gathers over HTTPS, and
//! the gateway gathers in process for the console. Both use the caller's permissions. This crate must never modify
//! anything, and never report something as missing only because the caller could not read it. It chooses advice by
//! reasons, fields and the type that marks a message (see `advice`), never by a message's words.
#![forbid(unsafe_code)]

mod acme;
mod actors;
mod advice;
mod autoscaler;
mod completion;
mod conditions;
mod container;
pub mod copies;
mod daemonset;
mod deadlock;
mod disk_space;
mod ending;
pub mod events;
mod explain;
mod facts;
mod gather;
mod history;
mod image;
mod image_volumes;
mod ingress;
mod last_words;
mod limits;
pub mod majority;
mod network;
mod node;
mod overloads;
mod placement;
mod pod;
mod ports;
mod replication;
mod reported;
mod rollback;
mod schedule;
mod service;
mod source;
mod storage;
mod suspects;
mod symptoms;
pub mod text;
mod volume_data;
mod waits;
mod webhook;
mod workload;

pub use actors::{ACTOR_STATE_PATH, ACTORS_PATH};
pub use explain::{explain, well};
pub use facts::{Facts, Finding, Told, named};
pub use gather::observe::{Reachability, listens};
pub use gather::round::Round;
pub use gather::survey::{failing_pods, survey};
pub use gather::{Api, STATUS_PATH, ask};
pub use placement::tied_to;
pub use ports::ports_in_use;
pub use rollback::own_rollback;
use serde_json::{Value, json};
pub use source::Source;

/// Formats the diagnosis as text: one line for each finding with its evidence below it, then the object's history.
pub fn lines(facts: &Facts) -> Vec<String> {
    let mut lines = Vec::new();
    for told in explain(facts) {
        lines.push(told.line());
        lines.extend(told.finding.evidence.iter().map(|evidence| format!("  {evidence}")));
    }
    if lines.is_empty() {
        lines.push(format!("{}: {}", named(&facts.object), well(facts)));
    }
    lines.extend(history::lines(&facts.past, facts.now).into_iter().map(|line| format!("  {line}")));
    lines.extend(facts.remark.iter().map(|remark| format!("{remark}.")));
    lines
}

/// Formats the diagnosis as JSON.
pub fn json(facts: &Facts) -> Value {
    let (own, told) = (named(&facts.object), explain(facts));
    let obstacles: Vec<Value> = told.iter().map(|told| told.json(&own)).collect();
    let well = told.is_empty().then(|| well(facts));
    json!({
        "object": own,
        "namespace": facts.object["metadata"]["namespace"],
        "obstacles": obstacles,
        "well": well,
        "past": history::json(&facts.past),
        "remark": facts.remark,
        "notSeen": facts.unseen,
    })
}

#[cfg(test)]
mod tests;
