//! The StatefulSet controller: pods with stable names and storage, created and replaced in order, and never two with
//! one name.
//!
//! The pod of a silent node is recreated only after `nodes` has removed it, which requires fencing or proof of the
//! node's death. An update whose pods crash or stay unready is rolled back if the set opts in (`rollback`).

pub mod core;
mod identity;
mod reconciler;
mod replacement;
mod rollback;
mod storage;

pub use reconciler::StatefulSets;
