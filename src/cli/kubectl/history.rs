//! `phalanx history`: lists the stored versions of an object.

use clap::Args;
use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::{CliError, Global, Output, past, text};
use serde_json::Value;

use crate::diff::without_note;
use crate::discovery::Resources;

/// Maximum number of changed fields to list.
const FIELDS_MAX: usize = 3;

/// Arguments of `phalanx history`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx history deploy/web
  phalanx get deploy/web --at 1234 -o yaml     Show a version by its revision
  phalanx diff --from 1234 deploy/web          Show what has changed since
  phalanx rollback deploy/web --to 1234        Restore that version
  phalanx history secret/leaked --forget       Delete all earlier versions

The last ten versions are kept, for 30 days. A version is stored when a user changes anything but status, or deletes the object.")]
pub struct HistoryArgs {
    /// The object, as TYPE/NAME or TYPE NAME
    #[arg(value_name = "RESOURCE", required = true)]
    pub what: Vec<String>,

    /// Delete all earlier versions, for example of a leaked Secret
    #[arg(long)]
    pub forget: bool,
}

/// Runs the command.
pub async fn run(args: HistoryArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let targets = resources.targets(&args.what)?;
    let [target] = targets.as_slice() else { return Err(one_object()) };
    let [name] = target.names.as_slice() else { return Err(one_object()) };
    let path = past::history_path(&target.resource.path(&client.namespace, name));
    if args.forget {
        let done = client.request("DELETE", &path, JSON, Payload::default()).await?;
        let versions = text::counted(text::int_at(&done, "/forgotten"), "earlier version");
        return println(&format!("{}: {versions} forgotten", target.resource.display(name)));
    }
    let answer = client.get(&path).await?;
    match global.output() {
        Output::Text | Output::Wide => print(&align(&rows(text::list_at(&answer, "/versions"), Timestamp::now()))),
        Output::Yaml => print(&text::yaml(&answer)?),
        Output::Template(template) => print(&template.render(&answer, true)?),
        Output::Json | Output::Name => print(&text::json(&answer)?),
    }
}

fn one_object() -> CliError {
    CliError::new("specify exactly one object, such as deploy/web")
}

/// Returns a header and one row per change, oldest first.
fn rows(versions: &[Value], now: Timestamp) -> Vec<Vec<String>> {
    let mut rows = vec![["REVISION", "AGE", "BY", "CHANGED"].map(str::to_owned).to_vec()];
    let mut row = |point: &Value, what: String| {
        let by = Some(text::str_at(point, "/by")).filter(|by| !by.is_empty()).unwrap_or("-").to_owned();
        rows.push(vec![text::scalar(&point["revision"]), text::age(&point["time"], now), by, what]);
    };
    let mut before: Option<&Value> = None;
    for version in versions {
        let what = match before {
            None => "(first known version)".to_owned(),
            Some(before) if before["until"]["revision"] != version["revision"] => {
                row(&before["until"], "(deleted)".to_owned());
                "(re-created)".to_owned()
            }
            Some(before) => changed(&before["object"], &version["object"]),
        };
        row(version, what);
        before = Some(version);
    }
    if let Some(end) = before.and_then(|last| last.get("until")) {
        row(end, "(deleted)".to_owned());
    }
    rows
}

/// Some of the fields that differ.
fn changed(before: &Value, after: &Value) -> String {
    if before.is_null() || after.is_null() {
        return "(previous version not stored)".to_owned();
    }
    let own = |object: &Value| without_note(past::wanted(object.clone()));
    let mut fields = past::changes(&own(before), &own(after));
    let more = fields.len().saturating_sub(FIELDS_MAX);
    fields.truncate(FIELDS_MAX);
    let named = fields.join(", ");
    if more > 0 { format!("{named} and {more} more") } else { named }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_change_has_a_row() {
        let time = "2026-01-31T12:00:00Z";
        let point = |revision: u64, by: &str| json!({"revision": revision, "time": time, "by": by});
        let version = |revision: u64, by: &str, until: Option<Value>, image: &str| {
            let mut version = point(revision, by);
            version["object"] =
                json!({"metadata": {"resourceVersion": revision.to_string()}, "spec": {"image": image}});
            if let Some(until) = until {
                version["until"] = until;
            }
            version
        };
        let versions = [
            version(5, "", Some(point(7, "ann")), "a"),
            version(7, "ann", Some(point(9, "")), "b"),
            version(12, "", Some(point(15, "bob")), "c"),
        ];
        let now = "2026-01-31T12:05:00Z".parse().expect("a time");
        let shown: Vec<String> = rows(&versions, now).iter().map(|row| row.join("|")).collect();
        let expected = [
            "REVISION|AGE|BY|CHANGED",
            "5|5m|-|(first known version)",
            "7|5m|ann|spec.image",
            "9|5m|-|(deleted)",
            "12|5m|-|(re-created)",
            "15|5m|bob|(deleted)",
        ];
        assert_eq!(shown, expected);
    }
}
