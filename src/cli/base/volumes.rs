//! What the commands know about local-path and replicated claims: their nodes, their backups and the state of their data.
//!
//! [`read`] and [`on_node`] send requests, and everything else is pure. `phalanx_api::volume_data` defines the
//! annotations.

pub mod deleted;

use std::collections::HashMap;

use phalanx_api::meta;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_STATUS, BackupStatus, DATA_STATUS, DataState, DataStatus, STOPPED_PODS, StoppedPods,
};
use phalanx_local::status::dates::is_volume_backup_overdue;
pub use phalanx_operations::volumes::{LocalVolume, NAMED_MAX, VOLUMES_PATH, some_of};
use phalanx_pods::volumes::{LOCAL_PATH, PROVISIONED_BY, is_built_in};
use serde::Serialize;
use serde_json::Value;

use crate::CliError;
use crate::client::ApiClient;
use crate::text::{human_duration, list_at, str_at};

pub const CLASSES_PATH: &str = "/apis/storage.k8s.io/v1/storageclasses";

/// The annotation of a claim that waits for an outside provisioner, or got its volume from one.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

/// A claim whose volume is, or will be, a directory of a built-in provisioner, or that asks for backups in vain.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalClaim {
    pub namespace: String,
    pub name: String,
    #[serde(skip)]
    pub created_s: Option<i64>,
    /// The requested size.
    pub size: String,
    pub is_bound: bool,
    pub is_terminating: bool,
    /// Whether it belongs to a pod.
    #[serde(skip)]
    pub is_ephemeral: bool,
    /// Whether its volume is of another kind.
    #[serde(skip)]
    pub is_foreign: bool,
    /// Whether the claim is filled from another claim or from a backup.
    #[serde(skip)]
    pub has_source: bool,
    /// `None` if the claim has no volume, or the user may not read it.
    pub volume: Option<LocalVolume>,
    /// Whether the claim has opted in to scheduled backups, or out. `None` if neither it nor its class has decided.
    pub wants_backups: Option<bool>,
    pub backup: BackupStatus,
    pub data: Option<DataStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped: Option<StoppedPods>,
}

/// The state of a claim's scheduled backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// The claim has opted out, or the leader has not tried to save it by default.
    Off,
    /// No backup has been tried yet.
    Waiting,
    Current,
    /// The last attempt has failed, or some backups have lost data.
    Failing,
    Overdue,
}

/// Reads the local claims of one namespace, or of all. A user who may read only claims gets fewer details.
pub async fn read(client: &ApiClient, namespace: Option<&str>) -> Result<Vec<LocalClaim>, CliError> {
    let claims = client.get(&claims_path(namespace)).await?;
    let claims = list_at(&claims, "/items");
    if claims.is_empty() {
        return Ok(Vec::new());
    }

    let permitted = async |path: &str| match client.get(path).await {
        Err(CliError::Server { code: 403, .. }) => Ok(Value::Null),
        answer => answer,
    };
    let volumes = permitted(VOLUMES_PATH).await?;
    let classes = permitted(CLASSES_PATH).await?;
    Ok(local_claims(claims, list_at(&volumes, "/items"), list_at(&classes, "/items")))
}

/// Reads the volumes whose only directory is on a node. Replicated ones are not among them.
pub async fn on_node(client: &ApiClient, node: &str) -> Result<Vec<LocalVolume>, CliError> {
    Ok(phalanx_operations::volumes::on_node(client, node).await?)
}

pub fn claims_path(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims"),
        None => "/api/v1/persistentvolumeclaims".to_owned(),
    }
}

/// Selects the local claims, and those that have opted in to backups. A claim whose volume and class are unknown counts as local, unless it names a provisioner.
pub fn local_claims(claims: &[Value], volumes: &[Value], classes: &[Value]) -> Vec<LocalClaim> {
    let volumes: HashMap<&str, &Value> = volumes.iter().map(|volume| (meta::name(volume), volume)).collect();

    let local = |claim: &Value| {
        let volume = volumes.get(str_at(claim, "/spec/volumeName")).copied();
        let class_name = str_at(claim, "/spec/storageClassName");
        let class = classes.iter().find(|class| meta::name(class) == class_name);

        let provisioner = match (volume, class) {
            (Some(volume), _) => meta::annotation(volume, PROVISIONED_BY).unwrap_or_default(),
            (None, Some(class)) => str_at(class, "/provisioner"),
            (None, None) if class_name.is_empty() || !classes.is_empty() => "",
            (None, None) => meta::annotation(claim, PROVISIONER).unwrap_or(LOCAL_PATH),
        };

        let mut found = LocalClaim::new(claim, volume, class);
        if !is_built_in(provisioner) {
            found.is_foreign = true;
            found.backup.failure =
                format!("only local-path and replicated volumes can be saved; annotate it with {BACKUP}=false");
        }
        (!found.is_foreign || found.wants_backups == Some(true)).then_some(found)
    };
    claims.iter().filter_map(local).collect()
}

