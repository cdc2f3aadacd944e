//! `phalanx api-versions`: the versions of the API that the server serves.

use std::collections::BTreeSet;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::print;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global};

use crate::discovery::Resources;

/// Lists the versions of the API that the server serves, as manifests name them.
#[derive(Args, Clone, Debug)]
pub struct ApiVersionsArgs {}

/// Runs the command.
pub async fn run(_args: ApiVersionsArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Asking the server");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?.0;
    drop(progress);
    let versions: BTreeSet<String> = resources.iter().map(|resource| resource.api_version()).collect();
    print(&versions.into_iter().map(|version| format!("{version}\n")).collect::<String>())
}
