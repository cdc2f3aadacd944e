//! Apply, rollouts and drains, written once for the commands and the web console.
//!
//! ```text
//!   phalanx apply, diff, rollout, drain ─────────────┐
//!                                                    ├─▶ apply, diff, rollout, drain ─▶ Api
//!   a page ─▶ the gateway, `phalanx console` ─▶ Routes ┘
//! ```
//! Everything reaches the cluster through an [`Api`], and so has only its user's permissions. Nothing here reads a file,
//! a variable or a URL.
#![forbid(unsafe_code)]

pub mod api;
pub mod apply;
pub mod diff;
pub mod discovery;
pub mod drain;
pub mod edit;
pub mod error;
pub mod job;
pub mod manifest;
pub mod refusal;
pub mod rollout;
mod routes;
#[cfg(test)]
mod tests;
pub mod text;
pub mod volumes;

pub use api::{Api, Request};
pub use error::Error;
pub use routes::{PATH, Routes};
