//! ResourceClaims (`resource.k8s.io`): generated for pods from templates, and deallocated when no pod uses them.
//!
//! ```text
//!   pod with a template ──PodClaims──▶ claim ──scheduler──▶ allocated ──(the pod ends)──DeviceClaims──▶ deallocated
//! ```

mod claims;
pub mod core;
mod pods;

pub use claims::DeviceClaims;
pub use pods::PodClaims;
