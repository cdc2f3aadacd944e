//! Failure detection and recovery: node leases, and every decision about a silent node and its pods.
//!
//! Silence does not distinguish a dead node from a slow one. So Phalanx takes reversible steps at once, and removes a
//! pod only when it has provably stopped. `docs/operate/failover.md` describes the model for users.
//!
//! ```text
//!  NODE                                   LEADER
//!
//!  renewal ─────── renews its lease ────▶ lease, timeout        held, suspect or lost?
//!    │  rest, neighbors: in a large         │ ◀── overload          is the silence the leader's own?
//!    │  cluster, rarely; peers watch it     │
//!    │    ╲                                 │ NodeEvent ──▶ lost_nodes: stored for the next leader
//!    │   promise: a majority of servers     ▼
//!    │   extends it during an election    taints                recorded on the Node object
//!    │                                      ▼
//!    │ the lease lapses                   outage                silent since when? too many nodes at once?
//!    ▼                                      ▼
//!  fenced pods stop                       verdict, for each pod
//!    ▲                                      ├─ suspect ───────▶ no traffic; surge: an extra replica (reversible)
//!    │                                      ├─ silent for 15 s ▶ single: replaced for good, given a majority
//!    │ its own lease ends                   ├─ lost, fenced ──▶ removed after its lease has ended
//!  pod_lease                                ├─ lost for long ─▶ not Ready, then evicted, as in Kubernetes
//!                                           └─ proven dead ───▶ removed
//! ```
//!
//! Every module in the drawing is a pure core: it takes the time as an argument and does no I/O, so the simulator in
//! `tools/sim` runs the same code. Drivers feed the cores and carry out their decisions:
//!
//! | driver | runs on | cores | carries out |
//! |---|---|---|---|
//! | [`endpoint`] | every member | [`renewal`], `rest`, `neighbors`, [`lease`], [`timeout`], `overload`, [`promise`] | sends the datagrams of [`wire`]; reports [`endpoint::NodeEvent`] and [`endpoint::LeaseStatus`] |
//! | `phalanx_member::failover` | the leader | [`timeout`], [`taints`], [`replies`], [`majority`], [`single`] | passes settings and proofs of death to the endpoint; probes the pods of overdue nodes |
//! | `phalanx_member::roles` | the leader | [`lost_nodes`] | stores which nodes are lost |
//! | `phalanx_sessions::server::node` | the leader | [`taints`], [`verdict`] | taints the Node, and removes pods fenced by its lease, through `phalanx_controllers::nodes` |
//! | `phalanx_controllers::nodes` | the leader | [`outage`], [`verdict`], [`single`], [`taints`] | marks, evicts and removes pods |
//! | `phalanx_controllers::replicaset` | the leader | [`surge`] | creates and deletes extra replicas |
//! | `phalanx_member::failover::fencing` | every node | [`endpoint::LeaseStatus`] | notifies the agent when the node's lease lapses or returns |
//! | `phalanx_node::sync::fencing` | every node | [`pod_lease`] | renews the leases of pods; stops and resumes fenced pods |
//!
//! Two parts live in lower layers, because validation and the scheduler need them: the settings and the values of
//! `phalanx.dev/exclusive` in [`phalanx_api::failover`], and the accessors for a pod's annotations in
//! [`phalanx_pods::failover`]. The controller `phalanx_controllers::fencing` lifts default fencing where it gains
//! nothing.
//!
//! This crate never reads or writes the store and never touches a container.
#![forbid(unsafe_code)]

pub mod endpoint;
pub mod lease;
pub mod lost_nodes;
pub mod majority;
mod neighbors;
pub mod outage;
mod overload;
pub mod pod_lease;
pub mod promise;
pub mod renewal;
pub mod replies;
mod rest;
pub mod single;
mod sleep;
pub mod surge;
pub mod taints;
pub mod timeout;
pub mod verdict;
pub mod wire;
