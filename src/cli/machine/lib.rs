//! The Phalanx commands that set up the machine on which they run: `install`, `uninstall` and `doctor`.
//!
//! [`config`] and [`service`] define what an installed machine has, without changing one.
#![forbid(unsafe_code)]

pub mod doctor;
pub mod install;
mod installed;
mod node;
mod sudo_link;
mod systemd;
pub mod uninstall;
mod volumes;

pub use phalanx_cli_cluster::{config, service};
