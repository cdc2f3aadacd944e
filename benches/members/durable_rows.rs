//! The rows `hot`, `saves`, `transfers`, `one-key`, `alarms` and `topics`. `main.rs` describes their method.

use std::time::{Duration, Instant};

use phalanx::actors::LEASE_DEFAULT;
use tokio::time::sleep;

use crate::bank::OPENING_CENTS;
use crate::cluster::Cluster;
use crate::durable::{CHAIN_WAIT, DUE_WITHIN, HOT_WAIT, STATE_BYTES};
use crate::member::IDLE_TIMEOUT;
use crate::postgres::Postgres;
use crate::{Lines, NODES, Result, Sizes, quantile, spread};

const HOT_CALLERS: usize = 300;
const SAVING_CALLERS: usize = 256;
/// PostgreSQL may be faster with fewer clients than there are callers.
const POSTGRES_CLIENTS: [usize; 3] = [SAVING_CALLERS, 64, 16];
/// Clients of one row wait for its lock, so few are fastest.
const ONE_ROW_CLIENTS: [usize; 3] = [8, 2, 1];
const CREDIT_TIMEOUT: Duration = Duration::from_secs(120);
const CREDIT_POLL: Duration = Duration::from_millis(10);
/// Short, so that no entity is in memory when its alarm is due. Looking for idle ones that often costs some CPU time.
const ALARMS_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many entities get their alarms with one command for each member, which must end within the reply's timeout.
const SCHEDULED_AT_ONCE: usize = 30_000;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_POLL: Duration = Duration::from_millis(100);
/// The pause before each event.
const EVENT_PAUSE: Duration = Duration::from_millis(100);

pub async fn hot(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start_durable(NODES, IDLE_TIMEOUT).await?;
    let leader = cluster.balanced().await?.leader;
    let caller = &mut cluster.members[(leader + 1) % NODES];
    let host = (leader + 2) % NODES;

    let mut samples: [Vec<[f64; 3]>; 2] = Default::default();
    for turn in 0..=sizes.turns {
        for (callers, samples) in [0, HOT_CALLERS].into_iter().zip(&mut samples) {
            let sample = caller.numbers::<3>(&format!("hot {callers} {} {host}", sizes.asks[0])).await?;
            samples.extend((turn > 0).then_some(sample));
        }
    }

    let medians_us = |turns: Vec<[f64; 3]>| [0, 1].map(|at| quantile(turns.iter().map(|turn| turn[at]), 0.5) / 1e3);
    let [alone, beside] = samples.map(medians_us);
    let describe = |[p50, p99]: [f64; 2]| format!("p50 {p50:.0} µs, p99 {p99:.0} µs");
    lines.extend([
        ("an idle key, alone".into(), describe(alone)),
        (format!("beside {HOT_CALLERS} callers of a key that awaits {HOT_WAIT:?}"), describe(beside)),
        ("beside ÷ alone".into(), format!("p50 {:.2}×, p99 {:.2}×", beside[0] / alone[0], beside[1] / alone[1])),
    ]);

    let [seconds, failed] = caller.numbers::<2>(&format!("chains {} {host}", sizes.chains)).await?;
    let title = format!("{} chains A → B → C, {CHAIN_WAIT:?} for each step", sizes.chains);
    lines.push((title, format!("all ended after {:.0} ms; {failed} failed", seconds * 1e3)));
    Ok(())
}

pub async fn saves(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let create = format!(
        "create table saves (id int primary key, updates bigint, payload text); \
         insert into saves select id, 0, repeat('0', {STATE_BYTES}) from generate_series(0, {SAVING_CALLERS} - 1) as id"
    );
    let script = format!(
        "\\set digit random(1, 9)\n\
         update saves set updates = updates + 1, payload = repeat(:digit, {STATE_BYTES}) where id = :client_id;\n"
    );
    let postgres = Postgres::start(SAVING_CALLERS, &create, &script).await?;
    let mut cluster = Cluster::start_durable(NODES, IDLE_TIMEOUT).await?;
    cluster.balanced().await?;

    let turn = async || totals(&mut cluster, "save", SAVING_CALLERS, &(sizes.save_seconds * 1_000).to_string()).await;
    compare(&format!("{STATE_BYTES} bytes"), "saves", turn, postgres, POSTGRES_CLIENTS, sizes, lines).await
}

pub async fn transfers(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let accounts = sizes.accounts;
    let script = format!(
        "\\set payer random(0, {accounts} - 1)\n\
         \\set payee (:payer + random(1, {accounts} - 1)) % {accounts}\n\
         update accounts set cents = cents + case when id = :payer then -1 else 1 end where id in (:payer, :payee);\n"
    );
    let (mut cluster, postgres) = start_banks(accounts, &script).await?;
    totals::<0>(&mut cluster, "bank open", accounts, "").await?;

    let turn = async || bank_turn(&mut cluster, "bank pay", accounts, sizes).await;
    let title = format!("{accounts} accounts, until credited");
    compare(&title, "transfers", turn, postgres, POSTGRES_CLIENTS, sizes, lines).await
}

