//! Explains what the leader reports about the data of a local-path claim: copies, missing data and backups.
//!
//! Pure. Reads the annotations of `phalanx_api::volume_data`.

use phalanx_api::meta;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_STATUS, BACKUP_STOP, BackupStatus, DATA_STATUS, DataState, DataStatus, PAUSED,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::facts::{Facts, Finding};
use crate::pod;
use crate::text::{self, because, str_at};

/// The finding about a claim whose data is missing, paused or being copied.
pub fn claim(claim: &Value, facts: &Facts) -> Option<Finding> {
    let (rest, help) = state(claim, facts)?;
    Some(Finding { help, ..Finding::new(format!("It {rest}")) })
}

/// The finding about a pending pod that waits for the data of a claim.
pub fn of_pod(pod: &Value, facts: &Facts) -> Option<Finding> {
    let known = facts.others("PersistentVolumeClaim")?;
    pod::claims(pod).find_map(|name| {
        let is_used = |claim: &&Value| text::name(claim) == name && text::namespace(claim) == text::namespace(pod);
        let claim = known.iter().find(is_used)?;
        let (rest, help) = state(claim, facts)?;
        Some(Finding { help, ..Finding::new(format!("Its claim {name} {rest}")) })
    })
}

/// The failures that do not keep a pod from starting: of a move or restore of a bound claim, and of a backup.
pub fn failures(claim: &Value) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(malformed::<DataStatus>(claim, DATA_STATUS));
    found.extend(malformed::<BackupStatus>(claim, BACKUP_STATUS));

    if let Some(data) = data_status(claim).filter(|data| data.state == DataState::Failed && is_bound(claim)) {
        let finding = Finding::new(because("Its last move or restore has failed", &data.message));
        found.push(finding.helped_by("remove the cause, and repeat that command"));
    }

    let backup = meta::annotation(claim, BACKUP_STATUS).and_then(|text| serde_json::from_str(text).ok());
    let backup: BackupStatus = backup.unwrap_or_default();
    if !backup.failure.is_empty() && meta::annotation(claim, BACKUP) != Some("false") {
        let help = format!("remove the cause, and run `phalanx volume backup {}`", arguments(claim));
        found.push(Finding::new(because("Its last backup has failed", &backup.failure)).helped_by(help));
    }
    if let Some(damage) = backup.damage(text::namespace(claim), text::name(claim)) {
        found.push(Finding::new(because("Some of its backups cannot be restored", &damage)));
    }
    found
}

/// What keeps pods from the claim's data, as a sentence without its subject, and the advice.
fn state(claim: &Value, facts: &Facts) -> Option<(String, Option<String>)> {
    let data = data_status(claim);
    let message = data.as_ref().map_or("", |data| data.message.as_str());

    match (data.as_ref().map(|data| data.state), paused(claim, facts)) {
        // The leader's message has the advice.
        (Some(DataState::Missing), _) => Some((because("lacks its data", message), None)),
        (state, Some(reason)) => {
            let progress = if state == Some(DataState::Copying) { message } else { "" };
            Some((because(&format!("is closed to new pods while its volume is being {reason}"), progress), None))
        }
        (Some(DataState::Copying), None) => Some((because("is being copied", message), None)),
        (Some(DataState::Failed), None) if !is_bound(claim) => {
            let help = match ["dataSource", "dataSourceRef"].iter().any(|field| claim["spec"][field].is_object()) {
                true => "remove the cause, or recreate the claim with another source".to_owned(),
                false => format!("run `phalanx volume restore {}` again, or add --empty", arguments(claim)),
            };
            Some((because("has no data yet", message), Some(help)))
        }
        _ => None,
    }
}

/// Why no pod may start with the claim's volume, if the volume was read.
fn paused<'a>(claim: &Value, facts: &'a Facts) -> Option<&'a str> {
    let name = str_at(claim, "/spec/volumeName");
    let volume = facts.others("PersistentVolume")?.iter().find(|volume| text::name(volume) == name)?;
    meta::annotation(volume, PAUSED)
}

/// Whether the claim's volume may be paused, which only the volume records.
pub fn may_be_paused(claim: &Value) -> bool {
    let is_copying = data_status(claim).is_some_and(|data| data.state == DataState::Copying);
    is_bound(claim) && (is_copying || meta::annotation(claim, BACKUP_STOP) == Some("true"))
}

fn data_status(claim: &Value) -> Option<DataStatus> {
    serde_json::from_str(meta::annotation(claim, DATA_STATUS)?).ok()
}

fn malformed<T: DeserializeOwned>(claim: &Value, key: &str) -> Option<Finding> {
    let error = serde_json::from_str::<T>(meta::annotation(claim, key)?).err()?;
    Some(Finding::malformed(&format!("Its annotation {key}"), &error))
}

fn is_bound(claim: &Value) -> bool {
    str_at(claim, "/status/phase") == "Bound"
}

fn arguments(claim: &Value) -> String {
    format!("{} -n {}", text::name(claim), text::namespace(claim))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::explain;

    fn data(phase: &str, state: &str) -> Value {
        let status = json!({"state": state, "message": "details"}).to_string();
        json!({
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data", "namespace": "shop", "annotations": {DATA_STATUS: status}},
            "spec": {"volumeName": "pv"},
            "status": {"phase": phase},
        })
    }

    fn obstacles(facts: &Facts) -> Vec<String> {
        explain(facts).into_iter().map(|told| told.finding.obstacle).collect()
    }

    #[test]
    fn a_claim_explains_its_data_and_its_backup() {
        let of = |object: Value| obstacles(&Facts { object, ..Facts::default() });
        assert_eq!(of(data("Bound", "Missing")), ["It lacks its data: details."]);
        assert_eq!(of(data("Pending", "Copying")), ["It is being copied: details."]);
        assert_eq!(of(data("Pending", "Failed")), ["It has no data yet: details."]);
        assert_eq!(of(data("Bound", "Failed")), ["Its last move or restore has failed: details."]);

        assert!(of(data("Bound", "Renamed")).concat().contains("cannot be read"));

        let mut claim = data("Bound", "Done");
        assert!(of(claim.clone()).is_empty());
        claim["metadata"]["annotations"][BACKUP_STATUS] = json!(r#"{"failure": "no space"}"#);
        assert_eq!(of(claim), ["Its last backup has failed: no space."]);
    }

    #[test]
    fn a_pending_pod_names_the_claim_that_it_waits_for() {
        let pod = json!({
            "kind": "Pod",
            "metadata": {"name": "db-0", "namespace": "shop"},
            "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]},
            "status": {"phase": "Pending"},
        });
        let mut facts = Facts { object: pod, ..Facts::default() };
        facts.others.insert("PersistentVolumeClaim", vec![data("Bound", "Missing")]);
        assert_eq!(obstacles(&facts), ["Its claim data lacks its data: details."]);

        facts.others.insert("PersistentVolumeClaim", vec![data("Bound", "Done")]);
        let volume = json!({"metadata": {"name": "pv", "annotations": {PAUSED: "saved"}}});
        facts.others.insert("PersistentVolume", vec![volume]);
        assert_eq!(obstacles(&facts), ["Its claim data is closed to new pods while its volume is being saved."]);
    }
}
