//! The Phalanx commands that set up the machine on which they run: `install`, `uninstall` and `doctor`.
//!
//! [`config`] and [`service`] define what an installed machine has, without changing one.
#![forbid(unsafe_code)]

pub mod config;
pub mod doctor;
pub mod install;
mod installed;
mod node;
pub mod service;
mod sudo_link;
mod systemd;
pub mod uninstall;