/// The names of the classes whose claims can be filled from a backup.
pub fn built_in_classes(classes: &[Value]) -> Vec<&str> {
    classes.iter().filter(|class| is_built_in(str_at(class, "/provisioner"))).map(meta::name).collect()
}

impl LocalClaim {
    pub fn new(claim: &Value, volume: Option<&Value>, class: Option<&Value>) -> Self {
        let annotation = |key: &str| meta::annotation(claim, key).unwrap_or_default();
        let choice = meta::annotation(claim, BACKUP).or_else(|| meta::annotation(class?, BACKUP));

        Self {
            namespace: meta::namespace(claim).to_owned(),
            name: meta::name(claim).to_owned(),
            created_s: meta::creation_timestamp(claim).map(|at| at.as_second()),
            size: str_at(claim, "/spec/resources/requests/storage").to_owned(),
            is_bound: str_at(claim, "/status/phase") == "Bound",
            is_terminating: meta::is_terminating(claim),
            is_ephemeral: list_at(claim, "/metadata/ownerReferences").iter().any(|owner| owner["kind"] == "Pod"),
            is_foreign: false,
            has_source: ["dataSource", "dataSourceRef"].iter().any(|field| claim["spec"][field].is_object()),
            volume: volume.and_then(LocalVolume::of),
            wants_backups: choice.map(|value| value == "true"),
            backup: serde_json::from_str(annotation(BACKUP_STATUS)).unwrap_or_default(),
            data: serde_json::from_str(annotation(DATA_STATUS)).ok(),
            stopped: serde_json::from_str(annotation(STOPPED_PODS)).ok(),
        }
    }

    /// Returns `NAMESPACE/NAME`.
    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Whether the claim may ever have had data.
    pub fn was_used(&self) -> bool {
        self.is_bound && self.volume.as_ref().is_none_or(|volume| volume.is_made)
    }

    /// Returns the message of the claim's data status, if it has this state.
    pub fn message_if(&self, state: DataState) -> Option<&str> {
        self.data.as_ref().filter(|data| data.state == state).map(|data| data.message.as_str())
    }

    /// Why the claim lacks data that only its user can bring back. A held claim stays held if its restore fails.
    pub fn why_missing(&self) -> Option<&str> {
        let is_held = !self.is_bound && !self.has_source;
        self.message_if(DataState::Missing).or(self.message_if(DataState::Failed).filter(|_| is_held))
    }

    pub fn is_missing(&self) -> bool {
        self.why_missing().is_some()
    }

    /// Whether it is saved without having asked, if the cluster has a destination.
    pub fn is_default(&self) -> bool {
        self.wants_backups.is_none() && !self.is_ephemeral
    }

    pub fn schedule(&self, now_s: i64) -> Schedule {
        let backup = &self.backup;

        if !self.wants_backups.unwrap_or(backup.is_default) {
            Schedule::Off
        } else if self.backup_problem().is_some() {
            Schedule::Failing
        } else if is_volume_backup_overdue(backup, self.created_s.filter(|_| self.was_used()), now_s) {
            Schedule::Overdue
        } else if backup.made_s == 0 {
            Schedule::Waiting
        } else {
            Schedule::Current
        }
    }

    /// The error of the last backup, or else the damage of earlier ones.
    pub fn backup_problem(&self) -> Option<String> {
        let failure = Some(self.backup.failure.clone()).filter(|failure| !failure.is_empty());
        failure.or_else(|| self.backup.damage(&self.namespace, &self.name))
    }

    /// Describes the pods that were stopped for this claim, and should be back by now.
    pub fn absent_pods(&self, now_s: i64) -> Option<String> {
        self.stopped.as_ref()?.overdue(&self.namespace, now_s)
    }

    /// Returns the time of the last backup, such as `3h ago`.
    pub fn last_backup(&self, now_s: i64) -> Option<String> {
        ago(self.backup.made_s, now_s)
    }

    /// Returns when its backups were last read back.
    pub fn last_verified(&self, now_s: i64) -> Option<String> {
        ago(self.backup.verified_s, now_s)
    }
}

fn ago(at_s: i64, now_s: i64) -> Option<String> {
    (at_s > 0).then(|| format!("{} ago", human_duration(now_s.saturating_sub(at_s).max(0))))
}

