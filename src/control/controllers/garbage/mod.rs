//! Garbage collection: deletes objects without owners, expired events and CertificateSigningRequests, and the oldest
//! finished pods above a limit.

mod collector;
pub mod core;
mod custom;
mod events;
mod pods;
mod requests;

pub use collector::GarbageCollector;
pub use events::OldEvents;
pub use pods::OldPods;
