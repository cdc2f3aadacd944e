//! `phalanx bench api`: measures the API of a running cluster, in a temporary namespace.
//!
//! ```text
//! create, get, patch   each of N objects, with C concurrent clients
//! list                 all of them at once, repeatedly
//! watch, event         W watches, and the latency of a change to each of them
//! operator-create      the same as create and get, but with a pod's token, HTTP/2 and protobuf
//! operator-get
//! ```
//! It touches no other namespace, and deletes its own unless `--keep` is given. Server resource usage comes from the
//! standard `/metrics`, so other API servers can be measured for comparison.
//!
//! The client often shares the CPU with the server. So it connects before it measures, and does not parse a response
//! that it times.

mod objects;
mod operator;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures::StreamExt;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use phalanx_cli_base::client::{ApiClient, Connection, JSON, MERGE_PATCH, Payload};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{complain, print};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

pub use self::objects::ObjectKind;
use self::objects::{PREFIX, name};
use self::operator::{Operator, PROTOBUF};
use super::percentile;
use super::results::{Used, known, mib, per_second, rounded};
use crate::profile;

/// The number of list requests, and how many run concurrently.
const LISTS: u32 = 20;
const LISTERS: u32 = 2;
/// The number of changes that all watchers observe.
const CHANGES: u32 = 20;
/// An event that takes longer counts as lost.
const EVENT_DEADLINE: Duration = Duration::from_secs(60);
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

    /// Kind of the objects
    #[arg(long, value_enum, default_value = "configmaps")]
    pub kind: ObjectKind,

    /// Let the scheduler place the pods of --kind pods; their image does not exist
    #[arg(long)]
    pub schedule: bool,

    /// Send this many times the usual number of gets, lists and events
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub repeat: u32,

    /// Use the existing namespace of --namespace, and delete nothing
    #[arg(long)]
    pub keep: bool,

    /// Measure only this request; except for creates, the objects must exist from an earlier run
    #[arg(long, value_enum, value_name = "REQUEST", requires = "keep")]
    pub only: Option<Request>,

    /// Do not read the server's CPU time and memory, which costs it some of both
    #[arg(long)]
    pub no_metrics: bool,
}

/// The requests that can be measured separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Request {
    /// Create each object.
    Create,
    /// Read each object.
    Get,
    /// Change each object.
    Patch,
    /// List the current objects.
    List,
    /// List with `resourceVersion=0`, which allows a stale result; not measured by default.
    CachedList,
    /// Start the watchers, and send changes to them.
    Event,
    /// Create ConfigMaps as an operator: with a pod's token, HTTP/2 and protobuf; not measured by default.
    OperatorCreate,
    /// Read those ConfigMaps in the same way; not measured by default.
    OperatorGet,
}

/// Runs the command.
pub async fn run(args: ApiArgs, global: &Global) -> Result<(), CliError> {
    raise_file_limit();
    let namespace = match (args.keep, &global.namespace) {
        (false, _) => format!("phalanx-bench-{:08x}", rand::random::<u32>()),
        (true, Some(namespace)) => namespace.clone(),
        (true, None) => return Err(CliError::new("--keep leaves its objects behind; name a namespace with -n")),
    };
    let client = ApiClient::connect(global).await?;
    let mut interrupts = Interrupts::listen()?.or_hang_up()?;
    if !args.keep {
        client.post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await?;
    }
    let progress = Progress::start("Measuring");
    let objects = args.kind.path(&namespace);
    let mut bench = Bench { client: client.clone(), namespace: namespace.clone(), objects, definition: None, args };
    let measured = tokio::select! {
        measured = bench.measure(&progress) => measured,
        code = interrupts.next_exit_code() => Err(CliError::interrupted(code)),
    };
    if !args.keep {
        progress.set(format!("Removing the namespace {namespace}"));
    }
    let removed = tokio::select! {
        removed = bench.clean_up() => removed,
        code = interrupts.next_exit_code() => {
            Err(CliError::Interrupted(format!("interrupted; check that the namespace {namespace} was deleted"), code))
        }
    };
    drop(progress);
    if let (Err(_), Err(error)) = (&measured, &removed) {
        complain(error);
    }
    let rows = measured?;
    print(&if global.json() {
        text::json(&profile::with_marked_rows(rows_json(&rows)))?
    } else {
        rows_text(&rows, args, &client.server) + profile::NOTE
    })?;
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
    namespace: String,
    /// The path of the objects.
    objects: String,
    /// The path of the CustomResourceDefinition, if this run created it.
    definition: Option<String>,
    args: ApiArgs,
}

