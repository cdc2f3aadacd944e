//! `phalanx server` and what it shares with `phalanx agent`: runs one member of a cluster in this process.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use phalanx_cli_base::error::print;
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::addresses::{Advertised, ApiEndpoint, is_of_another_machine};
use phalanx_cluster::layout::NodeDir;
use phalanx_cluster::member::containers::{CniDirs, Containers, DefaultRuntime};
use phalanx_cluster::member::pod_paths::PodPathArgs;
use phalanx_cluster::member::witness::Witness;
use phalanx_cluster::member::{Member, MemberConfig, MemberError};
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use phalanx_node::eviction::{self, thresholds, thresholds::ThresholdError};
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::system_clock;
use phalanx_security::{JoinToken, TokenRole};
use phalanx_store::ROUND_TRIP_MS_MAX;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::priority;
use serde_json::json;

use crate::addresses::{self, OrNone};
use crate::votes::{self, ServerCommand};

/// Runs one server of a cluster in this process. `--dir` is this node's own directory.
#[derive(Args, Clone, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  phalanx server --listen 10.0.0.1:7443 --api 10.0.0.1:6443    begins a new cluster
  phalanx server --join TOKEN                                  joins it from another machine
  phalanx server --witness --join TOKEN --name w
  phalanx server demote n2                                     n2 stays a server, and votes no more

--dir is this node's own directory. `phalanx token create --role server` on a server that runs makes the token; \
only the first start needs it."
)]
pub struct ServerArgs {
    /// What to do with a server that is there.
    #[command(subcommand)]
    pub command: Option<Box<ServerCommand>>,

    /// Only vote: for a small third machine beside two servers, either of which may then be lost. It keeps a few megabytes, runs no pods and
    /// answers no clients. `phalanx token create --role witness` makes its token
    #[arg(long, conflicts_with_all = ["api", "advertise_api", "tls_san", "shared_api", "kubelet_port", "load_balancer_addresses", "cluster", "pod_cidr", "service_cidr"])]
    pub witness: bool,

    /// Flags of every member.
    #[command(flatten)]
    pub member: MemberArgs,

    /// Address of its API (HTTPS), by default at port 6443; port 0 lets the system choose, and the choice is kept [default: as for --listen]
    #[arg(long, value_name = "ADDR", value_parser = addresses::api)]
    pub api: Option<SocketAddr>,

    /// DNS name or address of a load balancer at which clients reach the API: for its certificate, its kubeconfig and join tokens. It is kept;
    /// `none` removes it
    #[arg(long, value_name = "HOST[:PORT]", value_parser = addresses::advertise_api)]
    pub advertise_api: Option<OrNone<ApiEndpoint>>,

    /// More DNS names or addresses for the certificate of its API; may be repeated. They are kept; `none` removes them
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = addresses::tls_san)]
    pub tls_san: Vec<OrNone<String>>,

    /// Address that all servers on this machine with the same flag answer together, beside their own
    #[arg(long, value_name = "ADDR")]
    pub shared_api: Option<SocketAddr>,

    /// IPv4 addresses for services of type LoadBalancer, such as 192.168.1.240/28: free ones of the local network. The cluster keeps them
    #[arg(long, value_name = "RANGES")]
    pub load_balancer_addresses: Option<AddressPool>,

    /// Milliseconds that a message between two servers takes there and back, where they are far apart. Give it to each of them
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=ROUND_TRIP_MS_MAX))]
    pub round_trip: u64,

    /// Name of a new cluster, when there is no token
    #[arg(long, value_name = "NAME", default_value = "phalanx")]
    pub cluster: String,

    /// Addresses of a new cluster
    #[command(flatten)]
    pub ranges: RangeArgs,
}

/// The ranges of a new cluster's addresses. Those who join are told.
#[derive(Args, Clone, Debug)]
pub struct RangeArgs {
    /// Addresses of a new cluster's pods: an IPv4 range, and after a comma an IPv6 one if they are to have both [default: 10.244.0.0/14 if free]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub pod_cidr: Option<String>,

