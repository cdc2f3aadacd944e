//! The released arguments of `phalanx apply`.

use clap::Args;
use k8s_openapi::serde_json::Value;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::apply as working;

use super::frozen::{HelpFrom, convert, definition};
use super::last_applied::ApplyCommand;
use super::manifest::{Chosen, DryRun, Intent, Place, Validation};
use super::replace::Removal;

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(help_from = &definition::<working::ApplyArgs>())]
pub struct ApplyArgs {
    #[command(subcommand)]
    pub command: Option<Box<ApplyCommand>>,
    #[command(flatten)]
    pub manifests: Chosen,
    #[arg(long, value_enum, value_name = "MODE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,
    #[arg(long)]
    pub server_side: bool,
    #[arg(long, requires = "server_side")]
    pub force_conflicts: bool,
    #[arg(long, conflicts_with = "server_side")]
    pub force: bool,
    #[command(flatten)]
    pub removal: Removal,
    #[arg(long, value_name = "SUBRESOURCE", requires = "server_side")]
    pub subresource: Option<String>,
    #[arg(long)]
    pub show_managed_fields: bool,
    #[arg(long, value_name = "NAME")]
    pub field_manager: Option<String>,
    #[arg(long)]
    pub prune: bool,
    #[arg(long, value_name = "GROUP/VERSION/KIND", requires = "prune")]
    pub prune_allowlist: Vec<String>,
    #[arg(long)]
    pub wait: bool,
    #[arg(long, requires = "prune", conflicts_with = "selector")]
    pub all: bool,
    #[arg(long, hide = true)]
    pub whole_project: bool,
    #[command(flatten)]
    pub validation: Validation,
}

impl ApplyArgs {
    pub(super) fn into_working(self) -> working::ApplyArgs {
        convert!(self => working::ApplyArgs {
            command, manifests, dry_run, server_side, force_conflicts, force, removal, subresource,
            show_managed_fields, field_manager, prune, prune_allowlist, wait, all, whole_project, validation,
        })
    }
}

/// Applies one object. Returns the result and the action taken.
pub async fn applied(
    client: &ApiClient,
    intent: &Intent,
    place: &Place,
    args: &ApplyArgs,
) -> Result<(Value, &'static str), CliError> {
    working::applied(client, intent, place, &args.clone().into_working()).await
}

/// Runs the command.
pub async fn run(args: ApplyArgs, global: &Global) -> Result<(), CliError> {
    working::run(args.into_working(), global).await
}
