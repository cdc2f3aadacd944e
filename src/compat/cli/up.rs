//! The released arguments of `phalanx up`.

use clap::Args;
pub use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_cluster::up as working;
use phalanx_cluster::member::containers::DefaultRuntime;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;

use super::frozen::{HelpFrom, convert, definition};
use super::server::RangeArgs;

#[derive(Args, Clone, Debug)]
#[command(help_from = &definition::<working::UpArgs>())]
pub struct UpArgs {
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: u32,
    #[arg(long, value_name = "M")]
    pub servers: Option<u32>,
    #[arg(long, value_name = "NAME", default_value = "phalanx")]
    pub name: String,
    #[arg(long, value_name = "NAME", value_enum, default_value_t)]
    pub runtime: DefaultRuntime,
    #[command(flatten)]
    pub ranges: RangeArgs,
    #[arg(long, value_name = "HTTP,HTTPS", default_value_t, hide_default_value = true)]
    pub ingress_ports: IngressPorts,
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub kubelet_port: Option<u16>,
    #[arg(long, value_name = "RANGES")]
    pub load_balancer_addresses: Option<AddressPool>,
    #[arg(long, value_name = "URL")]
    pub traces: Option<String>,
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000), conflicts_with = "detach")]
    pub nodes_simulated: Option<u32>,
    #[arg(long)]
    pub detach: bool,
}

impl UpArgs {
    pub(super) fn into_working(self) -> working::UpArgs {
        let mut args = convert!(self => working::UpArgs {
            servers, runtime, ranges, kubelet_port, load_balancer_addresses, traces, nodes_simulated, detach,
        });

        args.nodes.set(self.nodes);
        args.name.set(self.name);
        args.ingress_ports.set(self.ingress_ports);
        args
    }
}

/// Runs the command.
pub async fn run(args: UpArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
