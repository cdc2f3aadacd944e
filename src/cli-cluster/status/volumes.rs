//! The part of the status that describes local claims. The command reads it from the API, with the user's permissions.

use std::time::Duration;

use jiff::Timestamp;
use phalanx_api::volume_data::BACKUP;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::harmless;
use phalanx_cli_base::volumes::{self, LocalClaim, NAMED_MAX, Schedule, some_of};
use serde_json::{Value, json};

/// The status is needed most when the API does not work, so it does not wait long for it.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns an object with these fields, or with only `unread`, which says why the claims could not be read:
///
/// - `claims`: all local claims.
/// - `missing`: lines about claims that lack their data. They are problems.
/// - `failing`: lines about scheduled backups that fail or are overdue. They are problems too.
/// - `notes`: lines about the last backups, and about claims without one.
pub(super) async fn read(client: impl Future<Output = Result<ApiClient, CliError>>) -> Value {
    let claims = async { volumes::read(&client.await?, None).await };
    match tokio::time::timeout(TIMEOUT, claims).await {
        Ok(Ok(claims)) => summary(&claims, Timestamp::now().as_second()),
        Ok(Err(error)) => json!({"unread": error.to_string()}),
        Err(_) => json!({"unread": "the API server did not respond in time"}),
    }
}

fn summary(claims: &[LocalClaim], now_s: i64) -> Value {
    // The backups of a claim without its data fail for that reason.
    let with_data: Vec<&LocalClaim> = claims.iter().filter(|claim| claim.was_used() && !claim.is_missing()).collect();
    json!({
        "claims": claims,
        "missing": missing(claims),
        "failing": failing(&with_data, now_s),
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

    let opt_in = format!("`phalanx annotate pvc NAME {BACKUP}=true` schedules them");
    for (schedule, what, advice) in [
        (
            Schedule::Waiting,
            "claims that wait for their first backup",
            "it begins a minute after a pod has used the claim",
        ),
        (Schedule::Off, "claims without backups", opt_in.as_str()),
    ] {
        let unsaved = claims.iter().filter(|claim| claim.backup.made_s == 0 && claim.schedule(now_s) == schedule);
        let unsaved: Vec<String> = unsaved.map(|claim| claim.key()).collect();
        if !unsaved.is_empty() {
            lines.push(format!("{what}: {}; {advice}", some_of(&unsaved)));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::{BackupStatus, DataState, DataStatus};

    use super::*;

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
    fn a_claim_that_never_opted_in_is_only_a_note() {
        let unbound = LocalClaim { is_bound: false, ..claim("new", None, 0, "") };
        let status = summary(&[claim("db", Some(true), 40, ""), claim("cache", None, 0, "no space"), unbound], 100);

        assert_eq!((&status["missing"], &status["failing"]), (&json!([]), &json!([])));
        assert_eq!(status["notes"][0], "last volume backups: shop/db 60s ago");
        assert!(
            status["notes"][1].as_str().is_some_and(|line| line.starts_with("claims without backups: shop/cache; "))
        );
    }

    #[test]
    fn missing_data_is_reported_apart_from_failing_backups_and_both_are_cut() {
        let data = Some(DataStatus { state: DataState::Missing, message: "n1 was removed".to_owned() });
        let mut claims = vec![claim("db", Some(true), 0, "no space"); 9];
        claims[0].data = data;

        let status = summary(&claims, 100);
        assert!(status["missing"][0].as_str().is_some_and(|line| line.contains("shop/db lacks its data: n1 was")));
        assert_eq!(status["failing"][0], "the backup of shop/db fails (last success: never): no space");
        assert!(status["failing"][5].as_str().is_some_and(|line| line.starts_with("3 more claims")));
    }
}
