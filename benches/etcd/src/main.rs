//! Compares Phalanx's store with etcd. Three servers of each run the same workload in turns, on one disk.
//!
//! ```text
//!   main ─┬─ work ──── the workloads: writes, events, leader changes
//!         ├─ cluster ─ starts, kills and restarts the server processes
//!         ├─ client ── the common interface ─┬─ phalanx ── transport ─▶ server (this program again)
//!         │                                  └─ etcd ───── gRPC ──────▶ etcd
//!         ├─ api ───── Phalanx's full Kubernetes API, measured by `phalanx bench api`
//!         └─ table ─── the results in Markdown
//! ```
//! Differences between the setups are listed below the table. This is not a test, so no result causes a failure.
#![forbid(unsafe_code)]

mod api;
mod client;
mod cluster;
mod etcd;
mod identity;
// Shared with `benches/peers`, which uses all of it.
#[allow(dead_code)]
#[path = "../../peers/src/machine.rs"]
mod machine;
mod phalanx;
mod server;
mod table;
mod work;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::{Cluster, SERVERS};
use self::table::Column;
use self::work::{Strike, Until, WATCHED, Writes};

/// Compares Phalanx's store with etcd, with three servers each, and prints a table.
#[derive(Parser, Debug)]
#[command(args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    role: Option<Role>,
    #[command(flatten)]
    compare: Compare,
}

/// The role of a child process of this program.
#[derive(Subcommand, Debug)]
enum Role {
    #[command(hide = true)]
    Server(server::ServerArgs),
}

#[derive(Args, Debug)]
struct Compare {
    /// Path of the etcd binary
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: PathBuf,

    /// A directory on the disk to measure; it is cleaned up afterwards
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,

    /// Path of the phalanx binary, which adds a column for the full Kubernetes API
    #[arg(long, value_name = "PROGRAM")]
    api: Option<PathBuf>,

    /// Idle time before memory is measured: Phalanx compacts its history after 300 s, and Go returns memory after
    /// minutes [default: 330]
    #[arg(long, value_name = "SECONDS")]
    rest: Option<u64>,

    /// Run only a few iterations, to check that the benchmark works
    #[arg(long)]
    smoke: bool,
}

/// The size of the workloads.
struct Amounts {
    keys: u64,
    rest: Duration,
    /// The number and length of the write rounds for each number of clients.
    rounds: u32,
    round: Duration,
    watchers: u32,
    changes: u32,
    /// The number of leader kills, and of leadership transfers.
    strikes: u32,
    /// Objects created through the API for each number of clients.
    objects: u32,
}

const FULL: Amounts = Amounts {
    keys: 100_000,
    rest: Duration::from_secs(330),
    rounds: 5,
    round: Duration::from_secs(4),
    watchers: 1_000,
    changes: 50,
    strikes: 10,
    objects: 10_000,
};

const SMOKE: Amounts = Amounts {
    keys: 1_000,
    rest: Duration::from_secs(1),
    rounds: 1,
    round: Duration::from_millis(200),
    watchers: 20,
    changes: 2,
    strikes: 1,
    objects: 100,
};

/// The numbers of concurrent clients. `table::LINES` has a line for each.
const CLIENTS: [usize; 3] = [1, 16, 256];
/// The number of clients that write the initial keys.
const FILLERS: usize = 256;

