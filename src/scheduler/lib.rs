//! The scheduler: gives every waiting pod a node.
//!
//! ```text
//!   informers ──▶ actor ──▶ queue: when ──▶ core: where ──▶ actor ──▶ bindings
//!                                            │ no node is left
//!                                            ├──▶ fit: why; remedies: what would help ──▶ reports: event and condition
//!                                            └──▶ preemption: who is worth less ──▶ evictions
//! ```
//!
//! [`core`] goes by the rules in [`plugins`], by what [`state`] says of the nodes, and by what [`crowd`] says of the pods on them; [`ranking`]
//! spares it a look at all nodes for pods that are alike, and [`profiles`] say how pods choose among the nodes that will do (`strategy`: by what is
//! taken of these; `usual`: what Kubernetes itself writes into profiles; `written`: what people do). Pods of one of the [`gangs`] begin together or
//! not at all. [`preemption`] keeps to the PodDisruptionBudgets in [`budgets`]. [`devices`] says what claims of devices get, and `grants` writes it.
//! What a pod asks for, and what its privileges, affinity and claims say of it, is in [`requests`], [`needs`], [`peers`] and [`volumes`].
//!
//! It runs on the leader only, under `control/scheduler`, and rebuilds itself from the informers when it is restarted. `attempts` counts what it does.
#![forbid(unsafe_code)]

pub mod actor;
pub mod affinity_index;
mod attempts;
pub mod budgets;
mod config_validation;
pub mod core;
mod defaults;
pub mod devices;
mod evictions;
mod feeds;
pub mod fit;
pub mod gangs;
mod grants;
pub mod plugins;
pub mod preemption;
pub mod profiles;
pub mod queue;
pub mod ranking;
pub mod remedies;
mod reports;
pub mod state;
mod strategy;

pub use phalanx_pods::{needs, peers, requests, volumes};