    /// Virtual addresses of a new cluster's services, likewise [default: 10.96.0.0/12 if free]
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub service_cidr: Option<String>,
}

impl RangeArgs {
    /// `None` when nothing was said.
    pub fn network(&self) -> Result<Option<ClusterNetwork>, CliError> {
        let (pods, services) = (self.pod_cidr.as_deref(), self.service_cidr.as_deref());
        let said = pods.is_some() || services.is_some();
        said.then(|| ClusterNetwork::parse(pods, services).map_err(CliError::new)).transpose()
    }
}

/// Flags of every member.
#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// Join token of the cluster, needed once; without one a server begins a new cluster
    #[arg(long, value_name = "TOKEN", env = "PHALANX_JOIN", hide_env_values = true)]
    pub join: Option<String>,

    /// Name of the node [default: the one that its directory has; at first the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,

    /// Address of its transport (UDP), by default at port 7443; port 0 lets the system choose, and the choice is kept [default: the one by which this machine reaches the
    /// cluster that it joins; 127.0.0.1:0 for a new cluster, and where the cluster is on this machine]
    #[arg(long, value_name = "ADDR", value_parser = addresses::listen)]
    pub listen: Option<SocketAddr>,

    /// Address at which other nodes reach this one, if the machine does not have it, as with a cloud's public address. It is kept; `none` removes it
    #[arg(long, value_name = "IP", value_parser = addresses::advertise_address)]
    pub advertise_address: Option<OrNone<IpAddr>>,

    /// What runs the pods that name no runtime class
    #[arg(long, value_name = "NAME", value_enum, default_value_t)]
    pub runtime: DefaultRuntime,

    /// Have CNI plugins make the interfaces of isolated pods: the directory of network configurations, of which the first by name is taken
    #[arg(long, value_name = "DIR")]
    pub cni: Option<PathBuf>,

    /// Where the programs of CNI plugins are
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    pub cni_plugins: PathBuf,

    /// How pod traffic reaches other machines.
    #[command(flatten)]
    pub pod_paths: PodPathArgs,

    /// Where clients of Ingresses come in: ports for HTTP and HTTPS, open while there are Ingresses, or `off`
    #[arg(long, value_name = "HTTP,HTTPS", default_value_t)]
    pub ingress_ports: IngressPorts,

    /// Answer at this port as a kubelet does, for monitoring that asks each node. It looks at 10250
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub kubelet_port: Option<u16>,

    /// Directory with the manifests of pods that run here whatever the control plane says (static pods) [default: DIR/manifests]
    #[arg(long, value_name = "DIR")]
    pub manifests: Option<PathBuf>,

    /// Send traces to this collector of OpenTelemetry (OTLP over HTTP, such as http://127.0.0.1:4318): changes that are asked for, and what becomes
    /// of each pod; with -v also what actors tell each other
    #[arg(long, value_name = "URL", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    pub traces: Option<String>,

    /// Socket of a containerd for pods of the class `containerd` [default: /run/containerd/containerd.sock, if it is there]
    #[cfg(feature = "containerd")]
    #[arg(long, value_name = "SOCKET")]
    pub containerd: Option<PathBuf>,

    /// Begin a session: for who starts members and ends before them
    #[arg(long, hide = true, env = "PHALANX_OWN_SESSION")]
    pub own_session: bool,

    /// When pods have to go.
    #[command(flatten)]
    pub eviction: EvictionArgs,
}

