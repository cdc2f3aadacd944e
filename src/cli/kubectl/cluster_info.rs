//! `phalanx cluster-info`: shows the addresses of the control plane and cluster services; `dump` collects diagnostics.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use futures::StreamExt;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::text::{self, list_at, name, query, str_at};
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::{Value, json};

use crate::discovery::Resource;

const SYSTEM: &str = "kube-system";
/// The parts of a dump for each namespace: file name, API group and resource. Pods must come last.
const PARTS: [(&str, &str, &str); 9] = [
    ("events", "", "events"),
    ("replication-controllers", "", "replicationcontrollers"),
    ("services", "", "services"),
    ("daemonsets", "apps", "daemonsets"),
    ("statefulsets", "apps", "statefulsets"),
    ("deployments", "apps", "deployments"),
    ("replicasets", "apps", "replicasets"),
    ("jobs", "batch", "jobs"),
    ("pods", "", "pods"),
];

/// Arguments of `phalanx cluster-info`.
#[derive(Args, Clone, Debug)]
pub struct ClusterInfoArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: Option<ClusterInfoCommand>,
}

/// The subcommands of `phalanx cluster-info`.
#[derive(Subcommand, Clone, Debug)]
pub enum ClusterInfoCommand {
    /// Dump nodes, workloads, events and logs for debugging; Secrets and ConfigMaps are excluded
    #[command(after_help = "Examples:
  phalanx cluster-info dump > state.txt                   Dump this namespace and kube-system
  phalanx cluster-info dump -A --output-directory state   Dump all namespaces, one file per kind
  phalanx cluster-info dump --namespaces shop,kube-system -o yaml")]
    Dump(DumpArgs),
}

/// Arguments of `phalanx cluster-info dump`.
#[derive(Args, Clone, Debug)]
pub struct DumpArgs {
    /// Directory to write the files to; `-` is standard output
    #[arg(long, value_name = "DIR")]
    pub output_directory: Option<PathBuf>,

    /// Namespaces to dump [default: kube-system and the current namespace]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub namespaces: Vec<String>,

    /// Dump all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,
}

/// Runs the command.
pub async fn run(args: ClusterInfoArgs, global: &Global) -> Result<(), CliError> {
    if let Some(ClusterInfoCommand::Dump(args)) = args.command {
        return dump(args, global).await;
    }
    let client = ApiClient::connect(global).await?;
    let labelled = query(&[("labelSelector", "kubernetes.io/cluster-service=true")]);
    let services = resource("", "services").list_path(Some(global.namespace.as_deref().unwrap_or(SYSTEM)));
    let services = client.get(&format!("{services}{labelled}")).await?;
    let mut running = vec![("Kubernetes control plane", client.server.clone())];
    for service in list_at(&services, "/items") {
        let label = service["metadata"]["labels"]["kubernetes.io/name"].as_str();
        running.push((label.unwrap_or(name(service)), address(&client.server, service)));
    }
    let value = || running.iter().map(|(name, url)| json!({"name": name, "url": url})).collect::<Value>();
    print(&match global.output() {
        Output::Json => text::json(&value())?,
        Output::Yaml => text::yaml(&value())?,
        Output::Template(template) => template.render(&value(), true)?,
        Output::Text | Output::Wide | Output::Name => {
            let lines = running.iter().map(|(name, url)| format!("{name} is running at {url}\n"));
            let help = "\nTo further debug and diagnose cluster problems, use 'phalanx cluster-info dump'.\n";
            lines.collect::<String>() + help
        }
    })
}

fn resource(group: &str, plural: &str) -> Resource {
    let (group, version, plural) = (group.to_owned(), "v1".to_owned(), plural.to_owned());
    Resource { group, version, plural, namespaced: true, ..Resource::default() }
}

/// Returns a Service's external address: its load balancer, or else the API server's proxy.
fn address(server: &str, service: &Value) -> String {
    let ports = list_at(service, "/spec/ports");
    if let Some(balancer) = list_at(service, "/status/loadBalancer/ingress").first() {
        let host = balancer["ip"].as_str().or(balancer["hostname"].as_str()).unwrap_or_default();
        return ports.iter().map(|port| format!("http://{host}:{}", port["port"])).collect::<Vec<_>>().join(" ");
    }
    let (mut target, port) = (name(service).to_owned(), ports.first().unwrap_or(&Value::Null));
    let port_name = str_at(port, "/name");
    if port_name == "https" || port["port"] == 443 {
        target = format!("https:{target}:{port_name}");
    } else if !port_name.is_empty() {
        target = format!("{target}:{port_name}");
    }
    format!("{server}/api/v1/namespaces/{}/services/{target}/proxy", text::namespace(service))
}

