//! StatefulSets: pods with a name and a storage each, made and replaced in order, and never two of one name.
//!
//! Their pods are exclusive (`phalanx_pods::is_exclusive`): a node that is declared lost has stopped them by then, so they are deleted at once
//! and made again elsewhere. An update whose pods do not become ready is taken back where the set asks for that (`rollback`).

pub mod core;
mod identity;
mod reconciler;
mod replacement;
mod rollback;
mod storage;

pub use reconciler::StatefulSets;
