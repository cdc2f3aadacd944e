//! Renews the code that pins the API of the last release, with the generator in `tools/released`.

use std::fs;
use std::process::Command;

use crate::{Result, cargo, output, root, run, target_dir};

const PINS: &str = "tools/released/pins/generated.rs";
const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow";

pub fn renew(commit: &str) -> Result {
    // In our target directory, Cargo could mistake our crates for those of the release.
    let source = target_dir().join("releases").join(format!("{commit}.api"));
    let target = source.join("target");
    let archive = source.join("source.tar");
    fs::create_dir_all(&source)?;
    output(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root()))?;
    output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;

    // Rustdoc's JSON is unstable, so a stable toolchain writes it only with `RUSTC_BOOTSTRAP`.
    let mut document = cargo("doc --locked --workspace --lib --no-deps --features=phalanx/containerd,phalanx/postgres");
    document.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    run(document.current_dir(&source).env("CARGO_TARGET_DIR", &target))?;

    run(generator("run --locked").arg(commit).arg(target.join("doc")).arg(root().join(PINS)))
}

pub fn lint_generator() -> Result {
    run(&mut generator("fmt --check"))?;
    run(&mut generator("clippy --locked -- -D warnings"))
}

fn generator(args: &str) -> Command {
    let mut command = cargo(args);
    command.current_dir(root().join("tools/released")).env("CARGO_TARGET_DIR", target_dir());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_are_those_of_the_last_release() -> Result {
        let pins = fs::read_to_string(root().join(PINS))?;
        let header = pins.strip_prefix("//! @generated from ").and_then(|rest| rest.split_once(' '));
        let (commit, _) = header.ok_or("the pins name no commit")?;

        let is_current = include_str!("release/builds.rs").contains(&format!("LAST_RELEASE: &str = \"{commit}\""));
        assert!(is_current, "the pins are from {commit}; run `cargo xtask pin-api` with the value of `LAST_RELEASE`");
        Ok(())
    }
}
