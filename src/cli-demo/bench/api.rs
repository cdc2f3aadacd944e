//! `phalanx bench api`: measures the API of a running cluster, in a temporary namespace.
//!
//! ```text
//! create, get, patch   each of N ConfigMaps, with C concurrent clients
//! list                 all of them at once, repeatedly
//! watch, event         W watches, and the latency of a change to each of them
//! ```
//! It touches no other namespace, and always deletes its own. Server resource usage comes from the standard `/metrics`,
//! so other API servers can be measured for comparison.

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

/// The number of list requests, and how many run concurrently.
const LISTS: u32 = 20;
const LISTERS: u32 = 2;
/// The number of changes that all watchers observe.
const CHANGES: u32 = 20;
/// An event that takes longer counts as lost.
const EVENT_DEADLINE: Duration = Duration::from_secs(60);
/// The size of each object's data, like a small configuration file.
const VALUE_BYTES: usize = 256;
/// Timeout and polling interval for deleting the namespace.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(600);
const REMOVAL_POLL: Duration = Duration::from_millis(200);

/// Arguments of `phalanx bench api`.
#[derive(Args, Clone, Copy, Debug)]
pub struct ApiArgs {
    /// Number of objects to create, read, patch and list
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub objects: u32,

    /// Number of watchers; each needs a connection, so raise the open file limit (`ulimit -n`) on server and client
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub watchers: u32,

    /// Number of concurrent requests
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub clients: u32,
}

