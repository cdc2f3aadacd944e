//! The types that openraft is instantiated with, and their aliases within this crate.

use std::fmt;

use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::ServerId;
use super::raft_runtime::RaftRuntime;
use super::state::{Command, Response};

openraft::declare_raft_types!(
    pub TypeConfig:
        D = Command,
        R = Response,
        NodeId = ServerId,
        Node = Peer,
        AsyncRuntime = RaftRuntime,
);

type LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId;
/// The leader of a committed entry: term and server. Two leaders may share a term number, never a term number and an id.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
pub type LogId = openraft::LogId<CommittedLeaderId>;
pub type Vote = <TypeConfig as RaftTypeConfig>::Vote;
pub type Entry = <TypeConfig as RaftTypeConfig>::Entry;
pub type Membership = <TypeConfig as RaftTypeConfig>::Membership;
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub type SnapshotMeta = openraft::storage::SnapshotMeta<CommittedLeaderId, Membership>;

/// The size of an entry without its command.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A server's name and address, as stored in Raft's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub id: ServerId,
    pub name: String,
    pub addr: String,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::Txns { request, txns } => {
                write!(f, "{} transactions of request {:x}/{}", txns.len(), request.session, request.seq)
            }
            Command::Compact { upto } => write!(f, "compact up to {upto}"),
            Command::Closed { by, .. } => write!(f, "a command encrypted with the key {by}"),
        }
    }
}

/// The approximate encoded size of an entry.
pub fn encoded_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => ENTRY_OVERHEAD_BYTES + command.encoded_bytes(),
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_OVERHEAD_BYTES,
    }
}

/// Whether this server is the only voter. Called for each heartbeat, so it avoids `voter_ids`, which copies them all.
pub fn votes_alone(membership: &StoredMembership, id: ServerId) -> bool {
    let mut voters = membership.membership().get_joint_config().iter().flatten().peekable();
    voters.peek().is_some() && voters.all(|voter| *voter == id)
}

pub fn log_index(id: Option<LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

/// A log ID without openraft types: term, leader and index, which compare like the ID.
pub fn position(id: Option<LogId>) -> [u64; 3] {
    id.map_or([0; 3], |id| {
        let leader = id.committed_leader_id();
        [leader.term, leader.node_id, id.index]
    })
}
