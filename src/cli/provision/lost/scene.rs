//! The local volumes that have had data, with their claims and pods. Does no I/O.

use std::fmt;

use phalanx_api::disruption::is_ready;
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::meta;
use phalanx_api::replication::Record;
use phalanx_api::volume_data::{DataState, RESTORE};
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_cli_base::volumes::{LocalClaim, LocalVolume};
use phalanx_pods::volumes::{LOCAL_PATH, PROVISIONED_BY};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

/// On a volume: a [`Loss`].
pub const LOSS: &str = "phalanx.dev/lost";

/// The record that a user has given up a volume's directory with its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The lost directory. A restore gives the volume another one.
    pub path: String,
    /// The host that replaces the machine.
    pub to: Option<String>,
}

/// The name of a claim or a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub namespace: String,
    pub name: String,
}

impl Name {
    fn new(within: &Value, name: &str) -> Self {
        Self { namespace: meta::namespace(within).to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// One reading of the cluster.
#[derive(Debug)]
pub struct Scene {
    /// Sorted by their claims.
    pub volumes: Vec<Volume>,
    /// The claims of replicated volumes that have data.
    pub replicated: Vec<(Name, Record)>,
    pods: Vec<Pod>,
}

/// A local-path volume whose claim is meant to keep its data.
#[derive(Debug)]
pub struct Volume {
    pub name: String,
    pub node: String,
    pub path: String,
    pub claim: Name,
    pub loss: Option<Loss>,
    /// When its last backup began.
    pub saved_s: Option<i64>,
    /// The leader's message, if it has noticed that the directory is gone.
    pub why_missing: Option<String>,
    /// Whether the leader has yet to answer a request for a restore.
    pub is_requested: bool,
    has_failed: bool,
}

#[derive(Debug)]
struct Pod {
    name: Name,
    claims: Vec<Name>,
    state: PodState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodState {
    /// Its StatefulSet has not created it yet, perhaps because an earlier replica is not ready.
    Expected,
    Unscheduled,
    Starting,
    Ready,
    Terminating,
}

impl Scene {
    /// Parses a list with objects of several kinds.
    pub fn of(list: &Value) -> Self {
        let all = |kind: &'static str| list_at(list, "/items").iter().filter(move |object| object["kind"] == kind);

        let volume_of = |claim: &Value| {
            let volume = all("PersistentVolume").find(|volume| claim["spec"]["volumeName"] == meta::name(volume))?;
            Volume::of(volume, claim)
        };
        let mut volumes: Vec<Volume> = all("PersistentVolumeClaim").filter_map(volume_of).collect();
        volumes.sort_by(|a, b| a.claim.cmp(&b.claim));

        let mut pods: Vec<Pod> = all("Pod").filter_map(Pod::of).collect();
        for expected in all("StatefulSet").flat_map(Pod::expected_by) {
            if !pods.iter().any(|pod| pod.name == expected.name && pod.state != PodState::Terminating) {
                pods.push(expected);
            }
        }
        Self { volumes, replicated: all("PersistentVolume").filter_map(replicated).collect(), pods }
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Returns whether the leader knows enough to restore a volume. To judge another node than the one on which it
    /// `stays`, it needs the pending pods, and the places of those that earlier restores have freed.
    pub fn can_place(&self, volume: &Volume, stays: bool) -> bool {
        let is_settled = |pod: &Pod| {
            if pod.claims.contains(&volume.claim) {
                return pod.state == PodState::Unscheduled;
            }

            let own = || self.volumes.iter().filter(|other| pod.claims.contains(&other.claim));
            let is_freed = own().any(Volume::is_restored) && own().all(|other| !other.lacks_data());
            !is_freed || pod.state != PodState::Unscheduled
        };

        volume.lacks_data() && (stays || self.pods.iter().all(is_settled))
    }

    /// Returns a pod that uses one of these volumes, and is not ready.
    pub fn unready_pod(&self, volumes: &[&str]) -> Option<Name> {
        let claims: Vec<&Name> = volumes.iter().filter_map(|name| Some(&self.volume(name)?.claim)).collect();
        let is_awaited = |pod: &&Pod| {
            !matches!(pod.state, PodState::Ready | PodState::Terminating)
                && pod.claims.iter().any(|claim| claims.contains(&claim))
        };
        self.pods.iter().find(is_awaited).map(|pod| pod.name.clone())
    }
}

fn replicated(volume: &Value) -> Option<(Name, Record)> {
    let record = Record::of_object(volume).filter(|record| !record.is_new())?;
    let part = |field: &str| volume["spec"]["claimRef"][field].as_str().unwrap_or_default().to_owned();
    Some((Name { namespace: part("namespace"), name: part("name") }, record))
}

impl Volume {
    /// A replicated volume heals by itself, and the data of an ephemeral or deleted claim is not wanted any more.
    fn of(volume: &Value, claim: &Value) -> Option<Self> {
        let is_local = meta::annotation(volume, PROVISIONED_BY) == Some(LOCAL_PATH);
        let local = LocalVolume::of(volume).filter(|local| is_local && local.is_made)?;
        let status = LocalClaim::new(claim, None, None);
        if !status.is_bound || status.is_ephemeral || status.is_terminating {
            return None;
        }

        Some(Self {
            name: local.name,
            node: local.node,
            path: volume["spec"]["local"]["path"].as_str().unwrap_or(str_at(volume, "/spec/hostPath/path")).to_owned(),
            claim: Name::new(claim, meta::name(claim)),
            loss: meta::annotation(volume, LOSS).and_then(|text| serde_json::from_str(text).ok()),
            saved_s: Some(status.backup.made_s).filter(|made_s| *made_s > 0),
            why_missing: status.why_missing().map(str::to_owned),
            is_requested: meta::annotation(claim, RESTORE).is_some(),
            has_failed: status.message_if(DataState::Failed).is_some(),
        })
    }

    /// Returns whether it has got another directory since its loss.
    pub fn is_restored(&self) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.path != self.path)
    }

    /// For a few seconds, the failure of a restore hides that the data is missing.
    fn lacks_data(&self) -> bool {
        self.why_missing.is_some() || self.has_failed
    }
}

impl Pod {
    fn of(pod: &Value) -> Option<Self> {
        if pod_has_ended(str_at(pod, "/status/phase")) {
            return None;
        }

        let state = match str_at(pod, "/spec/nodeName") {
            _ if meta::is_terminating(pod) => PodState::Terminating,
            _ if is_ready(pod) => PodState::Ready,
            "" => PodState::Unscheduled,
            _ => PodState::Starting,
        };
        Some(Self { name: Name::new(pod, meta::name(pod)), claims: named_claims(pod, &pod["spec"]), state })
    }

    fn expected_by(set: &Value) -> impl Iterator<Item = Self> {
        let first = set["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
        let replicas = if meta::is_terminating(set) { 0 } else { set["spec"]["replicas"].as_u64().unwrap_or(1) };

        (first..first.saturating_add(replicas)).map(move |ordinal| {
            let name = format!("{}-{ordinal}", meta::name(set));
            let mut claims = named_claims(set, &set["spec"]["template"]["spec"]);
            for template in list_at(set, "/spec/volumeClaimTemplates") {
                claims.push(Name::new(set, &format!("{}-{name}", meta::name(template))));
            }
            Self { name: Name::new(set, &name), claims, state: PodState::Expected }
        })
    }
}

fn named_claims(owner: &Value, spec: &Value) -> Vec<Name> {
    let names = list_at(spec, "/volumes").iter().filter_map(|of| of["persistentVolumeClaim"]["claimName"].as_str());
    names.map(|name| Name::new(owner, name)).collect()
}
