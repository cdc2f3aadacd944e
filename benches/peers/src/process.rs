//! Starts a contestant's process, sends it commands, and reads its CPU time and memory from outside.
//!
//! The process is killed on drop, and also exits when its stdin closes.

use crate::table::Row;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// The response timeout, which only a hung contestant reaches.
const ANSWER_MAX: Duration = Duration::from_secs(600);
/// How long a process may take to exit after its stdin closes, before it is killed.
const END_MAX: Duration = Duration::from_secs(5);
/// The poll interval while waiting for the exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The page size of the supported machines.
const PAGE_BYTES: u64 = 4_096;

/// One process of a contestant.
pub struct Process {
    child: Child,
    /// `None` once stdin has been closed.
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

/// The measurements of one `go` command.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The number of operations performed.
    pub operations: f64,
    /// Wall time by the contestant's own clock, in nanoseconds.
    pub wall_ns: f64,
    /// The CPU time of all its processes, in nanoseconds.
    pub cpu_ns: f64,
    /// Growth of the resident set of all of its processes, in bytes.
    pub resident_bytes: f64,
    /// Additional measurements.
    pub further: Vec<f64>,
}

impl Process {
    /// Spawns the process with piped stdin and stdout.
    pub fn start(mut command: Command) -> Result<Self, String> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|e| format!("cannot start {:?}: {e}", command.get_program()))?;
        let input = child.stdin.take();
        let output = child.stdout.take().ok_or("no standard output")?;
        let (sender, lines) = channel();
        // A reader thread allows a timeout on hung contestants. It exits when stdout closes.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Process { child, input, lines })
    }

    /// Reads the next line of output.
    pub fn line(&mut self) -> Result<String, String> {
        match self.lines.recv_timeout(ANSWER_MAX) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Timeout) => Err(format!("no answer within {} s", ANSWER_MAX.as_secs())),
            Err(RecvTimeoutError::Disconnected) => Err(match self.child.wait() {
                Ok(status) => format!("the process exited: {status}"),
                Err(e) => e.to_string(),
            }),
        }
    }

    /// Sends a line and returns the response.
    pub fn ask(&mut self, line: &str) -> Result<String, String> {
        let input = self.input.as_mut().ok_or("the process's stdin is closed")?;
        writeln!(input, "{line}")
            .and_then(|()| input.flush())
            .map_err(|e| format!("cannot write to the process: {e}"))?;
        self.line()
    }

    /// Returns the CPU time of all its threads so far, in nanoseconds. Linux only; 0 elsewhere.
    pub fn cpu_ns(&self) -> f64 {
        #[cfg(target_os = "linux")]
        {
            let pid = nix::unistd::Pid::from_raw(self.child.id().cast_signed());
            let time = nix::time::ClockId::pid_cpu_clock_id(pid).and_then(nix::time::ClockId::now);
            time.map_or(0.0, |time| time.tv_sec() as f64 * 1e9 + time.tv_nsec() as f64)
        }
        #[cfg(not(target_os = "linux"))]
        0.0
    }

    /// Its resident set now, in bytes. Linux only; 0 elsewhere.
    pub fn resident_bytes(&self) -> f64 {
        let statm = std::fs::read_to_string(format!("/proc/{}/statm", self.child.id())).unwrap_or_default();
        let pages: u64 = statm.split_whitespace().nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
        (pages * PAGE_BYTES) as f64
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.input.take());
        // Closing stdin makes the process and its children exit.
        for _ in 0..END_MAX.as_millis() / EXIT_POLL_INTERVAL.as_millis() {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs an operation once on the first of a contestant's `processes`. The CPU time and memory of all of them count.
/// Returns `None` if the operation is unsupported.
pub fn sample(processes: &mut [Process], operation: &str, size: u64) -> Result<Option<Sample>, String> {
    let (first, _) = processes.split_first_mut().ok_or("no process")?;
    match first.ask(&format!("prepare {operation} {size}"))?.as_str() {
        "ready" => {}
        "unsupported" => return Ok(None),
        other => return Err(format!("unexpected response `{other}`")),
    }
    let cpu = |processes: &[Process]| processes.iter().map(Process::cpu_ns).sum::<f64>();
    let resident = |processes: &[Process]| processes.iter().map(Process::resident_bytes).sum::<f64>();
    let resident_before = resident(processes);
    let cpu_before = cpu(processes);
    let answer = processes[0].ask("go")?;
    let cpu_ns = cpu(processes) - cpu_before;
    let resident_bytes = resident(processes) - resident_before;
    let numbers: Vec<f64> = answer
        .strip_prefix("done ")
        .map(|numbers| numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect())
        .unwrap_or_default();
    let [operations, wall_ns, further @ ..] = numbers.as_slice() else {
        return Err(format!("unexpected response `{answer}`"));
    };
    match processes[0].ask("clean")?.as_str() {
        "cleaned" => {}
        other => return Err(format!("unexpected response `{other}`")),
    }
    let further = further.to_vec();
    Ok(Some(Sample { operations: *operations, wall_ns: *wall_ns, cpu_ns, resident_bytes, further }))
}

/// Starts all processes of a contestant. The first one receives the commands.
pub type Start = dyn Fn() -> Result<Vec<Process>, String>;

/// Adds `rounds` samples of each contestant to the row, alternating between contestants.
pub fn in_turns(starts: &[&Start], operation: &str, size: u64, rounds: usize, row: &mut Row) {
    // Fresh processes for each operation, so that none inherits a used heap.
    let mut running: Vec<Option<Vec<Process>>> = Vec::new();
    for (column, start) in starts.iter().enumerate() {
        running.push(start().map_err(|error| row.failures.insert(column, error)).ok());
    }
    // Round 0 is a warm-up. The order rotates with each round.
    for round in 0..=rounds {
        for step in 0..starts.len() {
            let column = (round + step) % starts.len();
            let Some(processes) = &mut running[column] else { continue };
            match sample(processes, operation, size) {
                Ok(Some(sample)) if round > 0 => row.samples[column].push(sample),
                Ok(Some(_)) => {}
                Ok(None) => running[column] = None,
                Err(error) => {
                    running[column] = None;
                    row.failures.insert(column, error);
                }
            }
        }
    }
}
