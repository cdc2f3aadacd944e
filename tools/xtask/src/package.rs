//! Builds the packaged crates from a dependent crate outside the workspace.
//!
//! This finds files that are missing from a package, features that only the workspace enables, documentation warnings,
//! and any difference between the dependencies that the tests use and those that a dependent crate gets.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{FEATURES_CRATE, Result, cargo, output, root, run, target_dir};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const TREE: &str = "tree --package phalanx --edges normal,build --prefix none --format {p}";
const LEAN_TREE: &str = "tree --no-default-features --edges normal --prefix none --format {p}";

/// Crates that only features need.
const NOT_IN_LIBRARY: &[&str] = &[
    // cli, ui
    "clap",
    "crossterm",
    "ratatui",
    // containers
    "landlock",
    "libcontainer",
    "oci-spec",
    "phalanx-data-plane",
    "phalanx-image",
    "phalanx-rootless",
    "phalanx-volumes",
    "phalanx-replication",
    "seccompiler",
    // networking
    "hickory-proto",
    "netlink-packet-core",
    "netlink-packet-route",
    "netlink-sys",
    "rtnetlink",
    // console
    "phalanx-console",
    // s3
    "object_store",
    "reqwest",
    // acme
    "instant-acme",
    // postgres
    "tokio-postgres",
];

/// Compares the dependencies that a dependent crate gets with ours. Then builds it without our lock file, which
/// finds changes in new releases of dependencies.
pub fn check() -> Result {
    let dependent = create_dependent()?;

    let ours = packages(cargo(TREE).arg("--locked"))?;
    let theirs = packages(&mut cargo_in(&dependent, TREE))?;
    if ours != theirs {
        let difference = Vec::from_iter(ours.symmetric_difference(&theirs));
        return Err(format!("a dependent crate gets other dependencies than the workspace: {difference:?}").into());
    }

    check_lean(&mut cargo_in(&dependent, LEAN_TREE))?;

    fs::remove_file(dependent.join("Cargo.lock"))?;
    run(cargo_in(&dependent, "run").arg("--no-default-features"))
}

/// Documents the packaged crates with their default features, and fails on a warning.
pub fn document() -> Result {
    let dependent = create_dependent()?;
    let used = packages(&mut cargo_in(&dependent, TREE))?;
    let ours = used.iter().map(|(name, _)| name).filter(|name| name.starts_with("phalanx"));

    let mut doc = cargo_in(&dependent, "doc --no-deps --lib --keep-going");
    run(doc.env("RUSTDOCFLAGS", "-D warnings").args(ours.map(|name| format!("--package={name}"))))
}

/// Fails if a `cargo tree` command lists a crate that only features need.
fn check_lean(tree: &mut Command) -> Result {
    match packages(tree)?.iter().find(|(name, _)| NOT_IN_LIBRARY.contains(&name.as_str())) {
        Some((name, _)) => Err(format!("`phalanx` depends on {name} even without its default features").into()),
        None => Ok(()),
    }
}

/// Creates a crate that depends on the packaged crates, and returns its directory.
fn create_dependent() -> Result<PathBuf> {
    let dir = target_dir().join("package-check");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }

    let dependent = dir.join("dependent");
    fs::create_dir_all(dependent.join("src"))?;
    write_dependent(&dependent, &unpack(&dir)?)?;
    Ok(dependent)
}

fn cargo_in(dependent: &Path, args: &str) -> Command {
    let mut command = cargo(args);
    command.current_dir(dependent).env("CARGO_TARGET_DIR", target_dir());
    command
}

/// Packages the published crates and unpacks them in `dir`. Returns manifest lines that use them in place of a registry.
fn unpack(dir: &Path) -> Result<String> {
    // A dependent crate ignores the lock files of packages, and resolving one for each takes minutes.
    let mut package = cargo("package --quiet --locked --no-verify --allow-dirty --exclude-lockfile");
    let unpublished = ["*-sim", FEATURES_CRATE, "phalanx-test-support", "xtask"];
    run(package.arg("--workspace").args(unpublished.map(|name| format!("--exclude={name}"))))?;
    let members = packages(&mut cargo(
        "tree --locked --package phalanx --all-features --edges normal --prefix none --format {p}",
    ))?;
    let mut patches = String::new();
    for (name, _) in members.iter().filter(|(name, _)| name.starts_with("phalanx")) {
        let archive = target_dir().join(format!("package/{name}-{VERSION}.crate"));
        // -m sets the current time on the files. With the archive's fixed time, cargo would reuse an earlier build.
        output(Command::new("tar").arg("-xmzf").arg(archive).arg("-C").arg(dir))?;
        writeln!(patches, "{name} = {{ path = \"../{name}-{VERSION}\" }}")?;
    }
    Ok(patches)
}

fn write_dependent(dir: &Path, patches: &str) -> Result {
    // With our profile, the dependencies that have the same version and features are not compiled again.
    let ours = fs::read_to_string(root().join("Cargo.toml"))?;
    let tables = ours.split("\n[").filter(|table| table.starts_with("profile.dev"));
    let profile: String = tables.map(|table| format!("[{table}\n")).collect();

    let manifest = format!(
        "[package]\nname = \"dependent\"\nedition = \"2024\"\n\n[workspace]\n\n\
         [features]\ndefault = [\"phalanx/default\"]\n\n\
         [dependencies]\nphalanx = {{ version = \"{VERSION}\", default-features = false }}\n\
         serde = {{ version = \"1\", features = [\"derive\"] }}\ntempfile = \"3\"\n\
         tokio = {{ version = \"1\", features = [\"full\"] }}\n\n\
         {profile}\
         [patch.crates-io]\n{patches}"
    );
    fs::write(dir.join("Cargo.toml"), manifest)?;
    fs::copy(root().join("tests/embedded/dependent.rs"), dir.join("src/main.rs"))?;
    // Comparing the dependencies needs the same versions.
    fs::copy(root().join("Cargo.lock"), dir.join("Cargo.lock"))?;
    Ok(())
}

/// Returns the names and versions that a `cargo tree` command lists.
fn packages(tree: &mut Command) -> Result<BTreeSet<(String, String)>> {
    let package = |line: &str| {
        let mut words = line.split(' ').map(str::to_owned);
        words.next().zip(words.next())
    };
    Ok(output(tree)?.lines().filter_map(package).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lean_library_has_no_dependency_of_a_feature() -> Result {
        check_lean(cargo(LEAN_TREE).args(["--locked", "--package", "phalanx"]))
    }
}
