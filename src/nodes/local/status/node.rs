//! The status that one node reports, on its admin socket and over the transport.

use std::collections::BTreeMap;
use std::fmt;

use phalanx_security::join::MemberRecord;
use phalanx_store::StoreStatus;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dates::DateRefusal;
use super::{AddressReport, Kind, Links, Problem, Problems, require};

/// A node's own status. Parse it with [`Self::read`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodeStatus {
    pub cluster: String,
    pub name: String,
    pub server: bool,
    pub agent: bool,
    pub pid: Option<i64>,
    pub incarnation: Option<u64>,
    pub transport: Option<String>,
    pub api: Option<String>,
    pub leader: Option<String>,
    /// Whether it lacks its lease. Only `Some(false)` is healthy.
    pub fenced: Option<bool>,
    pub store: Option<Replica>,
    /// Whether its control plane is paused for lack of memory.
    pub control_paused: bool,
    /// A server's last measurement, which only the leader's memory guard interprets.
    pub memory: Value,
    pub lacks_key: Option<MissingKey>,
    /// Empty except on the leader.
    pub leases: Vec<Lease>,
    pub links: Option<Links>,
    /// The members to which it cannot connect because of a certificate's validity period.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub date_refusals: BTreeMap<String, DateRefusal>,
    #[serde(flatten)]
    pub faults: Faults,
    /// A warning for each node that runs on two machines.
    pub clones: BTreeMap<String, String>,
    pub admits_all_hosts: bool,
    /// On a server, the number of the cluster's loaded images of which it has a copy.
    pub image_copies: Option<u64>,
    pub members: Vec<ListedMember>,
    /// The members that can never rejoin.
    pub cast_out: Vec<String>,
    pub virtual_ip: Option<AddressReport>,
    pub public_address: Option<AddressReport>,
    /// Present from 0.1.12 on, which tells the versions apart by that. Its value means nothing.
    pub generation: Option<u32>,
    /// The stored settings that are on, and affect the node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub old_defaults: Vec<OldDefault>,
    #[serde(flatten)]
    pub problems: Problems,
}

impl NodeStatus {
    /// Reads the status of any version. One that is malformed or incomplete has [`Kind::UnreadableStatus`].
    pub fn read(answer: &Value) -> Self {
        let (mut status, checked) = match Self::deserialize(answer) {
            Ok(status) => (status, check(answer)),
            Err(error) => (Self::default(), Err(error)),
        };
        if let Err(error) = checked {
            status.problems.mark_unreadable(&error);
        }

        status.list_implied();
        status
    }

    /// Adds problems to the list, along with those that the other fields imply.
    pub fn add_problems(&mut self, problems: Vec<Problem>) {
        self.problems.add(problems);
        self.list_implied();
    }

    fn list_implied(&mut self) {
        let key = self.lacks_key.as_ref().map(|key| format!("it lacks the encryption key {}", key.id));
        let addresses = self.virtual_ip.iter().chain(&self.public_address);

        self.problems.supply(&Kind::MissingKey, key);
        self.problems.supply(&Kind::FloatingAddress, addresses.filter_map(|address| address.problem.clone()));
        self.problems.supply(&Kind::ReadOnly, self.store.as_ref().and_then(|store| store.read_only.clone()));
        self.problems.supply(&Kind::ClonedNode, self.clones.values().cloned());
    }

    /// Returns the leader, if this node holds a lease from it.
    pub fn working_leader(&self) -> Option<&str> {
        self.leader.as_deref().filter(|_| self.fenced == Some(false))
    }

    /// Returns some of the members to which it has no connection.
    pub fn unreached(&self) -> &[String] {
        self.links.as_ref().map_or(&[], |links| &links.down_to)
    }

    pub(super) fn term(&self) -> Option<u64> {
        self.store.as_ref().map(|store| store.term)
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.stuck)
    }

    pub(super) fn lease(&self, node: &str) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.node == node)
    }

    pub(super) fn witnesses(&self) -> Vec<&str> {
        self.members.iter().filter(|member| member.witness_id.is_some()).map(|member| member.name.as_str()).collect()
    }
}

/// Checks for the fields whose defaults would hide a fault.
fn check(answer: &Value) -> Result<(), serde_json::Error> {
    require(answer, &["name", "leader", "fenced", "store", "leases", "members"])?;

    // The first release has no more than those.
    if answer.get("links").is_some() || answer.get("problems").is_some() {
        require(answer, &["keptOut", "links"])?;
        require(&answer["links"], &["downTo"])?;
        require(&answer["store"], &["term", "readOnly", "stuck", "applied", "votes"])?;
    }
    Ok(())
}

/// The state of a server's or witness's copy of the store; see [`StoreStatus`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Replica {
    role: String,
    term: u64,
    revision: u64,
    read_only: Option<String>,
    stuck: bool,
    voters: usize,
    /// The names of the voters.
    pub votes: Vec<String>,
    pub applied: Option<u64>,
    pub free_bytes: Option<u64>,
    pub log_begins: Option<[u64; 3]>,
    pub log_ends: Option<[u64; 3]>,
}

impl Replica {
    pub fn of_server(status: StoreStatus) -> Self {
        let votes: Vec<String> = status.members.into_iter().filter(|one| one.voter).map(|one| one.name).collect();
        Self {
            role: status.role.to_string(),
            term: status.term,
            revision: status.revision,
            read_only: status.read_only,
            stuck: status.is_stuck,
            voters: votes.len(),
            votes,
            applied: Some(status.applied_index),
            free_bytes: status.free_bytes,
            log_begins: Some(status.log_begins),
            log_ends: Some(status.log_ends),
        }
    }

    pub fn of_witness(status: StoreStatus) -> Self {
        Self { role: "witness".to_owned(), ..Self::of_server(status) }
    }
}

/// An entry of the leader's lease table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Lease {
    pub node: String,
    pub state: NodeState,
    pub lease_age_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub pods: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NodeState {
    Ready,
    Suspect,
    Lost,
    Stopped,
    #[default]
    Unknown,
    /// A state of a newer version.
    #[serde(untagged)]
    Other(String),
}

impl fmt::Display for NodeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// The faults that `phalanx chaos` has injected.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Faults {
    pub cut_off: Option<bool>,
    pub disk_filled: Option<bool>,
    pub delay_ms: Option<u64>,
}

/// The encryption key that a server lacks, and the servers that have it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct MissingKey {
    pub id: String,
    pub with: Vec<String>,
}

impl MissingKey {
    pub fn new(id: String, with: Vec<String>) -> Self {
        Self { id, with }
    }
}

/// A [stored setting](crate::stored_settings) that is on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct OldDefault {
    /// The flag that turns it off.
    pub flag: String,
    /// What it does, without a final period.
    pub effect: String,
}

impl OldDefault {
    pub fn new(flag: impl Into<String>, effect: impl Into<String>) -> Self {
        Self { flag: flag.into(), effect: effect.into() }
    }
}

/// A [`MemberRecord`] that may lack fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct ListedMember {
    pub name: String,
    index: u32,
    pub server_id: Option<u64>,
    agent: bool,
    pub transport: Option<String>,
    api: Option<String>,
    pub witness_id: Option<u64>,
}

impl From<MemberRecord> for ListedMember {
    fn from(record: MemberRecord) -> Self {
        let MemberRecord { name, index, server_id, agent, transport, api, witness_id } = record;
        Self { name, index, server_id, agent, transport: Some(transport), api, witness_id }
    }
}
