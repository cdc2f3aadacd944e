//! Saves, restores, clones and moves local-path volumes.
#![forbid(unsafe_code)]
