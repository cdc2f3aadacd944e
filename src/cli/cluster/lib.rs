//! The Phalanx commands that start, inspect and administer a cluster.
//!
//! Each command is a module with an argument struct and a `run` function. The commands only parse flags and print
//! results: the crates of `src/cluster/` do the work.
//!
//! [`config`] and [`service`] turn the flags of `server` and `agent` into a configuration file and systemd units.
#![forbid(unsafe_code)]

pub mod actors;
pub mod addresses;
pub mod agent;
pub mod authority;
pub mod backup;
pub mod chaos;
pub mod clusters;
pub mod config;
mod copies;
pub mod down;
pub mod encryption;
#[cfg(target_os = "linux")]
pub mod image;
pub mod kubeconfig;
pub mod node;
mod origin;
mod readiness;
pub mod rehearse;
pub mod server;
pub mod service;
pub mod shutdown;
pub mod simulate;
pub mod status;
pub mod token;
pub mod traces;
pub mod tree;
pub mod up;
pub mod volume;
pub mod votes;
