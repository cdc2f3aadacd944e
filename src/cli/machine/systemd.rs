//! Calls systemd's programs, and other tools of the system.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use phalanx_cli_base::CliError;
use tokio::process::Command;

use crate::service::UNIT;

/// Some tools are in `sbin`, which is not in every `$PATH`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The number of log lines that explain a failed start.
const JOURNAL_LINES: &str = "15";

/// Returns whether the machine was booted with systemd.
pub(crate) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Checks that `command` can change this machine, and excludes other such commands until the file is dropped.
pub(crate) fn lock(command: &str) -> Result<File, CliError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::new(format!("`phalanx {command}` must run as root; repeat it with sudo")));
    }
    if !is_running() {
        return Err(CliError::new(format!(
            "`phalanx {command}` needs systemd, which does not run here; with another service manager, run `phalanx server` or `phalanx agent` with --config, and clean up with `phalanx down`"
        )));
    }
    // Locking a directory leaves no file behind.
    let units = File::open("/etc/systemd/system")?;
    units.try_lock().map_err(|_| CliError::new("another `phalanx install` or `uninstall` is running; wait for it"))?;
    Ok(units)
}

/// Runs a program and returns its standard output.
pub(crate) async fn output(program: &str, arguments: &[&str]) -> Result<String, CliError> {
    let failed = |why: &str| CliError::new(format!("`{program} {}` failed: {}", arguments.join(" "), why.trim()));
    let path = format!("{}:{SYSTEM_PATH}", std::env::var("PATH").unwrap_or_else(|_| SYSTEM_PATH.to_owned()));
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", path).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    // Ctrl-C must not end a step halfway.
    let ended = command.process_group(0).output().await.map_err(|error| failed(&error.to_string()))?;
    match ended.status.success() {
        true => Ok(String::from_utf8_lossy(&ended.stdout).trim_end().to_owned()),
        false => Err(failed(&String::from_utf8_lossy(&ended.stderr))),
    }
}

/// Runs `systemctl VERB UNITS`.
pub(crate) async fn control(verb: &str, units: &[&str]) -> Result<(), CliError> {
    output("systemctl", &[&[verb][..], units].concat()).await.map(drop)
}

/// Returns the process ID of the unit's node, if it runs.
pub(crate) async fn main_pid() -> Option<u32> {
    let shown = output("systemctl", &["show", "--property=MainPID", "--value", UNIT]).await;
    shown.ok()?.parse().ok().filter(|pid| *pid > 0)
}

/// Returns the last lines that the node has logged since a time.
pub(crate) async fn journal(since: jiff::Timestamp) -> String {
    // Otherwise the last line of a process that has just exited may be missing.
    let _ = output("journalctl", &["--sync"]).await;
    let since = format!("--since=@{}", since.as_second());
    let arguments = ["--identifier=phalanx", &since, "--lines", JOURNAL_LINES, "--output=cat", "--quiet"];
    output("journalctl", &arguments).await.unwrap_or_else(|error| error.to_string())
}
