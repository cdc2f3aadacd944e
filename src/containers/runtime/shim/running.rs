//! Finds the running shims through `/proc`, including those whose directory was moved or deleted.
//!
//! Never reports a process of another user or PID namespace: its arguments are untrusted, and its paths may refer to
//! other files.
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::files::{SANDBOX_FILE, SPEC_FILE, read_json};

/// The environment variable that names the node that started a shim. Unlike a file, it lasts exactly as long as the
/// shim.
#[cfg(target_os = "linux")]
pub(super) const OWNER_ENV: &str = "PHALANX_SHIM_OWNER";
/// The subcommand of the shim of an `oci` pod.
#[cfg(target_os = "linux")]
pub(crate) const POD_SHIM_COMMAND: &str = "pod-shim";

/// A running shim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningShim {
    /// The shim's process ID.
    pub pid: i32,
    /// Its start time in clock ticks, which distinguishes it from a later process with the same ID.
    pub start_ticks: u64,
    /// The directory of its container or sandbox, at the time it was started.
    pub dir: PathBuf,
    /// The value passed to the runtime's `owned_by`. Earlier versions did not record it.
    pub owner: Option<String>,
}

impl RunningShim {
    /// Whether `dir` is this shim's directory, moved or copied there.
    pub fn is_recorded_in(&self, dir: &Path) -> bool {
        #[derive(Deserialize)]
        struct Spec {
            dir: PathBuf,
        }
        let names_it = |file: &&str| matches!(read_json(&dir.join(file)), Ok(Some(Spec { dir })) if dir == self.dir);
        [SPEC_FILE, SANDBOX_FILE].iter().any(names_it)
    }
}

/// The shims of the `process` and `oci` runtimes. Blocks.
#[cfg(target_os = "linux")]
pub fn shims() -> Vec<RunningShim> {
    use procfs::process::Process;

    use crate::proc;
    use crate::process::shim::SHIM_COMMAND;

    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/pid")).ok();
    let (own_namespace, own_user) = (namespace("self"), nix::unistd::getuid().as_raw());
    let shim = |stat: proc::Stat| {
        let mut arguments = proc::arguments(stat.pid).into_iter().skip(1);
        arguments.next().filter(|role| role == SHIM_COMMAND || role == POD_SHIM_COMMAND)?;
        let dir = PathBuf::from(arguments.next()?);
        let user = Process::new(stat.pid).and_then(|process| process.status()).ok()?.ruid;
        if user != own_user || namespace(&stat.pid.to_string()) != own_namespace {
            return None;
        }
        let environment = String::from_utf8_lossy(&proc::environment(stat.pid)).into_owned();
        let owner = environment.split('\0').find_map(|entry| entry.strip_prefix(OWNER_ENV)?.strip_prefix('='));
        Some(RunningShim { pid: stat.pid, start_ticks: stat.start_ticks, dir, owner: owner.map(str::to_owned) })
    };
    proc::processes().filter(proc::Stat::lives).filter_map(shim).collect()
}

/// Shims run only on Linux.
#[cfg(not(target_os = "linux"))]
pub fn shims() -> Vec<RunningShim> {
    Vec::new()
}