impl MemberArgs {
    /// The name of the node whose directory is `dir`.
    ///
    /// # Errors
    /// When neither a flag, the directory nor the machine says it, or the directory comes from another machine with another name: a copy of a
    /// directory must not pass for its node there.
    pub fn node(&self, dir: &NodeDir) -> Result<String, CliError> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let machine = host_name()?;
        match dir.known() {
            Ok(Some(file)) if !is_of_another_machine(dir) => Ok(file.member.name),
            Ok(Some(file)) if file.member.name != machine => {
                let (place, own) = (dir.0.display(), file.member.name);
                Err(CliError::new(format!(
                    "{place} belongs to node {own} of cluster {} and comes from another machine, and without --name this one is called {machine}, as its machine: start it with --name {own}, or choose another directory with --dir",
                    file.cluster
                )))
            }
            // What cannot be read the start of the member says.
            _ => Ok(machine),
        }
    }
}

/// Above the flags of [`EvictionArgs`]. Each of them names it: `next_help_heading` would also take the flags that follow theirs.
const SHORTAGE: &str = "When the machine runs short";

/// When a node counts as short of something: a kubelet's flags.
#[derive(Args, Clone, Debug)]
pub struct EvictionArgs {
    /// Pods have to go at once when less is free; also known: pid.available
    #[arg(long, value_name = "SIGNAL<AMOUNT,...", default_value = thresholds::HARD, help_heading = SHORTAGE)]
    pub eviction_hard: String,

    /// Pods have to go when less is free for as long as --eviction-soft-grace-period says
    #[arg(long, value_name = "SIGNAL<AMOUNT,...", default_value = "", hide_default_value = true, help_heading = SHORTAGE)]
    pub eviction_soft: String,

    /// How long each soft threshold has to last
    #[arg(long, value_name = "SIGNAL=TIME,...", default_value = "", hide_default_value = true, help_heading = SHORTAGE)]
    pub eviction_soft_grace_period: String,

    /// How much more than its threshold has to be free again
    #[arg(long, value_name = "SIGNAL=AMOUNT,...", default_value = "", hide_default_value = true, help_heading = SHORTAGE)]
    pub eviction_minimum_reclaim: String,

    /// Seconds that pods have at most for their end when a soft threshold drives them away
    #[arg(long, value_name = "SECONDS", default_value_t = 0, help_heading = SHORTAGE)]
    pub eviction_max_pod_grace_period: u64,

    /// For how long the node tells of a shortage that is over, so that pods do not come back at once
    #[arg(long, value_name = "TIME", default_value = thresholds::TRANSITION, help_heading = SHORTAGE)]
    pub eviction_pressure_transition_period: String,
}

impl EvictionArgs {
    fn settings(&self) -> Result<eviction::Settings, ThresholdError> {
        eviction::Settings::parse(
            &self.eviction_hard,
            &self.eviction_soft,
            &self.eviction_soft_grace_period,
            &self.eviction_minimum_reclaim,
            &self.eviction_pressure_transition_period,
            self.eviction_max_pod_grace_period,
        )
    }
}

/// What only servers are told.
pub struct ServerPart {
    /// Address of its HTTPS face, if somebody has named one.
    pub api: Option<SocketAddr>,
    /// The one that it shares with others.
    pub shared_api: Option<SocketAddr>,
    /// Addresses for load balancers.
    pub load_balancer: Option<AddressPool>,
    /// What a message to another one takes there and back.
    pub round_trip: Duration,
}

/// Runs the command.
pub async fn run(args: ServerArgs, global: &Global) -> Result<(), CliError> {
    if let Some(command) = args.command {
        return votes::run(*command, global).await;
    }
    let beginning = (args.cluster, args.ranges.network()?);
    let server = ServerPart {
        api: args.api,
        shared_api: args.shared_api,
        load_balancer: args.load_balancer_addresses,
        round_trip: Duration::from_millis(args.round_trip),
    };
    let role = if args.witness { TokenRole::Witness } else { TokenRole::Server };
    run_named(args.member, role, (server, args.advertise_api, args.tls_san), beginning, global).await
}

/// Runs a member until it is asked to stop. Its first and only line on standard output says that it is ready, or why not if others have started it.
pub async fn run_member(
    args: MemberArgs,
    role: TokenRole,
    server: ServerPart,
    beginning: (String, Option<ClusterNetwork>),
    global: &Global,
) -> Result<(), CliError> {
    run_named(args, role, (server, None, Vec::new()), beginning, global).await
}

