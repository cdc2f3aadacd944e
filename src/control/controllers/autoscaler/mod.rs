//! The HorizontalPodAutoscaler controller: scales a workload with its load.
//!
//! ```text
//!   usage from the pods' nodes ----metrics---> a replica count per metric --core--> one count --> the target's `scale`
//!   extension API servers --------adapters--┘
//! ```
//!
//! The controller polls the nodes directly for CPU and memory every few seconds, so it needs no metrics server. Only
//! the leader keeps the history of recommendations. A new leader starts from the current replica count, so it may scale
//! down later than the old one would have, but never earlier.

pub mod adapters;
pub mod core;
pub mod metrics;
pub(crate) mod pairs;
mod reconciler;

pub use adapters::{Adapters, Answer, Question};
pub use phalanx_api::names::AUTOSCALER as COMPONENT;
pub use reconciler::{Autoscalers, Meter};

#[cfg(test)]
mod tests;
