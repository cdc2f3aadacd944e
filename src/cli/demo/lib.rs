//! The Phalanx demo, the drill and the benchmarks.
//!
//! These commands inject faults or generate load, and report what they measure.
#![forbid(unsafe_code)]

pub mod bench;
mod cadence;
pub mod demo;
pub mod demo_server;
pub mod drill;
mod profile;
mod proof;
