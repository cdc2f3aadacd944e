//! `phalanx demo`: shows a cluster recovering from failures, in one command, without root or kubectl.
//!
//! `core` and `scene` hold the state, `stage` shares it, and `view` and `lines` display it. `run` starts the cluster,
//! `steps` injects the faults, `supervision` explains each recovery, and `speaker` waits between them. Meanwhile, `visitor`
//! sends requests to the application that `site` serves, `tally` counts them, and `verdict` decides the result.

pub mod core;
pub mod lines;
pub mod run;
mod scene;
mod site;
mod speaker;
mod stage;
mod steps;
mod supervision;
mod tally;
mod verdict;
mod view;
mod visitor;

use clap::Args;
use phalanx_cli_base::{CliError, Global};

/// Arguments of `phalanx demo`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "A visitor sends 100 requests a second through the Ingress, and counts those that fail.
The demo uses a temporary directory, and removes it and stops all its processes at the end.
The exit code is 0 only if no request failed, and all replicas became Ready again after each failure.
In the live view, Space pauses before the next step, c opens the web console, and q quits.

Examples:
  phalanx demo              Show a live view on a terminal, plain lines otherwise
  phalanx demo --stay       Keep running, and kill nodes yourself in the web console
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

    /// Keep running after the last step, until you quit; PHALANX_DEMO_STAY=1 does the same
    #[arg(long)]
    pub stay: bool,
}

/// Runs the command.
pub async fn run(args: DemoArgs, global: &Global) -> Result<(), CliError> {
    if args.servers >= args.nodes {
        return Err(CliError::new("--servers must be less than --nodes: the first node to be killed is not a server"));
    }
    run::run(args, global).await
}
