//! Runs the tests, and ends with those that did not run.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::num::NonZero;
use std::process::Command;
use std::{env, thread};

use crate::{Result, cargo, ignored, output, requires_all, run, shared, workspace};

/// While one test waits, another can compute. `.config/nextest.toml` gives the tests of clusters a whole CPU.
const SLOTS_PER_CPU: usize = 2;
/// The flags of the test harness that nextest accepts too.
const NEXTEST_FLAGS: [&str; 5] = ["--exact", "--ignored", "--include-ignored", "--nocapture", "--skip"];

/// Runs the tests of one crate or of all. `args` are those of Rust's test harness.
pub fn test(package: Option<&str>, args: &[&str]) -> Result {
    let args: Vec<&str> = args.iter().copied().filter(|arg| *arg != "--").collect();
    if args.contains(&"-p") {
        return Err("`-p CRATE` must come first, and only once".into());
    }
    run(&mut cargo_test("--no-run", package))?;

    let log = tempfile::NamedTempFile::new()?;
    let mut result = Ok(());
    for mut command in commands(package, &args) {
        result = result.and(run(command.arg("--").args(&args).env("PHALANX_SKIP_LOG", log.path())));
    }

    let skips = fs::read_to_string(log.path())?;
    eprint!("\n{}", summary("Skipped on this machine, but counted as passed above", needs(&skips)));
    if package.is_none() && args.chunks(2).all(|pair| pair[0] == "--skip") {
        eprint!(
            "{}",
            summary("Ignored, because they run elsewhere", ignored::all()?.into_iter().map(|test| test.reason))
        );
        if !requires_all() {
            eprintln!("Not built: the tests of the feature `containerd`, which need protoc and PHALANX_REQUIRE_ALL=1");
        }
    }
    result
}

fn cargo_test(flag: &str, package: Option<&str>) -> Command {
    let args = format!("test {flag}");
    package.map_or_else(|| workspace(&args), |package| shared(&args, package))
}

fn commands(package: Option<&str>, args: &[&str]) -> Vec<Command> {
    // For one crate, a separate run of the documentation tests would build all others.
    let suits_nextest =
        package.is_none() && args.iter().all(|arg| !arg.starts_with('-') || NEXTEST_FLAGS.contains(arg));
    if !suits_nextest || output(&mut cargo("nextest --version")).is_err() {
        return vec![cargo_test("--no-fail-fast", package)];
    }

    let mut nextest = workspace("nextest run");
    if env::var_os("NEXTEST_TEST_THREADS").is_none() {
        let cpus = thread::available_parallelism().map_or(1, NonZero::get);
        nextest.arg(format!("--test-threads={}", cpus * SLOTS_PER_CPU));
    }
    // nextest does not run documentation tests.
    vec![nextest, workspace("test --doc")]
}

/// Returns one reason for each test in the log of `phalanx_test_support::skip`.
fn needs(log: &str) -> impl Iterator<Item = String> {
    let first_by_test: BTreeMap<&str, &str> = log.lines().rev().filter_map(|line| line.split_once('\t')).collect();
    first_by_test.into_values().map(|needs| format!("needs {needs}"))
}

/// Counts the reasons, and lists the most frequent first.
fn summary(title: &str, reasons: impl Iterator<Item = String>) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }

    let mut text = format!("{title}: {}\n", counts.values().sum::<usize>());
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    for (reason, count) in counts {
        let _ = writeln!(text, "{count:>6}  {reason}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_skipped_test_counts_once() {
        let log = "7 a\troot\n7 a\tnft\n7 b\thelm\n8 a\troot\n";

        assert_eq!(summary("Skipped", needs(log)), "Skipped: 3\n     2  needs root\n     1  needs helm\n");
        assert_eq!(summary("Skipped", needs("")), "Skipped: 0\n");
    }
}
