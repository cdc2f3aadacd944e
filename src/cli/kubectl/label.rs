//! `phalanx label` and `phalanx annotate`: set and remove entries of `metadata.labels` and `metadata.annotations`.

use clap::Args;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global};
use serde_json::{Map, Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial};
use crate::together::{self, Pace};

/// Arguments of `phalanx label`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx label node n1 disk=ssd
  phalanx label pods -l app=web tier=front --overwrite
  phalanx label pod web-1 tier-                Remove a label
  phalanx label pod web-1 --list
  phalanx label --local -f web.yaml tier=front -o yaml     Modify only the manifest")]
pub struct LabelArgs {
    /// The objects (TYPE NAME... or TYPE/NAME...), then KEY=VALUE to set or KEY- to remove
    #[arg(num_args = 1.., value_name = "RESOURCE|KEY=VALUE|KEY-", required_unless_present = "manifests")]
    pub words: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Allow existing values to be overwritten
    #[arg(long)]
    pub overwrite: bool,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select objects by field, such as spec.nodeName=n1
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true)]
    pub field_selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,

    /// Operate across all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,

    /// Print the resulting entries
    #[arg(long)]
    pub list: bool,

    /// Update only if the object has this resource version; for a single object
    #[arg(long, value_name = "VERSION")]
    pub resource_version: Option<String>,

    /// Modify the manifests locally and print them, without contacting the server
    #[arg(long, requires = "manifests")]
    pub local: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Arguments of `phalanx annotate`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx annotate deploy/web owner=me
  phalanx annotate deploy/web owner-           Remove an annotation")]
pub struct AnnotateArgs {
    #[command(flatten)]
    pub inner: LabelArgs,
}

/// Runs `label`.
pub async fn run_label(args: LabelArgs, global: &Global) -> Result<(), CliError> {
    run(args, "labels", "labeled", "unlabeled", global).await
}

/// Runs `annotate`.
pub async fn run_annotate(args: AnnotateArgs, global: &Global) -> Result<(), CliError> {
    run(args.inner, "annotations", "annotated", "annotated", global).await
}

async fn run(args: LabelArgs, field: &str, set: &str, removed: &str, global: &Global) -> Result<(), CliError> {
    let (what, changes) = split(&args.words)?;
    if changes.is_empty() && !args.list {
        return Err(CliError::new("nothing to change: specify KEY=VALUE to set or KEY- to remove"));
    }
    let progress = Progress::start("Changing");
    let (client, found, is_one, pace) = match args.local {
        true => {
            let found = args.files.local(&what)?;
            let is_one = found.len() == 1;
            (None, found, is_one, Pace::OneByOne)
        }
        false => {
            let mut client = ApiClient::connect(global).await?;
            let resources = Resources::discover(&client).await?;
            let targets = args.files.live_targets(&what, &resources, &mut client, global).await?;
            let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
            // Listing changes nothing, so it does not need `--all`.
            let all = args.all || (changes.is_empty() && targets.iter().all(|target| target.names.is_empty()));
            let found = select_each(&client, namespace, &targets, &args.selector, &args.field_selector, all).await?;
            (Some(client), found, matches!(targets.as_slice(), [one] if one.names.len() == 1), Pace::of(&targets))
        }
    };
    if args.resource_version.is_some() && found.len() > 1 {
        return Err(CliError::new(format!(
            "--resource-version requires a single object, but {} were selected",
            found.len()
        )));
    }

    let work = async |found: Result<(Resource, Value), CliError>| {
        let (resource, object) = found?;
        let display = resource.display(text::name(&object));
        let missing = changes.iter().filter(|(key, value)| value.is_none() && object["metadata"][field][key].is_null());
        let missing: Vec<String> = missing.map(|(key, _)| key.clone()).collect();

        let patch = change(&object["metadata"][field], &changes, args.overwrite);
        let Some(patch) = patch.map_err(|why| CliError::new(format!("{display}: {why}")))? else {
            return Ok((resource, object, format!("not {set}"), missing));
        };
        let done = if patch.values().all(Value::is_null) { removed } else { set };
        let mut body = json!({"metadata": {field: patch}});
        if let Some(version) = &args.resource_version {
            body["metadata"]["resourceVersion"] = version.as_str().into();
        }

        let path = resource.path_of(&object);
        let after = args.trial.patch_by(client.as_ref(), &path, &object, (MERGE_PATCH, &body), "label").await?;
        Ok((resource, after, done.to_owned(), missing))
    };

    let mut outcomes = Outcomes::new(args.trial, global.output());
    together::run(found, pace, work, |changed: Result<(Resource, Value, String, Vec<String>), CliError>| {
        progress.suspend(|| {
            let Some((resource, after, done, missing)) = outcomes.had(changed)? else { return Ok(()) };
            for key in missing {
                warn(&format!("{} \"{key}\" not found.", field.trim_end_matches('s')));
            }
            if !args.list {
                return outcomes.done(&resource, after, &done);
            }

            // For a single object, scripts expect only the pairs.
            let head = (!is_one).then(|| format!("# {}", resource.display(text::name(&after))));
            let lines = head.into_iter().chain(text::pairs(&after["metadata"][field], "="));
            print(&lines.map(|line| format!("{line}\n")).collect::<String>())
        })
    })
    .await?;
    outcomes.end()
}

