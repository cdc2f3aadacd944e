//! The released way to run a node from its flags.

use std::net::SocketAddr;
use std::time::Duration;

use phalanx_cli_base::{CliError, Global};
use phalanx_cli_cluster::server as working;
pub use phalanx_cli_cluster::server::{EvictionArgs, MemberArgs, RangeArgs, ServerArgs, run};
use phalanx_network::ClusterNetwork;
use phalanx_network::load_balancer::AddressPool;
use phalanx_security::TokenRole;

pub struct ServerPart {
    pub api: Option<SocketAddr>,
    pub shared_api: Option<SocketAddr>,
    pub load_balancer: Option<AddressPool>,
    pub round_trip: Duration,
}

pub async fn run_member(
    args: MemberArgs,
    role: TokenRole,
    server: ServerPart,
    (cluster, network): (String, Option<ClusterNetwork>),
    global: &Global,
) -> Result<(), CliError> {
    let mut options = working::ServerOptions::default();
    options.api = server.api;
    options.shared_api = server.shared_api;
    options.load_balancer = server.load_balancer;
    options.round_trip = server.round_trip;
    options.cluster = cluster;
    options.network = network;

    working::run_member(args, role, options, global).await
}