/// With `--advertise-api` and `--tls-san`.
type NamedServer = (ServerPart, Option<OrNone<ApiEndpoint>>, Vec<OrNone<String>>);

async fn run_named(
    args: MemberArgs,
    role: TokenRole,
    server: NamedServer,
    beginning: (String, Option<ClusterNetwork>),
    global: &Global,
) -> Result<(), CliError> {
    let is_awaited = args.own_session;
    let ended = run_to_its_end(args, role, server, beginning, global).await;
    if is_awaited && let Err(why) = &ended {
        // Its log may lie on a disk that takes nothing more. Who has heard that it is ready listens no longer.
        let _ = print(&format!("{}\n", json!({"ready": false, "why": why.to_string()})));
    }
    ended
}

async fn run_to_its_end(
    args: MemberArgs,
    role: TokenRole,
    (server, endpoint, tls_sans): NamedServer,
    (cluster, network): (String, Option<ClusterNetwork>),
    global: &Global,
) -> Result<(), CliError> {
    if args.own_session {
        priority::begin_session();
    }
    priority::take();
    let dir = NodeDir(std::path::absolute(global.directory_of_member())?);
    let name = args.node(&dir)?;
    args.pod_paths.keep(&dir).map_err(CliError::new)?;
    let join = args.join.as_deref().map(JoinToken::parse).transpose().map_err(CliError::new)?;
    let advertised = addresses::advertised(&dir, args.advertise_address, endpoint, tls_sans)?;
    // Now: the file may be replaced while this runs, and the kernel then calls it deleted.
    let program = std::env::current_exe()?;
    let config = MemberConfig {
        name,
        dir,
        role,
        join,
        cluster,
        network,
        transport: args.listen,
        api: server.api,
        shared_api: server.shared_api,
        containers: Containers::Own(args.runtime),
        eviction: args.eviction.settings().map_err(CliError::new)?,
        cni: args.cni.map(|networks| CniDirs { networks, plugins: args.cni_plugins }),
        ingress: args.ingress_ports,
        kubelet_port: args.kubelet_port,
        manifests: args.manifests.map(std::path::absolute).transpose()?,
        #[cfg(feature = "containerd")]
        containerd: args.containerd,
        #[cfg(not(feature = "containerd"))]
        containerd: None,
        load_balancer: server.load_balancer,
        round_trip: server.round_trip,
        profiles: Vec::new(),
        of_up: args.own_session,
    };
    if role == TokenRole::Witness {
        return run_witness(config, advertised, &program).await;
    }
    let reaping = addresses::reap_earlier_children();
    let mut interrupts = Interrupts::listen()?;
    let member = tokio::select! {
        member = Member::start_with(config, advertised, system_clock()) => member.map_err(|error| CliError::new(in_one_line(&error)))?,
        code = interrupts.next_exit_code() => return Err(CliError::interrupted(code)),
    };
    if role == TokenRole::Server {
        // As `up` does for its cluster.
        member.shared().write_kubeconfig().map_err(CliError::new)?;
    }
    let record = member.record();
    say_ready(record)?;
    tracing::info!(name = record.name, transport = record.transport, api = ?record.api, "ready");
    // A signal ends this process only: its containers go on, and the next start adopts them. So does a fault, after which whoever keeps services
    // running starts it again.
    let (pods, crashed, moved) = tokio::select! {
        _ = interrupts.next() => (None, None, None),
        pods = member.stop_requested() => (Some(pods), None, None),
        why = member.crashed() => (None, Some(why), None),
        address = member.moved() => (None, None, Some(address)),
        () = reaping => (None, None, None),
    };
    if pods.is_none() {
        member.leave();
    }
    let pods = pods.unwrap_or(false);
    tracing::info!(pods, "stopping");
    let why = crashed.or_else(|| member.removed());
    member.stop(pods).await;
    finish(why, moved, &mut interrupts, &program)
}

