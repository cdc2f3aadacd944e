//! `phalanx why`: explains in a few sentences why an object is not ready and how to fix it.
//!
//! The diagnosis is in `phalanx-why`, which the console also uses.

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, Output, text};
use phalanx_why::Facts;
use serde_json::Value;

use crate::discovery::Resources;

/// Arguments of `phalanx why`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx why web-1             Why a pod is pending, crashing, unresponsive or was moved
  phalanx why deploy/web        Why a Deployment lacks pods, and what happened earlier
  phalanx why svc/web           A Service's endpoints and ports, and the policies that apply
  phalanx why node/n1           Whether a node is lost, and what blocks its drain
  phalanx why namespace/shop    What blocks the deletion of a namespace")]
pub struct WhyArgs {
    /// The objects, as POD, TYPE/NAME... or TYPE NAME...
    #[arg(value_name = "OBJECT", required = true)]
    pub what: Vec<String>,
}

/// Runs the command.
pub async fn run(args: WhyArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let mut what = args.what;
    if let [pod] = what.as_mut_slice()
        && !pod.contains('/')
    {
        *pod = format!("pod/{pod}");
    }
    let targets = Resources::discover(&client).await?.targets(&what)?;
    if let Some(all) = targets.iter().find(|target| target.names.is_empty()) {
        return Err(CliError::new(format!(
            "no {} selected: specify a name, such as {}/NAME",
            all.resource.plural, all.resource.singular
        )));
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
