//! The contestant's side of the line protocol on stdin and stdout. `erlang/*.erl` implement the same protocol.
//!
//! ```text
//!   prepare <operation> <size>  ──▶ ready │ unsupported
//!   go                          ──▶ done <operations> <wall ns> [further numbers]
//!   clean                       ──▶ cleaned
//!   end of input                ──▶ the process ends
//! ```
//! Setup and cleanup are not timed.

use std::any::Any;
use std::io::{BufRead, Write};
use std::time::Instant;

/// Prepared work that has not run yet.
pub type Round = Box<dyn FnOnce() -> Outcome>;

/// The result of a round.
pub struct Outcome {
    /// The number of operations performed.
    pub operations: u64,
    /// Additional measurements, specific to the operation.
    pub further: Vec<u64>,
    /// State that is dropped only after the measurement.
    pub kept: Box<dyn Any>,
}

impl Outcome {
    /// Creates an outcome without additional measurements.
    pub fn new(operations: u64, kept: impl Any) -> Self {
        Outcome { operations, further: Vec::new(), kept: Box::new(kept) }
    }
}

/// Serves until stdin closes. `prepare` returns `None` for an unsupported operation.
pub fn serve(prepare: impl Fn(&str, u64) -> Option<Round>) {
    let mut prepared: Option<Round> = None;
    let mut kept: Option<Box<dyn Any>> = None;
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { break };
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = match words.as_slice() {
            ["prepare", operation, size] => match size.parse().ok().and_then(|size| prepare(operation, size)) {
                Some(round) => {
                    prepared = Some(round);
                    "ready".to_owned()
                }
                None => "unsupported".to_owned(),
            },
            ["go"] => match prepared.take() {
                Some(round) => {
                    let begun = Instant::now();
                    let outcome = round();
                    let wall = begun.elapsed();
                    kept = Some(outcome.kept);
                    let mut answer = format!("done {} {}", outcome.operations, wall.as_nanos());
                    outcome.further.iter().for_each(|number| answer.push_str(&format!(" {number}")));
                    answer
                }
                None => "error nothing is prepared".to_owned(),
            },
            ["clean"] => {
                drop(kept.take());
                "cleaned".to_owned()
            }
            _ => format!("error unknown line `{line}`"),
        };
        print_line(&answer);
    }
    // Skip destructors, because there may be a million actors.
    std::process::exit(0);
}

/// Writes and flushes one line to the benchmark.
pub fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    // If the benchmark has exited, the next read ends this process.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Runs a contestant: `local <contestant>` or `remote <contestant> ..`.
pub fn main(words: Vec<String>) {
    // Measure panics, but not printing them. Must be set before the actors' hook, which chains to this one.
    std::panic::set_hook(Box::new(|info| {
        if std::env::var_os("PHALANX_BENCH_PANICS").is_some() {
            eprintln!("{info}");
        }
    }));
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["local", contestant] => serve(|operation, size| crate::local::prepare(contestant, operation, size)),
        ["remote", rest @ ..] => crate::remote::contestant(rest),
        _ => eprintln!("internal to the benchmarks; usage: `local <contestant>` or `remote <contestant> ..`"),
    }
}
