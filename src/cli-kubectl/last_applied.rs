//! What `apply` was told last, as the object keeps it: `phalanx apply view-last-applied`, `set-last-applied`, `edit-last-applied`.
//!
//! `apply` deletes the fields that were there and are no more. Who changes what is noted, changes what goes next time, and nothing else of the object.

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

/// What else there is to do with what was applied.
#[derive(Subcommand, Clone, Debug)]
pub enum ApplyCommand {
    /// Prints what was applied last, as YAML or with -o json
    #[command(after_help = "Examples:
  phalanx apply view-last-applied deploy/web
  phalanx apply view-last-applied -f web.yaml -o json")]
    ViewLastApplied(ViewArgs),
    /// Notes a manifest as what was applied last, and changes nothing else
    #[command(after_help = "Examples:
  phalanx apply set-last-applied -f web.yaml
  phalanx apply set-last-applied -f web.yaml --create-annotation     also if nothing was applied yet")]
    SetLastApplied(SetArgs),
    /// Opens what was applied last in an editor, and notes what was changed
    #[command(after_help = "Example:
  phalanx apply edit-last-applied deploy/web")]
    EditLastApplied(EditArgs),
}

/// Of which objects.
#[derive(Args, Clone, Debug)]
pub struct ViewArgs {
    /// TYPE NAME..., or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// All objects with these labels
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// All objects of the type
    #[arg(long)]
    pub all: bool,
}

/// What is to be noted.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    pub files: Filename,

    /// Also where nothing is noted yet
    #[arg(long)]
    pub create_annotation: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Of which objects.
#[derive(Args, Clone, Debug)]
pub struct EditArgs {
    /// TYPE NAME..., or TYPE/NAME...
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
            // As for kubectl: to have none is no failure.
            None => warn(&format!("Warning: {}", missing(&resource, &object))),
        }
    }
    outcomes.end()
}

/// A patch that gives an object the note that `noted` has, and changes nothing else.
///
/// # Errors
/// It has none: what somebody wrote has no place for it.
fn noting(noted: &Value) -> Result<Value, CliError> {
    match &noted["metadata"]["annotations"][LAST_APPLIED] {
        Value::Null => Err(CliError::new("metadata.annotations must be a map: what was applied is noted there")),
        note => Ok(json!({"metadata": {"annotations": {LAST_APPLIED: note}}})),
    }
}

async fn set(args: &SetArgs, global: &Global) -> Result<(), CliError> {
    let documents = args.files.documents()?;
    if documents.is_empty() {
        return Err(CliError::new(
            "what was applied last? Give a manifest with -f FILE, -f DIR, or -f - for standard input",
        ));
    }
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for document in documents {
        let changed = async {
            let document = document.map_err(CliError::new)?;
            let intent = Intent::of(&document, &resources, global.namespace.as_deref(), &client.namespace)?;
            if intent.name.is_empty() {
                return Err(CliError::new(format!("{}: there is no metadata.name", document.place)));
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
    fn the_note_alone_changes_and_needs_a_place() {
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
