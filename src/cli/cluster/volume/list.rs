//! `phalanx volume list`: one row for each local claim.

use jiff::Timestamp;
use phalanx_api::volume_data::DataState;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::text::{NONE, UNKNOWN};
use phalanx_cli_base::volumes::{self, LocalClaim, Schedule};
use phalanx_cli_base::{CliError, Global};
use serde_json::json;

use super::{pods_of, print_list};
use crate::copies::Machines;

pub(super) async fn run(client: &ApiClient, all_namespaces: bool, global: &Global) -> Result<(), CliError> {
    let claims = volumes::read(client, (!all_namespaces).then_some(client.namespace.as_str())).await?;
    let now_s = Timestamp::now().as_second();
    let machines = Machines::read(client, claims.iter().flat_map(|claim| &claim.volume)).await;

    let mut items = Vec::new();
    let mut rows = vec![["NAMESPACE", "CLAIM", "NODE", "SIZE", "LAST BACKUP", "STATE"].map(str::to_owned).to_vec()];
    for claim in &claims {
        let node = node_of(client, claim).await;
        let usable = machines.usable(claim);
        let state = state(claim, usable, now_s);

        let mut item = serde_json::to_value(claim)?;
        item["node"] = json!(node);
        item["state"] = json!(state);
        if let Some(usable) = usable {
            item["usableCopies"] = json!(usable);
        }
        items.push(item);

        rows.push(vec![
            claim.namespace.clone(),
            claim.name.clone(),
            node.unwrap_or_else(|| if claim.is_bound { UNKNOWN } else { NONE }.to_owned()),
            claim.size.clone(),
            claim.last_backup(now_s).unwrap_or_else(|| NONE.to_owned()),
            state.to_owned(),
        ]);
    }

    let mut place = String::new();
    if !all_namespaces {
        place = format!(" in {} namespace", client.namespace);
        for row in &mut rows {
            row.remove(0);
        }
    }
    print_list(items.into(), &rows, &format!("No local volumes found{place}."), global)?;

    for line in claims.iter().filter_map(|claim| machines.shortfall(claim, now_s)) {
        warn(&format!("Warning: {line}"));
    }
    Ok(())
}

/// A user who may not read volumes learns the node from the claim's pods.
async fn node_of(client: &ApiClient, claim: &LocalClaim) -> Option<String> {
    match &claim.volume {
        Some(volume) => Some(volume.node.clone()),
        None if claim.is_bound => {
            let pods = pods_of(client, &claim.namespace, &claim.name).await.ok()?;
            pods.iter().find_map(|pod| pod["spec"]["nodeName"].as_str()).map(str::to_owned)
        }
        None => None,
    }
}

/// The most urgent fact about a claim, as one word.
fn state(claim: &LocalClaim, usable_copies: Option<usize>, now_s: i64) -> &'static str {
    let is_moving = claim.volume.as_ref().is_some_and(|volume| volume.move_to.is_some());
    match (claim.data.as_ref().map(|data| data.state), claim.schedule(now_s)) {
        _ if claim.is_missing() => "Missing",
        _ if claim.is_terminating => "Terminating",
        _ if usable_copies == Some(0) => "NoCopy",
        _ if is_moving => "Moving",
        (Some(DataState::Copying), _) => "Copying",
        (Some(DataState::Failed), _) => "CopyFailed",
        _ if !claim.is_bound => "Pending",
        _ if usable_copies == Some(1) => "OneCopy",
        (_, Schedule::Failing) => "BackupFailing",
        (_, Schedule::Overdue) => "BackupOverdue",
        (_, Schedule::Off | Schedule::Waiting | Schedule::Current) => "Bound",
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::DataStatus;

    use super::*;

    #[test]
    fn missing_data_and_copies_outrank_a_failing_backup() {
        let mut claim = LocalClaim { wants_backups: Some(true), ..LocalClaim::default() };
        assert_eq!(state(&claim, None, 0), "Pending");

        claim.is_bound = true;
        assert_eq!(state(&claim, None, 0), "Bound");

        claim.backup.failure = "no directory".to_owned();
        assert_eq!(state(&claim, None, 0), "BackupFailing");
        assert_eq!([2, 1, 0].map(|usable| state(&claim, Some(usable), 0)), ["BackupFailing", "OneCopy", "NoCopy"]);

        claim.data = Some(DataStatus::new(DataState::Missing, String::new()));
        assert_eq!(state(&claim, None, 0), "Missing");
    }
}
