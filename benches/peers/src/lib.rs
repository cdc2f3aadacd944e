//! Compares Phalanx's actors and transport with other libraries on the same workloads.
//!
//! Each contestant is a separate process (this program again, or `erl`), so they share no heap, threads or panic hook.
//! It follows commands on stdin ([`contestant::serve`]) to prepare, run and clean up an operation. Contestants
//! alternate for every sample, so background load affects all equally, and their CPU time is read from outside in the
//! same way.
//!
//! The legend below the table lists semantic differences. This is not a test, so no result causes a failure. `--smoke`
//! runs only a few iterations.

#![forbid(unsafe_code)]

pub mod contestant;
pub mod erlang;
pub mod local;
pub mod machine;
pub mod process;
pub mod remote;
pub mod table;

use std::path::Path;

/// The first argument that makes this program a contestant.
pub const CONTESTANT: &str = "--contestant";

/// Returns whether `--smoke` or `PHALANX_BENCH_SMOKE` requests only a quick check.
pub fn smoke() -> bool {
    std::env::args().any(|argument| argument == "--smoke") || std::env::var_os("PHALANX_BENCH_SMOKE").is_some()
}

/// Returns whether the command line selects `operation`: it has no filter, or one that is part of the name.
pub fn wanted(operation: &str) -> bool {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    words.is_empty() || words.iter().any(|word| operation.contains(word.as_str()))
}

/// A benchmark's `main`. Calls `run`, or acts as a contestant if it was started as one.
pub fn main(run: impl FnOnce(&Path) -> Result<(), String>) {
    let mut arguments = std::env::args().skip(1).peekable();
    if arguments.next_if(|first| first == CONTESTANT).is_some() {
        return contestant::main(arguments.collect());
    }
    let done = std::env::current_exe().map_err(|e| format!("cannot find this program: {e}")).and_then(|own| run(&own));
    if let Err(error) = done {
        eprintln!("{error}");
        std::process::exit(1);
    }
}