fn say_ready(record: &MemberRecord) -> Result<(), CliError> {
    if addresses::is_restarted() {
        // Whoever waited for that line may no longer read.
        return Ok(());
    }
    let ready = json!({"ready": true, "name": record.name, "transport": record.transport, "api": record.api});
    print(&format!("{ready}\n"))
}

/// Ends the command of a member that has stopped, or starts it again if its machine has `moved` to another address.
fn finish(
    failure: Option<MemberError>,
    moved: Option<IpAddr>,
    interrupts: &mut Interrupts,
    program: &Path,
) -> Result<(), CliError> {
    match (failure, moved) {
        (Some(why), _) => Err(CliError::new(in_one_line(&why))),
        (None, Some(address)) if interrupts.next().now_or_never().is_none() => {
            tracing::warn!(%address, "this machine has another address; restarting the node there, while its containers run on");
            Err(addresses::restart(program))
        }
        (None, _) => Ok(()),
    }
}

/// Likewise a witness.
async fn run_witness(config: MemberConfig, advertised: Option<Advertised>, program: &Path) -> Result<(), CliError> {
    let mut interrupts = Interrupts::listen()?;
    let witness = tokio::select! {
        witness = Witness::start_with(config, advertised, system_clock()) => witness.map_err(|error| CliError::new(in_one_line(&error)))?,
        code = interrupts.next_exit_code() => return Err(CliError::interrupted(code)),
    };
    let record = witness.record();
    say_ready(record)?;
    tracing::info!(name = record.name, transport = record.transport, "ready, as a witness");
    let (crashed, moved) = tokio::select! {
        _ = interrupts.next() => (None, None),
        () = witness.stop_requested() => (None, None),
        why = witness.crashed() => (Some(why), None),
        address = witness.moved() => (None, Some(address)),
    };
    tracing::info!("stopping");
    let why = crashed.or_else(|| witness.removed());
    witness.stop().await;
    finish(why, moved, &mut interrupts, program)
}

fn host_name() -> Result<String, CliError> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map_err(|e| CliError::new(format!("cannot find the host name ({e}); give one with --name")))?;
    Ok(name.trim().to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use phalanx_cluster::layout::{FORMAT, NodeFile};

    fn named(line: &[&str], dir: &NodeDir) -> Result<String, String> {
        let matches = MemberArgs::augment_args(clap::Command::new("agent")).get_matches_from(line);
        let args = MemberArgs::from_arg_matches(&matches).expect("arguments");
        args.node(dir).map_err(|error| error.to_string())
    }

    #[test]
    fn a_later_start_keeps_the_name_unless_the_directory_comes_from_another_machine() {
        let place = tempfile::tempdir().expect("a directory");
        let dir = NodeDir(place.path().to_owned());
        let machine = host_name().expect("a name");
        assert_eq!(named(&["agent"], &dir), Ok(machine.clone()), "nobody has joined from there");
        let save = |name: &str| {
            let member = MemberRecord { name: name.to_owned(), agent: true, ..MemberRecord::default() };
            let (cluster_id, cluster, network) = ("id".to_owned(), "c".to_owned(), ClusterNetwork::default());
            dir.save(&NodeFile { format: FORMAT, cluster_id, cluster, network, member }).expect("saved");
        };
        save("another");
        assert_eq!(named(&["agent"], &dir), Ok("another".to_owned()), "the machine was renamed");
        std::fs::write(dir.0.join("addresses.json"), r#"{"machine": "another"}"#).expect("written");
        // Not on a machine without an id.
        if is_of_another_machine(&dir) {
            let said = named(&["agent"], &dir).expect_err("a copy");
            assert!(said.contains("belongs to node another of cluster c") && said.contains("--name another"), "{said}");
        }
        assert_eq!(named(&["agent", "--name", "another"], &dir), Ok("another".to_owned()));
        save(&machine);
        assert_eq!(named(&["agent"], &dir), Ok(machine));
    }
}
