//! `phalanx cordon` and `phalanx uncordon`: set `spec.unschedulable` on nodes.

use clap::Args;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::println;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select};
use crate::outcome::{Outcomes, Trial};
use crate::together::{self, Pace};

/// Arguments of `phalanx cordon` and `phalanx uncordon`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx cordon n1        Schedule no new pods on n1; running pods stay
  phalanx uncordon n1")]
pub struct CordonArgs {
    /// Node names, with or without the prefix node/
    #[arg(value_name = "NODE", required_unless_present = "selector")]
    pub nodes: Vec<String>,

    /// Select nodes by label
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs either command.
pub async fn run(args: CordonArgs, on: bool, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Changing");
    let client = ApiClient::connect(global).await?;
    let mut words = vec!["nodes".to_owned()];
    let name = |word: &String| match word.split_once('/') {
        Some(("node" | "nodes" | "no", name)) => name.to_owned(),
        _ => word.clone(),
    };
    words.extend(args.nodes.iter().map(name));
    let targets = Resources::discover(&client).await?.targets(&words)?;
    let done = if on { "cordoned" } else { "uncordoned" };

    let found = select(&client, &targets, &args.selector, "", false).await?;
    let work = async |(resource, node): (Resource, Value)| {
        let name = text::name(&node);
        if node["spec"]["unschedulable"].as_bool().unwrap_or(false) == on {
            return Ok(format!("node/{name} already {done}"));
        }
        let patch = json!({"spec": {"unschedulable": on.then_some(true)}});
        args.trial.patch(&client, &resource.path("", name), &node, (MERGE_PATCH, &patch), "cordon").await?;
        Ok(format!("node/{name} {done}{}", args.trial.dry_run.remark()))
    };

    let mut outcomes = Outcomes::new(args.trial, global.output());
    together::run(found, Pace::of(&targets), work, |changed| {
        progress.suspend(|| match changed {
            Ok(line) => println(&line),
            Err(error) => outcomes.failed(error),
        })
    })
    .await?;
    outcomes.end()
}
