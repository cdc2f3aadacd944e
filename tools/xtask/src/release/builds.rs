//! The parts of the release check that compile Phalanx in another way, and the builds that other parts need.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Check;
use crate::{Missing, Result, cargo, check_demo, output, root, run, target_dir, workspace};

/// The commit of the last release.
const LAST_RELEASE: &str = "f05dc0d5";
/// Version 0.1.12, whose handlers were transactions only on request, and whose keys lasted five minutes.
const OPTIONAL_TRANSACTIONS: &str = "f05dc0d5";

/// In the whole workspace, other crates enable every feature.
pub fn lean(_: &mut Check) -> Result {
    run(&mut cargo("clippy --locked --package phalanx --no-default-features -- -D warnings"))
}

/// Unlike the workspace, an installation has the newest dependencies, and no feature that only tests enable.
pub fn install(_: &mut Check) -> Result {
    let prefix = tempfile::tempdir()?;
    run(cargo("install --path . --debug --root").arg(prefix.path()).arg("--target-dir").arg(target_dir()))?;

    check_demo(&mut Command::new(prefix.path().join("bin/phalanx")))
}

pub fn dist(check: &mut Check) -> Result {
    match &check.binary {
        Some(binary) => crate::dist::build(&["--binary", &binary.to_string_lossy()]),
        None => crate::dist::build(&[]),
    }
}

pub fn last_release() -> Result<PathBuf> {
    release_at(LAST_RELEASE)
}

/// Returns a directory with the binary and the example `auction` of a commit. They are built only once.
pub fn release_at(commit: &str) -> Result<PathBuf> {
    let programs = target_dir().join("releases").join(commit);
    if programs.exists() {
        return Ok(programs);
    }

    let work = extract(commit)?;
    build_release(&work, "--bin phalanx --example auction")?;

    // The rename comes last, so that an interrupted build is never used.
    let built = work.join("programs");
    fs::create_dir_all(&built)?;
    fs::copy(work.join("target/debug/phalanx"), built.join("phalanx"))?;
    fs::copy(work.join("target/debug/examples/auction"), built.join("auction"))?;
    fs::rename(built, &programs)?;

    // The part `bank` builds on it.
    if commit != OPTIONAL_TRANSACTIONS {
        fs::remove_dir_all(work)?;
    }
    Ok(programs)
}

/// Builds the manual's examples with the library of 0.1.12, and returns the directory of the programs: `printed`, and
/// `transactional`, which has taken the changelog's step.
pub fn released_examples() -> Result<PathBuf> {
    const MAIN: &str = "mod printed; mod socket; fn main() { printed::main().unwrap() }";
    const NAME: &str = "const NAME:";

    let work = extract(OPTIONAL_TRANSACTIONS)?;
    let printed = without_restored(&fs::read_to_string(root().join("tests/bank/printed.rs"))?);
    let transactional = printed.replace(NAME, &format!("const TRANSACTIONAL: bool = true; {NAME}"));

    for (name, source) in [("printed", printed), ("transactional", transactional)] {
        let example = work.join("examples").join(name);
        fs::create_dir_all(&example)?;
        fs::write(example.join("main.rs"), MAIN)?;
        fs::write(example.join("printed.rs"), source)?;
        fs::copy(root().join("tests/bank/socket.rs"), example.join("socket.rs"))?;
    }

    build_release(&work, "--example printed --example transactional")?;
    Ok(work.join("target/debug/examples"))
}

/// Removes `Actor::restored`, which 0.1.12 lacks. The manual's singleton only prints there.
fn without_restored(source: &str) -> String {
    let parts =
        source.split_once("    fn restored(").and_then(|(head, rest)| Some((head, rest.split_once("\n    }")?.1)));
    parts.map_or_else(|| source.to_owned(), |(head, tail)| format!("{head}{tail}"))
}

/// Returns a directory with the sources of a commit. They have the commit's time, so an earlier build there stays valid.
fn extract(commit: &str) -> Result<PathBuf> {
    let work = target_dir().join("releases").join(commit).with_extension("build");
    let archive = work.join("source.tar");
    fs::create_dir_all(&work)?;

    output(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root()))
        .map_err(|_| Missing(format!("a git clone with the commit {commit}")))?;
    output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&work))?;
    Ok(work)
}

fn build_release(work: &Path, targets: &str) -> Result {
    // In our target directory, Cargo could mistake our crates for those of the release.
    let mut build = cargo(&format!("build --locked --workspace --features postgres {targets}"));
    run(build.current_dir(work).env("CARGO_TARGET_DIR", work.join("target")))
}

/// Builds the last release's example `auction` with the current library, as `auction-rebuilt` in `programs`.
pub fn rebuild_auction(programs: &Path) -> Result {
    let object = format!("{LAST_RELEASE}:examples/auction.rs");
    let source = output(Command::new("git").args(["show", &object]).current_dir(root()))?;

    // As one of our examples, it shares the libraries of the tests.
    let example = root().join("examples/auction-rebuilt.rs");
    fs::write(&example, source)?;
    let built = run(&mut workspace("build --example auction-rebuilt"));
    fs::remove_file(example)?;
    built?;

    fs::copy(target_dir().join("debug/examples/auction-rebuilt"), programs.join("auction-rebuilt"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_examples_are_those_of_the_last_release() {
        let examples = fs::read_to_string(root().join("tests/released/guides.md")).unwrap();

        let is_current = examples.starts_with(&format!("The examples of {LAST_RELEASE},"));
        assert!(is_current, "run `tests/released/extract {LAST_RELEASE}`");
    }
}
