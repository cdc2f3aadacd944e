//! The endpoints of Services: EndpointSlices from Services and pods, and Endpoints for older clients.
//!
//! ```text
//! pods, services ──▶ core::plan ──▶ EndpointSlices ──▶ core::legacy ──▶ Endpoints (a tenth of a second later)
//! servers' addresses ──▶ api ──▶ the service default/kubernetes with its slices
//! DNS settings ──▶ dns ──▶ the service kube-system/kube-dns
//! Endpoints written by hand ──▶ mirror ──▶ EndpointSlices
//! ```
//! A terminating pod is taken out of service by the next write after its deletion timestamp is set.

mod api;
pub mod core;
mod dns;
mod failover;
mod fixed;
mod legacy;
mod mirror;
mod slices;
mod taken_over;
mod topology;
mod turns;

pub use api::ApiService;
pub use dns::DnsService;
pub use legacy::LegacyEndpoints;
pub use mirror::MirroredEndpoints;
pub use slices::EndpointSlices;

#[cfg(test)]
mod tests;
