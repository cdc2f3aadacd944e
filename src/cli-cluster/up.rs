//! `phalanx up`: starts a local cluster, with one process per node.

use std::io::IsTerminal;

use clap::Args;
use phalanx_cli_base::error::{complain, print, warn};
pub use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cluster::admin::status::unisolated;
use phalanx_cluster::launcher::{LocalCluster, UpOptions, UpProgress};
use phalanx_cluster::layout::{ClusterDir, NodeDir};
use phalanx_cluster::member::containers::DefaultRuntime;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use serde_json::json;

use crate::server::RangeArgs;
use crate::{simulate, traces};

/// Arguments of `phalanx up`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx up                                Run until Ctrl-C or until the terminal closes
  phalanx up --nodes 5 --servers 3 --detach Run in the background until `phalanx down`

If the directory already holds a cluster, that cluster is resumed.")]
pub struct UpArgs {
    /// Number of nodes; ignored for an existing cluster
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: u32,

    /// Number of nodes that are servers, preferably odd [default: 3 with three or more nodes, else 1]
    #[arg(long, value_name = "M")]
    pub servers: Option<u32>,

    /// Name of a new cluster
    #[arg(long, value_name = "NAME", default_value = "phalanx")]
    pub name: String,

    /// Runtime for pods without a runtime class; with `auto`, an existing cluster keeps its setting
    #[arg(long, value_name = "NAME", value_enum, default_value_t)]
    pub runtime: DefaultRuntime,

    /// The address ranges of a new cluster.
    #[command(flatten)]
    pub ranges: RangeArgs,

    /// HTTP and HTTPS ports for Ingress traffic, or `off`. One node at a time opens them while Ingresses exist. An
    /// existing cluster keeps its setting
    #[arg(long, value_name = "HTTP,HTTPS", default_value_t)]
    pub ingress_ports: IngressPorts,

    /// Serve the kubelet API on this port on the first node, and on consecutive ports on the others. An existing
    /// cluster keeps its setting
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub kubelet_port: Option<u16>,

    /// IPv4 addresses for LoadBalancer Services, such as 192.168.1.240/28. Stored in the cluster
    #[arg(long, value_name = "RANGES")]
    pub load_balancer_addresses: Option<AddressPool>,

    /// OpenTelemetry collector (OTLP over HTTP, such as http://127.0.0.1:4318) for the traces of all nodes, until the
    /// cluster restarts [default: OTEL_EXPORTER_OTLP_ENDPOINT]
    #[arg(long, value_name = "URL")]
    pub traces: Option<String>,

    /// Add this many simulated nodes; see `phalanx simulate`
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000), conflicts_with = "detach")]
    pub nodes_simulated: Option<u32>,

    /// Return once the cluster is up, and leave it running until `phalanx down`
    #[arg(long)]
    pub detach: bool,
}

/// Runs the command.
pub async fn run(args: UpArgs, global: &Global) -> Result<(), CliError> {
    let dir = std::path::absolute(global.directory_of_up())?;
    let servers = args.servers.unwrap_or(if args.nodes >= 3 { 3 } else { 1 });
    if let Some(url) = args.traces.as_deref().filter(|url| !url.is_empty()) {
        // Validate the URL here: the nodes would report it only in their logs.
        traces::open(url, "")?;
    }
    let options = UpOptions {
        dir: dir.clone(),
        nodes: args.nodes,
        servers,
        cluster: args.name,
        runtime: args.runtime,
        network: args.ranges.network()?,
        ingress: args.ingress_ports,
        kubelet_port: args.kubelet_port,
        load_balancer: args.load_balancer_addresses,
        traces: args.traces,
        binary: None,
    };
    let quiet = global.json();
    if !quiet && dir != std::path::absolute(global.directory_of_member())? {
        warn(&format!("{} selects the cluster in {}; use --dir to select another", global.namer(), dir.display()));
    }
    let report = |progress: UpProgress| {
        if !quiet {
            warn(&match progress {
                UpProgress::Resuming { nodes } => {
                    format!("resuming the cluster of {} in {}", text::counted(nodes, "node"), dir.display())
                }
                UpProgress::Starting { node } => format!("{node}: starting"),
                UpProgress::Ready { node } => format!("{node}: ready"),
            });
        }
    };
    let member = NodeDir(dir.clone());
    // The directory can hold both. Warn, so that the new cluster is not mistaken for that node's.
    if !quiet
        && matches!(ClusterDir(dir.clone()).load(), Ok(None))
        && let Some(node) = member.known_alone().filter(|_| member.agent().exists())
    {
        let (name, cluster, command) = (&node.member.name, &node.cluster, node.command(&dir));
        warn(&format!(
            "creating a new cluster; this directory also holds node {name} of cluster {cluster}, which `{command}` starts"
        ));
    }
    let mut interrupts = Interrupts::listen()?;
    // The simulated nodes end with the same Ctrl-C.
    let simulation = match args.nodes_simulated {
        Some(nodes) => Some((nodes, Interrupts::listen()?.or_hang_up()?)),
        None => None,
    };
    if !args.detach {
        interrupts = interrupts.or_hang_up()?;
    }
    // Ctrl-C during startup must not leave anything running.
    let cluster = tokio::select! {
        cluster = LocalCluster::up(options, report) => cluster.map_err(CliError::new)?,
        code = interrupts.next_exit_code() => {
            LocalCluster::abandon(&dir).await;
            return Err(CliError::interrupted(code));
        }
    };
    if quiet {
        let names: Vec<String> = cluster.nodes().into_iter().map(|n| n.name).collect();
        print(&format!("{}\n", json!({"dir": dir, "kubeconfig": cluster.kubeconfig_path(), "nodes": names})))?;
    } else {
        let (d, k) = (dir.display(), cluster.kubeconfig_path());
        print(&format!(
            "The cluster {} is up, with {}.\n  phalanx status --dir {d}\n  phalanx console --dir {d}\n  \
             phalanx chaos kill n1 --dir {d}\n  export KUBECONFIG={}\n",
            cluster.name(),
            text::counted(cluster.nodes().len(), "node"),
            k.display()
        ))?;
    }
    for line in unisolated(&cluster.status().await) {
        warn(&line);
    }
    if args.detach {
        return Ok(());
    }
    if std::io::stdout().is_terminal() && !quiet {
        warn("Ctrl-C stops it.");
    }
    let mut simulated = Ok(());
    if let Some((nodes, interrupts)) = simulation {
        // The user may have switched to another context in that file.
        let (kubeconfig, context) = (Some(cluster.kubeconfig_path()), Some(cluster.name().to_owned()));
        let own = Global { kubeconfig, context, ..global.clone() };
        simulated = simulate::beside(nodes, interrupts, &own).await.map_err(|error| {
            // The cluster keeps running without them. The exit code reports the failure later.
            complain(&error);
            error.reported()
        });
    }
    interrupts.next().await;
    crate::down::stop(&cluster, interrupts.next(), quiet).await.and(simulated)
}
