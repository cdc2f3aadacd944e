//! Lists, chooses and erases the data that deleted claims have left on their nodes.

use jiff::Timestamp;
use phalanx_api::volume_data::{DELETED_KEPT_S, DeletedClaim, DeletedClaims, Snapshot};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{counted, harmless, human_duration};
use phalanx_cli_base::volumes::deleted::{self, Reach};
use phalanx_cli_base::volumes::{LocalClaim, some_of};
use phalanx_cli_base::{CliError, Global};
use serde::Deserialize;
use serde_json::json;

use super::backup::backups;
use super::{claim_path, fail_for, print_list};

/// What a restore without `--snapshot` takes.
#[derive(Debug, PartialEq, Eq)]
enum Choice<'a> {
    Backup,
    Deleted(&'a DeletedClaim),
    Ambiguous,
}

pub(super) async fn list(client: &ApiClient, global: &Global) -> Result<(), CliError> {
    let found = match deleted::read(client, &client.namespace, None, Reach::AllPredecessors).await {
        Err(CliError::Server { code: 403, .. }) => deleted::read(client, &client.namespace, None, Reach::Own).await?,
        found => found?,
    };

    let now_s = Timestamp::now().as_second();
    let mut rows = vec![["CLAIM", "SNAPSHOT", "NODE", "SIZE", "DELETED", "EXPIRES"].map(str::to_owned).to_vec()];
    for DeletedClaim { node, snapshot, .. } in &found.items {
        let age_s = now_s.saturating_sub(snapshot.time_s).max(0);
        let mut row: Vec<String> =
            [&snapshot.claim, &snapshot.id, node, &snapshot.capacity].map(|text| harmless(text).into_owned()).into();
        row.push(format!("{} ago", human_duration(age_s)));
        row.push(format!("in {}", human_duration((DELETED_KEPT_S - age_s).max(0))));
        rows.push(row);
    }

    let if_empty = format!("No deleted claims found in {} namespace.", client.namespace);
    print_list(json!(found.items), &rows, &if_empty, global)?;
    fail_for(&Vec::from_iter(unanswered(&found)))
}

pub(super) async fn erase(client: &ApiClient, claim: &str) -> Result<(), CliError> {
    let key = format!("{}/{claim}", client.namespace);
    let [all, own] =
        [Reach::AllPredecessors, Reach::Own].map(|reach| deleted::path(&client.namespace, Some(claim), reach));

    let progress = Progress::start(format!("Erasing {key}"));
    let response = match client.delete(&all, &json!({})).await {
        Err(CliError::Server { code: 403, .. }) => client.delete(&own, &json!({})).await,
        response => response,
    };
    drop(progress);

    let erased = DeletedClaims::deserialize(response?)?;
    println(&format!("{key}: the data of {} erased", counted(erased.items.len(), "deleted claim")))?;
    let mut failures = Vec::from_iter(unanswered(&erased));
    if client.find(&claim_path(&client.namespace, claim)).await.is_ok_and(|found| found.is_some()) {
        let existing = format!("{key} exists, and keeps its own data");
        if erased.items.is_empty() { failures.push(existing) } else { warn(&existing) }
    }
    fail_for(&failures)
}

