//! The annotations by which users ask for backups, moves and restores of local-path volumes, and by which the leader
//! reports on them. Pure. The crate `phalanx-volumes` acts on them.
//!
//! A request stays on its object until it has succeeded or failed. Its result is written to the claim before it is
//! removed, so a client waits until the request is gone, and then reads the result.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::validate::Causes;
use crate::{Object, meta};

/// On a claim or its StorageClass: `true` or `false`. The claim's value wins.
pub const BACKUP: &str = "phalanx.dev/backup";
/// On a claim: a shell command that must succeed in the claim's pod before each backup.
pub const BACKUP_COMMAND: &str = "phalanx.dev/backup-command";
/// On a claim: with `true`, its pods are stopped during each backup.
pub const BACKUP_STOP: &str = "phalanx.dev/backup-stop";
/// On a claim: a request for one backup now, even if it has not opted in. The value is any text.
pub const BACKUP_NOW: &str = "phalanx.dev/backup-now";
/// On a claim: a [`BackupStatus`].
pub const BACKUP_STATUS: &str = "phalanx.dev/backup-status";
/// On a claim that lacks its data: a request with a [`Restore`].
pub const RESTORE: &str = "phalanx.dev/restore";
/// Beside [`RESTORE`]: the node that gets the data, if the volume's node is no longer in the cluster.
pub const RESTORE_NODE: &str = "phalanx.dev/restore-node";
/// On a claim: a [`DataStatus`].
pub const DATA_STATUS: &str = "phalanx.dev/data-status";
/// On a volume: a request to move it to this node. Removing it cancels the move.
pub const MOVE_TO: &str = "phalanx.dev/move-to";
/// On a volume: a [`Transfer`]. Also the finalizer that keeps the volume until the transfer's directories are removed.
pub const TRANSFER: &str = "phalanx.dev/transfer";
/// On a volume: no pod may start with it. The value completes the sentence "The volume is being ...".
pub const PAUSED: &str = "phalanx.dev/paused";
/// On a namespace: with `true`, it may restore the backups of earlier namespaces with its name.
pub const EARLIER_BACKUPS: &str = "phalanx.dev/earlier-backups";
/// On the namespace `kube-system`: when the cluster was restored, as `SECONDS/FIRST_TERM`.
pub const RESTORED_AT: &str = "phalanx.dev/restored-at";
/// On a node: the directory of its new volumes. Nodes without it cannot save or move volumes.
pub const NODE_DIRECTORY: &str = "phalanx.dev/volume-directory";

/// The directory of volumes on nodes that do not name one.
pub const DEFAULT_DIRECTORY: &str = "/var/lib/phalanx/volumes";
/// The group and kind of a `dataSourceRef` that names a backup, as `CLAIM` or `CLAIM@SNAPSHOT`.
pub const BACKUP_GROUP: &str = "phalanx.dev";
pub const BACKUP_KIND: &str = "VolumeBackup";
/// `GET` on this path, followed by `/NAMESPACE`, returns `{"items": [Snapshot]}`, oldest first.
pub const BACKUPS_PATH: &str = "/phalanx/v1/volume-backups";

/// How long after a restore a new claim is checked for data of an earlier claim with its name.
const RESTORE_CHECKS_S: i64 = 30 * 24 * 3_600;

/// When the cluster was restored, if that was recently. `namespace` is `kube-system`.
pub fn recent_restore_s(namespace: &ObjectMeta, now_s: i64) -> Option<i64> {
    let (at_s, _) = annotation(namespace, RESTORED_AT)?.split_once('/')?;
    at_s.parse().ok().filter(|at_s| now_s - at_s < RESTORE_CHECKS_S)
}

/// The value of an annotation, unless it is empty.
pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str).filter(|value| !value.is_empty())
}