pub async fn one_key(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let (mut cluster, postgres) =
        start_banks(sizes.accounts, "update accounts set cents = cents + 1 where id = 0;\n").await?;

    let turn = async || bank_turn(&mut cluster, "bank credit", 1, sizes).await;
    compare("one hot key", "updates", turn, postgres, ONE_ROW_CLIENTS, sizes, lines).await
}

async fn start_banks(accounts: usize, script: &str) -> Result<(Cluster, Option<Postgres>)> {
    // With room in each page, an update does not touch the index.
    let create = format!(
        "create table accounts (id int primary key, cents bigint check (cents >= 0)) with (fillfactor = 70); \
         insert into accounts select id, {OPENING_CENTS} from generate_series(0, {accounts} - 1) as id; \
         analyze accounts"
    );
    let postgres = Postgres::start(SAVING_CALLERS, &create, script).await?;

    let mut cluster = Cluster::start_bank(NODES).await?;
    cluster.balanced().await?;
    Ok((cluster, postgres))
}

/// Returns the rate at which the calls of `command` are credited to the accounts, and the number of failed calls.
async fn bank_turn(cluster: &mut Cluster, command: &str, accounts: usize, sizes: &Sizes) -> Result<[f64; 2]> {
    let [saved_before] = totals(cluster, "bank saved", accounts, "").await?;
    let handled_before = handled_credits(cluster).await?;

    let begun = Instant::now();
    let [acknowledged, failed] =
        totals(cluster, command, SAVING_CALLERS, &format!("{accounts} {}", sizes.save_seconds)).await?;
    while begun.elapsed() < CREDIT_TIMEOUT {
        // Reading all accounts meanwhile would slow the credits down.
        if handled_credits(cluster).await? - handled_before >= acknowledged {
            let seconds = begun.elapsed().as_secs_f64();
            let [saved] = totals(cluster, "bank saved", accounts, "").await?;
            if saved - saved_before >= acknowledged {
                return Ok([acknowledged / seconds, failed]);
            }
        }
        sleep(CREDIT_POLL).await;
    }
    Err(format!("some of {acknowledged} credits are not saved after {CREDIT_TIMEOUT:?}").into())
}

async fn handled_credits(cluster: &mut Cluster) -> Result<f64> {
    Ok(cluster.ask_each::<1>(|_| "bank handled".into()).await?.iter().flatten().sum())
}

/// Sends each member `command`, its share of `0..count`, and `rest`. Returns the sums of the replies.
async fn totals<const N: usize>(cluster: &mut Cluster, command: &str, count: usize, rest: &str) -> Result<[f64; N]> {
    let command = |at| {
        let [from, to] = share(count, at);
        format!("{command} {from} {to} {rest}")
    };
    let replies = cluster.ask_each::<N>(command).await?;
    Ok(std::array::from_fn(|at| replies.iter().map(|reply| reply[at]).sum()))
}

/// Alternates between pgbench and `turn`, which returns a rate and the number of failed calls.
async fn compare(
    title: &str,
    unit: &str,
    mut turn: impl AsyncFnMut() -> Result<[f64; 2]>,
    postgres: Option<Postgres>,
    clients: [usize; 3],
    sizes: &Sizes,
    lines: &mut Lines,
) -> Result<()> {
    // This turn warms up, as the first seconds of each pgbench do.
    let [_, mut all_failed] = turn().await?;
    let mut rates = Vec::new();
    let mut postgres_rates = clients.map(|_| Vec::new());
    for _ in 0..sizes.save_turns {
        let [rate, failed] = turn().await?;
        rates.push(rate);
        all_failed += failed;

        let Some(postgres) = &postgres else { continue };
        for (clients, rates) in clients.into_iter().zip(&mut postgres_rates) {
            rates.push(postgres.transactions_per_second(clients, sizes.save_seconds).await?);
        }
    }

    let ours = quantile(rates, 0.5);
    let title = format!("`Entity`, {SAVING_CALLERS} callers, {title}");
    lines.push((title, format!("{ours:.0} {unit}/s; {all_failed} calls failed")));
    let Some(postgres) = postgres else {
        lines.push(("PostgreSQL".into(), "skipped: the Debian package `postgresql` is not installed".into()));
        return Ok(());
    };

    let theirs = postgres_rates.map(|rates| quantile(rates, 0.5));
    for (clients, rate) in clients.into_iter().zip(theirs) {
        lines.push((format!("PostgreSQL {}, {clients} clients", postgres.release), format!("{rate:.0} {unit}/s")));
    }
    lines.push(("`Entity` ÷ PostgreSQL's best".into(), format!("{:.2}×", ours / quantile(theirs, 1.0))));
    Ok(())
}

