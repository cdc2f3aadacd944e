//! The released arguments of `phalanx why`.

use clap::{Arg, ArgAction, Args};
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::why as working;

use super::frozen::{HelpFrom, convert, definition};

/// Stands for `-A` in [`WhyArgs::what`].
const ALL: &str = "--all-namespaces";

#[derive(Args, Clone, Debug)]
#[command(arg = Arg::new("all_namespaces").short('A').long("all-namespaces").action(ArgAction::SetTrue)
    .conflicts_with("what"))]
#[command(help_from = &definition::<working::WhyArgs>())]
pub struct WhyArgs {
    #[arg(value_name = "OBJECT", default_value_if("all_namespaces", "true", ALL))]
    pub what: Vec<String>,
}

impl WhyArgs {
    pub(super) fn into_working(self) -> working::WhyArgs {
        let mut args = convert!(self => working::WhyArgs { what });
        if args.what == [ALL] {
            args.what.clear();
            args.all_namespaces = true;
        }
        args
    }
}

/// Runs the command.
pub async fn run(args: WhyArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
