//! Tests what `phalanx demo` leaves behind when it ends early. `cargo xtask examples` runs the whole demo.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::support::{PHALANX, left_in};

fn demo(temporary: &Path) -> Command {
    let mut command = Command::new(PHALANX);
    command.args(["demo", "--plain", "--nodes", "4", "--replicas", "1"]).env("TMPDIR", temporary);
    command
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().expect("a directory").map(|entry| entry.expect("an entry").path()).collect()
}

#[test]
fn a_failed_demo_keeps_only_the_log_that_its_error_names() {
    let temporary = tempfile::tempdir().expect("a directory");

    // The first node inherits the invalid token.
    let output = demo(temporary.path()).env("PHALANX_JOIN", "invalid").output().expect("ran");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");

    let (log, _) = error.split_once("(its log: ").and_then(|(_, rest)| rest.split_once(')')).expect(&error);
    assert_eq!(files_in(temporary.path()), [Path::new(log)]);
    assert!(std::fs::read_to_string(log).expect("the log").contains("token"), "{error}");
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    for step in ["n1 is up", "Applying a Deployment"] {
        let temporary = tempfile::tempdir().expect("a directory");
        let mut demo = demo(temporary.path()).stdout(Stdio::piped()).spawn().expect("spawned");

        let mut lines = BufReader::new(demo.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(step)), "it never printed {step:?}");
        kill(Pid::from_raw(demo.id().cast_signed()), Signal::SIGINT).expect("sent");

        assert_eq!(demo.wait().expect("ended").code(), Some(130), "{step}");
        assert_eq!(files_in(temporary.path()), [] as [PathBuf; 0], "{step}");
        assert_eq!(left_in(temporary.path()), [] as [String; 0], "{step}");
    }
}
