//! Compiles the binary of a release.
//!
//! For this machine's architecture, that uses profile-guided optimization: an instrumented build runs
//! `tools/xtask/dist/train`, and its counts guide a second build.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::arch::{Arch, rustc};
use super::{remove, source};
use crate::{Missing, Result, cargo, output, run, target_dir};

pub const PROFDATA_REMEDY: &str =
    "rustup component add llvm-tools # or set LLVM_PROFDATA to an llvm-profdata of the version in `rustc -vV`";
/// Makes lld keep the code that the training ran on adjacent pages, so that less of the file is resident.
const GROUP_CODE: &str = "-Clink-arg=-Wl,-z,keep-text-section-prefix";

pub fn compile(arch: &Arch) -> Result<PathBuf> {
    if !arch.is_native() {
        return build(arch, &build_dir(), &[]);
    }

    let guided = build_dir().join("guided");
    let profile = profile(arch, &guided)?;
    build(arch, &guided, &[&format!("-Cprofile-use={}", profile.display()), GROUP_CODE])
}

/// Returns the `llvm-profdata` that reads this compiler's counts, if it is installed.
pub fn profdata(arch: &Arch) -> Result<Option<PathBuf>> {
    let program = match env::var_os("LLVM_PROFDATA") {
        Some(program) => PathBuf::from(program),
        None => arch.standard_library()?.with_file_name("bin").join("llvm-profdata"),
    };

    let found = output(Command::new(&program).args(["merge", "--version"])).unwrap_or_default();
    let needed = output(rustc().arg("-vV"))?;
    Ok((llvm_major(&found) == llvm_major(&needed)).then_some(program))
}

fn llvm_major(version: &str) -> Option<&str> {
    let (_, rest) = version.split_once("LLVM version")?;
    rest.trim_start_matches([':', ' ']).split('.').next()
}

/// Returns the profile of the current code, which it keeps in `guided`. Each training counts a little differently, which
/// would compile everything again, so it is repeated only after a change.
fn profile(arch: &Arch, guided: &Path) -> Result<PathBuf> {
    let profdata = profdata(arch)?.ok_or_else(|| Missing(format!("llvm-profdata:\n  {PROFDATA_REMEDY}")))?;

    let counts = build_dir().join("counts");
    let instrumented = build(arch, &build_dir(), &[&format!("-Cprofile-generate={}", counts.display())])?;

    let training = source("train");
    let profile = guided.join(format!("{}-{}.profdata", checksum(&instrumented)?, checksum(&training)?));
    if profile.exists() {
        return Ok(profile);
    }

    remove(&counts)?;
    run(Command::new(training).arg(instrumented).env_remove("LLVM_PROFILE_FILE"))?;

    // Without `--sparse`, code that the training did not run would be optimized for size. That includes the data plane,
    // whose sandbox lets it write no counts.
    let merged = build_dir().join("merged");
    run(Command::new(profdata).args(["merge", "--sparse", "--output"]).arg(&merged).arg(counts))?;

    // Cargo would keep the libraries of every earlier profile.
    remove(guided)?;
    fs::create_dir(guided)?;
    fs::rename(merged, &profile)?;
    Ok(profile)
}

fn build(arch: &Arch, dir: &Path, flags: &[&str]) -> Result<PathBuf> {
    let mut build = cargo("build --profile dist --locked --package phalanx --bin phalanx");
    // With an explicit target, the flags do not apply to build scripts and macros.
    build.args(["--target", &arch.target(), "--target-dir"]).arg(dir);

    if arch.is_native() {
        let inherited = env::var("RUSTFLAGS").unwrap_or_default();
        let flags: Vec<&str> = inherited.split_whitespace().chain(flags.iter().copied()).collect();
        // In this form, a path may contain spaces.
        build.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    } else {
        build.env(arch.linker_variable(), arch.linker());
    }

    run(&mut build)?;
    Ok(dir.join(arch.target()).join("dist/phalanx"))
}

/// In the usual target directory, Cargo would build this profile in `dist`, which is for the release files.
fn build_dir() -> PathBuf {
    target_dir().join("dist-build")
}

fn checksum(file: &Path) -> Result<String> {
    let line = output(Command::new("sha256sum").arg(file))?;
    Ok(line.chars().filter(char::is_ascii_hexdigit).take(12).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_llvm_version_of_the_compiler_and_of_its_tools() {
        assert_eq!(llvm_major("release: 1.95.0\nLLVM version: 22.1.2\n"), Some("22"));
        assert_eq!(llvm_major("LLVM:\n  LLVM version 22.1.2-rust-1.95.0-stable\n"), Some("22"));
        assert_eq!(llvm_major("Debian LLVM version 14.0.6\n"), Some("14"));
        assert_eq!(llvm_major(""), None);
    }
}
