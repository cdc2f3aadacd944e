//! `phalanx top`: shows the current resource usage of nodes and pods, in kubectl's columns.

use std::collections::HashMap;

use clap::{Args, Subcommand, ValueEnum};
use phalanx_api::quantity::Quantity;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, UNKNOWN};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_sys::percent;
use serde_json::Value;

pub const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// Arguments of `phalanx top`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx top nodes                    Show the usage of each node
  phalanx top pods -A --containers     Show the usage of every container
  phalanx top pods -l app=web --sort-by cpu")]
pub struct TopArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub what: What,
}

/// The subcommands of `phalanx top`.
#[derive(Subcommand, Clone, Debug)]
pub enum What {
    /// Show the CPU and memory usage of nodes
    #[command(visible_aliases = ["node", "no"])]
    Nodes {
        /// The selected nodes.
        #[command(flatten)]
        which: Which,

        /// Compute percentages from each node's capacity instead of its allocatable resources
        #[arg(long)]
        show_capacity: bool,
    },
    /// Show the CPU and memory usage of pods
    #[command(visible_aliases = ["pod", "po"])]
    Pods {
        /// The selected pods.
        #[command(flatten)]
        which: Which,

        /// List pods across all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,

        /// Select pods by field, such as spec.nodeName=n1
        #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true, conflicts_with = "name")]
        field_selector: String,

        /// Show each container separately
        #[arg(long)]
        containers: bool,

        /// Add a row with the total usage
        #[arg(long)]
        sum: bool,
    },
}

/// The flags shared by `top nodes` and `top pods`.
#[derive(Args, Clone, Debug)]
pub struct Which {
    /// Show only the object with this name
    #[arg(value_name = "NAME", conflicts_with = "selector")]
    pub name: Option<String>,

    /// Select objects by label
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Sort by usage, highest first
    #[arg(long, value_name = "WHAT")]
    pub sort_by: Option<SortBy>,

    /// Do not print headers
    #[arg(long)]
    pub no_headers: bool,
}

/// The resource to sort by.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortBy {
    /// CPU time.
    Cpu,
    /// The working set.
    Memory,
}

/// CPU and memory.
#[derive(Clone, Copy, Debug)]
struct Amount {
    cpu: Quantity,
    memory: Quantity,
}

impl Amount {
    fn of(usage: &Value) -> Self {
        let quantity = |name: &str| Quantity::from_value(&usage[name]).unwrap_or(Quantity::ZERO);
        Self { cpu: quantity("cpu"), memory: quantity("memory") }
    }

    fn plus(self, other: Self) -> Self {
        Self { cpu: self.cpu.plus(&other.cpu), memory: self.memory.plus(&other.memory) }
    }

    fn cpu(&self) -> String {
        format!("{}m", self.cpu.milli())
    }

    fn memory(&self) -> String {
        format!("{}Mi", self.memory.value() >> 20)
    }
}

/// Formatted CPU and memory usage, by namespace and name.
pub type Used = HashMap<(String, String), [String; 2]>;

/// Returns the usage of the nodes or pods in a metrics list.
pub fn used(list: &Value) -> Used {
    let one = |item: &Value| {
        let uses = if item["usage"].is_object() { Amount::of(&item["usage"]) } else { total(item) };
        ((text::namespace(item).to_owned(), text::name(item).to_owned()), [uses.cpu(), uses.memory()])
    };
    text::list_at(list, "/items").iter().map(one).collect()
}

/// Returns the total usage of a pod's containers.
fn total(pod: &Value) -> Amount {
    let each = text::list_at(pod, "/containers").iter().map(|of| Amount::of(&of["usage"]));
    each.fold(Amount::of(&Value::Null), Amount::plus)
}

/// Returns the items with their usage, in display order.
fn sorted(items: &[Value], sort_by: Option<SortBy>, of: impl Fn(&Value) -> Amount) -> Vec<(&Value, Amount)> {
    let mut rows: Vec<(&Value, Amount)> = items.iter().map(|item| (item, of(item))).collect();
    rows.sort_by(|(a, uses_a), (b, uses_b)| {
        let most_first = match sort_by {
            Some(SortBy::Cpu) => uses_b.cpu.cmp(&uses_a.cpu),
            Some(SortBy::Memory) => uses_b.memory.cmp(&uses_a.memory),
            None => std::cmp::Ordering::Equal,
        };
        most_first.then_with(|| (text::namespace(a), text::name(a)).cmp(&(text::namespace(b), text::name(b))))
    });
    rows
}

fn percent(part: i64, whole: i64) -> String {
    // Truncate to whole percent, as kubectl does.
    if whole > 0 { format!("{}%", i128::from(part) * 100 / i128::from(whole)) } else { UNKNOWN.to_owned() }
}

/// Returns one row per node, those without metrics last. `whole` is the status field that counts as 100%.
fn node_rows(metrics: &[Value], nodes: &[Value], sort_by: Option<SortBy>, whole: &str) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (item, uses) in sorted(metrics, sort_by, |item| Amount::of(&item["usage"])) {
        let node = nodes.iter().find(|node| text::name(node) == text::name(item));
        let has = Amount::of(node.map_or(&Value::Null, |node| &node["status"][whole]));
        rows.push(vec![
            text::name(item).to_owned(),
            uses.cpu(),
            percent(uses.cpu.milli(), has.cpu.milli()),
            uses.memory(),
            percent(uses.memory.value(), has.memory.value()),
        ]);
    }
    for node in nodes.iter().filter(|node| !metrics.iter().any(|item| text::name(item) == text::name(node))) {
        let mut row = vec![text::name(node).to_owned()];
        row.resize(5, UNKNOWN.to_owned());
        rows.push(row);
    }
    rows
}

