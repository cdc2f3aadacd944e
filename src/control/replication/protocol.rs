//! The messages between the nodes and the servers.

use std::net::Ipv4Addr;

use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};

use crate::record::{Change, Lead};

/// The transport path of all of them.
pub(crate) const PATH: &str = "replication";

/// From a node to any server: reads a volume, and changes its record first if there is a `write`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Exchange {
    pub volume: String,
    pub write: Option<Write>,
}

impl Remote for Exchange {
    const NAME: &'static str = "ReplicationExchange";
    /// `None` unless the volume exists, and its record names the sender.
    type Reply = Option<Answer>;
}

/// A change that applies only to this version of the record.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Write {
    pub era: u64,
    pub version: u64,
    pub change: Change,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Answer {
    /// The PersistentVolume as JSON, as it was at some moment of the exchange.
    pub volume: String,
    pub is_written: bool,
    /// `None` unless the sender has one of the two copies, and both nodes have an address.
    pub route: Option<Route>,
}

/// How a node reaches the other copy. It contains a secret, so it does not implement `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub own: Ipv4Addr,
    pub peer: Ipv4Addr,
    /// Only for this volume on these two addresses.
    pub secret: Vec<u8>,
}

/// From the leader to a node: the record of this volume has changed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Wake(pub String);

impl Remote for Wake {
    const NAME: &'static str = "ReplicationWake";
    type Reply = ();
}

/// From the leader to a node: can it hold a copy?
#[derive(Serialize, Deserialize)]
pub(crate) struct Inquire;

impl Remote for Inquire {
    const NAME: &'static str = "ReplicationInquire";
    /// The error says what is missing.
    type Reply = Result<Offer, String>;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub free_bytes: u64,
    /// The slots of its devices. A restored cluster may not know them all.
    pub slots: Vec<u16>,
}

/// From the leader to a node: when has this copy last been the primary? Fails if the node does not have it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Recall {
    pub volume: String,
    pub copy: String,
}

impl Remote for Recall {
    const NAME: &'static str = "ReplicationRecall";
    type Reply = Option<Lead>;
}
