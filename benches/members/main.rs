//! Measures a cluster of embedded members: calls, failover, saves, transfers, alarms, topics, and memory.
//!
//! Run with `cargo bench -p phalanx --bench members` on an idle Linux machine. It takes about nine minutes. Arguments after `--`
//! select rows by name, and `--smoke` runs them at a tiny size. Add `--no-default-features` to measure the lean
//! library. `--alarms ENTITIESxEACH`, such as `1000000x1`, sets the pending alarms.
//!
//! # Method
//! The program starts copies of itself as `Member` processes on loopback, with peers and a secret, and commands them
//! over stdin and stdout (`member.rs`). Each has a default multi-threaded tokio runtime, the system's allocator, and a
//! store in `TMPDIR`. Each row gets new clusters. All processes share the machine's CPUs, and exit when their stdin
//! closes.
//!
//! - `ask`: a follower sends 64 bytes to an entity on the other follower, which returns them. The *bare* ask goes to
//!   the same actor through its `RemoteRef`. A durable `Entity` returns them too, and has nothing to save.
//!   Between two Erlang nodes, each `gen_server:call` finds its process by a `global` name, or picks it from a `pg`
//!   group. Phalanx encrypts its traffic. One pair of Erlang nodes does not, and another uses TLS. All take
//!   turns in rotating order, after one turn to warm up. Each caller waits for its reply before it sends again, and all
//!   callers call one actor. Figures are medians over the turns, and ratios are those of the medians.
//!   With `--ractor PATH`, two `ractor_cluster` nodes also take turns: each `call` picks its actor from a `pg` group,
//!   has no timeout, and is not encrypted. `PATH` is `benches/peers/target/release/ractor-node`, built by
//!   `cargo build --release --manifest-path benches/peers/Cargo.toml -p ractor-node`.
//! - `failover`: with the shortest lease, a follower sends SIGKILL to another member, and at once asks an entity and a
//!   singleton that ran there. It repeats each plain `ask` until another node answers. Rounds alternate between the
//!   leader and a follower. Between them, the member is restarted and the shards are rebalanced; a random pause then
//!   varies the phase of the lease. A singleton does not move back to a restarted node, so the app has several, and a
//!   round counts for singletons only if the killed node had one. Rounds end early if they exceed their time budget.
//! - `entities`: each member calls a third of the keys once, with the default lease. An entity has no state besides its
//!   `Instance`. Memory is the growth of the members' summed `RssAnon`, divided by the entities that are alive
//!   afterwards. Store writes are the growth of a list's `resourceVersion`, also over an idle period that follows.
//! - `idle`: `VmRSS` and `RssAnon` of a server alone, and of the largest of three, after some seconds without requests.
//!   The app's shards and singletons are running.
//! - `start`: from spawning three processes with empty directories until `start()` has returned in all of them.
//! - `hot`: one caller on a follower asks an idle `Entity` on the other follower, as in `ask`. In every other turn, 300
//!   callers of the same member keep calling another key of that node, whose handler awaits 20 ms. Then 200 chains
//!   A → B → C start at once. All their keys are distinct and on that node, and each handler awaits 100 ms first.
//! - `saves`: 256 callers, a third on each member, each replace 200 bytes in an `Entity` of their own and wait until it
//!   is saved. They take turns with pgbench, whose clients each update a row of their own with a prepared statement.
//!   PostgreSQL has a primary and two standbys in quorum commit (`ANY 1`), also in `TMPDIR`, and uses Unix sockets
//!   without encryption. The first two seconds of each pgbench do not count, nor does the callers' first turn.
//!   Figures are medians over the turns.
//! - `transfers`: as `saves`, but each call moves a cent between two random ones of 10,000 entities: the
//!   payer debits itself and sends the credit. A turn lasts until the last credit is handled. Then all saved states are
//!   read, and the turn goes on if they lack a credit. PostgreSQL updates both rows with one prepared statement, so a
//!   transaction takes one round trip. Neither side has idempotency keys.
//! - `one-key`: as `transfers`, but all callers credit the same entity, and all clients update the same row.
//! - `alarms`: 100,000 entities get 10 alarms each, which are due from the next day on, and stop after 2 s without
//!   a call. Only an entity's earliest alarm is in the store's index. Idle CPU time and memory are summed over the
//!   members, before and afterwards. Then 1,000 more entities, stopped too, have alarms that are due within one second.
//!   Lateness ends when the handler begins. That is repeated, and a follower gets SIGKILL when the first is due.
//! - `topics`: 10,000 tasks, a third on each member, subscribe to one topic. The members take turns to publish the time
//!   of day, and each subscriber compares it with its own.

