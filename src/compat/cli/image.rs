//! The released arguments of `phalanx image`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_cluster::image as working;

use super::frozen::{HelpFrom, definition};

#[derive(Args, Clone, Debug)]
#[command(help_from = &definition::<working::ImageArgs>())]
pub struct ImageArgs {
    #[arg(long, value_name = "DIR", global = true)]
    pub store: Option<PathBuf>,
    #[command(subcommand)]
    pub command: ImageCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub enum ImageCommand {
    Load {
        path: PathBuf,
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    Pull {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[arg(long, value_name = "FILE")]
        docker_config: Option<PathBuf>,
    },
    #[command(visible_alias = "list")]
    Ls,
    Inspect {
        image: String,
    },
    Scan(working::ScanArgs),
    Rm {
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    BuildLayout {
        out: PathBuf,
        #[arg(long, value_name = "FILE", default_value = "/bin/busybox")]
        busybox: PathBuf,
        #[arg(long, value_name = "NAME", default_value = "busybox")]
        name: String,
    },
}

impl ImageArgs {
    /// Whether the process must enter the user namespace of rootless nodes.
    pub fn needs_user_namespace(&self, global: &Global) -> bool {
        self.clone().into_working().needs_user_namespace(global)
    }

    /// Whether the command acts on a cluster through its API, and not on a store on this machine.
    pub fn is_for_cluster(&self, global: &Global) -> bool {
        self.clone().into_working().is_for_cluster(global)
    }

    fn into_working(self) -> working::ImageArgs {
        use working::ImageCommand as Working;

        let command = match self.command {
            ImageCommand::Load { path, name } => Working::Load { path, name },
            ImageCommand::Pull { images, docker_config } => Working::Pull { images, docker_config },
            ImageCommand::Ls => Working::Ls,
            ImageCommand::Inspect { image } => Working::Inspect { image },
            ImageCommand::Scan(args) => Working::Scan(args),
            ImageCommand::Rm { images } => Working::Rm { images, force: false },
            ImageCommand::BuildLayout { out, busybox, name } => Working::BuildLayout { out, busybox, name },
        };
        working::ImageArgs { store: self.store, command }
    }
}

/// Runs the command.
pub async fn run(args: ImageArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
