//! The part of the status that describes local claims. The command reads it from the API, with the user's permissions.

use std::time::Duration;

use jiff::Timestamp;
use phalanx_api::volume_data::BACKUP;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::harmless;
use phalanx_cli_base::volumes::{self, LocalClaim, NAMED_MAX, Schedule, some_of};
use serde_json::{Value, json};

use crate::copies::Machines;

/// The status is needed most when the API does not work, so it does not wait long for it.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns an object with these fields, or with only `unread`, which says why the claims could not be read:
///
/// - `claims`: all local claims.
/// - `missing`: lines about claims that lack their data. They are problems.
/// - `noCopy`: lines about replicated claims without a usable copy. They are problems too.
/// - `oneCopy`: the same for those with one. They are warnings, so that `cluster apply` can replace a dead machine.
/// - `failing`: lines about scheduled backups that fail or are overdue. They are problems too.
/// - `failingByDefault`: the same for claims that have not asked. They are warnings, which fail no `cluster apply`.
/// - `stopped`: lines about pods that have not returned from a backup, move or restore. They fail the command.
/// - `notes`: lines about the last backups, and about claims without one.
pub(super) async fn read(client: impl Future<Output = Result<ApiClient, CliError>>) -> Value {
    let claims = async {
        let client = client.await?;
        let claims = volumes::read(&client, None).await?;
        let machines = Machines::read(&client, claims.iter().flat_map(|claim| &claim.volume)).await;
        Ok::<_, CliError>((claims, machines))
    };
    match tokio::time::timeout(TIMEOUT, claims).await {
        Ok(Ok((claims, machines))) => summary(&claims, &machines, Timestamp::now().as_second()),
        Ok(Err(error)) => json!({"unread": error.to_string()}),
        Err(_) => json!({"unread": "the API server did not respond in time"}),
    }
}

fn summary(claims: &[LocalClaim], machines: &Machines, now_s: i64) -> Value {
    // The backups of a claim without its data fail for that reason.
    let with_data: Vec<&LocalClaim> = claims.iter().filter(|claim| claim.was_used() && !claim.is_missing()).collect();
    let (by_default, asking): (Vec<&LocalClaim>, Vec<&LocalClaim>) =
        with_data.iter().copied().partition(|claim| claim.is_default());
    let with_copies = |usable: usize| {
        let short = claims.iter().filter(|claim| machines.usable(claim) == Some(usable));
        short.filter_map(|claim| machines.shortfall(claim, now_s)).collect()
    };

    json!({
        "claims": claims,
        "missing": missing(claims),
        "noCopy": limited(with_copies(0), "claims have no usable copy"),
        "oneCopy": limited(with_copies(1), "claims have only one usable copy"),
        "failing": failing(&asking, now_s),
        "failingByDefault": failing(&by_default, now_s),
        "stopped": claims.iter().filter_map(|claim| Some(harmless(&claim.absent_pods(now_s)?).to_string())).collect::<Vec<_>>(),
        "notes": notes(&with_data, now_s),
    })
}

fn missing(claims: &[LocalClaim]) -> Vec<String> {
    let line = |claim: &LocalClaim| {
        let why = claim.why_missing()?;
        Some(format!("the claim {} lacks its data: {}", claim.key(), harmless(why)))
    };

    let mut lines = limited(claims.iter().filter_map(line).collect(), "claims lack their data");
    if lines.len() > 1 {
        lines.push("`phalanx volume restore --missing -A` restores the latest backups of all these claims".to_owned());
    }
    lines
}

fn failing(claims: &[&LocalClaim], now_s: i64) -> Vec<String> {
    let line = |claim: &&LocalClaim| {
        let key = claim.key();
        let last = claim.last_backup(now_s).unwrap_or_else(|| "never".to_owned());
        match claim.schedule(now_s) {
            Schedule::Failing if claim.backup.failure.is_empty() => {
                Some(format!("{key}: {}", harmless(&claim.backup_problem()?)))
            }
            Schedule::Failing => {
                Some(format!("the backup of {key} fails (last success: {last}): {}", harmless(&claim.backup.failure)))
            }
            Schedule::Overdue => Some(format!(
                "the backup of {key} is overdue (last success: {last}); `phalanx volume backup {} -n {}` shows why",
                claim.name, claim.namespace
            )),
            Schedule::Off | Schedule::Waiting | Schedule::Current => None,
        }
    };
    limited(claims.iter().filter_map(line).collect(), "claims have failing or overdue backups")
}

/// Keeps the first few lines, and counts the others.
fn limited(mut lines: Vec<String>, others: &str) -> Vec<String> {
    if lines.len() > NAMED_MAX + 1 {
        let count = lines.split_off(NAMED_MAX).len();
        lines.push(format!("{count} more {others}, as `phalanx volume list -A` shows"));
    }
    lines
}

