//! Why an object of a cluster is as it is: what stands in its way, what would help, and how one knows.
//!
//! ```text
//!   Api ──gather──▶ Facts (the object, its pods, events, nodes, policies, ends of logs, its past) ──explain──▶ Told ──▶ lines, JSON
//!                                                          │
//!          pod: placement, container      workload, daemonset, schedule, autoscaler   service, ingress, webhook   storage, node, limits, room, ending
//! ```
//! All but `gather` is pure: no request and no clock. `phalanx why` gathers over HTTPS, and the gateway asks itself for the console, each with the
//! rights of whoever wants to know. Must never say that something is missing which merely was not seen, and never change anything.
#![forbid(unsafe_code)]

mod autoscaler;
mod container;
mod daemonset;
mod disk_space;
mod ending;
pub mod events;
mod explain;
mod facts;
mod gather;
mod history;
mod ingress;
mod limits;
mod node;
mod placement;
mod pod;
mod schedule;
mod service;
mod storage;
pub mod text;
mod webhook;
mod workload;

pub use explain::{explain, well};
pub use facts::{Facts, Finding, Told, named};
pub use gather::{Api, STATUS_PATH, ask};
pub use placement::tied_to;
use serde_json::{Value, json};

/// For people: each obstacle in a line, with its evidence below, and then what is remembered of the object.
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
    lines
}

/// For programs.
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
        "notSeen": facts.unseen,
    })
}

#[cfg(test)]
mod tests;
