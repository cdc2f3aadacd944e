//! Type-checks the library without its default features for macOS, on any machine. Nothing is linked or run.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use crate::{Missing, Result, cargo_of, output, run};

const TARGET: &str = "aarch64-apple-darwin";
/// Names a Rust installation with Clippy and the target, to use instead of the one that runs this task.
const SYSROOT: &str = "PHALANX_MACOS_SYSROOT";
const CLIPPY: &str = "clippy --locked --package phalanx --no-default-features --lib";

pub fn check() -> Result {
    let own = || output(Command::new("rustc").args(["--print", "sysroot"]));
    let sysroot = PathBuf::from(env::var(SYSROOT).or_else(|_| own())?.trim());
    if !sysroot.join("lib/rustlib").join(TARGET).exists() {
        return Err(Missing(format!("`rustup target add {TARGET}`, or such an installation in {SYSROOT}")).into());
    }
    let mut clippy = cargo_of(&sysroot, CLIPPY)?;

    // Build scripts would need Apple's SDK to compile C, but a type check never reads their objects.
    for tool in ["CC", "AR"] {
        clippy.env(format!("{tool}_{}", TARGET.replace('-', "_")), "true");
    }

    run(clippy.args(["--target", TARGET, "--", "-D", "warnings"]))
}