fn main() -> ExitCode {
    let cli = Cli::parse();
    let done = match &cli.role {
        Some(Role::Server(args)) => server::run(args),
        None => compare(&cli.compare),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(args: &Compare) -> Result<(), String> {
    let disk = args.dir.canonicalize().map_err(|error| format!("cannot use {}: {error}", args.dir.display()))?;
    if statfs(&disk).is_ok_and(|of| of.filesystem_type() == TMPFS_MAGIC) {
        return Err(format!("{} is a tmpfs, where fsync costs nothing: pass a --dir on a disk", disk.display()));
    }
    let folder = tempfile::Builder::new().prefix("phalanx-etcd-").tempdir_in(&disk);
    let folder = folder.map_err(|error| format!("cannot write to {}: {error}", disk.display()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the tokio runtime: {error}"))?;
    // Stay on the main thread, because the servers die with the thread that spawned them.
    runtime.block_on(async {
        let mut terminated = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
        tokio::select! {
            done = measure(args, folder.path()) => done,
            _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
            _ = terminated.recv() => Err("interrupted".to_owned()),
        }
    })
}

/// Measures everything, and prints the table.
async fn measure(args: &Compare, folder: &Path) -> Result<(), String> {
    let amounts = if args.smoke { SMOKE } else { FULL };
    let machine = machine::line();
    let sync = phalanx_store::sync_time(folder)
        .map_err(|error| format!("cannot measure the disk's write latency: {error}"))?;

    eprintln!("Starting three servers of each store");
    let ports = cluster::ports(3 * SERVERS)?;
    let (ours, theirs) = ports.split_at(SERVERS);
    let mut both = [phalanx::cluster(folder, ours)?, etcd::cluster(&args.etcd, folder, theirs)?];
    for cluster in &mut both {
        cluster.start_all()?;
        cluster.whole().await?;
    }
    let rest = args.rest.map_or(amounts.rest, Duration::from_secs);
    memory(&mut both, amounts.keys, rest).await?;
    for clients in CLIENTS {
        writes(&mut both, clients, &amounts).await?;
    }
    events(&mut both, &amounts).await?;
    for strike in [Strike::Kill, Strike::HandOver] {
        pauses(&mut both, strike, amounts.strikes).await?;
    }
    // This stops the servers.
    let mut columns: Vec<Column> = both.into_iter().map(Cluster::end).collect();
    if let Some(program) = &args.api {
        eprintln!("Measuring the full Kubernetes API");
        columns.push(api::column(program, folder, amounts.objects, amounts.watchers, &CLIENTS).await?);
    }

    println!("{machine}; minimum disk write latency {:.2} ms\n", ms(sync));
    println!("{}\n{}", table::markdown(&columns), table::LEGEND);
    if args.smoke {
        println!("\nThis was a smoke run with few iterations: the results are not meaningful.");
    }
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Measures the memory of the initial keys after an idle period.
async fn memory(both: &mut [Cluster], keys: u64, rest: Duration) -> Result<(), String> {
    let mut before = Vec::new();
    for cluster in &mut *both {
        eprintln!("{}: writing {keys} keys", cluster.title);
        let leader = cluster.whole().await?;
        before.push(cluster.memory()?);
        work::write(&cluster.client, leader, FILLERS, keys, &cluster.written, Until::Written(keys)).await?;
    }
    eprintln!("Idling for {} s before measuring memory", rest.as_secs());
    tokio::time::sleep(rest).await;
    for (cluster, before) in both.iter_mut().zip(before) {
        let after = cluster.memory()?;
        cluster.results.insert("memory".to_owned(), after.own_mib - before.own_mib);
        cluster.results.insert("resident".to_owned(), after.resident_mib - before.resident_mib);
    }
    Ok(())
}

async fn writes(both: &mut [Cluster; 2], clients: usize, amounts: &Amounts) -> Result<(), String> {
    eprintln!("Measuring writes at concurrency {clients}");
    let mut all = [Writes::default(), Writes::default()];
    for _ in 0..amounts.rounds {
        for (cluster, writes) in both.iter_mut().zip(&mut all) {
            let leader = cluster.whole().await?;
            let until = Until::Time(Instant::now() + amounts.round);
            let done = work::write(&cluster.client, leader, clients, amounts.keys, &cluster.written, until).await?;
            writes.add(done);
            // Let all servers catch up before the other cluster is measured.
            cluster.whole().await?;
        }
    }
    for (cluster, mut writes) in both.iter_mut().zip(all) {
        cluster.results.insert(format!("writes-{clients}"), writes.per_second());
        cluster.results.insert(format!("p99-{clients}"), ms(work::percentile(&mut writes.each, 99)));
    }
    Ok(())
}

async fn events(both: &mut [Cluster; 2], amounts: &Amounts) -> Result<(), String> {
    eprintln!("Measuring watch latency with {} watchers", amounts.watchers);
    let mut audiences = Vec::new();
    for cluster in &mut *both {
        let leader = cluster.whole().await?;
        let events = cluster.client.watch(leader, WATCHED.to_owned(), amounts.watchers).await?;
        audiences.push((leader, events, Vec::new()));
    }
    for _ in 0..amounts.changes {
        for (cluster, (leader, events, taken)) in both.iter().zip(&mut audiences) {
            taken.extend(work::event(&cluster.client, *leader, events, amounts.watchers).await?);
        }
    }
    for (cluster, (_, _, mut taken)) in both.iter_mut().zip(audiences) {
        cluster.results.insert("event-p50".to_owned(), ms(work::percentile(&mut taken, 50)));
        cluster.results.insert("event-p99".to_owned(), ms(work::percentile(&mut taken, 99)));
    }
    Ok(())
}

async fn pauses(both: &mut [Cluster; 2], strike: Strike, strikes: u32) -> Result<(), String> {
    let name = match strike {
        Strike::Kill => "kill",
        Strike::HandOver => "handover",
    };
    let mut all = [Vec::new(), Vec::new()];
    for round in 1..=strikes {
        eprintln!("Leader {name} {round} of {strikes}");
        for (cluster, pauses) in both.iter_mut().zip(&mut all) {
            pauses.push(work::strike(cluster, strike).await?);
        }
    }
    for (cluster, mut pauses) in both.iter_mut().zip(all) {
        cluster.results.insert(name.to_owned(), ms(work::percentile(&mut pauses, 50)));
        cluster.results.insert(format!("{name}-max"), ms(work::percentile(&mut pauses, 100)));
    }
    Ok(())
}
