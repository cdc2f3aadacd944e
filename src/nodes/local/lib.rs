//! What a node and the commands on its machine share: files, and the admin socket.
//!
//! ```text
//! layout       the files of a node or cluster on disk; `stored_settings` reads five of them
//! installed    finds the node that `phalanx install` has set up
//! kubeconfig   reads kubeconfig files
//! address      reaches a server whose address is missing
//! process      the record of the process that runs a node
//! admin        the admin socket: its protocol, client and accept loop
//! status       the status of a node and of a cluster, with their problems
//! ```
//! [`ClusterView`] combines them for a cluster that `phalanx up` created. This crate starts no node, so a client can use
//! it without building a server.
#![forbid(unsafe_code)]

pub mod address;
pub mod admin;
mod default_runtime;
pub mod installed;
pub mod kubeconfig;
pub mod layout;
pub mod process;
pub mod status;
pub mod stored_settings;
mod view;

pub use default_runtime::DefaultRuntime;
pub use view::{ClusterView, LocalNode, seen_from};
