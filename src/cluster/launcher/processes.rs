//! Finds a node's processes in `/proc`, and kills them to simulate a power failure.
//!
//! Process IDs are reused, so a process is always identified right before it is signaled.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::layout::NodeDir;
use phalanx_runtime::proc::{self, Stat};

/// The number of scan-and-kill rounds before giving up on processes that keep forking.
const KILL_ROUNDS_MAX: usize = 50;

/// An entry of the process table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Process id.
    pub pid: i32,
    /// The parent's process ID.
    pub parent: i32,
    /// When it started, in clock ticks since boot.
    pub start_ticks: u64,
    /// Its command line.
    pub args: Vec<String>,
}

/// Returns the process table, without zombies.
pub fn table() -> BTreeMap<i32, Process> {
    proc::processes().filter_map(living).map(|process| (process.pid, process)).collect()
}

/// Returns one process, if it is alive.
pub fn process(pid: i32) -> Option<Process> {
    living(proc::stat(pid)?)
}

fn living(stat: Stat) -> Option<Process> {
    let Stat { pid, parent, start_ticks, .. } = stat;
    stat.lives().then(|| Process { pid, parent, start_ticks, args: proc::arguments(pid) })
}

/// Returns the processes of a node: its own, the shims that use its directory, and all their descendants.
pub fn of_node(table: &BTreeMap<i32, Process>, node: Option<(i32, u64)>, dir: &Path) -> BTreeSet<i32> {
    // Command lines have the absolute path.
    let whole = std::path::absolute(dir);
    let dir = whole.as_deref().unwrap_or(dir);
    // Match only the agent's directory, because another node's directory may be inside `dir`.
    let agent = NodeDir(dir.to_owned()).agent();
    with_descendants(table, |p| {
        node == Some((p.pid, p.start_ticks))
            || match p.args.get(1).map(String::as_str) {
                Some("shim" | "pod-shim") => p.args.iter().any(|a| Path::new(a).starts_with(&agent)),
                // A member that has not written `run.json` yet.
                Some("server" | "agent") => p.args.iter().any(|a| Path::new(a) == dir),
                _ => false,
            }
    })
}

/// The processes that `is_root` selects, and all their descendants.
pub(crate) fn with_descendants(table: &BTreeMap<i32, Process>, is_root: impl Fn(&Process) -> bool) -> BTreeSet<i32> {
    let mut found: BTreeSet<i32> = table.values().filter(|p| is_root(p)).map(|p| p.pid).collect();
    loop {
        let more: Vec<i32> =
            table.values().filter(|p| found.contains(&p.parent) && !found.contains(&p.pid)).map(|p| p.pid).collect();
        if more.is_empty() {
            return found;
        }
        found.extend(more);
    }
}

/// Sends SIGKILL to all processes of a node until none is left. Returns how many were killed.
pub fn kill_node(node: Option<(i32, u64)>, dir: &Path) -> usize {
    let killed = kill_all(|table| of_node(table, node, dir));
    forget_pods(&NodeDir(dir.to_owned()).agent());
    killed
}

/// Removes the secrets and cgroups of an agent whose containers were killed.
pub(crate) fn forget_pods(agent: &Path) {
    phalanx_node::volumes::memory::forget(agent);
    phalanx_node::forget_pods(agent);
}

/// Sends SIGKILL to the processes that `select` finds, until none is left. Returns how many were killed.
pub(crate) fn kill_all(select: impl Fn(&BTreeMap<i32, Process>) -> BTreeSet<i32>) -> usize {
    let mut killed = BTreeSet::new();
    // Descendants are found through their parents, so an orphan would be missed in later rounds. Remember every
    // process, with its start time, until it is gone.
    let mut known: BTreeMap<i32, u64> = BTreeMap::new();
    for _ in 0..KILL_ROUNDS_MAX {
        let now = table();
        known.retain(|pid, start| now.get(pid).is_some_and(|p| p.start_ticks == *start));
        for pid in select(&now) {
            if let Some(p) = now.get(&pid) {
                known.insert(pid, p.start_ticks);
            }
        }
        if known.is_empty() {
            break;
        }
        for pid in known.keys() {
            if kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok() {
                killed.insert(*pid);
            }
        }
        std::thread::yield_now();
    }
    killed.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn p(pid: i32, parent: i32, args: &[&str]) -> (i32, Process) {
        let args = args.iter().map(|a| a.to_string()).collect();
        (pid, Process { pid, parent, start_ticks: pid as u64 * 10, args })
    }

    #[test]
    fn node_processes_include_the_node_its_shims_and_their_descendants() {
        let table = BTreeMap::from([
            p(10, 1, &["phalanx", "agent"]),
            p(20, 1, &["phalanx", "shim", "/d/nodes/n1/agent/c1"]),
            p(21, 20, &["nginx"]),
            p(22, 21, &["nginx", "worker"]),
            p(30, 1, &["phalanx", "shim", "/d/nodes/n10/agent/c1"]),
            p(31, 30, &["sleep"]),
            p(32, 1, &["phalanx", "shim", "/d/nodes/n1/w1/agent/c1"]),
            p(40, 1, &["grep", "shimmy", "/d/nodes/n1"]),
            p(50, 1, &["phalanx", "server", "--dir", "/d/nodes/n2"]),
        ]);
        assert_eq!(of_node(&table, None, Path::new("/d/nodes/n2")), BTreeSet::from([50]), "not recorded yet");
        let dir = Path::new("/d/nodes/n1");
        assert_eq!(of_node(&table, Some((10, 100)), dir), BTreeSet::from([10, 20, 21, 22]));
        assert_eq!(of_node(&table, Some((10, 99)), dir), BTreeSet::from([20, 21, 22]), "a recycled pid is not ours");
    }

    #[test]
    fn a_node_directory_can_be_a_relative_path() {
        let pod = std::path::absolute("nodes/n1/agent/c1").expect("a directory");
        let table = BTreeMap::from([p(20, 1, &["phalanx", "shim", pod.to_str().expect("UTF-8")])]);
        assert_eq!(of_node(&table, None, Path::new("nodes/n1")), BTreeSet::from([20]));
    }

    #[test]
    fn this_process_is_in_the_table() {
        let me = std::process::id() as i32;
        let found = table().remove(&me).expect("here");
        assert!(found.start_ticks > 0 && !found.args.is_empty());
    }

    #[test]
    fn killing_a_node_kills_its_process_tree_even_if_a_parent_dies_first() {
        let dir = tempfile::tempdir().expect("tempdir");
        let mut child = std::process::Command::new("sh").args(["-c", "sh -c 'sleep 300' & wait"]).spawn().expect("sh");
        let pid = child.id() as i32;
        let start = process(pid).expect("alive").start_ticks;
        while of_node(&table(), Some((pid, start)), dir.path()).len() < 2 {
            std::thread::yield_now();
        }
        assert!(kill_node(Some((pid, start)), dir.path()) >= 2);
        child.wait().expect("reaped");
        assert_eq!(of_node(&table(), Some((pid, start)), dir.path()), BTreeSet::new());
    }
}
