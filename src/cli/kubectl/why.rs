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

/// The resources in which a name without a type is sought. The first match wins.
const BY_NAME: [&str; 11] = [
    "pods",
    "deployments",
    "statefulsets",
    "daemonsets",
    "jobs",
    "cronjobs",
    "services",
    "ingresses",
    "persistentvolumeclaims",
    "nodes",
    "namespaces",
];

/// Arguments of `phalanx why`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx why                   What is broken in the namespace and on the nodes
  phalanx why web-1             Why a pod is pending, crashing, unresponsive or was moved
  phalanx why deploy/web        Why a Deployment lacks pods, and what happened earlier
  phalanx why svc/web           A Service's endpoints and ports, and the policies that apply
  phalanx why node/n1           Whether a node is lost, and what blocks its drain
  phalanx why namespace/shop    What is broken in a namespace, or blocks its deletion")]
pub struct WhyArgs {
    /// The objects, as NAME, TYPE/NAME... or TYPE NAME...; without any, all that are broken
    #[arg(value_name = "OBJECT")]
    pub what: Vec<String>,

    /// List what is broken in all namespaces
    #[arg(short = 'A', long, conflicts_with = "what")]
    pub all_namespaces: bool,
}

/// Runs the command.
pub async fn run(args: WhyArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let answers = match args.what.as_slice() {
        [] if args.all_namespaces => vec![phalanx_why::survey(&client, None).await?],
        [] => vec![phalanx_why::survey(&client, Some(&client.namespace)).await?],
        [name] if !name.contains('/') => vec![by_name(&client, name).await?],
        what => by_type(&client, what).await?,
    };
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

async fn by_type(client: &ApiClient, what: &[String]) -> Result<Vec<Facts>, CliError> {
    let targets = Resources::discover(client).await?.targets(what)?;
    if let Some(all) = targets.iter().find(|target| target.names.is_empty()) {
        return Err(CliError::new(format!(
            "no {} selected: specify a name, such as {}/NAME",
            all.resource.plural, all.resource.singular
        )));
    }

    let mut answers = Vec::new();
    for target in &targets {
        for name in &target.names {
            answers.push(phalanx_why::ask(client, &target.resource.path(&client.namespace, name)).await?);
        }
    }
    Ok(answers)
}

async fn by_name(client: &ApiClient, name: &str) -> Result<Facts, CliError> {
    let resources = Resources::discover(client).await?;
    let mut paths = Vec::new();
    for resource in BY_NAME {
        let targets = resources.targets(&[format!("{resource}/{name}")])?;
        paths.extend(targets.iter().map(|target| target.resource.path(&client.namespace, name)));
    }

    for path in &paths {
        match client.get(path).await {
            Ok(_) => return phalanx_why::ask(client, path).await,
            Err(CliError::Server { code: 403 | 404, .. }) => {}
            Err(error) => return Err(error),
        }
    }

    // The history may know a pod that no longer exists.
    phalanx_why::ask(client, &paths[0]).await
}