mod bank;
mod cluster;
mod durable;
mod durable_rows;
mod erlang;
mod member;
mod postgres;
mod process;
mod ractor;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use phalanx::actors::{LEASE_DEFAULT, LEASE_MIN};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use cluster::Cluster;
use erlang::{Carrier, Erlang};
use ractor::Ractor;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// The measurements of one row of the table, each with its result.
type Lines = Vec<(String, String)>;

const ROWS: [&str; 11] =
    ["ask", "failover", "entities", "idle", "start", "hot", "saves", "transfers", "one-key", "alarms", "topics"];
const NODES: usize = 3;
/// The number of callers when throughput is measured.
const CALLERS: usize = 64;
/// No failover round begins after this long.
const FAILOVER_BUDGET: Duration = Duration::from_secs(120);

struct Sizes {
    turns: usize,
    /// The asks of each caller in one turn, with one caller and with [`CALLERS`].
    asks: [usize; 2],
    /// The rounds for the leader, and again for a follower.
    kills: usize,
    entities: usize,
    starts: usize,
    /// How long a new cluster is left alone before its memory is read.
    rest: Duration,
    /// The idle period is as long as the start of the entities took, up to this.
    idle_max: Duration,
    chains: usize,
    save_turns: usize,
    save_seconds: usize,
    /// With few, PostgreSQL's clients would wait for each other's locks.
    accounts: usize,
    /// The entities with pending alarms, and the alarms of each.
    alarms: [usize; 2],
    /// The alarms whose lateness is measured.
    due: usize,
    subscribers: usize,
}

const FULL: Sizes = Sizes {
    turns: 7,
    asks: [3_000, 300],
    kills: 20,
    entities: 1_000_000,
    starts: 5,
    rest: Duration::from_secs(5),
    idle_max: Duration::from_secs(15),
    chains: 200,
    save_turns: 3,
    save_seconds: 3,
    accounts: 10_000,
    alarms: [100_000, 10],
    due: 1_000,
    subscribers: 10_000,
};
const SMOKE: Sizes = Sizes {
    turns: 1,
    asks: [100, 5],
    kills: 1,
    entities: 3_000,
    starts: 1,
    rest: Duration::from_millis(200),
    idle_max: Duration::from_millis(200),
    chains: 5,
    save_turns: 1,
    save_seconds: 1,
    accounts: 500,
    alarms: [300, 10],
    due: 20,
    subscribers: 100,
};

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let ractor = take_ractor(&mut args)?;
    let alarms = take_alarms(&mut args)?;
    let has = |word: &str| args.iter().any(|arg| arg == word);
    if has(member::FLAG) {
        return member::run().await.map(|()| ExitCode::SUCCESS);
    }
    let is_known = |arg: &str| ROWS.contains(&arg) || ["--bench", "--smoke"].contains(&arg);
    if let Some(unknown) = args.iter().find(|arg| !is_known(arg)) {
        let rows = ROWS.join(", ");
        let flags = "--smoke, --ractor PATH, --alarms ENTITIESxEACH";
        return Err(format!("unknown argument {unknown}; use {flags}, or any of {rows}").into());
    }
    let named: Vec<&str> = ROWS.into_iter().filter(|row| has(row)).collect();
    let rows = if named.is_empty() { ROWS.to_vec() } else { named };
    let sizes = if has("--smoke") { SMOKE } else { FULL };
    let sizes = Sizes { alarms: alarms.unwrap_or(sizes.alarms), ..sizes };

    // Dropping the measurement stops its processes and removes their directories.
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(ExitCode::FAILURE),
        _ = terminate.recv() => Ok(ExitCode::FAILURE),
        code = table(&rows, &sizes, ractor.as_deref()) => Ok(code),
    }
}

