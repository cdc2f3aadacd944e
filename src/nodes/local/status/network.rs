//! The parts of the status that concern addresses and connectivity. Pure.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_security::join::MemberRecord;
use phalanx_transport::{PeerInfo, PeerState};
use serde::{Deserialize, Serialize};

use super::merge::{Asked, answers};
use super::{ListedMember, NodeStatus};

/// The maximum number of disconnected peers listed by name. A partitioned machine may have thousands.
const UNLINKED_NAMED_MAX: usize = 5;
/// Round-trip times are listed per peer up to this many peers.
const LINKS_LISTED_MAX: usize = 47;

/// A summary of a member's connections.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Links {
    pub up: usize,
    pub down: usize,
    /// Some of the disconnected peers.
    pub down_to: Vec<String>,
    slowest: Option<Link>,
    /// The round-trip time to each connected peer. `None` in a large cluster.
    rtt_ms: Option<BTreeMap<String, Option<f64>>>,
}

impl Links {
    pub fn of(me: &str, members: &[MemberRecord], peers: &[PeerInfo]) -> Self {
        // The transport also remembers former members.
        let others: BTreeSet<&str> =
            members.iter().map(|member| member.name.as_str()).filter(|name| *name != me).collect();
        let up: Vec<&PeerInfo> =
            peers.iter().filter(|peer| peer.state == PeerState::Connected && others.contains(&*peer.node)).collect();
        let reached: BTreeSet<&str> = up.iter().map(|peer| &*peer.node).collect();

        let tenths = |ms: f64| (ms * 10.0).round() / 10.0;
        let slowest = up
            .iter()
            .filter_map(|peer| Some((peer.rtt_ms?, &*peer.node)))
            .max_by(|(one, _), (other, _)| one.total_cmp(other))
            .map(|(rtt_ms, node)| Link { node: node.to_owned(), rtt_ms: tenths(rtt_ms) });
        let each = up.iter().map(|peer| (peer.node.to_string(), peer.rtt_ms.map(tenths)));

        Self {
            up: reached.len(),
            down: others.len() - reached.len(),
            down_to: others.difference(&reached).take(UNLINKED_NAMED_MAX).map(|name| (*name).to_owned()).collect(),
            slowest,
            rtt_ms: (others.len() <= LINKS_LISTED_MAX).then(|| each.collect()),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Link {
    node: String,
    rtt_ms: f64,
}

/// One server's report on the virtual IP, or on the public address of the Ingress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct AddressReport {
    address: Option<String>,
    holds: bool,
    pub(super) problem: Option<String>,
    /// For the public address, whether an Ingress exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_used: Option<bool>,
}

impl AddressReport {
    /// `holds` is whether the server holds the address, or why it cannot.
    pub fn new(address: String, holds: Result<bool, String>) -> Self {
        Self { address: Some(address), holds: holds == Ok(true), problem: holds.err(), is_used: None }
    }
}

/// The merged reports on an address that moves between the servers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct FloatingAddress {
    pub address: Option<String>,
    pub holder: Option<String>,
    pub(super) problems: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unused: bool,
}

impl FloatingAddress {
    /// Returns `None` if no such address is set.
    pub(super) fn merge(nodes: &[Asked], what: &str, of: fn(&NodeStatus) -> Option<&AddressReport>) -> Option<Self> {
        let reports = || answers(nodes).filter_map(|(name, status)| Some((name, of(status)?, status.fenced)));
        // A server that is cut off from the others may believe that it holds the address too.
        let (name, best, _) = reports().max_by_key(|(_, report, fenced)| (report.holds, *fenced == Some(false)))?;
        let problems = reports().filter_map(|(name, report, _)| {
            Some(format!("{name} cannot hold the {what}: {}", report.problem.as_ref()?))
        });

        Some(Self {
            address: best.address.clone(),
            holder: best.holds.then(|| name.to_owned()),
            problems: problems.collect(),
            is_unused: reports().all(|(_, report, _)| report.is_used == Some(false)),
        })
    }
}

/// Returns the `status` advice for members that joined but never reported their address.
pub(super) fn never_connected(members: &[ListedMember], nodes: &[Asked]) -> Option<String> {
    let is_silent =
        |name: &str| nodes.iter().any(|node| node.name == name && node.running.is_none() && node.status.is_none());
    let unreported = members.iter().filter(|member| member.transport.as_deref() == Some(""));
    let names: Vec<&str> = unreported.map(|member| member.name.as_str()).filter(|name| is_silent(name)).collect();
    let servers =
        members.iter().filter(|member| member.server_id.is_some()).filter_map(|member| member.transport.as_deref());
    let servers: Vec<&str> = servers.filter(|at| !at.is_empty()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{} joined over HTTPS but never connected over UDP: if it is running, allow UDP between it and {}",
            names.join(", "),
            servers.join(", ")
        )
    })
}

/// Merges the servers' warnings about nodes that run twice into one for each node.
pub(super) fn clones(nodes: &[Asked]) -> Vec<String> {
    let warnings: BTreeMap<_, _> = answers(nodes).flat_map(|(_, status)| &status.clones).collect();
    warnings.into_values().cloned().collect()
}