/// The deleted claim that a restore takes instead of a backup, if any. `id` is the value of `--snapshot`.
pub(super) async fn choose(
    client: &ApiClient,
    claim: &str,
    id: Option<&str>,
) -> Result<Option<DeletedClaim>, CliError> {
    if id.is_some_and(|id| !DeletedClaim::is_id(id)) {
        return Ok(None);
    }

    let namespace = &client.namespace;
    if !deleted::await_keeping(client, namespace, claim).await {
        return Err(CliError::new(format!(
            "the data of the deleted claim {claim} is still being copied out of its replicated volume; try again later, \
             or select a backup with --snapshot"
        )));
    }

    let found = deleted::read_if_served(client, namespace, Some(claim), Reach::Own).await?;
    if found.items.is_empty() {
        let all = deleted::read_if_served(client, namespace, Some(claim), Reach::AllPredecessors).await?;
        let hint = if all.items.is_empty() { unanswered(&found) } else { Some(deleted::grant_hint(namespace)) };
        if let Some(hint) = hint {
            warn(&format!("Note: {hint}"));
        }
        return Ok(None);
    }
    if let Some(id) = id {
        return Ok(found.items.into_iter().find(|deleted| deleted.snapshot.id == id));
    }

    let current = client.find(&claim_path(namespace, claim)).await?.map(|claim| LocalClaim::new(&claim, None, None));
    let saved = match backups(client, Some(claim)).await {
        Ok(saved) => saved.items,
        // The cluster has no destination.
        Err(CliError::Server { code: 400, .. }) => Vec::new(),
        // An earlier claim's data must not stand in for backups that are only unavailable.
        Err(error) if current.as_ref().is_some_and(|current| current.is_bound) => return Err(error),
        Err(_) => Vec::new(),
    };
    let has_data = current.is_some_and(|current| current.is_bound && !current.is_missing());

    let ids: Vec<String> = found.items.iter().map(describe).collect();
    let offer = format!("deleted claims named {claim} have left data; select it with --snapshot {}", ids.join(", or "));
    match choice(&found.items, &saved, has_data) {
        Choice::Deleted(deleted) => {
            if let Some(latest) = saved.last() {
                let id = harmless(&latest.id);
                warn(&format!("Restoring the data that {claim} had when it was deleted; its last backup is {id}"));
            }
            Ok(Some(deleted.clone()))
        }
        Choice::Backup => {
            warn(&format!("Note: {offer}"));
            Ok(None)
        }
        Choice::Ambiguous => Err(CliError::new(format!("several {offer}"))),
    }
}

/// Deleted data takes the place of backups only if it is their successor. `has_data` if a claim has its name again.
fn choice<'a>(deleted: &'a [DeletedClaim], saved: &[Snapshot], has_data: bool) -> Choice<'a> {
    let is_successor = |deleted: &DeletedClaim| {
        let is_earlier = |backup: &Snapshot| {
            backup.lineage() == deleted.snapshot.lineage() && backup.time_s <= deleted.snapshot.time_s
        };
        saved.is_empty() || (!has_data && saved.iter().all(is_earlier))
    };

    match deleted {
        _ if !deleted.iter().any(is_successor) => Choice::Backup,
        [only] => Choice::Deleted(only),
        _ => Choice::Ambiguous,
    }
}

fn describe(deleted: &DeletedClaim) -> String {
    let time = Timestamp::from_second(deleted.snapshot.time_s).unwrap_or_default();
    format!("{} (deleted {time})", harmless(&deleted.snapshot.id))
}

fn unanswered(found: &DeletedClaims) -> Option<String> {
    let nodes = some_of(&found.silent);
    (!found.silent.is_empty()).then(|| format!("{nodes} did not answer, and may have data of deleted claims"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_data_is_chosen_only_if_no_other_data_competes_with_it() {
        let snapshot = |lineage: &str, time_s| Snapshot { lineage: lineage.to_owned(), time_s, ..Snapshot::default() };
        let deleted = ["old", "new"].map(|of| DeletedClaim { snapshot: snapshot(of, 9), ..DeletedClaim::default() });
        let old = &deleted[..1];
        let saved = [snapshot("old", 5)];

        assert_eq!(choice(old, &[], true), Choice::Deleted(&old[0]));
        assert_eq!(choice(old, &saved, false), Choice::Deleted(&old[0]));
        assert_eq!(choice(old, &saved, true), Choice::Backup);
        assert_eq!(choice(old, &[snapshot("old", 10)], false), Choice::Backup);
        assert_eq!(choice(&deleted[1..], &saved, false), Choice::Backup, "a reinstall has left an empty database");
        assert_eq!(choice(&deleted, &[], false), Choice::Ambiguous);
    }
}
