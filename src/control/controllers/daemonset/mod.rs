//! The DaemonSet controller: runs one pod on each selected node.

pub mod core;
pub(crate) mod placement;
mod reconciler;
pub mod rollback;

pub use reconciler::DaemonSets;
