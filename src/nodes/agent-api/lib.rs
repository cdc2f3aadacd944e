//! The interface between agents and the control plane: the [`ControlPlane`] trait that an agent calls, the types that
//! both sides use, usage reports, and the objects that a pod references.
//!
//! Both sides depend on this crate and not on each other. It has no I/O, clocks or actors.
//!
//! The agent never needs the control plane to keep containers running: any call may fail or hang for as long as the
//! network does, and is retried. Implementations must not call back into the agent.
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

/// The kind of object that provides a pod's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SourceKind {
    ConfigMap,
    Secret,
}

/// The data of a ConfigMap or Secret; `None` if the object does not exist. For environment variables, it excludes a
/// ConfigMap's `binaryData`.
pub type Source = Option<BTreeMap<String, Vec<u8>>>;

/// The control plane was unreachable or rejected the call. The agent retries later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ControlPlaneError(pub String);

/// A change in the pods that this node must run.
#[derive(Clone, Debug)]
pub enum AssignmentEvent {
    /// All assigned pods. The first event of every session; a local pod that is not listed is stopped without a grace
    /// period.
    Snapshot(Vec<Arc<Pod>>),
    /// A pod was assigned, or an assigned pod changed, for example because its deletion has begun.
    Applied(Arc<Pod>),
    /// The pod is no longer assigned to this node. It is stopped with `grace_seconds`, or with its own grace period if
    /// that is `None`.
    Removed { namespace: String, name: String, uid: String, grace_seconds: Option<u64> },
}

/// The status of a pod, as reported by its node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodReport {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub status: PodStatus,
    /// The peak memory usage of each container's previous run, in bytes, where known.
    #[serde(default)]
    pub memory_peaks: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportOutcome {
    Ok,
    /// The pod does not exist, has another UID, or belongs to another node. The agent stops it.
    Gone,
}

/// Identifies a pod. The UID distinguishes it from others with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodId {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// The time that a machine's pods have to stop, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownGrace {
    /// The total for all pods (`shutdownGracePeriod`).
    pub total_s: u64,
    /// The part of the total that is reserved for critical pods (`shutdownGracePeriodCriticalPods`).
    pub critical_s: u64,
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

/// An event about a pod or the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    /// `Pod`, `Node` or `Service`.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// `spec.containers{NAME}` if the event concerns one container.
    pub field_path: Option<String>,
    pub event_type: EventType,
    pub reason: Cow<'static, str>,
    pub message: String,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    /// How often it happened since it was last recorded.
    pub count: u32,
}

impl phalanx_api::event_queue::Queued for EventRecord {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn subject(&self) -> impl std::hash::Hash {
        (self.kind, &self.namespace, &self.name, &self.uid, &self.field_path, self.event_type, &self.reason)
    }

    fn message_mut(&mut self) -> &mut String {
        &mut self.message
    }

    fn merge(&mut self, later: Self) {
        self.count = self.count.saturating_add(later.count);
        self.last_at = later.last_at;
        self.message = later.message;
    }
}

/// An update of the objects that a node's networking needs.
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// All objects at this store revision. Objects that are not listed have been deleted. It is the first event of a
    /// feed, unless that continues exactly where the previous one ended.
    Snapshot { objects: Vec<(ObjectKey, Object)>, revision: u64 },
    /// All changes up to this revision, to be applied together.
    Changed { changes: Vec<Change>, revision: u64 },
}

/// A stream of [`FeedEvent`]s from any server. It ends when its server stops, or when another server is more up to
/// date.
#[derive(Debug)]
pub struct Feed {
    pub events: mpsc::Receiver<FeedEvent>,
    /// The revision that this node has applied. Other nodes wait for it before they stop a pod.
    pub applied: watch::Sender<u64>,
}

/// A request for a service account token that is bound to a pod on this node (Kubernetes' `TokenRequest`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodTokenRequest {
    pub namespace: String,
    pub service_account: String,
    pub pod: String,
    pub pod_uid: String,
    /// The token's audience; `None` means the API server.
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