fn notes(claims: &[&LocalClaim], now_s: i64) -> Vec<String> {
    let mut lines = Vec::new();

    let mut oldest_first = claims.to_vec();
    oldest_first.sort_by_key(|claim| claim.backup.made_s);
    let saved = oldest_first.iter().filter_map(|claim| Some(format!("{} {}", claim.key(), claim.last_backup(now_s)?)));
    let saved: Vec<String> = saved.collect();
    if !saved.is_empty() {
        let order = if saved.len() > NAMED_MAX { ", oldest first" } else { "" };
        lines.push(format!("last volume backups{order}: {}", some_of(&saved)));
    }

    oldest_first.retain(|claim| claim.backup.made_s > 0);
    oldest_first.sort_by_key(|claim| claim.backup.verified_s);
    let verified =
        |claim: &&LocalClaim| format!("{} {}", claim.key(), claim.last_verified(now_s).as_deref().unwrap_or("never"));
    if !oldest_first.is_empty() {
        lines.push(format!("last verified: {}", some_of(&oldest_first.iter().map(verified).collect::<Vec<_>>())));
    }

    let mut name_all = |what: &str, advice: &str, applies: &dyn Fn(&LocalClaim) -> bool| {
        let names: Vec<String> = claims.iter().filter(|claim| applies(claim)).map(|claim| claim.key()).collect();
        lines.extend((!names.is_empty()).then(|| format!("{what}: {}; {advice}", some_of(&names))));
    };
    let advice = "each goes with its last pod, and until then `phalanx volume backup NAME` saves it";
    name_all("claims that are being deleted", advice, &|claim| claim.is_terminating);
    name_all("claims with broken backups", "`phalanx why pvc/NAME` has the remedy", &|claim| {
        !claim.backup.broken.is_empty() && claim.schedule(now_s) == Schedule::Off
    });
    let advice = "`phalanx volume forget NAME --previous` frees that space";
    name_all("claims that keep their directory from before a restore", advice, &|claim| {
        let transfer = claim.volume.as_ref().and_then(|volume| volume.transfer.as_ref());
        transfer.is_some_and(|transfer| !transfer.previous.is_empty())
    });

    let is_unsaved = |claim: &LocalClaim, schedule| claim.backup.made_s == 0 && claim.schedule(now_s) == schedule;
    let advice = "it begins a minute after a pod has used the claim";
    name_all("claims that wait for their first backup", advice, &|claim| is_unsaved(claim, Schedule::Waiting));
    let advice = format!("with a backup.yaml, each is saved in its turn, unless it has {BACKUP}=false");
    name_all("claims without backups", &advice, &|claim| claim.is_default() && is_unsaved(claim, Schedule::Off));
    lines
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::{BackupStatus, DataState, DataStatus, StoppedPod, StoppedPods};

    use super::*;

    fn summary(claims: &[LocalClaim], now_s: i64) -> Value {
        super::summary(claims, &Machines::default(), now_s)
    }

    fn claim(name: &str, wants_backups: Option<bool>, made_s: i64, failure: &str) -> LocalClaim {
        LocalClaim {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            is_bound: true,
            wants_backups,
            backup: BackupStatus { made_s, failure: failure.to_owned(), ..BackupStatus::default() },
            ..LocalClaim::default()
        }
    }

    #[test]
    fn a_claim_without_a_schedule_is_only_a_note() {
        let unbound = LocalClaim { is_bound: false, ..claim("new", None, 0, "") };
        let status = summary(&[claim("db", Some(true), 40, ""), claim("cache", None, 0, "no space"), unbound], 100);

        assert_eq!((&status["missing"], &status["failing"]), (&json!([]), &json!([])));
        assert_eq!(status["notes"][0], "last volume backups: shop/db 60s ago");
        assert_eq!(status["notes"][1], "last verified: shop/db never");
        assert!(
            status["notes"][2].as_str().is_some_and(|line| line.starts_with("claims without backups: shop/cache; "))
        );
    }

    #[test]
    fn replicated_claims_with_one_copy_are_reported_apart_from_those_with_none() {
        let replicated =
            |state| LocalClaim { volume: Some(crate::copies::replicated(state)), ..claim(state, None, 0, "") };
        let status = summary(&["Paired", "Alone", "Unknown"].map(replicated), 100);

        let line = "the claim shop/Alone has had only one current copy for 60s, on n1: the copy on n2 is catching up; \
                    `phalanx why pvc/Alone -n shop` shows what to do";
        assert_eq!(status["oneCopy"], json!([line]));
        assert!(status["noCopy"][0].as_str().unwrap().starts_with("the claim shop/Unknown has no usable copy: "));
        assert!(status["noCopy"][1].is_null());
    }

    #[test]
    fn a_failing_backup_by_default_is_reported_apart() {
        let mut unasked = claim("db", None, 0, "restic is not installed");
        unasked.backup.is_default = true;
        let status = summary(&[unasked, claim("cache", Some(false), 0, "")], 100);

        let line = "the backup of shop/db fails (last success: never): restic is not installed";
        assert_eq!(status["failingByDefault"], json!([line]));
        assert_eq!((&status["failing"], &status["notes"]), (&json!([]), &json!([])));
    }

    #[test]
    fn a_pod_that_has_not_returned_is_named_once_it_is_due() {
        let pods = vec![StoppedPod { name: "db-0".to_owned(), ..StoppedPod::default() }];
        let stopped = Some(StoppedPods { pods, purpose: "a move".to_owned(), is_held: false, due_s: 100 });
        let claims = [LocalClaim { stopped, ..claim("db", None, 0, "") }];

        assert_eq!(summary(&claims, 99)["stopped"], json!([]));
        let line = summary(&claims, 100)["stopped"][0].to_string();
        assert!(line.contains("shop/db-0 was stopped for a move"), "{line}");
    }

    #[test]
    fn missing_data_is_reported_apart_from_failing_backups_and_both_are_cut() {
        let data = Some(DataStatus::new(DataState::Missing, "n1 was removed".to_owned()));
        let mut claims = vec![claim("db", Some(true), 0, "no space"); 9];
        claims[0].data = data;

        let status = summary(&claims, 100);
        assert!(status["missing"][0].as_str().is_some_and(|line| line.contains("shop/db lacks its data: n1 was")));
        assert_eq!(status["failing"][0], "the backup of shop/db fails (last success: never): no space");
        assert!(status["failing"][5].as_str().is_some_and(|line| line.starts_with("3 more claims")));
    }
}
