//! The development tasks of this repository. `.ci/run` runs all of them except `demo`, `doc`, `macos` and `dist`.
#![forbid(unsafe_code)]

mod dist;
mod licenses;
mod macos;
mod package;
mod scripts;

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

const USAGE: &str = "Usage: cargo xtask TASK

Tasks:
  demo [FLAGS]   Build and run the demo, with a build that the tests reuse
  test [FILTER]  Run the tests, with cargo-nextest if it is installed
  examples       Run the examples and the demo
  scripts        Lint Python, shell and JavaScript with ruff, mypy, shellcheck and oxlint
  lint           Check formatting, clippy and the licenses of dependencies
  package        Build and run a crate that depends on the packaged crates, with a new lock file
  doc            Document the packaged crates, and fail on a warning
  macos          Type-check the library without its default features for macOS
  dist           Build the release files in target/dist, for x86_64 and aarch64
    --arch ARCH    Build only for this architecture
    --binary FILE  Package this binary instead of building one; can be given for each architecture";

/// Those that end by themselves. `auction` serves until it is stopped, so `tests/hosts/auction.rs` runs it.
const EXAMPLES: [&str; 7] = ["embedded", "task_pods", "operator", "shop", "pool", "pipeline", "connections"];

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["demo", flags @ ..] => demo(flags),
        ["test", filters @ ..] => test(filters),
        ["examples"] => examples(),
        ["scripts"] => scripts::check(root()),
        ["lint"] => lint(),
        ["package"] => package::check(),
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
    // With any test among the targets, cargo enables the features that the tests need. `cargo run` does not, so the
    // tests would compile tokio and everything above it again.
    run(&mut workspace("build --bin phalanx --test tidy"))?;

    // The demo replaces this process, so that Ctrl-C returns to the shell only after it has cleaned up.
    let program = target_dir().join("debug/phalanx");
    let error = Command::new(&program).arg("demo").args(flags).exec();
    Err(format!("cannot run {}: {error}", program.display()).into())
}

fn test(filters: &[&str]) -> Result {
    if output(&mut cargo("nextest --version")).is_err() {
        return run(workspace("test --no-fail-fast").arg("--").args(filters));
    }
    run(workspace("nextest run").args(filters))?;
    // nextest does not run documentation tests.
    run(workspace("test --doc").arg("--").args(filters))
}

fn examples() -> Result {
    // Reuses the build of the tests. `cargo run` would select other features of the dependencies and compile them again.
    run(&mut workspace("test --no-run --quiet"))?;
    let programs = target_dir().join("debug");
    for example in EXAMPLES {
        run(&mut Command::new(programs.join("examples").join(example)))?;
    }

    // The demo's exit code covers its pods, but not its requests.
    let summary = output(Command::new(programs.join("phalanx")).args(["demo", "--output", "json"]))?;
    eprintln!("{summary}");
    let requests = &serde_json::from_str::<serde_json::Value>(&summary)?["requests"];
    if requests["sent"] == 0 || requests["failed"] != 0 {
        return Err(format!("the demo must send requests, and none may fail: {requests}").into());
    }
    Ok(())
}

fn lint() -> Result {
    run(&mut cargo("fmt --all --check"))?;
    licenses::check()?;
    // In the whole workspace, other crates enable every feature.
    run(&mut cargo("clippy --locked --package phalanx --no-default-features -- -D warnings"))?;
    run(workspace("clippy --all-targets").args(["--", "-D", "warnings"]))
}

/// A cargo command for the whole workspace. The `containerd` feature needs `protoc`, so it is only enabled if no test
/// may be skipped. The `postgres` feature costs nothing here, because its crate is a member of the workspace.
fn workspace(args: &str) -> Command {
    let mut command = cargo(args);
    command.args(["--workspace", "--locked", "--features", "postgres"]);
    if env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|value| value == "1") {
        command.args(["--features", "containerd"]);
    }
    command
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
