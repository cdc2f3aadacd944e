//! The checks that are too slow for `.ci/run`. To add one, add a row to [`PARTS`].

mod builds;
mod report;
mod trials;

use std::path::{Path, PathBuf};

use self::report::Report;
use crate::dist::binary_for;
use crate::{Result, macos, one_build, package};

/// A part runs alone. After its build, most take up to 15 minutes, and the longest about an hour.
struct Part {
    name: &'static str,
    about: &'static str,
    /// A part with several steps records each in the report, so that a failure does not hide the others.
    run: fn(&mut Check) -> Result,
}

const PARTS: [Part; 24] = [
    Part { name: "lean", about: "Clippy on the library without its default features", run: builds::lean },
    Part { name: "one-build", about: "`cargo build`, `run` and `test` share a build", run: |_| one_build::check() },
    Part { name: "package", about: "a program that depends on the packaged crates", run: |_| package::check() },
    Part { name: "doc", about: "rustdoc of the packaged crates", run: |_| package::document() },
    Part { name: "macos", about: "the library type-checks for macOS", run: |_| macos::check() },
    Part { name: "install", about: "`cargo install` without the lock file, and its demo", run: builds::install },
    Part { name: "upgrade", about: "an upgrade from the last release, and a rollback", run: trials::upgrade },
    Part { name: "bank", about: "transfers and the manual's examples under faults", run: trials::bank },
    Part { name: "long", about: "long outages and bad networks", run: trials::long },
    Part { name: "simulator", about: "fixed seeds in each mode of the simulator", run: trials::simulator },
    Part { name: "kernel", about: "cgroup v2, AppArmor, NFS and quotas in a virtual machine", run: trials::kernel },
    Part { name: "storm", about: "random operations under random faults, slow events, and cuts", run: trials::storm },
    Part { name: "drill", about: "the forecast of `phalanx drill` beside what happens", run: trials::drill },
    Part { name: "compose", about: "life cycles beside Docker Compose, and ten releases", run: trials::compose },
    Part { name: "programs", about: "third-party programs as pods and as clients", run: trials::programs },
    Part { name: "kubernetes", about: "the API beside a real control plane", run: trials::programs },
    Part { name: "kubelet", about: "generated pods beside a real kubelet and containerd", run: trials::kubelet },
    Part { name: "machines", about: "installing and upgrading under systemd", run: trials::programs },
    Part { name: "production", about: "the production guide, disasters and 300 releases", run: trials::programs },
    Part { name: "dist", about: "the release files", run: builds::dist },
    Part { name: "costs", about: "the costs of a request, of workloads and of each command", run: trials::costs },
    Part { name: "wireguard", about: "encrypted pod traffic in a virtual machine", run: trials::wireguard },
    Part { name: "replicated", about: "replicated volumes in virtual machines that fail", run: trials::replicated },
    Part { name: "debian", about: "the Debian package in a virtual machine", run: trials::debian },
];

/// The state of one run.
struct Check {
    /// An existing binary, which replaces the release build.
    binary: Option<PathBuf>,
    report: Report,
}

impl Check {
    /// Returns the binary that users get for this machine. The gate runs only development builds, whose timing differs.
    fn native_binary(&self) -> Result<PathBuf> {
        binary_for(std::env::consts::ARCH, self.binary.as_deref())
    }
}

pub fn check(args: &[&str]) -> Result {
    if args.contains(&"--help") {
        println!("{}", usage());
        return Ok(());
    }

    let (selected, binary) = parse(args)?;
    let mut check = Check { binary, report: Report::default() };
    for part in &PARTS {
        if selected.is_empty() || selected.contains(&part.name) {
            check.report.begin(part.name);
            let result = (part.run)(&mut check);
            check.report.end(result);
        } else {
            check.report.omit(part.name);
        }
    }

    eprintln!("\n{}", check.report);
    check.report.result()
}

/// Returns the names of the selected parts, and the value of `--binary`.
fn parse<'a>(args: &[&'a str]) -> Result<(Vec<&'a str>, Option<PathBuf>)> {
    let mut selected = Vec::new();
    let mut binary = None;

    let mut args = args.iter();
    while let Some(&arg) = args.next() {
        if arg == "--binary" {
            let file = args.next().filter(|_| binary.is_none()).ok_or("--binary needs exactly one file")?;
            binary = Some(Path::new(file).canonicalize().map_err(|error| format!("cannot use {file}: {error}"))?);
        } else if PARTS.iter().any(|part| part.name == arg) {
            selected.push(arg);
        } else {
            return Err(format!("there is no part `{arg}`\n\n{}", usage()).into());
        }
    }
    Ok((selected, binary))
}

fn usage() -> String {
    let parts: String = PARTS.iter().map(|part| format!("\n  {:<12} {}", part.name, part.about)).collect();
    format!(
        "Usage: cargo xtask release-check [PART]... [--binary FILE]\n\n\
         With --binary, the parts from `storm` on use that file instead of a release build.\n\nParts:{parts}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_part_is_refused_before_anything_runs() {
        let error = check(&["doc", "upgarde"]).unwrap_err().to_string();

        assert!(error.starts_with("there is no part `upgarde`") && error.contains("\n  upgrade "), "{error}");
    }

    #[test]
    fn every_ignored_test_names_a_part_that_runs_tests() {
        let tests = crate::ignored::all().unwrap();
        let parts: std::collections::BTreeSet<_> = tests.iter().filter_map(|test| test.part()).collect();

        assert_eq!(Vec::from_iter(parts), ["bank", "kernel", "long", "upgrade"]);
    }
}
