//! Type-checks the library without its default features for macOS, on any machine. Nothing is linked or run.

use std::env;
use std::path::PathBuf;

use crate::{Result, cargo, cargo_from, run};

const TARGET: &str = "aarch64-apple-darwin";
/// Names a Rust installation with Clippy and the target, to use instead of the one that runs this task.
const SYSROOT: &str = "PHALANX_MACOS_SYSROOT";
const CLIPPY: &str = "clippy --locked --package phalanx --no-default-features --lib";

pub fn check() -> Result {
    let mut clippy = cargo(CLIPPY);
    if let Some(sysroot) = env::var_os(SYSROOT) {
        let programs = PathBuf::from(sysroot).join("bin");
        clippy = cargo_from(programs.join("cargo").into(), CLIPPY);
        clippy.env("CARGO", programs.join("cargo"));

        let path = env::var_os("PATH").unwrap_or_default();
        clippy.env("PATH", env::join_paths([programs].into_iter().chain(env::split_paths(&path)))?);
    }

    // Build scripts would need Apple's SDK to compile C, but a type check never reads their objects.
    for tool in ["CC", "AR"] {
        clippy.env(format!("{tool}_{}", TARGET.replace('-', "_")), "true");
    }

    run(clippy.args(["--target", TARGET, "--", "-D", "warnings"]))
}
