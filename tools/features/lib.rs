//! This crate has no code. Its manifest enables every feature that a member of the workspace or its tests enable.
//!
//! Cargo compiles a crate and everything above it again for each set of features. Any command that selects this crate
//! gets the same set. No published crate depends on it, so `cargo install` and `--package phalanx` are not affected.
//! `cargo xtask one-build` names the crates whose features still differ.
#![forbid(unsafe_code)]
