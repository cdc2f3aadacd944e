//! The Phalanx demo and benchmarks.
//!
//! These commands inject faults or generate load, and report what they measure.
#![forbid(unsafe_code)]

pub mod bench;
mod cadence;
pub mod demo;
pub mod demo_server;
mod profile;
pub mod proof;