/// Removes `--ractor PATH` from the arguments, and returns the absolute path.
fn take_ractor(args: &mut Vec<String>) -> Result<Option<PathBuf>> {
    let Some(at) = args.iter().position(|arg| arg == "--ractor") else { return Ok(None) };
    args.remove(at);
    // Cargo appends `--bench`, which is not a path.
    if args.get(at).is_none_or(|path| path.starts_with("--")) {
        return Err("--ractor needs the path of `ractor-node`; see benches/members/main.rs for how to build it".into());
    }
    let path = args.remove(at);
    Ok(Some(std::fs::canonicalize(&path).map_err(|error| format!("--ractor {path}: {error}"))?))
}

/// Removes `--alarms ENTITIESxEACH` from the arguments, and returns the two numbers.
fn take_alarms(args: &mut Vec<String>) -> Result<Option<[usize; 2]>> {
    let Some(at) = args.iter().position(|arg| arg == "--alarms") else { return Ok(None) };
    let parse = |size: &String| {
        let (entities, each) = size.split_once('x')?;
        Some([entities.parse().ok()?, each.parse().ok()?])
    };
    let size = args.get(at + 1).and_then(parse).ok_or("--alarms needs ENTITIESxEACH, such as 1000000x1")?;

    args.drain(at..=at + 1);
    Ok(Some(size))
}

/// Prints each row when it is complete. A row that fails keeps what it has measured, and the others still run.
async fn table(rows: &[&str], sizes: &Sizes, ractor: Option<&Path>) -> ExitCode {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split_whitespace().next().unwrap_or("unknown");
    let features = if cfg!(feature = "cli") { "with" } else { "without" };
    println!("{cpus} CPUs, load {load} at the start; built {features} the feature `cli`\n");
    println!("| {:<8} | {:<64} | Result |\n|---|---|---|", "Row", "Measurement");
    let mut code = ExitCode::SUCCESS;
    for &row in rows {
        let mut lines = Lines::new();
        let outcome = match row {
            "ask" => ask(sizes, ractor, &mut lines).await,
            "failover" => failover(sizes, &mut lines).await,
            "entities" => entities(sizes, &mut lines).await,
            "idle" => idle(sizes, &mut lines).await,
            "start" => start(sizes, &mut lines).await,
            "hot" => durable_rows::hot(sizes, &mut lines).await,
            "saves" => durable_rows::saves(sizes, &mut lines).await,
            "transfers" => durable_rows::transfers(sizes, &mut lines).await,
            "one-key" => durable_rows::one_key(sizes, &mut lines).await,
            "alarms" => durable_rows::alarms(sizes, &mut lines).await,
            _ => durable_rows::topics(sizes, &mut lines).await,
        };
        if let Err(error) = outcome {
            lines.push(("FAILED".into(), error.to_string()));
            code = ExitCode::FAILURE;
        }
        for (measurement, result) in lines {
            println!("| {row:<8} | {measurement:<64} | {result} |");
        }
    }
    code
}

