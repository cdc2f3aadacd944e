//! Loads the screen's content: watches pods and nodes, polls tables and leases, and runs commands for text pages.
//!
//! Each feed runs until its task is dropped, and fails over to the next server in the kubeconfig.

use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use phalanx_cli_base::client::{ACCEPT_TABLE, ApiClient, Payload};
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::discovery::Resources;
use phalanx_cli_kubectl::top::{self, METRICS, Used};
use phalanx_objects::HISTORY;
use phalanx_sys::percent;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;

use super::containers;
use super::core::Screen;
use super::page::{ROWS_MAX, Row, Source};
use super::wall::Wall;
use crate::console::machines::Machines;
use crate::failover::observe::{CHANGES_QUEUE, once};

/// Refresh interval of tables and leases.
const TABLE_PERIOD: Duration = Duration::from_secs(2);
/// A slow table waits this multiple of its load time before the next refresh, up to the maximum below.
const TABLE_BACKOFF: u32 = 5;
const TABLE_PERIOD_MAX: Duration = Duration::from_secs(20);
/// Timeout for resource usage, which dead nodes never report.
const USED_DEADLINE: Duration = Duration::from_millis(700);
const STATUS_PERIOD: Duration = Duration::from_millis(500);
/// Refresh interval of leases gathered by a server, which queries every node, and the extra time per node.
const GATHERED_PERIOD: Duration = Duration::from_millis(1_500);
const GATHERED_PERIOD_EACH: Duration = Duration::from_millis(10);
/// Delay before failing over from a lost server.
const RETRY: Duration = Duration::from_millis(100);
/// Delay before retrying a rejected request.
const REFUSED_RETRY: Duration = Duration::from_secs(5);
/// Maximum number of text lines to append at once.
const BATCH_LINES: usize = 500;

/// The shared screen and its start time.
#[derive(Clone)]
pub struct Shown {
    pub screen: Arc<Mutex<Screen>>,
    pub begun: Instant,
}

impl Shown {
    pub fn wall(&self, change: impl FnOnce(&mut Wall, Duration)) {
        change(&mut self.screen.lock().wall, self.begun.elapsed());
    }
}

/// Watches pods or nodes.
pub async fn follow(shown: Shown, global: Global, path: &'static str, pods: bool) {
    let (sender, mut changes) = mpsc::channel(CHANGES_QUEUE);
    let watch = async {
        while !sender.is_closed() {
            let mut pause = RETRY;
            if let Ok(client) = ApiClient::connect(&global).await
                && let Err(error) = once(&client, path, "", &sender, pods).await
            {
                tracing::debug!(%error, path, "restarting the watch");
                if matches!(error, CliError::Server { code: 401 | 403, .. }) {
                    // Otherwise the wall would look like an empty cluster.
                    shown.screen.lock().pages[0].trouble = error.to_string();
                    pause = REFUSED_RETRY;
                }
            }
            tokio::time::sleep(pause).await;
        }
    };
    let take = async {
        while let Some(change) = changes.recv().await {
            shown.wall(|wall, now| wall.change(change, now));
        }
    };
    tokio::join!(watch, take);
}

/// Polls the leader and the leases.
pub async fn leases(shown: Shown, global: Global, machines: Arc<Machines>) {
    loop {
        let (status, pause) = match machines.status().await {
            Ok(status) => (Ok(status), STATUS_PERIOD),
            // The nodes are not local, so query a server.
            Err(_) => {
                let status = match ApiClient::connect(&global).await {
                    Ok(client) => client.get("/phalanx/v1/status").await,
                    Err(error) => Err(error),
                };
                let count = status.as_ref().map_or(0, |status| text::list_at(status, "/nodes").len());
                let each = GATHERED_PERIOD_EACH.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
                (status, GATHERED_PERIOD + each)
            }
        };
        shown.wall(|wall, now| match status {
            Ok(status) => wall.status(&status, now),
            // The user may not read the status, or the cluster is not Phalanx.
            Err(CliError::Server { code: 403 | 404, .. }) => wall.stale = None,
            Err(_) => wall.unanswered(),
        });
        tokio::time::sleep(pause).await;
    }
}

/// Loads the resource names for completion. If that fails, they can still be typed in full.
pub async fn types(shown: Shown, global: Global) {
    let Ok(client) = ApiClient::connect(&global).await else { return };
    let Ok(mut known) = Resources::discover(&client).await else { return };
    known.0.retain(|resource| resource.can("list"));
    let whole = known.0.iter().map(|resource| &resource.plural);
    let short = known.0.iter().flat_map(|resource| &resource.short_names);
    let names = whole.chain(short).cloned().collect();
    shown.screen.lock().lines.types = names;
}

