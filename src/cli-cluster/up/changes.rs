//! Compares the flags of `up` with an existing cluster.

use clap::ArgMatches;
use clap::parser::ValueSource;
use phalanx_cluster::layout::ClusterFile;
use phalanx_cluster::member::containers::DefaultRuntime;
use phalanx_network::ingress::IngressPorts;

use super::{NAME, NODES, UpArgs};

/// Which of the flags that have a default were given. [`UpArgs`] cannot gain fields, because programs construct it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Given {
    /// `--name`.
    pub name: bool,
    pub(super) nodes: bool,
    pub(super) ingress_ports: bool,
}

impl Given {
    /// Reads the matches of `phalanx up`.
    pub fn of(up: &ArgMatches) -> Self {
        let has = |id| up.value_source(id) == Some(ValueSource::CommandLine);
        Self { name: has("name"), nodes: has("nodes"), ingress_ports: has("ingress_ports") }
    }

    /// Takes a flag as given if it differs from its default.
    pub(super) fn inferred(args: &UpArgs) -> Self {
        let ingress_ports = args.ingress_ports != IngressPorts::default();
        Self { name: args.name != NAME, nodes: args.nodes != NODES, ingress_ports }
    }
}

/// Returns the changed flags that apply only to a new cluster.
pub(super) fn impossible(args: &UpArgs, given: Given, file: &ClusterFile) -> Vec<String> {
    let nodes = file.nodes.len();
    let servers = file.nodes.iter().filter(|node| node.server).count();

    let flags = [
        (given.name && args.name != file.cluster).then(|| format!("--name (it is {})", file.cluster)),
        (given.nodes && args.nodes as usize != nodes).then(|| format!("--nodes (it has {nodes})")),
        args.servers.filter(|wanted| *wanted as usize != servers).map(|_| format!("--servers (it has {servers})")),
    ];
    flags.into_iter().flatten().collect()
}

/// Returns the changed flags that nodes read when they start. `server_args` has the arguments of the running nodes.
pub(super) fn at_restart(args: &UpArgs, given: Given, file: &ClusterFile, server_args: &[String]) -> Vec<&'static str> {
    let pool = args.load_balancer_addresses.as_ref().map(ToString::to_string);
    let flags = [
        ("--runtime", args.runtime != DefaultRuntime::Auto && args.runtime != file.runtime),
        ("--ingress-ports", given.ingress_ports && args.ingress_ports != file.ingress),
        ("--kubelet-port", args.kubelet_port.is_some() && args.kubelet_port != file.kubelet_port),
        ("--traces", args.traces.is_some() && args.traces != file.traces),
        ("--load-balancer-addresses", pool.is_some_and(|pool| !server_args.contains(&pool))),
    ];
    flags.into_iter().filter_map(|(flag, is_changed)| is_changed.then_some(flag)).collect()
}