/// Sets or removes an annotation.
pub fn annotate(meta: &mut ObjectMeta, key: &str, value: Option<String>) {
    match (value, &mut meta.annotations) {
        (Some(value), all) => drop(all.get_or_insert_default().insert(key.to_owned(), value)),
        (None, Some(all)) => drop(all.remove(key)),
        (None, None) => {}
    }
}

fn decode<T: DeserializeOwned>(meta: &ObjectMeta, key: &str) -> Option<T> {
    serde_json::from_str(annotation(meta, key)?).ok()
}

/// Whether a claim has scheduled backups. `None` if neither it nor its class has decided.
pub fn wants_backups(claim: &PersistentVolumeClaim, class: Option<&StorageClass>) -> Option<bool> {
    let of_class = class.and_then(|class| annotation(&class.metadata, BACKUP));
    annotation(&claim.metadata, BACKUP).or(of_class).map(|value| value == "true")
}

/// The results of a claim's backups. Times are seconds since the epoch, or 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupStatus {
    /// When the last successful backup began.
    pub made_s: i64,
    pub snapshot: String,
    /// The size of the files in that backup.
    pub bytes: u64,
    /// When the last attempt ended.
    pub tried_s: i64,
    /// The error of the last attempt, or empty.
    pub failure: String,
    /// The interval of the schedule at that attempt.
    pub every_s: i64,
}

impl BackupStatus {
    pub fn of(claim: &PersistentVolumeClaim) -> Self {
        decode(&claim.metadata, BACKUP_STATUS).unwrap_or_default()
    }
}

/// One backup of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Snapshot {
    pub claim: String,
    pub claim_uid: String,
    pub namespace_uid: String,
    /// restic's short ID.
    pub id: String,
    pub time_s: i64,
    /// The size that the claim requested, as a quantity.
    pub capacity: String,
    pub storage_class: String,
}

/// What last happened to a claim's data, other than a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataStatus {
    pub state: DataState,
    /// For people. While a copy runs, it shows the progress.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataState {
    /// A move, clone or restore is running.
    Copying,
    /// It has succeeded.
    Done,
    /// It has failed. A clone or restore into a new claim is tried again.
    Failed,
    /// A restore was requested, but the claim has its data.
    Present,
    /// The claim's directory or node is gone, or a new claim waits because an earlier one with its name has left data.
    Missing,
}

impl DataStatus {
    pub fn of(claim: &PersistentVolumeClaim) -> Option<Self> {
        decode(&claim.metadata, DATA_STATUS)
    }
}

/// The value of [`RESTORE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore<'a> {
    /// `latest`, or the ID of a snapshot.
    Backup(Option<&'a str>),
    /// `directory`: copy the directory that the claim has left on some node.
    Directory,
    /// `nothing`: a new claim starts empty, although an earlier one has left data.
    Nothing,
}

impl<'a> Restore<'a> {
    pub fn parse(value: &'a str) -> Option<Self> {
        match value {
            "latest" => Some(Self::Backup(None)),
            "directory" => Some(Self::Directory),
            "nothing" => Some(Self::Nothing),
            id => is_snapshot_id(id).then_some(Self::Backup(Some(id))),
        }
    }
}

fn is_snapshot_id(id: &str) -> bool {
    (8..=64).contains(&id.len()) && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// What a new local-path claim can be filled from. Both are in the claim's own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataSource<'a> {
    Claim(&'a str),
    Backup { claim: &'a str, snapshot: Option<&'a str> },
}

impl<'a> DataSource<'a> {
    /// Returns `None` if the claim has no source, or one that only a driver or a populator can use.
    pub fn of(spec: &'a PersistentVolumeClaimSpec) -> Option<Self> {
        let (group, kind, name) = match (&spec.data_source_ref, &spec.data_source) {
            (Some(source), _) if source.namespace.as_deref().is_some_and(|name| !name.is_empty()) => return None,
            (Some(source), _) => (&source.api_group, &source.kind, &source.name),
            (None, Some(source)) => (&source.api_group, &source.kind, &source.name),
            (None, None) => return None,
        };

        match (group.as_deref().unwrap_or_default(), kind.as_str(), name.split_once('@')) {
            ("", "PersistentVolumeClaim", _) => Some(Self::Claim(name)),
            (BACKUP_GROUP, BACKUP_KIND, Some((claim, id))) => Some(Self::Backup { claim, snapshot: Some(id) }),
            (BACKUP_GROUP, BACKUP_KIND, None) => Some(Self::Backup { claim: name, snapshot: None }),
            _ => None,
        }
    }
}

/// A directory on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub node: String,
    pub path: String,
}

