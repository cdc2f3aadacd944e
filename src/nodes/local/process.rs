//! The record of the process that runs a member. Process IDs are reused, so it includes the start time.

#[cfg(target_os = "linux")]
use phalanx_runtime::proc::{self, Stat};
use phalanx_sys::boot_id;

use crate::layout::{LayoutError, NodeDir, RunFile};

/// Returns the pid and start time of the process that runs the member in `dir`, if any.
pub fn running(dir: &NodeDir) -> Result<Option<(i32, u64)>, LayoutError> {
    let recorded = dir.running()?.map(|run| (run.pid, run.start_ticks));
    Ok(recorded.filter(|(pid, recorded_ticks)| start_ticks(*pid) == Some(*recorded_ticks)))
}

/// Records the current process in `run.json`.
pub fn record_running(dir: &NodeDir) -> Result<(), LayoutError> {
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    let start_ticks = start_ticks(pid).unwrap_or(0);
    dir.save_running(&RunFile { pid, start_ticks, inode: dir.inode(), boot: Some(boot_id()) })
}

/// Returns the start time of a process, if it is alive.
#[cfg(target_os = "linux")]
fn start_ticks(pid: i32) -> Option<u64> {
    proc::stat(pid).filter(Stat::lives).map(|stat| stat.start_ticks)
}

/// The start time is unknown here, so a process that has reused the pid counts as the member.
#[cfg(not(target_os = "linux"))]
fn start_ticks(pid: i32) -> Option<u64> {
    let pid = rustix::process::Pid::from_raw(pid.max(0))?;
    (rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH)).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_recorded_before_a_reboot_is_not_taken_for_a_running_member() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = NodeDir(place.path().into());
        record_running(&dir).expect("written");
        let recorded = dir.running().expect("read").expect("it runs");
        let runs = |boot: Option<&str>| {
            let boot = boot.map(str::to_owned);
            dir.save_running(&RunFile { boot, ..recorded.clone() }).expect("written");
            running(&dir).expect("read").is_some()
        };
        assert!(runs(recorded.boot.as_deref()) && !runs(Some("the one before")));
        assert!(runs(None), "an earlier version has recorded it");
    }
}