async fn ask(sizes: &Sizes, ractor: Option<&Path>, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start_durable(NODES, member::IDLE_TIMEOUT).await?;
    let leader = cluster.balanced().await?.leader;
    let (caller, host) = ((leader + 1) % NODES, (leader + 2) % NODES);
    let mut erlangs = [Erlang::start(Carrier::Tcp).await?, Erlang::start(Carrier::Tls).await?];
    let mut ractor = match ractor {
        Some(program) => Some(Ractor::start(program).await?),
        None => None,
    };

    // Each contestant has a title, the end of its command, and the index of its process.
    let mut processes = vec![&mut cluster.members[caller]];
    let ours = [("durable `Entity`", "durable"), ("entity", "entity"), ("bare `RemoteRef`", "bare")];
    let mut contestants = Vec::from(ours.map(|(title, way)| (title.to_owned(), format!("{way} {host}"), 0)));
    for (erlang, over) in erlangs.iter_mut().zip(["", " over TLS"]) {
        let Some(Erlang { release, client, .. }) = erlang else {
            lines.push((format!("Erlang/OTP{over}"), "skipped: it is not installed".into()));
            continue;
        };
        for way in ["global", "pg"] {
            contestants.push((format!("Erlang/OTP {release} `{way}`{over}"), way.to_owned(), processes.len()));
        }
        processes.push(client);
    }
    match &mut ractor {
        Some(ractor) => {
            contestants.push(("ractor `pg`".to_owned(), "pg".to_owned(), processes.len()));
            processes.push(&mut ractor.client);
        }
        None => lines.push(("ractor".into(), "skipped: `--ractor PATH` is not given".into())),
    }

    for (callers, asks) in [1, CALLERS].into_iter().zip(sizes.asks) {
        let mut samples: Vec<Vec<[f64; 3]>> = vec![Vec::new(); contestants.len()];
        for turn in 0..=sizes.turns {
            for at in (0..contestants.len()).map(|step| (turn + step) % contestants.len()) {
                let (_, way, process) = &contestants[at];
                let sample = processes[*process].numbers::<3>(&format!("ask {callers} {asks} {way}")).await?;
                if turn > 0 {
                    samples[at].push(sample);
                }
            }
        }
        let medians = |turns: &Vec<[f64; 3]>| [0, 1, 2].map(|at| quantile(turns.iter().map(|turn| turn[at]), 0.5));
        let results: Vec<[f64; 3]> = samples.iter().map(medians).collect();
        let who = if callers == 1 { "1 caller".to_owned() } else { format!("{callers} callers") };
        for ((title, ..), [p50_ns, p99_ns, rate]) in contestants.iter().zip(&results) {
            let result = format!("p50 {:.0} µs, p99 {:.0} µs, {rate:.0} asks/s", p50_ns / 1e3, p99_ns / 1e3);
            lines.push((format!("{who}: {title}"), result));
        }
        // Both kinds of entity are compared with all that follow them.
        for (at, entity) in results.iter().enumerate().take(2) {
            for ((title, ..), other) in contestants.iter().zip(&results).skip(at + 1) {
                let (p50, p99, time) = (entity[0] / other[0], entity[1] / other[1], other[2] / entity[2]);
                let result = format!("p50 {p50:.2}×, p99 {p99:.2}×, time for all asks {time:.2}×");
                lines.push((format!("{who}: {} ÷ {title}", contestants[at].0), result));
            }
        }
    }
    Ok(())
}

async fn failover(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start(NODES, LEASE_MIN).await?;
    // For the leader and a follower: the seconds until the entity answered, and until the singleton did.
    let mut times: [[Vec<f64>; 2]; 2] = Default::default();
    let (begun, mut outcome) = (Instant::now(), Ok(()));
    for round in (0..2 * sizes.kills).take_while(|_| begun.elapsed() < FAILOVER_BUDGET) {
        let role = round % 2;
        match kill_and_restart(&mut cluster, role == 0).await {
            Ok(seconds) => times[role].iter_mut().zip(seconds).for_each(|(all, one)| all.push(one)),
            Err(error) => {
                outcome = Err(format!("round {}: {error}", round + 1).into());
                break;
            }
        }
    }
    for (role, times) in ["leader", "follower"].into_iter().zip(&times) {
        for (actor, times) in ["entity", "singleton"].into_iter().zip(times) {
            let result = if times.is_empty() { "no rounds".to_owned() } else { spread(times, "rounds") };
            lines.push((format!("{role} killed, lease {LEASE_MIN:?}: until its {actor} answers"), result));
        }
    }
    outcome
}

