//! `phalanx bench api`: what the API of a running cluster takes, in a namespace of its own.
//!
//! ```text
//! create, get, patch   each of N ConfigMaps, by C clients at a time
//! list                 all of them at once, again and again
//! watch, event         W watches, and how long a change takes to each of them
//! ```
//! Must never touch another namespace, and removes its own whatever happens. What the server uses is its own word (`/metrics`, which every API
//! server has), so that others can be measured beside it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use phalanx_cli_base::client::{ApiClient, JSON, MERGE_PATCH};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{complain, print};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use serde_json::{Map, Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::percentile;
use super::results::{Used, known, mib, per_second, rounded};

/// How often all objects are listed, and by how many at a time.
const LISTS: u32 = 20;
const LISTERS: u32 = 2;
/// How often an object is changed under the eyes of all watchers.
const CHANGES: u32 = 20;
/// An event that takes longer is lost.
const EVENT_DEADLINE: Duration = Duration::from_secs(60);
/// What each object holds: as much as a small configuration.
const VALUE_BYTES: usize = 256;
/// How long the cluster may take to remove the namespace, and how often it is asked.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(600);
const REMOVAL_POLL: Duration = Duration::from_millis(200);

/// How to measure.
#[derive(Args, Clone, Copy, Debug)]
pub struct ApiArgs {
    /// How many objects are created, read, changed and listed
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub objects: u32,

    /// How many watch them; each needs a connection, for which server and client need a high limit of open files (`ulimit -n`)
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub watchers: u32,

    /// How many requests are sent at a time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub clients: u32,
}

/// Runs the command.
pub async fn run(args: ApiArgs, global: &Global) -> Result<(), CliError> {
    allow_connections();
    let client = ApiClient::connect(global).await?;
    let mut interrupts = Interrupts::listen()?.or_hang_up()?;
    let namespace = format!("phalanx-bench-{:08x}", rand::random::<u32>());
    client.post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await?;
    let progress = Progress::start("Measuring");
    let objects = format!("/api/v1/namespaces/{namespace}/configmaps");
    let bench = Bench { client: client.clone(), objects, args };
    let measured = tokio::select! {
        measured = bench.measure(&progress) => measured,
        code = interrupts.next_exit_code() => Err(CliError::interrupted(code)),
    };
    progress.set(format!("Removing the namespace {namespace}"));
    let removed = tokio::select! {
        removed = remove(&client, &namespace) => removed,
        code = interrupts.next_exit_code() => {
            Err(CliError::Interrupted(format!("interrupted; look whether the namespace {namespace} is gone"), code))
        }
    };
    drop(progress);
    if let (Err(_), Err(error)) = (&measured, &removed) {
        complain(error);
    }
    let rows = measured?;
    print(&if global.json() { text::json(&rows_json(&rows))? } else { rows_text(&rows, args, &client.server) })?;
    removed
}

