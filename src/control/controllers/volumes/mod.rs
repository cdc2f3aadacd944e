//! The controllers of PersistentVolumes and PersistentVolumeClaims.
//!
//! ```text
//! claim ──▶ core::claim_step ──▶ bind a suitable volume, or provision one (phalanx.dev/local-path)
//! volume ─▶ core::volume_step ─▶ its phase; when its claim is gone, retain or delete it
//! pod with a generic ephemeral volume ──▶ its claim
//! pods of a node ─▶ attach ─▶ a VolumeAttachment per CSI volume, until it is unused and unmounted
//! VolumeAttributesClass ─▶ kept until no claim or volume references it
//! ```
//! A `WaitForFirstConsumer` claim waits until the scheduler has annotated it with the node of its first pod. The
//! volume of a claim with a data source is bound only after `phalanx-volumes` has filled it.

pub mod attach;
mod attachments;
mod attributes;
mod claims;
pub mod core;
mod ephemeral;
pub mod provision;
mod volume;

pub use attachments::Attachments;
pub use attributes::AttributesClasses;
pub use claims::Claims;
pub use ephemeral::EphemeralVolumes;
pub use volume::Volumes;

#[cfg(test)]
mod tests;
