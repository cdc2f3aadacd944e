//! Extends a restore to the claims that were saved together with the named one.

use phalanx_api::meta;
use phalanx_api::volume_data::{Catalog, DataState, RESTORE, RESTORE_NODE, Restore, Snapshot};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::volumes::LocalClaim;
use serde_json::json;
use tokio::time::sleep;

use super::LATEST;
use crate::volume::request::{self, POLL, Requests};
use crate::volume::{claim_path, named_claims};

/// Adds the requests that the leader needs besides the one on the claim `name`, and returns their claims.
pub(super) async fn request_others(
    client: &ApiClient,
    name: &str,
    node: Option<&str>,
) -> Result<Vec<LocalClaim>, CliError> {
    let path = claim_path(&client.namespace, name);
    let needed = needed_requests(client, name).await?;
    if needed.is_empty() {
        return Ok(Vec::new());
    }

    let names: Vec<String> = needed.iter().map(|(other, _)| other.clone()).collect();
    let claims = named_claims(client, &names).await?;
    let names = names.join(", ");
    warn(&format!("{name} was saved together with {names}, so all of them return to the same moment"));

    let requests = needed
        .iter()
        .map(|(other, request)| (claim_path(&client.namespace, other), json!({RESTORE: request, RESTORE_NODE: node})));
    if let Err(error) = Requests::set(client, RESTORE, requests.collect()).await {
        // Without this request, the leader refuses the others.
        request::annotate(client, &path, json!({RESTORE: null, RESTORE_NODE: null})).await?;
        return Err(CliError::new(format!("cannot also restore {names}, so the restore was canceled: {error}")));
    }
    Ok(claims)
}

/// Waits until the leader has begun or answered a claim's request.
async fn needed_requests(client: &ApiClient, name: &str) -> Result<Vec<(String, String)>, CliError> {
    let _progress = Progress::start("Waiting for the leader");
    loop {
        let object = request::get(client, &claim_path(&client.namespace, name)).await?;
        let Some(own) = meta::annotation(&object, RESTORE) else { return Ok(Vec::new()) };

        // The status may still be that of a move, or of an earlier request.
        let status = LocalClaim::new(&object, None, None).data.filter(|status| status.state == DataState::Copying);
        match status {
            Some(status) if status.to.is_some() => return Ok(Vec::new()),
            Some(status) if status.set.get(name).is_some_and(|request| request == own) => {
                let is_needed = |(other, request): &(String, String)| other != name && is_same_kind(own, request);
                return Ok(status.set.into_iter().filter(is_needed).collect());
            }
            _ => sleep(POLL).await,
        }
    }
}

/// Whoever may change a claim can write its status, so that must not lead to another kind of request than the user's.
fn is_same_kind(own: &str, other: &str) -> bool {
    matches!(
        Restore::parse(own).zip(Restore::parse(other)),
        Some(
            (Restore::Backup(_), Restore::Backup(_))
                | (Restore::Replace(_), Restore::Replace(_))
                | (Restore::Undo, Restore::Undo)
        )
    )
}

/// Whether the restore of a set has answered this request already, as in a script that names each claim in turn.
pub(super) fn was_restored(claim: &LocalClaim, request: &str) -> bool {
    let done = claim.data.as_ref().filter(|status| status.state == DataState::Done);
    match done.and_then(|status| Restore::parse(status.set.get(&claim.name)?)) {
        Some(Restore::Backup(id)) => request == LATEST || id.is_some_and(|id| request.starts_with(id)),
        _ => false,
    }
}

/// Describes the rest of a snapshot's set, which a new claim does not get.
pub(super) fn not_restored(catalog: &Catalog, snapshot: &Snapshot, namespace: &str) -> Vec<String> {
    let claim = &snapshot.claim;
    if snapshot.set.is_none() {
        return vec![format!(
            "{claim} was saved separately from any other claim of its pod, so they are from different stops, and may \
             not match"
        )];
    }

    let describe = |(other, found): (String, Option<&Snapshot>)| match found {
        Some(found) => format!(
            "{claim} was saved together with {other}. Unless you have already, get the matching data with `phalanx \
             volume restore {other} -n {namespace} --snapshot {}` and --into or --replace",
            found.id
        ),
        None => format!("{claim} was saved together with {other}, whose snapshot is gone"),
    };
    catalog.siblings(snapshot).into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::DataStatus;

    use super::*;

    #[test]
    fn a_status_cannot_ask_for_more_than_the_user_has() {
        assert!(is_same_kind("replace", "replace:0123abcd") && is_same_kind("latest", "0123abcd"));
        assert!(!is_same_kind("latest", "replace") && !is_same_kind("undo", "discard-previous"));
    }

    #[test]
    fn only_the_same_backup_counts_as_already_restored() {
        let mut status = DataStatus::new(DataState::Done, String::new());
        status.set.insert("wal".to_owned(), "0123abcd".to_owned());
        let claim = LocalClaim { name: "wal".to_owned(), data: Some(status), ..LocalClaim::default() };

        assert!(was_restored(&claim, "latest") && was_restored(&claim, "0123abcdffff"));
        assert!(!was_restored(&claim, "4567abcd") && !was_restored(&claim, "nothing"));
    }
}