/// Loads earlier node failures. Without permission to read events, only new failures are shown.
pub async fn deaths(shown: Shown, global: Global) {
    let Ok(client) = ApiClient::connect(&global).await else { return };
    let of = [("labelSelector", HISTORY), ("fieldSelector", "involvedObject.kind=Node,reason=NodeLost")];
    if let Ok(events) = client.get(&format!("/api/v1/events{}", query(&of))).await {
        shown.wall(|wall, now| wall.recall(&events, Timestamp::now(), now));
    }
}

/// Fills the top page for as long as it shows this source.
pub async fn page(shown: Shown, global: Global, source: Source, call: std::process::Command) {
    match &source {
        Source::Wall => {}
        Source::Table { .. } | Source::Containers { .. } => loop {
            let begun = Instant::now();
            let table = match &source {
                Source::Containers { namespace, pod } => containers_of(&global, namespace, pod).await,
                _ => table(&global, &source).await,
            };
            {
                let mut screen = shown.screen.lock();
                let top = screen.top_mut();
                if top.source != source {
                    return;
                }
                match table {
                    Ok((kind, header, rows)) => {
                        top.kind = kind;
                        top.trouble = match rows.len() < ROWS_MAX {
                            true => String::new(),
                            false => {
                                format!("showing only the first {ROWS_MAX}; narrow the list with `:TYPE NAMESPACE`")
                            }
                        };
                        top.fill(header, rows);
                    }
                    Err(error) => top.trouble = error.to_string(),
                }
            }
            // Back off, so that listing thousands of objects does not monopolize a server.
            tokio::time::sleep((begun.elapsed() * TABLE_BACKOFF).clamp(TABLE_PERIOD, TABLE_PERIOD_MAX)).await;
        },
        Source::Text(_) => {
            let append = |lines: Vec<String>| {
                let mut screen = shown.screen.lock();
                if screen.top().source == source {
                    screen.top_mut().append(lines);
                }
            };
            if let Err(error) = stream_output(call, &append).await {
                append(vec![error.to_string()]);
            }
        }
    }
}

/// Streams a command's standard output, followed by its standard error.
async fn stream_output(call: std::process::Command, append: &impl Fn(Vec<String>)) -> Result<(), CliError> {
    let mut command = Command::from(call);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let (Some(out), Some(mut complaints)) = (child.stdout.take(), child.stderr.take()) else { return Ok(()) };
    let mut out = BufReader::new(out);
    let read = async {
        let mut lines = Vec::new();
        let mut line = Vec::new();
        while out.read_until(b'\n', &mut line).await? > 0 {
            lines.push(String::from_utf8_lossy(&line).trim_end().to_owned());
            line.clear();
            // Append lines that are already buffered in one batch.
            if lines.len() >= BATCH_LINES || !out.buffer().contains(&b'\n') {
                append(std::mem::take(&mut lines));
            }
        }
        Ok::<(), CliError>(())
    };
    let mut complained = String::new();
    let (read, heard) = tokio::join!(read, complaints.read_to_string(&mut complained));
    read?;
    heard?;
    if !complained.is_empty() {
        append(complained.lines().map(str::to_owned).collect());
    }
    Ok(())
}

/// The resource's full name, the column names, and the rows.
type Table = (String, Vec<String>, Vec<Row>);

async fn containers_of(global: &Global, namespace: &str, pod: &str) -> Result<Table, CliError> {
    let client = ApiClient::connect(global).await?;
    let path = format!("/api/v1/namespaces/{}/pods/{}", percent::encode(namespace), percent::encode(pod));
    let (header, rows) = containers::rows(&client.get(&path).await?);
    Ok((containers::KIND.to_owned(), header, rows))
}

async fn table(global: &Global, source: &Source) -> Result<Table, CliError> {
    let Source::Table { resource: word, namespace, fields, labels, wide } = source else { return Ok(Table::default()) };
    let namespace = namespace.as_deref();
    let client = ApiClient::connect(global).await?;
    let resource = Resources::discover(&client).await?.resolve(word)?.clone();
    let limit = ROWS_MAX.to_string();
    let path = resource.list_path(namespace)
        + &query(&[("fieldSelector", fields), ("labelSelector", labels), ("limit", &limit)]);
    let kind = resource.plural_group();
    let asked = client.request("GET", &path, ACCEPT_TABLE, Payload::default());
    let (answer, used) = tokio::join!(asked, used(&client, &kind, namespace, fields));
    let (mut header, mut rows) = rows(&answer?, resource.namespaced && namespace.is_none(), *wide, Timestamp::now());
    if let Some(used) = used {
        header.extend(["CPU", "MEM"].map(str::to_owned));
        for row in &mut rows {
            let amounts = used.get(&(row.namespace.clone(), row.name.clone())).cloned();
            // Pods on an unresponsive node have no usage.
            row.cells.extend(amounts.unwrap_or_default());
        }
    }
    Ok((kind, header, rows))
}

