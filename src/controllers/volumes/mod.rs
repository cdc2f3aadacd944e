//! PersistentVolumes and the claims on them.
//!
//! ```text
//! claim ──▶ core::claim_step ──▶ bind a volume that fits, or make one (provisioner phalanx.dev/local-path)
//! volume ─▶ core::volume_step ─▶ its phase; when its claim is gone: kept or deleted, by its policy
//! pod with a generic ephemeral volume ──▶ its claim
//! pods of a node ─▶ attach: a VolumeAttachment for each volume that their driver has to attach; none when no pod needs it, and the node lets go
//! VolumeAttributesClass ─▶ it stays until no claim and no volume names it
//! ```
//! A claim of a class that binds late waits until the scheduler has written the node of its first pod on it.

pub mod attach;
mod attachments;
mod attributes;
mod claims;
pub mod core;
mod ephemeral;
mod volume;

pub use attachments::Attachments;
pub use attributes::AttributesClasses;
pub use claims::Claims;
pub use ephemeral::EphemeralVolumes;
pub use volume::Volumes;

#[cfg(test)]
mod tests;
