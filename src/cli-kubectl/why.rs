//! `phalanx why`: what stands in the way of an object, and what would help, in one to a few sentences.
//!
//! What is asked and said is in `phalanx-why`, which the console's pages use, too.

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, Output, text};
use phalanx_why::Facts;
use serde_json::Value;

use crate::discovery::Resources;

/// Says what stands in the way of an object, and what would help.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx why web-1             a pod that waits, crashes, does not answer, or left its node
  phalanx why deploy/web        its pods, why some are not made, and what happened before
  phalanx why svc/web           who stands behind it, by which port, and whom policies let in
  phalanx why node/n1           whether it is lost, and who keeps a drain waiting
  phalanx why namespace/shop    what holds it while it is deleted")]
pub struct WhyArgs {
    /// POD, TYPE/NAME..., or TYPE NAME...
    #[arg(value_name = "OBJECT", required = true)]
    pub what: Vec<String>,
}

/// Runs the command.
pub async fn run(args: WhyArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Asking the server");
    let client = ApiClient::connect(global).await?;
    let mut what = args.what;
    if let [pod] = what.as_mut_slice()
        && !pod.contains('/')
    {
        *pod = format!("pod/{pod}");
    }
    let targets = Resources::discover(&client).await?.targets(&what)?;
    if let Some(all) = targets.iter().find(|target| target.names.is_empty()) {
        return Err(CliError::new(format!("which {}? Such as: {}/NAME", all.resource.plural, all.resource.singular)));
    }
    let mut answers: Vec<Facts> = Vec::new();
    for target in &targets {
        for name in &target.names {
            answers.push(phalanx_why::ask(&client, &target.resource.path(&client.namespace, name)).await?);
        }
    }
    drop(progress);
    for line in answers.iter().flat_map(|facts| &facts.unseen) {
        warn(&format!("Warning: {}", text::harmless(line)));
    }
    if matches!(global.output(), Output::Json | Output::Yaml) {
        let list = Value::Array(answers.iter().map(phalanx_why::json).collect());
        return print(&if global.json() { text::json(&list)? } else { text::yaml(&list)? });
    }
    for line in answers.iter().flat_map(phalanx_why::lines) {
        print(&format!("{}\n", text::harmless(&line)))?;
    }
    Ok(())
}
