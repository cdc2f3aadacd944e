//! StatefulSets: pods with a name and a storage each, made and replaced in order, and never two of one name.
//!
//! The pod of a silent node is made again only when `nodes` has removed it, which takes fencing or proof of the node's death.
//! An update whose pods do not become ready is taken back where the set asks for that (`rollback`).

pub mod core;
mod identity;
mod reconciler;
mod replacement;
mod rollback;
mod storage;

pub use reconciler::StatefulSets;
