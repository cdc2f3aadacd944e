//! `phalanx volume backup` and `verify`: requests backups and their verification.

use std::collections::BTreeSet;

use jiff::Timestamp;
use phalanx_api::volume_data::{BACKUP_NOW, BackupStatus, Backups, CANCEL, EARLIER_BACKUPS, VERIFY};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::text::{counted, harmless};
use phalanx_cli_base::volumes::{self, LocalClaim};
use serde_json::json;

use super::request::Requests;
use super::snapshots::Source;
use super::{claim_path, fail_for, named_claims};

/// Sets a request on claims, and returns them with the results.
async fn ask(client: &ApiClient, names: &[String], value: &str, doing: &str) -> Result<Vec<LocalClaim>, CliError> {
    let claims = named_claims(client, names).await?;
    if let Some(unused) = claims.iter().find(|claim| !claim.was_used()) {
        return Err(CliError::new(format!("the claim {} has no data yet, because no pod has used it", unused.name)));
    }

    let request = json!({BACKUP_NOW: value});
    let requests = claims.iter().map(|claim| (claim_path(&claim.namespace, &claim.name), request.clone())).collect();
    Requests::set(client, BACKUP_NOW, requests).await?.served_on(&claims, doing).await
}

/// Saves the sets of these claims, and returns each of their members as it was before and after.
async fn save_sets(client: &ApiClient, names: &[String]) -> Result<Vec<[LocalClaim; 2]>, CliError> {
    let mut before = volumes::read(client, Some(&client.namespace)).await?;
    let named = ask(client, names, &Timestamp::now().to_string(), "Backing up").await?;
    before.retain(|claim| named.iter().any(|named| is_saved_with(named, claim)));
    before.sort_by_key(|claim| names.iter().position(|name| *name == claim.name).unwrap_or(usize::MAX));

    // The leader copies the request to the other members. A repair of one saves all again, also those already served.
    let copies = Requests::set(client, BACKUP_NOW, Vec::new()).await?;
    copies.served_on(&before, "Checking the backup of").await?;
    let after = copies.served_on(&before, "Checking the backup of").await?;
    Ok(before.into_iter().zip(after).map(Into::into).collect())
}

fn is_saved_with(claim: &LocalClaim, other: &LocalClaim) -> bool {
    claim.name == other.name || claim.backup.set.contains(&other.name)
}

/// The line for a claim, if its whole set was saved.
fn saved_line(claim: &LocalClaim, results: &[[LocalClaim; 2]]) -> Option<String> {
    let mut members = results.iter().filter(|[_, after]| is_saved_with(claim, after));
    let is_complete = members.all(|[before, after]| failure(&before.backup, &after.backup).is_none());
    is_complete.then(|| format!("{} saved as {}", claim.key(), claim.backup.snapshot))
}

pub(super) async fn make(client: &ApiClient, names: &[String]) -> Result<(), CliError> {
    let results = save_sets(client, names).await?;

    let mut failures = Vec::new();
    for [before, after] in &results {
        let key = after.key();
        let why = failure(&before.backup, &after.backup);
        failures.extend(why.map(|why| format!("the backup of {key} has failed: {why}")));

        if let Some(line) = saved_line(after, &results) {
            println(&line)?;
        }

        failures.extend(after.absent_pods(Timestamp::now().as_second()));
        if let Some(damage) = after.backup.damage(&after.namespace, &after.name) {
            warn(&format!("Warning: {key}: {}", harmless(&damage)));
        }
        if after.is_terminating {
            let command = format!("phalanx volume restore {0} -n {1} --into {0}", after.name, after.namespace);
            warn(&format!(
                "Warning: {key} is being deleted, and goes with its last pod; `{command}` then brings it back"
            ));
        }
    }

    let claims = results.iter().map(|[_, after]| after).filter(|claim| saved_line(claim, &results).is_some());
    let sets: BTreeSet<&Vec<String>> = claims.map(|claim| &claim.backup.set).filter(|set| set.len() > 1).collect();
    for set in sets {
        println(&format!("The claims {} are one set, and are restored together.", harmless(&set.join(", "))))?;
    }
    fail_for(&failures)
}

/// Why a request has ended without a new backup.
fn failure<'a>(before: &BackupStatus, after: &'a BackupStatus) -> Option<&'a str> {
    if !after.failure.is_empty() {
        return Some(&after.failure);
    }
    (after.snapshot == before.snapshot).then_some("the request was withdrawn")
}

pub(super) async fn cancel(client: &ApiClient, names: &[String]) -> Result<(), CliError> {
    for after in ask(client, names, CANCEL, "Canceling the backup of").await? {
        println(&format!("{}: no backup is running", after.key()))?;
    }
    Ok(())
}

pub(super) async fn verify(client: &ApiClient, names: &[String]) -> Result<(), CliError> {
    let mut failures = Vec::new();
    for after in ask(client, names, VERIFY, "Verifying the backups of").await? {
        let key = after.key();
        match after.backup_problem() {
            Some(why) => failures.push(format!("{key}: {why}")),
            None if after.backup.made_s == 0 => failures.push(format!("{key} has not been saved yet")),
            None => println(&format!("{key}: {} read back", counted(after.backup.count, "backup")))?,
        }
    }
    fail_for(&failures)
}

pub(super) fn earlier_hint(namespace: &str) -> String {
    format!(
        "If the namespace was created again, an administrator can give it its earlier backups with `phalanx annotate \
         namespace {namespace} {EARLIER_BACKUPS}=true`."
    )
}

/// Reads the backups of the client's namespace, or of one claim name in it.
pub(super) async fn backups(client: &ApiClient, claim: Option<&str>) -> Result<Backups, CliError> {
    Source { client, namespace: &client.namespace, has_deleted: false }.read(claim).await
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

    #[test]
    fn no_claim_is_reported_as_saved_unless_its_whole_set_is() {
        let result = |name: &str, set: &str, failure: &str| {
            let before = LocalClaim { namespace: "shop".to_owned(), name: name.to_owned(), ..LocalClaim::default() };
            let mut after = before.clone();
            after.backup.snapshot = "0123abcd".to_owned();
            after.backup.set = set.split(' ').map(str::to_owned).collect();
            after.backup.failure = failure.to_owned();
            [before, after]
        };

        let results =
            [result("data", "data wal", ""), result("wal", "data wal", "damaged"), result("site", "site", "")];
        let lines: Vec<String> = results.iter().filter_map(|[_, after]| saved_line(after, &results)).collect();
        assert_eq!(lines, ["shop/site saved as 0123abcd"]);
    }
}
