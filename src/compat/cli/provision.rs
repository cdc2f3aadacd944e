//! The released arguments of `phalanx cluster`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_provision as working;
pub use phalanx_cli_provision::ApplyOptions;

use super::frozen::{HelpFrom, defaults, definition};

#[derive(Args, Clone, Debug)]
#[command(help_from = &definition::<working::ClusterArgs>())]
pub struct ClusterArgs {
    #[command(subcommand)]
    pub command: ClusterCommand,
    #[arg(short, long = "filename", value_name = "FILE", default_value = "cluster.yaml", global = true)]
    pub file: PathBuf,
}

impl ClusterArgs {
    pub(super) fn into_working(self) -> working::ClusterArgs {
        let mut args: working::ClusterArgs = defaults(Some("plan"));
        args.file = self.file;
        if let ClusterCommand::Apply(options) = self.command {
            let mut apply: working::ApplyArgs = defaults(None);
            apply.options = options;
            args.command = working::ClusterCommand::Apply(apply);
        }
        args
    }
}

#[derive(Subcommand, Clone, Debug)]
#[command(help_from = &working::ClusterCommand::augment_subcommands(clap::Command::new("cluster")))]
pub enum ClusterCommand {
    Plan,
    Apply(ApplyOptions),
}

/// Runs the command.
pub async fn run(args: ClusterArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
