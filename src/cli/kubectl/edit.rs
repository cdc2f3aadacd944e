//! `phalanx edit`: opens objects as YAML in an editor and sends the changes as a patch.
//!
//! The editor is `$KUBE_EDITOR`, else `$EDITOR`, else `vi`. It reopens after an invalid edit until the user fixes it or
//! gives up. A rejected edit is kept in a file, whose path is printed.

use std::path::Path;

use clap::Args;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH, STRATEGIC_PATCH};
use phalanx_cli_base::error::{complain, print, println, warn};
use phalanx_cli_base::{CliError, Global, text};
use phalanx_operations::edit::{editable, parse};
use serde_json::Value;

use crate::discovery::{Resource, Resources, select};
use crate::manifest::{self, Filename};
use crate::outcome::{self, Trial};

const HELP: &str = "# Please edit the object below. Lines beginning with a '#' will be ignored,
# and an empty file will abort the edit. If it is invalid, it is opened again, with the reason.
#
";

/// Arguments of `phalanx edit`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx edit deploy/web
  phalanx edit deploy/web --subresource status
  KUBE_EDITOR=nano phalanx edit svc/web")]
pub struct EditArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Subresource to operate on, such as status or scale
    #[arg(long, value_name = "SUBRESOURCE")]
    pub subresource: Option<String>,

    /// Print the patch that is sent
    #[arg(long)]
    pub output_patch: bool,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long)]
    pub save_config: bool,

    /// Name of the field manager [default: phalanx-edit]
    #[arg(long, value_name = "NAME", value_parser = outcome::manager)]
    pub field_manager: Option<&'static str>,
}

/// Runs the command.
pub async fn run(args: EditArgs, global: &Global) -> Result<(), CliError> {
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let targets = args.files.targets(&args.what, &resources, &mut client, global)?;
    for (resource, mut object) in select(&client, &targets, "", "", false).await? {
        let mut path = resource.path(&client.namespace, text::name(&object));
        if let Some(part) = &args.subresource {
            path = format!("{path}/{}", phalanx_sys::percent::encode(part));
            object = client.get(&path).await?;
        }
        one(&client, &resource, &path, text::without_managed_fields(object), &args, global).await?;
    }
    Ok(())
}

async fn one(
    client: &ApiClient,
    resource: &Resource,
    path: &str,
    object: Value,
    args: &EditArgs,
    global: &Global,
) -> Result<(), CliError> {
    // Validate strictly: otherwise a misspelled field would be dropped with its contents.
    let trial = Trial { field_manager: args.field_manager, is_strict: true, ..Trial::default() };
    let patch = async |media_type: &str, change: &Value| {
        if args.output_patch {
            println(&format!("Patch: {change}"))?;
        }
        trial.patch(client, path, &object, (media_type, change), "edit").await
    };
    let send = async |mut wanted: Value| {
        if args.save_config {
            wanted = three_way::with_last_applied(&wanted);
        }
        let sent = match three_way::strategic(Some(&object), &wanted, &object) {
            Some(change) => patch(STRATEGIC_PATCH, &change).await,
            None => Ok(object.clone()),
        };
        match (sent, three_way::merge(Some(&object), &wanted, &object)) {
            // Custom resources have no merge keys (415 UnsupportedMediaType).
            (Err(CliError::Server { code: 415, .. }), Some(change)) => patch(MERGE_PATCH, &change).await,
            (sent, _) => sent,
        }
    };
    match edited(&object, send).await? {
        Some(after) => print(&trial.shown(resource, after, "edited", global.output())?),
        None => Ok(()),
    }
}

/// Opens an object in an editor and sends the result. Returns `None` if nothing changed.
///
/// # Errors
/// The editor or the request fails. An invalid edit reopens the editor, unless it is saved unchanged.
pub(crate) async fn edited(
    object: &Value,
    send: impl AsyncFn(Value) -> Result<Value, CliError>,
) -> Result<Option<Value>, CliError> {
    let before = format!("{HELP}{}", editable(object)?);
    let file = tempfile::Builder::new().prefix("phalanx-edit-").suffix(".yaml").tempfile()?;
    std::fs::write(file.path(), &before)?;
    let mut invalid: Option<String> = None;
    loop {
        let after = match open(file.path()).await.and_then(|()| manifest::read(file.path())) {
            Ok(after) => after,
            Err(error) => return Err(kept(file, &before, error)),
        };
        let text = without_remarks(&after);
        if invalid.as_ref() == Some(&text) {
            return Err(kept(file, &before, CliError::new("edit cancelled, no valid changes were saved")));
        }
        let why = match changed(object, &before, &after) {
            Ok(None) => return println("Edit cancelled, no changes made.").map(|()| None),
            Ok(Some(wanted)) => match send(wanted).await {
                Ok(after) => return Ok(Some(after)),
                Err(error @ CliError::Server { code: 422, .. }) => error,
                Err(error) => return Err(kept(file, &before, error)),
            },
            Err(error) => error,
        };
        complain(&why);
        let why = why.to_string().replace('\n', "\n# ");
        std::fs::write(file.path(), format!("{HELP}# {why}\n#\n{text}"))?;
        invalid = Some(text);
    }
}

