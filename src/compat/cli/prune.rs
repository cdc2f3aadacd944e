//! [`phalanx_cli_kubectl::prune`] for the released [`ApplyArgs`].

use k8s_openapi::serde_json::Value;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::prune as working;

use super::apply::ApplyArgs;
use super::discovery::{Resource, Resources};
use super::manifest::Intent;
use super::outcome::Outcomes;

/// Deletes the objects left over from earlier runs of `apply`.
pub async fn run(
    client: &ApiClient,
    resources: &Resources,
    applied: &[Intent],
    args: &ApplyArgs,
    global: &Global,
    progress: &Progress,
    outcomes: &mut Outcomes,
) -> Result<(), CliError> {
    working::run(client, resources, applied, &args.clone().into_working(), global, progress, outcomes).await
}

/// Returns the previously applied objects that were not applied now.
pub async fn left_over(
    client: &ApiClient,
    resources: &Resources,
    applied: &[Intent],
    args: &ApplyArgs,
    global: &Global,
) -> Result<Vec<(Resource, Value)>, CliError> {
    working::left_over(client, resources, applied, &args.clone().into_working(), global).await
}