/// Returns the usage of pods or nodes as in `phalanx top`: `None` for other kinds, and empty on timeout.
async fn used(client: &ApiClient, kind: &str, namespace: Option<&str>, fields: &str) -> Option<Used> {
    let place = match (kind, namespace) {
        ("pods", Some(namespace)) => format!("namespaces/{}/pods", percent::encode(namespace)),
        ("pods" | "nodes", _) => kind.to_owned(),
        _ => return None,
    };
    let path = format!("{METRICS}/{place}{}", query(&[("fieldSelector", fields)]));
    let list = tokio::time::timeout(USED_DEADLINE, client.get(&path)).await;
    Some(list.ok().and_then(Result::ok).map(|list| top::used(&list)).unwrap_or_default())
}

/// Converts a server table to its main columns or, with `wide`, all of them.
fn rows(answer: &Value, namespaces: bool, wide: bool, now: Timestamp) -> (Vec<String>, Vec<Row>) {
    let columns: Vec<(usize, &str)> = text::list_at(answer, "/columnDefinitions")
        .iter()
        .enumerate()
        // A pod's node is always shown here.
        .filter(|(_, column)| wide || text::int_at(column, "/priority") == 0 || column["name"] == "Node")
        .map(|(at, column)| (at, text::str_at(column, "/name")))
        .collect();
    let selector_at =
        text::list_at(answer, "/columnDefinitions").iter().position(|column| column["name"] == "Selector");
    let of = namespaces.then(|| "NAMESPACE".to_owned());
    let header = of.into_iter().chain(columns.iter().map(|(_, name)| name.to_uppercase())).collect();
    let row = |row: &Value| {
        let (object, cells) = (&row["object"], text::list_at(row, "/cells"));
        let namespace = text::namespace(object).to_owned();
        let cell = |(at, name): &(usize, &str)| match *name {
            "Age" => text::age(&object["metadata"]["creationTimestamp"], now),
            _ => cells.get(*at).map(text::scalar).unwrap_or_default(),
        };
        let first = namespaces.then(|| namespace.clone());
        let selector = selector_at.and_then(|at| cells.get(at)).map(text::scalar).filter(|labels| labels != text::NONE);
        let cells = first.into_iter().chain(columns.iter().map(cell)).collect();
        let created = text::str_at(object, "/metadata/creationTimestamp").to_owned();
        let selector = selector.unwrap_or_default();
        Row { name: text::name(object).to_owned(), namespace, cells, created, owner: owner(object), selector }
    };
    (header, text::list_at(answer, "/rows").iter().map(row).collect())
}

/// Returns the type and name of an object's controller.
fn owner(object: &Value) -> Option<(String, String)> {
    let owner = text::list_at(object, "/metadata/ownerReferences").iter().find(|owner| owner["controller"] == true)?;
    let kind = text::str_at(owner, "/kind").to_lowercase();
    let kind = match text::str_at(owner, "/apiVersion").split_once('/') {
        Some((group, _)) => format!("{kind}.{group}"),
        None => kind,
    };
    Some((kind, text::str_at(owner, "/name").to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_table_has_the_relevant_columns_and_each_row_has_its_object() {
        let column = |name: &str, priority: i64| json!({"name": name, "priority": priority});
        let answer = json!({
            "columnDefinitions": [column("Name", 0), column("Age", 0), column("IP", 1), column("Node", 1), column("Selector", 1)],
            "rows": [{"cells": ["a", "?", "10.0.0.1", "n1", "app=a"], "object": {"metadata":
                {"name": "a", "namespace": "x", "creationTimestamp": "2026-01-01T00:00:00Z",
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "controller": true}]}}}]});
        let now: Timestamp = "2026-01-01T00:00:30Z".parse().expect("a time");
        let (header, found) = rows(&answer, true, false, now);
        assert_eq!(header, ["NAMESPACE", "NAME", "AGE", "NODE"]);
        assert_eq!(found[0].cells, ["x", "a", "30s", "n1"]);
        assert_eq!((found[0].namespace.as_str(), found[0].name.as_str()), ("x", "a"));
        assert_eq!(found[0].selector, "app=a");
        assert_eq!(found[0].owner, Some(("replicaset.apps".to_owned(), "r".to_owned())));
        assert_eq!(rows(&answer, false, false, now).0, ["NAME", "AGE", "NODE"]);
        assert_eq!(rows(&answer, false, true, now).0, ["NAME", "AGE", "IP", "NODE", "SELECTOR"]);
    }

    #[tokio::test]
    async fn command_stdout_and_stderr_are_shown_in_order() {
        let mut call = std::process::Command::new("sh");
        call.args(["-c", "echo one; echo two; echo oh >&2"]);
        let heard = Mutex::new(Vec::new());
        stream_output(call, &|lines| heard.lock().extend(lines)).await.expect("heard");
        assert_eq!(*heard.lock(), ["one", "two", "oh"]);
    }
}
