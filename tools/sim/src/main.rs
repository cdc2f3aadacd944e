//! Runs simulations on all CPUs, or a cluster of real processes, and reports violations. Exits with 1 if there are any.
#![forbid(unsafe_code)]

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::Duration;

use clap::Parser;
#[cfg(feature = "processes")]
use phalanx_sim::processes::{self, ProcessPlan};
use phalanx_sim::{Plan, Progress};

/// Checks the invariants of control planes and whole clusters under faults, in virtual time or with real processes.
#[derive(Parser)]
#[cfg_attr(not(feature = "processes"), allow(dead_code))]
struct Args {
    /// Seed of the first run; each further run has the next number [default: a new one each time]
    #[arg(long)]
    seed: Option<u64>,
    /// Total simulated hours, over as many runs as needed; at least one run
    #[arg(long, default_value_t = 0.0, value_name = "H")]
    hours: f64,
    /// Simulated seconds with faults in each run [default: 30, and an hour with --calm]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: Option<u64>,
    /// Alternate short storms of faults with calm periods of this average length [default: one continuous storm]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(0..=3_600))]
    calm: Option<u64>,
    /// Simulate distant servers, with up to 25 ms of latency [default: with --calm, in one run of three]
    #[arg(long)]
    far: bool,
    /// Concurrent runs [default: one per CPU]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Connect the servers through the real transport, which is slower
    #[arg(long)]
    transport: bool,
    /// Two servers and a witness, instead of three to five servers
    #[arg(long, conflicts_with = "transport")]
    witness: bool,
    /// Add this many nodes, with leases and pods on all machines; implies the real transport
    #[arg(long, default_value_t = 0, value_name = "N", conflicts_with = "witness", value_parser = clap::value_parser!(u64).range(0..=1_000))]
    nodes: u64,
    /// Inject long outages of nodes, zones and servers, one at a time, instead of storms
    #[arg(long, requires = "nodes", conflicts_with_all = ["calm", "far"])]
    outages: bool,
    /// Evict pods after the default times, minutes, instead of a few seconds
    #[arg(long, requires = "nodes")]
    default_times: bool,
    /// Run sharded entities and a singleton on all machines, and call them
    #[arg(long, requires = "nodes")]
    actors: bool,
    /// Let nodes without fenced pods rest, as in a large cluster [default: with --nodes, in one run of two]
    #[arg(long, requires = "nodes")]
    resting: bool,
    /// Test real processes instead, in a temporary cluster started by this `phalanx` binary
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["hours", "seconds", "calm", "far", "jobs", "transport", "witness", "nodes"])]
    processes: Option<PathBuf>,
    /// Minutes with faults, for real processes
    #[arg(long, default_value_t = 1, value_name = "M", requires = "processes", value_parser = clap::value_parser!(u64).range(1..=1_440))]
    minutes: u64,
    /// Internal: wait until stdin closes, then clean up after a run with real processes
    #[arg(long, hide = true, value_name = "DIR", requires = "processes")]
    clear: Option<PathBuf>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.processes.is_some() {
        return with_processes(args);
    }
    // Without a subscriber, tracing would fall back to `log`, which is slower.
    let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());
    let Ok(wanted) = Duration::try_from_secs_f64(args.hours * 3_600.0) else {
        eprintln!("error: --hours must be a non-negative number");
        return ExitCode::from(2);
    };
    let seed = args.seed.unwrap_or_else(phalanx_sim::fresh_seed);
    let calm = args.calm.unwrap_or(0);
    let seconds = args.seconds.unwrap_or(if calm > 0 { 3_600 } else { 30 });
    let plan = Plan {
        calm: Duration::from_secs(calm),
        far: args.far,
        over_transport: args.transport,
        with_witness: args.witness,
        nodes: args.nodes,
        outages: args.outages,
        default_times: args.default_times,
        actors: args.actors,
        resting: args.resting,
        ..Plan::new(seed, Duration::from_secs(seconds))
    };
    let at_once = args.jobs.unwrap_or_else(|| available_parallelism().unwrap_or(NonZeroUsize::MIN));
    println!("starting at seed {seed}");
    // There is at least one run.
    let mut progress = Progress::begin(wanted.max(plan.faults));
    let tally = phalanx_sim::run_many(plan, wanted, at_once.get(), |report, tally| {
        // With many runs, print only those that failed.
        if wanted <= plan.faults || !report.broken.is_empty() {
            println!("{report}");
        }
        if let Some(line) = progress.line(tally) {
            println!("{line}");
        }
    });
    let tally = match tally {
        Ok(tally) => tally,
        Err(error) => {
            eprintln!("error: cannot write the files of the simulated servers: {error}");
            return ExitCode::from(2);
        }
    };
    println!("{}", progress.summary(&tally));
    if tally.broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(not(feature = "processes"))]
fn with_processes(_: Args) -> ExitCode {
    eprintln!("error: this build has no clients for real processes; build it without --no-default-features");
    ExitCode::from(2)
}

#[cfg(feature = "processes")]
fn with_processes(args: Args) -> ExitCode {
    let program = args.processes.unwrap_or_default();
    if let Some(dir) = args.clear {
        return match processes::wait_and_clear(&program, &dir) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: cannot clean up {}: {error}", dir.display());
                ExitCode::FAILURE
            }
        };
    }
    let seed = args.seed.unwrap_or_else(phalanx_sim::fresh_seed);
    match processes::run(ProcessPlan { program, minutes: args.minutes, seed }) {
        Ok(report) => {
            println!("{report}");
            if report.broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::from(2)
        }
    }
}
