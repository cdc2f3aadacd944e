//! The namespace controller: empties and finalizes namespaces that are being deleted, and deletes objects that a
//! namespace left behind.

pub mod core;
mod orphans;
mod reconciler;

pub use orphans::Strays;
pub use reconciler::Namespaces;
