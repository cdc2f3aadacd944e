//! Pods of all kinds above the real store and the real leases.
//!
//! ```text
//!   leases ── away, lost, back ──► leader ──► objects: Nodes and Pods, in the store
//!                                    │  ▲
//!                        assignments ▼  │ reports, renewals
//!                                   agent ──► machine: disk, containers and shims, which outlive the agent
//! ```
//! **Real:** the code that decides. That is `LeaseEndpoint` with its timeouts and promises; `taints`; `Outages` with its brakes;
//! `verdict`; the ReplicaSet's `plan` with its extra replicas; `Fencing` and `PodLease`.
//!
//! **A model:** the code that carries decisions out. One loop on the leader stands for the node actors, the reconcilers and the scheduler, and writes each
//! pass in one transaction. So races between informers are not covered. StatefulSets, Jobs, sessions, the agent's `sync` and shims are a few lines each.
//! There are no volumes, no relayed sessions, and no members of an earlier version.

pub mod agent;
pub mod leader;
pub mod machine;
pub mod objects;
pub mod workloads;