fn pod_rows(metrics: &[Value], sort_by: Option<SortBy>, namespaces: bool, containers: bool) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (pod, uses) in sorted(metrics, sort_by, total) {
        let namespace = namespaces.then(|| text::namespace(pod).to_owned());
        let mut row = |names: &[&str], uses: Amount| {
            let names = names.iter().map(|name| (*name).to_owned());
            rows.push(namespace.iter().cloned().chain(names).chain([uses.cpu(), uses.memory()]).collect());
        };
        if !containers {
            row(&[text::name(pod)], uses);
            continue;
        }
        for container in text::list_at(pod, "/containers") {
            row(&[text::name(pod), text::str_at(container, "/name")], Amount::of(&container["usage"]));
        }
    }
    rows
}

/// Returns the rows with the total, aligned with [`pod_rows`].
fn sum_rows(metrics: &[Value], columns: usize) -> [Vec<String>; 2] {
    let sum = metrics.iter().map(total).fold(Amount::of(&Value::Null), Amount::plus);
    let line = || "________".to_owned();
    [[line(), line()], [sum.cpu(), sum.memory()]].map(|last| {
        let mut row = vec![String::new(); columns.saturating_sub(last.len())];
        row.extend(last);
        row
    })
}

/// Fetches all objects at a path, or the named one.
async fn fetch(client: &ApiClient, path: &str, which: &Which, fields: &str) -> Result<Vec<Value>, CliError> {
    if let Some(name) = &which.name {
        return Ok(vec![client.get(&format!("{path}/{}", percent::encode(name))).await?]);
    }
    let parameters = text::query(&[("labelSelector", &which.selector), ("fieldSelector", fields)]);
    let list = client.get(&format!("{path}{parameters}")).await?;
    Ok(text::list_at(&list, "/items").to_vec())
}

/// Runs the command.
pub async fn run(args: TopArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Measuring");
    let client = ApiClient::connect(global).await?;
    let (which, metrics, mut rows, headers) = match &args.what {
        What::Nodes { which, show_capacity } => {
            let path = format!("{METRICS}/nodes");
            let (metrics, nodes) = (fetch(&client, &path, which, ""), fetch(&client, "/api/v1/nodes", which, ""));
            let (metrics, nodes) = futures::future::try_join(metrics, nodes).await?;
            let whole = if *show_capacity { "capacity" } else { "allocatable" };
            let rows = node_rows(&metrics, &nodes, which.sort_by, whole);
            (which, metrics, rows, vec!["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"])
        }
        What::Pods { which, all_namespaces, field_selector, containers, sum } => {
            let path = match all_namespaces {
                true => format!("{METRICS}/pods"),
                false => format!("{METRICS}/namespaces/{}/pods", client.namespace),
            };
            let metrics = fetch(&client, &path, which, field_selector).await?;
            let mut rows = pod_rows(&metrics, which.sort_by, *all_namespaces, *containers);
            if let Some(columns) = rows.first().map(Vec::len).filter(|_| *sum) {
                rows.extend(sum_rows(&metrics, columns));
            }
            let begin = [(*all_namespaces, "NAMESPACE"), (*containers, "POD")].into_iter().filter(|(shown, _)| *shown);
            let headers = begin.map(|(_, name)| name).chain(["NAME", "CPU(cores)", "MEMORY(bytes)"]).collect();
            (which, metrics, rows, headers)
        }
    };
    drop(progress);
    match global.output() {
        Output::Json => return print(&text::json(&metrics.into())?),
        Output::Yaml => return print(&text::yaml(&metrics.into())?),
        _ => {}
    }
    if rows.is_empty() {
        warn("No resources found");
        return Ok(());
    }
    if !which.no_headers {
        rows.insert(0, headers.into_iter().map(str::to_owned).collect());
    }
    print(&align(&rows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn usage(cpu: &str, memory: &str) -> Value {
        json!({"cpu": cpu, "memory": memory})
    }

    #[test]
    fn nodes_show_usage_percentages_and_nodes_without_metrics_come_last() {
        let node = |name: &str| json!({"metadata": {"name": name}, "status": {"allocatable": usage("2", "1Gi")}});
        let metrics = [json!({"metadata": {"name": "b"}, "usage": usage("299000001n", "524287Ki")})];
        let rows = node_rows(&metrics, &[node("a"), node("b")], None, "allocatable");
        assert_eq!(rows, [["b", "300m", "15%", "511Mi", "49%"], ["a", UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN]]);
    }

    #[test]
    fn pod_usage_is_the_sum_of_its_containers() {
        let pod = |name: &str, cpu: &str| {
            let containers =
                [("x", cpu), ("y", "400000n")].map(|(name, cpu)| json!({"name": name, "usage": usage(cpu, "1536Ki")}));
            json!({"metadata": {"namespace": "shop", "name": name}, "containers": containers})
        };
        let metrics = [pod("b", "500000n"), pod("a", "9m"), pod("c", "20m")];
        assert_eq!(pod_rows(&metrics, None, false, false)[..2], [["a", "10m", "3Mi"], ["b", "1m", "3Mi"]]);
        assert_eq!(pod_rows(&metrics, Some(SortBy::Cpu), true, true)[0], ["shop", "c", "x", "20m", "1Mi"]);
        assert_eq!(sum_rows(&metrics, 4)[1], ["", "", "31m", "9Mi"]);
    }
}
