//! Finds and kills the processes that a container leaves behind when its shim dies. This runtime has no cgroups, so it
//! searches `/proc`.
//!
//! PIDs are reused, so a process is signaled only right after it was identified as the container's.
use std::collections::BTreeMap;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::protocol::State;
use crate::proc::{Stat, boot_id, environment, processes, stat};

/// Set to the container's state directory in all its processes, to find those that left its session. Unlike the
/// container ID, the directory is unique across all nodes, clusters and tests on this machine.
pub const CONTAINER_DIR_ENV: &str = "PHALANX_CONTAINER_DIR";

/// Returns the name of the empty file in a container's directory that marks `leader` as a session leader of that
/// container. The process creates it before exec, because the program may change the environment that would otherwise
/// identify it.
pub(super) fn session_file(leader: &Stat) -> String {
    format!("session-{}-{}", leader.pid, leader.start_ticks)
}

/// Returns the live processes of a container whose shim is dead: those in the shim's session, and those identified by
/// the container's directory.
pub fn survivors(state: &State, dir: &Path) -> Vec<i32> {
    if state.boot_id != boot_id() {
        return Vec::new();
    }
    // A session ID cannot be reused while any process is in the session. So if the leader's PID was reused, the session
    // is gone.
    let session_is_ours = stat(state.shim_pid).is_none_or(|leader| leader.start_ticks == state.shim_start_ticks);
    let all = table();
    all.values()
        .filter(|stat| stat.lives() && stat.pid != state.shim_pid && stat.start_ticks >= state.start_ticks)
        .filter(|stat| session_is_ours && stat.session == state.shim_pid || belongs_to_container(stat, &all, dir))
        .map(|stat| stat.pid)
        .collect()
}

/// Returns the container's processes that descend from neither its shim nor this process. These are exec'd commands
/// that an earlier agent could not kill.
pub fn strays(state: &State, dir: &Path) -> Vec<i32> {
    if state.boot_id != boot_id() {
        return Vec::new();
    }
    let all = table();
    let owners = [state.shim_pid, std::process::id().cast_signed()];
    let has_owner = |stat: &Stat| {
        let ancestors = std::iter::successors(Some(stat), |child| all.get(&child.parent));
        // The process table is not an atomic snapshot, so it may even contain a cycle.
        ancestors.take(all.len()).any(|ancestor| owners.contains(&ancestor.pid))
    };
    all.values()
        .filter(|stat| stat.lives() && stat.start_ticks >= state.start_ticks && !has_owner(stat))
        .filter(|stat| belongs_to_container(stat, &all, dir))
        .map(|stat| stat.pid)
        .collect()
}

fn table() -> BTreeMap<i32, Stat> {
    processes().map(|stat| (stat.pid, stat)).collect()
}

/// Whether the process has the container's directory in its environment, or its session leader is recorded there.
fn belongs_to_container(process: &Stat, all: &BTreeMap<i32, Stat>, dir: &Path) -> bool {
    let is_recorded = |leader: &Stat| dir.join(session_file(leader)).exists();
    let marker = format!("{CONTAINER_DIR_ENV}={}", dir.display());
    all.get(&process.session).is_some_and(is_recorded)
        || environment(process.pid).split(|byte| *byte == 0).any(|entry| entry == marker.as_bytes())
}

/// Kills the processes that a dead shim left behind, in at most `rounds` passes. Returns the number killed.
pub fn kill_survivors(state: &State, dir: &Path, rounds: usize) -> usize {
    kill_all(rounds, || survivors(state, dir))
}

/// Like [`kill_survivors`], for [`strays`]. A process that is forked during one pass is found in the next.
pub fn kill_strays(state: &State, dir: &Path, rounds: usize) -> usize {
    kill_all(rounds, || strays(state, dir))
}

fn kill_all(rounds: usize, find: impl Fn() -> Vec<i32>) -> usize {
    let mut killed = 0;
    for _ in 0..rounds {
        let found = find();
        if found.is_empty() {
            break;
        }
        for pid in &found {
            killed += usize::from(kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok());
        }
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    killed
}