#[cfg(test)]
mod tests {
    use phalanx_api::replication;
    use phalanx_pods::volumes::MADE;
    use serde_json::json;

    use super::*;

    fn claim(name: &str, class: &str, annotations: Value) -> Value {
        json!({
            "metadata": {"name": name, "namespace": "shop", "annotations": annotations},
            "spec": {"storageClassName": class, "volumeName": name},
            "status": {"phase": "Bound"},
        })
    }

    #[test]
    fn the_volume_decides_what_is_local_and_the_claim_overrides_its_class() {
        let claims = [
            claim("db", "saved", json!({})),
            claim("cache", "saved", json!({BACKUP: "false"})),
            claim("static", "saved", json!({})),
            claim("disk", "cloud", json!({PROVISIONER: "disks.example.com"})),
        ];
        let term = json!({"matchExpressions": [{"values": ["n1"]}]});
        let volumes = [
            json!({
                "metadata": {"name": "db", "annotations": {PROVISIONED_BY: LOCAL_PATH, MADE: "true"}},
                "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
            }),
            json!({"metadata": {"name": "static"}}),
        ];
        let classes =
            [json!({"metadata": {"name": "saved", "annotations": {BACKUP: "true"}}, "provisioner": LOCAL_PATH})];

        let found = local_claims(&claims, &volumes, &classes);
        let choices: Vec<_> = found.iter().map(|claim| (claim.name.as_str(), claim.wants_backups)).collect();
        assert_eq!(choices, [("db", Some(true)), ("cache", Some(false)), ("static", Some(true))]);
        assert!(found[2].is_foreign && found[2].schedule(0) == Schedule::Failing, "it has opted in, but is not saved");
        assert_eq!(found[0].volume.as_ref().map(|volume| volume.node.as_str()), Some("n1"));

        let limited = local_claims(&claims, &[], &[]);
        assert_eq!(limited.len(), 3, "only the claim that names another provisioner is known not to be local");
        assert!(limited.iter().all(LocalClaim::was_used));
    }

    #[test]
    fn a_replicated_claim_is_ours_with_and_without_its_volume() {
        let record = json!({
            "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": "Paired", "needsComparison": false, "leftovers": [],
            "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"},
        });
        let annotations = json!({PROVISIONED_BY: replication::PROVISIONER, replication::RECORD: record.to_string()});
        let volumes = [json!({"metadata": {"name": "db", "annotations": annotations}})];
        let claims = ["db", "new"].map(|name| claim(name, replication::CLASS, json!({})));

        let found = local_claims(&claims, &volumes, &[replication::class()]);
        assert_eq!(found.iter().filter(|claim| !claim.is_foreign).count(), 2);
        assert_eq!(found[0].volume.clone().unwrap().replication.unwrap().standby.node, "n2");
    }

    #[test]
    fn only_a_claim_with_a_schedule_can_be_failing_or_overdue() {
        let schedule = |wants_backups, made_s, failure: &str| {
            let backup = BackupStatus { made_s, every_s: 100, failure: failure.to_owned(), ..BackupStatus::default() };
            LocalClaim { wants_backups, backup, ..LocalClaim::default() }.schedule(10_000)
        };
        assert_eq!(schedule(None, 1, "no space"), Schedule::Off);
        assert_eq!(schedule(Some(true), 0, ""), Schedule::Waiting);
        assert_eq!(schedule(Some(true), 9_999, "no space"), Schedule::Failing);
        assert_eq!(schedule(Some(true), 6_200, ""), Schedule::Current);
        assert_eq!(schedule(Some(true), 6_199, ""), Schedule::Overdue);
    }

    #[test]
    fn a_claim_has_a_schedule_by_default_once_the_leader_has_recorded_that() {
        let schedule = |wants_backups, made_s| {
            let backup = BackupStatus { made_s, every_s: 100, is_default: true, ..BackupStatus::default() };
            let claim =
                LocalClaim { wants_backups, backup, is_bound: true, created_s: Some(1), ..LocalClaim::default() };
            claim.schedule(10_000)
        };
        assert_eq!(schedule(None, 0), Schedule::Waiting, "it is older than its schedule");
        assert_eq!(schedule(None, 6_200), Schedule::Current);
        assert_eq!(schedule(None, 6_199), Schedule::Overdue);
        assert_eq!(schedule(Some(false), 6_199), Schedule::Off);
    }

    #[test]
    fn a_long_list_is_cut() {
        let names = ["a", "b", "c", "d", "e", "f", "g"].map(str::to_owned);
        assert_eq!(some_of(&names[..5]), "a, b, c, d, e");
        assert_eq!(some_of(&names), "a, b, c, d, e and 2 more");
    }
}
