//! `phalanx apply view-last-applied`, `set-last-applied` and `edit-last-applied`: work on the last-applied annotation.
//!
//! `apply` removes the fields that are in the annotation but not in the manifest. Changing the annotation affects only
//! what the next `apply` removes.

use clap::{Args, Subcommand};
use phalanx_api::patch::three_way::{self, LAST_APPLIED};
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global, Output, text};
use serde_json::{Value, json};

use crate::apply::noted;
use crate::discovery::{Resource, Resources, select_each};
use crate::edit::edited;
use crate::manifest::{Filename, Intent};
use crate::outcome::{Outcomes, Trial};

/// The subcommands of `phalanx apply`.
#[derive(Subcommand, Clone, Debug)]
pub enum ApplyCommand {
    /// Print the last-applied configuration, as YAML or with -o json
    #[command(after_help = "Examples:
  phalanx apply view-last-applied deploy/web
  phalanx apply view-last-applied -f web.yaml -o json")]
    ViewLastApplied(ViewArgs),
    /// Set the last-applied configuration from a manifest, without changing anything else
    #[command(after_help = "Examples:
  phalanx apply set-last-applied -f web.yaml
  phalanx apply set-last-applied -f web.yaml --create-annotation     Create it if it is missing")]
    SetLastApplied(SetArgs),
    /// Edit the last-applied configuration in a text editor
    #[command(after_help = "Example:
  phalanx apply edit-last-applied deploy/web")]
    EditLastApplied(EditArgs),
}

/// Arguments of `view-last-applied`.
#[derive(Args, Clone, Debug)]
pub struct ViewArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,
}

/// Arguments of `set-last-applied`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    pub files: Filename,

    /// Create the annotation if it does not exist
    #[arg(long)]
    pub create_annotation: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Arguments of `edit-last-applied`.
#[derive(Args, Clone, Debug)]
pub struct EditArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,
}

/// Runs the command.
pub async fn run(command: &ApplyCommand, global: &Global) -> Result<(), CliError> {
    match command {
        ApplyCommand::ViewLastApplied(args) => view(args, global).await,
        ApplyCommand::SetLastApplied(args) => set(args, global).await,
        ApplyCommand::EditLastApplied(args) => edit(args, global).await,
    }
}

fn missing(resource: &Resource, object: &Value) -> CliError {
    let whose = resource.display(text::name(object));
    let help = "`phalanx apply` writes it, and so does `apply set-last-applied --create-annotation`";
    CliError::new(format!("no last-applied-configuration annotation found on resource: {whose}; {help}"))
}

async fn view(args: &ViewArgs, global: &Global) -> Result<(), CliError> {
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let targets = args.files.targets(&args.what, &resources, &mut client, global)?;
    let form = match global.output() {
        Output::Text | Output::Wide => Output::Yaml,
        form => form,
    };
    let mut outcomes = Outcomes::new(Trial::default(), form);
    let namespace = Some(client.namespace.as_str());
    for found in select_each(&client, namespace, &targets, &args.selector, "", args.all).await? {
        let Some((resource, object)) = outcomes.had(found)? else { continue };
        match three_way::last_applied(&object) {
            Some(last) => outcomes.done(&resource, last, "")?,
            // As in kubectl, a missing annotation is not an error.
            None => warn(&format!("Warning: {}", missing(&resource, &object))),
        }
    }
    outcomes.end()
}

/// Returns a patch that sets only the last-applied annotation, copied from `noted`.
///
/// # Errors
/// `noted` has no such annotation, because its `metadata.annotations` is not a map.
fn noting(noted: &Value) -> Result<Value, CliError> {
    match &noted["metadata"]["annotations"][LAST_APPLIED] {
        Value::Null => Err(CliError::new("metadata.annotations must be a map, to hold the last-applied configuration")),
        note => Ok(json!({"metadata": {"annotations": {LAST_APPLIED: note}}})),
    }
}

async fn set(args: &SetArgs, global: &Global) -> Result<(), CliError> {
    let documents = args.files.documents()?;
    if documents.is_empty() {
        return Err(CliError::new("no manifest given: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for document in documents {
        let changed = async {
            let document = document.map_err(CliError::new)?;
            let intent = Intent::of(&document, &resources, global.namespace.as_deref(), &client.namespace)?;
            if intent.name.is_empty() {
                return Err(CliError::new(format!("{}: metadata.name is missing", document.place)));
            }
            let (path, patch) = (intent.path(), noting(&noted(&intent))?);
            let object = client.get(&path).await?;
            let known = &object["metadata"]["annotations"][LAST_APPLIED];
            if known.is_null() && !args.create_annotation {
                return Err(missing(&intent.resource, &object));
            }
            if *known == patch["metadata"]["annotations"][LAST_APPLIED] {
                return Ok((intent.resource, object, false));
            }
            let after = args.trial.patch(&client, &path, &object, (MERGE_PATCH, &patch), "set-last-applied").await?;
            Ok((intent.resource, after, true))
        };
        match changed.await {
            Ok((resource, after, true)) => outcomes.done(&resource, after, "configured")?,
            Ok((_, object, false)) => {
                println(&format!("set-last-applied {}: no changes required.", text::name(&object)))?;
            }
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

async fn edit(args: &EditArgs, global: &Global) -> Result<(), CliError> {
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let targets = args.files.targets(&args.what, &resources, &mut client, global)?;
    let trial = Trial::default();
    let mut outcomes = Outcomes::new(trial, global.output());
    for found in select_each(&client, Some(&client.namespace), &targets, "", "", false).await? {
        let Some((resource, object)) = outcomes.had(found)? else { continue };
        let Some(last) = three_way::last_applied(&object) else {
            outcomes.failed(missing(&resource, &object))?;
            continue;
        };
        let path = resource.path_of(&object);
        let send = async |wanted: Value| {
            let patch = noting(&three_way::with_last_applied(&wanted))?;
            trial.patch(&client, &path, &object, (MERGE_PATCH, &patch), "edit-last-applied").await
        };
        match edited(&last, send).await {
            Ok(Some(after)) => outcomes.done(&resource, after, "edited")?,
            Ok(None) => {}
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patch_changes_only_the_annotation_and_needs_valid_metadata() {
        let object = json!({"metadata": {"name": "a", "labels": {"x": "y"}}});
        let patch = noting(&three_way::with_last_applied(&object)).expect("a patch");
        let note = patch["metadata"]["annotations"][LAST_APPLIED].as_str().expect("a text");
        assert_eq!(patch, json!({"metadata": {"annotations": {LAST_APPLIED: note}}}));
        assert_eq!(three_way::last_applied(&patch).expect("JSON")["metadata"]["labels"], json!({"x": "y"}));
        for odd in [json!("a"), json!({"metadata": "a"}), json!({"metadata": {"annotations": "a"}})] {
            assert!(noting(&three_way::with_last_applied(&odd)).is_err(), "{odd}");
        }
    }
}
