//! The local benchmark: each contestant tells, asks, starts, crashes and stops a counter actor.
//!
//! All use the same handler and mailbox bound (where they have one). Actors and callers share one thread, unless the
//! operation specifies otherwise. A sample ends when its last operation has taken effect.

mod bare_actix;
mod bare_tokio;
mod kameo;
mod phalanx;
mod ractor;
mod threads;

use crate::contestant::{Outcome, Round};
use crate::process::{self, Process, Start};
use crate::table::{self, Metric, Row};
use crate::{erlang, machine};
use std::path::Path;
use std::process::Command;

/// Tells per burst. Below the mailbox capacity, so that none is rejected.
const BURST: u64 = 1_000;
/// The capacity of every bounded mailbox.
const MAILBOX: usize = phalanx_actors::MAILBOX_MESSAGES;
/// Workers of each supervisor of the deep tree.
const TREE_WORKERS: u64 = 10;
/// The restart limit per [`PERIOD`], high enough never to be reached.
const INTENSITY: u32 = 1_000_000;
/// The window of the intensity.
const PERIOD: std::time::Duration = std::time::Duration::from_secs(1);

/// One row of the table, and how it is measured.
struct Operation {
    name: &'static str,
    title: &'static str,
    metric: Metric,
    /// The size passed to `prepare`, in a full run and in a smoke run.
    size: u64,
    smoke: u64,
    /// Samples of each contestant.
    rounds: usize,
}

const OPERATIONS: [Operation; 9] = [
    Operation { name: "tell", title: "tell, same thread", metric: Metric::Time, size: 100, smoke: 2, rounds: 31 },
    Operation {
        name: "tell-other",
        title: "tell, other thread",
        metric: Metric::Time,
        size: 100,
        smoke: 2,
        rounds: 31,
    },
    Operation { name: "ask", title: "ask, same thread", metric: Metric::Time, size: 50_000, smoke: 1_000, rounds: 31 },
    Operation {
        name: "ask-other",
        title: "ask, other thread",
        metric: Metric::Time,
        size: 2_000,
        smoke: 100,
        rounds: 31,
    },
    Operation { name: "spawn", title: "start, confirmed", metric: Metric::Time, size: 10_000, smoke: 200, rounds: 21 },
    Operation {
        name: "restart",
        title: "restart: from the crash to the first reply",
        metric: Metric::Time,
        size: 500,
        smoke: 20,
        rounds: 31,
    },
    Operation {
        name: "storm",
        title: "10,000 children crash at once: per restart",
        metric: Metric::Time,
        size: 10_000,
        smoke: 100,
        rounds: 9,
    },
    Operation {
        name: "tree",
        title: "shutdown, 100 levels of 11 actors: per actor",
        metric: Metric::Time,
        size: 100,
        smoke: 5,
        rounds: 21,
    },
    Operation {
        name: "memory",
        title: "memory per actor, with a million actors",
        metric: Metric::Bytes,
        size: 1_000_000,
        smoke: 1_000,
        rounds: 1,
    },
];

/// An upper bound on the bytes per actor of any contestant. Determines how many actors fit on this machine.
const ACTOR_BYTES_MAX: u64 = 12 << 10;

/// Prepares an operation of one contestant, inside its process.
pub fn prepare(contestant: &str, operation: &str, size: u64) -> Option<Round> {
    match contestant {
        "phalanx" => phalanx::prepare(operation, size),
        "actix" => bare_actix::prepare(operation, size),
        "tokio" => bare_tokio::prepare(operation, size),
        "ractor" => ractor::prepare(operation, size),
        "kameo" => kameo::prepare(operation, size),
        _ => None,
    }
}

/// Wraps `work` to also report the growth of allocated bytes, which is 0 without the counting allocator.
fn counted(work: impl FnOnce() -> Outcome + 'static) -> Round {
    let live = || {
        let stats = stats_alloc::INSTRUMENTED_SYSTEM.stats();
        (stats.bytes_allocated - stats.bytes_deallocated) as u64
    };
    Box::new(move || {
        let before = live();
        let mut outcome = work();
        outcome.further.push(live().saturating_sub(before));
        outcome
    })
}

/// One column.
struct Contestant {
    title: String,
    start: Box<Start>,
    /// The same, with an allocator that counts.
    start_counted: Box<Start>,
}

fn contestants(own: &Path, counted: &Path, folder: &Path) -> Vec<Contestant> {
    let rust = |title: String, name: &'static str| {
        let start = |program: &Path, words: &'static [&'static str]| -> Box<Start> {
            let program = program.to_owned();
            Box::new(move || {
                let mut command = Command::new(&program);
                command.args(words).args(["local", name]);
                Ok(vec![Process::start(command)?])
            })
        };
        Contestant { title, start: start(own, &[crate::CONTESTANT]), start_counted: start(counted, &[]) }
    };
    let mut all = vec![
        rust("**phalanx**".into(), "phalanx"),
        rust(machine::version("actix"), "actix"),
        rust(machine::version("tokio"), "tokio"),
        rust(machine::version("ractor"), "ractor"),
        rust(machine::version("kameo"), "kameo"),
    ];
    let Some(release) = erlang::release() else {
        println!("Erlang/OTP is skipped: `erl` is not on the PATH.\n");
        return all;
    };
    let source = include_str!("../../erlang/bench_local.erl");
    match erlang::compile(folder, "bench_local", source) {
        Ok(()) => {
            for (title, how) in [(format!("{release}, gen_server"), "otp"), ("Erlang, bare process".into(), "process")]
            {
                let start = || -> Box<Start> {
                    let folder = folder.to_owned();
                    Box::new(move || {
                        let mut command = erlang::node(&folder, "bench_local", 2);
                        command.args(["-extra", how]);
                        Ok(vec![Process::start(command)?])
                    })
                };
                all.push(Contestant { title, start: start(), start_counted: start() });
            }
        }
        Err(error) => println!("Erlang/OTP is skipped: {error}\n"),
    }
    all
}