/// The leader's record of a volume whose data is copied into a new directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Transfer {
    pub purpose: Purpose,
    pub phase: Phase,
    /// The new directory. Each copy that is given up has another name.
    pub to: Place,
    /// The directories to remove. The volume never returns to one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<Place>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    Move,
    /// A new volume gets its first data. It is not bound before that.
    Fill,
    /// A bound volume has lost its directory.
    Refill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all_fields = "camelCase")]
pub enum Phase {
    /// A new volume has no copy yet.
    Waiting,
    Copying,
    /// A move has copied most data, and may stop the pods.
    Copied,
    /// A move has stopped the pods, and its copy is exact.
    Verified,
    /// Only the leftovers remain to be removed.
    Finished,
    /// The volume is unchanged. The partial copy is kept until this time, for another attempt.
    Abandoned {
        until_s: i64,
    },
}

impl Transfer {
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        decode(&volume.metadata, TRANSFER)
    }

    /// Stores the record with its finalizer, or removes both if nothing is left to do.
    pub fn write_to(&self, volume: &mut PersistentVolume) {
        let is_needed = self.phase != Phase::Finished || !self.leftovers.is_empty();
        let meta = &mut volume.metadata;
        let finalizers = meta.finalizers.get_or_insert_default();
        if !is_needed {
            finalizers.retain(|finalizer| finalizer != TRANSFER);
        } else if !finalizers.iter().any(|finalizer| finalizer == TRANSFER) && meta.deletion_timestamp.is_none() {
            finalizers.push(TRANSFER.to_owned());
        }

        annotate(meta, TRANSFER, is_needed.then(|| serde_json::json!(self).to_string()));
    }
}

/// Whether a volume must not be bound yet, because its first data is still missing.
pub fn is_being_filled(volume: &PersistentVolume) -> bool {
    Transfer::of(volume).is_some_and(|transfer| transfer.purpose == Purpose::Fill && transfer.phase != Phase::Finished)
}

/// Whether an update of a volume is the switch to the target of its transfer, which changes immutable fields. Only the
/// control plane can change the record, so nobody else can make this update.
pub(crate) fn is_switch(old: &Object, new: &Object) -> bool {
    let phase = |volume: &Object| {
        let transfer: Transfer = serde_json::from_str(meta::annotation(volume, TRANSFER)?).ok()?;
        Some(transfer.phase)
    };
    matches!((phase(old), phase(new)), (Some(Phase::Copying | Phase::Verified), Some(Phase::Finished) | None))
}

/// Rejects invalid values on a claim or a StorageClass, because a claim would otherwise have no backups without notice.
pub(crate) fn validate(object: &Object, causes: &mut Causes) {
    for key in [BACKUP, BACKUP_STOP] {
        if let Some(value) = meta::annotation(object, key).filter(|value| !matches!(*value, "true" | "false")) {
            causes.not_supported(format_args!("metadata.annotations[{key}]"), value, &["true", "false"]);
        }
    }

    if let Some(value) = meta::annotation(object, RESTORE).filter(|value| Restore::parse(value).is_none()) {
        let why = "must be latest, the ID of a snapshot, directory or nothing";
        causes.invalid(format_args!("metadata.annotations[{RESTORE}]"), &value.into(), why);
    }
}
