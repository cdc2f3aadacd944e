//! `phalanx up`: starts a whole cluster of separate processes on this machine.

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

/// Starts a whole cluster of separate processes on this machine.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx up                                Ctrl-C stops it, or closing the terminal
  phalanx up --nodes 5 --servers 3 --detach runs on until `phalanx down`

Where the directory has a cluster already, that one goes on.")]
pub struct UpArgs {
    /// How many nodes; a cluster that is there already keeps its own
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: u32,

    /// How many of them are servers, best an odd number [default: 3 of three nodes or more, else 1]
    #[arg(long, value_name = "M")]
    pub servers: Option<u32>,

    /// Name of a new cluster
    #[arg(long, value_name = "NAME", default_value = "phalanx")]
    pub name: String,

    /// What runs the pods that name no runtime class; with `auto`, a cluster that is there already keeps its own
    #[arg(long, value_name = "NAME", value_enum, default_value_t)]
    pub runtime: DefaultRuntime,

    /// Addresses of a new cluster
    #[command(flatten)]
    pub ranges: RangeArgs,

    /// Where clients of Ingresses come in: ports for HTTP and HTTPS, which one node at a time has open while there are Ingresses, or
    /// `off`; a cluster that is there already keeps its own
    #[arg(long, value_name = "HTTP,HTTPS", default_value_t)]
    pub ingress_ports: IngressPorts,

    /// Have the first node answer at this port as a kubelet does, and each other one port above the one before it; a cluster that is there already
    /// keeps its own
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub kubelet_port: Option<u16>,

    /// IPv4 addresses for services of type LoadBalancer, such as 192.168.1.240/28. The cluster keeps them
    #[arg(long, value_name = "RANGES")]
    pub load_balancer_addresses: Option<AddressPool>,

    /// Have all nodes send traces to this collector of OpenTelemetry (OTLP over HTTP, such as http://127.0.0.1:4318), until the cluster is started
    /// anew [default: what OTEL_EXPORTER_OTLP_ENDPOINT says]
    #[arg(long, value_name = "URL")]
    pub traces: Option<String>,

    /// Add so many nodes that only say that they run their pods: see `phalanx simulate`
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000), conflicts_with = "detach")]
    pub nodes_simulated: Option<u32>,

    /// Return when the cluster is up; it runs on until `phalanx down`
    #[arg(long)]
    pub detach: bool,
}

/// Runs the command.
pub async fn run(args: UpArgs, global: &Global) -> Result<(), CliError> {
    let dir = std::path::absolute(global.directory_of_up())?;
    let servers = args.servers.unwrap_or(if args.nodes >= 3 { 3 } else { 1 });
    if let Some(url) = args.traces.as_deref().filter(|url| !url.is_empty()) {
        // Each node would refuse it, in its log.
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
        warn(&format!("{} means the cluster in {}; --dir DIR means another", global.namer(), dir.display()));
    }
    let say = |progress: UpProgress| {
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
    // Both may live there, and nobody must take the new cluster for that member's.
    if !quiet
        && matches!(ClusterDir(dir.clone()).load(), Ok(None))
        && let Some(node) = member.known_alone().filter(|_| member.agent().exists())
    {
        let (name, cluster, command) = (&node.member.name, &node.cluster, node.command(&dir));
        warn(&format!(
            "a new cluster begins here; {name} of the cluster {cluster} is another, which `{command}` starts"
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
    // A Ctrl-C while it starts must leave nothing running either.
    let cluster = tokio::select! {
        cluster = LocalCluster::up(options, say) => cluster.map_err(CliError::new)?,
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
        // People may have chosen another context there.
        let (kubeconfig, context) = (Some(cluster.kubeconfig_path()), Some(cluster.name().to_owned()));
        let own = Global { kubeconfig, context, ..global.clone() };
        simulated = simulate::beside(nodes, interrupts, &own).await.map_err(|error| {
            // The cluster runs on without them, and the exit code tells of it in the end.
            complain(&error);
            error.told()
        });
    }
    interrupts.next().await;
    crate::down::stop(&cluster, interrupts.next(), quiet).await.and(simulated)
}
