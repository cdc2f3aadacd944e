//! The one binary: every role and command is a subcommand of it.
#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Only the binary chooses an allocator; a program that embeds Phalanx keeps its own.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // First of all: a shim must not pay for, or start, anything else.
    phalanx::runtime::shim::run_shim_if_invoked();
    phalanx::cli::main()
}
