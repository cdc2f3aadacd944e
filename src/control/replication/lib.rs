//! Keeps two copies of a volume, so that it survives its machine. The kernel's DRBD copies the blocks, and one record in
//! the store says which copy is current. `DESIGN.md` has the rules, and the reason for each.
//!
//! ```text
//!                 leader: places copies, requests takeovers, removes stranded pods
//!                    │ wakes                  │ writes requests
//!                    ▼                        ▼
//!   node: one loop for each volume ──▶ desk (any server) ──▶ the record, on the PersistentVolume
//!      │   `rules` decides                compare-and-swap; `record` has the transitions
//!      ▼
//!   driver: drbdsetup, the copy's file, and ext4
//! ```
//! `rules`, `record`, `leader::moves` and `leader::placement` are pure. The model in `rules::tests` judges the first two.
#![forbid(unsafe_code)]

pub mod desk;
mod driver;
pub mod leader;
pub mod node;
mod protocol;
mod record;
mod rules;
