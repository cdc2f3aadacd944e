//! Operating system helpers and small utilities for every layer: atomic file replacement, user IDs, the boot ID,
//! clocks, Landlock rules, error formatting, percent-encoding, bounded durations, allocator tuning, file descriptors, process
//! priorities, spawning tasks, the metrics recorder, and the syntax of quantities, durations and DNS names.
//!
//! This is the lowest crate. It must never refer to nodes, pods or clusters, nor add a dependency that is slow to
//! build.
#![deny(unsafe_code)]

mod boot;
pub mod clock;
pub mod dns_names;
pub mod durations;
pub mod errors;
pub mod files;
pub mod footprint;
mod inherited;
pub mod journal;
pub mod landlock;
mod memory;
pub mod metrics;
pub mod open_files;
pub mod pacing;
pub mod percent;
pub mod priority;
pub mod quantity;
mod seconds;
pub mod spares;
#[cfg(target_os = "macos")]
pub mod sysctl;
mod tasks;
pub mod tls;
mod users;

pub use boot::boot_id;
pub use inherited::keep_files;
pub use memory::{give_back, keep_little};
pub use seconds::seconds;
pub use tasks::{Blocking, spawn, spawn_blocking};
pub use users::{AS_ITS_USER, ids, is_rootless, of_another_user};