/// Measures everything and prints the table. `own` is this program, and `counted` the one with the counting allocator.
pub fn run(own: &Path, counted: &Path) -> Result<(), String> {
    let folder = tempfile::tempdir().map_err(|e| format!("cannot create a temporary directory: {e}"))?;
    println!("# Local results\n{}\n", machine::line());
    let contestants = contestants(own, counted, folder.path());
    let columns: Vec<String> = contestants.iter().map(|contestant| contestant.title.clone()).collect();
    let mut rows = Vec::new();
    for operation in OPERATIONS.iter().filter(|operation| crate::wanted(operation.name)) {
        let mut row = Row::new(operation.name, operation.title, operation.metric, contestants.len());
        match operation.metric {
            Metric::Bytes => memory(operation, &contestants, &mut row),
            _ => timed(operation, &contestants, &mut row),
        }
        eprint!("{}", table::markdown(&columns, std::slice::from_ref(&row)));
        rows.push(row);
    }
    println!("{}\n{LEGEND}", table::markdown(&columns, &rows));
    goals(&columns, &rows);
    if crate::smoke() && rows.iter().any(|row| !row.failures.is_empty()) {
        return Err("an operation failed".into());
    }
    Ok(())
}

fn timed(operation: &Operation, contestants: &[Contestant], row: &mut Row) {
    let (size, rounds) = if crate::smoke() { (operation.smoke, 1) } else { (operation.size, operation.rounds) };
    let starts: Vec<_> = contestants.iter().map(|contestant| &*contestant.start).collect();
    process::in_turns(&starts, operation.name, size, rounds, row);
}

/// Runs the contestants one at a time in fresh processes, because two million actors would not fit in memory.
fn memory(operation: &Operation, contestants: &[Contestant], row: &mut Row) {
    let mut size = if crate::smoke() { operation.smoke } else { operation.size };
    if let Some(available) = machine::available_bytes().filter(|available| *available < size * ACTOR_BYTES_MAX) {
        size = available / ACTOR_BYTES_MAX;
        row.title = format!("memory per actor, with {size} actors (a million would not fit)");
    }
    for (column, contestant) in contestants.iter().enumerate() {
        // Run twice, because counting allocations is slow.
        let measured = (contestant.start)().and_then(|mut it| process::sample(&mut it, operation.name, size));
        let counted = (contestant.start_counted)().and_then(|mut it| process::sample(&mut it, operation.name, size));
        match (measured, counted) {
            (Ok(Some(mut sample)), Ok(Some(counted))) => {
                sample.further = counted.further;
                row.samples[column].push(sample);
            }
            (Err(error), _) | (_, Err(error)) => {
                row.failures.insert(column, error);
            }
            _ => {}
        }
    }
}

const LEGEND: &str = "\
Each cell shows the median of the samples (the fastest in parentheses), the CPU time of the whole process, and the \
ratio of the median to phalanx's. Each contestant runs in its own process, and they alternate for every sample.
- *tell*: bursts of 1,000, each followed by an ask whose reply proves that all were handled. Mailboxes hold 1,024 \
messages in phalanx, tokio and kameo; they are unbounded in actix (`do_send`), ractor and Erlang. gen_server uses \
`cast` and `call`; the bare process uses `!` and `receive`.
- *start*: sequential, waiting until each actor runs. Actors are supervised in phalanx, ractor, kameo and gen_server, \
and unsupervised in the others.
- *restart*: phalanx, kameo and gen_server use their supervisors, which allow a million restarts per second. ractor \
restarts manually in its supervisor's handler. With actix, tokio and the bare process, the caller restarts manually, \
and other references stay invalid.
- *crash at once*: measured until the last new incarnation has started. OTP's supervisor tracks the restarts of the \
last second in a list.
- *shutdown*: in reverse order, waiting for each child. This is manual in actix, tokio and ractor. kameo stops its \
children concurrently.
- *memory*: the growth of the resident set per actor (allocated bytes in parentheses), including whatever keeps the \
actor alive and one handled message.
";

/// Prints whether each target was met.
fn goals(columns: &[String], rows: &[Row]) {
    println!("Targets, as the ratio of a peer's time or memory to phalanx's:");
    for (name, peers, factor) in [
        ("tell", &["actix"][..], 1.0 / 1.15),
        ("ask", &["actix"], 1.0 / 1.15),
        ("spawn", &PEERS, 1.0),
        ("memory", &PEERS, 1.0),
        ("restart", &PEERS, 1.0),
        ("storm", &PEERS, 1.0),
    ] {
        if let Some(row) = rows.iter().find(|row| row.name == name) {
            row.goal(columns, peers, factor);
        }
    }
}

/// The title prefixes of all peers except bare tokio.
const PEERS: [&str; 5] = ["actix", "ractor", "kameo", "Erlang/OTP", "Erlang, bare"];
