//! `phalanx scale`: sets a workload's replica count through its `scale` subresource.

use std::time::Duration;

use clap::Args;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::{DryRun, Filename};
use crate::outcome::{Outcomes, Trial};
use crate::together::{self, Pace};

/// Polling interval for the replica count. The subresource cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `phalanx scale`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx scale deploy/web --replicas 5
  phalanx scale deploy/web --replicas 5 --timeout 1m           Wait until it has 5 replicas
  phalanx scale deploy/web --current-replicas 5 --replicas 2   Scale only if it has 5 replicas")]
pub struct ScaleArgs {
    /// The objects, as NAME..., TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Desired number of replicas
    #[arg(long, value_name = "N")]
    pub replicas: u32,

    /// Scale only if this is the current number of replicas
    #[arg(long, value_name = "N")]
    pub current_replicas: Option<u32>,

    /// Scale only if the object has this resource version
    #[arg(long, value_name = "VERSION")]
    pub resource_version: Option<String>,

    /// How long to wait for the new count, such as 30s or 5m; 0 does not wait
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = text::span_s)]
    pub timeout: u64,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs the command.
pub async fn run(args: ScaleArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Scaling");
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let words = crate::rollout::with_types(&client, &resources, &args.what).await;
    let targets = args.files.targets(&words, &resources, &mut client, global)?;
    for target in &targets {
        if !target.resource.subresources.iter().any(|s| s == "scale") {
            return Err(CliError::new(format!(
                "{} cannot be scaled: they have no replicas",
                target.resource.plural_group()
            )));
        }
    }
    let found = select_each(&client, Some(&client.namespace), &targets, &args.selector, "", args.all).await?;
    if found.is_empty() {
        // kubectl fails here, but existing scripts rely on success, as with `delete` and `rollback`.
        progress.suspend(|| warn("No resources found to scale"));
    }

    let work = async |found: Result<(Resource, Value), CliError>| {
        let (resource, object) = found?;
        one(&client, &resource, text::name(&object), &args).await
    };
    let mut outcomes = Outcomes::new(args.trial, global.output());
    // With `--timeout`, one workload is scaled before the next begins, as in kubectl.
    let pace = if args.timeout == 0 { Pace::of(&targets) } else { Pace::OneByOne };
    together::run(found, pace, work, |scaled| {
        progress.suspend(|| match scaled {
            Ok(display) => println(&format!("{display} scaled{}", args.trial.dry_run.remark())),
            Err(error) => outcomes.failed(error),
        })
    })
    .await?;
    outcomes.end()
}

/// Scales one object and returns its display name.
async fn one(client: &ApiClient, resource: &Resource, name: &str, args: &ScaleArgs) -> Result<String, CliError> {
    let display = resource.display(name);
    let path = format!("{}/scale", resource.path(&client.namespace, name));
    let mut patch = json!({"spec": {"replicas": args.replicas}});
    if let Some(version) = &args.resource_version {
        patch["metadata"] = json!({"resourceVersion": version});
    }
    if let Some(expected) = args.current_replicas {
        let scale = client.get(&path).await?;
        let now = text::int_at(&scale, "/spec/replicas");
        if now != i64::from(expected) {
            return Err(CliError::new(format!("{display}: expected replicas to be {expected}, was {now}")));
        }
        // Guard against a concurrent change between the check and the update.
        if args.resource_version.is_none() {
            patch["metadata"] = json!({"resourceVersion": scale["metadata"]["resourceVersion"]});
        }
    }
    if args.trial.dry_run != DryRun::Client {
        client.patch(&format!("{path}{}", args.trial.parameters("scale")), MERGE_PATCH, &patch).await?;
    }
    if args.timeout > 0 && args.trial.dry_run == DryRun::None {
        let scaled = until_scaled(client, &path, args.replicas);
        tokio::time::timeout(Duration::from_secs(args.timeout), scaled).await.unwrap_or_else(|_| {
            let wanted = text::counted(args.replicas, "replica");
            Err(CliError::new(format!("timed out after {} s waiting until {display} has {wanted}", args.timeout)))
        })?;
    }
    Ok(display)
}

/// Waits until the replica count is reached. `path` is the `scale` subresource.
async fn until_scaled(client: &ApiClient, path: &str, replicas: u32) -> Result<(), CliError> {
    while text::int_at(&client.get(path).await?, "/status/replicas") != i64::from(replicas) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
