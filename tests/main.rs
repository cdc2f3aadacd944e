//! The end-to-end tests. They share one binary, because each binary links all of Phalanx.
//!
//! `cargo test` runs them as threads of one process, so they must not depend on process-wide state. See `README.md`.

mod agent;
mod ask;
mod bad_input;
#[cfg(feature = "postgres")]
mod bank;
mod cluster;
#[cfg(feature = "containerd")]
mod containerd;
mod embedded;
mod gateway;
mod hosts;
mod oci_runtime;
mod pod_network;
#[cfg(feature = "postgres")]
mod postgres;
