//! Where services lead: EndpointSlices from Services and Pods, and Endpoints for clients that know no slices.
//!
//! ```text
//! pods, services ──▶ core::plan ──▶ EndpointSlices ──▶ core::legacy ──▶ Endpoints (a tenth of a second later)
//! servers' addresses ──▶ api ──▶ the service default/kubernetes with its slices
//! Endpoints written by hand ──▶ mirror ──▶ EndpointSlices
//! ```
//! A pod that is being deleted is out of service with the write that follows its mark.

mod api;
pub mod core;
mod fixed;
mod legacy;
mod mirror;
mod slices;

pub use api::ApiService;
pub use legacy::LegacyEndpoints;
pub use mirror::MirroredEndpoints;
pub use slices::EndpointSlices;

#[cfg(test)]
mod tests;
