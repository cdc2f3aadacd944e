//! What the machines that run pods and the control plane ask of each other: the trait that an agent calls, the words that both use, what a node
//! measures, and which objects a pod names.
//!
//! Both sides are built on this and not on each other, so a change in the agent compiles no server. Nothing here acts: no I/O, no clock, no actor.
//!
//! The agent never waits for the control plane to keep containers running: every call may fail or hang for as long as a network does,
//! and is tried again. Implementations must not call back into the agent.
#![forbid(unsafe_code)]

pub mod references;
pub mod storage;
pub mod usage;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeStatus, PersistentVolume, Pod, PodStatus, Secret};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use self::storage::{DrivenVolume, StorageDriver, VolumeOf};
use phalanx_api::validate::is_extended_resource;
use phalanx_network::objects::{Change, Object, ObjectKey};

/// Where a pod's configuration comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SourceKind {
    ConfigMap,
    Secret,
}

/// The data of a ConfigMap or Secret; `None` where there is no such object. For an environment, a ConfigMap's `binaryData` is not among it.
pub type Source = Option<BTreeMap<String, Vec<u8>>>;

/// The control plane could not be reached, or would not serve; tried again later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ControlPlaneError(pub String);

/// Which pods this node must run.
#[derive(Clone, Debug)]
pub enum AssignmentEvent {
    /// All of them. First in every session; a local pod that is not in it is stopped without grace.
    Snapshot(Vec<Arc<Pod>>),
    /// A pod is assigned, or an assigned one changed (its deletion has begun, for one).
    Applied(Arc<Pod>),
    /// The pod is none of this node's any more. It is stopped with this grace; `None`: the pod's own.
    Removed { namespace: String, name: String, uid: String, grace_seconds: Option<u64> },
}

/// The status of a pod, seen from its node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodReport {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub status: PodStatus,
    /// By container, the most memory that its last run but this one had used at once, in bytes, where that is known.
    #[serde(default)]
    pub memory_peaks: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportOutcome {
    Ok,
    /// There is no such pod, or it has another uid, or it is another node's: it is stopped here.
    Gone,
}

/// One pod, and not another of its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodId {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// Kubernetes' event types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Something worth telling about a pod or about the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// `Pod` or `Node`.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// `spec.containers{NAME}` where it is about one container.
    pub field_path: Option<String>,
    pub event_type: EventType,
    pub reason: Cow<'static, str>,
    pub message: String,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    /// How often it happened since it was last recorded.
    pub count: u32,
}

/// What a node's network must know.
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// Everything there is at this revision of the store. First in every feed; what is missing in it is gone.
    Snapshot { objects: Vec<(ObjectKey, Object)>, revision: u64 },
    /// All changes up to this revision. They belong together.
    Changed { changes: Vec<Change>, revision: u64 },
}

/// The stream of them, from any server. It ends when its server does, or when another knows more.
#[derive(Debug)]
pub struct Feed {
    pub events: mpsc::Receiver<FeedEvent>,
    /// Up to which revision this node goes by what it was told; others wait for that.
    pub applied: watch::Sender<u64>,
}

/// A pod on this node wants a token of its service account (Kubernetes' `TokenRequest`), bound to the pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodTokenRequest {
    pub namespace: String,
    pub service_account: String,
    pub pod: String,
    pub pod_uid: String,
    /// Whom it is shown to; `None`: the API server.
    pub audience: Option<String>,
    pub expiration_seconds: i64,
}

/// The answer to a [`PodTokenRequest`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IssuedToken {
    pub token: String,
    pub expires_at: Timestamp,
}