/// Runs the command.
pub async fn run(args: ApiArgs, global: &Global) -> Result<(), CliError> {
    raise_file_limit();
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
            Err(CliError::Interrupted(format!("interrupted; check that the namespace {namespace} was deleted"), code))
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

/// Raises the open file limit, because each watch needs a connection.
fn raise_file_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < hard
    {
        // If this fails, the benchmark still works with fewer watchers.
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

/// Returns the server's resource usage, or `None` if it is not exposed to this user.
async fn used(client: &ApiClient) -> Result<Option<Used>, CliError> {
    match read_body(client, "/metrics", "text/plain").await {
        Ok(text) => Ok(Used::parse(&String::from_utf8_lossy(&text))),
        Err(CliError::Server { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a response without parsing it, which would add client time to the measurement.
async fn read_body(client: &ApiClient, path: &str, accept: &str) -> Result<Vec<u8>, CliError> {
    let mut stream = client.stream(path, accept).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next().await {
        bytes.extend_from_slice(&chunk?);
    }
    Ok(bytes)
}

/// The results for one kind of request.
struct Row {
    what: &'static str,
    took: Duration,
    /// The latencies, sorted.
    each: Vec<Duration>,
    /// The server's CPU time for all requests.
    cpu_s: Option<f64>,
    /// The server's memory afterwards.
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
            read_body(&client, &format!("{path}/{}", name(number)), JSON).await.map(drop)
        };
        rows.push(self.row("get", self.each(objects, clients, get)).await?);
        progress.set(format!("Patching {all}"));
        let patch = |client: ApiClient, path: String, number: u32| async move {
            let change = json!({"data": {"changed": "yes"}});
            client.patch(&format!("{path}/{}", name(number)), MERGE_PATCH, &change).await.map(drop)
        };
        rows.push(self.row("patch", self.each(objects, clients, patch)).await?);
        progress.set(format!("Listing {all}"));
        let list = |client: ApiClient, path: String, _| async move { read_body(&client, &path, JSON).await.map(drop) };
        rows.push(self.row("list", self.each(LISTS, LISTERS, list)).await?);
        if watchers > 0 {
            let all = text::counted(watchers, "watcher");
            progress.set(format!("Starting {all}"));
            let mut watching = Watchers::new(watchers);
            rows.push(self.row("watch", watching.start_watches(self)).await?);
            progress.set(format!("Sending changes to {all}"));
            rows.push(self.row("event", watching.measure_events(self)).await?);
        }
        Ok(rows)
    }

    /// Measures `work`, which returns the latency of each request.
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

    /// Sends a request for each number below `count`, `concurrency` at a time.
    async fn each<S, F>(&self, count: u32, concurrency: u32, send: S) -> Result<Vec<Duration>, CliError>
    where
        S: Fn(ApiClient, String, u32) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), CliError>> + Send + 'static,
    {
        let next = Arc::new(AtomicU32::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..concurrency.min(count) {
            let (next, send) = (Arc::clone(&next), send.clone());
            let (client, path) = (self.client.clone(), self.objects.clone());
            tasks.spawn(async move {
                let mut latencies = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return Ok::<_, CliError>(latencies);
                    }
                    let begun = Instant::now();
                    send(client.clone(), path.clone(), number).await?;
                    latencies.push(begun.elapsed());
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

/// A report from a watcher.
enum Seen {
    /// The watch has started; the value is how long that took.
    Begun(Duration),
    /// The object has changed.
    Change(Instant),
}

type Report = Result<Seen, CliError>;

/// The running watchers. Dropping this stops them.
struct Watchers {
    watchers: u32,
    /// Has a slot for each watcher, so that none blocks while reporting.
    reports: mpsc::Sender<Report>,
    received: mpsc::Receiver<Report>,
    tasks: JoinSet<()>,
}

impl Watchers {
    fn new(watchers: u32) -> Watchers {
        let (reports, received) = mpsc::channel(watchers as usize);
        Watchers { watchers, reports, received, tasks: JoinSet::new() }
    }

    async fn next(&mut self) -> Report {
        let received = tokio::time::timeout(EVENT_DEADLINE, self.received.recv()).await;
        let late = || CliError::new(format!("a watcher received no event for {} s", EVENT_DEADLINE.as_secs()));
        received.ok().flatten().ok_or_else(late)?
    }

    /// Starts the watches and returns how long each took.
    async fn start_watches(&mut self, bench: &Bench) -> Result<Vec<Duration>, CliError> {
        let list = bench.client.get(&format!("{}?limit=1", bench.objects)).await?;
        let from = text::str_at(&list, "/metadata/resourceVersion");
        let path = format!("{}{}", bench.objects, text::query(&[("watch", "1"), ("resourceVersion", from)]));
        let permits = Arc::new(Semaphore::new(bench.args.clients as usize));
        for _ in 0..self.watchers {
            let (client, path, permits) = (bench.client.clone(), path.clone(), Arc::clone(&permits));
            let reports = self.reports.clone();
            self.tasks.spawn(async move {
                if let Err(error) = watch(&client, &path, &permits, &reports).await {
                    // The receiver is gone once the benchmark has ended.
                    let _ = reports.send(Err(error)).await;
                }
            });
        }
        let mut latencies = Vec::with_capacity(self.watchers as usize);
        while latencies.len() < self.watchers as usize {
            if let Seen::Begun(after) = self.next().await? {
                latencies.push(after);
            }
        }
        Ok(latencies)
    }

    /// Changes one object repeatedly, and returns the latency from each request to each watcher.
    async fn measure_events(&mut self, bench: &Bench) -> Result<Vec<Duration>, CliError> {
        let path = format!("{}/{}", bench.objects, name(0));
        let mut latencies = Vec::new();
        for number in 0..CHANGES {
            let change = json!({"data": {"changed": number.to_string()}});
            let begun = Instant::now();
            bench.client.patch(&path, MERGE_PATCH, &change).await?;
            for _ in 0..self.watchers {
                if let Seen::Change(at) = self.next().await? {
                    latencies.push(at.saturating_duration_since(begun));
                }
            }
        }
        Ok(latencies)
    }
}

/// Runs one watch. Reports when it has started, and each change of the first object.
async fn watch(
    client: &ApiClient,
    path: &str,
    permits: &Semaphore,
    reports: &mpsc::Sender<Report>,
) -> Result<(), CliError> {
    let mut stream = {
        let _permit = permits.acquire().await.map_err(CliError::new)?;
        let begun = Instant::now();
        let stream = client.stream(path, JSON).await?;
        if reports.send(Ok(Seen::Begun(begun.elapsed()))).await.is_err() {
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
            // The cluster creates its own objects in every namespace.
            let is_change = String::from_utf8_lossy(&line).contains(&watched);
            line.clear();
            if is_change && reports.send(Ok(Seen::Change(at))).await.is_err() {
                return Ok(());
            }
        }
    }
    Err(CliError::new("the server closed a watch unexpectedly"))
}

fn rows_json(rows: &[Row]) -> Value {
    let row = |row: &Row| {
        let values = json!({
            "count": row.each.len(),
            "per_second": rounded(per_second(row.each.len(), row.took)),
            "p50_ms": rounded(row.percentile_ms(50)),
            "p99_ms": rounded(row.percentile_ms(99)),
            "server_cpu_ms": row.cpu_ms().map(rounded),
            "server_memory_bytes": row.memory_bytes.map(|bytes| bytes as u64),
        });
        (row.what.to_owned(), values)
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
        "{}{objects}, {clients}, {watchers}, against {server}.\n\
         Event latency is the time from sending a change until one watcher receives it.\n\
         CPU time is that server's total divided by the number of requests; other servers are not included.\n",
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
    fn a_row_shows_rate_percentiles_and_cost_per_request() {
        let values = json!({
            "count": 100, "per_second": 50.0, "p50_ms": 50.0, "p99_ms": 99.0, "server_cpu_ms": 2.0, "server_memory_bytes": 3_145_728,
        });
        assert_eq!(rows_json(&[row(Some(0.2))]), json!({ "get": values }));
        let args = ApiArgs { objects: 1, watchers: 0, clients: 1 };
        let text = rows_text(&[row(Some(0.2)), row(None)], args, "https://h:1");
        let cells = |line: usize| text.lines().nth(line).unwrap().split_whitespace().collect::<Vec<_>>();
        assert_eq!(cells(1), ["get", "100", "50", "50.00", "99.00", "2.000", "3"]);
        assert_eq!(cells(2)[5..], ["?", "?"], "the server exposes no metrics");
    }
}