type Changes = Vec<(String, Option<String>)>;

/// Splits the arguments into resources and changes. Changes start at the first word that contains `=` or ends in `-`.
fn split(words: &[String]) -> Result<(Vec<String>, Changes), CliError> {
    let is_change = |w: &String| w.contains('=') || w.ends_with('-');
    let first = words.iter().position(is_change).unwrap_or(words.len());
    let (what, rest) = words.split_at(first);
    let mut changes = Changes::new();
    for word in rest {
        let change = match word.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => match word.strip_suffix('-') {
                Some(key) => (key, None),
                None => return Err(CliError::new(format!("\"{word}\": expected KEY=VALUE, or KEY- to remove"))),
            },
        };
        if change.0.is_empty() {
            return Err(CliError::new(format!("\"{word}\" has no key")));
        }
        if changes.iter().any(|(key, value)| key == change.0 && value.is_some() != change.1.is_some()) {
            return Err(CliError::new(format!("can not both modify and remove \"{}\" in the same command", change.0)));
        }
        changes.push((change.0.to_owned(), change.1));
    }
    Ok((what.to_vec(), changes))
}

/// Returns the merge patch, or `None` if nothing changes.
fn change(now: &Value, changes: &Changes, overwrite: bool) -> Result<Option<Map<String, Value>>, String> {
    let mut patch = Map::new();
    for (key, value) in changes {
        match (now.get(key).and_then(Value::as_str), value) {
            (None, None) => {}
            (Some(_), None) => {
                patch.insert(key.clone(), Value::Null);
            }
            (Some(is), Some(wanted)) if is == wanted => {}
            (Some(is), Some(_)) if !overwrite => {
                return Err(format!("'{key}' already has a value ({is}), and --overwrite is false"));
            }
            (_, Some(wanted)) => {
                patch.insert(key.clone(), wanted.clone().into());
            }
        }
    }
    Ok((!patch.is_empty()).then_some(patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn arguments_are_resources_until_the_first_label_change() {
        let (what, changes) = split(&words("pods a b x=y z-")).expect("split");
        assert_eq!(what, ["pods", "a", "b"]);
        assert_eq!(changes, [("x".into(), Some("y".into())), ("z".into(), None)]);
        assert!(split(&words("pods a x=y x-")).is_err());
        assert!(split(&words("pods a x=y stray")).is_err());
    }

    #[test]
    fn values_are_not_replaced_by_accident() {
        let now = json!({"a": "1", "b": "2"});
        let set = |k: &str, v: Option<&str>| vec![(k.to_owned(), v.map(str::to_owned))];
        assert!(change(&now, &set("a", Some("9")), false).expect_err("set").contains("already has a value (1)"));
        assert_eq!(change(&now, &set("a", Some("9")), true).expect("ok").expect("patch")["a"], "9");
        assert_eq!(change(&now, &set("a", Some("1")), false), Ok(None));
        assert_eq!(change(&now, &set("b", None), false).expect("ok").expect("patch")["b"], Value::Null);
        assert_eq!(change(&now, &set("c", None), false), Ok(None));
    }
}
