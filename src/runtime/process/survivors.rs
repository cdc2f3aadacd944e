//! Finding and ending what containers of this runtime leave behind when their shim is dead: nothing but `/proc` holds them together.
//!
//! Must never signal a process that it has not just found to be the container's: process numbers are recycled.
use std::collections::BTreeMap;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::protocol::State;
use crate::proc::{Stat, boot_id, environment, processes, stat};

/// Holds the state directory of a container in the environment of all its processes; finds those that left its session.
/// The directory, not the id: no other node, cluster or test of this machine has it.
pub const CONTAINER_DIR_ENV: &str = "PHALANX_CONTAINER_DIR";

/// The name of an empty file in a container's directory: this process leads a session of its own there. It writes that itself before it becomes its
/// program, which may change the environment that it is found by.
pub(super) fn session_file(leader: &Stat) -> String {
    format!("session-{}-{}", leader.pid, leader.start_ticks)
}

/// The living processes of a container whose shim is dead: those of its session, and those that are known by the container's directory.
pub fn survivors(state: &State, dir: &Path) -> Vec<i32> {
    if state.boot_id != boot_id() {
        return Vec::new();
    }
    // A session number cannot be reused while a process is in it; if its leader's number was, this session is gone.
    let session_is_ours = stat(state.shim_pid).is_none_or(|leader| leader.start_ticks == state.shim_start_ticks);
    let all = table();
    all.values()
        .filter(|stat| stat.lives() && stat.pid != state.shim_pid && stat.start_ticks >= state.start_ticks)
        .filter(|stat| session_is_ours && stat.session == state.shim_pid || is_of(stat, &all, dir))
        .map(|stat| stat.pid)
        .collect()
}

/// What is known by a container's directory without being held by its shim or by this very process: commands that an earlier agent ran
/// beside the container, and could not end.
pub fn strays(state: &State, dir: &Path) -> Vec<i32> {
    if state.boot_id != boot_id() {
        return Vec::new();
    }
    let all = table();
    let keepers = [state.shim_pid, std::process::id().cast_signed()];
    let is_held = |stat: &Stat| {
        let ancestors = std::iter::successors(Some(stat), |child| all.get(&child.parent));
        // The table was read while processes came and went: it may even hold a circle.
        ancestors.take(all.len()).any(|ancestor| keepers.contains(&ancestor.pid))
    };
    all.values()
        .filter(|stat| stat.lives() && stat.start_ticks >= state.start_ticks && !is_held(stat))
        .filter(|stat| is_of(stat, &all, dir))
        .map(|stat| stat.pid)
        .collect()
}

fn table() -> BTreeMap<i32, Stat> {
    processes().map(|stat| (stat.pid, stat)).collect()
}

/// Whether a process carries a container's directory, or the leader of its session is noted there.
fn is_of(process: &Stat, all: &BTreeMap<i32, Stat>, dir: &Path) -> bool {
    let is_noted = |leader: &Stat| dir.join(session_file(leader)).exists();
    let marker = format!("{CONTAINER_DIR_ENV}={}", dir.display());
    all.get(&process.session).is_some_and(is_noted)
        || environment(process.pid).split(|byte| *byte == 0).any(|entry| entry == marker.as_bytes())
}

/// Kills what a dead shim left behind, until nothing is left or `rounds` were not enough. Returns how many were killed.
pub fn kill_survivors(state: &State, dir: &Path, rounds: usize) -> usize {
    kill_all(rounds, || survivors(state, dir))
}

/// The same for [`strays`]: what one of them starts while they are looked for is found next time.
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