/// What the agent asks of the control plane.
#[async_trait]
pub trait ControlPlane: Send + Sync + 'static {
    /// Makes the node known, or updates it. First in every session.
    async fn register(&self, node: Node) -> Result<(), ControlPlaneError>;

    /// Opens the stream of assignments; a bounded channel, which closes when the session breaks.
    async fn assignments(&self) -> Result<mpsc::Receiver<AssignmentEvent>, ControlPlaneError>;

    /// Reports statuses. One outcome for each report, in order.
    async fn report(&self, reports: Vec<PodReport>) -> Result<Vec<ReportOutcome>, ControlPlaneError>;

    /// Renews the leases of pods that have their own (`phalanx_failover::pod_lease`). Returns the uids of those that may run on.
    async fn renew_leases(&self, _: Vec<PodId>) -> Result<Vec<String>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane renews no leases of pods".to_owned()))
    }

    /// The node's labels, also those that others gave it.
    async fn node_labels(&self) -> Result<BTreeMap<String, String>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane knows no labels of nodes".to_owned()))
    }

    async fn node_status(&self, node: &str, status: NodeStatus) -> Result<(), ControlPlaneError>;

    /// Nothing of a deleted pod runs here any more: its object may go. Not an error when it is gone.
    async fn pod_terminated(&self, namespace: &str, name: &str, uid: &str) -> Result<(), ControlPlaneError>;

    /// Has the API show a static pod of this node. Not an error when it does, or shows an older one: that comes with the assignments.
    async fn mirror(&self, _: Arc<Pod>) -> Result<(), ControlPlaneError> {
        Err(ControlPlaneError("this control plane shows no static pods".to_owned()))
    }

    /// `None`: there is no such object.
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, ControlPlaneError>;

    /// `None`: there is no such object.
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, ControlPlaneError>;

    /// The data of a ConfigMap or Secret; `None`: there is no such object.
    async fn source(&self, kind: SourceKind, namespace: &str, name: &str) -> Result<Source, ControlPlaneError> {
        Ok(match kind {
            SourceKind::ConfigMap => self.config_map(namespace, name).await?.map(|map| {
                let text = map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
                text.chain(map.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0))).collect()
            }),
            SourceKind::Secret => self
                .secret(namespace, name)
                .await?
                .map(|secret| secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()),
        })
    }

    /// The same for an environment, which holds text: without a ConfigMap's `binaryData`, as with a kubelet.
    async fn variables(&self, kind: SourceKind, namespace: &str, name: &str) -> Result<Source, ControlPlaneError> {
        let SourceKind::ConfigMap = kind else { return self.source(kind, namespace, name).await };
        let text =
            |map: ConfigMap| map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes())).collect();
        Ok(self.config_map(namespace, name).await?.map(text))
    }

    /// The resource versions of ConfigMaps and Secrets (by kind, namespace and name), in order; `None` where there is no such
    /// object. Asked every few seconds for everything that pods of this node mount: one question should do.
    async fn source_versions(
        &self,
        of: &[(SourceKind, String, String)],
    ) -> Result<Vec<Option<String>>, ControlPlaneError> {
        let mut versions = Vec::with_capacity(of.len());
        for (kind, namespace, name) in of {
            let meta = match kind {
                SourceKind::ConfigMap => self.config_map(namespace, name).await?.map(|map| map.metadata),
                SourceKind::Secret => self.secret(namespace, name).await?.map(|secret| secret.metadata),
            };
            versions.push(meta.map(|meta| meta.resource_version.unwrap_or_default()));
        }
        Ok(versions)
    }

    /// The same, and with it what all tokens of service accounts begin with now: those that begin otherwise are to be replaced. `None`: nobody says.
    async fn versions_and_tokens(
        &self,
        of: &[(SourceKind, String, String)],
    ) -> Result<(Vec<Option<String>>, Option<String>), ControlPlaneError> {
        Ok((self.source_versions(of).await?, None))
    }

    async fn service_account_token(&self, _: PodTokenRequest) -> Result<IssuedToken, ControlPlaneError> {
        Err(ControlPlaneError("this control plane issues no tokens for service accounts".to_owned()))
    }

    /// The claims whose devices are kept for a pod of this node, each with what it is called there.
    async fn device_claims(&self, _: &Pod) -> Result<Vec<(String, ResourceClaim)>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane gives pods no devices".to_owned()))
    }

    /// The volume that a claim is bound to; `None`: there is no such claim, or it is not bound.
    async fn claimed_volume(&self, _: &str, _: &str) -> Result<Option<PersistentVolume>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane knows no persistent volumes".to_owned()))
    }

    /// The directory that was made for a claim is on this node's disk. From here on it is never made again.
    async fn volume_made(&self, _namespace: &str, _claim: &str) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// Volumes that are being deleted, whose directories on this node are to be removed.
    async fn doomed_volumes(&self) -> Result<Vec<PersistentVolume>, ControlPlaneError> {
        Ok(Vec::new())
    }

    /// Volumes that were made for claims on this node's disk, with the sizes that they have by now.
    async fn made_volumes(&self) -> Result<Vec<PersistentVolume>, ControlPlaneError> {
        Ok(Vec::new())
    }

    /// The directory of a doomed volume is gone: its object may go, too.
    async fn volume_removed(&self, _name: &str) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// Which drivers of volumes run on this node, all of them.
    async fn storage_drivers(&self, _: Vec<StorageDriver>) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// A volume of a pod of this node that a driver is to mount, with all that this takes.
    async fn driven_volume(&self, _: &VolumeOf) -> Result<DrivenVolume, ControlPlaneError> {
        Err(ControlPlaneError("this control plane knows no drivers of volumes".to_owned()))
    }

    /// The file system of such a volume is as large as the volume now.
    async fn volume_expanded(&self, _: &VolumeOf) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    async fn record(&self, events: Vec<EventRecord>) -> Result<(), ControlPlaneError>;

    /// Follows what this node's network must know. `known`: the revision that it knows already; nobody who is behind it serves.
    async fn feed(&self, _known: u64) -> Result<Feed, ControlPlaneError> {
        Err(ControlPlaneError("this control plane has no feed".to_owned()))
    }

    /// Resolves when no node sends new connections to a pod, which is about to be stopped, or when `within` has passed.
    async fn withdrawn(&self, _uid: &str, _within: Duration) -> Result<(), ControlPlaneError> {
        Ok(())
    }
}

