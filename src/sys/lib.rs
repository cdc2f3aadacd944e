//! What every layer asks of the machine that it runs on, said once: files that are replaced whole, whose ids there are,
//! which start of it this is, what Landlock leaves to a program, errors in words, percent-coding, durations that people give, freed memory,
//! whose files a process keeps to itself, the limit of open files, who goes first on a busy machine, how lists are sorted with little machine code,
//! and where is kept what is counted.
//!
//! The lowest crate: it must never know of nodes, pods or clusters, nor bring a dependency that takes time to build.
#![deny(unsafe_code)]

mod boot;
pub mod errors;
pub mod files;
mod inherited;
pub mod landlock;
mod memory;
pub mod metrics;
pub mod open_files;
pub mod percent;
pub mod priority;
mod seconds;
mod users;

pub use boot::boot_id;
pub use inherited::keep_files;
pub use memory::{give_back, keep_little};
pub use seconds::seconds;
pub use users::{AS_ITS_USER, ids, is_rootless, of_another_user};
