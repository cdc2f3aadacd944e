//! The released items of `phalanx demo`.

use clap::Args;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_demo::demo as working;

use super::frozen::{HelpFrom, convert, definition};

modules! {
    from phalanx_cli_demo::demo;
    core { Event, FEED_MAX, Goal, Node, Show, Stopwatch, ms }
    lines { HONESTY, line, table }
    view { run }
}

#[derive(Args, Clone, Debug)]
#[command(help_from = &definition::<working::DemoArgs>())]
pub struct DemoArgs {
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(4..=20))]
    pub nodes: u32,
    #[arg(long, value_name = "M", default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=7))]
    pub servers: u32,
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    pub replicas: u32,
    #[arg(long)]
    pub plain: bool,
}

impl DemoArgs {
    pub(super) fn into_working(self) -> working::DemoArgs {
        convert!(self => working::DemoArgs { nodes, servers, replicas, plain })
    }
}

/// Runs the command.
pub async fn run(args: DemoArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}

pub mod run {
    use super::{CliError, DemoArgs, Global, working};

    /// Runs the demo.
    pub async fn run(args: DemoArgs, global: &Global) -> Result<(), CliError> {
        working::run::run(args.into_working(), global).await
    }
}