async fn dump(args: DumpArgs, global: &Global) -> Result<(), CliError> {
    let is_yaml = match global.output() {
        Output::Yaml => true,
        Output::Json | Output::Text => false,
        _ => return Err(CliError::new("dump supports only -o json and -o yaml")),
    };
    let extension = if is_yaml { "yaml" } else { "json" };
    let dir = args.output_directory.filter(|dir| !matches!(dir.to_str(), Some("" | "-")));
    let client = ApiClient::connect(global).await?;
    let write = |file: &str, list: Value| {
        let list = text::without_managed_fields(list);
        let text = if is_yaml { format!("---\n{}", text::yaml(&list)?) } else { text::json(&list)? };
        Ok::<_, CliError>(open(dir.as_deref(), &format!("{file}.{extension}"))?.write_all(text.as_bytes())?)
    };
    write("nodes", client.get("/api/v1/nodes").await?)?;
    let mut namespaces = args.namespaces;
    if args.all_namespaces {
        let all = client.get("/api/v1/namespaces").await?;
        namespaces = list_at(&all, "/items").iter().map(|namespace| name(namespace).to_owned()).collect();
    } else if namespaces.is_empty() {
        namespaces = vec![SYSTEM.to_owned(), client.namespace.clone()];
        namespaces.dedup();
    }
    for namespace in &namespaces {
        let mut pods = Value::Null;
        for (file, group, plural) in PARTS {
            pods = client.get(&resource(group, plural).list_path(Some(namespace))).await?;
            write(&format!("{namespace}/{file}"), pods.clone())?;
        }
        for pod in list_at(&pods, "/items") {
            logs(&client, pod, open(dir.as_deref(), &format!("{namespace}/{}/logs.txt", name(pod)))?).await?;
        }
    }
    match dir {
        Some(dir) => println(&format!("Cluster info dumped to {}", dir.display())),
        None => Ok(()),
    }
}

/// Opens the output for one part of a dump: a file in the directory, or standard output.
fn open(dir: Option<&Path>, file: &str) -> Result<Box<dyn Write>, CliError> {
    let Some(dir) = dir else { return Ok(Box::new(io::stdout())) };
    // The names come from the server and must not escape the directory.
    if file.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(CliError::new(format!("{file:?} is not a valid file name")));
    }
    let path = dir.join(file);
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::File::create(&path));
    Ok(Box::new(made.map_err(|error| CliError::new(format!("{}: {error}", path.display())))?))
}

/// Writes the logs of a pod's containers. A container whose log is unavailable does not stop the others.
async fn logs(client: &ApiClient, pod: &Value, mut to: Box<dyn Write>) -> Result<(), CliError> {
    let (namespace, pod_name) = (text::namespace(pod), name(pod));
    let path = resource("", "pods").path(namespace, pod_name);
    for container in list_at(pod, "/spec/initContainers").iter().chain(list_at(pod, "/spec/containers")) {
        let container = str_at(container, "/name");
        let of = format!("logs for container {container} of pod {namespace}/{pod_name} ====");
        writeln!(to, "==== START {of}")?;
        match client.stream(&format!("{path}/log{}", query(&[("container", container)])), "*/*").await {
            Ok(mut pieces) => {
                while let Some(piece) = pieces.next().await {
                    match piece {
                        Ok(piece) => to.write_all(&piece)?,
                        Err(error) => writeln!(to, "Request log error: {error}")?,
                    }
                }
            }
            Err(error) => writeln!(to, "Request log error: {error}")?,
        }
        writeln!(to, "==== END {of}")?;
    }
    Ok(to.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_reached_through_its_balancer_or_the_proxy() {
        let service = |ports: Value, ingress: Value| {
            let metadata = json!({"name": "dns", "namespace": "kube-system"});
            json!({"metadata": metadata, "spec": {"ports": ports}, "status": {"loadBalancer": {"ingress": ingress}}})
        };
        let proxied = |target: &str| format!("https://s/api/v1/namespaces/kube-system/services/{target}/proxy");
        for (ports, target) in [
            (json!([{"port": 53, "name": "udp"}, {"port": 443}]), "dns:udp"),
            (json!([{"port": 443}]), "https:dns:"),
            (json!([{"port": 80}]), "dns"),
            (json!([]), "dns"),
        ] {
            assert_eq!(address("https://s", &service(ports, json!([]))), proxied(target));
        }
        let balanced = service(json!([{"port": 80}, {"port": 81}]), json!([{"ip": "192.0.2.7"}]));
        assert_eq!(address("https://s", &balanced), "http://192.0.2.7:80 http://192.0.2.7:81");
    }

    #[test]
    fn a_dump_stays_in_its_directory() {
        let place = tempfile::tempdir().expect("a directory");
        open(Some(place.path()), "a/b/logs.txt").expect("open").write_all(b"x").expect("written");
        assert_eq!(std::fs::read(place.path().join("a/b/logs.txt")).expect("there"), b"x");
        for file in ["../x", "a/../../x", "/x", "a//x"] {
            assert!(open(Some(place.path()), file).is_err(), "{file}");
        }
    }
}
