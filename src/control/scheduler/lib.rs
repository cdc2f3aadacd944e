//! The scheduler: assigns a node to every pending pod.
//!
//! ```text
//!   informers ──▶ actor ──▶ queue: when ──▶ core: where ──▶ actor ──▶ bindings
//!                                            │ no node is left
//!                                            ├──▶ fit: why; remedies: what would help ──▶ reports: event and condition
//!                                            └──▶ preemption: choose victims ──▶ evictions
//! ```
//!
//! | module | provides |
//! |---|---|
//! | [`core`], [`plugins`] | filtering and scoring, and their rules |
//! | [`state`], [`affinity_index`] | the snapshot of nodes and their pods |
//! | [`ranking`] | a shortcut that avoids a scan of all nodes for equivalent pods |
//! | [`profiles`] | the scoring configuration of each `schedulerName` |
//! | [`gangs`] | pods that start together or not at all |
//! | [`preemption`], [`budgets`] | the choice of victims, within PodDisruptionBudgets |
//! | [`successors`] | where pods would go after a failure, for keeping images warm |
//! | [`devices`] | the allocation of ResourceClaims |
//! | [`requests`], [`needs`], [`peers`], [`volumes`] | a pod's requirements |
//!
//! The scheduler runs only on the leader, as `control/scheduler`, and rebuilds its state from the informers when it
//! restarts.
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
mod pressure;
pub mod profiles;
pub mod queue;
pub mod ranking;
pub mod remedies;
mod reports;
pub mod state;
mod strategy;
pub mod successors;
mod suspects;

pub use phalanx_pods::{needs, peers, requests, volumes};
