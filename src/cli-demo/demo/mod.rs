//! `phalanx demo`: shows a cluster recovering from failures, in one command, without root or kubectl.
//!
//! `core` holds the state, `view` and `lines` display it, and `run` performs the steps. Meanwhile, `visitor`
//! sends requests to the application that `site` serves, `tally` counts them, and `verdict` decides the result.

pub mod core;
pub mod lines;
pub mod run;
mod site;
mod tally;
mod verdict;
pub mod view;
mod visitor;

use clap::Args;
use phalanx_cli_base::{CliError, Global};

/// Arguments of `phalanx demo`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "A visitor sends 100 requests a second through the Ingress, and counts those that fail.
The demo uses a temporary directory, and removes it and stops all its processes at the end.
The exit code is 0 only if no request failed, and all replicas became Ready again after each failure.
With PHALANX_DEMO_STAY=1 it keeps running after the last step, so that you can kill nodes in the web console.

Examples:
  phalanx demo              Show a live view on a terminal, plain lines otherwise
  phalanx demo --plain      Print plain lines, even on a terminal
  phalanx demo -o json      Print the measurements as JSON")]
pub struct DemoArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(4..=20))]
    pub nodes: u32,

    /// Number of nodes that are servers (odd)
    #[arg(long, value_name = "M", default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=7))]
    pub servers: u32,

    /// Number of replicas in the Deployment
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    pub replicas: u32,

    /// Print plain lines even on a terminal
    #[arg(long)]
    pub plain: bool,
}

/// Runs the command.
pub async fn run(args: DemoArgs, global: &Global) -> Result<(), CliError> {
    if args.servers >= args.nodes {
        return Err(CliError::new("--servers must be less than --nodes: the first node to be killed is not a server"));
    }
    run::run(args, global).await
}
