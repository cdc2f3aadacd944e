//! `phalanx api-versions`: lists the API versions that the server supports.

use std::collections::BTreeSet;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::print;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global};

use crate::discovery::Resources;

/// Arguments of `phalanx api-versions`.
#[derive(Args, Clone, Debug)]
pub struct ApiVersionsArgs {}

/// Runs the command.
pub async fn run(_args: ApiVersionsArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?.0;
    drop(progress);
    let versions: BTreeSet<String> = resources.iter().map(|resource| resource.api_version()).collect();
    print(&versions.into_iter().map(|version| format!("{version}\n")).collect::<String>())
}
