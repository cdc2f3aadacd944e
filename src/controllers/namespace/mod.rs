//! Namespaces that are being deleted: empties them, then lets them go. What a namespace left behind goes, too.

pub mod core;
mod orphans;
mod reconciler;

pub use orphans::Strays;
pub use reconciler::Namespaces;
