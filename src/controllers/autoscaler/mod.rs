//! HorizontalPodAutoscalers: as many pods of a workload as their load asks for.
//!
//! ```text
//!   what the nodes of its pods measure ----metrics---> a number of pods for each metric --core--> one number --> `scale` of the target
//!   what API servers of others say -------adapters--┘
//! ```
//!
//! The nodes are asked directly for CPU and memory, every few seconds; nothing else has to run for it. What was recommended in the last minutes is
//! known to the leader alone. A new one begins with the pods that there are, so it may take pods away later than the old one would have, and never
//! earlier.

pub mod adapters;
pub mod core;
pub mod metrics;
mod reconciler;

pub use adapters::{Adapters, Answer, Question};
pub use reconciler::{Autoscalers, Meter};

/// By what name its writes are known: the managed fields of a workload tell who has set the number of its pods.
pub const COMPONENT: &str = "horizontal-pod-autoscaler";

#[cfg(test)]
mod tests;