/// Each watch is a connection, and so an open file: as many as this process may have.
fn allow_connections() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < hard
    {
        // With fewer the benchmark still runs, with fewer watchers.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

async fn remove(client: &ApiClient, namespace: &str) -> Result<(), CliError> {
    let path = format!("/api/v1/namespaces/{namespace}");
    client.delete(&path, &json!({})).await?;
    let begun = Instant::now();
    while client.find(&path).await?.is_some() {
        if begun.elapsed() > REMOVAL_DEADLINE {
            return Err(CliError::new(format!("the cluster is still removing the namespace {namespace}")));
        }
        tokio::time::sleep(REMOVAL_POLL).await;
    }
    Ok(())
}

/// What the server has used; `None` where it does not say, or not to this user.
async fn used(client: &ApiClient) -> Result<Option<Used>, CliError> {
    match whole(client, "/metrics", "text/plain").await {
        Ok(text) => Ok(Used::parse(&String::from_utf8_lossy(&text))),
        Err(CliError::Server { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The bytes of an answer, which nobody takes apart: that would be this program's time.
async fn whole(client: &ApiClient, path: &str, accept: &str) -> Result<Vec<u8>, CliError> {
    let mut stream = client.stream(path, accept).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next().await {
        bytes.extend_from_slice(&chunk?);
    }
    Ok(bytes)
}

/// One kind of request.
struct Row {
    what: &'static str,
    took: Duration,
    /// Sorted.
    each: Vec<Duration>,
    /// Of the server, for all of them.
    cpu_s: Option<f64>,
    /// Of the server, afterwards.
    memory_bytes: Option<f64>,
}

impl Row {
    fn percentile_ms(&self, percent: usize) -> f64 {
        percentile(&self.each, percent).as_secs_f64() * 1e3
    }

    fn cpu_ms(&self) -> Option<f64> {
        Some(self.cpu_s? * 1e3 / self.each.len().max(1) as f64)
    }
}

struct Bench {
    client: ApiClient,
    /// The path of the objects.
    objects: String,
    args: ApiArgs,
}

fn name(number: u32) -> String {
    format!("object-{number:07}")
}

impl Bench {
    async fn measure(&self, progress: &Progress) -> Result<Vec<Row>, CliError> {
        let ApiArgs { objects, watchers, clients } = self.args;
        let mut rows = Vec::new();
        let all = text::counted(objects, "object");
        progress.set(format!("Creating {all}"));
        let value = "x".repeat(VALUE_BYTES);
        let create = move |client: ApiClient, path: String, number: u32| {
            let object = json!({"metadata": {"name": name(number)}, "data": {"value": value}});
            async move { client.post(&path, &object).await.map(drop) }
        };
        rows.push(self.row("create", self.each(objects, clients, create)).await?);
        progress.set(format!("Reading {all}"));
        let get = |client: ApiClient, path: String, number: u32| async move {
            whole(&client, &format!("{path}/{}", name(number)), JSON).await.map(drop)
        };
        rows.push(self.row("get", self.each(objects, clients, get)).await?);
        progress.set(format!("Changing {all}"));
        let patch = |client: ApiClient, path: String, number: u32| async move {
            let change = json!({"data": {"changed": "yes"}});
            client.patch(&format!("{path}/{}", name(number)), MERGE_PATCH, &change).await.map(drop)
        };
        rows.push(self.row("patch", self.each(objects, clients, patch)).await?);
        progress.set(format!("Listing {all}"));
        let list = |client: ApiClient, path: String, _| async move { whole(&client, &path, JSON).await.map(drop) };
        rows.push(self.row("list", self.each(LISTS, LISTERS, list)).await?);
        if watchers > 0 {
            let all = text::counted(watchers, "watcher");
            progress.set(format!("Beginning the watches of {all}"));
            let mut audience = Audience::new(watchers);
            rows.push(self.row("watch", audience.gather(self)).await?);
            progress.set(format!("Changing an object before {all}"));
            rows.push(self.row("event", audience.see_changes(self)).await?);
        }
        Ok(rows)
    }

    /// Measures what `work` does, which tells how long each request took.
    async fn row(
        &self,
        what: &'static str,
        work: impl Future<Output = Result<Vec<Duration>, CliError>>,
    ) -> Result<Row, CliError> {
        let before = used(&self.client).await?;
        let begun = Instant::now();
        let mut each = work.await?;
        let took = begun.elapsed();
        let after = used(&self.client).await?;
        each.sort();
        let cpu_s = before.zip(after).map(|(before, after)| after.cpu_s - before.cpu_s);
        Ok(Row { what, took, each, cpu_s, memory_bytes: after.map(|used| used.memory_bytes) })
    }

    /// Sends a request for each number below `count`, `at_once` at a time.
    async fn each<S, F>(&self, count: u32, at_once: u32, send: S) -> Result<Vec<Duration>, CliError>
    where
        S: Fn(ApiClient, String, u32) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), CliError>> + Send + 'static,
    {
        let next = Arc::new(AtomicU32::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..at_once.min(count) {
            let (next, send) = (Arc::clone(&next), send.clone());
            let (client, path) = (self.client.clone(), self.objects.clone());
            tasks.spawn(async move {
                let mut taken = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return Ok::<_, CliError>(taken);
                    }
                    let begun = Instant::now();
                    send(client.clone(), path.clone(), number).await?;
                    taken.push(begun.elapsed());
                }
            });
        }
        let mut all = Vec::with_capacity(count as usize);
        while let Some(done) = tasks.join_next().await {
            all.extend(done.map_err(CliError::new)??);
        }
        Ok(all)
    }
}

/// What a watcher tells.
enum Seen {
    /// Its watch has begun, after so long.
    Begun(Duration),
    /// The object has changed.
    Change(Instant),
}

type Told = Result<Seen, CliError>;

/// Those who watch, for as long as this is kept.
struct Audience {
    watchers: u32,
    /// With a place for each of them, so that none waits to tell what it has seen.
    says: mpsc::Sender<Told>,
    told: mpsc::Receiver<Told>,
    tasks: JoinSet<()>,
}

impl Audience {
    fn new(watchers: u32) -> Audience {
        let (says, told) = mpsc::channel(watchers as usize);
        Audience { watchers, says, told, tasks: JoinSet::new() }
    }

    async fn next(&mut self) -> Told {
        let told = tokio::time::timeout(EVENT_DEADLINE, self.told.recv()).await;
        let late = || CliError::new(format!("a watcher has seen nothing for {} s", EVENT_DEADLINE.as_secs()));
        told.ok().flatten().ok_or_else(late)?
    }

    /// Begins the watches; gives how long each took.
    async fn gather(&mut self, bench: &Bench) -> Result<Vec<Duration>, CliError> {
        let list = bench.client.get(&format!("{}?limit=1", bench.objects)).await?;
        let from = text::str_at(&list, "/metadata/resourceVersion");
        let path = format!("{}{}", bench.objects, text::query(&[("watch", "1"), ("resourceVersion", from)]));
        let doors = Arc::new(Semaphore::new(bench.args.clients as usize));
        for _ in 0..self.watchers {
            let (client, path, doors) = (bench.client.clone(), path.clone(), Arc::clone(&doors));
            let says = self.says.clone();
            self.tasks.spawn(async move {
                if let Err(error) = watch(&client, &path, &doors, &says).await {
                    // Nobody listens when the benchmark is over.
                    let _ = says.send(Err(error)).await;
                }
            });
        }
        let mut taken = Vec::with_capacity(self.watchers as usize);
        while taken.len() < self.watchers as usize {
            if let Seen::Begun(after) = self.next().await? {
                taken.push(after);
            }
        }
        Ok(taken)
    }

    /// Changes one object again and again; gives how long each watcher had to wait for each change, from when it was asked for.
    async fn see_changes(&mut self, bench: &Bench) -> Result<Vec<Duration>, CliError> {
        let path = format!("{}/{}", bench.objects, name(0));
        let mut taken = Vec::new();
        for number in 0..CHANGES {
            let change = json!({"data": {"changed": number.to_string()}});
            let begun = Instant::now();
            bench.client.patch(&path, MERGE_PATCH, &change).await?;
            for _ in 0..self.watchers {
                if let Seen::Change(at) = self.next().await? {
                    taken.push(at.saturating_duration_since(begun));
                }
            }
        }
        Ok(taken)
    }
}

/// One watch. Tells when it has begun, and of each change of the first object.
async fn watch(client: &ApiClient, path: &str, doors: &Semaphore, says: &mpsc::Sender<Told>) -> Result<(), CliError> {
    let mut stream = {
        let _door = doors.acquire().await.map_err(CliError::new)?;
        let begun = Instant::now();
        let stream = client.stream(path, JSON).await?;
        if says.send(Ok(Seen::Begun(begun.elapsed()))).await.is_err() {
            return Ok(());
        }
        stream
    };
    let watched = name(0);
    let mut line = Vec::new();
    while let Some(chunk) = stream.next().await {
        let (chunk, at) = (chunk?, Instant::now());
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                continue;
            }
            // The cluster makes objects of its own in each namespace.
            let is_change = String::from_utf8_lossy(&line).contains(&watched);
            line.clear();
            if is_change && says.send(Ok(Seen::Change(at))).await.is_err() {
                return Ok(());
            }
        }
    }
    Err(CliError::new("the server ended a watch"))
}

fn rows_json(rows: &[Row]) -> Value {
    let row = |row: &Row| {
        let figures = json!({
            "count": row.each.len(),
            "per_second": rounded(per_second(row.each.len(), row.took)),
            "p50_ms": rounded(row.percentile_ms(50)),
            "p99_ms": rounded(row.percentile_ms(99)),
            "server_cpu_ms": row.cpu_ms().map(rounded),
            "server_memory_bytes": row.memory_bytes.map(|bytes| bytes as u64),
        });
        (row.what.to_owned(), figures)
    };
    Value::Object(rows.iter().map(row).collect::<Map<_, _>>())
}

fn rows_text(rows: &[Row], args: ApiArgs, server: &str) -> String {
    let header = ["REQUEST", "COUNT", "PER SECOND", "P50 MS", "P99 MS", "SERVER CPU MS", "SERVER MEMORY MIB"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    for row in rows {
        table.push(vec![
            row.what.to_owned(),
            row.each.len().to_string(),
            format!("{:.0}", per_second(row.each.len(), row.took)),
            format!("{:.2}", row.percentile_ms(50)),
            format!("{:.2}", row.percentile_ms(99)),
            known(row.cpu_ms(), 3),
            known(row.memory_bytes.map(mib), 0),
        ]);
    }
    let (objects, clients) = (text::counted(args.objects, "object"), text::counted(args.clients, "client"));
    let watchers = text::counted(args.watchers, "watcher");
    format!(
        "{}{objects}, {clients}, {watchers}, of {server}.\n\
         An event is a change that reaches one watcher, from when it was asked for.\n\
         Processor time is that server's for each request, whatever else it does; other servers of the cluster have their own.\n",
        align(&table)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(cpu_s: Option<f64>) -> Row {
        let each = (1..=100).map(Duration::from_millis).collect();
        Row { what: "get", took: Duration::from_secs(2), each, cpu_s, memory_bytes: cpu_s.map(|_| 3_145_728.0) }
    }

    #[test]
    fn a_row_has_its_rate_its_percentiles_and_what_each_request_cost() {
        let figures = json!({
            "count": 100, "per_second": 50.0, "p50_ms": 50.0, "p99_ms": 99.0, "server_cpu_ms": 2.0, "server_memory_bytes": 3_145_728,
        });
        assert_eq!(rows_json(&[row(Some(0.2))]), json!({ "get": figures }));
        let args = ApiArgs { objects: 1, watchers: 0, clients: 1 };
        let text = rows_text(&[row(Some(0.2)), row(None)], args, "https://h:1");
        let cells = |line: usize| text.lines().nth(line).unwrap().split_whitespace().collect::<Vec<_>>();
        assert_eq!(cells(1), ["get", "100", "50", "50.00", "99.00", "2.000", "3"]);
        assert_eq!(cells(2)[5..], ["?", "?"], "the server does not say");
    }
}
