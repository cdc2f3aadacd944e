//! The routing table: which sessions are open, and which of them has each shard. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The id of a session: the store revision that opened it.
pub(crate) type SessionId = u64;

/// A kind of actor that a host offers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KindSpec {
    /// See [`Mode::kind`].
    pub kind: String,
    /// The number of shards, which counts only when the cluster first sees the kind. 0 for replicas.
    pub shards: u16,
    /// The [version](crate::Entity::VERSION) of the host's code. 0 if it is no entity, or the version is not known.
    #[serde(default)]
    pub version: u32,
}

/// How the instances of a kind are placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Sharded,
    Singleton,
    Replicated,
}

impl Mode {
    /// Returns the cluster-wide id of a kind. It includes the mode, so that two versions of a program cannot disagree
    /// about that.
    pub fn kind(self, name: &str) -> String {
        let mode = match self {
            Mode::Sharded => "sharded",
            Mode::Singleton => "singleton",
            Mode::Replicated => "replicated",
        };
        format!("{mode}.{name}")
    }
}

/// Returns the registered name of a kind.
pub(crate) fn name_of(kind: &str) -> &str {
    kind.split_once('.').map_or(kind, |(_, name)| name)
}

/// Returns how errors and logs refer to an actor.
pub(crate) fn describe(kind: &str, key: &str) -> String {
    match kind.split_once('.') {
        Some(("singleton", name)) => format!("the singleton {name}"),
        Some(("replicated", name)) => format!("the replicated actor {name}"),
        _ => format!("the entity {} {key:?}", name_of(kind)),
    }
}

/// What the coordinator publishes to all hosts. An outdated table misroutes a call, but never starts a second instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub hosts: BTreeMap<String, TableHost>,
    /// The shards of each kind. `None` means that a shard waits for a host.
    pub shards: BTreeMap<String, Vec<Option<Assignment>>>,
    /// How many sessions have ended under this coordinator. A host may never have seen some of them in a table.
    #[serde(default)]
    pub ended_sessions: u64,
    /// Always published as true, or hosts of 0.1.12 would create no outbox records. Other hosts ignore it.
    #[serde(default)]
    pub is_upgraded: bool,
    /// The id of the store's [history](crate::history), unless it was never restored.
    #[serde(default)]
    pub history: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableHost {
    pub session: SessionId,
    pub kinds: Vec<String>,
    pub is_leaving: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub node: String,
    pub session: SessionId,
    /// The fencing token.
    pub token: u64,
    /// The host should stop the shard and release it.
    pub is_moving: bool,
}

impl Table {
    /// Returns the number of the shard that has `key`, and its assignment.
    pub fn shard(&self, kind: &str, key: &str) -> Option<(u16, Option<&Assignment>)> {
        let shards = self.shards.get(kind)?;
        let number = shard_of(key, shards.len());
        Some((number, shards.get(usize::from(number))?.as_ref()))
    }

    /// Returns the kind, number and assignment of every assigned shard.
    pub fn assignments(&self) -> impl Iterator<Item = (&str, u16, &Assignment)> {
        self.shards.iter().flat_map(|(kind, shards)| {
            (0..).zip(shards).filter_map(|(number, shard)| Some((kind.as_str(), number, shard.as_ref()?)))
        })
    }

    pub fn has_session(&self, node: &str, session: SessionId) -> bool {
        self.hosts.get(node).is_some_and(|host| host.session == session)
    }
}

/// Maps a key to its shard, with FNV-1a. Saved state is stored by shard, so this function must never change.
pub(crate) fn shard_of(key: &str, shards: usize) -> u16 {
    let hash = key
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    // The low bits of FNV depend only on the low bits of the input.
    ((hash ^ (hash >> 32)) % shards.max(1) as u64) as u16
}
