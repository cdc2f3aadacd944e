//! Times each call of the library that a program waits for, at a usual size and at ten times that.
//!
//! Run with `cargo bench -p phalanx --bench library` on an idle machine. `-- --seed N` selects other inputs. It fails if a
//! call grows faster than its work. All nodes run in this process, with their stores in `TMPDIR`.

mod app;
mod cluster;
mod entities;
mod inputs;
mod member;
mod timings;

use std::process::ExitCode;

use clap::Parser;
use phalanx::entities::BoxError;

use self::inputs::Inputs;
use self::timings::Timings;

type Result<T = ()> = std::result::Result<T, BoxError>;

/// The sizes take turns, and the best time of each call counts, because a shared machine has slow minutes.
const ROUNDS: usize = 3;

#[derive(Parser)]
struct Arguments {
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let Arguments { seed, .. } = Arguments::parse();
    let (mut usual, mut large) = (Timings::default(), Timings::default());
    for _ in 0..ROUNDS {
        usual = measure(&Inputs::generate(seed, 1)).await?.best_of(&usual);
        large = measure(&Inputs::generate(seed, 10)).await?.best_of(&large);
    }

    let rows = usual.compare(large);
    println!("Seed {seed}\n\n| | Usual | Ten times | Growth |\n|---|--:|--:|--:|");
    rows.iter().for_each(|row| println!("{row}"));
    Ok(if rows.iter().any(timings::Row::grows_too_fast) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn measure(inputs: &Inputs) -> Result<Timings> {
    let mut timings = Timings::default();
    cluster::measure(inputs, &mut timings).await?;
    member::measure(inputs, &mut timings).await?;
    Ok(timings)
}