pub async fn alarms(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start_durable(NODES, ALARMS_IDLE_TIMEOUT).await?;
    cluster.balanced().await?;
    lines.push(("idle, without alarms".into(), idle_cost(&cluster, sizes).await?));

    let [entities, each] = sizes.alarms;
    let begun = Instant::now();
    let mut repeated = 0.0;
    for first in (0..entities).step_by(SCHEDULED_AT_ONCE) {
        let command = |at| {
            let [from, to] = share(SCHEDULED_AT_ONCE.min(entities - first), at);
            format!("schedule {} {} {each}", first + from, first + to)
        };
        repeated += cluster.ask_each::<1>(command).await?.iter().flatten().sum::<f64>();
    }
    let title = format!("time to give {entities} entities {each} alarms each");
    lines.push((title, format!("{:.1?}; {repeated} calls were repeated", begun.elapsed())));

    until_entities_stopped(&mut cluster).await?;
    lines.push((format!("idle, with {} pending alarms", entities * each), idle_cost(&cluster, sizes).await?));

    let leader = cluster.balanced().await?.leader;
    let victim = cluster.members[(leader + 2) % NODES].id()?;
    let caller = &mut cluster.members[(leader + 1) % NODES];
    let rounds = [
        (format!("lateness of {} more that are due within {DUE_WITHIN:?}", sizes.due), String::new()),
        (format!("the same, right after a follower is killed, lease {LEASE_DEFAULT:?}"), victim.to_string()),
    ];
    for (title, victim) in rounds {
        let seconds = caller.numbers::<3>(&format!("due {} {} {victim}", sizes.due, sizes.rest.as_millis())).await?;
        let [p50, p99, max] = seconds.map(|seconds| seconds * 1e3);
        lines.push((title, format!("p50 {p50:.0} ms, p99 {p99:.0} ms, max {max:.0} ms")));
    }
    Ok(())
}

pub async fn topics(sizes: &Sizes, lines: &mut Lines) -> Result<()> {
    let mut cluster = Cluster::start_durable(NODES, IDLE_TIMEOUT).await?;
    cluster.balanced().await?;
    lines.push(("idle, without subscribers".into(), idle_cost(&cluster, sizes).await?));

    let subscribers = |at| {
        let [from, to] = share(sizes.subscribers, at);
        to - from
    };
    cluster.ask_each::<0>(|at| format!("subscribe {}", subscribers(at))).await?;
    lines.push((format!("idle, with {} subscribers", sizes.subscribers), idle_cost(&cluster, sizes).await?));

    let mut seconds = Vec::new();
    for publisher in (0..NODES).cycle().take(NODES * sizes.turns) {
        sleep(EVENT_PAUSE).await;
        cluster.members[publisher].ask("publish").await?;
        let slowest = cluster.ask_each::<1>(|at| format!("received {}", subscribers(at))).await?;
        seconds.push(quantile(slowest.concat(), 1.0));
    }
    lines.push(("from publishing until all have the event".into(), spread(&seconds, "events")));
    Ok(())
}

/// Describes the summed CPU time and memory of members that are left alone.
async fn idle_cost(cluster: &Cluster, sizes: &Sizes) -> Result<String> {
    sleep(sizes.rest).await;

    let begun = Instant::now();
    let before = cluster.cpu_seconds()?;
    sleep(2 * sizes.rest).await;
    let percent = 100.0 * (cluster.cpu_seconds()? - before) / begun.elapsed().as_secs_f64();

    let anonymous_mb = cluster.memory("RssAnon")?.iter().sum::<f64>() / 1e6;
    Ok(format!("{percent:.1} % of one CPU and {anonymous_mb:.0} MB anonymous RSS, for all {NODES} members"))
}

async fn until_entities_stopped(cluster: &mut Cluster) -> Result<()> {
    let begun = Instant::now();
    loop {
        let live = cluster.ask_each::<1>(|_| "live".into()).await?.concat();
        if live.iter().all(|live| *live == 0.0) {
            return Ok(());
        }
        if begun.elapsed() > STOP_TIMEOUT {
            return Err(format!("the members still have {live:?} entities after {STOP_TIMEOUT:?}").into());
        }
        sleep(STOP_POLL).await;
    }
}

/// Returns the start and the end of one member's part of `0..count`.
fn share(count: usize, member: usize) -> [usize; 2] {
    [count * member / NODES, count * (member + 1) / NODES]
}
