//! `phalanx taint`: sets and removes taints of nodes.

use clap::Args;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::outcome::{Outcomes, Trial};
use crate::together::{self, Pace};

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
/// Maximum number of attempts when an update conflicts.
const TRIES_MAX: usize = 5;

/// Arguments of `phalanx taint`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx taint nodes n1 dedicated=db:NoSchedule
  phalanx taint nodes n1 dedicated:NoSchedule-     Remove a taint
  phalanx taint nodes -l gpu=yes gpu=yes:NoExecute --overwrite")]
pub struct TaintArgs {
    /// `node NAME...`, then KEY[=VALUE]:EFFECT to add or KEY[:EFFECT]- to remove
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are usage syntax")]
    #[arg(required = true, num_args = 1.., value_name = "NODE|TAINT")]
    pub words: Vec<String>,

    /// Allow existing values to be overwritten
    #[arg(long)]
    pub overwrite: bool,

    /// Select nodes by label
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select all nodes
    #[arg(long)]
    pub all: bool,

    #[command(flatten)]
    pub trial: Trial,
}

#[derive(Debug, PartialEq)]
enum Change {
    Set(Value),
    /// Removes by key and effect. An empty effect matches any.
    Remove(String, String),
}

/// Runs the command.
pub async fn run(args: TaintArgs, global: &Global) -> Result<(), CliError> {
    let (what, changes) = split(&args.words)?;
    let client = ApiClient::connect(global).await?;
    let targets = Resources::discover(&client).await?.targets(&what)?;
    if targets.iter().any(|target| target.resource.kind != "Node") {
        return Err(CliError::new("only nodes have taints: phalanx taint node NAME KEY=VALUE:EFFECT"));
    }
    let removes = changes.iter().filter(|change| matches!(change, Change::Remove(..))).count();
    let done = match removes {
        0 => "tainted",
        all if all == changes.len() => "untainted",
        _ => "modified",
    };

    let found = select_each(&client, None, &targets, &args.selector, "", args.all).await?;
    let work = async |found: Result<(Resource, Value), CliError>| {
        let (resource, node) = found?;
        tainted(&client, &resource, node, &changes, &args).await.map(|after| (resource, after))
    };

    let mut outcomes = Outcomes::new(args.trial, global.output());
    together::run(found, Pace::of(&targets), work, |changed| match changed {
        Ok((resource, after)) => outcomes.done(&resource, after, done),
        Err(error) => outcomes.failed(error),
    })
    .await?;
    outcomes.end()
}

/// Applies the changes to one node. The whole list is replaced, so a concurrent update (common for nodes) causes a
/// retry.
async fn tainted(
    client: &ApiClient,
    resource: &Resource,
    mut node: Value,
    changes: &[Change],
    args: &TaintArgs,
) -> Result<Value, CliError> {
    let path = resource.path_of(&node);
    let mut tries = 0;
    loop {
        let taints = changed(list_at(&node, "/spec/taints"), changes, args.overwrite)
            .map_err(|why| CliError::new(format!("node {}: {why}", text::name(&node))))?;
        let version = &node["metadata"]["resourceVersion"];
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
        tries += 1;
        let after = args.trial.patch(client, &path, &node, (MERGE_PATCH, &patch), "taint").await;
        match after {
            Err(CliError::Server { code: 409, .. }) if tries < TRIES_MAX => node = client.get(&path).await?,
            after => return after,
        }
    }
}

/// Splits the arguments into nodes and changes. A word is a taint if it has a colon, or follows the type and ends in
/// `-` without a `/`.
fn split(words: &[String]) -> Result<(Vec<String>, Vec<Change>), CliError> {
    let first = words.iter().position(|word| word.contains(':') || word.ends_with('-')).unwrap_or(words.len());
    let (what, rest) = words.split_at(first);
    let changes = rest.iter().map(|word| change(word)).collect::<Result<Vec<_>, _>>()?;
    if changes.is_empty() {
        return Err(CliError::new("at least one taint update is required: KEY=VALUE:EFFECT to set, KEY- to remove"));
    }
    Ok((what.to_vec(), changes))
}

fn change(word: &str) -> Result<Change, CliError> {
    let (text, removes) = match word.strip_suffix('-') {
        Some(text) => (text, true),
        None => (word, false),
    };
    let (pair, effect) = text.split_once(':').unwrap_or((text, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if key.is_empty() {
        return Err(CliError::new(format!("invalid taint spec: {word}: it has no key")));
    }
    let is_any = removes && effect.is_empty();
    if !is_any && !EFFECTS.contains(&effect) {
        return Err(CliError::new(format!(
            "invalid taint effect: \"{effect}\" in {word}; valid effects: {}",
            EFFECTS.join(", ")
        )));
    }
    if removes {
        return Ok(Change::Remove(key.to_owned(), effect.to_owned()));
    }
    let mut taint = json!({"key": key, "effect": effect});
    if !value.is_empty() {
        taint["value"] = value.into();
    }
    Ok(Change::Set(taint))
}

/// The taints after the changes.
fn changed(taints: &[Value], changes: &[Change], overwrite: bool) -> Result<Vec<Value>, String> {
    let mut taints = taints.to_vec();
    for change in changes {
        match change {
            Change::Remove(key, effect) => {
                let before = taints.len();
                taints.retain(|t| str_at(t, "/key") != key || !(effect.is_empty() || str_at(t, "/effect") == effect));
                if taints.len() == before {
                    return Err(format!(
                        "taint \"{}\" not found",
                        [key.as_str(), effect.as_str()].join(":").trim_end_matches(':')
                    ));
                }
            }
            Change::Set(taint) => {
                let same = taints.iter_mut().find(|t| t["key"] == taint["key"] && t["effect"] == taint["effect"]);
                match same {
                    Some(same) if same["value"] == taint["value"] => {}
                    Some(same) if overwrite => *same = taint.clone(),
                    Some(_) => {
                        return Err(format!(
                            "already has {} taint(s) with same effect(s) and --overwrite is false",
                            str_at(taint, "/key")
                        ));
                    }
                    None => taints.push(taint.clone()),
                }
            }
        }
    }
    Ok(taints)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn arguments_are_nodes_until_the_first_taint() {
        let (what, changes) = split(&words("node n1 a=b:NoSchedule c-")).expect("split");
        assert_eq!(what, ["node", "n1"]);
        assert_eq!(changes[0], Change::Set(json!({"key": "a", "value": "b", "effect": "NoSchedule"})));
        assert_eq!(changes[1], Change::Remove("c".into(), String::new()));
        for line in ["node n1", "node n1 a=b:Never", "node n1 =b:NoExecute", "node n1 a:NoExecute b"] {
            assert!(split(&words(line)).is_err(), "{line}");
        }
    }

    #[test]
    fn taints_are_set_once_and_removed_by_effect() {
        let now =
            [json!({"key": "a", "value": "b", "effect": "NoSchedule"}), json!({"key": "a", "effect": "NoExecute"})];
        let set = |text: &str| vec![change(text).expect("a taint")];
        assert!(changed(&now, &set("a=c:NoSchedule"), false).expect_err("set").contains("--overwrite is false"));
        assert_eq!(changed(&now, &set("a=c:NoSchedule"), true).expect("replaced")[0]["value"], "c");
        assert_eq!(changed(&now, &set("a:NoExecute-"), false).expect("removed").len(), 1);
        assert_eq!(changed(&now, &set("a-"), false).expect("removed").len(), 0);
        assert_eq!(changed(&now, &set("x-"), false), Err("taint \"x\" not found".to_owned()));
    }
}
