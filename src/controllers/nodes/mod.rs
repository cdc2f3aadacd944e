//! Node lifecycle: what a silent node means for its pods, and evictions by taint.
//!
//! [`node_away`], [`node_lost`] and [`node_back`] record on a Node what its lease says, and [`node_dead`] that there is proof of its death. [`Nodes`]
//! follows those records: `outage` keeps the times and the brakes, and `verdict` decides on each pod.

mod bound;
pub mod core;
mod lost;
mod reconciler;

pub use bound::Bound;
pub use lost::{LEFT, Loss, node_away, node_back, node_dead, node_lost, remember_loss};
pub use reconciler::Nodes;