impl Bench {
    async fn measure(&mut self, progress: &Progress) -> Result<Vec<Row>, CliError> {
        let ApiArgs { objects: count, watchers, clients, kind, repeat, only, .. } = self.args;
        if let Some(request @ (Request::OperatorCreate | Request::OperatorGet)) = only {
            return Ok(vec![self.measure_operator(request).await?]);
        }

        let wanted = |request: Request| only.map_or(request != Request::CachedList, |only| only == request);
        let all = text::counted(count, "object");
        let mut rows = Vec::new();
        if wanted(Request::Create) {
            progress.set(format!("Creating {all}"));
            self.definition = kind.prepare(&self.client, &self.namespace).await?;
            kind.wait_until_served(&self.client, &self.objects).await?;
            let (path, object) = (self.objects.clone(), kind.object(self.args.schedule)?.to_string());
            let create = move |number| Call::create(&path, JSON, object.replacen(PREFIX, &name(number), 1).into());
            rows.push(self.calls("create", count, clients, create).await?);
        }
        if wanted(Request::Get) {
            progress.set(format!("Reading {all}"));
            let path = self.objects.clone();
            let get = move |number: u32| Call::get(format!("{path}/{}", name(number % count)), 0);
            rows.push(self.calls("get", count * repeat, clients, get).await?);
        }
        if wanted(Request::Patch) {
            progress.set(format!("Patching {all}"));
            let (path, change) = (self.objects.clone(), kind.change(&new_value()));
            let patch = move |number| Call::patch(format!("{path}/{}", name(number)), change.clone());
            rows.push(self.calls("patch", count, clients, patch).await?);
        }
        let lists = [(Request::List, "list", ""), (Request::CachedList, "cached-list", "?resourceVersion=0")];
        for (request, what, query) in lists {
            if wanted(request) {
                progress.set(format!("Listing {all}"));
                let path = format!("{}{query}", self.objects);
                let bytes_min = complete_list_bytes(&self.read(&path, JSON).await?, count)?;
                rows.push(
                    self.calls(what, LISTS * repeat, LISTERS, move |_| Call::get(path.clone(), bytes_min)).await?,
                );
            }
        }
        if wanted(Request::Event) && watchers > 0 {
            let all = text::counted(watchers, "watcher");
            progress.set(format!("Starting {all}"));
            let mut watching = Watchers::new(watchers);
            rows.push(self.row("watch", watching.start_watches(self)).await?);
            progress.set(format!("Sending changes to {all}"));
            let sender = Sender::open(&self.client).await?;
            rows.push(self.row("event", watching.measure_events(self, sender)).await?);
        }
        Ok(rows)
    }

    async fn measure_operator(&self, request: Request) -> Result<Row, CliError> {
        let ApiArgs { objects: count, clients, kind, repeat, .. } = self.args;
        if kind != ObjectKind::Configmaps {
            return Err(CliError::new("an operator's requests are measured only with --kind configmaps"));
        }

        if request == Request::OperatorCreate {
            operator::install(&self.client, &self.namespace).await?;
        }
        let operator = Operator::connect(&self.client, &self.namespace).await?;
        let senders = (0..clients).map(|_| Sender::Operator(operator.clone())).collect();
        let path = self.objects.clone();

        if request == Request::OperatorCreate {
            let config_map = operator::config_maps()?;
            let create = move |number| Call::create(&path, PROTOBUF, config_map(number));
            self.calls_from(senders, "operator-create", count, create).await
        } else {
            let get = move |number: u32| Call::get(format!("{path}/{}", operator::name(number % count)), 0);
            self.calls_from(senders, "operator-get", count * repeat, get).await
        }
    }

