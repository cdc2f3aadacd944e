//! Cleans up after a run however it ends, from a separate process that waits for its parent to exit.
//!
//! Only processes whose command line refers to the run's directory are signaled.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The maximum number of scan-and-kill rounds. A killed command may have just started a server.
const ROUNDS_MAX: u32 = 500;
const PAUSE: Duration = Duration::from_millis(10);
/// The subcommands that a run starts.
const OURS: [&str; 4] = ["up", "chaos", "status", "server"];

pub struct Guard(Child);

impl Guard {
    /// Runs this program once more, as [`wait_and_clear`].
    pub fn post(program: &Path, dir: &Path) -> io::Result<Guard> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--processes").arg(program).arg("--clear").arg(dir);
        // A separate process group, so that Ctrl-C does not reach it.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        command.spawn().map(Guard)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `wait` closes the child's stdin first.
        let _ = self.0.wait();
    }
}

/// Waits until stdin closes, which happens when the parent exits. Then kills all processes that use `dir`, and removes
/// it.
///
/// # Errors
/// Fails if the directory cannot be removed.
pub fn wait_and_clear(program: &Path, dir: &Path) -> io::Result<()> {
    // An error counts as end of input.
    let _ = io::stdin().read_to_end(&mut Vec::new());
    clear(program, dir)
}

fn clear(program: &Path, dir: &Path) -> io::Result<()> {
    for _ in 0..ROUNDS_MAX {
        let is_ours = |args: &[&str]| {
            args.get(1).is_some_and(|first| OURS.contains(first))
                && args.iter().any(|arg| Path::new(arg).starts_with(dir))
        };
        if signal(Signal::SIGKILL, is_ours) == 0 {
            break;
        }
        std::thread::sleep(PAUSE);
    }
    // Removes the nodes' other resources. Fails if the cluster was never created.
    let mut down = Command::new(program);
    down.args(["down", "--now", "--dir"]).arg(dir);
    let _ = down.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Signals the processes whose command line matches, and returns their number.
pub fn signal(signal: Signal, is_meant: impl Fn(&[&str]) -> bool) -> usize {
    let mut signalled = 0;
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // A zombie has no command line.
        let Ok(line) = std::fs::read(entry.path().join("cmdline")) else { continue };
        let line = String::from_utf8_lossy(&line);
        let args: Vec<&str> = line.split('\0').collect();
        if is_meant(&args) && kill(Pid::from_raw(pid), signal).is_ok() {
            signalled += 1;
        }
    }
    signalled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processes_working_in_the_directory_are_killed() {
        let (ours, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        // Imitates the command line `PROGRAM server --dir DIR`.
        let start = |dir: &Path| {
            let wait = ["-c", "echo; read line", "server", "--dir"];
            let mut command = Command::new("sh");
            let mut child = command.args(wait).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            // Until its first output, the child may not have its command line yet.
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            child
        };
        let (mut in_ours, mut in_other) = (start(ours.path()), start(other.path()));
        let is_in = |dir: &Path, args: &[&str]| args.iter().any(|arg| Path::new(arg) == dir);
        assert_eq!(signal(Signal::SIGKILL, |args| is_in(ours.path(), args)), 1);
        assert!(!in_ours.wait().unwrap().success());
        assert!(in_other.try_wait().unwrap().is_none());
        clear(Path::new("true"), ours.path()).unwrap();
        assert!(!ours.path().exists() && other.path().exists());
        // It exits at the end of its input.
        assert!(in_other.wait().is_ok());
    }
}