/// Returns the seconds until an entity of the killed member answered, and then those for its singleton if it had one.
async fn kill_and_restart(cluster: &mut Cluster, is_leader: bool) -> Result<Vec<f64>> {
    cluster.balanced().await?;
    sleep(LEASE_MIN.mul_f64(rand::random::<f64>())).await;
    let view = cluster.balanced().await?;
    let mut followers = [(view.leader + 1) % NODES, (view.leader + 2) % NODES];
    followers.sort_by_key(|at| view.singletons[*at]);
    let (caller, victim) = (followers[0], if is_leader { view.leader } else { followers[1] });
    // The victim is not reaped before its restart, so its process id cannot be reused.
    let command = format!("kill {victim} {}", cluster.members[victim].id()?);
    let seconds = cluster.members[caller].ask(&command).await?;
    cluster.restart(victim).await?;
    Ok(seconds)
}

async fn entities(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start(NODES, LEASE_DEFAULT).await?;
    let leader = cluster.balanced().await?.leader;
    sleep(sizes.rest).await;
    let [first] = cluster.members[leader].numbers::<1>("revision").await?;
    let before: f64 = cluster.memory("RssAnon")?.iter().sum();

    let (begun, count) = (Instant::now(), sizes.entities);
    let shares = cluster.members.iter_mut().enumerate().map(|(at, member)| async move {
        member.numbers::<1>(&format!("activate {} {}", count * at / NODES, count * (at + 1) / NODES)).await
    });
    let repeated: f64 = try_join_all(shares).await?.iter().flatten().sum();
    let took = begun.elapsed();
    let [second] = cluster.members[leader].numbers::<1>("revision").await?;
    let pause = took.min(sizes.idle_max);
    sleep(pause).await;
    let [third] = cluster.members[leader].numbers::<1>("revision").await?;

    let grown = cluster.memory("RssAnon")?.iter().sum::<f64>() - before;
    let live = try_join_all(cluster.members.iter_mut().map(|member| member.numbers::<1>("live"))).await?;
    let live: f64 = live.iter().flatten().sum();
    let rate = count as f64 / took.as_secs_f64();
    lines.extend([
        (format!("time to start {count}"), format!("{took:.1?}, {rate:.0}/s; {repeated} calls were repeated")),
        ("anonymous RSS for each".into(), format!("{:.0} B; {:.0} MB for {live} alive", grown / live, grown / 1e6)),
        ("store writes while they start".into(), format!("{} in {took:.1?}", second - first)),
        ("store writes while idle".into(), format!("{} in {pause:.1?}", third - second)),
    ]);
    if live != count as f64 {
        return Err(format!("{live} of {count} entities are alive; a member may have lost its lease").into());
    }
    Ok(())
}

async fn idle(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    for (nodes, title) in [(NODES, "the largest of three servers"), (1, "a server alone")] {
        let mut cluster = Cluster::start(nodes, LEASE_DEFAULT).await?;
        cluster.balanced().await?;
        sleep(sizes.rest).await;
        let largest_mb = |field: &str| cluster.memory(field).map(|bytes| quantile(bytes, 1.0) / 1e6);
        let result = format!("RSS {:.1} MB, anonymous {:.1} MB", largest_mb("VmRSS")?, largest_mb("RssAnon")?);
        lines.push((format!("{title}, after {:?}", sizes.rest), result));
    }
    Ok(())
}

async fn start(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut times = Vec::new();
    for _ in 0..sizes.starts {
        let begun = Instant::now();
        let cluster = Cluster::start(NODES, LEASE_DEFAULT).await?;
        times.push(begun.elapsed().as_secs_f64());
        drop(cluster);
    }
    lines.push(("three new peers, until every `start()` has returned".into(), spread(&times, "starts")));
    Ok(())
}

/// Formats the median and the maximum.
fn spread(seconds: &[f64], samples: &str) -> String {
    let [p50, max] = [0.5, 1.0].map(|q| quantile(seconds.iter().copied(), q) * 1e3);
    format!("p50 {p50:.0} ms, max {max:.0} ms ({samples}: {})", seconds.len())
}

/// Returns the value at the fraction `q` of the sorted values. There must be at least one.
fn quantile(values: impl IntoIterator<Item = f64>, q: f64) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[((values.len() as f64 * q) as usize).min(values.len() - 1)]
}