    /// Measures one call for each number below `count`, `concurrency` at a time.
    async fn calls<C>(&self, what: &'static str, count: u32, concurrency: u32, call: C) -> Result<Row, CliError>
    where
        C: Fn(u32) -> Call + Clone + Send + 'static,
    {
        let senders = (0..concurrency.min(count)).map(|_| Sender::open(&self.client));
        self.calls_from(futures::future::try_join_all(senders).await?, what, count, call).await
    }

    /// Measures one call for each number below `count`. Each sender has one in progress at a time.
    async fn calls_from<C>(
        &self,
        senders: Vec<Sender>,
        what: &'static str,
        count: u32,
        call: C,
    ) -> Result<Row, CliError>
    where
        C: Fn(u32) -> Call + Clone + Send + 'static,
    {
        let work = async move {
            let next = Arc::new(AtomicU32::new(0));
            let mut tasks = JoinSet::new();
            for mut sender in senders {
                let (next, call) = (Arc::clone(&next), call.clone());
                tasks.spawn(async move {
                    let mut latencies = Vec::new();
                    loop {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= count {
                            return Ok::<_, CliError>(latencies);
                        }
                        let request = call(number);
                        let begun = Instant::now();
                        request.send(&mut sender).await?;
                        latencies.push(begun.elapsed());
                    }
                });
            }
            let mut all = Vec::with_capacity(count as usize);
            while let Some(done) = tasks.join_next().await {
                all.extend(done.map_err(CliError::new)??);
            }
            Ok::<_, CliError>(all)
        };
        self.row(what, work).await
    }

    /// Measures `work`, which returns the latency of each request.
    async fn row(
        &self,
        what: &'static str,
        work: impl Future<Output = Result<Vec<Duration>, CliError>>,
    ) -> Result<Row, CliError> {
        let before = self.used().await?;
        let begun = Instant::now();
        let mut each = work.await?;
        let took = begun.elapsed();
        let after = self.used().await?;
        each.sort();
        let cpu_s = before.zip(after).map(|(before, after)| after.cpu_s - before.cpu_s);
        Ok(Row { what, took, each, cpu_s, memory_bytes: after.map(|used| used.memory_bytes) })
    }

    /// Returns the server's resource usage, or `None` if it is not wanted or not exposed to this user.
    async fn used(&self) -> Result<Option<Used>, CliError> {
        if self.args.no_metrics {
            return Ok(None);
        }
        match self.read("/metrics", "text/plain").await {
            Ok(text) => Ok(Used::parse(&String::from_utf8_lossy(&text))),
            Err(CliError::Server { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn read(&self, path: &str, accept: &str) -> Result<Vec<u8>, CliError> {
        let mut stream = self.client.stream(path, accept).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.next().await {
            bytes.extend_from_slice(&chunk?);
        }
        Ok(bytes)
    }

    /// Deletes what this run created.
    async fn clean_up(&self) -> Result<(), CliError> {
        if self.args.keep {
            return Ok(());
        }
        let Self { client, namespace, .. } = self;
        let path = format!("/api/v1/namespaces/{namespace}");
        client.delete(&path, &json!({})).await?;
        if let Some(definition) = &self.definition {
            client.delete(definition, &json!({})).await?;
        }
        let begun = Instant::now();
        while client.find(&path).await?.is_some() {
            if begun.elapsed() > REMOVAL_DEADLINE {
                return Err(CliError::new(format!("the cluster is still removing the namespace {namespace}")));
            }
            tokio::time::sleep(REMOVAL_POLL).await;
        }
        Ok(())
    }
}

/// Who sends a [`Call`].
enum Sender {
    /// The kubeconfig's user.
    User(Box<Connection>),
    Operator(Operator),
}

impl Sender {
    async fn open(client: &ApiClient) -> Result<Sender, CliError> {
        Ok(Sender::User(Box::new(Connection::open(client).await?)))
    }
}

/// One timed request.
struct Call {
    method: &'static str,
    path: String,
    payload: Payload<'static>,
    /// A shorter response is incomplete.
    bytes_min: usize,
}

impl Call {
    fn get(path: String, bytes_min: usize) -> Call {
        Call { method: "GET", path, payload: Payload::default(), bytes_min }
    }

    fn create(path: &str, media_type: &'static str, body: Vec<u8>) -> Call {
        Call { method: "POST", path: path.to_owned(), payload: Payload { media_type, body }, bytes_min: 0 }
    }

    fn patch(path: String, body: Vec<u8>) -> Call {
        Call { method: "PATCH", path, payload: Payload { media_type: MERGE_PATCH, body }, bytes_min: 0 }
    }

    /// Sends the request, and reads the response to its end without keeping it.
    async fn send(self, sender: &mut Sender) -> Result<(), CliError> {
        let Call { method, path, payload, bytes_min } = self;
        let mut pieces = match sender {
            Sender::User(connection) => connection.send(method, &path, payload).await?,
            Sender::Operator(operator) => operator.send(method, &path, payload).await?,
        };
        let mut bytes = 0;
        while let Some(piece) = pieces.next().await {
            bytes += piece?.len();
        }
        if bytes < bytes_min {
            return Err(CliError::new(format!("{path} is incomplete: {bytes} bytes instead of at least {bytes_min}")));
        }
        Ok(())
    }
}

/// Returns a value that no object has yet, because servers skip a write that changes nothing.
fn new_value() -> String {
    format!("{:08x}", rand::random::<u32>())
}

/// Checks that a list has all `count` objects. Returns a size that a list with one object less does not reach, so that
/// later lists need no parsing.
fn complete_list_bytes(body: &[u8], count: u32) -> Result<usize, CliError> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
    }
    let List { items } = serde_json::from_slice::<List>(body)?;
    let found = items.iter().filter(|item| item.metadata.name.starts_with(PREFIX)).count();
    if found != count as usize {
        return Err(CliError::new(format!("the server listed {found} of the benchmark's objects instead of {count}")));
    }
    Ok(body.len() - body.len() / items.len().max(1) / 2)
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
    /// Distinguishes the changes of this run from earlier ones.
    series: String,
    /// Has a slot for each watcher, so that none blocks while reporting.
    reports: mpsc::Sender<Report>,
    received: mpsc::Receiver<Report>,
    tasks: JoinSet<()>,
}

impl Watchers {
    fn new(watchers: u32) -> Watchers {
        let (reports, received) = mpsc::channel(watchers as usize);
        Watchers { watchers, series: new_value(), reports, received, tasks: JoinSet::new() }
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
            let (series, reports) = (self.series.clone(), self.reports.clone());
            self.tasks.spawn(async move {
                if let Err(error) = watch(&client, &path, &series, &permits, &reports).await {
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
    async fn measure_events(&mut self, bench: &Bench, mut sender: Sender) -> Result<Vec<Duration>, CliError> {
        let mut latencies = Vec::new();
        for number in 0..CHANGES * bench.args.repeat {
            let change = bench.args.kind.change(&marker(&self.series, number));
            let call = Call::patch(format!("{}/{}", bench.objects, name(0)), change);
            let begun = Instant::now();
            call.send(&mut sender).await?;
            for _ in 0..self.watchers {
                if let Seen::Change(at) = self.next().await? {
                    latencies.push(at.saturating_duration_since(begun));
                }
            }
        }
        Ok(latencies)
    }
}

/// Returns the value that identifies a change among the events that the cluster causes itself.
fn marker(series: &str, number: u32) -> String {
    format!("{series}-{number:05}")
}

/// Runs one watch. Reports when it has started, and each change of the series.
async fn watch(
    client: &ApiClient,
    path: &str,
    series: &str,
    permits: &Semaphore,
    reports: &mpsc::Sender<Report>,
) -> Result<(), CliError> {
    let (_connection, mut stream) = {
        let _permit = permits.acquire().await.map_err(CliError::new)?;
        let begun = Instant::now();
        let mut connection = Connection::open(client).await?;
        let stream = connection.send("GET", path, Payload::default()).await?;
        if reports.send(Ok(Seen::Begun(begun.elapsed()))).await.is_err() {
            return Ok(());
        }
        (connection, stream)
    };
    let mut seen = 0;
    let mut line = Vec::new();
    while let Some(chunk) = stream.next().await {
        let (chunk, at) = (chunk?, Instant::now());
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                continue;
            }
            let is_change = std::str::from_utf8(&line).is_ok_and(|line| line.contains(&marker(series, seen)));
            seen += u32::from(is_change);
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
    use clap::FromArgMatches;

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
        let matches = ApiArgs::augment_args(clap::Command::new("api")).get_matches_from(["api"]);
        let args = ApiArgs::from_arg_matches(&matches).unwrap();
        let text = rows_text(&[row(Some(0.2)), row(None)], args, "https://h:1");
        let cells = |line: usize| text.lines().nth(line).unwrap().split_whitespace().collect::<Vec<_>>();
        assert_eq!(cells(1), ["get", "100", "50", "50.00", "99.00", "2.000", "3"]);
        assert_eq!(cells(2)[5..], ["?", "?"], "the server exposes no metrics");
    }

    #[test]
    fn a_list_that_lacks_an_object_is_detected_by_its_count_and_by_its_size() {
        let list = |count: u32| {
            let items: Vec<Value> = (0..count).map(|number| json!({"metadata": {"name": name(number)}})).collect();
            json!({ "items": items }).to_string().into_bytes()
        };
        let bytes_min = complete_list_bytes(&list(100), 100).unwrap();
        assert!(list(99).len() < bytes_min && bytes_min < list(100).len());
        assert!(complete_list_bytes(&list(99), 100).is_err());
    }
}
