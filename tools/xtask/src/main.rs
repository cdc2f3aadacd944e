//! The development tasks of this repository. `.ci/run` runs the quick checks, and `release-check` the slow ones.
#![forbid(unsafe_code)]

#[cfg(test)]
mod cache_test;
mod dist;
mod ignored;
mod macos;
mod one_build;
mod package;
#[cfg(test)]
mod publishing_test;
mod release;
mod scripts;
mod suite;

use std::env;
use std::ffi::OsString;
use std::fmt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

const USAGE: &str = "Usage: cargo xtask TASK

Tasks:
  demo [FLAGS]   Build and run the demo
  test [-p CRATE] [FILTER]
                 Run the tests, with cargo-nextest if it is installed, and list those that were skipped
  examples       Run the examples and the demo
  scripts        Lint scripts and workflows with ruff, mypy, shellcheck, oxlint and actionlint
  lint           Check formatting, the rules of tests/tidy.rs, dependencies with cargo-deny, and Clippy
  release-check [PART]
                 Run the checks that are too slow for .ci/run; --help lists the parts
  package        Build and run a crate that depends on the packaged crates, with a new lock file
  doc            Document the packaged crates, and fail on a warning
  macos          Type-check the library without its default features for macOS
  github JOB     Prepare one of GitHub's runners, and run a job of the workflows
  binary         Build the binary of a release for this machine, and print its path
  dist           Build the release files in target/dist, for x86_64 and aarch64
    --arch ARCH    Build only for this architecture
    --binary FILE  Package this binary instead of building one; can be given for each architecture";

/// Those that end by themselves. `auction` serves until it is stopped, so `tests/hosts/auction.rs` runs it.
const EXAMPLES: [&str; 8] =
    ["embedded", "supervision", "task_pods", "operator", "shop", "pool", "pipeline", "connections"];

/// Selecting this crate enables the features of the whole workspace.
const FEATURES_CRATE: &str = "phalanx-features";

/// A task cannot run, because this machine lacks something.
#[derive(Debug)]
struct Missing(String);

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "needs {}", self.0)
    }
}

impl std::error::Error for Missing {}

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["demo", flags @ ..] => demo(flags),
        ["test", "-p" | "--package", package, args @ ..] => suite::test(Some(package), args),
        ["test", args @ ..] => suite::test(None, args),
        ["release-check", args @ ..] => release::check(args),
        ["examples"] => examples(),
        ["scripts"] => scripts::check(root()),
        ["lint"] => lint(),
        ["package"] => package::check(),
        ["github", job] => run(Command::new(root().join(".ci/github")).args([job, env!("CARGO_PKG_VERSION")])),
        ["binary"] => dist::binary_for(env::consts::ARCH, None).map(|binary| println!("{}", binary.display())),
        ["doc"] => package::document(),
        ["macos"] => macos::check(),
        ["dist", options @ ..] if !options.contains(&"--help") => dist::build(options),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn demo(flags: &[&str]) -> Result {
    run(&mut workspace("build --bin phalanx"))?;

    // The demo replaces this process, so that Ctrl-C returns to the shell only after it has cleaned up.
    let program = target_dir().join("debug/phalanx");
    let error = Command::new(&program).arg("demo").args(flags).exec();
    Err(format!("cannot run {}: {error}", program.display()).into())
}

fn examples() -> Result {
    for example in EXAMPLES {
        run(plain("run --quiet").args(["--example", example]))?;
    }
    check_demo(plain("run --quiet").arg("--"))
}

fn check_demo(phalanx: &mut Command) -> Result {
    let summary = output(phalanx.args(["demo", "--output", "json"]))?;
    eprintln!("{summary}");
    let summary: serde_json::Value = serde_json::from_str(&summary)?;

    let faults = summary["supervision"].as_array().into_iter().flatten().filter_map(|step| step["fault"].as_str());
    if faults.ne(["container", "scheduler", "node", "leader"]) {
        return Err("the demo must explain the recovery from each of its faults".into());
    }

    let requests = &summary["requests"];
    if requests["sent"] == 0 || requests["failed"] != 0 {
        return Err(format!("the demo must send requests, and none may fail: {requests}").into());
    }
    Ok(())
}

fn lint() -> Result {
    run(&mut cargo("fmt --all --check"))?;
    tidy()?;
    dependencies()?;
    run(workspace("clippy --all-targets --keep-going").args(["--", "-D", "warnings"]))
}

/// Checks the rules of `deny.toml`. Advisories need the internet, so a workflow checks those.
fn dependencies() -> Result {
    if !requires_all() && output(&mut cargo("deny --version")).is_err() {
        eprintln!("== skipped the check of dependencies, which needs cargo-deny");
        return Ok(());
    }
    run(&mut cargo("deny --locked check bans licenses sources"))
}

/// Runs `tests/tidy.rs` within seconds. Cargo would first build all of Phalanx.
fn tidy() -> Result {
    std::fs::create_dir_all(target_dir())?;
    let program = target_dir().join("tidy");
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "--test", "tests/tidy.rs", "-o"]).arg(&program);
    run(rustc.current_dir(root()).env("CARGO_MANIFEST_DIR", root()))?;

    run(Command::new(program).arg("--quiet"))
}

/// A cargo command for the whole workspace.
fn workspace(args: &str) -> Command {
    plain(&format!("{args} --workspace"))
}

/// A cargo command for one crate, with the features of the whole workspace.
fn shared(args: &str, package: &str) -> Command {
    plain(&format!("{args} --package {package} --package {FEATURES_CRATE}"))
}

/// A cargo command as a user types it. The `containerd` feature needs `protoc`, so it is only enabled if no test may be
/// skipped.
fn plain(args: &str) -> Command {
    let mut command = cargo(args);
    command.arg("--locked");
    if requires_all() {
        command.arg(format!("--features={FEATURES_CRATE}/containerd"));
    }
    command
}

fn requires_all() -> bool {
    env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|value| value == "1")
}

/// A cargo command of the Rust installation in `sysroot`.
fn cargo_of(sysroot: &Path, args: &str) -> Result<Command> {
    let programs = std::path::absolute(sysroot.join("bin"))?;
    let mut command = cargo_from(programs.join("cargo").into(), args);
    command.env("CARGO", programs.join("cargo")).env("RUSTC", programs.join("rustc"));

    let path = env::var_os("PATH").unwrap_or_default();
    command.env("PATH", env::join_paths([programs].into_iter().chain(env::split_paths(&path)))?);
    Ok(command)
}

fn cargo(args: &str) -> Command {
    cargo_from(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()), args)
}

fn cargo_from(program: OsString, args: &str) -> Command {
    let mut command = Command::new(program);
    command.args(args.split(' ')).current_dir(root());
    // `cargo run` sets these for this program. Some build scripts (ring) run again whenever they change.
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("invariant: this crate is in tools/xtask")
}

fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Runs a command and logs how long it took.
fn run(command: &mut Command) -> Result {
    let (line, started) = (describe(command), Instant::now());
    eprintln!("== {line}");
    let status = command.status().map_err(|error| format!("cannot run `{line}`: {error}"))?;
    if !status.success() {
        return Err(format!("`{line}` failed ({status})").into());
    }
    eprintln!("== done in {} s", started.elapsed().as_secs());
    Ok(())
}

/// Runs a command and returns its standard output.
fn output(command: &mut Command) -> Result<String> {
    let line = describe(command);
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("cannot run `{line}`: {error}"))?;
    if !output.status.success() {
        return Err(format!("`{line}` failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name();
    let words: Vec<_> = program.into_iter().chain(command.get_args()).map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}