/// A condition keeps the time of its last change. One that somebody wrote without a time counts from now on.
pub fn keep_transitions(status: &mut NodeStatus, before: &NodeStatus) {
    for condition in status.conditions.iter_mut().flatten() {
        let mut known = before.conditions.iter().flatten();
        let known = known.find(|known| known.type_ == condition.type_ && known.status == condition.status);
        let since = known.and_then(|known| known.last_transition_time.clone());
        condition.last_transition_time = since.or(condition.last_transition_time.take());
    }
}

/// A resource such as `example.com/gpu` that somebody wrote on the node, and that its agent does not count, stays. Pods may have all of it.
pub fn keep_extended(status: &mut NodeStatus, before: &NodeStatus) {
    let own = status.capacity.get_or_insert_default();
    for (name, amount) in before.capacity.iter().flatten() {
        if is_extended_resource(name) && !own.contains_key(name) {
            own.insert(name.clone(), amount.clone());
            status.allocatable.get_or_insert_default().insert(name.clone(), amount.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_condition_keeps_its_time_and_gets_one_where_nobody_knows_it() {
        let status = |ready: &str, since: Value| -> NodeStatus {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": since});
            serde_json::from_value(json!({"conditions": [condition]})).unwrap()
        };
        let (early, late) = (json!("2026-01-01T00:00:00Z"), json!("2026-01-02T00:00:00Z"));
        for (before, expected) in [
            (status("True", early.clone()), &early),
            (status("False", early.clone()), &late),
            (status("True", Value::Null), &late),
        ] {
            let mut now = status("True", late.clone());
            keep_transitions(&mut now, &before);
            assert_eq!(now, status("True", expected.clone()), "after {before:?}");
        }
    }

    #[test]
    fn a_resource_that_somebody_wrote_on_a_node_stays_until_he_takes_it_away() {
        let status = |capacity: Value, allocatable: Value| -> NodeStatus {
            serde_json::from_value(json!({"capacity": capacity, "allocatable": allocatable})).unwrap()
        };
        let known = status(json!({"cpu": "8", "gone": "1", "example.com/gpu": "4"}), json!({"cpu": "8"}));
        let mut report = status(json!({"cpu": "4"}), json!({"cpu": "3"}));
        keep_extended(&mut report, &known);
        let kept = status(json!({"cpu": "4", "example.com/gpu": "4"}), json!({"cpu": "3", "example.com/gpu": "4"}));
        assert_eq!(report, kept);
        let mut next = status(json!({"cpu": "4"}), json!({"cpu": "3"}));
        keep_extended(&mut next, &status(json!({"cpu": "4"}), json!({"cpu": "3", "example.com/gpu": "4"})));
        assert_eq!(next, status(json!({"cpu": "4"}), json!({"cpu": "3"})));
    }
}
