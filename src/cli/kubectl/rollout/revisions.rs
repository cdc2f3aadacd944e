//! Lists the revisions of a workload and rolls back to one.

use std::io::IsTerminal;

use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, JSON_PATCH};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_operations::rollout::MANAGER;
use phalanx_operations::rollout::revisions::{CHANGE_CAUSE, Undo, no_revision, revisions, template_of};
use serde_json::{Value, json};

use crate::describe::pod_template;
use crate::discovery::Resource;
use crate::outcome::Trial;

/// Formats the list of revisions, or the details of one.
pub async fn history(
    client: &ApiClient,
    resource: &Resource,
    workload: &Value,
    wanted: Option<u64>,
    global: &Global,
) -> Result<String, CliError> {
    let revisions = revisions(client, workload).await?;
    let display = resource.display(text::name(workload));
    if let Some(wanted) = wanted.filter(|number| *number > 0) {
        let found = revisions.iter().find(|(number, _)| *number == wanted);
        let (_, keeper) = found.ok_or_else(|| CliError::new(no_revision(&revisions, wanted)))?;
        return Ok(format!("{display} with revision #{wanted}\n{}\n", pod_template(&template_of(keeper))));
    }
    let cause = |keeper: &Value| keeper["metadata"]["annotations"][CHANGE_CAUSE].clone();
    if global.json() {
        let field = if workload["kind"] == "Deployment" { "replicaSet" } else { "controllerRevision" };
        let entry = |(number, keeper): &(u64, Value)| json!({"revision": number, field: text::name(keeper), "changeCause": cause(keeper)});
        return text::json(&revisions.iter().map(entry).collect());
    }
    let mut rows = vec![vec!["REVISION".to_owned(), "CHANGE-CAUSE".to_owned()]];
    rows.extend(revisions.iter().map(|(number, keeper)| vec![number.to_string(), text::scalar(&cause(keeper))]));

    // Scripts take the rest of a line for the cause, as kubectl prints it.
    if global.output() == Output::Wide || std::io::stdout().is_terminal() {
        rows[0].extend(["AGE".to_owned(), "IMAGES".to_owned()]);
        for (row, (_, keeper)) in rows[1..].iter_mut().zip(&revisions) {
            row.extend([text::age(&keeper["metadata"]["creationTimestamp"], Timestamp::now()), images(keeper)]);
        }
    }
    Ok(format!("{display} \n{}\n", align(&rows)))
}

/// The images of a revision, with shortened digests.
fn images(keeper: &Value) -> String {
    let template = template_of(keeper);
    let images = text::list_at(&template, "/spec/containers").iter().map(|container| {
        let image = text::harmless(text::str_at(container, "/image")).into_owned();
        image
            .split_once("@sha256:")
            .map_or_else(|| image.clone(), |(name, digest)| format!("{name}@sha256:{digest:.12}"))
    });
    Vec::from_iter(images).join(",")
}

/// Restores the pod template of an earlier revision, and returns the action taken.
pub async fn undo(
    client: &ApiClient,
    path: &str,
    workload: &Value,
    wanted: Option<u64>,
    trial: Trial,
) -> Result<String, CliError> {
    let patch = match Undo::plan(client, workload, wanted).await? {
        Undo::Skipped(outcome) => return Ok(outcome),
        Undo::Patch(patch) => patch,
    };
    trial.patch(client, path, workload, (JSON_PATCH, &patch.into()), MANAGER).await?;
    Ok("rolled back".to_owned())
}
