//! Saves, restores, clones and moves local-path volumes. Replicated ones use the same steps, but do not move.
//!
//! ```text
//!   annotations of a claim and its volume (`phalanx_api::volume_data`)
//!        │
//!        ▼                  jobs
//!     leader ─────────────────────────▶ worker ── tree ──▶ another node's worker
//!        │                                 │
//!        └── grant ──▶ vault (a server) ◀── restic
//!                        └──▶ the destination of backup.yaml
//! ```
//! The leader has one actor for each volume, and keeps its state on the volume. A worker keeps none: a job lasts as long
//! as the leader's stream, so a new leader starts it again, and continues from the files that are there.
//!
//! Three rules keep data safe, whichever process dies or freezes:
//! - Data is only ever copied into a directory with a new name, which it gets once the copy is verified and durable.
//! - The volume switches to that directory in one conditional write, while no pod can start with it.
//! - A directory is removed only after the store has recorded it as a leftover, and the volume never returns to it.
//!
//! Five more keep backups from doing harm. The model test in `leader::tests` judges them.
//! - In a restored cluster, no claim gets a directory until the destination has been asked (`leader::earlier`).
//! - A snapshot is removed only after newer ones of the same data were read back (`leader::retention`).
//! - A backup has a state that the claims of its set have had together, or it fails (`worker::moments`).
//! - A backup stops containers in their pod, for only as long as its job lives. Whatever evicts a pod first checks that
//!   it can return (`leader::replacements`), and every stop is on record until it has (`leader::stops`).
//! - A restore changes a claim's directory, never the claim, and keeps the directory that it replaces.
#![forbid(unsafe_code)]

pub mod deleted;
mod jobs;
pub mod leader;
mod restic;
mod tree;
pub mod vault;
pub mod worker;

pub use self::restic::version::Version as ResticVersion;
