//! Who takes the cores that a load generator, a proxy and the backend share.
use std::collections::BTreeMap;
use std::time::Instant;

use procfs::process::{Process, Stat, all_processes};

use crate::Result;

/// The average number of cores that each party has kept busy.
#[derive(Clone, Copy)]
pub struct Cores {
    /// This program, and the children that have exited.
    pub generator: f64,
    pub backend: f64,
    /// All other descendants. Those that are not being measured are idle.
    pub contestant: f64,
}

/// Runs `work`. `backend` is the id of a child of this process.
pub fn measure<T>(backend: i32, work: impl FnOnce() -> Result<T>) -> Result<(T, Cores)> {
    let before = ticks(backend)?;
    let began = Instant::now();
    let result = work()?;
    let ticks_of_a_core = began.elapsed().as_secs_f64() * procfs::ticks_per_second() as f64;

    let after = ticks(backend)?;
    let [generator, backend, contestant] = [0, 1, 2].map(|party| (after[party] - before[party]) / ticks_of_a_core);
    Ok((result, Cores { generator, backend, contestant }))
}

/// Returns the CPU time of the generator, the backend and the contestants.
fn ticks(backend: i32) -> Result<[f64; 3]> {
    // A process may exit while the list is read.
    let all = all_processes()?.filter_map(|process| process.ok()?.stat().ok());
    let all: BTreeMap<i32, Stat> = all.map(|stat| (stat.pid, stat)).collect();
    let below = |root: i32| -> f64 {
        let ancestors = |pid: i32| std::iter::successors(Some(pid), |pid| Some(all.get(pid)?.ppid));
        let members = all.values().filter(|stat| ancestors(stat.pid).any(|ancestor| ancestor == root));
        members.map(|stat| (stat.utime + stat.stime) as f64).sum()
    };

    let this = Process::myself()?.stat()?;
    let own = (this.utime + this.stime) as f64;
    let exited = (this.cutime + this.cstime) as f64;
    Ok([own + exited, below(backend), below(this.pid) - own - below(backend)])
}
