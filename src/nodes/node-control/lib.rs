//! The control plane's side of a node: which pods it must run ([`assignments`]), what it may write ([`restriction`]),
//! whether it is alive, as recorded on its Node ([`liveness`]), and the state of its [`volumes`].
//!
//! The API server, the agent sessions and the controllers share these, and do not depend on each other.
//! This crate must never depend on any of them.
#![forbid(unsafe_code)]

pub mod assignments;
pub mod liveness;
pub mod restriction;
pub mod volumes;