/// The calls that an agent makes to the control plane.
#[async_trait]
pub trait ControlPlane: Send + Sync + 'static {
    /// Registers or updates the node. The first call of every session.
    async fn register(&self, node: Node) -> Result<(), ControlPlaneError>;

    /// Opens the stream of assignments: a bounded channel, which closes when the session breaks.
    async fn assignments(&self) -> Result<mpsc::Receiver<AssignmentEvent>, ControlPlaneError>;

    /// Reports pod statuses. Returns one outcome per report, in order.
    async fn report(&self, reports: Vec<PodReport>) -> Result<Vec<ReportOutcome>, ControlPlaneError>;

    /// Renews the leases of pods that have their own (`phalanx_failover::pod_lease`). Returns the UIDs of the pods that
    /// may keep running.
    async fn renew_leases(&self, _: Vec<PodId>) -> Result<Vec<String>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support pod leases".to_owned()))
    }

    /// Returns the node's labels, including those that others have set.
    async fn node_labels(&self) -> Result<BTreeMap<String, String>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support node labels".to_owned()))
    }

    async fn node_status(&self, node: &str, status: NodeStatus) -> Result<(), ControlPlaneError>;

    /// Reports that all containers of a deleted pod have stopped, so its object can be removed. Succeeds if it is
    /// already gone.
    async fn pod_terminated(&self, namespace: &str, name: &str, uid: &str) -> Result<(), ControlPlaneError>;

    /// Creates the mirror pod of a static pod. Succeeds if a mirror pod exists, even an outdated one; the agent sees
    /// that in its assignments.
    async fn mirror(&self, _: Arc<Pod>) -> Result<(), ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support mirror pods".to_owned()))
    }

    /// Returns a ConfigMap, or `None` if it does not exist.
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, ControlPlaneError>;

    /// Returns a Secret, or `None` if it does not exist.
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, ControlPlaneError>;

    /// Returns the data of a ConfigMap or Secret, or `None` if it does not exist.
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

    /// Like [`ControlPlane::source`], but for environment variables: omits a ConfigMap's `binaryData`, as the kubelet
    /// does.
    async fn variables(&self, kind: SourceKind, namespace: &str, name: &str) -> Result<Source, ControlPlaneError> {
        let SourceKind::ConfigMap = kind else { return self.source(kind, namespace, name).await };
        let text =
            |map: ConfigMap| map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes())).collect();
        Ok(self.config_map(namespace, name).await?.map(text))
    }

    /// Resolves when a leader answers again, or another one does.
    #[doc(hidden)]
    async fn leader_returned(&self) {
        std::future::pending().await
    }

    /// Returns the time until the next poll that has the interval `usual` in a small cluster.
    #[doc(hidden)]
    fn poll_interval(&self, usual: Duration) -> Duration {
        usual
    }

    /// Returns the resource versions of ConfigMaps and Secrets (given by kind, namespace and name), in order; `None`
    /// for those that do not exist. Called every few seconds for everything that this node's pods mount, so it should
    /// cost one request.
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

    /// Like [`ControlPlane::source_versions`], but also returns the current prefix of service account tokens, if known.
    /// Tokens with another prefix must be replaced.
    async fn versions_and_tokens(
        &self,
        of: &[(SourceKind, String, String)],
    ) -> Result<(Vec<Option<String>>, Option<String>), ControlPlaneError> {
        Ok((self.source_versions(of).await?, None))
    }

    async fn service_account_token(&self, _: PodTokenRequest) -> Result<IssuedToken, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support service account tokens".to_owned()))
    }

    /// Returns the ResourceClaims that are reserved for a pod of this node, each with its name in the pod.
    async fn device_claims(&self, _: &Pod) -> Result<Vec<(String, ResourceClaim)>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support device claims".to_owned()))
    }

    /// Returns the volume that a claim is bound to, or `None` if the claim does not exist or is not bound.
    async fn claimed_volume(&self, _: &str, _: &str) -> Result<Option<PersistentVolume>, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support persistent volumes".to_owned()))
    }

    /// Reports that a claim's directory has been created on this node. It is never created again.
    async fn volume_made(&self, _namespace: &str, _claim: &str) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// Returns the volumes that are being deleted and whose directories this node must remove.
    async fn doomed_volumes(&self) -> Result<Vec<PersistentVolume>, ControlPlaneError> {
        Ok(Vec::new())
    }

    /// Returns the volumes that were provisioned on this node's disk, with their current sizes.
    async fn made_volumes(&self) -> Result<Vec<PersistentVolume>, ControlPlaneError> {
        Ok(Vec::new())
    }

    /// Reports that the directory of a deleted volume has been removed, so its object can be removed too.
    async fn volume_removed(&self, _name: &str) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// Reports the complete list of CSI drivers that run on this node.
    async fn storage_drivers(&self, _: Vec<StorageDriver>) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    /// Returns everything that a CSI driver needs to mount a volume of a pod on this node.
    async fn driven_volume(&self, _: &VolumeOf) -> Result<DrivenVolume, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support CSI drivers".to_owned()))
    }

    /// Reports that the file system of a CSI volume has been expanded to the volume's size.
    async fn volume_expanded(&self, _: &VolumeOf) -> Result<(), ControlPlaneError> {
        Ok(())
    }

    async fn record(&self, events: Vec<EventRecord>) -> Result<(), ControlPlaneError>;

    /// Opens the feed of objects that this node's networking needs. `known` is the revision that the node already has;
    /// a server that is behind it does not serve the feed.
    async fn feed(&self, _known: u64) -> Result<Feed, ControlPlaneError> {
        Err(ControlPlaneError("this control plane does not support the Service feed".to_owned()))
    }

    /// Resolves when no node sends new connections to a pod that is about to be stopped, or when `within` has passed.
    async fn withdrawn(&self, _uid: &str, _within: Duration) -> Result<(), ControlPlaneError> {
        Ok(())
    }
}

/// Keeps the `lastTransitionTime` of unchanged conditions. A condition that was written without one counts from now.
pub fn keep_transitions(status: &mut NodeStatus, before: &NodeStatus) {
    for condition in status.conditions.iter_mut().flatten() {
        let mut known = before.conditions.iter().flatten();
        let known = known.find(|known| known.type_ == condition.type_ && known.status == condition.status);
        let since = known.and_then(|known| known.last_transition_time.clone());
        condition.last_transition_time = since.or(condition.last_transition_time.take());
    }
}

/// Keeps extended resources such as `example.com/gpu` that a user wrote on the node and that its agent does not report.
/// They are fully allocatable.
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
    fn a_condition_keeps_its_transition_time_unless_changed_or_missing() {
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
    fn a_user_added_node_resource_stays_until_the_user_removes_it() {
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
