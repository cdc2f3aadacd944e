//! The flags, API client, errors and output helpers that all Phalanx commands share.
//!
//! The command crates (`phalanx-cli-cluster`, `phalanx-cli-kubectl`, `phalanx-cli-ui`, `phalanx-cli-demo`) build on
//! this one. It defines no command itself.
#![forbid(unsafe_code)]

pub mod client;
pub mod columns;
pub mod error;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod global;
pub mod images;
pub mod input;
pub mod interrupts;
pub mod own;
pub mod past;
pub mod progress;
pub mod reach;
pub mod selection;
pub mod template;
pub mod text;
pub mod volumes;

pub use error::CliError;
pub use global::{Global, Output};
