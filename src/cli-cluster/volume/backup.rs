//! `phalanx volume backup` and `backups`: requests backups, and lists them.

use jiff::Timestamp;
use phalanx_api::volume_data::{BACKUP_NOW, BACKUPS_PATH, BackupStatus, Snapshot};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::println;
use phalanx_cli_base::text::{human_duration, list_at, query};
use phalanx_cli_base::{CliError, Global};
use serde::Deserialize;
use serde_json::json;

use super::request::Requests;
use super::{claim_path, fail_for, named_claims, print_list};

pub(super) async fn make(client: &ApiClient, names: &[String]) -> Result<(), CliError> {
    let claims = named_claims(client, names).await?;
    if let Some(unused) = claims.iter().find(|claim| !claim.was_used()) {
        return Err(CliError::new(format!("the claim {} has no data yet, because no pod has used it", unused.name)));
    }

    let request = json!({BACKUP_NOW: Timestamp::now().to_string()});
    let requests = claims.iter().map(|claim| (claim_path(&claim.namespace, &claim.name), request.clone())).collect();
    let results = Requests::set(client, BACKUP_NOW, requests).await?.served_on(&claims, "Backing up").await?;

    let mut failures = Vec::new();
    for (before, after) in claims.iter().zip(&results) {
        match failure(&before.backup, &after.backup) {
            Some(why) => failures.push(format!("the backup of {} has failed: {why}", after.key())),
            None => println(&format!("{} saved as {}", after.key(), after.backup.snapshot))?,
        }
    }
    fail_for(&failures)
}

/// Why a request has ended without a new backup.
fn failure<'a>(before: &BackupStatus, after: &'a BackupStatus) -> Option<&'a str> {
    if !after.failure.is_empty() {
        return Some(&after.failure);
    }
    (after == before).then_some("the request was withdrawn")
}

pub(super) async fn list(client: &ApiClient, claim: Option<&str>, global: &Global) -> Result<(), CliError> {
    let snapshots = snapshots(client, claim).await?;
    let now_s = Timestamp::now().as_second();

    let mut rows = vec![["CLAIM", "SNAPSHOT", "TIME", "AGE", "CAPACITY"].map(str::to_owned).to_vec()];
    rows.extend(snapshots.iter().map(|snapshot| {
        let time = Timestamp::from_second(snapshot.time_s).unwrap_or_default();
        let age = human_duration(now_s.saturating_sub(snapshot.time_s).max(0));
        vec![snapshot.claim.clone(), snapshot.id.clone(), time.to_string(), age, snapshot.capacity.clone()]
    }));

    let if_empty = format!("No backups found in {} namespace.", client.namespace);
    print_list(serde_json::to_value(&snapshots)?, &rows, &if_empty, global)
}

/// Reads the backups of the client's namespace, or of one claim name in it, oldest first.
pub(super) async fn snapshots(client: &ApiClient, claim: Option<&str>) -> Result<Vec<Snapshot>, CliError> {
    let selection = query(&[("claim", claim.unwrap_or_default())]);
    let list = match client.get(&format!("{BACKUPS_PATH}/{}{selection}", client.namespace)).await {
        // A server that knows the path reports its errors as a `Status`.
        Err(CliError::Server { code: 404, reason, .. }) if reason != "NotFound" => {
            return Err(CliError::new("the server runs a version without volume backups; upgrade all servers"));
        }
        answer => answer?,
    };

    list_at(&list, "/items").iter().map(|item| Ok(Snapshot::deserialize(item)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_backup_is_not_reported_as_the_result() {
        let before = BackupStatus { snapshot: "0123abcd".to_owned(), ..BackupStatus::default() };
        assert_eq!(failure(&before, &before), Some("the request was withdrawn"));

        let failed = BackupStatus { failure: "no space".to_owned(), ..before.clone() };
        assert_eq!(failure(&before, &failed), Some("no space"));

        let saved = BackupStatus { snapshot: "4567abcd".to_owned(), ..BackupStatus::default() };
        assert_eq!(failure(&failed, &saved), None);
    }
}