fn without_remarks(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with('#')).map(|line| format!("{line}\n")).collect()
}

/// Parses the edited text. Returns `None` if it is unchanged or empty.
fn changed(object: &Value, before: &str, after: &str) -> Result<Option<Value>, CliError> {
    // Carriage returns in values are shown escaped, so these come from the editor.
    let after = &after.replace("\r\n", "\n");
    let has_text = after.lines().any(|line| !line.trim().is_empty() && !line.starts_with('#'));
    if before == after || !has_text {
        return Ok(None);
    }
    let wanted = parse(object, after)?;
    Ok((wanted != *object).then_some(wanted))
}

/// Keeps the file, unless it has no changes.
fn kept(file: tempfile::NamedTempFile, before: &str, error: CliError) -> CliError {
    if std::fs::read(file.path()).is_ok_and(|now| now == before.as_bytes()) {
        return error;
    }
    if let Ok((_, path)) = file.keep() {
        warn(&format!("A copy of your changes has been stored to \"{}\"", path.display()));
    }
    error
}

/// Splits an editor command into program and arguments. As in kubectl, a command with spaces and also quotes or
/// backslashes runs in a shell.
fn words(editor: &str) -> Vec<String> {
    let editor = editor.trim();
    if editor.contains(' ') && editor.contains(['"', '\'', '\\']) {
        // The word after the script becomes `$0`; the file name follows it.
        return vec!["sh".to_owned(), "-c".to_owned(), format!("{editor} \"$@\""), "sh".to_owned()];
    }
    editor.split(' ').filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Runs the editor until it exits.
async fn open(file: &Path) -> Result<(), CliError> {
    let mut chosen = ["KUBE_EDITOR", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    let editor = chosen.find(|editor| !editor.trim().is_empty()).unwrap_or_else(|| "vi".to_owned());
    // It may have arguments, such as `code --wait`.
    let mut words = words(&editor).into_iter();
    let program = words.next().unwrap_or_default();
    let status = tokio::process::Command::new(program).args(words).arg(file).status().await;
    let status = status.map_err(|e| {
        CliError::new(format!(
            "unable to launch the editor \"{editor}\": {e}; set KUBE_EDITOR or EDITOR to use another"
        ))
    })?;
    if status.success() { Ok(()) } else { Err(CliError::new(format!("the editor \"{editor}\" failed: {status}"))) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_edit_is_the_diff_from_the_original() {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
        let before = format!("{HELP}{}", text::yaml(&object).expect("yaml"));
        assert_eq!(changed(&object, &before, &before).expect("same"), None);
        assert_eq!(changed(&object, &before, "# only this\n\n").expect("empty"), None);
        assert_eq!(changed(&object, &before, &format!("{before}# more\n")).expect("a remark"), None);
        let after = changed(&object, &before, &before.replace("k: v", "k: w")).expect("read").expect("changed");
        assert_eq!(after["data"]["k"], "w");
        assert!(changed(&object, &before, &before.replace("name: a", "name: b")).is_err());
        assert!(changed(&object, &before, "a: [").is_err());
    }

    #[test]
    fn changed_line_endings_are_not_an_edit() {
        let data =
            json!({"lines": "a\nb\n", "windows": "a\r\nb", "no": "no", "n": "010", "blank": " x \n\n", "t": "\ta"});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data});
        let before = format!("{HELP}{}", editable(&object).expect("text"));
        assert_eq!(changed(&object, &before, &before.replace('\n', "\r\n")).expect("same"), None);
        let after = changed(&object, &before, &before.replace("010", "011").replace('\n', "\r\n"));
        assert_eq!(after.expect("read").expect("changed")["data"]["lines"], "a\nb\n");
    }

    #[test]
    fn an_editor_command_with_quotes_or_backslashes_runs_through_a_shell() {
        assert_eq!(words(" code  --wait"), ["code", "--wait"]);
        assert_eq!(words(r"/my\editor"), [r"/my\editor"]);
        for editor in [r"/my\ editor/e --wait", "'/my editor/e' -c \"a 'b'\""] {
            assert_eq!(words(editor), ["sh", "-c", &format!("{editor} \"$@\""), "sh"]);
        }
    }

    #[test]
    fn edits_are_preserved_after_an_error() {
        let file = || tempfile::NamedTempFile::new().expect("a file");
        let (untouched, typed) = (file(), file());
        std::fs::write(typed.path(), "work").expect("written");
        let paths = [untouched.path().to_owned(), typed.path().to_owned()];
        for file in [untouched, typed] {
            assert_eq!(kept(file, "", CliError::new("why")).to_string(), "why");
        }
        assert!(!paths[0].exists() && paths[1].exists());
        std::fs::remove_file(&paths[1]).expect("removed");
    }
}
