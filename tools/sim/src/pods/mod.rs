//! Simulates pods of all kinds on top of the real store and the real leases.
//!
//! ```text
//!   leases ── away, lost, back ──► leader ──► objects: Nodes and Pods, in the store
//!                                    │  ▲
//!                        assignments ▼  │ reports, renewals
//!                                   agent ──► machine: disk, containers and shims, which outlive the agent
//! ```
//! **Production code** makes the decisions: `LeaseEndpoint` with its timeouts and promises; `taints`; `Outages` with
//! its rate limits; `verdict`; the ReplicaSet's `plan` with its extra replicas; `Fencing` and `PodLease`.
//!
//! **A model** executes the decisions. One loop on the leader replaces the node actors, the reconcilers and the
//! scheduler. It writes each pass in one transaction, so races between informers are not covered. StatefulSets, Jobs,
//! sessions, the agent's `sync` and shims are modeled in a few lines each. Volumes, relayed sessions and members of an
//! earlier version are not modeled.

pub mod agent;
pub mod leader;
pub mod machine;
pub mod objects;
pub mod workloads;
