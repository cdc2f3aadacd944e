//! The released arguments of `phalanx down`.

use clap::Args;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_cluster::down as working;
pub use phalanx_cli_cluster::down::stop;

use super::frozen::{HelpFrom, convert, definition};

#[derive(Args, Clone, Debug)]
#[command(help_from = &definition::<working::DownArgs>())]
pub struct DownArgs {
    #[arg(long)]
    pub now: bool,
}

impl DownArgs {
    pub(super) fn into_working(self) -> working::DownArgs {
        convert!(self => working::DownArgs { now })
    }
}

/// Runs the command.
pub async fn run(args: DownArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
