//! What `/proc` reports about one process.

/// `/proc` reports CPU time in hundredths of a second (`USER_HZ`), regardless of the kernel's tick rate.
pub const NS_PER_TICK: u64 = 10_000_000;

/// Some fields of `/proc/<pid>/stat`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    pub pid: i32,
    pub state: char,
    pub parent: i32,
    pub session: i32,
    /// The process's own CPU time, in clock ticks.
    pub cpu_ticks: u64,
    /// The CPU time of its reaped descendants, in clock ticks.
    pub waited_ticks: u64,
    /// In clock ticks since boot.
    pub start_ticks: u64,
}

impl Stat {
    /// Whether the process is alive. A zombie is not.
    pub fn lives(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}
