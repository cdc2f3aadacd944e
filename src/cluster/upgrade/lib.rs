//! Brings what earlier releases have stored up to date, so that working code knows only today's formats.
//!
//! ```text
//! node      steps on a node's directory, at each of its starts
//! cluster   steps on the store, by the leader, once all members know them
//! older     recognizes the versions beside which this one cannot run
//! ```
//! Each step is a numbered file, and can be repeated after an interruption. A released step keeps its number and meaning.
//!
//! **A failed upgrade can always be rolled back.** So a node step only adds files, with which the previous release behaves
//! as before. Anything that it would misread is written only once the cluster's version has reached the number of a
//! cluster step. One member that is down holds such a step up, so working code must be correct before it has run.
//!
//! The readers of stored files stay with their formats, because a backup may be of any age.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod node;
pub mod older;

use phalanx_api::Status;
use phalanx_store::StoreError;

/// Why this version cannot run in a cluster, or cannot upgrade it.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// These nodes run a version before [`older::OLDEST`].
    #[error(
        "this version cannot run beside one before {oldest}, which runs on {names}; either upgrade all nodes to {oldest} first, or stop all nodes that run such a version and then start them with this one. Nothing was changed",
        oldest = older::OLDEST,
        names = nodes.join(", ")
    )]
    Older { nodes: Vec<String> },
    /// The cluster's version is higher than [`cluster::VERSION`].
    #[error(
        "a newer Phalanx has upgraded this cluster (to step {stored}, and this one knows {known}); use that version, or restore a backup from before the upgrade",
        known = cluster::VERSION
    )]
    Newer { stored: u32 },
    /// The cluster's version is not a number.
    #[error("the cluster's version in the store is damaged")]
    Damaged,
    /// The store cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object cannot be read or written.
    #[error(transparent)]
    Object(#[from] Status),
}
