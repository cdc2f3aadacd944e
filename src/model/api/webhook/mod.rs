//! Admission webhooks (AdmissionReview) and conversion webhooks (ConversionReview): matching, requests and responses.
//!
//! ```text
//!   configuration ──Hook::all──▶ Hook ──wants, fits──▶ does it match? ─────review::question──▶ bytes
//!                                                                 bytes ──review::answer────▶ allowed, patch, warnings
//! ```
//! Pure: nothing here reads the store, a clock or the network. The messages are Kubernetes'. The `webhooks` module of
//! `phalanx-objects` makes the calls.

pub mod conversion;
mod hook;
pub mod review;

pub use hook::{Asked, Client, Hook, Operation, Target};
